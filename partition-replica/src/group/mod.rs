//! One replica: a thread that owns its core, a mailbox into it, a view for readers.

mod driver;
pub mod mailbox;
mod snapshot_reads;
pub mod view;

pub(crate) use driver::log_records;
pub use driver::{CopyTransport, Driver, DriverParts, ROUNDS_MAX};
