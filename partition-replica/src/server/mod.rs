//! Peers' and clients' channels.

pub mod accept;
pub mod access;
mod budget;
pub mod client;
pub mod generations;
mod levels;
mod log_first;
pub mod older_clients;
mod operate;
pub mod peers;
mod requests;
pub mod session_labels;
