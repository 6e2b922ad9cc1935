//! Unfinished multipart uploads. Each is a hidden directory with a file for every part. It lives in the subvolume of
//! its object, whose encryption, tenants and quota then apply to the parts, and in the group of the object's directory,
//! because only there can the object share the parts' blobs.
//!
//! An upload's directory is `TOP/.globalfs-uploads/ID`. The *top*, to which its stored key is relative, is the bucket's
//! root, or the root of a subvolume inside the bucket. In the second case the bucket's root has a *pointer*, so that
//! listings find the upload: an empty directory `.globalfs-uploads/ID.pointer`, whose record has the whole key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fs_client::fs::{CreateOutcome, NewEntry, PageRequest};
use fs_client::{Attr, Condition, Errno, FileKind};
use futures::{StreamExt, TryStreamExt};
use metadata::wire::op::{NewNode, XattrCondition};
use s3s::s3_error;

use super::ATTEMPTS_MAX;
use super::buckets::{Bucket, Store, View};
use super::key::ObjectKey;
use super::object::{Object, Pending, Record, XATTR};
use super::writing::Draft;
use crate::error::{Error, Result, refuse};
use crate::keys::Key;

pub(super) const DIRECTORY: Bytes = Bytes::from_static(b".globalfs-uploads");
/// Follows the id in a pointer's name. Gateways that know no pointers then put no parts there.
const POINTER_SUFFIX: &str = ".pointer";
/// The most uploads and pointers below one top. A listing reads them all.
const UPLOADS_MAX: u64 = 10_000;
/// An upload that gets no new part for this long is removed.
const IDLE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// When an upload begins in a subvolume, this many of the oldest there are checked for being idle.
const OLDEST_CHECKED: u32 = 16;
const REQUESTS_AT_ONCE: usize = 256;

/// An unfinished upload, or a pointer to one.
pub struct Upload {
    pub id: String,
    /// The directory with the parts.
    pub dir: Attr,
    /// The headers, metadata and tags that the object will have.
    pub record: Record,
    /// Its key is empty if the gateway that began the upload was killed before it stored the record.
    pub pending: Pending,
    is_pointer: bool,
    top: Attr,
    /// The `.globalfs-uploads` in `top`, which contains `dir`.
    parent: Attr,
}

impl Upload {
    /// `None` if this entry of `parent` is neither an upload nor a pointer.
    fn new(top: &Attr, parent: &Attr, name: &[u8], Object { attr, mut record, .. }: Object) -> Option<Upload> {
        let (name, pending) = (str::from_utf8(name).ok()?, record.pending.take().unwrap_or_default());
        let id = name.strip_suffix(POINTER_SUFFIX).unwrap_or(name);
        (is_id(id) && attr.kind == FileKind::Directory).then(|| Upload {
            id: id.into(),
            dir: attr,
            record,
            pending,
            is_pointer: id != name,
            top: top.clone(),
            parent: parent.clone(),
        })
    }

    fn name(&self) -> Bytes {
        if self.is_pointer {
            pointer_name(&self.id)
        } else {
            self.id.clone().into()
        }
    }

    fn is_idle(&self) -> bool {
        self.dir.modified_ns() < now().saturating_sub(IDLE_MAX).as_nanos() as i128
    }
}

fn pointer_name(id: &str) -> Bytes {
    format!("{id}{POINTER_SUFFIX}").into()
}

fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

pub fn no_such_upload() -> Error {
    s3_error!(
        NoSuchUpload,
        "this key has no such upload: it was completed, aborted, or idle for seven days"
    )
    .into()
}

impl View {
    async fn uploads_directory(&self, top: &Attr) -> Result<Option<Attr>> {
        let found = self.lookup(top, &DIRECTORY, &Bytes::new()).await?;
        Ok(found
            .map(|found| found.attr)
            .filter(|attr| attr.kind == FileKind::Directory))
    }

