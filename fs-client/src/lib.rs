//! The client library of GlobalFS: the file system by paths, without a mount.
//!
//! ```no_run
//! use fs_client::{Client, ConnectOptions, User};
//!
//! #[tokio::main]
//! async fn main() -> fs_client::Result<()> {
//!     let client = Client::from_config("/etc/globalfs/cluster.toml", ConnectOptions::new("eu")).await?;
//!     let user = client.as_user(User::new(1000, 1000));
//!     user.write_file("/eu/reports/draft", b"hello").await?;
//!     user.rename("/eu/reports/draft", "/us/reports/final").await?;
//!     for entry in user.read_dir("/us/reports").await? {
//!         println!("{}", String::from_utf8_lossy(&entry.name));
//!     }
//!     client.close().await
//! }
//! ```
//!
//! Start at [`Client::from_config`] and [`Client::open`]. Items that are hidden from this documentation serve the mount
//! and the services; other programs should not use them.

#[doc(hidden)]
pub mod activity;
#[doc(hidden)]
pub mod bookmark;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod connect;
mod enough;
pub mod errno;
pub mod error;

#[doc(hidden)]
pub mod counts;
#[doc(hidden)]
pub mod fencing;
#[doc(hidden)]
pub mod fs;
#[doc(hidden)]
pub mod handover;
mod origin;
pub(crate) mod session;
pub(crate) mod waiting;

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;

mod client;
mod tenancy;
mod token;
mod warmup;

pub use client::feed::{ChangeBatch, Cursor, Feed, InvalidCursor};
pub use client::{
    Client, ConnectOptions, Explanation, File, MoveProgress, NewFile, OpenOptions, Placed, Reader, TreeChange,
    TreeSize, User, Watcher,
};
#[doc(hidden)]
pub use config::{
    ClientConfig, ClientSettings, Consistency, Creation, Durability, GroupInfo, Limits, NodeInfo, OnCut, SessionResume,
    Timeouts,
};
pub use errno::Errno;
pub use error::{Error, ErrorClass, Result};
pub use fs::Condition;
#[doc(hidden)]
pub use fs::{Cause, UNMOUNT_WINDOW, Uncommitted};
#[doc(hidden)]
pub use session::{mirror::OrphanHolder, past::is_past, quota::Shares, volume};
#[doc(hidden)]
pub use tenancy::Tenancy;
pub use token::{ClockToken, InvalidToken};
#[doc(hidden)]
pub use warmup::{WARMED_BYTES_MAX, Warmed};

#[doc(hidden)]
pub use datastore::workers;

pub use bytes::Bytes;
#[doc(hidden)]
pub use client_core::changes::Removal;
pub use client_core::changes::{Change, ChangeKind};
pub use metadata::wire::copies::InodePolicy;
pub use metadata::wire::read::ListEntry;
pub use metadata::wire::types::{Attr, FileKind};
pub use multicast::ids::{GroupId, VectorClock};

/// The log target with a line for each change of the cluster. Tests interrupt commands at these lines.
const STEP_TARGET: &str = "globalfs_step";

/// Compiles the examples of the manual.
#[cfg(doctest)]
#[doc = include_str!("../../docs/library.md")]
struct Manual;
