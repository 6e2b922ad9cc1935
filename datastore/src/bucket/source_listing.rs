//! Lists the objects of a source for an import, in constant memory and without reading any of them.
//!
//! A *source* is a bucket outside the cluster, whose objects an import shows as files without copying them.

use std::io;
use std::time::SystemTime;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectMeta;

use super::foreign::{ForeignBucket, bare, path, to_io};
use super::odd_keys;
use crate::BucketConfig;

/// Listed objects that are examined at once. On Azure, each empty one takes a request.
const OBJECTS_AT_ONCE: usize = 64;

/// A source as an import sees it. It can neither write nor delete.
#[derive(Clone, Debug)]
pub struct SourceListing(ForeignBucket);

/// What a listing says about an object.
#[derive(Clone, Debug)]
pub struct ListedSourceObject {
    /// From the top of the bucket. It ends in a slash if the object only marks a folder.
    pub key: String,
    /// In bytes.
    pub size: u64,
    /// When it was stored.
    pub modified: SystemTime,
    /// Without quotes. `None` if the server gives none, or only a weak one, which other bytes may have too.
    pub etag: Option<String>,
}

impl SourceListing {
    /// Sends no request. The URL must name a whole bucket.
    pub fn open(config: &BucketConfig) -> crate::Result<SourceListing> {
        ForeignBucket::open(config).map(SourceListing)
    }

    /// All objects below a folder, at any depth. The stream has no gaps up to its first error.
    pub fn objects(&self, folder: &str) -> io::Result<BoxStream<'static, io::Result<ListedSourceObject>>> {
        let listing = self.clone();
        let listed = self.0.store.list(Some(&path(folder)?)).map_err(to_io);
        let described = listed.map_ok(move |meta| listing.clone().describe(meta));
        Ok(described.try_buffered(OBJECTS_AT_ONCE).boxed())
    }

    async fn describe(self, meta: ObjectMeta) -> io::Result<ListedSourceObject> {
        // `object_store` cannot represent some components of keys, such as `..`, so the HTTP transport has encoded
        // them. `revealed` decodes them.
        let names = Vec::from_iter(meta.location.as_ref().split('/').map(odd_keys::revealed));
        let mut key = names.join("/");
        // Azure's tools mark a folder with an empty object whose key has no final slash.
        if self.0.is_azure && meta.size == 0 && self.0.is_azure_marker(&key).await {
            key.push('/');
        }
        Ok(ListedSourceObject {
            key,
            size: meta.size,
            modified: meta.last_modified.into(),
            etag: strong(meta.e_tag),
        })
    }

    /// The ETag that a read of an object would be answered with; `None` if it is missing or has no strong one. This
    /// fetches no content, but needs the permission to read.
    pub async fn present_etag(&self, key: &str) -> io::Result<Option<String>> {
        Ok(self.0.head(key).await?.and_then(|object| strong(object.etag)))
    }
}

/// The ETag without its quotes; `None` if it is missing, empty or weak (`W/`).
fn strong(etag: Option<String>) -> Option<String> {
    let etag = etag.filter(|etag| !etag.starts_with("W/"))?;
    Some(bare(&etag).to_owned()).filter(|etag| !etag.is_empty())
}
