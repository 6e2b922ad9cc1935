//! Connections, limits and rights: all that comes before an operation.

mod access;
mod body;
pub mod meters;
pub mod server;
mod supported;
pub mod tls;
