//! The backup's objects in one bucket. Each is a version byte and a value in postcard, deflated and then encrypted.
//!
//! A group's backup consists of *segments*, which have consecutive log entries, and *checkpoints*, which have all rows
//! as of one log index. A checkpoint is written as several *parts*, and counts only once its *manifest* exists. The
//! parts' names include a random *attempt* number, which the manifest repeats, so parts of two attempts never mix.
//! A *lineage* is one history of a group's log: a restore or a forced change of members begins a new one.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use cluster::config::Place;
use cluster::config::topology::Topology;
use cluster::error::{ErrorKind, Failure, Result};
use datastore::{Bucket, BucketConfig, ErrorClass, KeyId, Keyring, OpenError};
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use maintenance_core::backup::{self, Content, Lineage, Name};
use metadata::wire::backup::Quiet;
use multicast::ids::{Ballot, GroupId, Level};
use partition_replica::backup::{Rows, Sink};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use tokio::sync::{mpsc, oneshot};

/// The first byte of an object's content in all releases up to level 8.
const FIRST_VERSION: u8 = 1;
/// The last level whose objects have `FIRST_VERSION`.
const LAST_LEVEL_OF_FIRST_VERSION: Level = Level(8);
/// No object holds more, whatever its compression.
const CONTENT_BYTES_MAX: u64 = 256 << 20;
/// Parts of a checkpoint that are uploaded at once. Each takes about 10 MiB of a node's memory.
const PUTS_AT_ONCE: usize = 4;
/// Parts that are fetched at once.
const GETS_AT_ONCE: usize = 8;

/// Consecutive records of a group's log.
#[derive(Debug, Serialize, Deserialize)]
pub struct Segment {
    /// The encoded records.
    pub records: Vec<Bytes>,
    /// The digest of the namespace after the last one, where the writer knew it.
    pub digest: Option<u128>,
    /// Whether the cluster is idle, so that the next segment may be late. Older releases wrote none.
    #[serde(deserialize_with = "if_present")]
    pub rest: Rest,
    /// The ballot of the last record, by which a replica compares its log with the backup. Older releases wrote none.
    #[serde(deserialize_with = "if_present")]
    pub ballot: Option<Ballot>,
}

/// What a writer says about [resting](maintenance_core::rest).
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Rest {
    /// The latest span in which the cluster was idle.
    pub span: Quiet,
    /// The next segment may take so many seconds; zero if it follows as usual.
    pub pause_s: u64,
}

/// The object is authenticated, so a field at its end can only be absent, not damaged.
fn if_present<'de, D, T>(deserializer: D) -> std::result::Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

#[derive(Debug, Serialize, Deserialize)]
struct Manifest {
    attempt: u64,
    parts: u64,
}

/// What a cluster notes in each of its buckets, present and former. With it, a restore that is given any of them finds
/// the present ones, and can tell a copy of a bucket from the original.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRecord {
    /// Where the cluster has reached this bucket.
    pub place: Place,
    /// Its topology at that time.
    pub topology: Topology,
}

impl BucketRecord {
    /// Orders records by age.
    pub fn rank(&self) -> (Option<u64>, (u64, u64)) {
        (self.topology.restored, self.topology.rank())
    }
}

/// A bucket with the keys for its backup.
#[derive(Clone, Debug)]
pub struct Archive {
    bucket: Bucket,
    keys: Arc<Keyring>,
    /// The key for new objects.
    key: Option<KeyId>,
}

/// Opens a bucket and lists its backup. A directory that is missing may be a disk that is not mounted.
pub async fn list(config: &BucketConfig) -> Result<(Bucket, Vec<String>)> {
    let bucket = Bucket::configure(&BucketConfig {
        create: false,
        ..config.clone()
    })
    .map_err(bucket_failure)?;
    let listing = bucket.list_named(backup::FOLDER).await.map_err(bucket_failure)?;
    Ok((bucket, listing.into_iter().map(|(name, _)| name).collect()))
}

/// The objects of groups in a bucket.
pub async fn list_objects(config: &BucketConfig) -> Result<BTreeSet<Name>> {
    Ok(list(config)
        .await?
        .1
        .iter()
        .filter_map(|name| Name::parse(name))
        .collect())
}

impl Archive {
    /// An archive that is only read.
    pub fn new(bucket: Bucket, keys: Keyring) -> Archive {
        Archive {
            bucket,
            keys: Arc::new(keys),
            key: None,
        }
    }

    /// Chooses the key for new objects by its id.
    pub fn sealed_with(self, key: &str) -> Result<Archive> {
        let lacking = || Failure::new(ErrorKind::Config, format!("the key file lacks the key {key}"));
        Ok(Archive {
            key: Some(self.keys.ids().find(|id| id.to_string() == key).ok_or_else(lacking)?),
            ..self.clone()
        })
    }

