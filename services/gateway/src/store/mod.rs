//! Buckets as directories, and objects as files.

pub mod buckets;
mod directories;
pub mod key;
pub mod memory;
pub mod object;
pub mod settings;
pub mod tenants;
pub mod uploads;
pub mod walk;
pub mod writing;

/// The most attempts at a step that fails because other clients keep changing the same files or directories.
pub const ATTEMPTS_MAX: u32 = 64;
