//! A bucket that does not belong to the cluster, such as a source or target of `globalfs copy`. Its objects have any
//! name and size.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use blob::Tag;
use bytes::Bytes;
use futures::future::join_all;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue};
use object_store::path::Path;
use object_store::{
    Attributes, GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutOptions,
    PutPayloadMut, UpdateVersion,
};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::amendment::COMPLETION_CONDITION;
use super::description::Description;
use super::failure::{BAD_CERTIFICATE, certificate_advice, explain_with_cause};
use super::source_listing::ListedSourceObject;
use super::source_pages::{Dialect, strong_tag};
use super::throttle::THROTTLED;
use super::{connect, odd_keys};
use crate::BucketConfig;

/// Concurrent requests to one bucket.
pub(super) const REQUESTS_MAX: usize = 64;
/// The size of a part of a multipart upload, unless an object would then have more than `PARTS_MAX`.
const PART_BYTES: u64 = 8 << 20;
const PARTS_MAX: u64 = 10_000;
const PARTS_AT_ONCE: usize = 4;

/// Cheap to clone. Requests are retried.
#[derive(Clone, Debug)]
pub struct ForeignBucket {
    pub(super) store: Arc<dyn ObjectStore>,
    requests: Arc<Semaphore>,
    pub(super) dialect: Dialect,
    metadata_bytes_max: usize,
}

/// What a listing says about an object.
#[derive(Clone, Debug)]
pub struct ForeignObject {
    /// The last component of its key.
    pub name: String,
    /// In bytes.
    pub size: u64,
    /// When it was stored.
    pub modified: SystemTime,
    /// Changes with its content.
    pub etag: Option<String>,
}

/// The answer to a read.
#[derive(Debug)]
pub struct ForeignPiece {
    /// The bytes of the requested range.
    pub bytes: Bytes,
    /// The headers and user metadata of the whole object.
    pub description: Description,
    /// The version that the bytes are from.
    pub object: ForeignObject,
}

impl From<ObjectMeta> for ForeignObject {
    fn from(meta: ObjectMeta) -> Self {
        let name = name_of(&meta.location);
        ForeignObject {
            name,
            size: meta.size,
            modified: meta.last_modified.into(),
            etag: meta.e_tag,
        }
    }
}

impl ForeignBucket {
    /// Sends no request.
    pub fn open(config: &BucketConfig) -> crate::Result<ForeignBucket> {
        let dialect = Dialect::of_url(&config.url);
        let metadata_bytes_max = if dialect == Dialect::S3 { 2 << 10 } else { 8 << 10 };
        Ok(ForeignBucket {
            store: connect::foreign(config)?,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            dialect,
            metadata_bytes_max,
        })
    }

    fn is_azure(&self) -> bool {
        self.dialect == Dialect::Azure
    }

