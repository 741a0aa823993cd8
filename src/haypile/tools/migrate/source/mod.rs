//! Source.

pub mod files;
pub mod pika;
pub mod redis;
