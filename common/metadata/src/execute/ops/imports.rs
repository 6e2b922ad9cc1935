//! Executes the updates of imports, which keep a directory's names and its [records](crate::wire::imports) in step.
//!
//! An import must take no protection away. Its sender's view may be old, so the group decides here: it refuses to bring
//! back a name that a user has removed, and it gives a replacement the rights and the data policy that the old file has
//! at this very moment.

use bytes::Bytes;
use multicast::ids::SessionId;

use super::link::unlinked;
use super::xattr::CAPABILITIES;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::{self, keys};
use crate::wire::acl;
use crate::wire::contribution::Rank;
use crate::wire::copies::POLICY_XATTR;
use crate::wire::imports::{ImportChange, ImportRecord, Imported, ImportedContent, RecordKey};
use crate::wire::op::{SetAttr, XattrCondition};
use crate::wire::outcome::{Done, Errno};
use crate::wire::publish::{EMPTY_IMPORT_XATTR, OBJECT_XATTR, Publish};
use crate::wire::types::{Attr, FileKind, InodeId, NodeRef, TimeNs};

const SET_ID_BITS: u16 = 0o6000;

/// Fails for a file that an import has replaced or removed. No user has decided that, so a program that still has it open
/// must not believe that what it writes is saved.
pub(super) fn refuse_displaced(file: &Attr) -> OpResult<()> {
    if file.is_displaced() {
        return Err(EarlyExit::errno(Rank::Kind, Errno::StaleHandle));
    }
    Ok(())
}

