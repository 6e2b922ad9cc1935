//! Bugs planted on purpose, one at a time: a checker that cannot fail is worthless. None is active unless a run asks
//! for it; all sit in the simulator's own driver and wrappers, so that the shipped code stays as it is.

use clap::ValueEnum;

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Bug {
    /// A replica tells its core that writes are durable before they are flushed.
    AcknowledgeBeforeFlush,
    /// Promises never reach the disk.
    ForgetPromise,
    /// The primary answers an update when it logs it, not when it is committed.
    ReplyBeforeCommit,
    /// Commands leave out the keys that they only read.
    IgnoreReadKeys,
    /// Commands declare no keys at all: nothing conflicts.
    IgnoreConflicts,
    /// A client retries with a new sequence number.
    RetryUnderNewSequence,
    /// A client sends no clock with its reads.
    SkipClock,
    /// A replica answers reads from whatever state it has.
    ReadBehindClock,
    /// A replica reads past prepared commands of which the reader has seen the effect.
    ReadPastLocks,
    /// A refused update does not advance the client's clock.
    ForgetRefusal,
    /// The log is trimmed as soon as the store has flushed, even if followers lack entries.
    TrimTooEarly,
    /// Prepared commands with their contributions do not survive a restart.
    LosePrepared,
    /// Sessions' replies do not survive a restart.
    LoseReplies,
    /// Execution takes the time from the replica's own clock.
    OwnTime,
    /// A replica applies one committed command in forty twice.
    ExecuteTwice,
    /// One replica of each group executes some commands differently. The group must detect that, not the checkers.
    Diverge,
    /// A stream's position runs ahead of its invalidations.
    InvalidateLate,
    /// A client answers from its cache although the stream has not reached its clock.
    CacheBehindClock,
    /// A client keeps its cache of a group when it learns of effects of commands prepared there.
    CachePastEffects,
    /// A client tracks only the newest effect, so its own update hides earlier commits of others.
    OwnHidesOthers,
    /// A client keeps cache entries that its own update changes in a group that does not answer.
    KeepOwnElsewhere,
    /// A client treats the first page of a directory's listing as complete.
    PieceForWhole,
    /// A page of a listing restarts at the directory's beginning if the entry that it was to follow is gone.
    ListAnew,
    /// A node whose disk was lost keeps its number, and votes as the one that promised.
    WipedVotes,
    /// A copy of a node's disk is taken for the node.
    AdmitClones,
    /// Learners are asked for their votes, and these count as voters'.
    LearnerVotes,
    /// A joining member becomes a voter before it has caught up, and counts as if it had.
    PromoteUnready,
    /// A change of members counts as committed when it is logged: the next one may follow at once.
    ChangeUncommitted,
    /// The log is trimmed beyond the index that the local store has flushed.
    TrimUnflushed,
    /// The old log is kept after a state transfer.
    KeepOldLog,
    /// A state transfer omits prepared commands and stored replies.
    CopyWithoutOrder,
    /// Entries with wrong checksums are treated as a torn tail, wherever they are.
    IgnoreLogChecksum,
    /// Rows are served without verifying their checksums.
    ServeBadRows,
    /// The collector deletes blobs that are still referred to.
    CollectReferenced,
    /// The end of a session, and ticks, delete inodes that a prepared command has locked.
    ExpireUnderLock,
    /// The namespace is not notified that a session has ended: its locks and orphans stay.
    OutliveSession,
    /// One session's release of an orphan counts for all.
    ReleaseForAll,
    /// A client reports that it has no file open.
    HideOpenFiles,
    /// Exclusive locks are taken as shared ones.
    ShareLocks,
    /// A group is forced to continue from the replica with the shortest log.
    ForceShortestLog,
    /// Voters that were given up never learn of the forced membership.
    HideForce,
    /// A client's updates carry no moment.
    DropMoment,
    /// A command of several groups writes its rows at each group's own moment.
    OwnMoment,
    /// A group takes a share of a quota before the ledger has issued it.
    TakeUnissuedShare,
    /// A group does not learn the limits of a subvolume.
    IgnoreQuota,
    /// A moment counts as closed although an unfinished command may execute at it.
    CloseUnfinished,
    /// A directory's attributes wait for a stalled change of its entries.
    WaitForStalled,
    /// Replicas do not know the regions, so contributions overtake the entries that they come from.
    IgnoreRegions,
}

impl Bug {
    /// All of them.
    #[must_use]
    pub fn all() -> &'static [Bug] {
        Bug::value_variants()
    }

    /// As on the command line.
    #[must_use]
    pub fn name(self) -> String {
        self.to_possible_value()
            .map_or_else(String::new, |value| value.get_name().to_owned())
    }
}
