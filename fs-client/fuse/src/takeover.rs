//! Continues a FUSE connection that another process has served, after a reload or a crash.
//!
//! The kernel does not notice the change of process. So the new process replays the handshake from the previous one's
//! records, makes sure that each unanswered request is failed or sent again, and invalidates the attributes and pages
//! that the kernel has cached.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fs_client::fs::Fs;
use fs_client::handover::{Handover, Record};
use fuser::{Config, Filesystem, Session};
use metadata::wire::types::InodeId;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use crate::REQUEST_BYTES_MAX;
use crate::device::Device;
use crate::pages::Pages;

const FUSE_INIT: u32 = 26;
/// A request that was read and not yet recorded has an id this close to the latest one.
const UNRECORDED_SPAN: u64 = 1 << 16;
/// An invalidation that takes this long waits for a request, which only this process can answer.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The connection of a mount whose process has ended.
#[derive(Debug)]
pub struct Inherited {
    /// The opened `/dev/fuse`.
    pub device: OwnedFd,
    /// An instant after which the previous process has sent no reply.
    pub ended: Instant,
}

/// What the kernel has offered in the FUSE handshake, and whether it can resend requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Kernel {
    /// The minor version of the protocol, whose major version is 7.
    pub minor: u32,
    /// The bits of the kernel's `InitFlags`.
    pub capabilities: u64,
    /// The kernel can send all unanswered requests again (Linux 6.9 or newer).
    pub can_resend: bool,
}

impl Kernel {
    pub fn record(self, handover: Handover) {
        let Kernel {
            minor,
            capabilities,
            can_resend,
        } = self;
        handover.record_permanently(Record::Kernel {
            minor,
            capabilities,
            can_resend,
        });
    }

    pub fn inherited(handover: Handover) -> io::Result<Kernel> {
        let found = handover.inherited().find_map(|record| match record {
            Record::Kernel {
                minor,
                capabilities,
                can_resend,
            } => Some(Kernel {
                minor,
                capabilities,
                can_resend,
            }),
            _ => None,
        });
        found.ok_or_else(|| io::Error::other("the previous process has not recorded the FUSE handshake"))
    }

    /// The request with which this kernel has begun the handshake.
    fn init_request(self) -> Vec<u8> {
        // `fuse_in_header`, and `fuse_init_in` from the eleventh word on.
        let (mut init, flags) = ([0_u32; 26], self.capabilities);
        (init[0], init[1]) = (size_of_val(&init) as u32, FUSE_INIT);
        let extended = if flags >> 32 == 0 {
            0
        } else {
            fuser::InitFlags::FUSE_INIT_EXT.bits()
        };
        init[10..15].copy_from_slice(&[
            7,
            self.minor,
            REQUEST_BYTES_MAX,
            (flags | extended) as u32,
            (flags >> 32) as u32,
        ]);
        init.map(u32::to_ne_bytes).concat()
    }

