//! A prefix in a foreign bucket (an object store that is not the cluster's), presented as a directory.
//!
//! An object's time is that of its upload and cannot be set, so it cannot be compared for equality with the source's.
//! Each upload therefore records the modification time and the version of its source in the object's metadata. An
//! object of the right size is up to date if it is newer than the source's last change and those metadata match.
//!
//! The upload of a file also records its mode and owner, which `globalfs import` reads, as do s3fs and rclone.

use std::any::Any;
use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Result};
use std::ops::Range;
use std::sync::{Arc, Once};
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use bytes::Bytes;
use cluster::progress::Progress;
use datastore::{Description, ForeignBucket, ForeignObject, ForeignPiece, ForeignUpload, PutCondition};
use metadata::wire::types::Tag;
use tokio::time::{Instant, sleep_until};

use super::{
    Dir, Directory, Entry, Kind, NS_PER_SECOND, Opened, Owner, PIECE_BYTES, Reader, TYPE, Writer, Xattrs, dense,
    type_by_name,
};

const READS_AT_ONCE: usize = 6;
/// An object has no holes, so they are uploaded as zeros, in pieces of this size.
const ZEROS_BYTES: u64 = 1 << 20;
/// The metadata key for the source's modification time. rclone uses the same.
const TIME: &str = "mtime";
/// The metadata key for the source's version. Azure allows no hyphen here.
const VERSION: &str = "sourceversion";
/// The bits of `st_mode` for a regular file.
const REGULAR_FILE: u16 = 0o100_000;
/// The assumed bound on the difference between the store's clock and ours. An object that seems younger than this may
/// have been written in the present second.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(60);

struct Prefix {
    bucket: ForeignBucket,
    /// The prefix itself: empty, or with a slash at its end.
    text: String,
    /// `None` with `--trust-upload-times`.
    check: Option<Arc<VersionCheck>>,
}

/// If present, the metadata of each object that seems up to date are read to confirm that. Without it, size and time of
/// upload decide.
pub struct VersionCheck {
    progress: Progress,
    warned: Once,
}

impl VersionCheck {
    pub fn new(progress: &Progress) -> Arc<VersionCheck> {
        Arc::new(VersionCheck {
            progress: progress.clone(),
            warned: Once::new(),
        })
    }

    fn warn_once(&self, key: &str, error: &Error) {
        let advice = match error.kind() {
            ErrorKind::NotFound => return,
            ErrorKind::PermissionDenied => "give the credentials permission to read (on S3 `s3:GetObject`)",
            _ => "check the server",
        };
        self.warned.call_once(|| {
            self.progress.warn(format_args!(
                "objects whose metadata cannot be read are uploaded again, such as {key:?} ({error}): {advice}, or \
                 pass --trust-upload-times"
            ));
        });
    }
}

pub fn directory(bucket: ForeignBucket, names: &[Bytes], check: Option<Arc<VersionCheck>>) -> Dir {
    Arc::new(Prefix {
        bucket,
        check,
        text: names.iter().map(|name| String::from_utf8_lossy(name) + "/").collect(),
    })
}

/// The bucket that a directory is in, if any.
pub fn of_directory(dir: &Dir) -> Option<ForeignBucket> {
    let prefix = (&**dir as &dyn Any).downcast_ref::<Prefix>()?;
    Some(prefix.bucket.clone())
}

impl Prefix {
    fn key(&self, name: &[u8]) -> Result<String> {
        Ok([&self.text, text_of(name)?].concat())
    }
}

/// A name or a path as a part of a key.
pub fn text_of(path: &[u8]) -> Result<&str> {
    str::from_utf8(path).map_err(|_| Error::new(ErrorKind::InvalidFilename, "a key must be UTF-8: rename the file"))
}

/// False if the listing shows that an object has another ETag.
pub fn may_have_tag(object: &Entry, tag: &Tag) -> bool {
    object
        .etag
        .as_deref()
        .is_none_or(|etag| etag.trim_matches('"') == tag.etag())
}

fn file(object: ForeignObject) -> Entry {
    // In whole seconds, because only listings have fractions.
    let modified = object
        .modified
        .duration_since(UNIX_EPOCH)
        .map_or(0, |time| i128::from(time.as_secs()) * NS_PER_SECOND);
    let is_new = !object.modified.elapsed().is_ok_and(|age| age > CLOCK_ERROR_MAX);
    let settles = is_new.then(|| Instant::now() + Duration::from_secs(1));
    let (name, etag) = (object.name.into(), object.etag.map(Into::into));
    Entry {
        name,
        kind: Kind::File,
        size: object.size,
        modified,
        changed: modified,
        etag,
        settles,
        ..Entry::default()
    }
}

