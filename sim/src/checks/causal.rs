//! Checks causal consistency: reads are monotonic, miss no write in their causal past, and return a state that existed.
//! A client's past grows through its replies and reads, and through each command's dependencies in all its groups.
//!
//! The check replays the clients' observations in order of time. A replica's answer names the log index that was read.
//! A cached answer names none, so it passes if it was correct in some *span* of indexes that misses nothing in the
//! client's past. A *stream* carries a group's invalidations to a client, and its *position* is the index that it has
//! reached. Commands are identified by their numbers in the `History`.
//!
//! The *ledger* is the run's record of what replicas executed and clients saw. A command accesses a key in one of three
//! modes: it reads it, writes it, or *adds* to it, as a create adds to its directory. Adds commute. A command of
//! several groups is decided from each group's *contribution*, which precedes its execution there.

use std::collections::{BTreeMap, HashMap};

use metadata::wire::footprint::key_inode;
use metadata::wire::op::{FsOp, RenameMode};
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{Attr, FileKind};
use multicast::command::{Key, Mode};
use multicast::ids::GroupId;

use super::history::{History, footprint};
use super::ledger::{Execution, Ledger, Observation, ReadSource};
use super::truth::{Span, fits};

/// A read of a group whose stream has reached `position`.
struct StreamRead<'a> {
    group: GroupId,
    op: &'a ReadOp,
    position: u64,
}

/// A set of commands, as a bitmap indexed by command number.
#[derive(Clone, Debug, Default)]
struct Past(Vec<u64>);

impl Past {
    fn add(&mut self, number: usize) {
        if self.0.len() <= number / 64 {
            self.0.resize(number / 64 + 1, 0);
        }
        self.0[number / 64] |= 1 << (number % 64);
    }

    fn has(&self, number: usize) -> bool {
        self.0
            .get(number / 64)
            .is_some_and(|word| word >> (number % 64) & 1 == 1)
    }

    fn merge(&mut self, other: &Past) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        for (own, theirs) in self.0.iter_mut().zip(&other.0) {
            *own |= theirs;
        }
    }
}

/// The changes of each key: log index and command number.
type Changes = BTreeMap<(GroupId, Key), Vec<(u64, usize)>>;

/// A directory's attributes as predicted in the reply to a client's own update, before the directory's group has
/// executed it. If that group orders a commuting update first, it never has this state: the client sees its own update
/// before one that it does not know of. Also a file's, see [`Causes::without_blocks`].
struct AnnouncedAttr {
    attr: Attr,
    number: usize,
}

struct Causes<'a> {
    history: &'a History<'a>,
    /// Commands whose effect each command saw directly.
    saw: Vec<Vec<usize>>,
    /// The causal past of each command's client at the first submission.
    knew: HashMap<usize, Past>,
    /// The memoised results of `close`: each command with its transitive causes.
    closed: HashMap<usize, Past>,
    changes: Changes,
}

