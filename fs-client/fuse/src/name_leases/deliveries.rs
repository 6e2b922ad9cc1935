//! Finds out whether the kernel has applied the reply that first tells it of an inode.
//!
//! That reply may lease the inode's attributes to the kernel, which saves `du` and `ls -l` a request per name. The
//! mount revokes such a lease by an invalidation. But the kernel ignores the invalidation of an inode that it does not
//! know yet, and older kernels can lose one while they set the inode up. So the lease is revoked only after the reply
//! is applied, which the kernel does in the thread that asked.
//!
//! The mount knows that a thread has applied its reply once the thread makes another request, sleeps or is gone. A
//! thread that keeps computing gives none of these signs, and all replies wait for the revocation. So the wait is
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
    /// Tells this reply from the thread's later ones: see [`Applying::serial`].
    serial: u64,
    /// The group of the name's directory.
    pub home: GroupId,
    /// The name's key.
    pub name: Key,
}

impl Table {
    /// The record of the delivery's reply, or `None` if the reply is known to be applied.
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
        is_leased.then_some(Delivery {
            thread,
            serial,
            home: place.dir.home,
            name,
        })
    }

    /// Blocks until the reply is applied, and returns true. Gives up and returns false once the reply is `patience`
    /// old. [`NameLeases::heard_from`] then returns the inode `number` at the thread's next request, so that the inode
    /// is invalidated again.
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
