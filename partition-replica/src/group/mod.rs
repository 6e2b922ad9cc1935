//! One replica: a thread that owns its core, a mailbox into it, a view for readers.

mod driver;
mod long_reads;
pub mod mailbox;
pub mod view;

pub(crate) use driver::log_records;
pub use driver::{CopyTransport, Driver, DriverParts, ROUNDS_MAX};
