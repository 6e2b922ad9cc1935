//! Revalidating a name while its group is unreachable.
//!
//! If a lookup fails, the kernel drops the name: it detaches all mounts on or below it, and processes that work there
//! lose their path. So the reply repeats the entry that the kernel has, without a TTL. The kernel asks for the
//! attributes before it uses the entry, and that request fails with the right error.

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
        if let Some((ino, number)) = self.aliases.again(self.parent.0, &self.name) {
            table.remember_again(ino);
            let node = table.directory(ino);
            let known = cache.attr_hint(node.home, ino);
            let shown =
                known.map_or_else(|| file_attr(&self.fs, &Attr::blank(node)), |known| file_attr(&self.fs, &known));
            return Some(FileAttr { ino: INodeNo(number), ..shown });
        }
        let dir = self.aliases.inode(self.parent.0);
        let known = cache.dirent_hint(table.home(dir), dir, &self.name)?;
        // A directory that the kernel has here was found above. A file's size must not be made up: its cached pages
        // depend on it.
        let attr = cache.attr_hint(known.home, known.ino).filter(|attr| attr.kind != FileKind::Directory)?;
        table.remember_again(known.ino).then(|| file_attr(&self.fs, &self.fs.attrs().show(&attr)))
    }
}
