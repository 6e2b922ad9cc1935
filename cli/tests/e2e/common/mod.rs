//! What the end-to-end tests share.

pub mod cloud;
pub mod cluster;
pub mod counters;
pub mod disk;
pub mod files;
pub mod journal;
pub mod journaled;
pub mod tree;
