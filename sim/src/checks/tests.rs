//! What the checkers make of histories that were written by hand.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use metadata::MemStore;
use metadata::wire::codec;
use metadata::wire::op::{FsOp, NewNode, RenameMode};
use metadata::wire::outcome::{Done, Errno, OpError, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef, TimeNs};
use multicast::command::Command;
use multicast::ids::{CommandId, GroupId, LogIndex, SessionId, VectorClock};
use multicast::{Applied, Change};

use super::causal;
use super::history::History;
use super::ledger::{Entry, Execution, Ledger, Observation, ReadSource, query_key};
use crate::workload::ROOT;

const HERE: GroupId = GroupId(0);
const THERE: GroupId = GroupId(1);

fn id(session: u64) -> CommandId {
    CommandId {
        session: SessionId(session),
        sequence: 1,
    }
}

fn node(ino: u64, kind: FileKind, home: GroupId) -> NodeRef {
    NodeRef {
        ino: InodeId::new(home, ino),
        kind,
        home,
    }
}

fn create(parent: NodeRef, name: &'static str, home: GroupId) -> FsOp {
    let node = NewNode::Directory { placement: Some(home) };
    FsOp::Create {
        parent,
        name: name.into(),
        node,
        mode: 0o755,
        uid: 0,
        gid: 0,
        home,
    }
}

fn made(node: NodeRef, directories: Vec<Attr>) -> Outcome {
    Ok(Done::Node {
        attr: Box::new(Attr::blank(node)),
        appended_at: None,
        directories,
    })
}

fn execute(ledger: &mut Ledger, places: &[(GroupId, u64)], id: CommandId, op: &FsOp, outcome: &Outcome) {
    for &(group, index) in places {
        let command = Command {
            id,
            acknowledged_below: 0,
            clock: VectorClock::new(),
            destinations: op.destinations(),
            payload: codec::encode_op(op),
        };
        let (command, op, outcome) = (Arc::new(command), Arc::new(op.clone()), outcome.clone());
        let execution = Execution {
            moment: multicast::Moment::ZERO,
            group,
            index: LogIndex(index),
            command,
            op,
            outcome,
        };
        ledger.executed.entry(group).or_default().push(execution);
    }
}

/// Its client has read of the inode, before anybody was told that it was made.
#[test]
fn what_names_an_inode_comes_behind_what_has_made_it() {
    let (dir, file) = (node(7, FileKind::Directory, THERE), node(8, FileKind::File, THERE));
    let (make, link) = (
        create(dir, "a", THERE),
        FsOp::Link {
            node: file,
            parent: ROOT,
            name: "b".into(),
        },
    );
    let mut ledger = Ledger::default();
    execute(&mut ledger, &[(THERE, 5)], id(2), &make, &made(file, Vec::new()));
    execute(
        &mut ledger,
        &[(HERE, 3), (THERE, 6)],
        id(1),
        &link,
        &made(file, Vec::new()),
    );
    let history = History::new(&ledger).unwrap();
    let order: Vec<CommandId> = history
        .order(&ledger)
        .unwrap()
        .into_iter()
        .map(|number| history.ids[number])
        .collect();
    assert_eq!(order, [id(2), id(1)]);
}

/// A client makes a directory in another group, which answers. It knows then what its own update will have made of the
/// root. Strangers make others there: one between its update's `Prepare` and its `Commit`, one between that and its
/// execution. `told`: how far its stream has come when it answers by itself.
fn answers_what_was_foretold(told: u64) -> Result<(), String> {
    let root = |size: u64| Attr {
        size,
        data_version: size,
        mtime: TimeNs(size as i64),
        parent: Some(InodeId::ROOT),
        ..Attr::blank(ROOT)
    };
    let announced = Attr {
        mtime: TimeNs(9),
        ..root(2)
    };
    let mut ledger = Ledger::default();
    let own = create(ROOT, "own", THERE);
    let outcome = made(node(5, FileKind::Directory, THERE), vec![announced.clone()]);
    let question = ReadOp::GetAttr { ino: InodeId::ROOT };
    for (session, name, index) in [(2, "early", 16), (3, "late", 18)] {
        let stranger = made(node(session, FileKind::Directory, HERE), Vec::new());
        execute(
            &mut ledger,
            &[(HERE, index)],
            id(session),
            &create(ROOT, name, HERE),
            &stranger,
        );
    }
    execute(&mut ledger, &[(HERE, 19), (THERE, 7)], id(1), &own, &outcome);
    for (index, size) in [(16, 1), (18, 2), (19, 3)] {
        let was = Ok(ReadAnswer::Attr(Box::new(root(size))));
        ledger
            .versions
            .entry(query_key(HERE, &question))
            .or_default()
            .push((LogIndex(index), was));
    }
    let command = ledger.executed[&HERE][2].command.clone();
    for (index, change) in [(15, Change::Locked(command)), (17, Change::Committed(id(1)))] {
        let applied = Applied {
            index: LogIndex(index),
            change,
            reply: None,
        };
        let (record, digest, order_digest) = (None, None, None);
        let entry = Entry {
            group: HERE,
            index: applied.index,
            record,
            digest,
            order_digest,
            applied: &applied,
            moment: multicast::Moment::ZERO,
        };
        ledger.applied(&entry, &MemStore::new());
    }
    let client = 0;
    ledger.seen.push(Observation::Submitted {
        client,
        update: 1,
        id: id(1),
        op: Arc::new(own),
    });
    ledger.seen.push(Observation::Replied {
        at: 1,
        client,
        id: id(1),
        group: THERE,
        outcome,
    });
    ledger.seen.push(Observation::Asked { client, ask: 2 });
    ledger.seen.push(Observation::Read {
        ask: 2,
        since: 2,
        client,
        group: HERE,
        op: question,
        result: Ok(ReadAnswer::Attr(Box::new(announced))),
        index: LogIndex(told),
        how: ReadSource::Cache { told: LogIndex(told) },
    });
    causal::check(&ledger, &History::new(&ledger).unwrap())
}

