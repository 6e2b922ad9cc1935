//! One replica of one group, without threads, sockets, clocks and disks.
//!
//! * [`ReplicaCore`]: the ordering core plus pending requests, barriers for linearizable reads, session leases,
//!   deferred deletes and the execution of committed entries. `handle_*` in, `poll_*` out.
//! * [`StateHeader`], [`Verdict`], [`ParkedReads`], [`Watch`]: when a read may be answered, and whether it may be
//!   cached.
//! * [`Subscriptions`]: the keys that each session may have cached, and their invalidation.
//! * [`identity`]: which process may speak for a node.
//! * [`upgrade`]: when a group raises its level without an operator.
//!
//! A node runs the core on a thread and puts the rest behind locks, so that reads bypass that thread; the simulator
//! holds everything as plain values. Neither driver decides anything.
//!
//! A *barrier* is a log entry that a linearizable read waits for. A session's *lease* is the time for which it lives
//! without a sign from its client. A *deferred delete* removes a deleted object's rows in steps.

mod apply;
mod cacheable;
mod client;
mod core;
mod digests;
pub mod garbage;
pub mod identity;
mod leases;
mod locks;
mod orphans;
mod parked;
mod reads;
mod replies;
mod subscriptions;
pub mod upgrade;

pub use crate::core::{DIGEST_INTERVAL, LogEvent, Output, ReplicaConfig, ReplicaCore};
pub use apply::{AppliedBatch, Apply, Plain};
pub use client::{ClientMessage, Connection, Ticket};
pub use leases::Leases;
pub use locks::Locks;
pub use orphans::HOLDING_PATIENCE_MS;
pub use parked::{ParkedReads, Watch};
pub use reads::{PendingRead, StateHeader, Verdict};
pub use subscriptions::Subscriptions;
