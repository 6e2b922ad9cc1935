//! Unfinished multipart uploads. Each is a hidden directory with a file for every part. It lives in the group of its
//! object's directory, because only there can the object share the parts' blobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fs_client::fs::{CreateOutcome, NewEntry};
use fs_client::{Attr, Condition, Errno};
use futures::{StreamExt, TryStreamExt};
use metadata::wire::op::{NewNode, XattrCondition};
use s3s::s3_error;

use super::ATTEMPTS_MAX;
use super::buckets::{Bucket, Store};
use super::key::ObjectKey;
use super::object::{Object, Pending, Record};
use super::writing::Draft;
use crate::error::{Error, Result, refuse};
use crate::keys::Key;

const DIRECTORY: Bytes = Bytes::from_static(b".globalfs-uploads");
/// In one bucket. A listing reads them all.
const UPLOADS_MAX: u64 = 10_000;
const IDLE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
const REMOVALS_AT_ONCE: usize = 256;

pub struct Upload {
    pub id: String,
    pub dir: Attr,
    /// What the object will have.
    pub record: Record,
    /// Its key is empty if the gateway that began it was killed at once.
    pub pending: Pending,
    parent: Attr,
}

impl Upload {
    fn new(parent: &Attr, id: &[u8], Object { attr, mut record, .. }: Object) -> Option<Upload> {
        let (id, pending) = (str::from_utf8(id).ok()?.to_owned(), record.pending.take().unwrap_or_default());
        (is_id(&id) && attr.parent.is_some()).then(|| Upload { id, dir: attr, record, pending, parent: parent.clone() })
    }
}

fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

pub fn no_such_upload() -> Error {
    s3_error!(NoSuchUpload, "this key has no such upload: it was completed, aborted, or idle for seven days").into()
}

impl Bucket {
    async fn uploads_directory(&self) -> Result<Option<Attr>> {
        Ok(self.descend(&[DIRECTORY]).await?.into_iter().nth(1))
    }

    /// Returns the id. Ids sort by their time, as listings must.
    pub async fn begin_upload(&mut self, key: &ObjectKey, record: &Record) -> Result<String> {
        let id = format!("{:016x}{:016x}", now().as_nanos() as u64, rand::random::<u64>());
        let node = NewNode::Directory { placement: Some(self.nearest(key).await?.home) };
        // The object's directory may be more private than the bucket's.
        let entry = NewEntry { mode: 0o700, ..self.view.new_entry(node) };
        for _ in 0..ATTEMPTS_MAX {
            let created = async {
                let parent = self.view.make_directory(&self.root, &DIRECTORY, None).await?;
                if parent.size >= UPLOADS_MAX {
                    refuse!(SlowDown, "the bucket has {UPLOADS_MAX} unfinished uploads: complete or abort some");
                }
                Ok(self.view.names().create(parent.node(), &id.clone().into(), &entry).await?)
            };
            match created.await {
                Ok(CreateOutcome::New(dir)) => {
                    return self.view.set_record(&dir, record, XattrCondition::Any).await.map(|()| id);
                }
                Ok(CreateOutcome::Taken(_)) => break,
                Err(Error::File(Errno::ENOENT | Errno::ESTALE)) => self.refresh().await?,
                Err(error) => return Err(error),
            }
        }
        Err(Errno::ESTALE.into())
    }

    pub async fn upload(&self, key: &str, id: &str) -> Result<Upload> {
        let parent = self.uploads_directory().await?.filter(|_| is_id(id)).ok_or_else(no_such_upload)?;
        let found = self.view.inode(&parent, &Bytes::copy_from_slice(id.as_bytes())).await?;
        let upload = found.and_then(|dir| Upload::new(&parent, id.as_bytes(), dir));
        upload.filter(|upload| upload.pending.key == key).ok_or_else(no_such_upload)
    }

    pub async fn uploads(&self) -> Result<Vec<Upload>> {
        let Some(parent) = self.uploads_directory().await? else { return Ok(Vec::new()) };
        Ok(self
            .view
            .entries(&parent)
            .await?
            .into_iter()
            .filter_map(|(id, dir)| Upload::new(&parent, &id, dir))
            .collect())
    }

    pub fn draft_part(&self, upload: &Upload) -> Result<Draft<'static>> {
        Draft::new(self, &upload.dir)
    }

    pub async fn put_part(&self, upload: &Upload, number: i32, mut draft: Draft<'_>, record: &Record) -> Result<Attr> {
        let name = Bytes::from(format!("{number:05}"));
        match draft.file.publish((&upload.dir, &name), Condition::Always, &record.attributes()).await {
            Err(Errno::ENOENT) => Err(no_such_upload()),
            published => Ok(published?),
        }
    }

    pub async fn parts(&self, upload: &Upload) -> Result<BTreeMap<i32, Object>> {
        let files = self.view.entries(&upload.dir).await?.into_iter().filter(|(_, part)| !part.is_directory());
        Ok(files.filter_map(|(name, part)| Some((str::from_utf8(&name).ok()?.parse().ok()?, part))).collect())
    }

    pub async fn remove_upload(&self, upload: &Upload) -> Result {
        let remove = |(name, _): (Bytes, Object)| async move {
            match self.view.names().remove(upload.dir.node(), &name, false).await {
                Err(Errno::ENOENT) => Ok(()),
                removed => removed,
            }
        };
        // Parts may still arrive.
        for _ in 0..ATTEMPTS_MAX {
            let removals = futures::stream::iter(self.view.entries(&upload.dir).await?).map(remove);
            removals.buffer_unordered(REMOVALS_AT_ONCE).try_collect::<()>().await?;
            if self.view.remove_if_empty(&upload.parent, &upload.id.clone().into()).await? {
                return self.view.remove_if_empty(&self.root, &DIRECTORY).await.map(drop);
            }
        }
        Err(Errno::ESTALE.into())
    }

    pub(super) async fn remove_uploads(&self, is_meant: impl Fn(&Upload) -> bool) -> Result {
        for upload in self.uploads().await? {
            if is_meant(&upload) {
                self.remove_upload(&upload).await?;
            }
        }
        self.view.remove_if_empty(&self.root, &DIRECTORY).await.map(drop)
    }
}

impl Store {
    pub async fn keep_removing_idle_uploads(self: &Arc<Self>) {
        loop {
            let oldest = now().saturating_sub(IDLE_MAX).as_nanos() as i128;
            // An unreachable cluster is reported elsewhere, and the next round tries again.
            for bucket in self.view(Arc::new(Key::generate("sweep")), true).buckets().await.unwrap_or_default() {
                match bucket.remove_uploads(|upload| upload.dir.modified_ns() < oldest).await {
                    Ok(()) | Err(Error::File(Errno::EROFS)) => {}
                    Err(error) => {
                        tracing::warn!(bucket.name, ?error, "cannot remove idle uploads; trying again in an hour")
                    }
                }
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
    }
}
