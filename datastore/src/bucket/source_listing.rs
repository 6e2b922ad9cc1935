//! Lists and examines the objects of a source for an import, in constant memory.
//!
//! A *source* is a bucket outside the cluster, whose objects an import shows as files without copying them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use blob::{SourceObject, Tag};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::{GetOptions, GetResult};
use serde::{Deserialize, Serialize};

use super::amendment::{Amendment, header_of};
use super::description::Description;
use super::foreign::{ForeignBucket, path, to_io};
use super::object_checksum::ChecksumTest;
use super::source_pages::{Dialect, Page, PageRequest, azure_content_id, lacks_versions, strong_tag};
use crate::BucketConfig;

/// A source as an import sees it. It can neither write nor delete.
#[derive(Clone, Debug)]
pub struct SourceListing {
    bucket: ForeignBucket,
    listings: Arc<AtomicU64>,
    reads: Arc<AtomicU64>,
}

/// The requests that a source has got. Stores charge about ten times as much for a listing as for a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    /// Pages of listings.
    pub listings: u64,
    /// `HEAD`s and `GET`s of objects.
    pub reads: u64,
}

/// What a store says about one version of an object.
#[derive(Clone, Debug)]
pub struct ListedSourceObject {
    /// From the top of the bucket. It ends in a slash if the object only marks a folder.
    pub key: String,
    /// In bytes.
    pub size: u64,
    /// When it was stored.
    pub modified: SystemTime,
    /// `None` if the server gives no ETag, or only a weak one, which other bytes may have too.
    pub tag: Option<Tag>,
    /// The store's name for this version, if it has told one.
    pub version: Option<String>,
    /// It must be restored from an archive before it can be read.
    pub is_archived: bool,
    /// Its user metadata; `None` in the listings of most stores.
    pub metadata: Option<BTreeMap<String, String>>,
}

impl ListedSourceObject {
    /// Whether this version has the bytes that were imported.
    #[must_use]
    pub fn has_bytes_of(&self, imported: &SourceObject) -> bool {
        self.key == imported.key && self.size == imported.size && self.has_tag(&imported.tag)
    }

    /// Whether this version has the same bytes as the one with this tag.
    #[must_use]
    pub fn has_tag(&self, tag: &Tag) -> bool {
        self.tag.as_ref().is_some_and(|own| own.has_same_bytes(tag))
    }

    /// Describes the object that has answered a `HEAD`.
    pub(super) fn of_head(dialect: Dialect, key: &str, head: &GetResult) -> ListedSourceObject {
        let content_id = match dialect {
            Dialect::S3 => None,
            Dialect::Google => head.meta.version.as_deref(),
            Dialect::Azure => {
                let content_md5 = header_of(head, "content-md5").or(header_of(head, "x-ms-blob-content-md5"));
                azure_content_id(header_of(head, "x-ms-blob-type"), content_md5)
            }
        };
        ListedSourceObject {
            key: key.to_owned(),
            size: head.meta.size,
            modified: head.meta.last_modified.into(),
            tag: strong_tag(head.meta.e_tag.as_deref().unwrap_or_default(), content_id),
            version: head.meta.version.clone(),
            is_archived: false,
            metadata: Some(Description::from(&head.attributes).metadata),
        }
    }
}

impl SourceListing {
    /// Sends no request. The URL must name a whole bucket.
    pub fn open(config: &BucketConfig) -> crate::Result<SourceListing> {
        Ok(SourceListing {
            bucket: ForeignBucket::open(config)?,
            listings: Arc::default(),
            reads: Arc::default(),
        })
    }

    /// The requests since it was opened, without their repetitions.
    #[must_use]
    pub fn requests(&self) -> RequestCounts {
        RequestCounts {
            listings: self.listings.load(Ordering::Relaxed),
            reads: self.reads.load(Ordering::Relaxed),
        }
    }

