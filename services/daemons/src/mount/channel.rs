//! The socket between a mount's keeper and its worker. A keeper outlives upgrades, so messages may only be added.
//!
//! A mount has two processes. The *keeper* holds the connection to the kernel. The *worker* answers the file system
//! calls, and the keeper replaces it in a reload or after a crash. File descriptors that must outlive a worker are
//! passed to the keeper over this socket.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;

use rustix::io::retry_on_intr;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType,
};
use serde::{Deserialize, Serialize};

const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// The names of the descriptors that the keeper uses itself: the worker's stderr, the program that has last served the
/// mount, and the one to try next.
pub const LOG: &str = "log";
pub const PROGRAM: &str = "program";
pub const NEXT_PROGRAM: &str = "next program";

#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    /// Comes with a descriptor. The keeper holds the latest of each name, and sends all to each new worker.
    Descriptor(String),
    /// The last message that the keeper sends to a new worker, after all descriptors.
    Start(Start),
    /// The worker reports that the mount answers calls. The value has the details for the line that announces this on
    /// stdout.
    Ready(serde_json::Value),
    /// The worker sends this every second while systemd's watchdog is on.
    Alive,
    /// The mount is ending, so this worker needs no successor.
    Ending,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Start {
    /// The number of earlier workers.
    pub generation: u64,
    /// The path at which an upgrade puts the new program.
    pub installed: PathBuf,
    pub has_watchdog: bool,
    /// The new program has failed to start, and this is the previous one.
    pub is_fallback: bool,
}

#[derive(Debug)]
pub struct Channel(pub OwnedFd);

impl Channel {
    /// Returns this process's end of a new socket, and the end for the other process.
    pub fn pair() -> io::Result<(Channel, OwnedFd)> {
        let (ours, theirs) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((Channel(ours), theirs))
    }

    pub fn send(&self, message: &Message) -> io::Result<()> {
        self.send_with(message, &mut SendAncillaryBuffer::default())
    }

    pub fn send_descriptor(&self, name: &str, descriptor: BorrowedFd<'_>) -> io::Result<()> {
        let (descriptors, mut space) = ([descriptor], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        self.send_with(&Message::Descriptor(name.into()), &mut control)
    }

    fn send_with(&self, message: &Message, control: &mut SendAncillaryBuffer<'_, '_, '_>) -> io::Result<()> {
        let text = serde_json::to_vec(message)?;
        retry_on_intr(|| rustix::net::sendmsg(&self.0, &[IoSlice::new(&text)], control, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// Returns the next message, and the descriptor that came with it. Skips messages that only later releases know.
    /// Fails when the other process has ended.
    pub fn receive(&self, flags: RecvFlags) -> io::Result<(Message, Option<OwnedFd>)> {
        let (mut text, mut space) = (
            vec![0; MESSAGE_BYTES_MAX],
            [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))],
        );
        loop {
            let (mut control, flags) = (RecvAncillaryBuffer::new(&mut space), flags | RecvFlags::CMSG_CLOEXEC);
            let receive = || rustix::net::recvmsg(&self.0, &mut [IoSliceMut::new(&mut text)], &mut control, flags);
            let len = Some(retry_on_intr(receive)?.bytes)
                .filter(|len| *len > 0)
                .ok_or(io::ErrorKind::UnexpectedEof)?;
            let descriptor = control.drain().find_map(|part| match part {
                RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
                _ => None,
            });
            if let Ok(message) = serde_json::from_slice(&text[..len]) {
                return Ok((message, descriptor));
            }
        }
    }
}
