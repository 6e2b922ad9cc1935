//! Requests on open directories.
//!
//! The kernel may hold a directory's lock during a request, and the mount's expiry of a cached name needs that lock. So
//! a listing or a sync keeps a `request` guard, which holds back expiries in the directory (`name_leases.rs`).
//!
//! A listing with attributes also acts as a lookup of each entry. It counts the kernel's reference to the inode, and
//! may grant *leases*: TTLs within which the kernel uses the name and the attributes without asking.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fs_client::Errno;
use fs_client::handover::Record;
use fuser::{
    FileAttr, FileHandle, FopenFlags, INodeNo, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyOpen, Request,
};
use metadata::wire::types::FileKind;

use crate::answers::{FoundEntry, GENERATION, NO_TTL, forget, reply_empty};
use crate::convert::{file_attr, file_type};
use crate::name_leases::Place;
use crate::{FuseFilesystem, errno};

impl FuseFilesystem {
    pub(super) fn open_directory(&self, req: &Request, ino: INodeNo, reply: ReplyOpen) {
        let node = self.fs.table().directory(self.ino(ino));
        if self.fs.names().asks_at_open() {
            return self.open_newest_dir(req, node, reply);
        }
        self.fs.table().open(node.ino, FileKind::Directory, node.home);
        let handle = self
            .handles
            .add_directory(node.ino, FileHandle(self.next_handle(0).number));
        let give = move |()| reply.opened(handle, FopenFlags::empty());
        if self.caches.is_settled() {
            give(())
        } else {
            self.answer(async {}, give)
        }
    }

    pub(super) fn list(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let Some(dir) = self.handles.directory(fh) else {
            return reply.error(errno(Errno::EBADF));
        };
        let (fs, request) = (self.fs.clone(), self.caches.begin_request(ino.0, None));
        let work = async move {
            let _request = request;
            fs.names().read_dir(&dir, offset, false).await
        };
        self.answer_to(req, work, move |listed| match listed {
            Ok(entries) => {
                for entry in entries {
                    let name = OsStr::from_bytes(&entry.name);
                    // `add` returns true if the reply is full.
                    if reply.add(INodeNo(entry.ino.0), entry.offset, file_type(entry.kind), name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(error) => reply.error(errno(error)),
        });
    }

    /// Each entry that fits into the reply counts as a lookup, except `.` and `..`.
    pub(super) fn list_with_attrs(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let Some(dir) = self.handles.directory(fh) else {
            return reply.error(errno(Errno::EBADF));
        };
        let (fs, aliases, pages) = (self.fs.clone(), self.aliases.clone(), self.pages.clone());
        let (asker, caches, thread) = (fs.clone(), self.caches.clone(), req.pid());
        let link_counts = self.link_counts.clone();
        let request = caches.begin_request(ino.0, Some(thread));
        self.answer_to(
            req,
            async move { asker.names().read_dir(&dir, offset, true).await },
            move |listed| {
                let (_request, dir) = (request, fs.table().directory(aliases.inode(ino.0)));
                let entries = match listed {
                    Ok(entries) => entries,
                    Err(error) => return reply.error(errno(error)),
                };
                for entry in entries {
                    let name = OsStr::from_bytes(&entry.name);
                    // The kernel uses nothing of `.` and `..` but their numbers.
                    let dot = entry.attr.is_none();
                    let attr = entry.attr.as_deref().cloned().unwrap_or_else(|| entry.placeholder());
                    // A directory that has moved gets a new number, an alias, because the kernel keeps one location for
                    // each.
                    let counts = !dot && attr.kind == FileKind::Directory;
                    let number = if counts {
                        aliases.show(attr.ino, ino.0, &entry.name)
                    } else {
                        entry.ino.0
                    };
                    let mut shown = FileAttr {
                        ino: INodeNo(number),
                        ..file_attr(&fs, &attr)
                    };
                    link_counts.allow_for_removal(&mut shown);
                    let (attr_ttl, name_ttl) = if dot {
                        (NO_TTL, NO_TTL)
                    } else {
                        // A listing does not wait for page invalidations. If the size needs one, the kernel must ignore it.
                        pages.withhold_size(&fs, &attr);
                        let was_known = fs.table().remember(&attr);
                        fs.table().note_name(attr.ino, dir.ino, &entry.name);

                        let place = Place {
                            number: ino.0,
                            dir,
                            name: &entry.name,
                        };
                        FoundEntry {
                            place,
                            attr: &attr,
                            shown: &shown,
                            was_known,
                        }
                        .lease(&fs, &caches, thread)
                    };

                    let is_full = reply.add_with_ttls(entry.offset, name, &attr_ttl, &name_ttl, &shown, GENERATION);
                    // The kernel does not get this entry, so take back the lookup that was counted for it.
                    if is_full {
                        if !dot {
                            forget(&fs, &aliases, &caches, number, 1);
                        }
                        break;
                    }
                }
                reply.ok();
            },
        );
    }

    pub(super) fn release_directory(&self, ino: INodeNo, fh: FileHandle) {
        if self.handles.remove(fh) {
            self.fs.close_handle(self.ino(ino));
        }
    }

    pub(super) fn sync_directory(&self, req: &Request, ino: INodeNo, fh: FileHandle, reply: ReplyEmpty) {
        if !self.fs.writes().needs_dir_sync(self.ino(ino)) {
            return reply.ok();
        }
        let (fs, dir, request) = (self.fs.clone(), self.ino(ino), self.begin_locked(ino));
        let work = async move {
            let _request = request;
            fs.writes().sync_dir_for(dir, fh.0).await
        };
        // Tells the mount's next process, after a crash, that this fsync had no reply.
        let syncing = self.fs.handover().record(Record::Syncing(dir));
        self.answer_to(req, work, move |synced| {
            reply_empty(synced, reply);
            drop(syncing);
        });
    }
}