impl Namespace<'_> {
    /// Creates, replaces or removes the file of an object, together with its record.
    pub(super) fn publish_import(
        &mut self,
        now: TimeNs,
        session: SessionId,
        publish: &Publish,
        imported: &Imported,
    ) -> OpResult<Done> {
        let dir = self.check_expected_name(publish)?;
        let mut old = publish
            .replaced
            .map(|replaced| self.check_replaced(replaced))
            .transpose()?;
        // A file's other names would keep the old version.
        if dir.has_records_elsewhere() || old.as_ref().is_some_and(|old| old.nlink > 1) {
            return Err(EarlyExit::errno(Rank::Limit, Errno::Busy));
        }
        let key = RecordKey {
            dir: dir.ino,
            folder: imported.folder,
            name: publish.name.clone(),
        };
        let was_removed = old.is_none() && dir.has_records() && self.import_record(&key)?.is_some();
        if was_removed && !imported.brings_back {
            return Err(EarlyExit::errno(Rank::NameTaken, Errno::Exists));
        }

        let node = match &imported.content {
            ImportedContent::File(content) => self.create_complete(now, &dir, content)?,
            ImportedContent::Symlink { target, content } => {
                let link = self.create_symlink(now, &dir, target, content)?;
                self.set_attr(now, link, &content.attributes.set)?;
                link
            }
            ImportedContent::Nameless(node) => self.link_nameless_import(now, &dir, *node)?,
            ImportedContent::Nothing => return self.remove_import(now, session, publish, &key),
        };
        if let Some(old) = &old
            && old.kind == FileKind::File
            && node.kind == FileKind::File
        {
            self.carry_over(now, old, node)?;
        }

        let file = self.owned_inode(node.ino)?.attr;
        self.put_record(&key, ImportRecord::new(&imported.source, imported.tag.clone(), &file))?;
        self.mark_recorded(&dir)?;
        if let Some(old) = &mut old {
            old.mark_displaced();
        }
        // This comes last, for the same reason as in `publish_new`.
        Ok(self.put_name(now, session, publish, file, old)?)
    }

    fn link_nameless_import(&mut self, now: TimeNs, dir: &Attr, node: NodeRef) -> OpResult<NodeRef> {
        let file = self.check_linkable(node)?;
        if file.label() != dir.label() {
            return Err(EarlyExit::errno(Rank::Kind, Errno::AccessDenied));
        }
        self.put_linked(file, now)?;
        Ok(node)
    }

    fn remove_import(&mut self, now: TimeNs, session: SessionId, publish: &Publish, key: &RecordKey) -> OpResult<Done> {
        let Some(replaced) = publish.replaced else {
            return Err(EarlyExit::errno(Rank::Malformed, Errno::Malformed));
        };
        let mut old = self.owned_inode(replaced.node.ino)?.attr;
        // Somebody has asked for copies of this very file, so it is to outlive its object.
        let of_directory = self.inode_policy(&self.owned_inode(key.dir)?.attr)?;
        if !of_directory.covers(&self.inode_policy(&old)?) {
            return Err(EarlyExit::errno(Rank::Kind, Errno::NotPermitted));
        }

        self.remove(&keys::import_record(key))?;
        self.remove_entry(key.dir, &key.name, 0, now)?;
        unlinked(&mut old, self.touch(now));
        old.mark_displaced();
        self.put_unlinked(&old, session, replaced.keep_open.then_some(session))?;
        Ok(Done::Removed {
            attr: Box::new(old),
            directories: Vec::new(),
        })
    }

    /// Gives a replacement all that was set on the old file, except what would vouch for bytes that nobody has seen.
    fn carry_over(&mut self, now: TimeNs, old: &Attr, node: NodeRef) -> OpResult<()> {
        // The new file has inherited its directory's default ACL, which a user may have taken from the old one.
        if self.store.get(&keys::xattr(node.ino, acl::ACCESS))?.is_some() {
            self.remove_xattr(now, node, &Bytes::from_static(acl::ACCESS))?;
        }
        let rights = SetAttr {
            uid: Some(old.uid),
            gid: Some(old.gid),
            mode: Some(old.mode & !SET_ID_BITS),
            ..SetAttr::default()
        };
        self.set_attr(now, node, &rights)?;
        if old.xattrs == 0 {
            return Ok(());
        }

        let name_start = keys::of_inode(keys::XATTR, old.ino).len();
        for (key, value) in self.rows_of(keys::XATTR, old.ino)? {
            let name = &key[name_start..];
            let describes_bytes = name == CAPABILITIES || name == OBJECT_XATTR || name == EMPTY_IMPORT_XATTR;
            if !describes_bytes && name != POLICY_XATTR {
                self.set_xattr(
                    now,
                    node,
                    &Bytes::copy_from_slice(name),
                    &value.into(),
                    XattrCondition::Any,
                )?;
            }
        }

        let inherited = self.inode_policy(&self.owned_inode(node.ino)?.attr)?;
        let wanted = self.inode_policy(old)?.union(&inherited);
        if wanted != inherited {
            self.put_inode_policy(node, &wanted)?;
            self.protect_slices(&self.owned_inode(node.ino)?.attr, 0)?;
        }
        Ok(())
    }

    pub(crate) fn change_imports(&mut self, change: &ImportChange) -> OpResult<Done> {
        match change {
            ImportChange::Record { dir, records } => {
                let dir = self.directory(*dir)?.attr;
                for (key, record) in records {
                    let present = self.import_record(key)?;
                    let is_outdated =
                        record.time.is_some() && present.is_some_and(|present| present.time > record.time);
                    if !is_outdated {
                        self.put_record(key, record.clone())?;
                    }
                }
                self.mark_recorded(&dir)?;
            }
            ImportChange::Forget(record_keys) => {
                for key in record_keys {
                    self.remove(&keys::import_record(key))?;
                }
            }
            ImportChange::Gathered(dir) => {
                let mut row = self.directory(*dir)?;
                row.attr.set_records_elsewhere(false);
                self.put(keys::inode(dir.ino), rows::encode(&row))?;
            }
            ImportChange::Gone(slices) => {
                for slice in slices {
                    self.note_gone(slice)?;
                }
            }
            ImportChange::Returned(slices) => {
                for slice in slices {
                    self.note_readable(*slice)?;
                }
            }
        }
        Ok(Done::Nothing)
    }

    fn import_record(&self, key: &RecordKey) -> Result<Option<ImportRecord>, Error> {
        self.read(&keys::import_record(key))
    }

    fn put_record(&mut self, key: &RecordKey, mut record: ImportRecord) -> Result<(), Error> {
        record.time.get_or_insert(self.now);
        self.put(keys::import_record(key), rows::encode(&record))
    }

    /// Sets the flag by which a directory's removal and its moves know of its records.
    fn mark_recorded(&mut self, dir: &Attr) -> Result<(), Error> {
        if dir.has_records() {
            return Ok(());
        }
        let mut row = self.owned_inode(dir.ino)?;
        row.attr.mark_recorded();
        self.put(keys::inode(dir.ino), rows::encode(&row))
    }

    /// Removes the records of a deleted directory, unless there are more than `limit`. True if none is left.
    pub(super) fn drop_records(&mut self, dir: InodeId, limit: usize) -> Result<bool, Error> {
        let prefix = keys::of_inode(keys::IMPORT_RECORD, dir);
        let records = self.store.scan(&prefix, &prefix, limit.saturating_add(1))?;
        if records.len() > limit {
            return Ok(false);
        }
        for (key, _) in records {
            self.remove(&key)?;
        }
        Ok(true)
    }
}
