//! Stores and removes objects under conditions.

use std::cmp::Reverse;

use fs_client::fs::{SharedRange, Unpublished};
use fs_client::{Attr, Condition, Errno};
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
            refuse!(PreconditionFailed, "the object {:?} has the ETag {}", key.text, object.etag);
        }
        Ok(())
    }
}

/// The content of a new object or part.
pub struct Draft<'a> {
    /// For an object. Its directories are made last, so that a failed upload leaves none.
    place: Option<(Bucket, &'a ObjectKey)>,
    pub file: Unpublished,
    pub len: u64,
}

impl Draft<'_> {
    /// For a directory that stays.
    pub(super) fn new(bucket: &Bucket, dir: &Attr) -> Result<Self> {
        let file = bucket.view.client().fs().writes().unpublished(dir.node(), bucket.view.new_entry(NewNode::File))?;
        Ok(Draft { place: None, file, len: 0 })
    }

    pub async fn write(&mut self, bytes: &[u8]) -> Result {
        for attempt in 1.. {
            let Err(errno) = self.file.write_at(self.len, bytes).await else { break };
            self.recover(errno, attempt).await?;
        }
        self.len += bytes.len() as u64;
        Ok(())
    }

    pub async fn share(&mut self, sources: &[SharedRange]) -> Result {
        for attempt in 1.. {
            let Err(errno) = self.file.share(sources).await else { break };
            self.recover(errno, attempt).await?;
        }
        Ok(())
    }

    /// Shares whole files and empties each in turn, so that a quota needs room for only one of them twice.
    async fn take(&mut self, view: &View, mut sources: Vec<SharedRange>) -> Result {
        // If the largest does not fit, nothing is lost.
        sources.sort_by_key(|source| Reverse(source.file.allocated));
        for source in &sources {
            self.share(std::slice::from_ref(source)).await?;
            // A removed file would count for some more seconds.
            let empty = SetAttr { size: Some(0), ..SetAttr::default() };
            view.client().fs().attrs().set_attr(source.file.node(), empty).await?;
        }
        Ok(())
    }

    /// Finds another directory to inherit from, if the first has gone with its last object.
    async fn recover(&mut self, errno: Errno, attempt: u32) -> Result {
        let place = self.place.as_mut().filter(|_| errno == Errno::ENOENT && attempt < ATTEMPTS_MAX);
        let (bucket, key) = place.ok_or(errno)?;
        bucket.refresh().await?;
        self.file.set_near(bucket.nearest(key).await?.node());
        Ok(())
    }
}

fn has_lost_race<T>(result: &Result<T>) -> bool {
    matches!(result, Err(Error::File(Errno::ENOENT | Errno::ESTALE)))
}

impl Bucket {
    pub async fn draft<'a>(&self, key: &'a ObjectKey) -> Result<Draft<'a>> {
        Ok(Draft { place: Some((self.clone(), key)), ..Draft::new(self, &self.nearest(key).await?)? })
    }

    /// Joins parts. They stay as they are, unless the quota has no room for the object beside them.
    pub async fn draft_of_parts<'a>(
        &self,
        key: &'a ObjectKey,
        parts: Vec<SharedRange>,
        required: &Preconditions,
    ) -> Result<Draft<'a>> {
        let mut draft = self.draft(key).await?;
        if !self.is_too_tight_for(&parts).await? {
            return draft.share(&parts).await.map(|()| draft);
        }
        // A completion that is going to be refused must leave the parts.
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

    /// True if several parts do not fit into their quota twice. A failed attempt would itself hold room for a while.
    async fn is_too_tight_for(&self, parts: &[SharedRange]) -> Result<bool> {
        let [SharedRange { file: first, .. }, _, ..] = parts else { return Ok(false) };
        if !first.label().is_subvolume() {
            return Ok(false);
        }
        let usage = self.view.client().fs().attrs().usage(first.node()).await?;
        let wanted = parts.iter().fold(usage.bytes, |sum, part| sum.saturating_add(part.file.allocated));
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

    /// Makes the object appear.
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
                // The first error is the one to report.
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
            Preconditions { if_match: None, if_none_match: None } => Condition::Always,
            Preconditions { if_match: None, .. } if must_be_new && !key.is_directory() => Condition::Absent,
            _ => self.evaluate(key, required).await?,
        };
        let parent = self.make_directories(key.parents()).await?;
        if key.is_directory() {
            let dir = self.view.make_directory(&parent, key.name(), None).await?;
            return self.view.set_record(&dir, record, XattrCondition::Any).await.map(|()| dir);
        }
        match draft.file.publish((&parent, key.name()), condition, &record.attributes()).await {
            Err(Errno::EEXIST) if must_be_new => {
                refuse!(PreconditionFailed, "the object {:?} exists already", key.text)
            }
            Err(Errno::EEXIST) => Err(Errno::ESTALE.into()),
            Err(Errno::EISDIR) => {
                self.prune(&key.names).await?;
                match self.view.inode(&parent, key.name()).await?.filter(Object::is_directory) {
                    Some(_) => Err(obstacle(&key.text, "a directory")),
                    None => Err(Errno::ESTALE.into()),
                }
            }
            published => Ok(published?),
        }
    }

    /// Translates conditions on the ETag into one that the group can check.
    async fn evaluate(&self, key: &ObjectKey, required: &Preconditions) -> Result<Condition> {
        let found = if required.if_match.is_some() { Some(self.object(key).await?) } else { self.find(key).await? };
        let Some(object) = found else { return Ok(Condition::Absent) };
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
                refuse!(PreconditionFailed, "the object {:?} has another ETag, size or time", key.text);
            }
            let removed = self.remove(&chain[chain.len() - 1], key, &object).await;
            if !has_lost_race(&removed) {
                removed?;
                return self.prune(if key.is_directory() { &key.names } else { key.parents() }).await;
            }
            self.refresh().await?;
        }
        Err(Errno::ESTALE.into())
    }

    async fn remove(&self, parent: &Attr, key: &ObjectKey, object: &Object) -> Result {
        if !object.is_directory() {
            return match self.view.names().remove_unchanged(parent.node(), key.name(), &object.attr).await {
                Err(Errno::EISDIR) => Err(Errno::ESTALE.into()),
                removed => Ok(removed?),
            };
        }
        if self.view.has_settings(&object.attr, parent).await? || !self.view.remove_if_empty(parent, key.name()).await?
        {
            self.view
                .set_record(&object.attr, &Record { implicit: true, ..Record::default() }, XattrCondition::Any)
                .await?;
        }
        Ok(())
    }
}
