//! State transfer, for members whose missing entries were trimmed: all rows as of one entry are sent out of band and
//! replace the receiver's atomically.
//!
//! A *copy* here is always such a copy of a replica's state. The copies of blobs are simulated in `buckets`.
//!
//! A transfer stays within one group. `from` is the sender's `Address`, a pair of group and node, and `to` is the node
//! of the receiver.

use std::collections::BTreeMap;

use bytes::Bytes;
use metadata::MemStore;
use metadata::rows::store::stored_digest;
use multicast::ids::{Incarnation, LogIndex, ReplicaId};
use multicast::{OrderState, Time, TransferHeader};

use crate::checks::ledger::Ledger;
use crate::network::End;
use crate::options::MS;
use crate::planted::Bug;
use crate::replica::{Action, Replica};
use crate::row_store::RowStore;
use crate::world::{Address, Event, World};

/// A replica's full state at one log index.
#[derive(Debug)]
pub struct StateCopy {
    /// The encoded `TransferHeader`, which names the log entry of this state.
    transfer: Bytes,
    store: MemStore,
    /// The rows of the ordering state, including those that the sender has not flushed.
    order: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// A copy and where it goes.
#[derive(Debug)]
pub struct StateTransfer {
    from: Address,
    /// The number of the sender's starts. A sender that has restarted since is not told the result.
    life: u64,
    /// The receiving node.
    pub to: ReplicaId,
    incarnation: Incarnation,
    copy: StateCopy,
}

impl Replica {
    /// A copy of the current state; `None` if it cannot be read, or this replica is already sending a copy.
    fn copy(&mut self) -> Option<StateCopy> {
        // A diverged state must not spread to a quorum.
        if self.has_diverged() {
            return None;
        }
        let live = self.live.as_mut().filter(|live| !live.is_sending)?;
        let transfer = live.ordering().transfer_header()?.encode();
        let mut order = self.saved.order.clone();
        for (key, value) in &live.unflushed_order {
            match value {
                Some(value) => order.insert(key.clone(), value.clone()),
                None => order.remove(key),
            };
        }
        live.is_sending = true;
        Some(StateCopy {
            transfer,
            store: live.store.rows.clone(),
            order,
        })
    }

    /// Replaces the durable state with a copy, or returns why it is refused. A crash leaves the old state, or the new
    /// one without its log.
    fn install(&mut self, copy: StateCopy, ledger: &mut Ledger) -> Result<OrderState, String> {
        let group = self.config.group;
        let live = self.live.as_mut().ok_or("the replica is down")?;
        let StateCopy {
            transfer,
            store,
            mut order,
        } = copy;
        let transfer = TransferHeader::decode(&transfer).map_err(|error| error.to_string())?;
        live.ordering()
            .check_transfer(transfer.entry.index)
            .map_err(|refused| refused.to_string())?;
        // True if the copy is of a log entry that the group was forced to go on without, as in a failover.
        let is_abandoned = ledger.is_abandoned(group, transfer.entry.index, Some(transfer.entry.ballot));
        if self.bug == Some(Bug::CopyWithoutOrder) {
            // The prefixes of prepared commands and of stored replies.
            order.retain(|key, _| !matches!(key.first(), Some(b'p' | b'r')));
        }
        let mut loaded = OrderState::load(group, order.clone()).map_err(|error| error.to_string())?;
        loaded.begin_at(transfer).map_err(|refused| refused.to_string())?;
        for (key, value) in loaded.drain_changes() {
            match value {
                Some(value) => order.insert(key, value),
                None => order.remove(&key),
            };
        }
        let digest = stored_digest(&store).map_err(|error| error.to_string())?;
        // The ledger records the group's valid history, for the checks. An abandoned state is no part of that.
        if self.bug != Some(Bug::Diverge) && !is_abandoned {
            ledger.installed(group, loaded.applied(), digest, loaded.digest());
        }
        let mut row_store = RowStore::default();
        row_store.rows = store;
        // The commit point: from here on a restart uses the copy.
        self.saved.place(row_store, order);
        self.diverges_at = None;
        Ok(loaded)
    }

