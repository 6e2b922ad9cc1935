//! Answers reads from the rows of one group.

pub mod answer;
mod layout;
pub mod leftovers;
pub mod viewer;