/// Checks every read.
///
/// # Errors
/// The first read that is stale or returns a state that never existed.
pub fn check(ledger: &Ledger, history: &History<'_>) -> Result<(), String> {
    let mut causes = Causes::new(ledger, history);
    let mut pasts: BTreeMap<usize, Past> = BTreeMap::new();
    // The client's past at the start of each read, by client and read number.
    let mut asked: HashMap<(usize, u64), Past> = HashMap::new();
    // The time and command of each reply of a group, for the check of linearizable reads.
    let mut acknowledged: BTreeMap<GroupId, Vec<(u64, usize)>> = BTreeMap::new();
    // The span in which each page of a listing was correct, by client and read number.
    let mut listed_at: HashMap<(usize, u64), Span> = HashMap::new();
    let mut announced: HashMap<usize, Vec<AnnouncedAttr>> = HashMap::new();
    // Each client's own commands of several groups, with the files in their outcomes.
    let mut contributed: HashMap<usize, Vec<AnnouncedAttr>> = HashMap::new();
    // The highest position of each client's streams: a new stream may start behind an earlier one.
    let mut told_most: HashMap<(usize, GroupId), u64> = HashMap::new();
    for seen in &ledger.seen {
        match seen {
            Observation::Submitted { client, id, .. } => {
                if let Some(&number) = history.numbers.get(id) {
                    let past = pasts.entry(*client).or_default().clone();
                    causes.knew.entry(number).or_insert(past);
                }
            }
            Observation::Replied {
                at,
                client,
                id,
                group,
                outcome,
            } => {
                let Some(&number) = history.numbers.get(id) else {
                    continue;
                };
                if history.first(number).is_some_and(is_release) {
                    continue;
                }
                let directories = outcome.as_ref().map_or(&[][..], Done::directories).iter();
                let elsewhere = directories.filter(|attr| attr.home != *group);
                let told = elsewhere.map(|attr| AnnouncedAttr {
                    attr: attr.clone(),
                    number,
                });
                announced.entry(*client).or_default().extend(told);
                if history.executions[number].len() > 1 {
                    let files = outcome
                        .iter()
                        .flat_map(Done::inodes)
                        .filter(|attr| attr.kind == FileKind::File);
                    let files = files.map(|attr| AnnouncedAttr {
                        attr: attr.clone(),
                        number,
                    });
                    contributed.entry(*client).or_default().extend(files);
                }
                acknowledged.entry(*group).or_default().push((*at, number));
                let closed = causes.close(number);
                pasts.entry(*client).or_default().merge(&closed);
            }
            Observation::Asked { client, ask } => {
                asked.insert((*client, *ask), pasts.entry(*client).or_default().clone());
            }
            Observation::Listing { client, listed } => {
                let spans: Vec<Span> = listed
                    .pieces
                    .iter()
                    .filter_map(|(ask, _)| listed_at.get(&(*client, *ask)).copied())
                    .collect();
                ledger.check_listed(listed, &spans).map_err(|what| {
                    format!(
                        "client {client} listed {} of {} at {spans:?}: {what}",
                        listed.dir, listed.group
                    )
                })?;
            }
            Observation::Read {
                ask,
                client,
                group,
                op,
                result,
                index,
                how: ReadSource::Cache { told },
                ..
            } => {
                let past = asked.remove(&(*client, *ask)).unwrap_or_default();
                // Assume the earliest state that the client's past allows; it need not know later ones.
                let files = contributed.get(client).map_or(&[][..], Vec::as_slice);
                let spans = ledger.when_true(*group, op, &causes.without_blocks(result, files, told.0), index.0);
                let is_owed = |number| past.has(number) && !causes.may_lack(result, number);
                let misses = |span: &Span| causes.misses(*group, op, span.until, is_owed);
                let shown = spans.iter().find(|span| misses(span).is_none()).map(|span| span.from);
                let own = announced.get(client).map_or(&[][..], Vec::as_slice);
                let position = told_most.entry((*client, *group)).or_default();
                *position = told.0.max(*position);
                let position = *position;
                let pending = || {
                    causes.announced(
                        ledger,
                        StreamRead {
                            group: *group,
                            op,
                            position,
                        },
                        result,
                        own,
                        &past,
                    )
                };
                let Some(shown) = shown.or_else(pending) else {
                    let why = match spans.last().and_then(misses) {
                        Some((_, missed)) => format!("{} at {:?}", history.ids[missed], history.index(missed, *group)),
                        None => "that this state never existed".to_owned(),
                    };
                    return Err(format!(
                        "client {client} answered {op:?} of {group} from its cache, at {index}: {result:?}, and \
                         missed {why}"
                    ));
                };
                // The same names may recur, so the answer could be from any of these spans.
                if let (ReadOp::ReadDir { .. }, Some(last)) = (op, spans.last()) {
                    listed_at.insert(
                        (*client, *ask),
                        Span {
                            from: shown,
                            until: last.until,
                        },
                    );
                }
                for number in causes.seen_by(*group, op, shown) {
                    let closed = causes.close(number);
                    pasts.entry(*client).or_default().merge(&closed);
                }
            }
            Observation::Read {
                ask,
                since,
                client,
                group,
                op,
                result,
                index,
                how,
            } => {
                if let Some(answer) = ledger.answer_at(*group, op, index.0) {
                    fits(op, result, answer).then_some(()).ok_or_else(|| {
                        format!(
                            "client {client} read {op:?} of {group} at {index} as {result:?}, but the correct \
                            answer was {answer:?}"
                        )
                    })?;
                }
                if let ReadOp::ReadDir { .. } = op {
                    listed_at.insert(
                        (*client, *ask),
                        Span {
                            from: index.0,
                            until: index.0,
                        },
                    );
                }
                // Use the past at the time of the request: later events are concurrent with the read.
                let mut past = asked.remove(&(*client, *ask)).unwrap_or_default();
                let is_owed = |number| past.has(number) && !causes.may_lack(result, number);
                if let Some((key, missed)) = causes.misses(*group, op, index.0, is_owed) {
                    return Err(format!(
                        "client {client} read {op:?} of {group} at {index} and missed its cause {} at {:?} ({key:?})",
                        history.ids[missed],
                        history.index(missed, *group)
                    ));
                }
                if *how == ReadSource::Primary {
                    let told = acknowledged.get(group).map_or(&[][..], Vec::as_slice);
                    let before = |number: usize| told.iter().any(|&(at, other)| other == number && at < *since);
                    if let Some((_, missed)) = causes.misses(*group, op, index.0, before) {
                        let id = history.ids[missed];
                        return Err(format!(
                            "a linearizable read of {op:?} at {index} of {group} missed {id}"
                        ));
                    }
                }
                for number in causes.seen_by(*group, op, index.0) {
                    let closed = causes.close(number);
                    pasts.entry(*client).or_default().merge(&closed);
                    past.merge(&closed);
                }
                // Attributes attached to the answer must be consistent with it.
                asked.insert((*client, *ask), past);
            }
        }
    }
    Ok(())
}

