//! Answers reads from the rows of one group.

pub mod answer;
mod blob_sample;
mod imports;
mod layout;
pub mod leftovers;
pub mod viewer;