    pub(super) async fn send<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let _turn = self.requests.acquire().await;
        request.await.map_err(to_io)
    }

    /// The objects directly below a prefix, and the last components of the prefixes below it. Any name can be among
    /// them, but the other methods refuse an empty one, `.`, `..` and control characters.
    pub async fn list(&self, prefix: &str) -> io::Result<(Vec<ForeignObject>, Vec<String>)> {
        let prefix = path(prefix)?;
        let mut listed = self.send(self.store.list_with_delimiter(Some(&prefix))).await?;
        // Consoles mark a folder by an object with the folder's own name.
        listed.objects.retain(|object| object.location != prefix);

        // An empty blob on Azure may be the marker of a folder, and is then listed as a prefix.
        let mut prefixes = BTreeSet::from_iter(listed.common_prefixes.iter().map(name_of));
        let is_marker = async |object: &ObjectMeta| {
            let is_suspect = self.is_azure() && object.size == 0;
            is_suspect
                && (prefixes.contains(&name_of(&object.location))
                    || self.is_azure_marker(object.location.as_ref()).await)
        };
        let mut checks = Vec::new();
        for object in &listed.objects {
            checks.push(is_marker(object));
        }
        let (are_markers, mut objects) = (join_all(checks).await, Vec::new());
        for (object, is_marker) in listed.objects.into_iter().zip(are_markers) {
            match is_marker {
                true => _ = prefixes.insert(name_of(&object.location)),
                false => objects.push(object.into()),
            }
        }
        Ok((objects, prefixes.into_iter().collect()))
    }

    /// Whether the blob marks a folder: Azure's tools use an empty blob without a slash at its end. A blob that cannot
    /// be read counts as a file, and fails as one.
    async fn is_azure_marker(&self, key: &str) -> bool {
        self.describe(key)
            .await
            .is_ok_and(|found| found.metadata.get("hdi_isfolder").is_some_and(|value| value == "true"))
    }

    /// True if any key is below the prefix.
    pub async fn has_prefix(&self, prefix: &str) -> io::Result<bool> {
        let mut keys = self.store.list(Some(&path(prefix)?));
        match self.send(futures::TryStreamExt::try_next(&mut keys)).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidFilename => Ok(true),
            first => Ok(first?.is_some()),
        }
    }

    /// `None` if there is no such object.
    pub async fn head(&self, key: &str) -> io::Result<Option<ForeignObject>> {
        match self.send(self.store.head(&path(key)?)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => Ok(Some(found?.into())),
        }
    }

    /// The present version of an object, as an import would see it; `None` if there is none.
    pub async fn present(&self, key: &str) -> io::Result<Option<ListedSourceObject>> {
        let options = GetOptions {
            head: true,
            ..GetOptions::default()
        };
        let location = match key.strip_suffix('/') {
            Some(folder) => path(&odd_keys::marker_of(folder))?,
            None => path(key)?,
        };
        match self.send(self.store.get_opts(&location, options)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            head => Ok(Some(ListedSourceObject::of_head(self.dialect, key, &head?))),
        }
    }

    /// An object's headers and user metadata, which no listing has.
    pub async fn describe(&self, key: &str) -> io::Result<Description> {
        Ok(self.read(key, None, 0..0).await?.description)
    }

    /// Reads a range; an empty one fetches no content. Fails with [`io::ErrorKind::StaleNetworkFileHandle`] if the
    /// object no longer has this ETag.
    pub async fn read(&self, key: &str, etag: Option<String>, range: Range<u64>) -> io::Result<ForeignPiece> {
        let (key, head) = (path(key)?, range.is_empty());
        let options = GetOptions {
            if_match: etag.clone(),
            head,
            range: (!head).then(|| range.into()),
            ..GetOptions::default()
        };
        let read = async {
            let found = self.store.get_opts(&key, options).await?;
            let description = Description::from(&found.attributes);
            let object = found.meta.clone().into();
            let bytes = if head { Bytes::new() } else { found.bytes().await? };
            Ok(ForeignPiece {
                bytes,
                description,
                object,
            })
        };
        let piece = self.send(read).await?;

        // Some servers and proxies ignore `If-Match`.
        match (&etag, &piece.object.etag) {
            (Some(wanted), Some(found)) if bare(wanted) != bare(found) => {
                Err(io::ErrorKind::StaleNetworkFileHandle.into())
            }
            _ => Ok(piece),
        }
    }

    /// Deletes the object that marks an otherwise empty folder, if there is one.
    pub async fn delete_marker(&self, folder: &str) -> io::Result<()> {
        if self.is_azure() && self.is_azure_marker(folder).await {
            return self.delete(folder).await;
        }
        // A bucket with versions would keep a record of each needless deletion.
        if self.is_azure() || !self.has_prefix(folder).await? {
            Ok(())
        } else {
            self.delete(&odd_keys::marker_of(folder)).await
        }
    }

    /// Succeeds also if there is no such object.
    pub async fn delete(&self, key: &str) -> io::Result<()> {
        match self.send(self.store.delete(&path(key)?)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            deleted => deleted,
        }
    }

    /// Begins an object of about `size` bytes.
    pub fn upload(&self, key: &str, size: u64, mut description: Description) -> io::Result<ForeignUpload> {
        for name in description.shrink_to(self.metadata_bytes_max) {
            tracing::warn!(
                key,
                name,
                "the object's metadata exceed the store's limit, so this item is left out"
            );
        }
        Ok(ForeignUpload {
            bucket: self.clone(),
            key: path(key)?,
            attributes: description.attributes(self.is_azure()),
            part_bytes: PART_BYTES.max(size.div_ceil(PARTS_MAX)) as usize,
            buffer: PutPayloadMut::new(),
            multipart: None,
            parts: JoinSet::new(),
        })
    }
}

