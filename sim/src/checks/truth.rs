//! The correct answers to reads at each log index, against which clients' answers are judged. The ledger records a new
//! *version* of an answer whenever an update changes it. `told` names a client's answer, and `was` a recorded one.

use std::collections::BTreeSet;

use bytes::Bytes;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::read::{ListEntry, ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::Attr;
use multicast::ids::{GroupId, LogIndex};

use super::ledger::{Ledger, all_names, query_key};
use crate::task_queue::Listing;

/// An inclusive range of a group's log indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first index.
    pub from: u64,
    /// The last index.
    pub until: u64,
}

impl Ledger {
    /// The successive answers to a read, with the index from which each holds.
    fn versions_of(&self, group: GroupId, op: &ReadOp) -> &[(LogIndex, ReadResult)] {
        let question = match op {
            ReadOp::ReadDir { dir, .. } => all_names(*dir),
            _ => op.clone(),
        };
        self.versions
            .get(&query_key(group, &question))
            .map_or(&[][..], Vec::as_slice)
    }

    /// Indexes at which the read's directory entered or left the group; each restarts the history of its names.
    fn moves_of(&self, group: GroupId, op: &ReadOp) -> &[LogIndex] {
        let moves = match op {
            ReadOp::Lookup { parent: dir, .. } | ReadOp::ReadDir { dir, .. } => self.moved.get(&(group, *dir)),
            _ => None,
        };
        moves.map_or(&[][..], Vec::as_slice)
    }

    /// The correct answer at an index, if one was recorded.
    pub fn answer_at(&self, group: GroupId, op: &ReadOp, index: u64) -> Option<&ReadResult> {
        if !matches!(
            op,
            ReadOp::Lookup { .. } | ReadOp::GetAttr { .. } | ReadOp::ReadDir { .. }
        ) {
            return None;
        }
        let versions = self.versions_of(group, op);
        let behind = versions.partition_point(|(at, _)| at.0 <= index);
        let (since, answer) = &versions[behind.checked_sub(1)?];
        let moved = self.moves_of(group, op).iter().any(|at| at > since && at.0 <= index);
        (!moved).then_some(answer)
    }

    /// The spans in which a cached answer was correct: all up to `newest`, and the first after it, because a client
    /// knows its own updates before they execute everywhere.
    pub fn when_true(&self, group: GroupId, op: &ReadOp, told: &ReadResult, newest: u64) -> Vec<Span> {
        let versions = self.versions_of(group, op);
        if !self.moves_of(group, op).is_empty() {
            return vec![Span {
                from: 0,
                until: u64::MAX,
            }];
        }
        let end = |at: usize| versions.get(at).map_or(newest, |(next, _)| next.0 - 1);
        let has_no_names = match told {
            Ok(ReadAnswer::Entries { entries, .. }) => entries.is_empty(),
            _ => matches!(told, Ok(ReadAnswer::Lookup(None))),
        };
        // The initial state is not recorded: it has no names, but may have the inode.
        let is_first = has_no_names || matches!(op, ReadOp::GetAttr { .. });
        let mut spans: Vec<Span> = Vec::new();
        spans.extend(is_first.then(|| Span { from: 0, until: end(0) }));
        // An error means that the inode is yet to come, or has gone, so no attributes and no names fit it. A directory
        // may be made after it, empty, which adds no version to its names.
        let is_shown = |was: &ReadResult| if was.is_ok() { fits(op, told, was) } else { has_no_names };
        let fitting = versions.iter().enumerate().filter(|(_, (_, was))| is_shown(was));
        // The last version stays correct beyond `newest`, also across an own update that leaves the answer as it is.
        let until = |at: usize| {
            if at + 1 == versions.len() {
                u64::MAX
            } else {
                end(at + 1)
            }
        };
        spans.extend(fitting.map(|(at, (since, _))| Span {
            from: since.0,
            until: until(at).max(since.0),
        }));
        let later = spans.iter().position(|span| span.from > newest).unwrap_or(spans.len());
        spans.truncate(later + 1);
        spans
    }

