//! Everything that changes buckets: uploads, copies and deletions.

mod caching;
mod copy;
mod delete;
pub(crate) mod discard;
pub(crate) mod divert;
pub(crate) mod fence;
mod slices;
pub(crate) mod uploader;
