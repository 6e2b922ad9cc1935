//! Revalidating a name while its group is unreachable.
//!
//! If a lookup fails, the kernel drops the name: it detaches all mounts on or below it, and processes that work there
//! lose their path. So the reply repeats the entry that the kernel has, without a TTL. The kernel asks for the
//! attributes before it uses the entry, and that request fails with the right error.
//!
//! The kernel counts the repeated entry as a lookup, so the mount does too (`again`, `remember_again`). A *hint* is a
//! cached value that may be out of date.

use fs_client::Errno;
use fuser::{FileAttr, INodeNo};
use metadata::wire::types::{Attr, FileKind};

use crate::answers::EntryReplier;
use crate::convert::file_attr;

impl EntryReplier {
    /// The entry to repeat. `None` if the error is a real answer, or the kernel is not known to have the name.
    pub(super) fn unanswered(&self, error: Errno) -> Option<FileAttr> {
        if !matches!(error, Errno::ETIMEDOUT | Errno::EHOSTUNREACH | Errno::EIO) {
            return None;
        }
        let (cache, table) = (self.fs.cache(), self.fs.table());
        // `aliases` records where the kernel has each directory, and under which number. That number differs from the
        // inode's if the directory has turned up at a new location.
        if let Some((ino, number)) = self.aliases.again(self.parent.0, &self.name) {
            table.remember_again(ino);
            let node = table.directory(ino);
            let known = cache.attr_hint(node.home, ino);
            let shown = known.map_or_else(
                || file_attr(&self.fs, &Attr::blank(node)),
                |known| file_attr(&self.fs, &known),
            );
            return Some(FileAttr {
                ino: INodeNo(number),
                ..shown
            });
        }
        let dir = self.aliases.inode(self.parent.0);
        let known = cache.dirent_hint(table.home(dir), dir, &self.name)?;
        // If the kernel had a directory under this name, `aliases` would have found it. Unlike a directory, a file gets
        // no blank attributes: its cached pages depend on its size.
        let attr = cache
            .attr_hint(known.home, known.ino)
            .filter(|attr| attr.kind != FileKind::Directory)?;
        table
            .remember_again(known.ino)
            .then(|| file_attr(&self.fs, &self.fs.attrs().show(&attr)))
    }
}
