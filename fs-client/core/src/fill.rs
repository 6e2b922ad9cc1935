//! Fills the cache from replies. Runs on the connection's task, in stream order.
//!
//! A group's *stream* is the sequence of invalidations that one replica sends to this client. The answer to a read is
//! cached only if it came over the stream's connection. The outcome of this client's own update is cached too, which
//! saves reading back what it has just changed. For an update of several groups (its *destinations*) there are three
//! cases:
//!
//! - `update` caches the outcome for the group that answered.
//! - `elsewhere` caches it for the other destinations, which may not have executed the update yet.
//! - `executed` caches it when one of those destinations reports the execution in its stream.
//!
//! The last two can concern the same group. A cached listing counts the names that this client adds and removes, so
//! each change must be *counted* there only once.

use std::sync::Arc;

use metadata::wire::op::{FsOp, NewNode, RenameMode};
use metadata::wire::outcome::{Done, OpError, Outcome};
use metadata::wire::publish::Publish;
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{Attr, Dirent, FileKind, NodeRef};
use multicast::Elsewhere;
use multicast::command::{Destination, Key};
use multicast::ids::{GroupId, LogIndex, VectorClock};

use crate::cache::{Cache, Fill};
use crate::content::FileMap;
use crate::listings::{ASKED_MAX, NameChange};
use crate::progress::StreamId;

/// The read request that a reply belongs to.
#[derive(Clone, Copy, Debug)]
pub struct Question<'a> {
    /// The group that was read.
    pub group: GroupId,
    /// The read operation.
    pub op: &'a ReadOp,
    /// The group's [`Cache::effects`] when the request was sent: the log index up to which the client may have seen
    /// this group's multi-group updates executed in other groups. A reply is not cached if it may predate such an
    /// *effect*.
    pub asked: LogIndex,
}

/// Caches the result of a read. `stream` carried the reply and will invalidate its keys.
pub fn read(cache: &Cache, stream: StreamId, question: &Question<'_>, result: &ReadResult, as_of: LogIndex) {
    let Question { group, op, asked } = *question;
    let Some(fill) = cache.fill(group, Some(stream), as_of, asked) else {
        return;
    };
    match (op, result) {
        (ReadOp::Lookup { parent, name }, Ok(ReadAnswer::Lookup(found))) => {
            fill.dirent(*parent, name, found.as_ref().map(|(dirent, _)| *dirent));
            if let Some((_, Some(attr))) = found {
                fill.attr(attr);
            }
        }
        (ReadOp::GetAttr { .. }, Ok(ReadAnswer::Attr(attr))) => fill.attr(attr),
        (ReadOp::ReadDir { dir, after, plus, .. }, Ok(ReadAnswer::Entries { entries, end })) => {
            fill.page(*dir, *after, entries, *end);
            // Without its attributes, a name would save no request.
            if *plus {
                fill.listed_names(*dir, entries);
            }
            if *after == 0 && *end && entries.len() as u64 <= ASKED_MAX {
                fill.listing(*dir, entries.iter().map(|entry| &entry.name));
            }
            for attr in entries.iter().filter_map(|entry| entry.attr.as_ref()) {
                fill.attr(attr);
            }
        }
        (ReadOp::Content { offset, len, .. }, Ok(ReadAnswer::Content { attr, content })) => {
            fill.attr(attr);
            if let Some(map) = FileMap::new((**attr).clone(), content.clone(), *offset, *len) {
                fill.map(&Arc::new(map));
            }
        }
        (ReadOp::ReadLink { ino }, Ok(ReadAnswer::Target(target))) => fill.target(*ino, target),
        (ReadOp::GetXattr { ino, name }, Ok(ReadAnswer::Xattr(value))) => fill.xattr(*ino, name, Some(value)),
        (ReadOp::GetXattr { ino, name }, Err(OpError::Errno(metadata::wire::outcome::Errno::NoXattr))) => {
            fill.xattr(*ino, name, None);
        }
        _ => {}
    }
}

/// How long entries filled from the outcome of this client's update stay valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validity {
    /// Until this stream invalidates them: the replica has subscribed the session to the outcome's keys, as for a read,
    /// and no prepared update is about to change one of them.
    Noted(StreamId),
    /// Only until a newer state of the group is seen: there is no subscription.
    Unnoted {
        /// The group's [`Cache::effects`] when the update was sent.
        asked: LogIndex,
    },
}

