//! What the kernel is told of a name that it has while nobody can be asked what the name stands for now.
//!
//! For the kernel a lookup that fails is the end of the name: it takes off whatever is mounted on top of it or below, and who works there has no
//! path any more. So it is shown once more what it has, which it may not keep. Before it uses that it asks for the attributes, and fails with
//! the right error.

use fuser::{FileAttr, INodeNo};
use metadata::types::{Attr, FileKind};

use super::answers::EntryReplier;
use super::convert::file_attr;
use crate::errno::Errno;

impl EntryReplier {
    /// None if the answer stands, or the kernel does not have the name as far as is known.
    pub(super) fn unanswered(&self, error: Errno) -> Option<FileAttr> {
        if !matches!(error, Errno::ETIMEDOUT | Errno::EHOSTUNREACH | Errno::EIO) {
            return None;
        }
        let (cache, table) = (self.fs.volume.cache(), &self.fs.table);
        if let Some((ino, number)) = self.aliases.again(self.parent.0, &self.name) {
            table.remember_again(ino);
            let node = table.directory(ino);
            let known = cache.attr_hint(node.home, ino);
            let shown = known.map_or_else(|| file_attr(&Attr::blank(node)), |known| file_attr(&known));
            return Some(FileAttr { ino: INodeNo(number), ..shown });
        }
        let dir = self.aliases.inode(self.parent.0);
        let known = cache.dirent_hint(table.home(dir), dir, &self.name)?;
        // The kernel has a directory at its place, or nowhere. And the size of a file must not be made up: its pages hang on that.
        let attr = cache.attr_hint(known.home, known.ino).filter(|attr| attr.kind != FileKind::Directory)?;
        table.remember_again(known.ino).then(|| file_attr(&self.fs.show(&attr)))
    }
}
