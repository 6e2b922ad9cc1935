//! chmod(2), chown(2), truncate(2), utimensat(2).

use super::content::FileEdit;
use super::imports::refuse_displaced;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::DeferredDelete;
use crate::wire::contribution::Rank;
use crate::wire::op::{SetAttr, SetTime};
use crate::wire::outcome::{Done, Errno};
use crate::wire::types::{Attr, FileKind, InodeId, NodeRef, TimeNs};
use crate::wire::values::InodeRow;

impl Namespace<'_> {
    pub(crate) fn set_attr(&mut self, now: TimeNs, node: NodeRef, set: &SetAttr) -> OpResult<Done> {
        let mut row = self.subject(node)?;
        if *set == SetAttr::default() {
            return Ok(Done::node(row.attr));
        }
        if let Some(size) = set.size {
            require_file(&row)?;
            refuse_displaced(&row.attr)?;
            row = self.truncate(row, size)?;
            self.touch(now).modified(&mut row);
        }
        if row.attr.kind == FileKind::File && (set.size.is_some() || set.uid.is_some() || set.gid.is_some()) {
            self.drop_capabilities(&mut row)?;
        }
        let attr = &mut row.attr;
        if set.kill_privileges {
            kill_privileges(attr);
        }
        attr.mode = set.mode.map_or(attr.mode, |mode| mode & 0o7777);
        attr.uid = set.uid.unwrap_or(attr.uid);
        attr.gid = set.gid.unwrap_or(attr.gid);
        if let Some((time, is_next)) = set.atime.map(|time| chosen(time, now)) {
            attr.set_accessed(time, is_next);
        }
        if let Some((time, is_next)) = set.mtime.map(|time| chosen(time, now)) {
            attr.set_modified(time, is_next);
        }
        self.touch(now).changed(attr);
        if set.mtime.is_some() {
            // This records when the mtime was set, whatever its value, so that an older update cannot replace it.
            row.modified = now;
        }
        if set.mode.is_some() {
            // An access ACL must agree with the new mode.
            self.follow_mode(&row.attr)?;
        }
        self.put_inode(&row)?;
        Ok(Done::node(row.attr))
    }

    /// Updates the `atime` of the files that have not been modified since they were read. `files` has each inode with
    /// the `mtime` that its reader saw. Files that the sender may not change are skipped.
    pub(crate) fn accessed(&mut self, now: TimeNs, files: &[(InodeId, TimeNs)]) -> OpResult<Done> {
        for (ino, modified) in files {
            // `false` selects the full check: the change is not only one of names or locks.
            if let Some(mut row) = self
                .inode(*ino)?
                .filter(|row| row.attr.mtime == *modified && self.check_change_of(&row.attr, false).is_ok())
            {
                // `false`: the time is not in the next era (see `chosen`).
                row.attr.set_accessed(now, false);
                self.put_inode(&row)?;
            }
        }
        Ok(Done::Nothing)
    }

    /// Sets the file's size. One update removes at most `step_rows` extents, so that it cannot hold up the log. Later
    /// log entries delete the rest.
    fn truncate(&mut self, row: InodeRow, size: u64) -> OpResult<InodeRow> {
        let before = row.attr.size;
        let (ino, limit) = (row.attr.ino, self.step_rows);
        if size > before {
            // The file must not grow over extents that an earlier truncation has not deleted yet.
            self.check_cut(&row, size)?;
        }
        let detaches = size != before && size > 0 && self.is_unchanged_import(&row)?;
        let mut edit = FileEdit::new(self, row);
        // This also frees space that was preallocated beyond the end.
        let taken = edit.clear_some(size, u64::MAX, limit)?;
        let mut row = edit.finish()?;
        if taken == limit {
            self.defer_delete(ino, &DeferredDelete::Content { from: size })?;
        } else {
            self.end_deferred(ino)?;
        }
        row.attr.size = size;
        row.attr.data_version += u64::from(size != before);
        // This follows the cut, so that only what is left of an imported object is fetched.
        if detaches {
            self.detach(&mut row.attr)?;
        }
        Ok(row)
    }
}

/// The time to store, and whether it is in the *next era*. A `TimeNs` ends in the year 2262, so a later time is stored
/// 2^64 ns too early, together with this flag.
fn chosen(time: SetTime, now: TimeNs) -> (TimeNs, bool) {
    match time {
        SetTime::Now => (now, false),
        SetTime::At(time) => (time, false),
        SetTime::Next(time) => (time, true),
    }
}

/// Refuses anything but a regular file.
pub(super) fn require_file(row: &InodeRow) -> OpResult<()> {
    match row.attr.kind {
        FileKind::File => Ok(()),
        FileKind::Directory => Err(EarlyExit::errno(Rank::Kind, Errno::IsDirectory)),
        FileKind::Symlink | FileKind::Fifo | FileKind::CharDevice | FileKind::BlockDevice | FileKind::Socket => {
            Err(EarlyExit::errno(Rank::Kind, Errno::Invalid))
        }
    }
}

/// Clears the set-user-id and set-group-id bits after a change of content or owner. They stay where they mean something
/// else: on directories, and set-group-id without group execute.
pub(super) fn kill_privileges(attr: &mut Attr) {
    if attr.kind == FileKind::Directory {
        return;
    }
    attr.mode &= !0o4000;
    if attr.mode & 0o0010 != 0 {
        attr.mode &= !0o2000;
    }
}
