//! The mount: serves the kernel's FUSE requests from `fs-client`. `calls` has the callbacks.
//!
//! A request that memory can answer is answered on the thread that received it; all others become tokio tasks.
//! `kernel_cache` and `pages` keep the kernel's caches coherent. The kernel itself drops a file's pages when its
//! size or mtime has changed, which it checks before each read.

mod answers;
mod attrs;
mod calls;
mod closing;
mod control;
mod convert;
mod counts;
mod credentials;
mod device;
mod directory_aliases;
mod dirs;
mod handles;
mod interrupts;
mod kernel_cache;
mod locks;
mod mount;
pub mod mounts;
mod name_leases;
mod nameless;
mod names;
mod newest;
mod notify;
mod opening;
mod options;
mod pages;
mod pruning;
mod read_ahead;
mod reading;
mod signals;
mod timing;
mod unanswered;
mod writing;

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fs_client::Errno;
use fs_client::fs::file::{ErrorRecipient, OpenFile};
use fs_client::fs::{Directory, Fs};
use fuser::{FileHandle, INodeNo, InitFlags, KernelConfig, MountOption, Request, Session, SessionACL};
use metadata::types::InodeId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tracing::span::EnteredSpan;

use counts::{Counts, RequestKind};
use device::Device;
use directory_aliases::DirectoryAliases;
use interrupts::Interrupts;
use kernel_cache::KernelCaches;
use name_leases::NameLeases;
use notify::notify_of_changes;
use opening::OpenHandle;
use pages::Pages;
use read_ahead::raise_read_ahead;
use timing::Requests;

pub use control::{CommitReport, Control};
pub use mount::{Mount, Observer, check_mountpoint, unmount};
pub use newest::{CLOCK_ATTRIBUTE, SYNC_ATTRIBUTE};
pub use options::{KernelCache, MountOptions};

/// Largest read or write in one request; the kernel's own limit unless raised by `fs.fuse.max_pages_limit`.
const REQUEST_BYTES_MAX: u32 = 1 << 20;

/// Background requests, such as read-ahead, that the kernel may have pending. Those for a region that is cut off stay
/// for long, and must leave room for others.
const BACKGROUND_MAX: u16 = 4096;

/// Serves the kernel's requests from an [`Fs`].
struct FuseFilesystem {
    fs: Arc<Fs>,
    runtime: Handle,
    aliases: Arc<DirectoryAliases>,
    caches: Arc<KernelCaches>,
    pages: Arc<Pages>,
    counts: Arc<Counts>,
    requests: Arc<Requests>,
    interrupts: Arc<Interrupts>,
    dirs: Arc<Mutex<HashMap<u64, Arc<Directory>>>>,
    next_handle: Arc<AtomicU64>,
    /// Requested capabilities that the kernel lacks.
    missing: Arc<Mutex<InitFlags>>,
    /// As [`MountOptions::synchronous`].
    is_synchronous: bool,
}

/// A running session with the kernel.
#[derive(Debug)]
struct FuseSession {
    /// True once the kernel has ended the session.
    pub ended: tokio::sync::watch::Receiver<bool>,
    /// Sends invalidations to the kernel.
    pub notifier: fuser::Notifier,
    /// Invalidates the cached pages of open files.
    pub pages: Arc<Pages>,
    /// Limitations of this kernel, for the user.
    pub warnings: Vec<String>,
    /// The durations of the kernel's requests.
    pub requests: Arc<Requests>,
    /// The kernel's requests so far, by kind.
    #[cfg(test)]
    pub counts: Arc<Counts>,
}

impl FuseFilesystem {
    fn new(fs: Arc<Fs>, runtime: Handle, options: &MountOptions) -> FuseFilesystem {
        // An answer from the kernel's cache is never linearizable.
        let kernel_cache = match options.kernel_cache {
            _ if fs.is_linearizable() => KernelCache::Off,
            // Close-to-open revalidates only those names whose lookups reach the mount.
            KernelCache::On | KernelCache::Names if fs.names().asks_at_open() => KernelCache::Attributes,
            kernel_cache => kernel_cache,
        };
        FuseFilesystem {
            caches: KernelCaches::new(kernel_cache, fs.cache().clone()),
            fs,
            pages: Pages::new(runtime.clone()),
            runtime,
            aliases: Arc::default(),
            counts: Arc::new(counts::counts()),
            requests: Arc::default(),
            interrupts: Arc::default(),
            dirs: Arc::default(),
            next_handle: Arc::new(AtomicU64::new(OpenHandle::STEP)),
            missing: Arc::new(Mutex::new(InitFlags::empty())),
            is_synchronous: options.synchronous,
        }
    }

