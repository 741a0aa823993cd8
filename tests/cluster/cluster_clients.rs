//! Clients of Redis Cluster get the same view from every node, and read from replicas when they ask to.