    /// Makes an upload's directory, in the group of `near`, the deepest existing directory above the object. Without
    /// `near` it makes a pointer.
    async fn make_upload(&self, top: &Attr, name: &Bytes, near: Option<&Attr>, record: &Record) -> Result {
        let parent = match self.uploads_directory(top).await? {
            Some(parent) => parent,
            None => self.make_directory(top, &DIRECTORY).await?.dir,
        };
        if parent.size >= UPLOADS_MAX {
            refuse!(
                SlowDown,
                "the bucket has {UPLOADS_MAX} unfinished uploads: complete or abort some"
            );
        }

        // The mode is 0700, because the object's directory may be more private than the top.
        let entry = |placement| NewEntry {
            mode: 0o700,
            ..self.new_entry(NewNode::Directory { placement })
        };
        let placement = near.map(|near| near.home).filter(|home| *home != parent.placement);
        let mut created = self.names().create(parent.node(), name, &entry(placement)).await;
        if placement.is_some() && matches!(created, Err(Errno::EPERM)) {
            // A tenant may not choose a group, so its completion has to copy the bytes.
            created = self.names().create(parent.node(), name, &entry(None)).await;
        }
        let dir = match created? {
            CreateOutcome::New(dir) => dir,
            // By an earlier attempt of this request.
            CreateOutcome::Taken(node) => Attr::clone(&*self.client().fs().attrs().attr(node).await?),
        };

        if let Some(near) = near {
            // The parts get the data policy of the object's directory, so that an acknowledged part is as safe as its
            // object will be. A tenant may set no policy, so its parts keep that of the top.
            let writes = self.client().fs().writes();
            let policy = writes.inode_policy(near.node()).await?;
            let present = writes.inode_policy(dir.node()).await?;
            let would_spread = policy.skips_volume && !(present.skips_volume && policy.covers(&present));
            if would_spread || !present.covers(&policy) || present.skips_volume != policy.skips_volume {
                match writes.assign_inode_policy(dir.node(), &policy).await {
                    Err(Errno::EPERM | Errno::EACCES) if would_spread => {
                        self.names().remove(parent.node(), name, true).await?;
                        refuse!(
                            AccessDenied,
                            "a tenant's parts would be copied beyond the regions of the object's directory, which has a policy with --only: upload the object whole, or serve that directory as a bucket"
                        );
                    }
                    Ok(()) | Err(Errno::EPERM | Errno::EACCES) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
        }
        self.set_record(&dir, record, XattrCondition::Any).await
    }

    /// The upload with this id below `top`, if it is for `key`, which is relative to `top`.
    async fn upload_at(&self, top: &Attr, key: &str, id: &str) -> Result<Option<Upload>> {
        let Some(parent) = self.uploads_directory(top).await? else {
            return Ok(None);
        };
        let found = self.inode(&parent, &Bytes::copy_from_slice(id.as_bytes())).await?;
        let upload = found.and_then(|dir| Upload::new(top, &parent, id.as_bytes(), dir));
        Ok(upload.filter(|upload| upload.pending.key == key))
    }

    /// All uploads and pointers below `top`.
    async fn uploads_at(&self, top: &Attr) -> Result<Vec<Upload>> {
        let Some(parent) = self.uploads_directory(top).await? else {
            return Ok(Vec::new());
        };
        let entries = self.entries(&parent).await?.into_iter();
        Ok(entries
            .filter_map(|(name, dir)| Upload::new(top, &parent, &name, dir))
            .collect())
    }

    async fn remove_with_parts(&self, upload: &Upload) -> Result {
        let remove = |(name, _): (Bytes, Object)| async move {
            match self.names().remove(upload.dir.node(), &name, false).await {
                Err(Errno::ENOENT) => Ok(()),
                removed => removed,
            }
        };
        // Parts may still arrive, so this repeats until the directory can be removed.
        for _ in 0..ATTEMPTS_MAX {
            let removals = futures::stream::iter(self.entries(&upload.dir).await?).map(remove);
            removals.buffer_unordered(REQUESTS_AT_ONCE).try_collect::<()>().await?;
            if self.remove_if_empty(&upload.parent, &upload.name()).await? {
                // The last upload to go sees an empty directory, because its own update was ordered after the others'.
                if self
                    .uploads_directory(&upload.top)
                    .await?
                    .is_some_and(|parent| parent.size == 0)
                {
                    self.remove_if_empty(&upload.top, &DIRECTORY).await?;
                }
                return Ok(());
            }
        }
        Err(Errno::ESTALE.into())
    }

    /// Removes the idle ones among a subvolume's oldest uploads. The periodic removal finds such uploads only through
    /// pointers, and there may be none that leads here, for example after the subvolume was renamed.
    async fn remove_forgotten_uploads(&self, top: &Attr) -> Result {
        let Some(parent) = self.uploads_directory(top).await? else {
            return Ok(());
        };
        let oldest = PageRequest {
            limit: OLDEST_CHECKED,
            xattr: XATTR,
            ..PageRequest::default()
        };
        for named in self.names().sorted(parent.node(), oldest).await?.0 {
            let upload = Upload::new(top, &parent, &named.name.clone(), Object::new(self.client(), named));
            // A pointer's age says nothing about its upload.
            let Some(upload) = upload.filter(|upload| upload.is_idle() && !upload.is_pointer) else {
                continue;
            };
            // Check again after catching up with the upload's own group: another gateway may have added a part.
            if self
                .upload_at(top, &upload.pending.key, &upload.id)
                .await?
                .is_some_and(|upload| upload.is_idle())
            {
                self.remove_with_parts(&upload).await?;
            }
        }
        Ok(())
    }
}

/// Turns `EACCES` into the default value. A tenant may have rights in a subvolume, but none in the bucket's root above
/// it. Its uploads then have no pointers.
fn unless_denied<T: Default>(result: Result<T>) -> Result<T> {
    if matches!(result, Err(Error::File(Errno::EACCES))) {
        Ok(T::default())
    } else {
        result
    }
}

impl Bucket {
    /// The root of the subvolume inside the bucket that a key leads into, and the rest of the key.
    async fn subvolume_of<'a>(&self, key: &'a ObjectKey) -> Result<Option<(Attr, &'a str)>> {
        let mut below_root = self.descend(key.parents()).await?.into_iter().enumerate().skip(1);
        Ok(below_root
            .find(|(_, dir)| dir.is_subvolume_root())
            .map(|(depth, dir)| (dir, key.below(depth))))
    }

    /// Begins an upload, and returns its id. An id starts with the time, so that ids sort in the order that listings
    /// need.
    pub async fn begin_upload(&mut self, key: &ObjectKey, description: &Record, pending: &Pending) -> Result<String> {
        let id = format!("{:016x}{:016x}", now().as_nanos() as u64, rand::random::<u64>());
        for _ in 0..ATTEMPTS_MAX {
            match self.try_begin(&id, key, description, pending).await {
                Err(Error::File(Errno::ENOENT | Errno::ESTALE)) => self.refresh().await?,
                Err(error) => {
                    // The first error is the one to report.
                    let _ = self.remove_pointer(&id).await;
                    return Err(error);
                }
                Ok(()) => return Ok(id),
            }
        }
        Err(Errno::ESTALE.into())
    }

    async fn try_begin(&self, id: &str, key: &ObjectKey, description: &Record, pending: &Pending) -> Result {
        let (mut top, mut pending) = (self.root.clone(), pending.clone());
        if let Some((subvolume, rest)) = self.subvolume_of(key).await? {
            // The new upload does not depend on this cleanup, and the next upload tries it again.
            if let Err(error) = self.view.remove_forgotten_uploads(&subvolume).await {
                tracing::debug!(
                    bucket = self.name,
                    key = key.text,
                    ?error,
                    "cannot remove a subvolume's idle uploads"
                );
            }
            let pointer = Record {
                pending: Some(pending.clone()),
                ..Record::default()
            };
            unless_denied(
                self.view
                    .make_upload(&self.root, &pointer_name(id), None, &pointer)
                    .await,
            )?;
            (top, pending.key) = (subvolume, rest.into());
        }
        let (record, near) = (
            Record {
                pending: Some(pending),
                ..description.clone()
            },
            self.nearest(key).await?,
        );
        self.view
            .make_upload(&top, &Bytes::copy_from_slice(id.as_bytes()), Some(&near), &record)
            .await
    }

    async fn find_upload(&self, key: &str, id: &str) -> Result<Option<Upload>> {
        let Some(parsed) = ObjectKey::parse(key).ok().filter(|_| is_id(id)) else {
            return Ok(None);
        };
        if let Some((top, rest)) = self.subvolume_of(&parsed).await?
            && let Some(mut upload) = self.view.upload_at(&top, rest, id).await?
        {
            upload.pending.key = key.into();
            return Ok(Some(upload));
        }
        // An upload into a subvolume can be at the bucket's root too: if the subvolume is younger than the upload, or
        // if an earlier release has begun it.
        unless_denied(self.view.upload_at(&self.root, key, id).await)
    }

    pub async fn upload(&self, key: &str, id: &str) -> Result<Upload> {
        self.find_upload(key, id).await?.ok_or_else(no_such_upload)
    }

    /// Resolves a pointer to its upload, or to `None` if that is gone. Returns an upload as it is.
    async fn follow(&self, entry: Upload) -> Result<Option<Upload>> {
        if entry.is_pointer {
            self.find_upload(&entry.pending.key, &entry.id).await
        } else {
            Ok(Some(entry))
        }
    }

    pub async fn uploads(&self) -> Result<Vec<Upload>> {
        let followed = futures::stream::iter(self.view.uploads_at(&self.root).await?).map(|entry| self.follow(entry));
        let found: Vec<_> = followed.buffered(REQUESTS_AT_ONCE).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    pub fn draft_part(&self, upload: &Upload) -> Result<Draft<'static>> {
        Draft::new(self, &upload.dir)
    }

    pub async fn put_part(&self, upload: &Upload, number: i32, mut draft: Draft<'_>, record: &Record) -> Result<Attr> {
        let name = Bytes::from(format!("{number:05}"));
        match draft
            .file
            .publish((&upload.dir, &name), Condition::Always, &record.attributes())
            .await
        {
            Err(Errno::ENOENT) => Err(no_such_upload()),
            published => Ok(published?),
        }
    }

    /// The upload's parts, by their numbers.
    pub async fn parts(&self, upload: &Upload) -> Result<BTreeMap<i32, Object>> {
        // What `Draft::take` has emptied is no part any more.
        let is_part = |part: &Object| !part.is_directory() && (part.size() > 0 || part.record.etag.is_some());
        let files = self
            .view
            .entries(&upload.dir)
            .await?
            .into_iter()
            .filter(|(_, part)| is_part(part));
        Ok(files
            .filter_map(|(name, part)| Some((str::from_utf8(&name).ok()?.parse().ok()?, part)))
            .collect())
    }

    pub async fn remove_upload(&self, upload: &Upload) -> Result {
        self.view.remove_with_parts(upload).await?;
        if upload.top.ino == self.root.ino {
            Ok(())
        } else {
            unless_denied(self.remove_pointer(&upload.id).await)
        }
    }

    async fn remove_pointer(&self, id: &str) -> Result {
        let Some(parent) = self.view.uploads_directory(&self.root).await? else {
            return Ok(());
        };
        self.view.remove_if_empty(&parent, &pointer_name(id)).await?;
        self.view.remove_if_empty(&self.root, &DIRECTORY).await.map(drop)
    }

    /// Removes the uploads for which `is_meant` holds, and such pointers that lead nowhere.
    pub(super) async fn remove_uploads(&self, is_meant: impl Fn(&Upload) -> bool) -> Result {
        for entry in self.view.uploads_at(&self.root).await? {
            // A pointer is older than its upload's last part, so the upload itself is tested again.
            if is_meant(&entry) {
                let id = entry.id.clone();
                match self.follow(entry).await? {
                    Some(upload) if is_meant(&upload) => self.remove_upload(&upload).await?,
                    Some(_) => {}
                    None => self.remove_pointer(&id).await?,
                }
            }
        }
        self.view.remove_if_empty(&self.root, &DIRECTORY).await.map(drop)
    }
}

impl Store {
    /// Removes the idle uploads of all buckets once an hour. Never returns.
    pub async fn keep_removing_idle_uploads(self: &Arc<Self>) {
        loop {
            // An unreachable cluster is reported elsewhere, and the next round tries again.
            for bucket in self
                .view(Arc::new(Key::generate("sweep")), true)
                .buckets()
                .await
                .unwrap_or_default()
            {
                match bucket.remove_uploads(Upload::is_idle).await {
                    Ok(()) | Err(Error::File(Errno::EROFS)) => {}
                    Err(error) => {
                        tracing::warn!(
                            bucket.name,
                            ?error,
                            "cannot remove idle uploads; trying again in an hour"
                        )
                    }
                }
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
    }
}
