//! link(2), unlink(2), rmdir(2).
//!
//! The name and the inode may be in different groups. In the `check_` functions each group examines what it has, and
//! the inode's group contributes its attributes. In the `apply_` functions each group writes its own rows.

use multicast::ids::SessionId;

use crate::error::Error;
use crate::execute::file_time::Touch;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{Agreement, EarlyExit, OpResult, note};
use crate::rows::keys;
use crate::wire::contribution::{Contribution, ParentFacts, Rank};
use crate::wire::footprint::key_inode;
use crate::wire::outcome::{Done, Errno};
use crate::wire::subvolume::{Amount, Label};
use crate::wire::types::{Attr, FileKind, LINKS_MAX, NodeRef, TimeNs};
use crate::wire::values::{COOKIE_RESERVED_MAX, InodeRow};

impl Namespace<'_> {
    pub(crate) fn check_link(
        &self,
        node: NodeRef,
        parent: NodeRef,
        name: &[u8],
        part: &mut Contribution,
    ) -> Result<(), Error> {
        if node.home == self.group {
            let checked = self.linkable_row(node);
            if let Some(row) = note(&mut part.refusals, checked)? {
                part.facts.nodes.push(self.attr_for_new_name(&row)?);
            }
        }
        if parent.home == self.group {
            let checked = self
                .directory(parent)
                .and_then(|dir| self.check_free(parent.ino, name).map(|()| dir.attr));
            // Outside subvolumes the contribution stays that of older releases.
            let labelled = note(&mut part.refusals, checked)?.filter(|dir| dir.label() != Label::NONE);
            part.facts.parents.extend(labelled.as_ref().map(ParentFacts::of));
        }
        Ok(())
    }

    pub(super) fn check_linkable(&self, node: NodeRef) -> OpResult<Attr> {
        Ok(self.linkable_row(node)?.attr)
    }

    fn linkable_row(&self, node: NodeRef) -> OpResult<InodeRow> {
        let row = self.subject(node)?;
        // A file that was created without a name may get one, but a removed file may not.
        if row.attr.nlink == 0 && !row.is_nameless() {
            return Err(EarlyExit::errno(Rank::NameMissing, Errno::NotFound));
        }
        if row.attr.kind == FileKind::Directory {
            return Err(EarlyExit::errno(Rank::Kind, Errno::NotPermitted));
        }
        if row.attr.nlink >= LINKS_MAX {
            return Err(EarlyExit::errno(Rank::Limit, Errno::TooManyLinks));
        }
        Ok(row)
    }

    pub(crate) fn apply_link(
        &mut self,
        node: NodeRef,
        parent: NodeRef,
        name: &[u8],
        agreement: &Agreement,
    ) -> Result<Option<Done>, Error> {
        let Some(attr) = agreement.facts.node(node.ino).cloned() else {
            return Ok(None);
        };
        // This comes first, because the agreed attributes have the flag already.
        if node.home == self.group {
            self.detach_renamed(node.ino)?;
        }
        let attr = self.put_linked(attr, agreement.time)?;
        if parent.home == self.group {
            self.insert_entry(parent.ino, name, node, 0, agreement.time)?;
        }
        Ok(Some(Done::node(attr)))
    }

    /// Counts a further name of an inode, and writes the inode if it is here.
    pub(super) fn put_linked(&mut self, mut attr: Attr, now: TimeNs) -> Result<Attr, Error> {
        let node = attr.node();
        attr.nlink += 1;
        self.touch(now).changed(&mut attr);
        if node.home == self.group && attr.nlink == 1 && self.inode(node.ino)?.is_none() {
            self.restore_empty(&attr)?;
        } else if node.home == self.group {
            let mut row = self.owned_inode(node.ino)?;
            row.attr = keep_allocated(&row.attr, &attr);
            if row.is_nameless() {
                // The file has a name now, and is no longer an orphan.
                row.cookie_last = COOKIE_RESERVED_MAX;
                for kind in [keys::ORPHAN, keys::UNDECIDED] {
                    self.remove(&keys::of_inode(kind, node.ino))?;
                }
            }
            self.put_inode(&row)?;
        }
        Ok(attr)
    }

    /// Below [`multicast::levels::HOLDERS_LEVEL`], the end of its session deletes a nameless file even under a prepared
    /// link. The other group creates the name regardless, so the inode must exist. Its contents are gone: it comes back
    /// empty and without permissions, so that programs notice.
    fn restore_empty(&mut self, linked: &Attr) -> Result<(), Error> {
        let ino = linked.ino;
        self.finish_deferred(ino)?;
        let data_version = linked.data_version.wrapping_add(1);
        let attr = Attr {
            mode: 0,
            size: 0,
            allocated: 0,
            xattrs: 0,
            data_version,
            ..linked.clone()
        };
        self.put_inode(&InodeRow::new(attr))?;
        self.changes.outdated.push(key_inode(ino));
        self.changes.emptied.push(ino);
        self.account(linked, Amount::INODE)
    }

    pub(crate) fn check_unlink(
        &self,
        parent: NodeRef,
        name: &[u8],
        target: NodeRef,
        part: &mut Contribution,
    ) -> Result<(), Error> {
        self.check_removal(parent, name, target, part)?;
        if target.kind == FileKind::Directory {
            note(
                &mut part.refusals,
                Err::<(), _>(EarlyExit::errno(Rank::Kind, Errno::IsDirectory)),
            )?;
        }
        Ok(())
    }

    pub(crate) fn check_rmdir(
        &self,
        parent: NodeRef,
        name: &[u8],
        target: NodeRef,
        part: &mut Contribution,
    ) -> Result<(), Error> {
        self.check_removal(parent, name, target, part)?;
        if target.kind != FileKind::Directory {
            note(
                &mut part.refusals,
                Err::<(), _>(EarlyExit::errno(Rank::Kind, Errno::NotDirectory)),
            )?;
        }
        Ok(())
    }

    fn check_removal(
        &self,
        parent: NodeRef,
        name: &[u8],
        target: NodeRef,
        part: &mut Contribution,
    ) -> Result<(), Error> {
        if parent.home == self.group {
            let checked = self
                .directory(parent)
                .and_then(|_| self.check_name(parent.ino, name, target));
            note(&mut part.refusals, checked)?;
        }
        if target.home == self.group {
            let checked = self.check_removable(target);
            part.facts.nodes.extend(note(&mut part.refusals, checked)?);
        }
        Ok(())
    }

    /// Checks the target of a name that is being removed. A directory must be empty.
    pub(super) fn check_removable(&self, target: NodeRef) -> OpResult<Attr> {
        let row = self.subject(target)?;
        if row.attr.kind == FileKind::Directory && row.attr.size > 0 {
            return Err(EarlyExit::errno(Rank::NotEmpty, Errno::NotEmpty));
        }
        if row.attr.is_protected() {
            return Err(EarlyExit::errno(Rank::NotEmpty, Errno::Busy));
        }
        if row.attr.nlink == 0 {
            return Err(EarlyExit::errno(Rank::Gone, Errno::NotFound));
        }
        Ok(row.attr)
    }

    /// Does this group's part of an unlink or rmdir. `holder` is `session` if that still has the target open.
    pub(crate) fn apply_remove(
        &mut self,
        parent: NodeRef,
        name: &[u8],
        target: NodeRef,
        session: SessionId,
        holder: Option<SessionId>,
        agreement: &Agreement,
    ) -> Result<Option<Done>, Error> {
        let Some(mut attr) = agreement.facts.node(target.ino).cloned() else {
            return Ok(None);
        };
        unlinked(&mut attr, self.touch(agreement.time));
        if parent.home == self.group {
            let links = -i32::from(target.kind == FileKind::Directory);
            self.remove_entry(parent.ino, name, links, agreement.time)?;
        }
        if target.home == self.group {
            self.put_unlinked(&attr, session, holder)?;
        }
        Ok(Some(Done::Removed {
            attr: Box::new(attr),
            directories: Vec::new(),
        }))
    }

    /// Writes an inode that has just lost a name, and orphans it if that was the last.
    pub(super) fn put_unlinked(
        &mut self,
        attr: &Attr,
        session: SessionId,
        holder: Option<SessionId>,
    ) -> Result<(), Error> {
        let mut row = self.owned_inode(attr.ino)?;
        row.attr = keep_allocated(&row.attr, attr);
        if attr.nlink > 0 {
            return self.put_inode(&row);
        }
        self.orphan(row, session, holder)
    }
}

/// The verdict's attributes with the current `allocated`, which deferred deletes may have lowered since the
/// contribution.
fn keep_allocated(now: &Attr, verdict: &Attr) -> Attr {
    Attr {
        allocated: now.allocated,
        ..verdict.clone()
    }
}

/// Updates the attributes of an inode that loses a name. A directory has only one.
pub(super) fn unlinked(attr: &mut Attr, touch: Touch) {
    attr.nlink = if attr.kind == FileKind::Directory {
        0
    } else {
        attr.nlink.saturating_sub(1)
    };
    touch.changed(attr);
}