    /// The bucket.
    pub fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    /// The objects of a group, with their lengths.
    pub async fn list(&self, group: GroupId) -> Result<Vec<(Name, u64)>> {
        let all = self
            .bucket
            .list_named(&backup::folder_of(group))
            .await
            .map_err(bucket_failure)?;
        Ok(all
            .into_iter()
            .filter_map(|(name, bytes)| Some((Name::parse(&name)?, bytes)))
            .collect())
    }

    pub(super) async fn delete(&self, names: impl Iterator<Item = Name>) -> Result {
        let names: Vec<String> = names.map(|name| name.to_string()).collect();
        self.bucket.delete_named(&names).await.map_err(bucket_failure)
    }

    /// Writes an object that only programs which know `level` can read, and returns its length.
    pub(super) async fn put(&self, name: String, level: Level, value: impl Serialize + Send + 'static) -> Result<u64> {
        let (keys, key, path) = (self.keys.clone(), self.key, name.clone());
        let object = blocking(move || {
            let mut deflated = DeflateEncoder::new(vec![version_of(level)], Compression::fast());
            deflated
                .write_all(&postcard::to_vec(&value).map_err(anyhow::Error::from)?)
                .map_err(anyhow::Error::from)?;
            let content = deflated.finish().map_err(anyhow::Error::from)?;
            let sealed = key.and_then(|key| keys.seal(key, &path, &content));
            sealed.ok_or_else(|| Failure::new(ErrorKind::Other, "internal error: no key was chosen for the backup"))
        });
        let object = Bytes::from(object.await?);
        self.bucket
            .put_named(&name, object.clone())
            .await
            .map_err(bucket_failure)?;
        Ok(object.len() as u64)
    }

    /// Reads an object. A key that the file lacks is [`ErrorKind::Config`].
    async fn get<T: DeserializeOwned + Send + 'static>(&self, name: String) -> Result<T> {
        let object = self.bucket.get_named(&name).await.map_err(bucket_failure)?;
        self.open(name, object).await
    }

    async fn open<T: DeserializeOwned + Send + 'static>(&self, name: String, object: Option<Bytes>) -> Result<T> {
        let (keys, url) = (self.keys.clone(), self.bucket.url().to_owned());
        blocking(move || {
            let failure = |kind, why: &dyn std::fmt::Display| {
                Failure::new(kind, format!("cannot read the object {name} in bucket {url}: {why}"))
            };
            let object = object.ok_or_else(|| failure(ErrorKind::Damaged, &"it is missing"))?;
            let content = keys.open(&name, &object).map_err(|error| match error {
                OpenError::UnknownKey(_) => failure(ErrorKind::Config, &error),
                OpenError::Damaged => failure(ErrorKind::Damaged, &error),
            })?;
            let (newer, mut encoded) = (
                || failure(ErrorKind::Config, &"it needs a newer version of globalfs"),
                Vec::new(),
            );
            let (version, deflated) = content.split_first().ok_or_else(newer)?;
            if *version > version_of(Level::NEWEST) {
                return Err(newer());
            }
            DeflateDecoder::new(deflated)
                .take(CONTENT_BYTES_MAX)
                .read_to_end(&mut encoded)
                .map_err(|_| newer())?;
            postcard::from_bytes(&encoded).map_err(|_| newer())
        })
        .await
    }

    /// Reads a segment.
    pub async fn segment(&self, name: Name) -> Result<Segment> {
        self.get(name.to_string()).await
    }

    /// Writes a checkpoint, and returns its bytes. `export` runs on a thread: it sends the index, and then the rows.
    pub async fn put_checkpoint(
        &self,
        (group, lineage): (GroupId, Lineage),
        level: Level,
        export: impl FnOnce(oneshot::Sender<u64>, Sink<'_>) -> std::result::Result<(), String> + Send + 'static,
    ) -> Result<u64> {
        let ((index_sender, index), (sender, mut receiver)) = (oneshot::channel(), mpsc::channel::<Rows>(1));
        let exported = tokio::task::spawn_blocking(move || {
            export(index_sender, &mut |rows| {
                sender.blocking_send(rows).map_err(|_| "the upload has ended".into())
            })
        });
        let (index, attempt, mut parts) = (index.await.unwrap_or_default(), rand::random(), 0);
        let part = |number| Name {
            group,
            lineage,
            content: Content::Part { index, attempt, number },
        };
        let puts = stream::poll_fn(move |context| receiver.poll_recv(context)).map(|rows| {
            parts += 1;
            self.put(part(parts - 1).to_string(), level, rows)
        });
        let uploaded = puts
            .buffered(PUTS_AT_ONCE)
            .try_fold(0, |all, bytes| std::future::ready(Ok(all + bytes)))
            .await;
        let exported = exported
            .await
            .map_err(anyhow::Error::from)?
            .map_err(|why| Failure::new(ErrorKind::Other, why));
        match uploaded.and_then(|bytes| exported.map(|()| bytes)) {
            Ok(bytes) => {
                // The manifest comes last: it makes the checkpoint count.
                let manifest = Name {
                    group,
                    lineage,
                    content: Content::Manifest { index },
                };
                self.put(manifest.to_string(), level, Manifest { attempt, parts })
                    .await
                    .map(|_| bytes)
            }
            Err(failure) => {
                // In a full bucket the uploaded parts would keep the next attempt from succeeding. Any that stay become
                // obsolete.
                let _ = self.delete((0..parts).map(part)).await;
                Err(failure)
            }
        }
    }

    /// Reads the parts of the checkpoint that a manifest names, in order.
    pub async fn checkpoint(&self, manifest: Name) -> Result<impl Stream<Item = Result<Rows>> + '_> {
        let Manifest { attempt, parts } = self.get(manifest.to_string()).await?;
        let index = manifest.checkpoint().unwrap_or_default();
        let part = move |number| Name {
            content: Content::Part { index, attempt, number },
            ..manifest
        };
        Ok(stream::iter(0..parts)
            .map(move |number| self.get(part(number).to_string()))
            .buffered(GETS_AT_ONCE))
    }

    /// Reads the bucket's record, if it has one.
    pub async fn record(&self) -> Result<Option<BucketRecord>> {
        let name = backup::BUCKET_RECORD.to_owned();
        let Some(object) = self.bucket.get_named(&name).await.map_err(bucket_failure)? else {
            return Ok(None);
        };
        let document: Vec<u8> = self.open(name, Some(object)).await?;
        Ok(Some(serde_json::from_slice(&document).map_err(anyhow::Error::from)?))
    }

    /// Writes the bucket's record, unless it has this one or a later one.
    pub async fn put_record(&self, record: &BucketRecord) -> Result {
        match self.record().await {
            Ok(Some(stored)) if stored == *record || stored.rank() > record.rank() => return Ok(()),
            Err(failure) if failure.kind == ErrorKind::Unavailable => return Err(failure),
            Ok(_) | Err(_) => {}
        }
        let document = serde_json::to_vec(record).map_err(anyhow::Error::from)?;
        self.put(backup::BUCKET_RECORD.to_owned(), Level::FIRST, document)
            .await
            .map(drop)
    }

    /// Completes restore `number` by writing its topology, from which the restored nodes learn their groups.
    pub async fn put_restore(&self, number: u64, topology: &Topology) -> Result {
        let document = serde_json::to_vec(topology).map_err(anyhow::Error::from)?;
        self.put(backup::restore_name(number), Level::FIRST, document)
            .await
            .map(drop)
    }

    /// Reads the topology of a complete restore.
    pub async fn restore(&self, number: u64) -> Result<Topology> {
        let document: Vec<u8> = self.get(backup::restore_name(number)).await?;
        Ok(serde_json::from_slice(&document).map_err(anyhow::Error::from)?)
    }
}

