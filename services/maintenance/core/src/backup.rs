//! The names of a backup's objects, which of them continue each other, and which may be deleted.
//!
//! A group's backup consists of *checkpoints* and *segments*. A checkpoint has all rows as of one log index, in several
//! *parts*, and counts only once its *manifest* exists. A segment has consecutive log entries. A restore loads a
//! checkpoint and replays the segments after it; together they are a *chain*.
//!
//! A restore or a forced change of members can give an index to another entry. Each therefore begins a new *lineage*,
//! and objects continue each other only within one lineage.

use std::fmt;

use multicast::ids::GroupId;

/// The folder of the backup in a bucket.
pub const FOLDER: &str = "meta";
/// The object that says where a bucket is, and which buckets its cluster has.
pub const BUCKET_RECORD: &str = "meta/buckets";
/// A checkpoint is not renewed before the log after it has cost this many bytes.
const LOG_COST_MIN: u64 = 32 << 20;
/// The least cost of a segment, in bytes. It stands for the request, so that an idle group's tiny segments do not pile
/// up.
const REQUEST_COST: u64 = 64 << 10;

/// A sequence of log entries. Within one, an index always has the same entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lineage {
    /// The number of the restore that has founded the cluster; zero for the first.
    pub restore: u64,
    /// How often the group's membership was forced since.
    pub times_forced: u64,
}

/// What an object of a group holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Content {
    /// Completes a checkpoint, and names its parts.
    Manifest {
        /// The last entry that the state has applied.
        index: u64,
    },
    /// Rows of a checkpoint.
    Part {
        /// The index of the checkpoint's manifest.
        index: u64,
        /// A random number that tells attempts at one checkpoint apart. Their parts must not be mixed, because replicas
        /// store the same state in different rows.
        attempt: u64,
        /// Counts from zero.
        number: u64,
    },
    /// Consecutive log entries.
    Segment {
        /// The index of the first.
        first: u64,
        /// The index of the last.
        last: u64,
    },
    /// Says that a replica has another log than the bucket. No writer continues the lineage.
    Fork {
        /// The last entry that the bucket had.
        index: u64,
    },
}

/// The name of an object of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The group.
    pub group: GroupId,
    /// The lineage of the log to which the object belongs.
    pub lineage: Lineage,
    /// What the object holds.
    pub content: Content,
}

/// The folder of a group's objects.
#[must_use]
pub fn folder_of(group: GroupId) -> String {
    format!("{FOLDER}/{}", group.0)
}

/// The name of the object that completes a restore.
#[must_use]
pub fn restore_name(number: u64) -> String {
    format!("{FOLDER}/restore-{number}")
}

/// Whether an object below [`FOLDER`] belongs to a backup.
#[must_use]
pub fn is_of_backup(name: &str) -> bool {
    Name::parse(name).is_some() || restore_number(name).is_some() || name == BUCKET_RECORD
}

/// The inverse of [`restore_name`].
#[must_use]
pub fn restore_number(name: &str) -> Option<u64> {
    name.rsplit_once('-')?
        .1
        .parse()
        .ok()
        .filter(|number| restore_name(*number) == name)
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}-{}/",
            folder_of(self.group),
            self.lineage.restore,
            self.lineage.times_forced
        )?;
        match self.content {
            Content::Manifest { index } => write!(f, "{index:020}.checkpoint"),
            Content::Part { index, attempt, number } => write!(f, "{index:020}-{attempt}-{number}.rows"),
            Content::Segment { first, last } => write!(f, "{first:020}-{last:020}.log"),
            Content::Fork { index } => write!(f, "{index:020}.fork"),
        }
    }
}

impl Name {
    /// `None` for anything that this module would not have written.
    #[must_use]
    pub fn parse(text: &str) -> Option<Name> {
        let (stem, suffix) = text.strip_prefix(FOLDER)?.strip_prefix('/')?.split_once('.')?;
        let numbers: Vec<u64> = stem
            .split(['/', '-'])
            .map(|number| number.parse().ok())
            .collect::<Option<_>>()?;
        let (&[group, restore, times_forced], rest) = numbers.split_first_chunk()?;
        let content = match (suffix, rest) {
            ("checkpoint", &[index]) => Content::Manifest { index },
            ("rows", &[index, attempt, number]) => Content::Part { index, attempt, number },
            ("log", &[first, last]) if first <= last => Content::Segment { first, last },
            ("fork", &[index]) => Content::Fork { index },
            _ => return None,
        };
        let name = Name {
            group: GroupId(group.try_into().ok()?),
            lineage: Lineage { restore, times_forced },
            content,
        };
        (name.to_string() == text).then_some(name)
    }

