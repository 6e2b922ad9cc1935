//! Lookup by file handle, for an NFS server or open_by_handle_at(2).
//!
//! A handle holds the number by which the kernel knew the inode. Normally that is the inode's own number, which is
//! permanent and the same on every mount. But a directory that has turned up at a new location gets an *alias*: a
//! second number, which only this mount can translate.
//!
//! If the kernel has forgotten the inode, it looks up `.` in it, and `..` to find a directory's parent. It sends these
//! names in no other case.

use fs_client::Errno;
use fuser::{INodeNo, ReplyEntry, Request};
use metadata::wire::types::{FileKind, InodeId};

use crate::answers::{GENERATION, NO_TTL};
use crate::convert::file_attr;
use crate::{FuseFilesystem, errno};

impl FuseFilesystem {
    /// Replies with the inode that has this number, or with its parent directory.
    pub(super) fn find_by_handle(&self, req: &Request, number: INodeNo, wants_parent: bool, reply: ReplyEntry) {
        // The inode behind the number, even if the kernel has forgotten it. `None` for an unknown alias.
        let known = self.aliases.kept_inode(number.0);
        // The handle may come from another file system.
        let Some(ino) = known.filter(|ino| self.fs.groups().contains(&ino.birth_group())) else {
            return reply.error(errno(Errno::ESTALE));
        };
        let fs = self.fs.clone();
        let work = async move {
            let gone = |error| if error == Errno::ENOENT { Errno::ESTALE } else { error };
            let mut attr = fs.attrs().attr(fs.node(ino)).await.map_err(gone)?;
            if wants_parent && ino != fs.table().top() {
                let parent = attr.parent.ok_or(Errno::ESTALE)?;
                attr = fs.attrs().attr(fs.table().directory(parent)).await.map_err(gone)?;
            }

            // An inode without a name is valid only while it is open on this mount.
            let is_held = attr.nlink > 0 || fs.table().is_open(attr.ino);
            // To the kernel, the number of the volume's root means the mount's top. So a mount of a subdirectory cannot
            // return the volume's root.
            if is_held && (attr.ino != InodeId::ROOT || attr.ino == fs.table().top()) {
                Ok(attr)
            } else {
                Err(Errno::ESTALE)
            }
        };
        let (fs, aliases, pages) = (self.fs.clone(), self.aliases.clone(), self.pages.clone());
        let link_counts = self.link_counts.clone();
        self.answer_to(req, work, move |found| match found {
            Ok(attr) => {
                // The reply gives the kernel a reference to the inode, which the mount must count.
                fs.table().remember(&attr);
                // Include this mount's unflushed writes, in the size for example.
                let shown = fs.attrs().show(&attr);
                // A new size could expose the zeros that pad the kernel's last cached page. This reply cannot wait
                // until they are gone, so in that case the kernel is made to ignore the attributes.
                pages.withhold_size(&fs, &shown);
                let mut shown = file_attr(&fs, &shown);
                link_counts.allow_for_removal(&mut shown);
                if attr.ino == fs.table().top() {
                    shown.ino = INodeNo::ROOT;
                } else if attr.kind == FileKind::Directory {
                    // The handle's directory keeps the handle's number. A parent gets the number that the kernel has
                    // for it already, or else its own.
                    let number_in_handle = (!wants_parent).then_some(number.0);
                    shown.ino = INodeNo(aliases.find(attr.ino, number_in_handle));
                }
                reply.entry(&NO_TTL, &shown, GENERATION);
            }
            Err(error) => reply.error(errno(error)),
        });
    }
}
