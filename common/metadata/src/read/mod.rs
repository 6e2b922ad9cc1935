//! Answers reads from the rows of one group.

pub mod answer;
pub mod viewer;