/// The version of the objects that hold a group's state or log. It rises with each level, because a release that does not
/// know the level would restore the group, and then run it without that level's rules.
fn version_of(level: Level) -> u8 {
    let later_levels = level.0.saturating_sub(LAST_LEVEL_OF_FIRST_VERSION.0);
    FIRST_VERSION.saturating_add(u8::try_from(later_levels).unwrap_or(u8::MAX))
}

/// Classifies the error of a bucket.
pub fn bucket_failure(error: datastore::Error) -> Failure {
    let kind = if error.class() == ErrorClass::Caller {
        ErrorKind::Config
    } else {
        ErrorKind::Unavailable
    };
    Failure::new(kind, error)
}

/// Runs work that takes the processor or waits for a disk away from the runtime's workers.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(anyhow::Error::from)?
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn object_is_readable_only_by_programs_that_know_its_level() {
        let folder = tempfile::tempdir().unwrap();
        let bucket = Bucket::configure(&BucketConfig::new(format!("file://{}", folder.path().display()))).unwrap();
        let keys = Keyring::parse(&Keyring::generate()).unwrap();
        let archive = Archive::new(bucket, keys.clone())
            .sealed_with(&keys.newest().to_string())
            .unwrap();
        let stored_version = async |level: Level| {
            let name = format!("level-{level}");
            archive.put(name.clone(), level, 7_u32).await.unwrap();
            let object = archive.bucket.get_named(&name).await.unwrap().unwrap();
            keys.open(&name, &object).unwrap()[0]
        };

        // The release of level 8 reads version 1 only, and must do so until the upgrade is finished.
        assert_eq!(stored_version(Level(8)).await, 1);
        assert_eq!(stored_version(Level(9)).await, 2);
        assert_eq!(archive.get::<u32>("level-8".into()).await.unwrap(), 7);
        assert_eq!(archive.get::<u32>("level-9".into()).await.unwrap(), 7);

        let unknown = Level(Level::NEWEST.0 + 1);
        stored_version(unknown).await;
        let failure = archive.get::<u32>(format!("level-{unknown}")).await.unwrap_err();
        assert!(failure.message().contains("newer version"), "{}", failure.message());
    }
}
