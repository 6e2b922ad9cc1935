//! A prefix in a foreign bucket.

use std::io::{Error, ErrorKind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use bytes::Bytes;
use datastore::{ForeignBucket, ForeignObject, ForeignUpload};

use super::{Dir, Directory, Entry, Kind, NS_PER_SECOND, Opened, Owner, Reader, Writer, Xattrs, dense};

const READS_AT_ONCE: usize = 6;
const ZEROS_BYTES: u64 = 1 << 20;
/// The item of an object's metadata in which rclone keeps the modification time too.
const TIME: &str = "mtime";
/// The item that tells which version of its source an object has. Azure allows no hyphen here.
const VERSION: &str = "sourceversion";

struct Prefix {
    bucket: ForeignBucket,
    /// Empty, or with a slash at its end.
    text: String,
}

pub fn directory(bucket: ForeignBucket, names: &[Bytes]) -> Dir {
    Arc::new(Prefix { bucket, text: names.iter().map(|name| String::from_utf8_lossy(name) + "/").collect() })
}

impl Prefix {
    fn key(&self, name: &[u8]) -> Result<String> {
        let invalid = |_| Error::new(ErrorKind::InvalidFilename, "a key must be UTF-8: rename the file");
        Ok([&self.text, str::from_utf8(name).map_err(invalid)?].concat())
    }
}

fn file(object: ForeignObject) -> Entry {
    // In whole seconds, because only listings have fractions.
    let modified =
        object.modified.duration_since(UNIX_EPOCH).map_or(0, |time| i128::from(time.as_secs()) * NS_PER_SECOND);
    let (name, etag) = (object.name.into(), object.etag.map(Into::into));
    Entry { name, kind: Kind::File, size: object.size, modified, changed: modified, etag, ..Entry::default() }
}

fn folder(name: impl Into<Bytes>) -> Entry {
    Entry { name: name.into(), ..Entry::default() }
}

fn time_of(original: &Entry) -> String {
    format!("{}.{:09}", original.modified / NS_PER_SECOND, (original.modified % NS_PER_SECOND).abs())
}

/// Unlike the modification time, no program can set it. It is the same in all snapshots that have the file unchanged.
fn version_of(original: &Entry) -> String {
    let etag = original.etag.as_deref().unwrap_or_default().chars().filter(char::is_ascii_alphanumeric);
    original.changed.to_string() + &String::from_iter(etag)
}

#[async_trait]
impl Directory for Prefix {
    async fn list(&self) -> Result<Vec<Entry>> {
        let (objects, prefixes) = self.bucket.list(&self.text).await?;
        Ok(objects.into_iter().map(file).chain(prefixes.into_iter().map(folder)).collect())
    }

    async fn lookup(&self, name: &Bytes) -> Result<Option<Entry>> {
        let key = self.key(name)?;
        match self.bucket.has_prefix(&key).await {
            Ok(true) => Ok(Some(folder(name.clone()))),
            Ok(false) => Ok(self.bucket.head(&key).await?.map(file)),
            // Public objects can often be read but not listed.
            Err(error) => self.bucket.head(&key).await.ok().flatten().map(|object| Some(file(object))).ok_or(error),
        }
    }

    async fn enter(&self, entry: &Entry) -> Result<Dir> {
        Ok(Arc::new(Prefix { bucket: self.bucket.clone(), text: self.key(&entry.name)? + "/" }))
    }

    async fn open(&self, entry: &Entry) -> Result<Opened> {
        let reader = Object { bucket: self.bucket.clone(), key: self.key(&entry.name)?, etag: entry.etag.clone() };
        Ok(Opened { entry: entry.clone(), xattrs: Xattrs::new(), data: dense(entry.size), reader: Box::new(reader) })
    }

    async fn make_directory(&self, name: &Bytes, _: Option<Owner>) -> Result<Entry> {
        Ok(folder(name.clone()))
    }

    async fn create(&self, name: &Bytes, original: &Entry, _: Xattrs) -> Result<Box<dyn Writer>> {
        let metadata = vec![(TIME, time_of(original)), (VERSION, version_of(original))];
        let upload = self.bucket.upload(&self.key(name)?, original.size, metadata)?;
        Ok(Box::new(NewObject { upload, len: 0, size: original.size }))
    }

    async fn remove(&self, entry: &Entry) -> Result<()> {
        if entry.is_directory() { Ok(()) } else { self.bucket.delete(&self.key(&entry.name)?).await }
    }

    /// An object has the time of its upload.
    fn is_as_new(&self, copy: &Entry, original: &Entry) -> bool {
        copy.modified > original.changed
    }

    /// A later upload may be of an older snapshot, or of another file that had the name. In doubt, the file is copied.
    async fn is_of_version(&self, copy: &Entry, original: &Entry) -> bool {
        let Ok(key) = self.key(&copy.name) else { return false };
        let Ok([time, version]) = self.bucket.metadata(&key, [TIME, VERSION]).await else { return false };
        // Earlier releases recorded only the time.
        time == Some(time_of(original)) && version.is_none_or(|version| version == version_of(original))
    }
}

struct Object {
    bucket: ForeignBucket,
    key: String,
    etag: Option<Box<str>>,
}

#[async_trait]
impl Reader for Object {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let bytes = self.bucket.read(&self.key, self.etag.clone().map(Into::into), range.clone()).await?;
        if bytes.len() as u64 == range.end - range.start {
            Ok(bytes)
        } else {
            Err(ErrorKind::StaleNetworkFileHandle.into())
        }
    }

    fn reads_at_once(&self) -> usize {
        READS_AT_ONCE
    }
}

struct NewObject {
    upload: ForeignUpload,
    len: u64,
    size: u64,
}

#[async_trait]
impl Writer for NewObject {
    async fn write(&mut self, offset: u64, bytes: Bytes) -> Result<()> {
        for start in (self.len..offset).step_by(ZEROS_BYTES as usize) {
            self.upload.write(vec![0; ZEROS_BYTES.min(offset - start) as usize].into()).await?;
        }
        self.len = offset + bytes.len() as u64;
        self.upload.write(bytes).await
    }

    async fn finish(&mut self) -> Result<()> {
        self.write(self.size, Bytes::new()).await?;
        self.upload.finish().await
    }

    async fn abort(&mut self) {
        // The failure that has led here is the one to report.
        let _ = self.upload.abort().await;
    }
}