    /// All objects below a folder, at any depth. The stream has no gaps up to its first error.
    pub fn objects(&self, folder: &str) -> BoxStream<'static, io::Result<ListedSourceObject>> {
        self.pages(folder, false).map_err(to_io).boxed()
    }

    /// As [`SourceListing::objects`], with the overwritten and deleted versions that the store keeps. It is empty if
    /// the server or the credentials do not allow that.
    pub fn versions(&self, folder: &str) -> BoxStream<'static, io::Result<ListedSourceObject>> {
        let versions = self.pages(folder, true);
        let possible = versions.take_while(|listed| std::future::ready(!listed.as_ref().is_err_and(lacks_versions)));
        possible.map_err(to_io).boxed()
    }

    fn pages(&self, folder: &str, has_versions: bool) -> BoxStream<'static, object_store::Result<ListedSourceObject>> {
        let first = PageRequest {
            dialect: self.bucket.dialect,
            prefix: if folder.is_empty() {
                String::new()
            } else {
                format!("{folder}/")
            },
            has_versions,
            position: Vec::new(),
        };
        let listing = self.clone();
        let pages = stream::try_unfold(Some(first), move |request: Option<PageRequest>| {
            let listing = listing.clone();
            async move {
                let Some(request) = request else { return Ok(None) };
                listing.listings.fetch_add(1, Ordering::Relaxed);
                let Page { objects, next } = request.send(&*listing.bucket.store).await?;
                Ok::<_, object_store::Error>(Some((objects, next)))
            }
        });
        pages
            .map_ok(|objects| stream::iter(objects).map(Ok))
            .try_flatten()
            .boxed()
    }

    /// The present version of an object, with its metadata; `None` if there is none. This fetches no content, but needs
    /// the permission to read.
    pub async fn present(&self, key: &str) -> io::Result<Option<ListedSourceObject>> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.bucket.present(key).await
    }

    /// The first `len` bytes of a listed object, which must have at least one.
    pub async fn beginning(&self, object: &ListedSourceObject, len: u64) -> io::Result<Bytes> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let etag = object.tag.as_ref().map(|tag| format!("\"{}\"", tag.etag()));
        Ok(self.bucket.read(&object.key, etag, 0..len).await?.bytes)
    }

    /// The test of an imported object's bytes against the best checksum that its store has, if it has any.
    pub async fn checksum_test(&self, object: &SourceObject) -> io::Result<Option<ChecksumTest>> {
        let mut with_checksums = Amendment::default();
        if self.bucket.dialect == Dialect::S3 {
            with_checksums.header = Some(("x-amz-checksum-mode", "ENABLED"));
        }
        let head = match self.amended_head(&object.key, with_checksums).await {
            Ok(head) if ListedSourceObject::of_head(self.bucket.dialect, &object.key, &head).has_bytes_of(object) => {
                head
            }
            // The object may have changed or gone since it was copied in.
            Ok(_) => return Ok(ChecksumTest::of_tag(&object.tag)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ChecksumTest::of_tag(&object.tag)),
            // A denial does not say that the store has no checksum.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return ChecksumTest::of_tag(&object.tag).map(Some).ok_or(error);
            }
            Err(error) => return Err(error),
        };
        if let Some(test) = ChecksumTest::of_response(&object.tag, &head) {
            return Ok(Some(test));
        }
        if self.bucket.dialect != Dialect::S3 || !ChecksumTest::may_be_of_parts(&object.tag, &head) {
            return Ok(None);
        }

        let of_first_part = Amendment {
            query: vec![("partNumber", "1".to_owned())],
            ..Amendment::default()
        };
        // Not every server tells the size of a part.
        let first_part = self.amended_head(&object.key, of_first_part).await.ok();
        Ok(first_part.and_then(|part| ChecksumTest::of_parts(object, part.meta.size)))
    }

    async fn amended_head(&self, key: &str, amendment: Amendment) -> io::Result<GetResult> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let mut options = GetOptions {
            head: true,
            ..GetOptions::default()
        };
        options.extensions.insert(amendment);
        self.bucket.send(self.bucket.store.get_opts(&path(key)?, options)).await
    }
}
