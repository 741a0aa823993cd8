//! Each table has its own number of slots, and waits for replicas only as its own consistency demands.
