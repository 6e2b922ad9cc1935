//! Finds out whether the kernel has applied the reply that introduces an inode.
//!
//! That reply may lease the inode's attributes, which saves `du` and `ls -l` a request per name. But the kernel ignores
//! the invalidation of an inode that it does not know yet, and older kernels can lose one while they set the inode up.
//! So such a lease is revoked only after the asking thread has applied the reply.
//!
//! A thread that keeps computing gives no sign of that, and all replies wait for the revocation. So the wait is
//! limited, and the invalidation is then repeated before the thread's next request is answered.

use std::time::Duration;

use fs_client::fs::Thread;
use multicast::command::Key;
use multicast::ids::GroupId;

use super::{Applying, NameLeases, Place, Table};

const POLL_INTERVAL: Duration = Duration::from_micros(250);

/// A reply with a leased name, on its way to a thread.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    thread: Thread,
    /// As [`Applying::serial`].
    serial: u64,
    /// The group of the name's directory.
    pub home: GroupId,
    /// The name's key.
    pub name: Key,
}

impl Table {
    /// The record of a reply, unless that is known to be applied.
    fn pending(&mut self, delivery: Delivery) -> Option<&mut Applying> {
        self.applying
            .get_mut(&delivery.thread)
            .filter(|applying| applying.serial == delivery.serial && !applying.numbers.is_empty())
    }
}

impl NameLeases {
    /// The reply in which `thread` is about to get a lease on this name. `None` if the name has no short lease.
    pub fn delivery(&self, place: Place<'_>, thread: Thread) -> Option<Delivery> {
        let name = place.key();
        let table = self.table.lock();
        let serial = table.applying.get(&thread)?.serial;
        let is_leased = table.directories.get(&place.number)?.leases.contains_key(&name);
        is_leased.then_some(Delivery { thread, serial, home: place.dir.home, name })
    }

    /// Blocks until the reply is applied. If that is still unknown when the reply has the age `patience`, returns false,
    /// and leaves the inode with this `number` to [`NameLeases::heard_from`].
    pub fn await_delivery(&self, delivery: Delivery, number: u64, patience: Duration) -> bool {
        while self.table.lock().pending(delivery).is_some() {
            self.check_on(vec![delivery.thread]);

            let mut table = self.table.lock();
            let Some(applying) = table.pending(delivery) else { break };
            if applying.since.elapsed() >= patience {
                applying.overtaken.push(number);
                return false;
            }

            drop(table);
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }
}
