//! Pika.

pub(crate) mod dump;
pub(crate) mod fixups;
pub(crate) mod link;
pub(crate) mod position;
pub(crate) mod protobuf;
pub(crate) mod split;
