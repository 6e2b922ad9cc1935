//! The way of a blob from the buckets to a reader.

pub(crate) mod ahead;
pub(crate) mod fetch;
pub(crate) mod nearest;
