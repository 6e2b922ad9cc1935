//! Replicated logs per group, and a conflict-aware atomic multicast over several groups.
//!
//! This crate is a pure core: no clock, socket, thread or ambient randomness. [`core::Core`] is one group's replica as
//! a value: `handle_*` puts something in, `poll_output` takes out what the driver must do, `apply_next` executes what
//! is committed. All decisions are made here; the driver, or the simulator, only performs I/O.

mod by_command;
mod by_group;
pub mod command;
pub mod config;
pub mod core;
pub mod error;
#[cfg(feature = "explore")]
pub mod explore;
mod hash;
pub mod ids;
pub mod levels;
mod log;
pub mod machine;
pub mod membership;
pub mod message;
pub mod moment;
pub mod node_clocks;
pub mod order;
pub mod output;
#[cfg(feature = "explore")]
pub mod planted;
mod random;
pub mod record;
pub mod safeguard;
mod sequencer;
mod subscribers;
pub mod time;
pub mod transfer;

pub use crate::core::Core;
pub use by_group::ByGroup;
pub use config::{Config, Founded, Limits, Regions, Stake, Timing};
pub use error::{Error, ErrorClass};
pub use ids::Level;
pub use machine::{Context, Contributions, Inert, LockedKeys, Machine};
pub use membership::{ChangeRefused, ForceRefused, Member, MemberChange, MemberRole, Membership};
pub use message::Message;
pub use moment::Moment;
pub use order::OrderState;
pub use output::{Applied, Change, Decline, Elsewhere, Event, Output, Reply, Writes};
pub use record::{Entry, Position, Record, Refusal, Rejection};
pub use sequencer::DESTINATIONS_MAX;
pub use time::Time;
pub use transfer::{InstallRefused, TransferHeader};
