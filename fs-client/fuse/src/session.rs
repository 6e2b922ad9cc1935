//! Starts a FUSE session: the handshake, and the threads that serve the kernel.
//!
//! A mount can outlive its process. After a reload or a crash, a *successor* inherits `/dev/fuse` and the *handover
//! records*, which the previous process has kept in shared memory. The kernel does not repeat the handshake, and still
//! has the previous process's unanswered requests and cached entries. A successor deals with all three before it reads
//! its first request.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;

use fs_client::fs::Fs;
use fuser::{InitFlags, KernelConfig, MountOption, Session, SessionACL};
use metadata::wire::types::InodeId;
use tokio::runtime::Handle;

use crate::device::Device;
use crate::gate::Gate;
use crate::name_leases::{self, NameLeases};
use crate::notify::notify_of_changes;
use crate::pages::Pages;
use crate::takeover::{self, Inherited, Kernel};
use crate::timing::Requests;
use crate::{FuseFilesystem, MountOptions, REQUEST_BYTES_MAX, Reloads, linux, mounts, pruning};

/// Background requests, such as read-ahead, that the kernel may have pending. Those for a region that is cut off stay
/// for long, and must leave room for others.
const BACKGROUND_MAX: u16 = 4096;

/// Makes a mount behave as before Linux 6.9, so that tests reach that code on any kernel.
const NO_RESEND_VARIABLE: &str = "GLOBALFS_TEST_NO_RESEND";

/// A running session with the kernel.
#[derive(Debug)]
pub(crate) struct FuseSession {
    /// True once the kernel has ended the session.
    pub ended: tokio::sync::watch::Receiver<bool>,
    /// Pauses requests for a handover, and refuses changes when the mount ends.
    pub gate: Arc<Gate>,
    /// Invalidates the kernel's page cache.
    pub pages: Arc<Pages>,
    /// The requests to replace this process.
    pub reloads: Arc<Reloads>,
    /// What the kernel has offered in the handshake.
    pub kernel: Kernel,
    /// Limitations of this kernel, for the user.
    pub warnings: Vec<String>,
    /// The durations of the kernel's requests.
    pub requests: Arc<Requests>,
    /// The kernel's requests so far, by kind.
    #[cfg(all(test, feature = "system-tests"))]
    pub counts: Arc<crate::Counts>,
}

/// Negotiates capabilities. Returns those that the kernel lacks; the mount works without them.
///
/// A successor takes the result of this function for what its connection has negotiated, although another release may
/// have done that. So no capability that changes the layout of requests may be added here.
pub(crate) fn configure(config: &mut KernelConfig, has_locks: bool) -> InitFlags {
    // The kernel would send all pieces of one direct write at once, and nothing tells which piece of an append is the
    // first.
    config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
    // It lengthens the header of setxattr, which a successor would then misread on a connection without it.
    config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);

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
    let system = rustix::system::uname();
    let mut warnings = Vec::from_iter(linux::invalidation_warning(&system.release().to_string_lossy()));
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
pub(crate) enum Target {
    /// An opened device that is mounted already.
    Device(OwnedFd),
    /// Not mounted yet: the setuid helper `fusermount3` does it.
    Helper(PathBuf),
    /// Another process has done the handshake.
    Inherited(Inherited),
}