fn folder(name: impl Into<Bytes>) -> Entry {
    Entry {
        name: name.into(),
        ..Entry::default()
    }
}

/// The value for `TIME`: seconds since 1970, with nine decimals.
fn time_of(original: &Entry) -> String {
    let sign = if original.modified < 0 { "-" } else { "" };
    let magnitude = original.modified.abs();
    format!("{sign}{}.{:09}", magnitude / NS_PER_SECOND, magnitude % NS_PER_SECOND)
}

/// The value for `VERSION`: the source's change time, and its ETag if it has one. Unlike the modification time, no
/// program can set this. It is the same in all snapshots that have the file unchanged.
fn version_of(original: &Entry) -> String {
    let etag = original
        .etag
        .as_deref()
        .unwrap_or_default()
        .chars()
        .filter(char::is_ascii_alphanumeric);
    original.changed.to_string() + &String::from_iter(etag)
}

/// True if an object's metadata say that it was uploaded from this very version of `original`.
pub fn names_version(metadata: &BTreeMap<String, String>, original: &Entry) -> bool {
    let has_time = metadata.get(TIME) == Some(&time_of(original));
    metadata.get(VERSION) == Some(&version_of(original)) && (has_time || original.etag.is_some())
}

/// The headers and metadata of the object with this key that is uploaded from `source`.
fn description_of(key: &str, source: &Opened) -> Description {
    let original = &source.entry;
    let mut description = source.description.clone();
    let Description { headers, metadata } = &mut description;
    if let Some(media_type) = type_by_name(key.as_bytes()) {
        headers.entry(TYPE.into()).or_insert(media_type.into());
    }
    // A source object keeps the modification time in its metadata, because its own time is only that of its upload.
    if original.etag.is_none() || !metadata.contains_key(TIME) {
        metadata.insert(TIME.into(), time_of(original));
    }
    metadata.insert(VERSION.into(), version_of(original));

    // What a user has stored under these names stays.
    if let Some(Owner { uid, gid, mode }) = original.owner {
        // rclone takes every mode for octal, and s3fs one with a leading zero.
        metadata
            .entry("mode".into())
            .or_insert(format!("0{:o}", REGULAR_FILE | mode));
        metadata.entry("uid".into()).or_insert(uid.to_string());
        metadata.entry("gid".into()).or_insert(gid.to_string());
    }
    description
}

#[async_trait]
impl Directory for Prefix {
    async fn list(&self) -> Result<Vec<Entry>> {
        let (objects, prefixes) = self.bucket.list(&self.text).await?;
        Ok(objects
            .into_iter()
            .map(file)
            .chain(prefixes.into_iter().map(folder))
            .collect())
    }

    async fn lookup(&self, name: &Bytes) -> Result<Option<Entry>> {
        let key = self.key(name)?;
        match self.bucket.has_prefix(&key).await {
            Ok(true) => Ok(Some(folder(name.clone()))),
            Ok(false) => Ok(self.bucket.head(&key).await?.map(file)),
            // Public objects can often be read but not listed.
            Err(error) => self
                .bucket
                .head(&key)
                .await
                .ok()
                .flatten()
                .map(|object| Some(file(object)))
                .ok_or(error),
        }
    }

    async fn enter(&self, entry: &Entry) -> Result<Dir> {
        Ok(Arc::new(Prefix {
            bucket: self.bucket.clone(),
            check: self.check.clone(),
            text: self.key(&entry.name)? + "/",
        }))
    }

    async fn open(&self, entry: &Entry) -> Result<Opened> {
        // Wait until the object's second is over. Otherwise the next run could not tell a later version of the same
        // second and size from this one.
        if let Some(settles) = entry.settles {
            sleep_until(settles).await;
        }
        let (key, etag) = (self.key(&entry.name)?, entry.etag.clone());
        let ForeignPiece {
            bytes: start,
            mut description,
            object,
        } = self
            .bucket
            .read(&key, etag.clone().map(Into::into), 0..entry.size.min(PIECE_BYTES))
            .await?;
        if object.size != entry.size {
            return Err(ErrorKind::StaleNetworkFileHandle.into());
        }

        // Some listings have no ETags.
        let etag = etag.or(object.etag.map(Into::into));
        description.metadata.remove(VERSION);
        let reader = Box::new(Object {
            bucket: self.bucket.clone(),
            key,
            etag,
            start,
        });
        Ok(Opened {
            entry: entry.clone(),
            xattrs: Xattrs::new(),
            description,
            data: dense(entry.size),
            reader,
        })
    }

