//! Keyspace events and PUBSUB are about the whole cluster.
