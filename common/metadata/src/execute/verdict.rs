//! The verdict on a multi-group command. Every destination computes it with the same function from the same
//! contributions.

use bytes::Bytes;
use multicast::ids::{GroupId, Level};
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::rows::{Copied, DirentRow, ExtentRow, InodeRow};
use crate::wire::outcome::{Errno, Fact, OpError};
use crate::wire::subvolume::Label;
use crate::wire::types::{Attr, Dirent, InodeId, NodeRef, TimeNs};

/// The precedence of refusals: the first in this list wins, whichever group raised it. Refusals that hold whatever the
/// client guessed come first, then outdated guesses, then refusals that follow from the guesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Rank {
    /// The request makes no sense.
    Malformed,
    /// A name that must be there is not.
    NameMissing,
    /// A name that must be free is not.
    NameTaken,
    /// An inode lives elsewhere.
    Moved,
    /// A guess is out of date.
    Stale,
    /// A directory would come to lie inside itself.
    Loop,
    /// A directory where none may be, or the reverse.
    Kind,
    /// A limit would be exceeded.
    Limit,
    /// A directory has entries.
    NotEmpty,
    /// An inode is gone.
    Gone,
}

/// A group's reason for refusing an update.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusal {
    pub(crate) rank: Rank,
    pub(crate) error: OpError,
}

/// The reason why an operation ends early.
#[derive(Debug)]
pub(crate) enum EarlyExit {
    /// The update is refused.
    Refused(Refusal),
    /// Only a part was done, and stays done: the client asks again.
    Unfinished,
    /// The store failed.
    Failed(Error),
}

impl EarlyExit {
    pub(crate) fn errno(rank: Rank, errno: Errno) -> Self {
        EarlyExit::Refused(Refusal { rank, error: OpError::Errno(errno) })
    }

    pub(crate) fn stale(fact: Fact) -> Self {
        EarlyExit::Refused(Refusal { rank: Rank::Stale, error: OpError::Stale(vec![fact]) })
    }

    /// Not yet: the client asks again.
    pub(crate) fn again() -> Self {
        EarlyExit::Refused(Refusal { rank: Rank::Stale, error: OpError::Stale(Vec::new()) })
    }
}

impl From<Error> for EarlyExit {
    fn from(error: Error) -> Self {
        EarlyExit::Failed(error)
    }
}

/// The result of an operation or of one of its checks.
pub(crate) type OpResult<T> = Result<T, EarlyExit>;

/// Records a refusal so that checking can continue: the verdict picks among all refusals by rank.
pub(crate) fn note<T>(refusals: &mut Vec<Refusal>, step: OpResult<T>) -> Result<Option<T>, Error> {
    match step {
        Ok(value) => Ok(Some(value)),
        Err(EarlyExit::Failed(error)) => Err(error),
        Err(EarlyExit::Refused(refusal)) => {
            refusals.push(refusal);
            Ok(None)
        }
        Err(EarlyExit::Unfinished) => {
            refusals.push(Refusal { rank: Rank::Stale, error: OpError::Stale(Vec::new()) });
            Ok(None)
        }
    }
}

/// One group's part in a verdict.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contribution {
    /// The group's level. Encoded separately, see `codec`.
    #[serde(skip)]
    pub(crate) level: Level,
    /// Encoded separately.
    #[serde(skip)]
    pub(crate) inherited: Inherited,
    /// The group's [corrected time](crate::execute::file_time). Encoded separately.
    #[serde(skip)]
    pub(crate) time: Option<TimeNs>,
    pub(crate) refusals: Vec<Refusal>,
    pub(crate) facts: Facts,
}

/// The xattrs of a directory from which a new inode gets its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Inherited {
    /// From level 2 on.
    pub(crate) default_acl: Option<Bytes>,
    /// From level 4 on.
    pub(crate) policy: Option<Bytes>,
}

/// The state that other destinations need from a group. Each fact comes from one group only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Facts {
    /// The number of the inode to be created.
    pub(crate) fresh: Option<InodeId>,
    /// The attributes that new entries inherit from their directory.
    pub(crate) parents: Vec<ParentFacts>,
    /// The directories whose entries change, as they are before the command, so that every group can compute their new
    /// attributes. Omitted if another unfinished command is about to change them; others may still do so before this
    /// one executes.
    pub(crate) directories: Vec<InodeRow>,
    /// The inodes that the command is about, as they are before it.
    pub(crate) nodes: Vec<Attr>,
    /// All rows of the inodes that may move.
    pub(crate) bundle: Vec<InodeBundle>,
    /// Entries of a directory that are copied ahead of it.
    pub(crate) chunk: Option<Chunk>,
    /// How far a directory's entries have arrived ahead of it.
    pub(crate) ahead: Option<Copied>,
}

/// Entries in the order of their cookies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) entries: Vec<(Bytes, DirentRow)>,
    /// The last cookie.
    pub(crate) upto: u64,
    /// No further entries follow.
    pub(crate) end: bool,
}

