//! Mistakes planted on purpose, one at a time: an exploration that cannot fail is worthless. Only built for this
//! crate's tests.
//!
//! The correct protocol orders a command of several groups as follows. Each group logs a `Prepare` with a proposed
//! timestamp from its logical clock, and the largest proposal is final. Once no conflicting command with a smaller
//! timestamp is left, the group logs a `Commit`, which computes its *contribution*: its verdict on the command. The
//! command executes when the contributions of all its groups have arrived.

/// A known way to get the protocol wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// The clock stays where it is when a final timestamp becomes known.
    ClockStays,
    /// A command of several groups executes before every contribution is in.
    FinishEarly,
    /// A command of several groups waits for conflicting ones before its `Prepare`.
    PrepareWaits,
    /// Read keys conflict with nothing.
    ReadsIgnored,
    /// Commands of one group do not wait for smaller conflicting ones.
    SinglesOvertake,
    /// `Commit` is logged without waiting for smaller conflicting commands.
    CommitOvertakes,
    /// Each group orders by its own proposal instead of the largest.
    OwnTimestamp,
    /// A candidate leads with its own log, even if a promising voter's is more advanced.
    OwnLogWins,
    /// A voter that has promised a higher ballot still takes a lower one's appends.
    StaleAppends,
}
