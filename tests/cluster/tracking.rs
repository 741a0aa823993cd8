//! Client tracking through a node that is not the primary of the keys.
