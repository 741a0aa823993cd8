//! Transactions, scripts and WAIT through a node that is not the primary of their keys.