    /// True if a reply computed before this call may be sent: the kernel caches nothing that contradicts it.
    fn is_settled(&self) -> bool {
        self.pages.are_settled() && self.caches.is_settled()
    }

    /// A new handle, with a number greater than all earlier ones.
    fn next_handle(&self, flags: i32) -> OpenHandle {
        OpenHandle::new(self.next_handle.fetch_add(OpenHandle::STEP, Ordering::Relaxed), flags)
    }

    /// As [`Self::begin`], for a request about a name in a directory.
    fn begin_at(
        &self,
        kind: RequestKind,
        request: &Request,
        dir: INodeNo,
        name: &OsStr,
    ) -> (EnteredSpan, timing::Current) {
        let begun = self.begin(kind, request, dir);
        timing::note_name(name);
        begun
    }

    /// Counts and times a request, and enters its span.
    fn begin(&self, kind: RequestKind, request: &Request, ino: INodeNo) -> (EnteredSpan, timing::Current) {
        self.counts.add(kind);
        if kind.is_awaited() {
            self.caches.heard_from(request.pid());
        }
        let span = tracing::debug_span!("fuse", request = request.request_id().0, op = kind.name(), ino = ino.0);
        (span.entered(), self.time(kind, request, || self.ino(ino)))
    }

    fn file(&self, ino: INodeNo) -> Result<Arc<OpenFile>, Errno> {
        self.fs.table().file(InodeId(ino.0)).ok_or(Errno::EBADF)
    }

    /// The kernel calls the mount's top 1, whichever directory that is. [`Device`] translates in the other direction.
    fn number(&self, sent: INodeNo) -> INodeNo {
        if sent == INodeNo::ROOT { INodeNo(self.fs.table().top().0) } else { sent }
    }

    /// The inode behind the kernel's number of what may be a directory.
    fn ino(&self, number: INodeNo) -> InodeId {
        self.aliases.inode(number.0)
    }

    /// The handle as the recipient of write errors.
    fn recipient(&self, handle: FileHandle) -> ErrorRecipient {
        ErrorRecipient { handle: handle.0, next: self.next_handle.clone() }
    }

    fn open_dir(&self, ino: InodeId) -> u64 {
        let handle = self.next_handle(0).number;
        self.dirs.lock().insert(handle, Arc::new(Directory::new(ino)));
        handle
    }

    fn dir(&self, handle: u64) -> Option<Arc<Directory>> {
        self.dirs.lock().get(&handle).cloned()
    }
}

/// Negotiates capabilities. Returns those that the kernel lacks; the mount works without them.
///
/// `FUSE_ASYNC_DIO` must stay off. With it the kernel sends all pieces of one direct write at once, and nothing tells
/// which piece of an append is the first.
fn configure(config: &mut KernelConfig, has_locks: bool) -> InitFlags {
    let mut missing = InitFlags::empty();
    let wanted = [
        // Attributes are fetched before each read, and pages dropped when they have changed.
        InitFlags::FUSE_AUTO_INVAL_DATA,
        InitFlags::FUSE_PARALLEL_DIROPS,
        InitFlags::FUSE_DO_READDIRPLUS,
        InitFlags::FUSE_READDIRPLUS_AUTO,
        // A symlink's target never changes.
        InitFlags::FUSE_CACHE_SYMLINKS,
        // Handles for appending go past the page cache; programs may map their files nevertheless.
        InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
        // The kernel enforces ACLs, and leaves the umask to the mount, which knows a directory's default ACL.
        InitFlags::FUSE_POSIX_ACL,
        InitFlags::FUSE_DONT_MASK,
        // Set-id bits are dropped here, atomically with the write; this also spares a getxattr before each write.
        InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        // Inodes are found by their handles when the kernel has forgotten them: what an NFS server needs.
        InitFlags::FUSE_EXPORT_SUPPORT,
        // ID-mapped mounts, for containers. Requests then carry ids only if they create an inode.
        InitFlags::FUSE_ALLOW_IDMAP,
        // Single names can be expired, so the kernel may keep them.
        InitFlags::FUSE_HAS_EXPIRE_ONLY,
    ];
    // Without these the kernel keeps locks by itself.
    let locks = [InitFlags::FUSE_POSIX_LOCKS, InitFlags::FUSE_FLOCK_LOCKS];
    for flag in wanted.into_iter().chain(locks.into_iter().filter(|_| has_locks)) {
        if config.add_capabilities(flag).is_err() {
            tracing::info!(?flag, "the kernel lacks a FUSE capability; continuing without it");
            missing |= flag;
        }
    }
    let _ = config.set_max_write(REQUEST_BYTES_MAX);
    let _ = config.set_max_background(BACKGROUND_MAX);
    missing
}