/// What must hold for an upload to take its key.
#[derive(Clone, Debug)]
pub enum PutCondition {
    /// Nothing.
    Always,
    /// No object has the key.
    Absent,
    /// The object still has the bytes that this tag stands for.
    Unchanged(Tag),
}

/// An object that appears when it is finished.
pub struct ForeignUpload {
    bucket: ForeignBucket,
    key: Path,
    attributes: Attributes,
    /// The size of every part but the last. Some stores require parts of equal size.
    part_bytes: usize,
    buffer: PutPayloadMut,
    multipart: Option<Box<dyn MultipartUpload>>,
    parts: JoinSet<io::Result<()>>,
}

impl ForeignUpload {
    /// Holds all bytes back, and sends them in one request. On Google only that can have a condition.
    pub fn forbid_parts(&mut self) {
        self.part_bytes = usize::MAX;
    }

    /// Appends bytes, and waits while several parts are under way.
    pub async fn write(&mut self, mut bytes: Bytes) -> io::Result<()> {
        while self.buffer.content_length() + bytes.len() > self.part_bytes {
            self.buffer
                .push(bytes.split_to(self.part_bytes - self.buffer.content_length()));
            self.send_part(PARTS_AT_ONCE - 1).await?;
        }
        self.buffer.push(bytes);
        Ok(())
    }

    /// Starts to upload the buffer as a part, and waits until at most `left_running` parts are under way.
    async fn send_part(&mut self, left_running: usize) -> io::Result<()> {
        let bucket = self.bucket.clone();
        let multipart = match &mut self.multipart {
            Some(begun) => begun,
            none => none.insert(
                bucket
                    .send(
                        bucket
                            .store
                            .put_multipart_opts(&self.key, self.attributes.clone().into()),
                    )
                    .await?,
            ),
        };
        let part = multipart.put_part(std::mem::take(&mut self.buffer).freeze());
        self.parts.spawn(async move { bucket.send(part).await });
        while self.parts.len() > left_running {
            self.parts.join_next().await.transpose()?.transpose()?;
        }
        Ok(())
    }

    /// Makes the object appear, and returns its tag if the store tells one. Fails with
    /// [`io::ErrorKind::AlreadyExists`] unless the condition holds.
    pub async fn finish(&mut self, condition: &PutCondition) -> io::Result<Option<Tag>> {
        if self.multipart.is_some() {
            self.send_part(0).await?;
        }
        let mode = self.mode_for(condition).await?;
        let put = match &mut self.multipart {
            Some(multipart) => match condition_header(self.bucket.dialect, &mode) {
                Some(header) => {
                    self.bucket
                        .send(COMPLETION_CONDITION.scope(header, multipart.complete()))
                        .await
                }
                None => self.bucket.send(multipart.complete()).await,
            },
            None => {
                let whole = std::mem::take(&mut self.buffer).freeze();
                let options = PutOptions {
                    mode,
                    ..self.attributes.clone().into()
                };
                self.bucket
                    .send(self.bucket.store.put_opts(&self.key, whole, options))
                    .await
            }
        };
        match put {
            Ok(put) => Ok(strong_tag(put.e_tag.as_deref().unwrap_or_default(), None)),
            Err(error)
                if [io::ErrorKind::AlreadyExists, io::ErrorKind::StaleNetworkFileHandle].contains(&error.kind()) =>
            {
                Err(condition_failure())
            }
            Err(error) => Err(error),
        }
    }

