//! Functions, scripts, users and `notify-keyspace-events` that are set at one node hold at all.
