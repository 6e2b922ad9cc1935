//! The messages between mounts and the caches that they ask: cache nodes, and *peers*, which are mounts that share their
//! disk caches. Each request has its own channel, so that a slow fetch holds up no other.
//!
//! A *slice* is a blob whose content was imported from an object in another bucket, its *source*. A tenant reaches
//! buckets only through cache nodes, which check its requests against the *access document*: the versioned list of all
//! tenants' rights.

use std::net::SocketAddr;

use bytes::Bytes;
use datastore::{BLOB_LEN_BYTES_MAX, BlobRef, BlockTable, Region, RelayError, Warm};
use metadata::wire::access::{Access, Introduction, Voucher};
use metadata::wire::types::TimeNs;
use net::ChannelKind;
use serde::{Deserialize, Serialize};

/// The channel of one request and its replies. The arguments are the protocol's number and its version.
pub const CACHE_CHANNEL: ChannelKind = ChannelKind::new(6, 1);
/// The channel on which a node lists a region's peers: one [`Subscription`], and then a `Vec<Peer>` after each change.
pub const PEERS_CHANNEL: ChannelKind = ChannelKind::new(10, 1);
pub const VERSION: u8 = 1;
/// The longest request is for a slice, with its object's key.
pub const REQUEST_BYTES_MAX: usize = 1024;
pub const REPLY_BYTES_MAX: usize = BLOB_LEN_BYTES_MAX as usize + 256;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    Get(BlobRef),
    Warm(BlobRef, Warm),
    Status,
    /// The blocks in `start..end`, in bytes.
    GetBlocks {
        blob: BlobRef,
        start: u32,
        end: u32,
    },
    /// Only from tenants. The blob follows in a frame of its own, after [`Reply::Ready`].
    Put(BlobRef),
    /// Asks for the version of the access document that the node enforces.
    AccessVersion,
    /// Puts a blob into another region's bucket. Only from tenants.
    Copy {
        blob: BlobRef,
        target: Region,
        /// The blob follows as after [`Request::Put`]. Otherwise the node fetches it.
        is_sent: bool,
    },
    /// As [`Request::Get`], but fails unless the disk cache has the blob. Only for a mount that has just said so.
    GetCached(BlobRef),
}

/// What a tenant sends instead of a bare [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TenantRequest {
    /// Identifies the sender, by the secret of its machine or token.
    pub introduction: Introduction,
    /// The version of the newest access document that the client has heard of.
    pub version: u64,
    /// Proves that the tenant may read a blob of another subvolume, which a cloned file can refer to.
    pub voucher: Option<Voucher>,
    pub request: Request,
}

impl Request {
    pub fn blob(&self) -> Option<&BlobRef> {
        match self {
            Request::Get(blob)
            | Request::GetCached(blob)
            | Request::Warm(blob, _)
            | Request::GetBlocks { blob, .. }
            | Request::Put(blob)
            | Request::Copy { blob, .. } => Some(blob),
            Request::Status | Request::AccessVersion => None,
        }
    }
}

impl TenantRequest {
    /// Decides whether a cache node serves this request. `writable` is the node's region, or `None` if that region may
    /// not be written to.
    pub fn check(&self, access: &Access, tenant: &str, writable: Option<Region>) -> Result<(), RelayError> {
        // A node whose document is older than the client's may lack new rights, so its refusal is only temporary.
        let refuse = if access.version < self.version {
            RelayError::Unavailable
        } else {
            RelayError::Failed
        };
        // At the latest possible time every token has expired, so only machines that have joined are admitted.
        let admitted = access
            .admit(tenant, &self.introduction, TimeNs(i64::MAX))
            .map_err(|denial| refuse(denial.to_string()))?;
        let is_allowed = match &self.request {
            // The node would read whatever object a slice names, with the cluster's credentials.
            request if request.blob().is_some_and(|blob| blob.slice().is_some()) => false,
            Request::Copy {
                blob, is_sent: false, ..
            } => admitted.welcome.grant.check_write(blob.id.label()).is_ok() && writable.is_some(),
            Request::Put(blob)
            | Request::Copy {
                blob, is_sent: true, ..
            } => {
                admitted.welcome.may_put(blob.id)
                    && writable == Some(Region(blob.id.origin))
                    && blob.len_bytes <= BLOB_LEN_BYTES_MAX
            }
            Request::Get(blob) | Request::Warm(blob, _) | Request::GetBlocks { blob, .. } => {
                admitted.may_get(blob.id, self.voucher)
            }
            Request::AccessVersion => true,
            Request::Status | Request::GetCached(_) => false,
        };
        if is_allowed {
            Ok(())
        } else {
            Err(refuse(format!(
                "the rights of tenant {tenant} do not allow this request"
            )))
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    /// Travels as [`Reply::BlobFollows`] and a further frame.
    Blob(Bytes),
    /// Answers `Request::Warm`, which loads a blob into the cache, looks for it or evicts it. True if the blob is
    /// cached afterwards or, for an eviction, if it was before.
    Warmed(bool),
    Status(Usage),
    /// The reason, for people.
    Failed(String),
    Blocks(BlockTable, Bytes),
    /// The node has accepted the request, and waits for the blob's frame.
    Ready,
    /// The bucket has the blob.
    Stored,
    /// Instead of `Failed`, for tenants.
    Refused(RelayError),
    AccessVersion(u64),
    /// The bytes that the request waits for are moving, and another reply follows.
    Moving,
    /// The blob follows in a frame of its own, which saves a copy.
    BlobFollows,
}

/// Asks a node for a region's peers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Subscription {
    pub region: Region,
    /// Set if the sender is a peer itself. It is listed for as long as the channel is open.
    pub offer: Option<Offer>,
}

/// A disk cache that a mount shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Decides which blobs the cache supplies. It stays the same when the mount restarts.
    pub id: u64,
    pub address: SocketAddr,
}

/// An entry of a node's list of peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The name in the mount's certificate, which several mounts may have.
    pub client: String,
    pub offer: Offer,
}

/// A cache's contents, and the requests for blobs that it has answered since its start.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    pub blobs: u64,
    pub bytes: u64,
    pub hits: u64,
    pub misses: u64,
    pub served_bytes: u64,
}