/// Caches the outcome of this client's update for the group that answered. Without a subscription, the changed keys are
/// dropped first. True if the cache accepted the outcome.
pub fn update(
    cache: &Cache,
    group: GroupId,
    destinations: &[Destination],
    op: &FsOp,
    outcome: &Outcome,
    as_of: LogIndex,
    validity: Validity,
) -> bool {
    // With a subscription the outcome counts as requested at `as_of`. An update waits for every conflicting prepared
    // update whose effect its client had seen.
    let (stream, asked) = match validity {
        Validity::Noted(stream) => (Some(stream), as_of),
        Validity::Unnoted { asked } => (None, asked),
    };
    if stream.is_none() {
        cache.forget(group, changed(destinations, group));
    }
    let Ok(done) = outcome else { return false };
    let fill = cache.fill(group, stream, as_of, asked);
    if let Some(fill) = &fill {
        apply_outcome(fill, group, op, done, false);
    }
    fill.is_some()
}

/// Caches the outcome that another destination of this client's update reports in its stream. `is_counted`: the name
/// changes have already been applied to the listings. True if the cache accepted the outcome.
pub fn executed(
    cache: &Cache,
    (group, stream): (GroupId, StreamId),
    (op, done): (&FsOp, &Done),
    as_of: LogIndex,
    is_counted: bool,
) -> bool {
    let fill = cache.fill(group, Some(stream), as_of, as_of);
    if let Some(fill) = &fill {
        apply_outcome(fill, group, op, done, is_counted);
    }
    fill.is_some()
}

/// Caches the outcome of this client's update for the destinations that did not answer. Returns the groups for which
/// the cache accepted it.
///
/// The update has yet to execute there, but its names and inodes are locked. So their future state is valid until the
/// group's stream invalidates their keys, which have been subscribed since the group logged the update. `elsewhere` has
/// the update's position in those groups; `asked` has the effects seen when the update was sent; `counted` lists the
/// groups for which the outcome has already been applied.
pub fn elsewhere(
    cache: &Cache,
    destinations: &[Destination],
    (op, outcome): (&FsOp, &Outcome),
    elsewhere: &[Elsewhere],
    (asked, counted): (&VectorClock, &[GroupId]),
) -> Vec<GroupId> {
    let mut learned = Vec::new();
    for own in elsewhere {
        let before = cache.effects(own.group);
        cache.see_own(own, changed(destinations, own.group));
        // Fill only if the request carried all effects seen so far. The outcome reflects the effects that precede the
        // update in this group, because they are part of the group's contribution to it.
        let is_news = asked.effects(own.group) >= before && !counted.contains(&own.group);
        if let (true, Ok(done)) = (is_news, outcome)
            && let Some(fill) = cache.fill_own(own.group, own.index, changed(destinations, own.group).collect())
        {
            apply_outcome(&fill, own.group, op, done, false);
            learned.push(own.group);
        }
    }

    // Where the reply gives no position, the changed keys can only be dropped.
    let is_listed = |group| elsewhere.iter().any(|own| own.group == group);
    for destination in destinations.iter().filter(|destination| !is_listed(destination.group)) {
        cache.forget(destination.group, changed(destinations, destination.group));
    }
    learned
}

/// The keys that an update changes in one of its groups.
pub fn changed(destinations: &[Destination], group: GroupId) -> impl Iterator<Item = Key> {
    let footprints = destinations
        .iter()
        .filter(move |destination| destination.group == group);
    let keys = footprints.flat_map(|destination| &destination.footprint);
    keys.filter(|(_, mode)| mode.changes()).map(|(key, _)| *key)
}

