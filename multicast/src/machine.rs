//! The interface of the state machine that a group replicates.
//!
//! A command of one group is simply executed. For a command of several groups, each destination first computes its
//! *contribution*: its verdict, and any data that the others need. All destinations then execute the command with the
//! same contributions, so they reach the same decision.
//!
//! Such a command is *prepared* in a group while it holds its locks there. A *moment* is a logical time that names one
//! consistent state of all groups.

use bytes::Bytes;

use crate::by_group::ByGroup;
use crate::command::{Command, Key};
use crate::ids::{GroupId, Level, LogIndex, SessionId, Timestamp};
use crate::moment::Moment;
use crate::order::locks::Locks;

/// The most bytes of one contribution. Every replica replaces a longer contribution by an empty one, so a machine must
/// treat an empty contribution as a refusal wherever it expects content.
pub const CONTRIBUTION_BYTES_MAX: usize = 1 << 20;

/// Each destination's contribution to a multi-group command. Two fit inline.
pub type Contributions = ByGroup<Bytes, 2>;

/// Where and when something executes: the same on every replica of the group.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// The group whose log this is.
    pub group: GroupId,
    /// The entry that is being applied.
    pub index: LogIndex,
    /// The command's place in the order. For a command of several groups it is the same in each.
    pub timestamp: Timestamp,
    /// The replicated time in nanoseconds since the Unix epoch, chosen by primaries: grows along every key's history
    /// and is the same in every destination of a command. (Timestamps are hybrid clocks, so it is the timestamp's
    /// number.)
    pub time_ns: u64,
    /// The command's moment, the same in every destination. It is below `group_moment` if the command finishes late.
    pub moment: Moment,
    /// The group's moment, at which any other work of this entry happens.
    pub group_moment: Moment,
    /// The group's feature level. Any behaviour that differs from the first release, for the same state and arguments,
    /// must be conditional on it.
    pub level: Level,
    /// Another command prepared here adds to a key that this one adds to as well. The value that this command reads or
    /// contributes for such a key may be outdated for a client that has seen the other command's effect in another
    /// group.
    pub is_contended: bool,
    /// The keys that the commands which are prepared here will change.
    pub locked: LockedKeys<'a>,
}

/// The keys that unfinished commands of several groups will change. The default has none.
#[derive(Clone, Copy, Debug, Default)]
pub struct LockedKeys<'a>(pub(crate) Option<&'a Locks>);

impl LockedKeys<'_> {
    /// True if an unfinished command will change the key.
    #[must_use]
    pub fn contains(self, key: Key) -> bool {
        self.0.is_some_and(|locks| locks.is_changing(key))
    }
}

/// A deterministic state machine. Everything that it does is a function of its state and of these arguments; it is
/// total: a payload that makes no sense gives an outcome that says so, never a panic.
pub trait Machine {
    /// Computes this group's contribution to a multi-group command: whether it may execute here, and any data that
    /// moves. Must not change the state, depends only on keys of the command's footprint in this group, and may be
    /// empty. At most [`CONTRIBUTION_BYTES_MAX`].
    fn contribute(&mut self, context: &Context, command: &Command) -> Bytes;

    /// The contribution of a command that has [yielded](crate::Record::Yield), instead of waiting for a silent group or
    /// region. With it the command must change nothing in any destination, and its client should try again.
    fn veto(&mut self, _context: &Context, _command: &Command) -> Bytes {
        Bytes::new()
    }

    /// The contribution while no member in another region answers. With it this group must take over nothing that a
    /// repair could not bring back if the region were lost. By default: a veto.
    fn contribute_alone(&mut self, context: &Context, command: &Command) -> Bytes {
        self.veto(context, command)
    }

    /// Whether a command of several groups must know what its destinations contribute. By default: yes.
    ///
    /// If not, each destination executes the command as soon as its place in the order is certain, which saves a log
    /// record and an exchange. Conflicting commands still execute in the same order everywhere. But as with any atomic
    /// multicast, that order need not respect real time: a client that has one destination's reply to the command, or
    /// to a later one, may still overtake the command in another destination (Pacheco, Dotti and Pedone, LADC 2022).
    ///
    /// The answer may depend only on the command's id, destinations and payload, and must be the same in every
    /// destination, for ever.
    fn needs_contributions(&self, _command: &Command) -> bool {
        true
    }

    /// Executes a command and returns its encoded outcome. `contributions` is empty for a command of one group, and for
    /// one that needs none; else it holds those of *all* destinations, this group's own included, and is the same map
    /// in every destination.
    fn execute(&mut self, context: &Context, command: &Command, contributions: &Contributions) -> Bytes;

    /// A session was opened in this group.
    fn session_opened(&mut self, context: &Context, session: SessionId);

    /// The entry that has opened or renewed a session also names its owner.
    fn session_owned(&mut self, _session: SessionId, _owner: &Bytes) {}

    /// A session was closed or has expired in this group: its resources are released.
    fn session_closed(&mut self, context: &Context, session: SessionId);

    /// A `Tick` entry was applied: a chance to continue work that is spread over many entries.
    fn tick(&mut self, _context: &Context) {}

    /// An instruction of the primary was applied. It has no footprint, so it must respect [`Context::locked`].
    fn instruct(&mut self, _context: &Context, _instruction: &Bytes) {}

    /// A [`Record::Beat`](crate::Record::Beat) was applied; `context` has its time and the new moment.
    fn beat(&mut self, _context: &Context) {}

    /// A forced membership was applied. The group may have lost entries whose results others have seen.
    fn forced(&mut self, _context: &Context) {}
}

/// Executes nothing and keeps nothing: for measuring and testing the order alone.
#[derive(Clone, Copy, Debug, Default)]
pub struct Inert {
    /// Whether commands do without contributions, see [`Machine::needs_contributions`]. Else they are empty.
    pub ordered_only: bool,
}

impl Machine for Inert {
    fn contribute(&mut self, _: &Context, _: &Command) -> Bytes {
        Bytes::new()
    }

    fn needs_contributions(&self, _: &Command) -> bool {
        !self.ordered_only
    }

    fn execute(&mut self, _: &Context, _: &Command, _: &Contributions) -> Bytes {
        Bytes::new()
    }

    fn session_opened(&mut self, _: &Context, _: SessionId) {}

    fn session_closed(&mut self, _: &Context, _: SessionId) {}
}