    /// The index of a checkpoint, if this is its manifest.
    #[must_use]
    pub fn checkpoint(&self) -> Option<u64> {
        if let Content::Manifest { index } = self.content {
            Some(index)
        } else {
            None
        }
    }

    /// Whether this marks a fork.
    #[must_use]
    pub fn is_fork(&self) -> bool {
        matches!(self.content, Content::Fork { .. })
    }

    /// The first and last index of a segment.
    #[must_use]
    pub fn entries(&self) -> Option<(u64, u64)> {
        if let Content::Segment { first, last } = self.content {
            Some((first, last))
        } else {
            None
        }
    }
}

/// The fewest of a lineage's segments that continue its log after an index, as far as it has no gap. They may overlap,
/// because a deposed primary writes the same entries as its successor. `T` is any data that the caller keeps with a
/// name.
pub fn cover<T: Copy>(objects: impl IntoIterator<Item = (Name, T)>, mut after: u64) -> Vec<(Name, T)> {
    let mut segments: Vec<_> = objects
        .into_iter()
        .filter_map(|object| Some((object.0.entries()?, object)))
        .collect();
    // Among equal segments `max_by_key` chooses the last. After the reversal, that is the first in `objects`.
    segments.reverse();
    segments.sort_by_key(|(entries, _)| *entries);
    let (mut segments, mut chosen) = (segments.into_iter().peekable(), Vec::new());
    loop {
        let adjoining = std::iter::from_fn(|| segments.next_if(|((first, _), _)| *first <= after.saturating_add(1)));
        match adjoining.max_by_key(|((_, last), _)| *last) {
            Some(((_, last), object)) if last > after => {
                chosen.push(object);
                after = last;
            }
            _ => return chosen,
        }
    }
}

/// What a bucket has of a group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// The last entry.
    pub end: u64,
    /// The bytes of the checkpoint from which segments lead there; `None` while there is none.
    pub checkpoint_bytes: Option<u64>,
    /// The cost of the segments since the last checkpoint began: their bytes, but at least `REQUEST_COST` for each.
    log_cost: u64,
}

impl Chain {
    /// The chain from the newest checkpoint, in a listing of one lineage with the objects' lengths.
    #[must_use]
    pub fn find(listing: &[(Name, u64)]) -> Option<Chain> {
        let newest = listing.iter().filter_map(|(name, _)| name.checkpoint()).max()?;
        let is_part = |name: &Name| matches!(name.content, Content::Part { index, .. } if index == newest);
        let bytes = listing
            .iter()
            .filter(|(name, _)| is_part(name))
            .map(|(_, bytes)| bytes)
            .sum();
        let mut chain = Chain {
            end: newest,
            checkpoint_bytes: Some(bytes),
            log_cost: 0,
        };
        for (name, bytes) in cover(listing.iter().copied(), newest) {
            chain.extend(name.entries()?.1, bytes);
        }
        Some(chain)
    }

    /// A chain whose segments begin after an entry, and that still needs a checkpoint from there on.
    #[must_use]
    pub fn after(end: u64) -> Chain {
        Chain {
            end,
            ..Chain::default()
        }
    }

    /// Notes a segment that ends with the entry `last`.
    pub fn extend(&mut self, last: u64, bytes: u64) {
        (self.end, self.log_cost) = (last, self.log_cost.saturating_add(bytes.max(REQUEST_COST)));
    }

    /// True once a restore would spend more on the log than on the checkpoint.
    #[must_use]
    pub fn needs_checkpoint(&self) -> bool {
        self.checkpoint_bytes
            .is_none_or(|bytes| self.log_cost > bytes.max(LOG_COST_MIN))
    }

    /// Notes a complete checkpoint, which began when the chain was `then`.
    pub fn rebase(&mut self, then: &Chain, bytes: u64) {
        (self.checkpoint_bytes, self.log_cost) = (Some(bytes), self.log_cost.saturating_sub(then.log_cost));
    }
}

