//! Stores and removes objects, with S3's conditions on their ETags.
//!
//! New content goes into a *draft*, a file without a name. One update then *publishes* it under its key, so an object
//! appears whole or not at all.
//!
//! The group that executes the update knows no ETags. So the gateway checks a condition against the object that it
//! reads, and has the group check that the name still has that file with that content. If another client has changed
//! the object or removed a directory above it, the step fails with `ESTALE` or `ENOENT`, and is repeated on a newer
//! state.

use std::cmp::Reverse;

use fs_client::fs::{SharedRange, Unpublished};
use fs_client::{Attr, Condition, Errno};
use futures::FutureExt;
use metadata::wire::op::{NewNode, SetAttr, XattrCondition};
use s3s::dto::ETagCondition;

use super::ATTEMPTS_MAX;
use super::buckets::{Bucket, View};
use super::key::ObjectKey;
use super::object::{Object, Record};
use crate::error::{Error, Result, obstacle, refuse};

/// What a write requires of the object that it replaces.
#[derive(Default)]
pub struct Preconditions {
    pub if_match: Option<ETagCondition>,
    pub if_none_match: Option<ETagCondition>,
}

impl Preconditions {
    fn check(&self, key: &ObjectKey, object: &Object) -> Result {
        let matches = |condition: &ETagCondition| condition.as_etag().is_none_or(|etag| etag.value() == object.etag);
        if !self.if_match.iter().all(matches) || self.if_none_match.iter().any(matches) {
            refuse!(
                PreconditionFailed,
                "the object {:?} has the ETag {}",
                key.text,
                object.etag
            );
        }
        Ok(())
    }
}

/// The content of a new object or part.
pub struct Draft<'a> {
    /// The bucket and key of an object; `None` for a part. An object's directories are made only when it is published,
    /// so that a failed upload leaves none.
    place: Option<(Bucket, &'a ObjectKey)>,
    pub file: Unpublished,
    /// The bytes that `write` has appended. Shared ranges do not count.
    pub len: u64,
}

impl Draft<'_> {
    /// A draft that inherits from `dir`, and fails if that is removed.
    pub(super) fn new(bucket: &Bucket, dir: &Attr) -> Result<Self> {
        let file = bucket
            .view
            .client()
            .fs()
            .writes()
            .unpublished(dir.node(), bucket.view.new_entry(NewNode::File))?;
        Ok(Draft {
            place: None,
            file,
            len: 0,
        })
    }

    pub async fn write(&mut self, bytes: &[u8]) -> Result {
        for attempt in 1.. {
            let Err(errno) = self.file.write_at(self.len, bytes).await else {
                break;
            };
            self.recover(errno, attempt).await?;
        }
        self.len += bytes.len() as u64;
        Ok(())
    }

    /// Makes ranges of existing files the draft's whole content. Their blobs are shared where possible, and otherwise
    /// their bytes are copied. The files must stay until the draft is published.
    pub async fn share_all(&mut self, sources: &[SharedRange]) -> Result {
        for attempt in 1.. {
            let Err(errno) = self.file.share_all(sources).await else {
                break;
            };
            self.recover(errno, attempt).await?;
        }
        Ok(())
    }

    /// Shares whole files and empties each in turn, so that the quota is charged twice for only one of them at a time.
    async fn take(&mut self, view: &View, mut sources: Vec<SharedRange>) -> Result {
        // The largest goes first: if it does not fit, no file has been emptied yet.
        sources.sort_by_key(|source| Reverse(source.file.allocated));
        for source in &sources {
            for attempt in 1.. {
                let Err(errno) = self.file.share(std::slice::from_ref(source)).await else {
                    break;
                };
                self.recover(errno, attempt).await?;
            }
            // The file is truncated, because a removed one would count against the quota for some more seconds.
            let empty = SetAttr {
                size: Some(0),
                ..SetAttr::default()
            };
            view.client().fs().attrs().set_attr(source.file.node(), empty).await?;
        }
        Ok(())
    }

    /// Prepares another attempt after `ENOENT`, and returns any other error. The directory from which the draft
    /// inherits may have been removed with its last object, so the nearest existing one takes its place.
    async fn recover(&mut self, errno: Errno, attempt: u32) -> Result {
        let place = self
            .place
            .as_mut()
            .filter(|_| errno == Errno::ENOENT && attempt < ATTEMPTS_MAX);
        let (bucket, key) = place.ok_or(errno)?;
        bucket.refresh().await?;
        self.file.set_near(bucket.nearest(key).await?.node());
        Ok(())
    }
}

