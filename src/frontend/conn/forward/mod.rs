//! Forward.

pub(crate) mod batch;
pub(crate) mod links;
pub(crate) mod retries;
pub(crate) mod routing;
pub(crate) mod spread;
