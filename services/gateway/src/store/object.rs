//! An object as S3 sees it: a file or directory, and its *record*, one extended attribute with all that S3 knows beyond
//! the file's attributes.
//!
//! Mounts change files without updating their records. So a record is stored behind a *stamp*, the identity and data
//! version of the file that it was written for. After a write into the file the record is ignored. If the attribute was
//! copied to another file, only its headers, metadata and tags count. A file without a valid ETag gets one that is
//! derived from its inode.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use fs_client::fs::Named;
use fs_client::{Attr, Client, FileKind};
use metadata::wire::publish::{FinalAttributes, OBJECT_XATTR, Stamp, unstamp};
use s3s::dto::{ETag, Timestamp};
use serde::{Deserialize, Serialize};

use crate::checksum::{Algorithm, Checksum};

pub const XATTR: Bytes = OBJECT_XATTR;
const MD5_OF_NOTHING: &str = "d41d8cd98f00b204e9800998ecf8427e";

/// The value of [`XATTR`], as JSON behind a stamp. Users of mounts can write anything there.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Without quotes.
    #[serde(skip_serializing_if = "is_default")]
    pub etag: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub checksum: Option<Checksum>,
    /// The multipart upload that has made the object, so that a repeated completion succeeds.
    #[serde(skip_serializing_if = "is_default")]
    pub upload: Option<String>,
    /// The sizes of the parts, as runs of `(number of parts, bytes in each)`. Empty if the object has no parts, or too
    /// many runs.
    #[serde(skip_serializing_if = "is_default")]
    pub parts: Vec<(u16, u64)>,
    /// The checksums of all parts, by the algorithm of `checksum`. Empty if there are too many.
    #[serde(skip_serializing_if = "is_default")]
    pub part_checksums: Vec<String>,
    /// Content headers such as `content-type`, by their names in lower case.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: BTreeMap<String, String>,
    /// The user metadata (`x-amz-meta-*`).
    #[serde(skip_serializing_if = "is_default")]
    pub metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tags: BTreeMap<String, String>,
    /// For a part that is a copy: what [`Object::origin`] gives for its first byte.
    #[serde(skip_serializing_if = "is_default")]
    pub origin: Option<String>,
    /// True for a directory that exists only for the keys below it, and is no object itself.
    #[serde(skip_serializing_if = "is_default")]
    pub implicit: bool,
    /// Set only on the directory of an unfinished multipart upload, and on a pointer to one.
    #[serde(skip_serializing_if = "is_default")]
    pub pending: Option<Pending>,
}

/// What a multipart upload was begun with.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pending {
    /// The key of the future object. As stored, it is relative to the directory that has the uploads' hidden one.
    pub key: String,
    pub algorithm: Option<Algorithm>,
    /// The object's checksum will be that of its parts' checksums, and not that of its content.
    pub composite: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Record {
    pub fn encode(&self) -> Bytes {
        // Maps with strings as their keys always encode.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// The attributes that store this record when a new file is published.
    pub fn attributes(&self) -> FinalAttributes {
        FinalAttributes {
            stamped: Some((XATTR, self.encode())),
            ..FinalAttributes::default()
        }
    }

    /// Parts count from 1.
    pub fn checksum_of_part(&self, number: i32) -> Option<Checksum> {
        let value = self.part_checksums.get(usize::try_from(number).ok()?.checked_sub(1)?)?;
        Some(Checksum(self.checksum.as_ref()?.0, value.clone()))
    }

    /// Keeps the headers, metadata and tags, and drops all else, such as ETag and checksums.
    pub fn description(self) -> Record {
        Record {
            headers: self.headers,
            metadata: self.metadata,
            tags: self.tags,
            ..Record::default()
        }
    }
}

/// A file or a directory.
#[derive(Clone, Debug)]
pub struct Object {
    pub attr: Attr,
    pub record: Record,
    /// The ETag that clients see, without quotes. Unlike the record's, it always exists.
    pub etag: String,
}

impl Object {
    /// Builds the object from an entry that was read together with its `XATTR`.
    pub fn new(client: &Client, Named { attr, xattr, .. }: Named) -> Object {
        // A stamp has the inode's number in its group, which differs from the client's number below `.snapshots`.
        let (stored, is_directory) = (
            Attr {
                ino: client.stored_number(attr.ino),
                ..attr.clone()
            },
            attr.kind == FileKind::Directory,
        );
        let record = xattr.and_then(|value| {
            let (stamp, json) = unstamp(&stored, &value)?;
            let record: Record = serde_json::from_slice(json).ok()?;
            match stamp {
                // A directory's data version changes with its entries, which does not outdate its record.
                _ if is_directory => Some(record),
                Stamp::Current => Some(record),
                Stamp::Copied => Some(record.description()),
                // Even the metadata are dropped, because clients keep checksums and times of their own there.
                Stamp::Outdated => None,
            }
        });
        let record = record.unwrap_or_default();

        let etag = match &record.etag {
            _ if is_directory => MD5_OF_NOTHING.into(),
            Some(etag) if etag.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-') => etag.clone(),
            // The suffix `-1` tells clients that this is no MD5. The times are included because a restored cluster may
            // repeat inode numbers and versions.
            _ => {
                let identity = [
                    stored.ino.0,
                    attr.data_version,
                    attr.btime.0 as u64,
                    attr.mtime.0 as u64,
                ]
                .map(u64::to_le_bytes);
                format!("{:032x}-1", xxhash_rust::xxh3::xxh3_128(identity.as_flattened()))
            }
        };
        Object { attr, record, etag }
    }

    pub fn is_directory(&self) -> bool {
        self.attr.kind == FileKind::Directory
    }

    /// True for an implicit directory that is empty, and so can be removed: its keys are gone, or have yet to come.
    pub fn is_needless(&self) -> bool {
        self.is_directory() && self.record.implicit && self.attr.size == 0 && !self.attr.is_subvolume_root()
    }

    /// True if S3 shows this as an object. A file is one. A directory is one unless it is implicit, so whoever deletes
    /// all listed keys of a tree removes the tree. A subvolume's root cannot be deleted, and is an object only if it
    /// was put or is empty.
    pub fn is_visible(&self) -> bool {
        match self.attr.kind {
            FileKind::Directory if self.record.implicit => false,
            FileKind::Directory => !self.attr.is_subvolume_root() || self.record.etag.is_some() || self.attr.size == 0,
            kind => kind == FileKind::File,
        }
    }

    /// Identifies an offset in this version of this file. A completion compares these to recognize parts that were
    /// copied from the object that they would replace.
    pub fn origin(&self, offset: u64) -> String {
        format!(
            "{} {} {} {offset}",
            self.attr.ino.0, self.attr.btime.0, self.attr.data_version
        )
    }

    pub fn size(&self) -> u64 {
        if self.is_directory() { 0 } else { self.attr.size }
    }

    pub fn strong_etag(&self) -> ETag {
        ETag::Strong(self.etag.clone())
    }

    pub fn modified(&self) -> Timestamp {
        timestamp(self.attr.modified_ns())
    }
}

/// Converts nanoseconds since 1970. It rounds down to whole seconds, so that listings and HTTP headers agree.
pub fn timestamp(ns: impl Into<i128>) -> Timestamp {
    (UNIX_EPOCH + Duration::from_secs(u64::try_from(ns.into() / 1_000_000_000).unwrap_or(0))).into()
}
