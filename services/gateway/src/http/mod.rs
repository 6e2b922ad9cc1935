//! Connections, limits and rights: all that comes before an operation.

mod access;
mod address;
mod body;
mod lenient;
pub mod meters;
pub mod server;
mod supported;
pub mod tls;