/// The objects of a group that the writer of a lineage may delete, manifests first. The two newest checkpoints stay with
/// their logs, so that one damaged object does not cost the backup. A later lineage is a successor's, and is left alone.
#[must_use]
pub fn obsolete(names: &[Name], own: Lineage) -> Vec<Name> {
    let checkpoints = names.iter().filter_map(|name| Some((name.lineage, name.checkpoint()?)));
    let mut checkpoints: Vec<_> = checkpoints.filter(|(lineage, _)| *lineage <= own).collect();
    checkpoints.sort_unstable();
    // The second newest checkpoint, as (lineage, index).
    let Some(&oldest_kept) = checkpoints.iter().nth_back(1) else {
        return Vec::new();
    };
    let is_obsolete = |name: &Name| match name.content {
        Content::Manifest { index } | Content::Part { index, .. } => (name.lineage, index) < oldest_kept,
        Content::Segment { last, .. } => (name.lineage, last) <= oldest_kept,
        Content::Fork { .. } => name.lineage < oldest_kept.0,
    };
    let mut found: Vec<Name> = names.iter().copied().filter(is_obsolete).collect();
    // Manifests go first, so that an interrupted deletion leaves no checkpoint that counts but lacks parts.
    found.sort_by_key(|name| name.checkpoint().is_none());
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    const FIRST: Lineage = Lineage {
        restore: 0,
        times_forced: 0,
    };

    fn name(times_forced: u64, content: Content) -> Name {
        Name {
            group: GroupId(7),
            lineage: Lineage { times_forced, ..FIRST },
            content,
        }
    }

    fn any_name() -> impl Strategy<Value = Name> {
        let content = prop_oneof![
            (0..30_u64).prop_map(|index| Content::Manifest { index }),
            (0..30_u64).prop_map(|index| Content::Part {
                index,
                attempt: u64::MAX,
                number: 3
            }),
            (1..30_u64, 0..8_u64).prop_map(|(first, more)| Content::Segment {
                first,
                last: first + more
            }),
        ];
        (0..3_u64, content).prop_map(|(times_forced, content)| name(times_forced, content))
    }

    #[test]
    fn names_keep_their_form_and_foreign_ones_are_not_understood() {
        let segment = name(1, Content::Segment { first: 3, last: 20 });
        assert_eq!(
            segment.to_string(),
            "meta/7/0-1/00000000000000000003-00000000000000000020.log"
        );
        for foreign in [
            "meta/7/0-1/3-20.log",
            "meta/restore-1",
            "meta/notes.txt",
            "meta/7/0-1/.log",
            "meta",
        ] {
            assert_eq!(Name::parse(foreign), None, "{foreign}");
        }
        assert_eq!(
            ["meta/restore-12", "meta/restore-012"].map(restore_number),
            [Some(12), None]
        );
    }

    #[test]
    fn idle_group_renews_its_checkpoint_too_and_a_large_one_later() {
        for (bytes, segments) in [(1000, 513), (1 << 30, 16_385)] {
            let mut chain = Chain::after(0);
            assert!(chain.needs_checkpoint());
            chain.rebase(&chain.clone(), bytes);
            let mut is_due = |last: &u64| {
                chain.extend(*last, 100);
                chain.needs_checkpoint()
            };
            assert_eq!((1..).find(&mut is_due), Some(segments));
        }
    }

    proptest! {
        #[test]
        fn cover_reaches_the_first_gap(names in prop::collection::vec(any_name(), 0..30), after in 0..30_u64) {
            let has = |index: &u64| names.iter().filter_map(Name::entries).any(|(a, b)| (a..=b).contains(index));
            let mut end = after;
            for (name, ()) in cover(names.iter().map(|name| (*name, ())), after) {
                prop_assert_eq!(Name::parse(&name.to_string()), Some(name));
                let (first, last) = name.entries().unwrap();
                prop_assert!(first <= end + 1 && last > end);
                end = last;
            }
            prop_assert_eq!(Some(end + 1), (after + 1..).find(|index| !has(index)));
        }

        #[test]
        fn deletion_leaves_the_two_newest_checkpoints_whole(names in prop::collection::btree_set(any_name(), 0..60)) {
            let (names, own) = (Vec::from_iter(names), Lineage { times_forced: 1, ..FIRST });
            let gone = obsolete(&names, own);
            prop_assert!(gone.iter().all(|name| name.lineage <= own));
            let kept = names.iter().rev().filter(|name| name.lineage <= own && name.checkpoint().is_some()).take(2);
            for manifest in kept {
                let index = manifest.checkpoint().unwrap();
                let same = || names.iter().filter(|name| name.lineage == manifest.lineage);
                let mut needed: Vec<Name> = cover(same().map(|name| (*name, ())), index).iter().map(|one| one.0).collect();
                needed.extend(same().filter(|name| matches!(name.content, Content::Part { index: at, .. } if at == index)));
                prop_assert!(!gone.contains(manifest) && needed.iter().all(|name| !gone.contains(name)));
            }
            prop_assert!(names.iter().filter(|name| name.lineage <= own && !gone.contains(name)).filter_map(Name::checkpoint).count() <= 2);
        }
    }
}
