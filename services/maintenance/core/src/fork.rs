//! Decides whether the log that a group's backup has in a bucket is a prefix of a replica's log.
//!
//! It is not if the nodes were put back from an old image of their disks: they then give the same indexes to other
//! entries. The bucket has what they have lost, so its objects and their blobs must stay until an operator decides.
//!
//! Such a divergence is a *fork*. A *lineage* is a log within which an index must always have the same entry; a restore
//! or a forced change of members begins a new one.
//!
//! The backup consists of *checkpoints*, which have all rows as of one index, and *segments* of consecutive log
//! entries. Its *writer* is the task that uploads them. A *moment* is a logical time, and a *beat* is the log record
//! that begins a new one each second.

use multicast::Moment;

use crate::backup::{Lineage, Name};

/// For how many seconds a group's reports of its backup may have been lost.
const UNREPORTED_MAX_S: u64 = 60;

/// What the names of a group's objects say to the writer of one lineage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listing {
    /// The bucket has nothing of this lineage or a later one.
    Empty,
    /// The lineage ends with an entry, which is yet to be [compared](Comparison).
    EndsAt {
        /// That entry.
        index: u64,
        /// The segment whose last entry it is; `None` if only a checkpoint has it.
        segment: Option<Name>,
    },
    /// A writer has found a fork before, or the group has a later lineage.
    Contradicts,
}

impl Listing {
    /// Reads the names of one group in one bucket.
    #[must_use]
    pub fn of(names: &[Name], own: Lineage) -> Listing {
        if names
            .iter()
            .any(|name| name.lineage > own || (name.lineage == own && name.is_fork()))
        {
            return Listing::Contradicts;
        }
        let end = |name: &Name| match name.entries() {
            Some((_, last)) => Some((last, Some(*name))),
            None => Some((name.checkpoint()?, None)),
        };
        let last = names.iter().filter(|name| name.lineage == own).filter_map(end).max();
        last.map_or(Listing::Empty, |(index, segment)| Listing::EndsAt { index, segment })
    }
}

/// What a replica can tell about the last entry in a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The group has committed no entry of that index, as a linearizable read after the listing shows.
    Beyond,
    /// The replica has the same entry.
    Same,
    /// The replica has a different entry at that index.
    Different,
    /// The replica's log begins after that index, so only times can be compared.
    Trimmed {
        /// The last beat in the bucket.
        stored: Moment,
        /// The last moment of the group that the cluster remembers to have backed up.
        reported: Moment,
    },
}

impl Comparison {
    /// True if the bucket's log is not the replica's past.
    #[must_use]
    pub fn is_fork(self) -> bool {
        match self {
            Comparison::Beyond | Comparison::Different => true,
            Comparison::Same => false,
            // A bucket that is far ahead of all that the cluster remembers was written in a past that it has lost.
            Comparison::Trimmed { stored, reported } => {
                reported > Moment::ZERO && stored > reported.after_seconds(UNREPORTED_MAX_S)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use multicast::ids::GroupId;

    use super::*;
    use crate::backup::Content;

    const OWN: Lineage = Lineage {
        restore: 1,
        times_forced: 1,
    };

    fn name(restore: u64, times_forced: u64, content: Content) -> Name {
        Name {
            group: GroupId(1),
            lineage: Lineage { restore, times_forced },
            content,
        }
    }

    #[test]
    fn listing_ends_at_the_last_entry_even_behind_a_gap() {
        let (first, late) = (
            Content::Segment { first: 6, last: 9 },
            Content::Segment { first: 20, last: 25 },
        );
        let mut names = vec![
            name(1, 0, Content::Segment { first: 1, last: 99 }),
            name(1, 0, Content::Fork { index: 99 }),
        ];
        assert_eq!(
            Listing::of(&names, OWN),
            Listing::Empty,
            "an earlier lineage was given up on purpose"
        );
        names.push(name(1, 1, Content::Manifest { index: 5 }));
        assert_eq!(
            Listing::of(&names, OWN),
            Listing::EndsAt {
                index: 5,
                segment: None
            }
        );
        names.extend([late, first, Content::Manifest { index: 25 }].map(|content| name(1, 1, content)));
        assert_eq!(
            Listing::of(&names, OWN),
            Listing::EndsAt {
                index: 25,
                segment: Some(name(1, 1, late))
            }
        );
    }

    #[test]
    fn marked_fork_and_later_lineage_contradict() {
        let segment = Content::Segment { first: 1, last: 2 };
        for other in [
            name(1, 1, Content::Fork { index: 2 }),
            name(1, 2, segment),
            name(2, 0, segment),
        ] {
            assert_eq!(
                Listing::of(&[name(1, 1, segment), other], OWN),
                Listing::Contradicts,
                "{other}"
            );
            assert_eq!(Name::parse(&other.to_string()), Some(other));
        }
    }

    #[test]
    fn trimmed_log_is_judged_by_what_the_cluster_remembers() {
        let at = |second| Moment::ZERO.after_seconds(second);
        let is_fork = |stored, reported| {
            Comparison::Trimmed {
                stored: at(stored),
                reported: at(reported),
            }
            .is_fork()
        };
        assert!(!is_fork(1000, 5000), "another bucket has gone on");
        assert!(!is_fork(1004, 1000), "the last report was lost");
        assert!(!is_fork(1000, 0), "the group has never reported");
        assert!(is_fork(5000, 1000));
    }
}
