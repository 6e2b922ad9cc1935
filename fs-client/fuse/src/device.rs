//! Messages written directly to `/dev/fuse`: fuser lacks some, and does not report whether the kernel knew an inode.

use std::os::fd::{AsFd, OwnedFd};

use metadata::wire::types::InodeId;
use rustix::io::{Errno, Result};

/// `FUSE_NOTIFY_INVAL_INODE`, `FUSE_NOTIFY_INVAL_ENTRY` and `FUSE_NOTIFY_INC_EPOCH` (protocol 7.44, Linux 6.16).
const INVAL_INODE: i32 = 2;
const INVAL_ENTRY: i32 = 3;
const INC_EPOCH: i32 = 8;
/// `FUSE_NOTIFY_RESEND` (protocol 7.40, Linux 6.9).
const RESEND: i32 = 7;
/// `FUSE_NOTIFY_PRUNE` (protocol 7.45, Linux 6.18).
const PRUNE: i32 = 9;
/// `FUSE_EXPIRE_ONLY`.
const EXPIRE_ONLY: u32 = 1;
/// The size of `fuse_out_header`: the message's length, an error, and the id of a request.
const HEADER_BYTES: usize = 16;

/// The kernel's end of a mount.
#[derive(Debug)]
pub struct Device {
    descriptor: OwnedFd,
    top: InodeId,
}

impl Device {
    /// Shares a session's descriptor.
    pub fn of(session: &impl AsFd, top: InodeId) -> std::io::Result<Device> {
        Ok(Device {
            descriptor: session.as_fd().try_clone_to_owned()?,
            top,
        })
    }

    /// An inode's number as the kernel knows it: the mounted directory, `top`, has the root's number.
    fn encode(&self, number: u64) -> [u8; 8] {
        if number == self.top.0 { InodeId::ROOT.0 } else { number }.to_ne_bytes()
    }

    /// Invalidates an inode's attributes, including those in replies on their way. Returns false if the kernel does not
    /// know the inode.
    pub fn forget_attributes(&self, number: u64) -> Result<bool> {
        let mut message = [0; HEADER_BYTES + 24];
        // An offset below zero spares its pages, and the locks on them.
        message[HEADER_BYTES..][..8].copy_from_slice(&self.encode(number));
        message[HEADER_BYTES + 8..][..8].copy_from_slice(&(-1_i64).to_ne_bytes());
        match self.send(INVAL_INODE, &mut message) {
            Ok(()) => Ok(true),
            Err(Errno::NOENT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Makes the kernel look a name up again before its next use, if it has the name. Waits for the directory's lock.
    /// Needs `FUSE_HAS_EXPIRE_ONLY`: other kernels would also detach what is mounted on the name.
    pub fn expire_name(&self, parent: u64, name: &[u8]) -> Result<()> {
        let len = u32::try_from(name.len()).map_err(|_| Errno::TOOBIG)?;
        let (header, flags) = ([0; HEADER_BYTES], EXPIRE_ONLY.to_ne_bytes());
        let mut message = [
            &header[..],
            &self.encode(parent),
            &len.to_ne_bytes(),
            &flags,
            name,
            &[0],
        ]
        .concat();
        match self.send(INVAL_ENTRY, &mut message) {
            Err(Errno::NOENT) => Ok(()),
            sent => sent,
        }
    }

    /// Invalidates all cached names, including those that are being looked up now.
    pub fn forget_names(&self) -> Result<()> {
        self.send(INC_EPOCH, &mut [0; HEADER_BYTES])
    }

    /// Makes the kernel forget those of these inodes that nothing uses. Waits for their eviction.
    pub fn prune(&self, numbers: &[u64]) -> Result<()> {
        let count = u32::try_from(numbers.len()).map_err(|_| Errno::TOOBIG)?;
        let mut message = [&[0; HEADER_BYTES][..], &count.to_ne_bytes(), &[0; 12]].concat();
        message.extend(numbers.iter().flat_map(|number| number.to_ne_bytes()));
        self.send(PRUNE, &mut message)
    }

    /// Makes the kernel send all unanswered requests again.
    pub fn resend(&self) -> Result<()> {
        self.send(RESEND, &mut [0; HEADER_BYTES])
    }

    /// Answers a request with `EIO`, if it was read and has no reply yet.
    pub fn fail(&self, request: u64) {
        let mut message = [0; HEADER_BYTES];
        message[8..].copy_from_slice(&request.to_ne_bytes());
        let _ = self.send(-libc::EIO, &mut message);
    }

    /// Fills in the length and the code in the header of `message`, and writes the message.
    fn send(&self, code: i32, message: &mut [u8]) -> Result<()> {
        // A notification has its code instead of an error, and zero instead of the number of a request.
        let len = u32::try_from(message.len()).map_err(|_| Errno::TOOBIG)?;
        message[..4].copy_from_slice(&len.to_ne_bytes());
        message[4..8].copy_from_slice(&code.to_ne_bytes());
        rustix::io::retry_on_intr(|| rustix::io::write(&self.descriptor, message)).map(|_| ())
    }
}
