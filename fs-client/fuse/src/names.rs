//! Requests that look up, create, remove or rename directory entries.
//!
//! The kernel caches a name for the TTL of its reply, a *lease*. If the name changes elsewhere, the mount tells the
//! kernel to expire it (`name_leases.rs`). An expiry needs the kernel's lock on the directory, which the kernel may
//! hold until a request there is answered. So each request takes an `EntryReplier`, which puts off expiries in the
//! directory until the reply. After a removal or a rename through this mount, the kernel updates its cache itself, and
//! the mount only updates its record of the leases.
//!
//! A directory that has changed recently gets shorter leases. But adding a name, or removing a file, leaves the names
//! of its subdirectories valid. Such requests call `note_own_change`, so that the leases on these names stay longer.
//!
//! The kernel names inodes by number. That is the inode's own number, except that a directory which has moved may have
//! an *alias*, a second number. `self.ino(number)` resolves an alias; it is short for `aliases.inode(number.0)`.
//!
//! A *border* is the edge of a tree that is set up to outlive any region. Renames and links across it fail with
//! `EXDEV`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fs_client::Errno;
use fs_client::fs::{CreateOutcome, NewEntry};
use fuser::{INodeNo, ReplyEmpty, ReplyEntry, Request};
use metadata::wire::op::RenameMode;
use metadata::wire::types::InodeId;

use crate::answers::{forget, reply_empty};
use crate::convert::name as to_name;
use crate::{FuseFilesystem, errno};

/// A name in a directory, as the kernel gives it.
#[derive(Clone, Copy)]
pub(super) struct KernelName<'a> {
    pub parent: INodeNo,
    pub name: &'a OsStr,
}

impl FuseFilesystem {
    pub(super) fn look_up(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        // The kernel sends these names only to resolve a file handle, as for an NFS server.
        if matches!(name.as_bytes(), b"." | b"..") {
            return self.find_by_handle(req, parent, name.as_bytes() == b"..", reply);
        }
        let (dir, name) = (self.ino(parent), to_name(name));
        let replier = self.entry_replier(req, parent, &name);
        // Reply at once from the cache only if the mount is *settled*: the kernel caches nothing that still has to be
        // invalidated, and so might contradict the reply.
        if let Some(found) = self.fs.names().lookup_cached(dir, &name)
            && self.is_settled()
        {
            // Only a missing name that is known from the cache may be cached as missing by the kernel, too.
            let from_cache = true;
            return replier.reply_found(found, from_cache, reply);
        }
        let fs = self.fs.clone();
        let work = async move {
            fs.names().prefetch_for_lookup(dir, &name).await;
            fs.names().lookup(fs.table().directory(dir), &name).await
        };
        let from_cache = false;
        self.answer_to(req, work, move |found| replier.reply_found(found, from_cache, reply));
    }

    /// The kernel drops `nlookup` of its references to an inode.
    pub(super) fn forget_inode(&self, ino: INodeNo, nlookup: u64) {
        if ino.0 != InodeId::ROOT.0 {
            forget(&self.fs, &self.aliases, &self.caches, ino.0, nlookup);
        }
    }

    /// mknod(2), mkdir(2) or symlink(2).
    pub(super) fn make(&self, req: &Request, parent: INodeNo, name: &OsStr, entry: NewEntry, reply: ReplyEntry) {
        self.note_own_change(parent);
        let (fs, dir, name) = (self.fs.clone(), self.ino(parent), to_name(name));
        let replier = self.entry_replier(req, parent, &name);
        let work = async move {
            match fs.names().create(fs.table().directory(dir), &name, &entry).await? {
                CreateOutcome::New(attr) => Ok(attr),
                CreateOutcome::Taken(_) => Err(Errno::EEXIST),
            }
        };
        self.answer_to(req, work, move |made| match made {
            Ok(attr) => replier.reply_new(&attr, reply),
            Err(error) => reply.error(errno(error)),
        });
    }

    pub(super) fn remove(&self, req: &Request, parent: INodeNo, name: &OsStr, directory: bool, reply: ReplyEmpty) {
        // rmdir(2), like a rename, may end the name of a subdirectory, so it must shorten the leases on such names.
        if !directory {
            self.note_own_change(parent);
        }

        let (fs, dir, name) = (self.fs.clone(), self.ino(parent), to_name(name));
        let entry = self.entry_replier(req, parent, &name);
        let removing = self.link_counts.begin_removal(&fs, dir, &name, req.pid());
        let work = async move { fs.names().remove(fs.table().directory(dir), &name, directory).await };
        self.answer_to(req, work, move |removed| {
            if removed.is_ok() {
                entry.caches.name_removed(entry.place(), entry.asker);
            }
            reply_empty(removed, reply);
            drop(removing);
        });
    }

    pub(super) fn rename_entry(
        &self,
        req: &Request,
        from: KernelName<'_>,
        to: KernelName<'_>,
        mode: RenameMode,
        reply: ReplyEmpty,
    ) {
        let (parent, newparent) = (from.parent, to.parent);
        let (fs, aliases, name, newname) = (
            self.fs.clone(),
            self.aliases.clone(),
            to_name(from.name),
            to_name(to.name),
        );
        let (old, new) = (
            self.entry_replier(req, parent, &name),
            self.entry_replier(req, newparent, &newname),
        );
        // A rename removes the name of a file that it replaces.
        let removing = self
            .link_counts
            .begin_removal(&fs, self.ino(newparent), &newname, req.pid());
        let work = async move {
            let from = (fs.table().directory(aliases.inode(parent.0)), &name);
            let to = (fs.table().directory(aliases.inode(newparent.0)), &newname);
            fs.names().check_border(from.0, to.0).await?;
            fs.names().rename(from, to, mode).await?;
            aliases.renamed((parent.0, &name), (newparent.0, &newname), mode == RenameMode::Exchange);
            Ok(())
        };
        self.answer_to(req, work, move |renamed| {
            if renamed.is_ok() {
                old.caches
                    .name_renamed(old.place(), new.place(), mode == RenameMode::Exchange, old.asker);
            }
            reply_empty(renamed, reply);
            drop(removing);
        });
    }

    pub(super) fn link_inode(
        &self,
        req: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        self.note_own_change(newparent);
        let (fs, dir, name) = (self.fs.clone(), self.ino(newparent), to_name(newname));
        let replier = self.entry_replier(req, newparent, &name);
        let pages = self.pages.clone();
        // A directory cannot be linked, so this number is no alias.
        let file = InodeId(ino.0);
        let work = async move {
            // A file without a name is flushed first, so that it appears with all its data.
            fs.names().complete_nameless(file).await?;
            let node = fs.writes().settled_node(file).await?;
            fs.names().check_link_border(node, fs.table().directory(dir)).await?;
            let attr = fs.names().link(node, fs.table().directory(dir), &name).await?;
            // The reply tells the kernel the file's size, which may have grown elsewhere. The zeros with which the
            // kernel has padded the old last page must be gone by then, or a reader would take them for data.
            pages.prepare_size(&fs, attr.ino, attr.size).await;
            Ok(attr)
        };
        self.answer_to(req, work, move |linked| match linked {
            Ok(attr) => replier.reply_new(&attr, reply),
            Err(error) => reply.error(errno(error)),
        });
    }
}
