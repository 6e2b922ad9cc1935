//! Encrypts new blobs and decrypts those that are read. Keys come from the nodes, and stay in memory.
//!
//! A *label* is a subvolume's number, which its inodes and the names of its blobs carry. It says whether the content is
//! encrypted, and selects the key. A blob is read with the version of the key that it was written with. New blobs use
//! the current version, which the mount therefore requests again from time to time.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use datastore::{BlobRef, ContentKey, Frames, KeyId, workers};
use metadata::wire::access::KeyVersion;
use metadata::wire::subvolume::Label;
use metadata::wire::types::NodeRef;
use quick_cache::sync::Cache;

use super::Fs;
use crate::error::Result;

/// A key for new blobs is confirmed in the background at this age, and is not used at twice this age.
const CONFIRM_AFTER: Duration = Duration::from_secs(15);
const KEYS_MAX: usize = 1024;

pub(super) struct Keys {
    for_reading: Cache<(Label, KeyVersion), Arc<ContentKey>>,
    /// Each label's current key, and when a node last confirmed it.
    for_writing: Cache<Label, (Arc<ContentKey>, Instant)>,
    /// Held while a key is requested, so that the readers of many blobs share one request.
    asking: Arc<tokio::sync::Mutex<()>>,
}

impl Default for Keys {
    fn default() -> Keys {
        Keys {
            for_reading: Cache::new(KEYS_MAX),
            for_writing: Cache::new(KEYS_MAX),
            asking: Arc::default(),
        }
    }
}

/// How a file's new blobs are named and stored.
#[derive(Clone)]
pub(super) struct Encoding {
    pub(super) label: Label,
    pub(super) key: Option<Arc<ContentKey>>,
}

/// A range of a blob's content.
pub(super) struct Span {
    pub(super) blob: BlobRef,
    /// The stored bytes that it needs.
    pub(super) stored: Range<u32>,
    /// The encrypted frames that cover the range; `None` if nothing is to be decrypted.
    frames: Option<Frames>,
}

impl Span {
    pub(super) fn new(blob: BlobRef, content: Range<u32>) -> Span {
        let is_encrypted = blob.is_encrypted() && !content.is_empty();
        let frames = is_encrypted.then(|| Frames::of(blob.clone(), content.clone()));
        Span {
            blob,
            stored: frames.as_ref().map_or(content, Frames::stored),
            frames,
        }
    }

    fn key_name(&self, frames: &Frames, stored: &[u8]) -> Result<(Label, KeyVersion)> {
        let (KeyId(master), generation) = frames.version(stored)?;
        Ok((self.blob.id.label(), KeyVersion { master, generation }))
    }
}

impl Fs {
    /// An inode's label, if that needs no request. It never changes, so outdated attributes will do.
    pub(super) fn known_label(&self, node: NodeRef) -> Option<Label> {
        self.table
            .label(node.ino)
            .or_else(|| Some(self.volume.cache().attr_hint(node.home, node.ino)?.label()))
    }

    pub(super) async fn label(self: &Arc<Self>, node: NodeRef) -> super::FsResult<Label> {
        let label = match self.known_label(node) {
            Some(label) => label,
            None => Box::pin(self.attrs().attr(node)).await?.label(),
        };
        self.table.note_label(node.ino, label);
        Ok(label)
    }

    pub(super) async fn encoding(self: &Arc<Self>, node: NodeRef) -> Result<Encoding> {
        self.encoding_in(self.label(node).await?).await
    }

    pub(super) async fn encoding_in(self: &Arc<Self>, label: Label) -> Result<Encoding> {
        let key = if label.is_encrypted() {
            Some(Box::pin(self.key_for_writing(label)).await?)
        } else {
            None
        };
        Ok(Encoding { label, key })
    }

    async fn key_for_writing(self: &Arc<Self>, label: Label) -> Result<Arc<ContentKey>> {
        let usable = || {
            self.keys
                .for_writing
                .get(&label)
                .filter(|(_, since)| since.elapsed() < 2 * CONFIRM_AFTER)
        };
        let Some((key, since)) = usable() else {
            let _asking = self.keys.asking.lock().await;
            return if let Some((key, _)) = usable() {
                Ok(key)
            } else {
                self.fetch_key(label, None).await
            };
        };
        if since.elapsed() >= CONFIRM_AFTER
            && let Ok(asking) = self.keys.asking.clone().try_lock_owned()
        {
            let fs = self.clone();
            tokio::spawn(async move {
                let _asking = asking;
                fs.fetch_key(label, None).await.map(drop)
            });
        }
        Ok(key)
    }

    /// Requests and caches a key: the version in `of`, for reading that blob, or else the current one, for writing.
    async fn fetch_key(&self, label: Label, of: Option<(KeyVersion, &BlobRef)>) -> Result<Arc<ContentKey>> {
        // A clone can have blobs from outside a tenant's subvolumes. The tenant gets their keys only with a *voucher*,
        // which a node has issued with the file's extents.
        let voucher = of.and_then(|(_, blob)| self.tenancy.as_ref()?.voucher(blob.id));
        let (version, secret) = self.volume.key(label, of.map(|(version, _)| version), voucher).await?;
        let key = Arc::new(ContentKey::new(KeyId(version.master), version.generation, &secret.0));
        self.keys.for_reading.insert((label, version), key.clone());
        if of.is_none() {
            self.keys.for_writing.insert(label, (key.clone(), Instant::now()));
        }
        Ok(key)
    }

    /// A span's content from its stored bytes.
    pub(super) async fn decode(&self, span: &Span, stored: Bytes) -> Result<Bytes> {
        let Some(frames) = &span.frames else { return Ok(stored) };
        let name @ (label, version) = span.key_name(frames, &stored)?;
        let mut key = self.keys.for_reading.get(&name);
        let asking = if key.is_none() {
            Some(self.keys.asking.lock().await)
        } else {
            None
        };
        // Another reader may have fetched the key while this one waited for the lock.
        key = key.or_else(|| self.keys.for_reading.get(&name));
        let key = if let Some(key) = key {
            key
        } else {
            self.fetch_key(label, Some((version, &span.blob))).await?
        };
        drop(asking);

        let frames = frames.clone();
        Ok(workers::run(stored.len(), async move { key.decrypt(&frames, &stored) }).await?)
    }

    /// As [`Fs::decode`], if that needs no request and succeeds.
    pub(super) fn try_decode(&self, span: &Span, stored: Bytes) -> Option<Bytes> {
        let Some(frames) = &span.frames else {
            return Some(stored);
        };
        self.keys
            .for_reading
            .get(&span.key_name(frames, &stored).ok()?)?
            .decrypt(frames, &stored)
            .ok()
    }
}
