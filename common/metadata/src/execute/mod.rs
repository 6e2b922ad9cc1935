//! Executes updates on the rows of one group.

pub mod changed_keys;
mod command_state;
pub mod file_time;
pub mod leased_copy;
pub mod namespace;
mod ops;
pub mod restore;
mod verdict;