#[test]
fn what_an_own_update_foretold_holds_until_the_stream_tells_of_what_came_behind_its_contribution() {
    assert_eq!(answers_what_was_foretold(17), Ok(()));
    assert!(answers_what_was_foretold(18).unwrap_err().contains("answered GetAttr"));
}

/// A client's update of a file executes at index 33. The file's recorded states are `versions`, where `None` means that
/// the group does not have it. After the reply, at index 23, the client answers from its cache that the file exists.
fn answers_that_a_file_exists(op: FsOp, file: NodeRef, versions: &[(u64, Option<NodeRef>)]) -> Result<(), String> {
    let found = |node: NodeRef| ReadAnswer::Attr(Box::new(Attr::blank(node)));
    let (question, outcome) = (ReadOp::GetAttr { ino: file.ino }, made(file, Vec::new()));
    let mut ledger = Ledger::default();
    let places: Vec<_> = op
        .destinations()
        .iter()
        .map(|destination| (destination.group, 33))
        .collect();
    execute(&mut ledger, &places, id(1), &op, &outcome);
    let answer = |node: Option<NodeRef>| node.map(found).ok_or(OpError::Errno(Errno::StaleHandle));
    let versions = versions.iter().map(|&(index, node)| (LogIndex(index), answer(node)));
    ledger
        .versions
        .insert(query_key(file.home, &question), versions.collect());
    let client = 0;
    ledger.seen.push(Observation::Submitted {
        client,
        update: 1,
        id: id(1),
        op: Arc::new(op),
    });
    ledger.seen.push(Observation::Replied {
        at: 1,
        client,
        id: id(1),
        group: HERE,
        outcome,
    });
    ledger.seen.push(Observation::Asked { client, ask: 2 });
    let (group, result, index) = (file.home, Ok(found(file)), LogIndex(23));
    let how = ReadSource::Cache { told: index };
    ledger.seen.push(Observation::Read {
        ask: 2,
        since: 2,
        client,
        group,
        op: question,
        result,
        index,
        how,
    });
    causal::check(&ledger, &History::new(&ledger).unwrap())
}

#[test]
fn a_file_that_its_client_has_moved_in_exists_although_a_stranger_has_just_missed_it() {
    let source = node(8, FileKind::File, HERE);
    let arrived = NodeRef { home: THERE, ..source };
    let rename = FsOp::Rename {
        from_parent: ROOT,
        from_name: "a".into(),
        source,
        to_parent: node(7, FileKind::Directory, THERE),
        to_name: "b".into(),
        target: None,
        mode: RenameMode::Replace,
        ancestors: Vec::new(),
        keep_open: false,
    };
    assert_eq!(
        answers_that_a_file_exists(rename, arrived, &[(30, None), (33, Some(arrived))]),
        Ok(())
    );
}

#[test]
fn a_file_that_its_client_has_removed_does_not_exist() {
    let target = node(8, FileKind::File, THERE);
    let unlink = FsOp::Unlink {
        parent: ROOT,
        name: "a".into(),
        target,
        keep_open: false,
    };
    let verdict = answers_that_a_file_exists(unlink, target, &[(5, Some(target)), (33, None)]);
    assert!(verdict.unwrap_err().contains("answered GetAttr"));
}

#[test]
fn a_directory_that_was_asked_for_before_it_was_made_has_no_names() {
    let (dir, file) = (node(7, FileKind::Directory, THERE), node(8, FileKind::File, THERE));
    let question = ReadOp::Lookup {
        parent: dir.ino,
        name: "a".into(),
    };
    let mut ledger = Ledger::default();
    ledger.versions.insert(
        query_key(THERE, &question),
        vec![(LogIndex(7), Err(OpError::Errno(Errno::StaleHandle)))],
    );
    let true_until = |found| {
        let spans = ledger.when_true(THERE, &question, &Ok(ReadAnswer::Lookup(found)), 41);
        spans.last().map(|span| span.until)
    };
    assert_eq!(
        (true_until(None), true_until(Some((file, None)))),
        (Some(u64::MAX), None)
    );
}
