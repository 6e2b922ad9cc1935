//! The mount: serves the kernel's FUSE requests from `fs-client`. `calls` has the callbacks.
//!
//! A request that memory can answer is answered on the thread that received it; all others become tokio tasks.
//! `kernel_cache` and `pages` keep the kernel's caches coherent. The kernel itself drops a file's pages when its
//! size or mtime has changed, which it checks before each read.
//!
//! Throughout the crate, an inode's *number* is the one by which the kernel knows it: a directory can have several
//! (`directory_aliases`). The mount's *top* is the directory of the volume that is mounted. A *successor* is the
//! process that continues the mount after a reload or a crash (`takeover`).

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
mod gate;
mod handles;
mod interrupts;
mod kernel_cache;
mod link_counts;
mod linux;
mod locks;
mod mount;
pub mod mounts;
mod name_leases;
mod nameless;
mod names;
mod newest;
mod notify;
mod open_handles;
mod opening;
mod options;
mod pages;
mod pruning;
mod read_ahead;
mod reading;
mod session;
mod signals;
mod takeover;
mod timing;
mod unanswered;
mod writing;

use std::ffi::OsStr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fs_client::Errno;
use fs_client::fs::Fs;
use fs_client::fs::file::{ErrorRecipient, OpenFile};
use fs_client::fs::losses::HANDLE_STEP;
use fuser::{FileHandle, INodeNo, InitFlags, Request};
use metadata::wire::types::InodeId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tracing::span::EnteredSpan;

use counts::{Counts, RequestKind};
use directory_aliases::DirectoryAliases;
use gate::{Gate, Passage};
use interrupts::Interrupts;
use kernel_cache::KernelCaches;
use link_counts::LinkCounts;
use open_handles::OpenHandles;
use opening::OpenHandle;
use pages::Pages;
use read_ahead::set_read_ahead;
use takeover::Kernel;
use timing::Requests;

pub use control::{CommitReport, Control, ProcessReport, Reloads};
pub use gate::Paused;
pub use linux::check_nosymfollow;
pub use mount::{Mount, Observer, check_mountpoint, unmount};
pub use newest::{CLOCK_ATTRIBUTE, SYNC_ATTRIBUTE};
pub use options::{KernelCache, MountOptions};
pub use takeover::Inherited;

/// Largest read or write in one request; the kernel's own limit unless raised by `fs.fuse.max_pages_limit`.
const REQUEST_BYTES_MAX: u32 = 1 << 20;

/// Serves the kernel's requests from an [`Fs`].
struct FuseFilesystem {
    fs: Arc<Fs>,
    runtime: Handle,
    /// The kernel's numbers for directories.
    aliases: Arc<DirectoryAliases>,
    /// The attributes and names that the kernel caches.
    caches: Arc<KernelCaches>,
    /// The invalidations of the kernel's page cache.
    pages: Arc<Pages>,
    link_counts: Arc<LinkCounts>,
    counts: Arc<Counts>,
    requests: Arc<Requests>,
    interrupts: Arc<Interrupts>,
    handles: Arc<OpenHandles>,
    /// Pauses requests for a handover, and refuses changes when the mount ends.
    gate: Arc<Gate>,
    reloads: Arc<Reloads>,
    /// What the kernel has offered, and the requested capabilities that it lacks.
    handshake: Arc<Mutex<(Kernel, InitFlags)>>,
    /// As [`MountOptions::synchronous`].
    is_synchronous: bool,
}

/// The guards that a callback holds until it returns. The `Passage` must be dropped last, because during a handover its
/// drop blocks the thread.
type Callback<'a> = (EnteredSpan, timing::Current, Option<Passage<'a>>);

impl FuseFilesystem {
    fn new(fs: Arc<Fs>, runtime: Handle, options: &MountOptions) -> FuseFilesystem {
        // An answer from the kernel's cache is never linearizable.
        let kernel_cache = match options.kernel_cache {
            _ if fs.is_linearizable() => KernelCache::Off,
            // Close-to-open revalidates only those names whose lookups reach the mount.
            KernelCache::On | KernelCache::Names if fs.names().asks_at_open() => KernelCache::Attributes,
            kernel_cache => kernel_cache,
        };
        let handover = fs.handover();
        FuseFilesystem {
            handles: Arc::new(OpenHandles::restore(&fs)),
            caches: KernelCaches::new(kernel_cache, fs.cache().clone()),
            fs,
            pages: Pages::new(runtime.clone()),
            runtime,
            aliases: Arc::new(DirectoryAliases::restore(handover)),
            link_counts: Arc::default(),
            counts: Arc::new(counts::counts()),
            requests: Arc::default(),
            interrupts: Arc::default(),
            gate: Arc::new(Gate::new(handover, options.threads.max(1))),
            reloads: Arc::default(),
            handshake: Arc::new(Mutex::new((Kernel::default(), InitFlags::empty()))),
            is_synchronous: options.synchronous,
        }
    }

    /// True if a reply computed before this call may be sent: the kernel caches nothing that contradicts it.
    fn is_settled(&self) -> bool {
        self.pages.are_settled() && self.caches.is_settled()
    }

    /// A new handle, with a number greater than all earlier ones.
    fn next_handle(&self, flags: i32) -> OpenHandle {
        OpenHandle::new(self.fs.next_handle().fetch_add(HANDLE_STEP, Ordering::Relaxed), flags)
    }

    /// As [`Self::begin`], for a request about a name in a directory.
    fn begin_at(&self, kind: RequestKind, request: &Request, dir: INodeNo, name: &OsStr) -> Callback<'_> {
        let begun = self.begin(kind, request, dir);
        timing::note_name(name);
        begun
    }

    /// Admits a request at the gate, counts and times it, and enters its span.
    fn begin(&self, kind: RequestKind, request: &Request, ino: INodeNo) -> Callback<'_> {
        let (pending, passage) = self.gate.admit(kind, request.request_id()).unzip();
        self.counts.add(kind);
        // A thread that waits for this request has applied all earlier replies, which invalidations may be waiting for.
        if kind.is_awaited() {
            self.caches.heard_from(request.pid());
            self.link_counts.heard_from(request.pid());
        }
        let span = tracing::debug_span!("fuse", request = request.request_id().0, op = kind.name(), ino = ino.0);
        (
            span.entered(),
            self.time(kind, request, pending, || self.ino(ino)),
            passage,
        )
    }

    fn file(&self, ino: INodeNo) -> Result<Arc<OpenFile>, Errno> {
        self.fs.table().file(InodeId(ino.0)).ok_or(Errno::EBADF)
    }

    /// The kernel calls the mount's top 1, whichever directory that is. [`Device`] translates in the other direction.
    fn number(&self, sent: INodeNo) -> INodeNo {
        if sent == INodeNo::ROOT {
            INodeNo(self.fs.table().top().0)
        } else {
            sent
        }
    }

    /// The inode behind the kernel's number of what may be a directory.
    fn ino(&self, number: INodeNo) -> InodeId {
        self.aliases.inode(number.0)
    }

    /// The handle as the recipient of write errors.
    fn recipient(&self, handle: FileHandle) -> ErrorRecipient {
        ErrorRecipient {
            handle: handle.0,
            next: self.fs.next_handle().clone(),
        }
    }
}

fn errno(errno: Errno) -> fuser::Errno {
    timing::note_errno(errno);
    fuser::Errno::from_i32(errno.0)
}

#[cfg(all(test, feature = "system-tests"))]
mod tests;
