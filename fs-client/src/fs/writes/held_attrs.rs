//! The attributes of a new file that is still open are committed together with its data. `cp -a` and `tar` set times,
//! owner and mode just before they close a file, and would otherwise wait for the group four or five times.
//!
//! Such a change is *held*: the mount answers it at once, shows it in the file's attributes, and sends it with the
//! flush.

use std::sync::atomic::Ordering;

use metadata::wire::acl;
use metadata::wire::op::{Change, FsOp, SetAttr, SetTime};
use metadata::wire::types::{Attr, NodeRef};

use super::Writes;
use super::state::Delivery;
use crate::fs::file::OpenFile;

const SET_ID: u16 = 0o6000;

impl Writes<'_> {
    /// Holds a change until the file's first flush, if that is harmless, and returns the attributes as changed. `None`
    /// if the caller must send the change now.
    pub(in crate::fs) fn hold_attrs(self, node: NodeRef, set: &SetAttr) -> Option<Attr> {
        if !self.state.drafts.are_enabled() || self.fs.is_linearizable() {
            return None;
        }
        let file = self
            .fs
            .table
            .file(node.ino)
            .filter(|file| file.is_new.load(Ordering::Relaxed))?;
        let mut attr = Attr::clone(&*self.fs.volume.cache().attr_hint(node.home, node.ino)?);
        let is_held = self.with_state(&file, |state| {
            let mut before = attr.clone();
            state.show(&mut before);
            let is_held = may_wait(&before, set) && state.try_hold(set, self.fs.limits.changes_max);
            state.show(&mut attr);
            is_held
        });
        is_held.then_some(attr)
    }

    /// As [`Writes::hold_attrs`] for an access list that says no more than a mode, which is how `cp` sets the mode.
    pub(in crate::fs) fn hold_acl(self, node: NodeRef, name: &[u8], value: &[u8]) -> bool {
        let Some(bits) = acl::as_mode(value).filter(|_| name == acl::ACCESS) else {
            return false;
        };
        let Some(attr) = self.fs.volume.cache().attr_hint(node.home, node.ino) else {
            return false;
        };
        let mode = Some(self.fs.attrs().show(&attr).mode & !0o777 | bits);
        self.hold_attrs(
            node,
            &SetAttr {
                mode,
                ..SetAttr::default()
            },
        )
        .is_some()
    }

    /// The update that commits these changes of a flush, together with the file's held attributes.
    pub(super) fn write_op(
        self,
        file: &OpenFile,
        node: NodeRef,
        changes: Vec<Change>,
        &Delivery {
            at, kill_privileges, ..
        }: &Delivery,
    ) -> FsOp {
        if let Some(held) = self.with_state(file, |state| state.held().cloned()) {
            let set = SetAttr {
                kill_privileges: kill_privileges || held.kill_privileges,
                ..held
            };
            return FsOp::WriteAndSet { node, at, changes, set };
        }
        FsOp::Write {
            node,
            at,
            changes,
            size_min: 0,
            mtime: None,
            kill_privileges,
        }
    }

    /// True if the file has a held change.
    pub fn holds_attrs(self, file: &OpenFile) -> bool {
        self.with_state(file, |state| state.held().is_some())
    }
}

/// True if the change may be held. A change that takes a right from others may not: they could open the file meanwhile,
/// and read what is written later. Nor may one whose result depends on the time or the order of execution.
fn may_wait(before: &Attr, set: &SetAttr) -> bool {
    let mode = set.mode.unwrap_or(before.mode);
    let takes_bits = before.mode & 0o077 & !mode != 0;
    // Another group changes nobody's rights if the group's bits equal those of others.
    let is_group_special = (before.mode >> 3) & 0o7 != before.mode & 0o7;
    let takes_group = is_group_special && set.gid.is_some_and(|gid| gid != before.gid);
    let takes_owner = before.uid != 0 && set.uid.is_some_and(|uid| uid != before.uid);
    let are_times_given = [set.atime, set.mtime]
        .into_iter()
        .flatten()
        .all(|time| matches!(time, SetTime::At(_)));
    let is_plain = set.size.is_none() && (mode | before.mode) & SET_ID == 0 && before.xattrs == 0;
    is_plain && are_times_given && !takes_bits && !takes_group && !takes_owner
}

/// Applies held changes to committed attributes.
pub(super) fn show_held(held: &SetAttr, attr: &mut Attr) {
    attr.mode = held.mode.unwrap_or(attr.mode);
    attr.uid = held.uid.unwrap_or(attr.uid);
    attr.gid = held.gid.unwrap_or(attr.gid);
    for (time, shown) in [(held.atime, &mut attr.atime), (held.mtime, &mut attr.mtime)] {
        if let Some(SetTime::At(time)) = time {
            *shown = time;
        }
    }
}

#[cfg(test)]
mod tests;