    async fn make_directory(&self, name: &Bytes, _: Option<Owner>) -> Result<Entry> {
        Ok(folder(name.clone()))
    }

    async fn create(&self, name: &Bytes, source: &Opened) -> Result<Box<dyn Writer>> {
        Ok(Box::new(NewObject::new(
            &self.bucket,
            &self.key(name)?,
            source,
            PutCondition::Always,
        )?))
    }

    async fn remove(&self, entry: &Entry) -> Result<()> {
        let key = self.key(&entry.name)?;
        if entry.is_directory() {
            self.bucket.delete_marker(&key).await
        } else {
            self.bucket.delete(&key).await
        }
    }

    /// An object has the time of its upload, which must be later than the source's last change.
    fn is_as_new(&self, copy: &Entry, original: &Entry) -> bool {
        copy.modified > original.changed
    }

    /// Compares the object's metadata with the source. A later upload alone proves little: it may be of an older
    /// snapshot, or of another file that had the name. If the metadata cannot be read, the file is copied.
    async fn is_of_version(&self, copy: &Entry, original: &Entry) -> bool {
        let Some(check) = &self.check else { return true };
        let Ok(key) = self.key(&copy.name) else { return false };
        let described = self
            .bucket
            .describe(&key)
            .await
            .inspect_err(|error| check.warn_once(&key, error));
        let Ok(Description { metadata, .. }) = described else {
            return false;
        };

        if metadata.contains_key(VERSION) {
            names_version(&metadata, original)
        } else {
            // Earlier releases recorded only the time.
            metadata.get(TIME) == Some(&time_of(original))
        }
    }
}

struct Object {
    bucket: ForeignBucket,
    key: String,
    etag: Option<Box<str>>,
    /// The first piece, which has come with the description.
    start: Bytes,
}

#[async_trait]
impl Reader for Object {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let bytes = match range == (0..self.start.len() as u64) {
            true => self.start.clone(),
            false => {
                self.bucket
                    .read(&self.key, self.etag.clone().map(Into::into), range.clone())
                    .await?
                    .bytes
            }
        };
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

/// An object that appears when it is finished. That fails with [`ErrorKind::AlreadyExists`] unless its condition holds.
pub struct NewObject {
    upload: ForeignUpload,
    condition: PutCondition,
    len: u64,
    size: u64,
    tag: Option<Tag>,
}

impl NewObject {
    /// Begins an object that will have the size and attributes of `source`.
    pub fn new(bucket: &ForeignBucket, key: &str, source: &Opened, condition: PutCondition) -> Result<NewObject> {
        let upload = bucket.upload(key, source.entry.size, description_of(key, source))?;
        Ok(NewObject {
            upload,
            condition,
            len: 0,
            size: source.entry.size,
            tag: None,
        })
    }

    /// Holds all of the object in memory, and sends it in one request.
    pub fn forbid_parts(&mut self) {
        self.upload.forbid_parts();
    }

    /// The tag of the finished object, if the store has told one.
    pub fn into_tag(self) -> Option<Tag> {
        self.tag
    }
}

#[async_trait]
impl Writer for NewObject {
    async fn write(&mut self, offset: u64, bytes: Bytes) -> Result<()> {
        for start in (self.len..offset).step_by(ZEROS_BYTES as usize) {
            self.upload
                .write(vec![0; ZEROS_BYTES.min(offset - start) as usize].into())
                .await?;
        }
        self.len = offset + bytes.len() as u64;
        self.upload.write(bytes).await
    }

    async fn finish(&mut self) -> Result<()> {
        self.write(self.size, Bytes::new()).await?;
        self.tag = self.upload.finish(&self.condition).await?;
        Ok(())
    }

    async fn abort(&mut self) {
        // The failure that has led here is the one to report.
        let _ = self.upload.abort().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_before_1970_keeps_its_sign() {
        let written = |modified| {
            time_of(&Entry {
                modified,
                ..Entry::default()
            })
        };
        assert_eq!(written(1_500_000_000), "1.500000000");
        assert_eq!(written(-1_500_000_000), "-1.500000000");
        assert_eq!(written(-500_000_000), "-0.500000000");
    }
}
