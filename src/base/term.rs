//! The layout of a term, which logs and elections share.

/// The low bits of a term are random, so that two nodes do not choose the same one. The bits above them count up.
pub const TERM_CHANCE_BITS: u32 = 40;
