//! *Publishing*: replaces or removes the file behind a name in one update, under a condition on the old file.
//!
//! The new file is either created by that same update, or was written before as a *nameless* file, as with `O_TMPFILE`.

use bytes::Bytes;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::publish::{Publish, Published, Replaced};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};

use super::Names;
use super::entries::gone_or_across;
use super::facts::Facts;
use crate::errno::Errno;
use crate::error::Error;
use crate::fs::{FsResult, log_errno};

/// When [`NewFile::publish`](crate::NewFile::publish) may take a name. Of callers in any regions whose conditions
/// exclude each other, one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// Whatever file has the name is replaced.
    Always,
    /// Fails with `EEXIST` if the name exists.
    Absent,
    /// Fails with `ESTALE` unless the name has this file with this content.
    Unchanged {
        /// The number in [`Attr::ino`].
        ino: u64,
        /// The file's [`Attr::data_version`].
        data_version: u64,
    },
}

impl Condition {
    /// The name must still have the file with these attributes, and nobody may have written to it.
    #[must_use]
    pub fn unchanged(attr: &Attr) -> Condition {
        Condition::Unchanged {
            ino: attr.ino.0,
            data_version: attr.data_version,
        }
    }

    fn check(self, target: Option<NodeRef>) -> FsResult<()> {
        match (self, target) {
            (_, Some(node)) if node.kind == FileKind::Directory => Err(Errno::EISDIR),
            (Condition::Absent, Some(_)) => Err(Errno::EEXIST),
            (Condition::Unchanged { ino, .. }, _) if target.is_none_or(|node| node.ino.0 != ino) => Err(Errno::ESTALE),
            _ => Ok(()),
        }
    }
}

/// The known outcomes of [`Names::publish`].
pub(in crate::fs) enum Publication {
    /// The update has executed. Has the attributes of the file that has got or lost the name.
    Done(Attr),
    /// Nothing has changed.
    Refused(Errno),
    /// Nothing has changed, and the content must go into a nameless file first.
    NeedsNameless,
}

impl Names<'_> {
    /// Removes a file's name. Fails with `ESTALE` if the name or the content has changed.
    pub async fn remove_unchanged(self, parent: NodeRef, name: &Bytes, file: &Attr) -> FsResult<()> {
        match self.publish(parent, name, Condition::unchanged(file), None).await? {
            Publication::Done(_) => Ok(()),
            Publication::Refused(errno) => Err(errno),
            Publication::NeedsNameless => Err(Errno::EIO),
        }
    }

    /// Gives `file` the name if `condition` holds; without a file, removes the name. After an `Err` the outcome is
    /// unknown: the update may still execute.
    pub(in crate::fs) async fn publish(
        self,
        parent: NodeRef,
        name: &Bytes,
        condition: Condition,
        file: Option<Published>,
    ) -> FsResult<Publication> {
        // Guessing the name's target saves a lookup. The guess always meets the condition, because the cache may be
        // outdated and only the group may find that the condition fails.
        let cached = self.fs.volume.cache().dirent(parent.home, parent.ino, name).flatten();
        let cached = cached.filter(|node| condition.check(Some(*node)).is_ok());
        let (guess, data_version) = match condition {
            Condition::Always | Condition::Absent => (cached, None),
            Condition::Unchanged { ino, data_version } => {
                let beside = NodeRef {
                    ino: InodeId(ino),
                    kind: FileKind::File,
                    home: parent.home,
                };
                (cached.or(Some(beside)), Some(data_version))
            }
        };
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        loop {
            let parent = facts.at_home(parent);
            let target = facts
                .name(parent.ino, name)
                .unwrap_or(guess)
                .map(|node| facts.at_home(node));
            if let Err(errno) = condition.check(target) {
                return Ok(Publication::Refused(errno));
            }
            // One update cannot create the file if the old one is in another group, or if the group has refused the
            // content.
            let is_apart = target.is_some_and(|node| node.home != parent.home);
            if file.as_ref().is_some_and(Published::needs_one_group)
                && (is_apart || facts.attr_refused || facts.blob_gone.is_some())
            {
                return Ok(Publication::NeedsNameless);
            }
            let removal = target.map(|node| self.begin_removal(node.ino));
            let keep_open = removal.as_ref().is_some_and(|removal| removal.keep_open);
            let replaced = target.map(|node| Replaced {
                node,
                data_version,
                keep_open,
            });
            let publish = Publish {
                parent,
                name: name.clone(),
                replaced,
                file: file.clone(),
            };
            let was_nameless = publish.nameless().is_some();
            let (attr, old, directories) = match self.fs.volume.update(FsOp::Publish(publish)).await {
                Ok(Ok(Done::Renamed {
                    attr,
                    target,
                    directories,
                })) => (attr, target, directories),
                Ok(Ok(Done::Removed { attr, directories })) => (attr.clone(), Some(attr), directories),
                Ok(Ok(_)) => return Err(Errno::EIO),
                Ok(Err(error)) => {
                    // Opens of the old file need not wait for the pause.
                    drop(removal);
                    match facts.learn(&self.fs.table, error).await {
                        Ok(()) => continue,
                        // The old file's `data_version` is not the expected one.
                        Err(Errno::EBUSY) => return Ok(Publication::Refused(Errno::ESTALE)),
                        Err(errno) => return Ok(Publication::Refused(gone_or_across(errno))),
                    }
                }
                Err(Error::Posix(Errno::EDQUOT)) => return Ok(Publication::Refused(Errno::EDQUOT)),
                Err(error) => return Err(log_errno(&error)),
            };
            if let Some(old) = old {
                self.track_orphan(&old, keep_open);
            }
            if was_nameless {
                self.fs
                    .trees()
                    .confirm_arrival(attr.node(), None, parent, &directories)
                    .await?;
            }
            return Ok(Publication::Done(*attr));
        }
    }
}
