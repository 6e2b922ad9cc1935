//! Creates and removes the directories that keys need.
//!
//! S3 has no directories, but the file for the key `a/b` needs the directory `a`. A PUT creates missing ones and marks
//! them as *implicit* in their record, the xattr with an inode's S3 data. An implicit directory is no object, and is
//! removed when its last entry is deleted through S3, unless an operator has set anything on it.

use bytes::Bytes;
use fs_client::connect::topology;
use fs_client::fs::CreateOutcome;
use fs_client::{Attr, Errno, FileKind};
use metadata::wire::op::{NewNode, XattrCondition};
use metadata::wire::publish::stamp;

use super::buckets::{Bucket, View};
use super::object::{Record, XATTR};
use crate::error::{Error, Result, obstacle};

/// A directory that a request has needed.
pub(super) struct Made {
    pub dir: Attr,
    /// The request has created it, so it has no record yet.
    is_new: bool,
}

impl View {
    /// Stores an inode's record. With `XattrCondition::Create`, an existing record stays, and that is no error.
    pub async fn set_record(&self, inode: &Attr, record: &Record, condition: XattrCondition) -> Result {
        match self
            .client()
            .fs()
            .attrs()
            .set_xattr(inode.node(), XATTR, stamp(inode, &record.encode()), condition)
            .await
        {
            Ok(()) | Err(Errno::EEXIST) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Creates a directory, or returns the existing one as it is.
    pub(super) async fn make_directory(&self, parent: &Attr, name: &Bytes) -> Result<Made> {
        match self
            .names()
            .create(
                parent.node(),
                name,
                &self.new_entry(NewNode::Directory { placement: None }),
            )
            .await?
        {
            CreateOutcome::New(dir) => Ok(Made { dir, is_new: true }),
            CreateOutcome::Taken(node) if node.kind == FileKind::Directory => {
                let dir = Attr::clone(&*self.client().fs().attrs().attr(node).await?);
                Ok(Made { dir, is_new: false })
            }
            CreateOutcome::Taken(node) => Err(obstacle(
                &String::from_utf8_lossy(name),
                if node.kind == FileKind::Symlink {
                    "a symbolic link"
                } else {
                    "a file"
                },
            )),
        }
    }

    /// Awaits `work` in a directory. A new one is marked as implicit meanwhile, unless another request sets a record
    /// first. Overlapping the two saves a round trip for each directory of a key.
    pub(super) async fn while_marking<T>(&self, made: &Made, work: impl Future<Output = Result<T>>) -> Result<T> {
        if !made.is_new {
            return work.await;
        }
        let record = Record {
            implicit: true,
            ..Record::default()
        };
        let (marked, done) = tokio::join!(self.set_record(&made.dir, &record, XattrCondition::Create), work);
        match marked {
            // A directory that has been removed again needs no mark.
            Ok(()) | Err(Error::File(Errno::ENOENT | Errno::ESTALE)) => done,
            Err(error) => Err(error),
        }
    }

    /// True if the directory is gone afterwards. False if it has an entry, or if the name is not a directory.
    pub(super) async fn remove_if_empty(&self, parent: &Attr, name: &Bytes) -> Result<bool> {
        match self.names().remove(parent.node(), name, true).await {
            Ok(()) | Err(Errno::ENOENT) => Ok(true),
            Err(Errno::ENOTEMPTY | Errno::ENOTDIR) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Removes the implicit directories below `top`, which remain when a mount empties them, or when a gateway is
    /// killed. Removes none if the tree has anything else than those and `top`'s uploads: `top` then stays, and so must
    /// what an operator has set on its directories.
    pub(super) async fn remove_needless_below(&self, top: &Attr) -> Result {
        let (mut waiting, mut found) = (vec![top.clone()], Vec::new());
        while let Some(dir) = waiting.pop() {
            for (name, entry) in self.entries(&dir).await? {
                if entry.is_directory() && entry.record.implicit {
                    found.push((dir.clone(), name));
                    waiting.push(entry.attr);
                } else if dir.ino != top.ino || name != super::uploads::DIRECTORY {
                    return Ok(());
                }
            }
        }
        // In reverse, so that children go before their parents.
        for (parent, name) in found.iter().rev() {
            self.remove_if_empty(parent, name).await?;
        }
        Ok(())
    }

    /// Whether an operator has set anything on a directory, such as a placement or a data policy. Deleting an object
    /// must not remove such a directory.
    pub(super) async fn has_settings(&self, dir: &Attr, parent: &Attr) -> Result<bool> {
        match self.client().fs().trees().settings(dir, parent).await {
            Err(Errno::ENOENT | Errno::ESTALE) => Ok(false),
            settings => Ok(!settings?.is_empty() || self.may_have_new_rule(dir).await),
        }
    }

    /// Whether the directory may have a rule of `place auto` that the client has not polled yet. In doubt it does: an
    /// empty directory that stays does no harm, and S3 does not show it.
    async fn may_have_new_rule(&self, dir: &Attr) -> bool {
        match topology::fetch(self.client()).await {
            Ok(topology) => topology.rules.iter().any(|rule| rule.directory == dir.ino.0),
            Err(_) => true,
        }
    }
}

impl Bucket {
    /// Creates the missing directories of a path as implicit ones, and returns the last, which the caller must pass to
    /// [`View::while_marking`]. Fails with `ENOENT` or `ESTALE` if another request removes one meanwhile.
    pub(super) async fn make_directories(&self, names: &[Bytes]) -> Result<Made> {
        let mut chain = self.descend(names).await?;
        let mut last = Made {
            dir: chain.swap_remove(chain.len() - 1),
            is_new: false,
        };
        for name in &names[chain.len()..] {
            let making = self.view.make_directory(&last.dir, name);
            last = self.view.while_marking(&last, making).await?;
        }
        Ok(last)
    }

    /// Removes the directories of a path that no key needs, from the deepest up.
    pub(super) async fn prune(&self, names: &[Bytes]) -> Result {
        let chain = self.descend(names).await?;
        // A directory's size is its number of entries.
        if chain.last().is_some_and(|deepest| deepest.size > 0) {
            return Ok(());
        }
        for (parent, name) in chain.iter().zip(&names[..chain.len() - 1]).rev() {
            let Some(dir) = self.view.inode(parent, name).await? else {
                continue;
            };
            if !dir.is_needless()
                || self.view.has_settings(&dir.attr, parent).await?
                || !self.view.remove_if_empty(parent, name).await?
            {
                break;
            }
        }
        Ok(())
    }
}