impl<'a> Causes<'a> {
    fn new(ledger: &Ledger, history: &'a History<'a>) -> Causes<'a> {
        let mut saw = vec![Vec::new(); history.ids.len()];
        let mut changes = Changes::new();
        for &group in ledger.executed.keys() {
            // The changes of each key since its last write, that write included. Earlier ones are causes of the write.
            let mut news: HashMap<Key, Vec<usize>> = HashMap::new();
            for execution in ledger.decided(group) {
                let number = history.numbers[&execution.command.id];
                for (key, mode) in footprint(execution) {
                    let before = news.entry(key).or_default();
                    if mode != Mode::Add {
                        saw[number].extend(before.iter().copied());
                    }
                    if mode.changes() && has_changed(execution) {
                        changes
                            .entry((group, key))
                            .or_default()
                            .push((execution.index.0, number));
                        if mode == Mode::Write {
                            before.clear();
                        }
                        before.push(number);
                    }
                }
            }
        }
        Causes {
            history,
            saw,
            knew: HashMap::new(),
            closed: HashMap::new(),
            changes,
        }
    }

    /// The transitive closure: a command with all its direct and indirect causes.
    fn close(&mut self, number: usize) -> Past {
        let mut open = vec![number];
        while let Some(&next) = open.last() {
            if self.closed.contains_key(&next) {
                open.pop();
                continue;
            }
            let missing: Vec<usize> = self.saw[next]
                .iter()
                .copied()
                .filter(|saw| !self.closed.contains_key(saw))
                .collect();
            if !missing.is_empty() && open.len() <= self.saw.len() * 2 {
                open.extend(missing);
                continue;
            }
            let mut past = self.knew.get(&next).cloned().unwrap_or_default();
            past.add(next);
            for saw in &self.saw[next] {
                if let Some(closed) = self.closed.get(saw) {
                    past.merge(closed);
                }
            }
            self.closed.insert(next, past);
            open.pop();
        }
        self.closed.get(&number).cloned().unwrap_or_default()
    }

    /// Whether `result` may lack the command although that is in the reader's past. This holds for a command of several
    /// groups that only adds to a directory, if the directory's attributes are *provisional*: marked as possibly
    /// incomplete, because a change of its entries waits for a silent group.
    fn may_lack(&self, result: &ReadResult, number: usize) -> bool {
        let Ok(ReadAnswer::Attr(attr)) = result else {
            return false;
        };
        let executions = &self.history.executions[number];
        let adds = |execution: &&Execution| footprint(execution).contains(&(key_inode(attr.ino), Mode::Add));
        attr.is_provisional() && executions.len() > 1 && executions.get(&attr.home).is_some_and(adds)
    }

    /// A change in the reader's past that is later than the state it read.
    fn misses(&self, group: GroupId, op: &ReadOp, index: u64, in_past: impl Fn(usize) -> bool) -> Option<(Key, usize)> {
        for key in op.keys() {
            let changes = self.changes.get(&(group, key)).map_or(&[][..], Vec::as_slice);
            let missed = changes
                .iter()
                .rev()
                .take_while(|(at, _)| *at > index)
                .find(|(_, number)| in_past(*number));
            if let Some(&(_, number)) = missed {
                return Some((key, number));
            }
        }
        None
    }

    /// If `result` is a valid [`AnnouncedAttr`], returns the index that it was based on. It is valid while the stream,
    /// at `position`, has not reported the update, and nothing else in the client's past is later.
    fn announced(
        &self,
        ledger: &Ledger,
        StreamRead { group, op, position }: StreamRead<'_>,
        result: &ReadResult,
        announced: &[AnnouncedAttr],
        past: &Past,
    ) -> Option<u64> {
        announced.iter().find_map(|AnnouncedAttr { attr, number }| {
            // Without an update between contribution and execution, the answer must match a real state.
            let executed = self.history.index(*number, group).unwrap_or(u64::MAX);
            let contributed = ledger.contributed.get(&(group, self.history.ids[*number]))?.0;
            let is_changed_until = |end: u64| {
                op.keys().into_iter().any(|key| {
                    let changes = self.changes.get(&(group, key)).map_or(&[][..], Vec::as_slice);
                    changes.iter().any(|(at, _)| *at > contributed && *at < end)
                })
            };
            // An invalidation from the stream voids the announcement.
            let is_beside_another = is_changed_until(executed) && !is_changed_until(position + 1);
            let was = Ok(ReadAnswer::Attr(Box::new(attr.clone())));
            let shows = attr.home == group && *op == ReadOp::GetAttr { ino: attr.ino } && fits(op, result, &was);
            let missed = |other: usize| other != *number && past.has(other);
            (executed > position && is_beside_another && shows && self.misses(group, op, contributed, missed).is_none())
                .then_some(contributed)
        })
    }

    /// The result with no blocks allocated, which fits any number, if it shows a file as the outcome of one of these
    /// commands does. A truncated file may have lost blocks since its contribution, and its client learns that only
    /// when the stream, at `position`, passes the command.
    fn without_blocks(&self, result: &ReadResult, files: &[AnnouncedAttr], position: u64) -> ReadResult {
        let Ok(ReadAnswer::Attr(told)) = result else {
            return result.clone();
        };
        let is_ahead = |number| {
            self.history
                .index(number, told.home)
                .is_none_or(|executed| executed >= position)
        };
        let is_contributed = files.iter().any(|file| file.attr == **told && is_ahead(file.number));
        let allocated = if is_contributed { 0 } else { told.allocated };
        Ok(ReadAnswer::Attr(Box::new(Attr {
            allocated,
            ..Attr::clone(told)
        })))
    }

    /// The commands whose effect a read at that index shows.
    fn seen_by(&self, group: GroupId, op: &ReadOp, index: u64) -> Vec<usize> {
        let changes = op.keys().into_iter().filter_map(|key| self.changes.get(&(group, key)));
        let seen = changes
            .flatten()
            .filter(|(at, _)| *at <= index)
            .map(|(_, number)| *number);
        debug_assert!(
            self.history.ids.len() == self.saw.len(),
            "one list of causes per command"
        );
        seen.collect()
    }
}

/// No program sees the release of an orphan, so it is neither a cause nor an effect.
fn is_release(execution: &Execution) -> bool {
    matches!(*execution.op, FsOp::ReleaseOrphans { .. })
}

/// False for a refused command, for a release, and for a rename between two names of one inode.
fn has_changed(execution: &Execution) -> bool {
    let idle = match &*execution.op {
        FsOp::Rename {
            source,
            target: Some(target),
            mode,
            ..
        } => source.ino == target.ino && *mode != RenameMode::NoReplace,
        _ => false,
    };
    execution.outcome.is_ok() && !idle && !is_release(execution)
}