/// The attributes that new entries inherit from their directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ParentFacts {
    pub(crate) ino: InodeId,
    pub(crate) mode: u16,
    pub(crate) gid: u32,
    pub(crate) placement: GroupId,
    /// Encoded separately, see `codec`.
    #[serde(skip)]
    pub(crate) label: Label,
}

impl ParentFacts {
    pub(crate) fn of(dir: &Attr) -> ParentFacts {
        ParentFacts { ino: dir.ino, mode: dir.mode, gid: dir.gid, placement: dir.placement, label: dir.label() }
    }
}

/// All rows of an inode that may move to another group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InodeBundle {
    pub(crate) row: InodeRow,
    /// The extents with their end offsets.
    pub(crate) extents: Vec<(u64, ExtentRow)>,
    pub(crate) target: Option<Bytes>,
    pub(crate) xattrs: Vec<(Bytes, Bytes)>,
    /// A directory's entries, except those that were copied ahead.
    pub(crate) entries: Vec<(Bytes, DirentRow)>,
    /// The progress of copying entries ahead.
    pub(crate) copied: Option<Copied>,
    /// The current values of copied entries that have changed, by cookie; `None` if removed.
    pub(crate) corrected: Vec<(u64, Option<(Bytes, Dirent)>)>,
}

impl Facts {
    pub(crate) fn node(&self, ino: InodeId) -> Option<&Attr> {
        self.nodes.iter().find(|attr| attr.ino == ino)
    }

    pub(crate) fn parent(&self, ino: InodeId) -> Option<&ParentFacts> {
        self.parents.iter().find(|parent| parent.ino == ino)
    }

    /// The label of a directory whose entries change.
    pub(crate) fn label_in(&self, dir: NodeRef) -> Label {
        self.parent(dir.ino).map_or(Label::NONE, |parent| parent.label)
    }

    pub(crate) fn bundle(&self, ino: InodeId) -> Option<&InodeBundle> {
        self.bundle.iter().find(|bundle| bundle.row.attr.ino == ino)
    }

    fn extend(&mut self, other: Facts) {
        self.fresh = self.fresh.or(other.fresh);
        self.parents.extend(other.parents);
        self.directories.extend(other.directories);
        self.nodes.extend(other.nodes);
        self.bundle.extend(other.bundle);
        self.chunk = self.chunk.take().or(other.chunk);
        self.ahead = self.ahead.or(other.ahead);
    }
}

/// The merged contributions of all destinations when none refuses.
#[derive(Debug)]
pub(crate) struct Agreement {
    pub(crate) time: TimeNs,
    /// The lowest of the destinations' levels, so the same in all of them: behaviour that differs from the first
    /// release must be conditional on it.
    pub(crate) level: Level,
    pub(crate) inherited: Inherited,
    pub(crate) facts: Facts,
}

/// Computes the verdict: the merged contributions, or the refusal that takes precedence.
pub(crate) fn join(time: TimeNs, contributions: Vec<Contribution>) -> Result<Agreement, OpError> {
    let level = contributions.iter().map(|contribution| contribution.level).min().unwrap_or_default();
    let mut agreement = Agreement { time, level, inherited: Inherited::default(), facts: Facts::default() };
    let mut refusals = Vec::new();
    for contribution in contributions {
        agreement.facts.extend(contribution.facts);
        if contribution.inherited != Inherited::default() {
            agreement.inherited = contribution.inherited;
        }
        refusals.extend(contribution.refusals);
    }
    match refusals.iter().map(|refusal| refusal.rank).min() {
        None => Ok(agreement),
        Some(rank) => Err(first_of(rank, refusals)),
    }
}

fn first_of(rank: Rank, refusals: Vec<Refusal>) -> OpError {
    let mut facts = Vec::new();
    for refusal in refusals.into_iter().filter(|refusal| refusal.rank == rank) {
        match refusal.error {
            OpError::Stale(more) => facts.extend(more),
            error => return error,
        }
    }
    OpError::Stale(facts)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::wire::codec::{decode_contribution, encode_contribution};

    #[test]
    fn verdict_is_that_of_the_lowest_level_and_the_first_keeps_its_bytes() {
        let at = |level| Contribution { level, ..Contribution::default() };
        let encoded = [at(Level::FIRST), at(Level::NEWEST)].map(|contribution| encode_contribution(&contribution));
        assert_eq!((encoded[0][0], encoded[1][0]), (2, 3), "programs of the first release read only the former");
        let decoded = encoded.map(|bytes| decode_contribution(&bytes).unwrap());
        assert_eq!(decoded, [at(Level::FIRST), at(Level::NEWEST)]);
        assert_eq!(join(TimeNs(1), decoded.to_vec()).unwrap().level, Level::FIRST);
        assert_eq!(join(TimeNs(1), vec![at(Level::NEWEST)]).unwrap().level, Level::NEWEST);
        for (policy, version) in [(None, 3), (Some(Bytes::from_static(b"policy")), 4)] {
            let inherited = Inherited { default_acl: Some(Bytes::from_static(b"list")), policy };
            let part = Contribution { inherited, ..at(Level::NEWEST) };
            let encoded = encode_contribution(&part);
            assert_eq!((encoded[0], decode_contribution(&encoded).unwrap()), (version, part));
        }
    }
}
