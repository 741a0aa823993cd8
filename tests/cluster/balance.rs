//! A cluster spreads its primaries and copies again by itself, when a node comes back or joins.
