//! Stores and removes objects under conditions.

use fs_client::fs::{SharedRange, Unpublished};
use fs_client::{Attr, Condition, Errno};
use metadata::wire::op::{NewNode, XattrCondition};
use s3s::dto::ETagCondition;

use super::ATTEMPTS_MAX;
use super::buckets::Bucket;
use super::key::ObjectKey;
use super::object::{Object, Record};
use crate::error::{Error, Result, obstacle, refuse};

/// What a write requires of the object that it replaces.
#[derive(Default)]
pub struct Preconditions {
    pub if_match: Option<ETagCondition>,
    pub if_none_match: Option<ETagCondition>,
}

pub fn matches(condition: &ETagCondition, object: &Object) -> bool {
    condition.as_etag().is_none_or(|etag| etag.value() == object.etag)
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
    async fn evaluate(
        &self,
        key: &ObjectKey,
        Preconditions { if_match, if_none_match }: &Preconditions,
    ) -> Result<Condition> {
        let found = if if_match.is_some() { Some(self.object(key).await?) } else { self.find(key).await? };
        let Some(object) = found else { return Ok(Condition::Absent) };
        if if_match.iter().any(|etag| !matches(etag, &object))
            || if_none_match.iter().any(|etag| matches(etag, &object))
        {
            refuse!(PreconditionFailed, "the object {:?} has the ETag {}", key.text, object.etag);
        }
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
        if !self.view.remove_if_empty(parent, key.name()).await? {
            self.view
                .set_record(&object.attr, &Record { implicit: true, ..Record::default() }, XattrCondition::Any)
                .await?;
        }
        Ok(())
    }
}