/// Caches the names and inodes of `group` as the update has left them. `is_counted`: its name changes have already been
/// applied to the listings.
fn apply_outcome(fill: &Fill<'_>, group: GroupId, op: &FsOp, done: &Done, is_counted: bool) {
    let there = |attr: &Attr| {
        Some(Dirent {
            ino: attr.ino,
            kind: attr.kind,
            home: attr.home,
        })
    };
    match (op, done) {
        // `fill.attr` updates only the attributes. `fill.replace` also drops the cached content map and xattrs.
        (FsOp::Create { parent, name, node, .. }, Done::Node { attr, .. }) => {
            if parent.home == group {
                fill.dirent(parent.ino, name, there(attr));
            }
            fill.replace(attr);
            match node {
                NewNode::Symlink { target } => fill.target(attr.ino, target),
                NewNode::Directory { .. } | NewNode::Subvolume { .. } | NewNode::Resharded { .. } => {
                    fill.empty_directory(attr)
                }
                _ => {}
            }
        }
        (FsOp::CreateWritten { parent, name, .. }, Done::Node { attr, .. }) => {
            fill.dirent(parent.ino, name, there(attr));
            fill.replace(attr);
        }
        (FsOp::Link { parent, name, .. }, Done::Node { attr, .. }) => {
            if parent.home == group {
                fill.dirent(parent.ino, name, there(attr));
            }
            fill.attr(attr);
        }
        (
            FsOp::Unlink { parent, name, .. }
            | FsOp::Rmdir { parent, name, .. }
            | FsOp::Publish(Publish { parent, name, .. }),
            Done::Removed { attr, .. },
        ) => {
            if parent.home == group {
                fill.dirent(parent.ino, name, None);
            }
            if attr.nlink == 0 || attr.kind == FileKind::Directory {
                fill.forget_inode(attr.ino);
            } else {
                fill.attr(attr);
            }
        }
        (
            FsOp::Rename {
                from_parent,
                from_name,
                to_parent,
                to_name,
                mode,
                ..
            },
            Done::Renamed { attr, target, .. },
        ) => {
            let exchanged = *mode == RenameMode::Exchange;
            // A rename between two names of one inode changes nothing: both names stay.
            let idle = target.as_ref().is_some_and(|target| target.ino == attr.ino);
            // The outcome lacks a whiteout's inode number.
            if from_parent.home == group && !matches!(mode, RenameMode::Whiteout { .. }) {
                let back = target.as_deref().filter(|_| exchanged || idle).and_then(there);
                fill.dirent(from_parent.ino, from_name, back);
            }
            if to_parent.home == group {
                fill.dirent(to_parent.ino, to_name, there(attr));
            }
            // A directory's attributes in `attr` may be older than those in `directories`.
            if attr.kind == FileKind::Directory {
                fill.forget_inode(attr.ino);
            } else {
                fill.replace(attr);
            }
            if let Some(target) = target
                && !idle
            {
                fill.forget_inode(target.ino);
            }
        }
        (FsOp::Publish(Publish { parent, name, .. }), Done::Renamed { attr, target, .. }) => {
            if parent.home == group {
                fill.dirent(parent.ino, name, there(attr));
            }
            fill.replace(attr);
            if let Some(target) = target {
                fill.forget_inode(target.ino);
            }
        }
        (FsOp::SetAttr { set, .. }, Done::Node { attr, .. }) => {
            // A new size invalidates the cached content.
            if set.size.is_some() {
                fill.replace(attr)
            } else {
                fill.attr(attr)
            }
        }
        (
            FsOp::Write { .. } | FsOp::WriteAndSet { .. } | FsOp::SetXattr { .. } | FsOp::RemoveXattr { .. },
            Done::Node { attr, .. },
        ) => {
            fill.replace(attr);
        }
        (FsOp::SetPlacement { .. } | FsOp::Unprotect { .. } | FsOp::MoveInode { .. }, Done::Node { attr, .. }) => {
            fill.replace(attr)
        }
        _ => {}
    }
    for directory in done.directories() {
        fill.attr(directory);
    }
    apply_name_changes(fill, group, op, done, is_counted);
}

