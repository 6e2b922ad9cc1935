//! The way of a blob from the buckets to a reader.

pub(crate) mod ahead;
pub(crate) mod backlog;
mod cached;
pub(crate) mod fetch;
pub(crate) mod nearest;
mod prefetch;
pub(crate) mod preload;
pub(crate) mod scattered;
pub(crate) mod sources;
#[cfg(test)]
mod tests;
pub(crate) mod usage;
