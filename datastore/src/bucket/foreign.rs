//! A bucket that is none of the cluster's, with objects of any name and size.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayloadMut,
};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::connect;
use super::failure::explain;
use crate::BucketConfig;

const REQUESTS_MAX: usize = 64;
/// The size of a part, unless an object would then have too many.
const PART_BYTES: u64 = 8 << 20;
const PARTS_MAX: u64 = 10_000;
const PARTS_AT_ONCE: usize = 4;

/// Cheap to clone. Requests are retried.
#[derive(Clone, Debug)]
pub struct ForeignBucket {
    store: Arc<dyn ObjectStore>,
    requests: Arc<Semaphore>,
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

impl From<ObjectMeta> for ForeignObject {
    fn from(meta: ObjectMeta) -> Self {
        let name = meta.location.filename().unwrap_or_default().to_owned();
        ForeignObject { name, size: meta.size, modified: meta.last_modified.into(), etag: meta.e_tag }
    }
}

impl ForeignBucket {
    /// Sends no request.
    pub fn open(config: &BucketConfig) -> crate::Result<ForeignBucket> {
        Ok(ForeignBucket { store: connect::foreign(config)?, requests: Arc::new(Semaphore::new(REQUESTS_MAX)) })
    }

    async fn send<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let _turn = self.requests.acquire().await;
        request.await.map_err(to_io)
    }

    /// The objects directly below a prefix, and the last components of the prefixes below it.
    pub async fn list(&self, prefix: &str) -> io::Result<(Vec<ForeignObject>, Vec<String>)> {
        let prefix = path(prefix)?;
        let listed = self.send(self.store.list_with_delimiter(Some(&prefix))).await?;
        // Consoles mark a folder by an object with the folder's own name.
        let objects = listed.objects.into_iter().filter(|object| object.location != prefix).map(Into::into);
        let prefixes = listed.common_prefixes.iter().map(|prefix| prefix.filename().unwrap_or_default().to_owned());
        Ok((objects.collect(), prefixes.collect()))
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

    /// These items of an object's user metadata, which no listing has.
    pub async fn metadata<const N: usize>(
        &self,
        key: &str,
        names: [&'static str; N],
    ) -> io::Result<[Option<String>; N]> {
        let options = GetOptions { head: true, ..GetOptions::default() };
        let found = self.send(self.store.get_opts(&path(key)?, options)).await?.attributes;
        Ok(names.map(|name| found.get(&Attribute::Metadata(name.into())).map(|value| value.to_string())))
    }

    /// Fails with [`io::ErrorKind::StaleNetworkFileHandle`] if the object no longer has this ETag.
    pub async fn read(&self, key: &str, etag: Option<String>, range: Range<u64>) -> io::Result<Bytes> {
        let (key, options) =
            (path(key)?, GetOptions { if_match: etag, range: Some(range.into()), ..GetOptions::default() });
        self.send(async { self.store.get_opts(&key, options).await?.bytes().await }).await
    }

    /// Succeeds also if there is no such object.
    pub async fn delete(&self, key: &str) -> io::Result<()> {
        match self.send(self.store.delete(&path(key)?)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            deleted => deleted,
        }
    }

    /// Begins an object of about `size` bytes, with these items of user metadata.
    pub fn upload(&self, key: &str, size: u64, metadata: Vec<(&'static str, String)>) -> io::Result<ForeignUpload> {
        Ok(ForeignUpload {
            bucket: self.clone(),
            key: path(key)?,
            attributes: metadata.into_iter().map(|(name, value)| (Attribute::Metadata(name.into()), value)).collect(),
            part_bytes: PART_BYTES.max(size.div_ceil(PARTS_MAX)) as usize,
            buffer: PutPayloadMut::new(),
            multipart: None,
            parts: JoinSet::new(),
        })
    }
}

/// An object that appears when it is finished.
pub struct ForeignUpload {
    bucket: ForeignBucket,
    key: Path,
    attributes: Attributes,
    /// Some stores require parts of equal size.
    part_bytes: usize,
    buffer: PutPayloadMut,
    multipart: Option<Box<dyn MultipartUpload>>,
    parts: JoinSet<io::Result<()>>,
}

impl ForeignUpload {
    /// Appends bytes, and waits while several parts are under way.
    pub async fn write(&mut self, mut bytes: Bytes) -> io::Result<()> {
        while self.buffer.content_length() + bytes.len() > self.part_bytes {
            self.buffer.push(bytes.split_to(self.part_bytes - self.buffer.content_length()));
            self.send_part(PARTS_AT_ONCE - 1).await?;
        }
        self.buffer.push(bytes);
        Ok(())
    }

    async fn send_part(&mut self, left_running: usize) -> io::Result<()> {
        let bucket = self.bucket.clone();
        let multipart = match &mut self.multipart {
            Some(begun) => begun,
            none => none
                .insert(bucket.send(bucket.store.put_multipart_opts(&self.key, self.attributes.clone().into())).await?),
        };
        let part = multipart.put_part(std::mem::take(&mut self.buffer).freeze());
        self.parts.spawn(async move { bucket.send(part).await });
        while self.parts.len() > left_running {
            self.parts.join_next().await.transpose()?.transpose()?;
        }
        Ok(())
    }

    /// Makes the object appear.
    pub async fn finish(&mut self) -> io::Result<()> {
        if self.multipart.is_some() {
            self.send_part(0).await?;
        }
        let (whole, options) = (std::mem::take(&mut self.buffer).freeze(), self.attributes.clone().into());
        match &mut self.multipart {
            Some(multipart) => self.bucket.send(multipart.complete()).await.map(drop),
            None => self.bucket.send(self.bucket.store.put_opts(&self.key, whole, options)).await.map(drop),
        }
    }

    /// Deletes the parts, which a store would otherwise keep and charge for.
    pub async fn abort(&mut self) -> io::Result<()> {
        self.parts.shutdown().await;
        let Some(multipart) = &mut self.multipart else { return Ok(()) };
        self.bucket.send(multipart.abort()).await
    }
}

fn path(key: &str) -> io::Result<Path> {
    Path::parse(key).map_err(|source| to_io(source.into()))
}

fn to_io(error: object_store::Error) -> io::Error {
    use object_store::Error;
    let kind = match &error {
        Error::NotFound { .. } => io::ErrorKind::NotFound,
        Error::Precondition { .. } => io::ErrorKind::StaleNetworkFileHandle,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => io::ErrorKind::PermissionDenied,
        Error::InvalidPath { source } => {
            let problem =
                format!("a key cannot be used as a path, so rename it: {:?}", source.to_string().replace('"', "'"));
            return io::Error::new(io::ErrorKind::InvalidFilename, problem);
        }
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, explain(&error.to_string()))
}
