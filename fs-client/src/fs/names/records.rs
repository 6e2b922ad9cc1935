//! Reads and changes the [records](metadata::wire::imports) that directories have of imported objects.
//!
//! A directory that has moved to another group has left its records behind, and its new group refuses to answer for
//! them. Whoever meets that refusal *gathers* them: it stores each page in the new group before it removes it from the
//! old one, so an interruption loses nothing.

use bytes::Bytes;
use metadata::wire::imports::{FolderId, ITEMS_MAX, ImportChange, ImportRecord, RecordKey, RecordedName};
use metadata::wire::op::FsOp;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use multicast::levels::IMPORT_RECORDS_LEVEL;

use super::Names;
use super::entries::gone;
use super::facts::Facts;
use crate::errno::Errno;
use crate::fs::{FsResult, MOVES_MAX, log_errno};

/// A name of a directory, with what an import has recorded of it.
#[derive(Clone, Debug, Default)]
pub struct Recorded {
    /// `None` if the name is free.
    pub attr: Option<Attr>,
    pub record: Option<ImportRecord>,
}

impl Names<'_> {
    /// Looks up names in a directory that shows `folder`. The result is in their order.
    pub async fn recorded(self, dir: NodeRef, folder: FolderId, names: &[Bytes]) -> FsResult<Vec<Recorded>> {
        let mut all = Vec::with_capacity(names.len());
        for batch in names.chunks(ITEMS_MAX) {
            let answers = self.ask_recorded(dir, folder, batch).await?;
            for (name, RecordedName { dirent, attr, record }) in batch.iter().zip(answers) {
                let attr = match attr {
                    Some(attr) => Some(*attr),
                    // The inode is in another group, or is about to change.
                    None if dirent.is_some() => self
                        .named(dir, name.clone(), &Bytes::new())
                        .await?
                        .map(|named| named.attr),
                    None => None,
                };
                all.push(Recorded { attr, record });
            }
        }
        Ok(all)
    }

    async fn ask_recorded(self, dir: NodeRef, folder: FolderId, names: &[Bytes]) -> FsResult<Vec<RecordedName>> {
        for _ in 0..MOVES_MAX {
            let question = ReadOp::RecordedNames {
                dir: dir.ino,
                folder,
                names: names.to_vec(),
            };
            match self.fs.ask(dir, question).await {
                Ok(ReadAnswer::RecordedNames(answers)) if answers.len() == names.len() => return Ok(answers),
                Ok(_) => return Err(Errno::EIO),
                Err(Errno::EBUSY) => Box::pin(self.gather_records(dir)).await.map_err(gone)?,
                Err(errno) => return Err(gone(errno)),
            }
        }
        Err(Errno::EBUSY)
    }

    /// A page of a directory's records, after the one with this key. It is empty at the end.
    pub async fn records_after(self, dir: NodeRef, after: RecordKey) -> FsResult<Vec<(RecordKey, ImportRecord)>> {
        // The answer is of no interest, but the question has the records gathered.
        self.ask_recorded(dir, after.folder, &[]).await?;
        let home = self.fs.attrs().attr(dir).await.map_err(gone)?.home;
        self.records_of_group(home, after, true).await
    }

    /// Stores records of a directory.
    pub async fn record(self, dir: NodeRef, records: Vec<(RecordKey, ImportRecord)>) -> FsResult<()> {
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        loop {
            let dir = facts.at_home(dir);
            let change = ImportChange::Record {
                dir,
                records: records.clone(),
            };
            if self
                .fs
                .update(FsOp::Import { home: dir.home, change }, &mut facts)
                .await?
                .is_some()
            {
                return Ok(());
            }
        }
    }

    /// Removes records from one group.
    pub async fn forget_records(self, home: GroupId, keys: Vec<RecordKey>) -> FsResult<()> {
        self.change_imports(home, ImportChange::Forget(keys)).await.map(drop)
    }

    /// Moves the records that a group has of other groups' directories to those, before that group is deleted.
    pub async fn hand_over_records(self, group: GroupId) -> FsResult<()> {
        self.fs.ensure_session(group).await;
        if self.fs.volume.level(group) < IMPORT_RECORDS_LEVEL {
            return Ok(());
        }
        let mut after = RecordKey::first_in(InodeId(0));
        while let Some((first, _)) = self.records_of_group(group, after, false).await?.into_iter().next() {
            let dir = NodeRef {
                ino: first.dir,
                kind: FileKind::Directory,
                home: group,
            };
            match self.gather_records(dir).await {
                // The directory was removed.
                Ok(()) | Err(Errno::ESTALE | Errno::ENOENT) => {}
                Err(errno) => return Err(errno),
            }
            after = RecordKey::first_in(InodeId(first.dir.0 + 1));
        }
        Ok(())
    }

    /// Brings a directory's records to its group. Stops early if the directory moves again.
    async fn gather_records(self, dir: NodeRef) -> FsResult<()> {
        let ReadAnswer::Attr(attr) = self.fs.ask(dir, ReadOp::GetAttr { ino: dir.ino }).await? else {
            return Err(Errno::EIO);
        };
        let dir = attr.node();
        for group in self.fs.groups().into_iter().filter(|group| *group != dir.home) {
            loop {
                let records = self.records_of_group(group, RecordKey::first_in(dir.ino), true).await?;
                if records.is_empty() {
                    break;
                }
                let keys = records.iter().map(|(key, _)| key.clone()).collect();
                if !self
                    .change_imports(dir.home, ImportChange::Record { dir, records })
                    .await?
                {
                    return Ok(());
                }
                self.forget_records(group, keys).await?;
            }
        }
        self.change_imports(dir.home, ImportChange::Gathered(dir))
            .await
            .map(drop)
    }

    /// The newest records of one group.
    async fn records_of_group(
        self,
        group: GroupId,
        after: RecordKey,
        stays_in_directory: bool,
    ) -> FsResult<Vec<(RecordKey, ImportRecord)>> {
        let question = ReadOp::ImportRecords {
            after,
            stays_in_directory,
        };
        match self
            .fs
            .volume
            .read_newest(group, question)
            .await
            .map_err(|error| log_errno(&error))?
        {
            Ok(ReadAnswer::ImportRecords(records)) => Ok(records),
            _ => Err(Errno::EIO),
        }
    }

    /// Makes a change in this very group. False if its directory is no longer there.
    async fn change_imports(self, home: GroupId, change: ImportChange) -> FsResult<bool> {
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        while change.directory().is_none_or(|dir| facts.at_home(dir) == dir) {
            let op = FsOp::Import {
                home,
                change: change.clone(),
            };
            if self.fs.update(op, &mut facts).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
