//! An S3 endpoint over directories of the file system. It keeps no state, so any number can serve the same buckets.
//!
//! A request passes three layers: `http` bounds connections and bodies and refuses what is not supported, `s3`
//! implements the operations that the library `s3s` has parsed and authenticated, and `store` maps keys to files.

mod checksum;
mod cors;
mod error;
mod http;
pub mod keys;
mod s3;
mod store;

pub use http::meters::{Meters, Report};
pub use http::server::{Server, Settings};
pub use http::tls::TlsFiles;
pub use s3::without_http;
pub use store::buckets::{Exports, is_bucket_name};
pub use store::memory::Memory;