    /// Switches the running replica to the installed copy, and disconnects subscribers, which have missed changes.
    fn take_over(&mut self, time: Time, order: OrderState) {
        let (store, index) = (self.saved.store.clone(), order.applied());
        let Some(live) = &mut self.live else { return };
        live.store = store;
        live.unflushed.clear();
        live.unflushed_order.clear();
        live.flushed = index;
        live.view.cut_off(&mut live.actions);
        if let Err(refused) = live.core.install_transfer(time, order, &mut live.view.header) {
            // The copy is on disk already, so it is too late to refuse it.
            live.actions.push(Action::Violation(format!(
                "a state transfer replaced the state, but {refused}"
            )));
        }
        live.is_outsider = false;
        live.update_membership(&self.config);
    }
}

impl World {
    /// A core wants a copy of its state sent.
    pub(crate) fn send_copy(&mut self, from: Address, life: u64, to: ReplicaId, incarnation: Incarnation) {
        let (group, sender) = from;
        let Some(replica) = self
            .nodes
            .get_mut(&sender)
            .and_then(|node| node.replicas.get_mut(&group))
        else {
            return;
        };
        if replica.live.as_ref().is_some_and(|live| live.store.is_bad()) {
            return self.break_down(sender, "a row of a state transfer has a wrong checksum");
        }
        let copy = replica.copy();
        let is_lost = self.faulty && self.rnd.chance(self.options.faults.lost_copies);
        let source = End::Node(sender);
        let target = End::Node(to);
        let travel = self
            .network
            .delay(&mut self.rnd, &self.options, self.faulty, source, target);
        let delay = travel + self.rnd.range(1, 300) * MS;
        let cut = self.network.is_cut(source, target) || self.network.is_cut(target, source);
        match copy.filter(|_| !is_lost && !cut) {
            Some(copy) => {
                self.operator.copies_sent += 1;
                self.trace
                    .line(self.now, || format!("{group}/{sender} sends a state transfer to {to}"));
                let transfer = Box::new(StateTransfer {
                    from,
                    life,
                    to,
                    incarnation,
                    copy,
                });
                self.after(delay, Event::CopyArrives(transfer));
            }
            None => self.after(
                delay,
                Event::CopySent {
                    from,
                    life,
                    to,
                    installed: None,
                },
            ),
        }
    }

    /// A copy is complete at its receiver.
    pub(crate) fn copy_arrives(&mut self, transfer: StateTransfer) {
        let StateTransfer {
            from,
            life,
            to,
            incarnation,
            copy,
        } = transfer;
        let (group, sender) = from;
        let source = End::Node(sender);
        let target = End::Node(to);
        let is_cut = self.network.is_cut(source, target) || self.network.is_cut(target, source);
        let installed = if is_cut {
            None
        } else {
            self.install_copy((group, to), incarnation, copy)
        };
        let delay = self
            .network
            .delay(&mut self.rnd, &self.options, self.faulty, target, source);
        self.after(
            delay,
            Event::CopySent {
                from,
                life,
                to,
                installed,
            },
        );
    }

    /// Returns the log index of the copy, if the receiver has installed it durably.
    fn install_copy(&mut self, receiver: Address, incarnation: Incarnation, copy: StateCopy) -> Option<LogIndex> {
        let (group, to) = receiver;
        let now = self.now;
        let target = self
            .nodes
            .get(&to)
            .filter(|node| node.up)
            .and_then(|node| node.replicas.get(&group));
        let is_there = target.is_some_and(|replica| replica.config.incarnation == incarnation);
        // In a run with crashes, 10 % of the receivers crash before the installation. Another 20 % crash when the copy
        // is durable, but the running replica has not switched to it.
        let may_crash = self.faulty && self.options.faults.crash > 0;
        let per_mille = may_crash.then(|| self.rnd.below(1000));
        let crashes_before_install = matches!(per_mille, Some(0..100));
        let crashes_before_switch = matches!(per_mille, Some(100..300));
        if !is_there {
            return None;
        }
        if crashes_before_install {
            self.crash_for_a_while(to, "before a state transfer is installed");
            return None;
        }
        let node = self.nodes.get_mut(&to)?;
        let time = node.clock.time(now);
        let replica = node.replicas.get_mut(&group)?;
        let order = match replica.install(copy, &mut self.ledger) {
            Ok(order) => order,
            Err(why) => {
                self.trace
                    .line(now, || format!("{group}/{to} rejects the state transfer: {why}"));
                return None;
            }
        };
        let index = order.applied();
        if !crashes_before_switch {
            replica.take_over(time, order);
        }
        self.operator.copies_installed += 1;
        // Newcomers are the replicas that rightly lack the early log, so the checks let them miss trimmed entries.
        self.operator.newcomers.insert(receiver);
        self.trace.line(now, || {
            format!("{group}/{to} has installed a state transfer at {index}")
        });
        if crashes_before_switch {
            // The state is in its place, the log is not.
            self.crash_for_a_while(to, "just after a step of a state transfer");
        }
        self.wake(receiver);
        Some(index)
    }

    /// Reports a transfer's result to its sender.
    pub(crate) fn copy_sent(&mut self, from: Address, life: u64, to: ReplicaId, installed: Option<LogIndex>) {
        let now = self.now;
        let (group, sender) = from;
        let Some(node) = self.nodes.get_mut(&sender).filter(|node| node.up && node.life == life) else {
            return;
        };
        let time = node.clock.time(now);
        if let Some(live) = node.replicas.get_mut(&group).and_then(|replica| replica.live.as_mut()) {
            live.is_sending = false;
            live.core.handle_transfer_ended(time, to, installed);
        }
        self.wake(from);
    }
}
