//! Job queues, caches and other programs on their defaults, through each node of a table with one primary.
