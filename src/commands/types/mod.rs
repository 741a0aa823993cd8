//! Data types over `Tx`: plain values in and out.
//!
//! Reading order: `packed` (the encoding of small collections), `value` (one value within a collection),
//! `names` (elements found by name), `counted` (elements found by index), `expiry_index` (fields found by
//! expiry time), `map` (the basis of `hash` and `set`), then the types themselves. `any`
//! handles values of every type. `geo`, `hyperloglog`, `murmur` and `lcs` are pure algorithms, and `dump` is
//! Redis's serialization.
//!
//! Knows no arguments, no replies and no command names; `command` decides what a client is told.

pub mod any;
pub mod bits;
pub mod bloom;
pub mod counted;
pub mod dump;
mod expiry_index;
pub mod geo;
pub mod hash;
pub mod hyperloglog;
pub mod json;
pub mod lcs;
pub mod list;
pub mod map;
mod murmur;
pub mod name_range;
pub mod names;
pub mod packed;
pub mod producers;
pub mod set;
pub(crate) mod sorter;
pub mod stream;
pub mod string;
pub mod value;
pub mod zset;
