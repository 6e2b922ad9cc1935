//! Executes updates on the rows of one group.

pub mod file_time;
pub mod leased_copy;
pub mod namespace;
pub(crate) mod ops;
pub(crate) mod verdict;