/// True if a step has failed because another client has changed the object or its directories.
fn has_lost_race<T>(result: &Result<T>) -> bool {
    matches!(result, Err(Error::File(Errno::ENOENT | Errno::ESTALE)))
}

impl Bucket {
    /// An empty draft for an object. It inherits from the deepest existing directory above the key.
    pub async fn draft<'a>(&self, key: &'a ObjectKey) -> Result<Draft<'a>> {
        Ok(Draft {
            place: Some((self.clone(), key)),
            ..Draft::new(self, &self.nearest(key).await?)?
        })
    }

    /// A draft with the content of the parts. They stay as they are, unless the quota has no room for the object beside
    /// them: then they are emptied.
    pub async fn draft_of_parts<'a>(
        &self,
        key: &'a ObjectKey,
        parts: Vec<SharedRange>,
        required: &Preconditions,
    ) -> Result<Draft<'a>> {
        let mut draft = self.draft(key).await?;
        if !self.is_too_tight_for(&parts).await? {
            return draft.share_all(&parts).await.map(|()| draft);
        }

        // A completion that is going to be refused must leave the parts. So before they are emptied, check the
        // conditions, and that no file or directory is in the way of the key.
        self.evaluate(key, required).await?;
        let chain = self.descend(key.parents()).await?;
        let (deepest, is_parent) = (chain.len() - 1, chain.len() == key.names.len());
        match self.view.inode(&chain[deepest], &key.names[deepest]).await? {
            Some(found) if is_parent && found.is_directory() && !found.is_needless() => {
                return Err(obstacle(&key.text, "a directory"));
            }
            Some(found) if !is_parent && !found.is_directory() => {
                return Err(obstacle(&String::from_utf8_lossy(&key.names[deepest]), "a file"));
            }
            _ => {}
        }

        draft.take(&self.view, parts).await.map(|()| draft)
    }

    /// True if there are several parts, and their quota has no room for them a second time. This is checked beforehand,
    /// because a failed attempt to share them would itself use up quota for a while.
    async fn is_too_tight_for(&self, parts: &[SharedRange]) -> Result<bool> {
        let [SharedRange { file: first, .. }, _, ..] = parts else {
            return Ok(false);
        };
        if !first.label().is_subvolume() {
            return Ok(false);
        }
        let usage = self.view.client().fs().attrs().usage(first.node()).await?;
        let wanted = parts
            .iter()
            .fold(usage.bytes, |sum, part| sum.saturating_add(part.file.allocated));
        Ok(usage.quota.bytes.is_some_and(|limit| wanted > limit))
    }

    /// Gives an object another record. Its file stays, with its owner, mode, times, links and other attributes.
    pub async fn redescribe(
        &self,
        key: &ObjectKey,
        object: &Object,
        record: &Record,
        required: &Preconditions,
    ) -> Result {
        required.check(key, object)?;
        self.view.set_record(&object.attr, record, XattrCondition::Any).await
    }

    /// Publishes the draft under its key, if the conditions hold. Tries again after a race with another client.
    pub async fn put(
        &mut self,
        key: &ObjectKey,
        mut draft: Draft<'_>,
        record: &Record,
        required: &Preconditions,
    ) -> Result<Attr> {
        let mut attempts = 1;
        loop {
            let stored = self.try_put(key, &mut draft, record, required).await;
            if matches!(stored, Err(Error::File(Errno::EDQUOT | Errno::ENOSPC | Errno::EIO))) {
                // Remove the directories that were made for the object. The first error is the one to report.
                let _ = self.prune(key.parents()).await;
            }
            if !has_lost_race(&stored) || attempts == ATTEMPTS_MAX {
                return stored;
            }
            attempts += 1;
            self.refresh().await?;
        }
    }

    async fn try_put(
        &self,
        key: &ObjectKey,
        draft: &mut Draft<'_>,
        record: &Record,
        required: &Preconditions,
    ) -> Result<Attr> {
        let must_be_new = required.if_none_match.as_ref().is_some_and(ETagCondition::is_any);
        let condition = match required {
            Preconditions {
                if_match: None,
                if_none_match: None,
            } => Condition::Always,
            Preconditions { if_match: None, .. } if must_be_new && !key.is_directory() => Condition::Absent,
            _ => self.evaluate(key, required).await?,
        };

        let parent = self.make_directories(key.parents()).await?;
        if key.is_directory() {
            let making = self.view.make_directory(&parent.dir, key.name());
            let dir = self.view.while_marking(&parent, making).await?.dir;
            return self
                .view
                .set_record(&dir, record, XattrCondition::Any)
                .await
                .map(|()| dir);
        }

        let attributes = record.attributes();
        let publishing = draft.file.publish((&parent.dir, key.name()), condition, &attributes);
        match self.view.while_marking(&parent, publishing.map(Ok)).await? {
            Err(Errno::EEXIST) if must_be_new => {
                refuse!(PreconditionFailed, "the object {:?} exists already", key.text)
            }
            // An object has appeared since the conditions were evaluated, so the caller must evaluate them again.
            Err(Errno::EEXIST) => Err(Errno::ESTALE.into()),
            // A directory has the name. If no key needs it, it is removed, and the caller tries again.
            Err(Errno::EISDIR) => {
                self.prune(&key.names).await?;
                match self
                    .view
                    .inode(&parent.dir, key.name())
                    .await?
                    .filter(Object::is_directory)
                {
                    Some(_) => Err(obstacle(&key.text, "a directory")),
                    None => Err(Errno::ESTALE.into()),
                }
            }
            published => Ok(published?),
        }
    }

    /// Checks the conditions against the present object. Returns the condition with which the group can verify that the
    /// object is still the same, or still absent.
    async fn evaluate(&self, key: &ObjectKey, required: &Preconditions) -> Result<Condition> {
        let found = if required.if_match.is_some() {
            Some(self.object(key).await?)
        } else {
            self.find(key).await?
        };
        let Some(object) = found else {
            return Ok(Condition::Absent);
        };
        required.check(key, &object)?;
        Ok(Condition::unchanged(&object.attr))
    }

    /// Removes an object if it exists and `is_meant`, and then the directories that it alone has needed.
    pub async fn delete(mut self, key: &ObjectKey, is_meant: impl Fn(&Object) -> bool) -> Result {
        for _ in 0..ATTEMPTS_MAX {
            let Some((chain, object)) = self.locate(key).await?.filter(|(_, object)| object.is_visible()) else {
                return Ok(());
            };
            if !is_meant(&object) {
                refuse!(
                    PreconditionFailed,
                    "the object {:?} has another ETag, size or time",
                    key.text
                );
            }
            let removed = self.remove(&chain[chain.len() - 1], key, &object).await;
            if !has_lost_race(&removed) {
                removed?;
                return self
                    .prune(if key.is_directory() { &key.names } else { key.parents() })
                    .await;
            }
            self.refresh().await?;
        }
        Err(Errno::ESTALE.into())
    }

    async fn remove(&self, parent: &Attr, key: &ObjectKey, object: &Object) -> Result {
        if !object.is_directory() {
            return match self
                .view
                .names()
                .remove_unchanged(parent.node(), key.name(), &object.attr)
                .await
            {
                Err(Errno::EISDIR) => Err(Errno::ESTALE.into()),
                removed => Ok(removed?),
            };
        }
        // A directory that must stay is marked as implicit, which means that S3 no longer shows it as an object.
        if self.view.has_settings(&object.attr, parent).await? || !self.view.remove_if_empty(parent, key.name()).await?
        {
            self.view
                .set_record(
                    &object.attr,
                    &Record {
                        implicit: true,
                        ..Record::default()
                    },
                    XattrCondition::Any,
                )
                .await?;
        }
        Ok(())
    }
}