    /// Starts a session on an inherited device. fuser starts a session only with a handshake, which the kernel does not
    /// repeat. So fuser gets a copy of the handshake through a socket, and the device then takes the socket's place.
    #[allow(unsafe_code)]
    pub fn resume<F: Filesystem>(self, filesystem: F, device: &OwnedFd, config: Config) -> io::Result<Session<F>> {
        let (kernel, socket) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        rustix::io::write(&kernel, &self.init_request())?;
        let session = Session::from_fd(filesystem, socket, config.acl, config)?;
        // SAFETY: both descriptors stay open and keep their owners, and no thread uses the session yet.
        if unsafe { libc::dup3(device.as_raw_fd(), session.as_fd().as_raw_fd(), libc::O_CLOEXEC) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(session)
    }

    /// Fails the unanswered requests that may have had an effect, and has the kernel send the others again if it can.
    pub fn settle_requests(self, handover: Handover, device: &Device) {
        for record in handover.inherited() {
            if let Record::Request { id, is_repeatable } = record
                && !(is_repeatable && self.can_resend)
            {
                device.fail(id);
            }
        }
        if self.can_resend {
            // This fails if the mount has ended meanwhile, and the session then ends too.
            let _ = device.resend();
            return;
        }

        // The previous process may have read requests without recording them, and their callers would wait for ever. So
        // fail every id near the latest recorded one. Odd ids are those of interrupts.
        let latest = handover.inherited_request();
        for id in (latest.saturating_sub(UNRECORDED_SPAN).max(2)..latest + UNRECORDED_SPAN).step_by(2) {
            device.fail(id);
        }
    }
}

/// Ends the previous process's leases on attributes. The pages of open files follow in the background.
pub(crate) fn invalidate(fs: &Arc<Fs>, device: Device, pages: Arc<Pages>) -> io::Result<()> {
    let numbers = fs.handover().inherited().filter_map(|record| match record {
        Record::Inode { node, .. } => Some(node.ino.0),
        // The kernel may know a directory by further numbers, each with attributes of its own.
        Record::Alias { number, ino, .. } if number != ino.0 => Some(number),
        _ => None,
    });
    let files = fs.table().files();
    let (progress, steps) = crossbeam_channel::bounded(1);
    std::thread::Builder::new()
        .name("fuse-takeover".into())
        .spawn(move || {
            // The kernel may have forgotten an inode, which is harmless.
            for (count, number) in [InodeId::ROOT.0].into_iter().chain(numbers).enumerate() {
                let _ = device.forget_attributes(number);
                if count.is_multiple_of(1024) {
                    let _ = progress.try_send(());
                }
            }
            drop(progress);
            for file in files {
                pages.outdated(&file, 0).invalidate_now();
            }
        })?;

    // Wait until the thread has done the attributes and drops `progress`, or until it stalls.
    while steps.recv_timeout(STALL_TIMEOUT).is_ok() {}
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use fuser::{InitFlags, KernelConfig, MountOption, Request, SessionACL};

    use super::*;
    use crate::session::configure;

    struct OnlyHandshake;

    impl Filesystem for OnlyHandshake {
        fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
            configure(config, true);
            Ok(())
        }
    }

    /// The capabilities that a mount accepts from a kernel that offers all of them.
    fn negotiated() -> InitFlags {
        let generous = Kernel {
            minor: 45,
            capabilities: InitFlags::all().bits(),
            can_resend: true,
        };
        let (kernel, socket) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
        rustix::io::write(&kernel, &generous.init_request()).unwrap();
        let mut config = Config::default();
        config.mount_options = vec![MountOption::DefaultPermissions];
        let _session = Session::from_fd(OnlyHandshake, socket, SessionACL::All, config).unwrap();

        let mut reply = [0; 80];
        rustix::io::read(&kernel, &mut reply).unwrap();
        // After the four words of `fuse_out_header`, `fuse_init_out` has the flags in its fourth and ninth word.
        let (words, _) = reply.as_chunks::<4>();
        let low = u64::from(u32::from_ne_bytes(words[7]));
        let high = u64::from(u32::from_ne_bytes(words[12]));
        InitFlags::from_bits_retain(high << 32 | low)
    }

    /// fuser adds capabilities by default, and a new version of it may add more.
    #[test]
    fn handshake_negotiates_what_an_inherited_connection_has() {
        let released = InitFlags::FUSE_ASYNC_READ
            | InitFlags::FUSE_BIG_WRITES
            | InitFlags::FUSE_MAX_PAGES
            | InitFlags::FUSE_INIT_EXT
            | InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_READDIRPLUS_AUTO
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_DONT_MASK
            | InitFlags::FUSE_HANDLE_KILLPRIV_V2
            | InitFlags::FUSE_EXPORT_SUPPORT
            | InitFlags::FUSE_ALLOW_IDMAP
            | InitFlags::FUSE_HAS_EXPIRE_ONLY
            | InitFlags::FUSE_POSIX_LOCKS
            | InitFlags::FUSE_FLOCK_LOCKS;
        assert_eq!(negotiated(), released);
    }
}
