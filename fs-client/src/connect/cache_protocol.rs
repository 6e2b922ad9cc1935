//! Between mounts and cache nodes: one channel for each request, so that a slow fetch holds up no other.

use bytes::Bytes;
use datastore::{BLOB_LEN_BYTES_MAX, BlobRef, BlockTable, Warm};
use net::ChannelKind;
use serde::{Deserialize, Serialize};

pub const CACHE_CHANNEL: ChannelKind = ChannelKind::new(6, 1);
pub const VERSION: u8 = 1;
pub const DIALECT_OF_BLOCKS: u16 = 5;
pub const REQUEST_BYTES_MAX: usize = 256;
pub const REPLY_BYTES_MAX: usize = BLOB_LEN_BYTES_MAX as usize + 256;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Request {
    Get(BlobRef),
    Warm(BlobRef, Warm),
    Status,
    /// The blocks in `start..end`, in bytes. Only where the connection's dialect is [`DIALECT_OF_BLOCKS`] or higher.
    GetBlocks {
        blob: BlobRef,
        start: u32,
        end: u32,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    Blob(Bytes),
    /// As [`datastore::BlobStore::warm`].
    Warmed(bool),
    Status(Usage),
    /// The reason, for people.
    Failed(String),
    Blocks(BlockTable, Bytes),
}

/// A cache node's contents, and its requests for blobs since its start.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    pub blobs: u64,
    pub bytes: u64,
    pub hits: u64,
    pub misses: u64,
    pub served_bytes: u64,
}