/// Warnings for the user about missing capabilities.
fn warnings(missing: InitFlags, fs: &Arc<Fs>) -> Vec<String> {
    let mut warnings = Vec::new();
    if fs.is_linearizable() && missing.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP) {
        warnings.push(
            "this kernel cannot map files (mmap) on a mount with consistency=linearizable: programs that use mmap, \
             such as Python, Java or SQLite, fail with ENODEV. Use Linux 6.6 or newer"
                .to_owned(),
        );
    }
    warnings
}

/// How the kernel is reached.
#[derive(Debug)]
enum Target {
    /// An opened device that is mounted already.
    Device(OwnedFd),
    /// Not mounted yet: the setuid helper `fusermount3` does it.
    Helper(PathBuf),
}

/// Starts threads that serve the kernel until the unmount.
fn serve(fs: Arc<Fs>, runtime: Handle, target: Target, options: &MountOptions) -> std::io::Result<FuseSession> {
    let mut config = fuser::Config::default();
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(options.threads.max(1));
    config.clone_fd = true;
    let filesystem = FuseFilesystem::new(fs.clone(), runtime.clone(), options);
    let (missing, requests) = (filesystem.missing.clone(), filesystem.requests.clone());
    let (caches, pages, counts) = (filesystem.caches.clone(), filesystem.pages.clone(), filesystem.counts.clone());
    let session = match target {
        Target::Device(device) => {
            // Must match the options with which the device was mounted.
            config.mount_options = vec![MountOption::DefaultPermissions];
            Session::from_fd(filesystem, device, config.acl, config)?
        }
        Target::Helper(mountpoint) => {
            config.mount_options = helper_options(options);
            Session::new(filesystem, mountpoint, &config)?
        }
    };
    let warnings = warnings(*missing.lock(), &fs);
    let top = fs.table().top();
    pruning::start(&fs, Device::of(&session, top)?, options.inode_bytes_max)?;
    drop(fs);
    let notifier = session.notifier();
    if !missing.lock().contains(InitFlags::FUSE_HAS_EXPIRE_ONLY) {
        caches.start_names(NameLeases::new(Device::of(&session, top)?, runtime));
    }
    caches.start(Device::of(&session, top)?)?;
    let (over, ended) = tokio::sync::watch::channel(false);
    #[cfg(test)]
    let counted = counts.clone();
    std::thread::Builder::new().name("fuse".into()).spawn(move || {
        if let Err(error) = session.run() {
            tracing::warn!(%error, "the FUSE session has failed; remount the file system");
        }
        caches.stop();
        tracing::info!(requests = %counts, "the FUSE session has ended");
        over.send_replace(true);
    })?;
    Ok(FuseSession {
        ended,
        notifier,
        pages,
        warnings,
        requests,
        #[cfg(test)]
        counts: counted,
    })
}

fn helper_options(options: &MountOptions) -> Vec<MountOption> {
    let either = |yes, on, off| if yes { on } else { off };
    vec![
        MountOption::FSName(options.source.clone()),
        MountOption::Subtype("globalfs".into()),
        MountOption::DefaultPermissions,
        either(options.read_only, MountOption::RO, MountOption::RW),
        either(options.exec, MountOption::Exec, MountOption::NoExec),
    ]
}

fn errno(errno: Errno) -> fuser::Errno {
    timing::note_errno(errno);
    fuser::Errno::from_i32(errno.0)
}

#[cfg(test)]
mod tests;