/// Starts threads that serve the kernel until the unmount. `store` gets the device before the first request is read,
/// when the records for a successor are complete.
pub(crate) fn serve(
    fs: &Arc<Fs>,
    runtime: Handle,
    target: Target,
    options: &MountOptions,
    store: impl FnOnce(BorrowedFd<'_>) -> io::Result<()>,
) -> io::Result<FuseSession> {
    let mut config = fuser::Config::default();
    config.acl = if options.allow_other {
        SessionACL::All
    } else {
        SessionACL::Owner
    };
    // The threads share one descriptor: only that on which a request was read can answer it, also in a successor.
    config.n_threads = Some(options.threads.max(1));
    // Must match the options with which the device was mounted.
    config.mount_options = vec![MountOption::DefaultPermissions];

    // The session takes ownership of `filesystem`, so the parts that are needed afterwards are cloned first.
    let filesystem = FuseFilesystem::new(fs.clone(), runtime.clone(), options);
    let (handshake, requests) = (filesystem.handshake.clone(), filesystem.requests.clone());
    let (caches, pages, counts) = (
        filesystem.caches.clone(),
        filesystem.pages.clone(),
        filesystem.counts.clone(),
    );
    let (gate, reloads, top, handover) = (
        filesystem.gate.clone(),
        filesystem.reloads.clone(),
        fs.table().top(),
        fs.handover(),
    );

    // Each arm runs a handshake, whose `init` callback fills `handshake`. A successor replays the recorded one.
    let (session, inherited) = match target {
        Target::Device(device) => (Session::from_fd(filesystem, device, config.acl, config)?, None),
        Target::Helper(mountpoint) => {
            config.mount_options = helper_options(options, top);
            (Session::new(filesystem, mountpoint, &config)?, None)
        }
        Target::Inherited(Inherited { device, ended }) => {
            let kernel = Kernel::inherited(handover)?;
            (kernel.resume(filesystem, &device, config)?, Some((kernel, ended)))
        }
    };

    // `missing` has the capabilities that the kernel lacks. Each call of `device` duplicates the session's descriptor.
    let ((mut kernel, missing), device) = (*handshake.lock(), || Device::of(&session, top));
    if !missing.contains(InitFlags::FUSE_HAS_EXPIRE_ONLY) {
        caches.start_names(NameLeases::new(device()?, runtime));
    }
    caches.start(device()?)?;
    pages.start(session.notifier());

    // A successor clears up after the previous process, which has sent no reply since the instant `ended`.
    if let Some((recorded, ended)) = inherited {
        // Only the record has `can_resend`, which is no part of the handshake.
        kernel = recorded;
        kernel.settle_requests(handover, &device()?);
        takeover::invalidate(fs, device()?, pages.clone())?;
        if caches.has_name_leases() {
            // Nothing records which names the kernel has cached, and no reply may contradict them. So wait until all of
            // the previous process's leases on names have ended.
            std::thread::sleep(name_leases::OUTLASTED_AFTER.saturating_sub(ended.elapsed()));
        }
    } else {
        // Probe whether the kernel supports resending.
        kernel.can_resend = std::env::var_os(NO_RESEND_VARIABLE).is_none() && device()?.resend().is_ok();
    }

    // In this order: `store` needs complete records, and the inherited records are needed until a successor would get
    // those of this process.
    kernel.record(handover);
    store(session.as_fd())?;
    handover.discard_inherited();

    pruning::start(fs, device()?, options.inode_bytes_max)?;
    notify_of_changes(fs, pages.clone())?;

    let (over, ended) = tokio::sync::watch::channel(false);
    let served = FuseSession {
        ended,
        gate,
        pages,
        reloads,
        kernel,
        warnings: warnings(missing, fs),
        requests,
        #[cfg(all(test, feature = "system-tests"))]
        counts: counts.clone(),
    };

    // No request is read before `session.run()`.
    std::thread::Builder::new().name("fuse".into()).spawn(move || {
        if let Err(error) = session.run() {
            tracing::warn!(%error, "the FUSE session has failed; remount the file system");
        }
        caches.stop();
        tracing::info!(requests = %counts, "the FUSE session has ended");
        over.send_replace(true);
    })?;
    Ok(served)
}

/// The options for `fusermount3`. `top` is the directory that is mounted.
fn helper_options(options: &MountOptions, top: InodeId) -> Vec<MountOption> {
    let either = |yes, on, off| if yes { on } else { off };
    vec![
        MountOption::FSName(options.source.clone()),
        MountOption::Subtype("globalfs".into()),
        MountOption::CUSTOM(mounts::read_option(top != InodeId::ROOT)),
        MountOption::DefaultPermissions,
        either(options.read_only, MountOption::RO, MountOption::RW),
        either(options.exec, MountOption::Exec, MountOption::NoExec),
    ]
}
