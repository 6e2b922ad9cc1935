//! A node's part in read-only mirrors: it refuses the updates of their certificates, and knows which files their mounts
//! have open.
//!
//! A *mirror* is a region that follows the cluster and keeps copies. The mounts of a read-only mirror have no session,
//! so they report their open files periodically instead.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use metadata::wire::codec::decode_op;
use metadata::wire::op::FsOp;
use metadata::wire::types::InodeId;
use multicast::command::Command;
use net::PeerName;
use parking_lot::{Mutex, RwLock};

/// The most open files that are recorded; further ones are ignored.
const OPEN_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Mirrors {
    /// The names of the certificates that may only read, each with its region's number.
    read_only: RwLock<BTreeMap<PeerName, u16>>,
    /// The files that were reported as open, each with the time of its latest report.
    open: Mutex<HashMap<InodeId, Instant>>,
}

impl Mirrors {
    pub fn set_read_only(&self, certificates: BTreeMap<PeerName, u16>) {
        *self.read_only.write() = certificates;
    }

    /// True if the certificate may send the command. A read-only mirror may only release orphans (removed files that
    /// were still open), and keep its own region's bucket complete.
    pub fn allows(&self, certificate: &PeerName, command: &Command) -> bool {
        let Some(own) = self.read_only.read().get(certificate).copied() else {
            return true;
        };
        match decode_op(&command.payload) {
            Ok(FsOp::ReleaseOrphans { .. }) => true,
            Ok(FsOp::Replicate { direction, .. }) => direction.target == own,
            Ok(FsOp::Missing { region, .. }) => region == own,
            _ => false,
        }
    }

    pub fn note_open(&self, inodes: &[InodeId]) {
        let (mut open, now) = (self.open.lock(), Instant::now());
        for &ino in inodes {
            if open.len() < OPEN_MAX || open.contains_key(&ino) {
                open.insert(ino, now);
            }
        }
    }

    pub fn is_open(&self, ino: InodeId) -> bool {
        self.open.lock().contains_key(&ino)
    }

    /// Forgets the files that nobody has reported within `silence`.
    pub fn expire(&self, silence: Duration) {
        self.open.lock().retain(|_, reported| reported.elapsed() < silence);
    }
}