/// Applies added and removed names to their directories' listings. A name that only changes its inode is neither.
fn apply_name_changes(fill: &Fill<'_>, group: GroupId, op: &FsOp, done: &Done, is_counted: bool) {
    let mut changes: Vec<(NodeRef, NameChange<'_>)> = Vec::new();
    let came = |name| NameChange { name, is_there: true };
    let went = |name| NameChange { name, is_there: false };
    match (op, done) {
        (
            FsOp::Create { parent, name, .. }
            | FsOp::CreateWritten { parent, name, .. }
            | FsOp::Link { parent, name, .. },
            Done::Node { .. },
        )
        | (FsOp::Publish(Publish { parent, name, .. }), Done::Renamed { target: None, .. }) => {
            changes.push((*parent, came(name)));
        }
        (
            FsOp::Unlink { parent, name, .. }
            | FsOp::Rmdir { parent, name, .. }
            | FsOp::Publish(Publish { parent, name, .. }),
            Done::Removed { .. },
        ) => {
            changes.push((*parent, went(name)));
        }
        (
            FsOp::Rename {
                from_parent,
                from_name,
                to_parent,
                to_name,
                mode,
                ..
            },
            Done::Renamed { attr, target, .. },
        ) if *mode != RenameMode::Exchange && target.as_ref().is_none_or(|target| target.ino != attr.ino) => {
            if !matches!(mode, RenameMode::Whiteout { .. }) {
                changes.push((*from_parent, went(from_name)));
            }
            if target.is_none() {
                changes.push((*to_parent, came(to_name)));
            }
        }
        _ => {}
    }

    // Apply all changes of one directory together, because its new version includes them all.
    changes.retain(|(dir, _)| dir.home == group);
    while let Some((dir, _)) = changes.first().copied() {
        let same: Vec<_> = changes
            .extract_if(.., |(other, _)| other.ino == dir.ino)
            .map(|(_, change)| change)
            .collect();
        let now = done.directories().iter().find(|attr| attr.ino == dir.ino);
        // Counting a change twice could hide another client's change.
        let news = if is_counted { &[][..] } else { &same[..] };
        fill.names(dir.ino, news, now);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use metadata::wire::footprint::key_inode;
    use metadata::wire::read::ListEntry;
    use metadata::wire::types::InodeId;
    use multicast::ids::SessionId;

    use super::*;
    use crate::progress::Progress;

    const HERE: GroupId = GroupId(1);
    const THERE: GroupId = GroupId(2);
    const OWN: SessionId = SessionId(5);

    fn attr(ino: u64, kind: FileKind, home: GroupId) -> Attr {
        Attr::blank(NodeRef {
            ino: InodeId(ino),
            kind,
            home,
        })
    }

    fn told(cache: &Cache, stream: StreamId, attr: &Attr) {
        let op = ReadOp::GetAttr { ino: attr.ino };
        let question = Question {
            group: THERE,
            op: &op,
            asked: LogIndex::ZERO,
        };
        read(
            cache,
            stream,
            &question,
            &Ok(ReadAnswer::Attr(Box::new(attr.clone()))),
            LogIndex(10),
        );
    }

    #[test]
    fn listed_names_last_until_their_directory_changes_and_displace_no_subscribed_name() {
        let cache = Cache::new(Arc::new(Progress::new(OWN, [THERE])), 100);
        let (stream, dir) = (cache.begin_stream(THERE, LogIndex(10)), InodeId(7));
        let dirent = NodeRef {
            ino: InodeId(8),
            kind: FileKind::File,
            home: THERE,
        };
        let tell = |op, answer, index| {
            let question = Question {
                group: THERE,
                op: &op,
                asked: LogIndex::ZERO,
            };
            read(&cache, stream, &question, &Ok(answer), LogIndex(index));
        };
        let list = |names: &[&'static str], index| {
            let entry = |name: &&'static str| ListEntry {
                cookie: 3,
                name: (*name).into(),
                dirent,
                attr: None,
            };
            let entries = names.iter().map(entry).collect();
            let op = ReadOp::ReadDir {
                dir,
                after: 0,
                limit: 2,
                plus: true,
            };
            tell(op, ReadAnswer::Entries { entries, end: false }, index);
        };
        let known = || ["asked", "listed"].map(|name| cache.dirent(THERE, dir, name.as_bytes()).is_some());
        tell(
            ReadOp::Lookup {
                parent: dir,
                name: "asked".into(),
            },
            ReadAnswer::Lookup(Some((dirent, None))),
            10,
        );
        list(&["asked", "listed"], 10);
        assert_eq!(known(), [true, true]);
        cache.invalidate(THERE, stream, &[key_inode(dir)], (LogIndex(11), LogIndex(11)));
        assert_eq!(known(), [true, false]);
        list(&["listed"], 10);
        assert_eq!(known(), [true, false], "the page is older than the change");
        list(&["other"], 11);
        assert_eq!(known(), [true, false], "a later page revives nothing");
        list(&["listed"], 11);
        assert_eq!(known(), [true, true]);
        cache.forget(THERE, [key_inode(dir)]);
        assert_eq!(known(), [true, false], "an own update");
    }

    /// Renames a file into a directory of another group, which prepared the rename at or before 12. `prior`: other
    /// effects that the reply shows. `before`: stream events that precede the reply. Returns what is then cached of
    /// that group: an unrelated inode, the directory's size, the new name.
    fn renamed_after(
        prior: u64,
        before: impl FnOnce(&Cache, StreamId),
        then: impl FnOnce(&Cache, StreamId, &FsOp, &Done),
    ) -> (bool, Option<u64>, bool) {
        let cache = Cache::new(Arc::new(Progress::new(OWN, [HERE, THERE])), 100);
        let stream = cache.begin_stream(THERE, LogIndex(10));
        let (dir, bystander) = (attr(7, FileKind::Directory, THERE), attr(8, FileKind::File, THERE));
        told(&cache, stream, &dir);
        told(&cache, stream, &bystander);
        let node = |ino, kind, home| NodeRef {
            ino: InodeId(ino),
            kind,
            home,
        };
        let op = FsOp::Rename {
            from_parent: node(5, FileKind::Directory, HERE),
            from_name: "f".into(),
            source: node(6, FileKind::File, HERE),
            to_parent: node(7, FileKind::Directory, THERE),
            to_name: "g".into(),
            target: None,
            mode: RenameMode::Replace,
            ancestors: Vec::new(),
            keep_open: false,
        };
        let grown = Attr {
            size: 1,
            data_version: 1,
            ..dir
        };
        let moved = Box::new(attr(6, FileKind::File, THERE));
        let done = Done::Renamed {
            attr: moved,
            target: None,
            directories: vec![grown],
        };
        let mut dependencies = VectorClock::new();
        dependencies.advance_effects(THERE, LogIndex(12), OWN);
        dependencies.advance_effects(THERE, LogIndex(prior), SessionId(9));
        cache.invalidate(THERE, stream, &[], (LogIndex(12), LogIndex(10)));
        before(&cache, stream);
        let own = [Elsewhere {
            group: THERE,
            index: LogIndex(12),
        }];
        let others: Vec<Destination> = op.destinations().into_iter().filter(|to| to.group == THERE).collect();
        elsewhere(
            &cache,
            &others,
            (&op, &Ok(done.clone())),
            &own,
            (&VectorClock::new(), &[]),
        );
        let _ = cache.progress().depend(&dependencies);
        then(&cache, stream, &op, &done);
        let is_named = cache.dirent(THERE, InodeId(7), b"g").is_some();
        (
            cache.attr(THERE, InodeId(8)).is_some(),
            cache.attr(THERE, InodeId(7)).map(|dir| dir.size),
            is_named,
        )
    }

    fn renamed(prior: u64, then: impl FnOnce(&Cache, StreamId, &FsOp, &Done)) -> (bool, Option<u64>, bool) {
        renamed_after(prior, |_, _| {}, then)
    }

    #[test]
    fn own_rename_is_known_in_the_other_group_before_it_executes_there() {
        assert_eq!(renamed(0, |_, _, _, _| {}), (true, Some(1), true));
        // The stream had passed everything up to 10.
        assert_eq!(renamed(10, |_, _, _, _| {}), (true, Some(1), true));
        assert_eq!(
            renamed(11, |_, _, _, _| {}),
            (false, Some(1), true),
            "another's effect came before it"
        );
    }

    #[test]
    fn own_rename_stays_known_until_the_stream_tells_otherwise_if_it_began_before() {
        let later = |tells: fn(&Cache, StreamId)| move |cache: &Cache, stream, _: &FsOp, _: &Done| tells(cache, stream);
        let others = |cache: &Cache, stream: StreamId| {
            cache.invalidate(THERE, stream, &[Key(99)], (LogIndex(13), LogIndex(10)));
        };
        let the_directory = |cache: &Cache, stream: StreamId| {
            cache.invalidate(THERE, stream, &[key_inode(InodeId(7))], (LogIndex(13), LogIndex(10)));
        };
        assert_eq!(renamed(0, later(others)), (true, Some(1), true));
        assert_eq!(renamed(0, later(the_directory)), (true, None, true));
        // The same events, but before the reply.
        assert_eq!(renamed_after(0, others, |_, _, _, _| {}), (true, Some(1), true));
        assert_eq!(renamed_after(0, the_directory, |_, _, _, _| {}), (true, None, true));
        // The replica has dropped its subscriptions.
        let anew = |cache: &Cache, stream: StreamId| cache.invalidate_all(THERE, stream, LogIndex(12));
        assert_eq!(renamed_after(0, anew, |_, _, _, _| {}), (false, Some(1), true));
        assert_eq!(renamed_after(0, anew, later(others)), (false, None, false));
    }

    /// An empty directory's listing is cached; another client adds a name, then this one does. The directory's
    /// attributes come from the stream, not the reply. True if a third name is considered absent.
    fn is_absent_beside_a_stranger(is_counted: bool) -> bool {
        let cache = Cache::new(Arc::new(Progress::new(OWN, [HERE, THERE])), 100);
        let stream = cache.begin_stream(THERE, LogIndex(10));
        let dir = attr(7, FileKind::Directory, THERE);
        told(&cache, stream, &dir);
        let op = ReadOp::ReadDir {
            dir: dir.ino,
            after: 0,
            limit: 1000,
            plus: false,
        };
        let question = Question {
            group: THERE,
            op: &op,
            asked: LogIndex::ZERO,
        };
        let nothing = Ok(ReadAnswer::Entries {
            entries: Vec::new(),
            end: true,
        });
        read(&cache, stream, &question, &nothing, LogIndex(10));
        assert_eq!(cache.dirent(THERE, dir.ino, b"x"), Some(None));
        assert!(cache.page(THERE, dir.ino, 0).is_some());
        let node = NodeRef {
            ino: InodeId(6),
            kind: FileKind::File,
            home: HERE,
        };
        let parent = NodeRef {
            ino: dir.ino,
            kind: dir.kind,
            home: THERE,
        };
        let op = FsOp::Link {
            node,
            parent,
            name: "g".into(),
        };
        let link = |directories| Done::Node {
            attr: Box::new(attr(6, node.kind, HERE)),
            appended_at: None,
            directories,
        };
        cache.invalidate(THERE, stream, &[], (LogIndex(12), LogIndex(10)));
        let own = [Elsewhere {
            group: THERE,
            index: LogIndex(12),
        }];
        let others: Vec<Destination> = op.destinations().into_iter().filter(|to| to.group == THERE).collect();
        let outcome = Ok(link(Vec::new()));
        let learned = elsewhere(&cache, &others, (&op, &outcome), &own, (&VectorClock::new(), &[]));
        assert_eq!(learned, [THERE]);
        assert!(
            cache.page(THERE, dir.ino, 0).is_none(),
            "the page lacks the client's own new name"
        );
        let grown = Attr {
            size: 2,
            data_version: 2,
            ..dir
        };
        executed(
            &cache,
            (THERE, stream),
            (&op, &link(vec![grown])),
            LogIndex(14),
            is_counted,
        );
        cache.invalidate(THERE, stream, &[], (LogIndex(14), LogIndex(14)));
        cache.dirent(THERE, InodeId(7), b"x").is_some()
    }

    #[test]
    fn own_name_that_is_told_twice_does_not_hide_a_stranger_s() {
        assert!(!is_absent_beside_a_stranger(true));
        assert!(
            is_absent_beside_a_stranger(false),
            "the check detects the forbidden answer"
        );
    }

    #[test]
    fn listing_ends_with_its_stream() {
        let cache = Cache::new(Arc::new(Progress::new(OWN, [HERE, THERE])), 100);
        let dir = attr(7, FileKind::Directory, THERE);
        let stream = cache.begin_stream(THERE, LogIndex(10));
        told(&cache, stream, &dir);
        let op = ReadOp::ReadDir {
            dir: dir.ino,
            after: 0,
            limit: 1000,
            plus: false,
        };
        let nothing = Ok(ReadAnswer::Entries {
            entries: Vec::new(),
            end: true,
        });
        read(
            &cache,
            stream,
            &Question {
                group: THERE,
                op: &op,
                asked: LogIndex::ZERO,
            },
            &nothing,
            LogIndex(10),
        );
        cache.end_stream(HERE);
        assert_eq!(cache.dirent(THERE, dir.ino, b"x"), Some(None));
        cache.end_stream(THERE);
        told(&cache, cache.begin_stream(THERE, LogIndex(10)), &dir);
        assert_eq!(cache.dirent(THERE, dir.ino, b"x"), None);
    }

    #[test]
    fn own_rename_is_kept_right_once_the_other_group_has_told_it() {
        let told = |cache: &Cache, stream, op: &FsOp, done: &Done| {
            let keys: Vec<Key> = changed(&op.destinations(), THERE).collect();
            executed(cache, (THERE, stream), (op, done), LogIndex(14), true);
            cache.invalidate(THERE, stream, &keys, (LogIndex(14), LogIndex(14)));
            cache.invalidate(THERE, stream, &[], (LogIndex(15), LogIndex(15)));
        };
        assert_eq!(renamed(0, told), (true, Some(1), true));
    }
}