    /// Checks a paged listing: a name that existed throughout appears once, and one that never existed does not appear.
    /// `spans` says when each page was correct.
    ///
    /// # Errors
    /// If a page is older than its predecessor, or a name is missing, repeated or invented.
    pub fn check_listed(&self, listed: &Listing, spans: &[Span]) -> Result<(), String> {
        let Some(&Span { from: first, .. }) = spans.first() else {
            return Ok(());
        };
        let mut last = first;
        for span in spans {
            last = last.max(span.from);
            if last > span.until {
                return Err("a later page of the listing is older than an earlier one".to_owned());
            }
        }
        let op = all_names(listed.dir);
        if !self.moves_of(listed.group, &op).is_empty() {
            return Ok(());
        }
        let versions = self.versions_of(listed.group, &op);
        let begin = versions.partition_point(|(at, _)| at.0 <= first);
        let end = versions.partition_point(|(at, _)| at.0 <= last);
        let was = begin
            .checked_sub(1)
            .map(|at| names(&versions[at].1))
            .unwrap_or_default();
        let (mut always, mut ever) = (was.clone(), was);
        for (_, answer) in &versions[begin..end] {
            let now = names(answer);
            always.retain(|name| now.contains(name));
            ever.extend(now);
        }
        let mut seen = BTreeSet::new();
        for entry in listed.pieces.iter().flat_map(|(_, entries)| entries) {
            if !seen.insert(named(entry)) {
                return Err(format!("{:?} is listed twice", entry.name));
            }
        }
        match (always.difference(&seen).next(), seen.difference(&ever).next()) {
            (Some((_, name)), _) => Err(format!("{name:?} is missing")),
            (None, Some((_, name))) => Err(format!("{name:?} never existed")),
            (None, None) => Ok(()),
        }
    }
}

fn named(entry: &ListEntry) -> (u64, Bytes) {
    (entry.cookie, entry.name.clone())
}

fn names(answer: &ReadResult) -> BTreeSet<(u64, Bytes)> {
    match answer {
        Ok(ReadAnswer::Entries { entries, .. }) => entries.iter().map(named).collect(),
        _ => BTreeSet::new(),
    }
}

/// True if a client's answer is that of the state, or, of a directory's names, the piece that was asked for.
pub fn fits(op: &ReadOp, told: &ReadResult, was: &ReadResult) -> bool {
    let ReadOp::ReadDir { after, limit, .. } = op else {
        return shows(told, was);
    };
    let (Ok(ReadAnswer::Entries { entries, end }), Ok(ReadAnswer::Entries { entries: all, .. })) = (told, was) else {
        // A directory that is gone, or was elsewhere.
        return true;
    };
    let rest: Vec<&ListEntry> = all.iter().filter(|entry| entry.cookie > *after).collect();
    let same = |(a, b): (&ListEntry, &&ListEntry)| named(a) == named(b) && a.dirent == b.dirent;
    let is_full = entries.len() as u64 == u64::from(*limit) || entries.len() < rest.len();
    entries.len() <= rest.len()
        && entries.iter().zip(&rest).all(same)
        && if *end {
            entries.len() == rest.len()
        } else {
            is_full && !entries.is_empty()
        }
}

/// True if an answer matches the state's. A lookup's attributes are optional and belong to another query; a stale
/// handle always matches, because the inode may have gone with a session.
fn shows(told: &ReadResult, was: &ReadResult) -> bool {
    match (told, was) {
        (Ok(ReadAnswer::Lookup(told)), Ok(ReadAnswer::Lookup(was))) => {
            told.as_ref().map(|(dirent, _)| dirent) == was.as_ref().map(|(dirent, _)| dirent)
        }
        (Err(OpError::Errno(Errno::StaleHandle)), _) | (_, Err(OpError::Errno(Errno::StaleHandle))) => true,
        // A truncated file loses its blocks in steps after the command, so it may show fewer than were recorded. A
        // directory's *provisional* attributes, which are marked as possibly incomplete, have a version of their own.
        (Ok(ReadAnswer::Attr(told)), Ok(ReadAnswer::Attr(was))) => {
            let Attr { allocated, .. } = **was;
            let data_version = if told.is_provisional() {
                was.data_version
            } else {
                told.data_version
            };
            told.allocated <= allocated
                && Attr {
                    allocated,
                    data_version,
                    ..Attr::clone(told)
                } == **was
        }
        _ => told == was,
    }
}