    /// Tests a condition, because some servers ignore them, and returns it in the form that the others check.
    /// The borrow is exclusive because an upload is not `Sync`.
    async fn mode_for(&mut self, condition: &PutCondition) -> io::Result<PutMode> {
        if matches!(condition, PutCondition::Always) {
            return Ok(PutMode::Overwrite);
        }
        match (condition, self.bucket.present(self.key.as_ref()).await?) {
            (PutCondition::Absent, None) => Ok(PutMode::Create),
            (PutCondition::Unchanged(tag), Some(present)) if present.has_tag(tag) => {
                Ok(PutMode::Update(UpdateVersion {
                    e_tag: present.tag.map(|tag| format!("\"{}\"", tag.etag())),
                    version: present.version,
                }))
            }
            _ => Err(condition_failure()),
        }
    }

    /// Deletes the parts, which a store would otherwise keep and charge for.
    pub async fn abort(&mut self) -> io::Result<()> {
        self.parts.shutdown().await;
        let Some(multipart) = &mut self.multipart else {
            return Ok(());
        };
        self.bucket.send(multipart.abort()).await
    }
}

fn condition_failure() -> io::Error {
    io::Error::new(
        io::ErrorKind::AlreadyExists,
        "somebody else has just written or deleted the object",
    )
}

/// The header that completes a multipart upload under a condition. Google has none.
fn condition_header(dialect: Dialect, mode: &PutMode) -> Option<HeaderMap> {
    match mode {
        _ if dialect == Dialect::Google => None,
        PutMode::Overwrite => None,
        PutMode::Create => Some(HeaderMap::from_iter([(IF_NONE_MATCH, HeaderValue::from_static("*"))])),
        PutMode::Update(version) => Some(HeaderMap::from_iter([(
            IF_MATCH,
            version.e_tag.as_deref()?.parse().ok()?,
        )])),
    }
}

/// An ETag in a form for comparing. Azure quotes an ETag in headers but not in listings, and proxies mark it as weak.
pub(super) fn bare(etag: &str) -> &str {
    etag.trim_start_matches("W/").trim_matches('"')
}

fn name_of(path: &Path) -> String {
    odd_keys::revealed(path.filename().unwrap_or_default())
}

pub(super) fn path(key: &str) -> io::Result<Path> {
    // The library would drop the slash, and so address another object.
    if key.starts_with('/') {
        return Err(to_io(
            object_store::path::Error::EmptySegment { path: key.into() }.into(),
        ));
    }
    Path::parse(key).map_err(|source| to_io(source.into()))
}

pub(super) fn to_io(error: object_store::Error) -> io::Error {
    use object_store::Error;
    let kind = match &error {
        Error::NotFound { .. } => io::ErrorKind::NotFound,
        Error::AlreadyExists { .. } => io::ErrorKind::AlreadyExists,
        Error::Precondition { .. } => io::ErrorKind::StaleNetworkFileHandle,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => io::ErrorKind::PermissionDenied,
        Error::InvalidPath { source } => {
            let problem = format!(
                "a key cannot be used as a path, so rename or exclude it: {:?}",
                source.to_string().replace('"', "'")
            );
            return io::Error::new(io::ErrorKind::InvalidFilename, problem);
        }
        _ => io::ErrorKind::Other,
    };

    let reason = explain_with_cause(&error);
    if reason.contains(THROTTLED) {
        return io::Error::new(io::ErrorKind::ResourceBusy, format!("{THROTTLED}: try again later"));
    }
    if reason.contains(BAD_CERTIFICATE) {
        return io::Error::new(kind, format!("{reason}; {}", certificate_advice(&reason)));
    }
    io::Error::new(kind, reason)
}
