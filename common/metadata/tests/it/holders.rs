//! Who holds removed inodes, and what work without a footprint may touch, with the records of a real log.

use std::sync::Arc;

use metadata::execute::namespace::needs_ticks;
use metadata::rows::holders::undecided;
use metadata::rows::left_for_later;
use metadata::wire::codec::{decode_outcome, encode_decision};
use metadata::wire::footprint::key_inode;
use metadata::wire::holders::Decision;
use metadata::wire::op::{Change, FsOp, NewNode, SetAttr};
use metadata::wire::outcome::Outcome;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, NodeRef};
use metadata::{Changes, Namespace, Overlay};
use multicast::command::Command;
use multicast::ids::{GroupId, Level, LogIndex, SessionId, Timestamp};
use multicast::levels::HOLDERS_LEVEL;
use multicast::record::{Contribution, Refusal, Rejection};
use multicast::{OrderState, Record};

use crate::support::{Cluster, ROOT, create_op, name, node_of, write_op};

const HOME: GroupId = GroupId(0);
const FAR: GroupId = GroupId(1);
const OWNER: SessionId = SessionId(1);
const READER: SessionId = SessionId(2);
const IDLE: SessionId = SessionId(3);

/// [`HOME`] with a log. [`FAR`] only contributes and executes.
struct Logged {
    cluster: Cluster,
    order: OrderState,
    far_dir: NodeRef,
    changes: Changes,
}

impl Logged {
    fn new(level: Level) -> Logged {
        let mut cluster = Cluster::new(2);
        let far_dir = cluster.mkdir_on(OWNER, ROOT, "far", FAR.0);
        cluster.step_rows = 4;
        let mut logged = Logged {
            cluster,
            order: OrderState::new(HOME),
            far_dir,
            changes: Changes::default(),
        };
        logged.apply(|_| Record::Level { level });
        for session in [OWNER, READER, IDLE] {
            logged.apply(|timestamp| Record::SessionOpen { session, timestamp });
        }
        logged
    }

    fn apply(&mut self, record: impl FnOnce(Timestamp) -> Record) -> Option<Outcome> {
        let (index, store) = (self.order.applied().next(), self.cluster.stores.get_mut(&HOME).unwrap());
        let mut overlay = Overlay::new(store).unwrap();
        let mut namespace = Namespace::open(HOME, &mut overlay).unwrap();
        namespace.set_step_rows(self.cluster.step_rows);
        let applied = self
            .order
            .apply(index, &record(Timestamp(10_000 + index.0)), &mut namespace);
        assert_eq!(namespace.failure(), None);
        self.changes = namespace.take_changes();
        let writes = overlay.into_writes();
        store.apply(writes);
        decode_outcome(&applied.reply?.result.ok()?).ok()
    }

    fn run(&mut self, session: SessionId, op: &FsOp) -> Outcome {
        let command = Arc::new(self.cluster.command(session, op));
        self.apply(|timestamp| Record::Single { command, timestamp }).unwrap()
    }

    /// A file with `pieces` separate bytes.
    fn file(&mut self, create: &FsOp, pieces: u64) -> NodeRef {
        let Attr { ino, kind, home, .. } = node_of(&self.run(OWNER, create));
        let changes = (0..pieces)
            .map(|at| Change::Inline {
                offset: 2 * at,
                bytes: name("x"),
            })
            .collect();
        self.run(OWNER, &write_op(NodeRef { ino, kind, home }, changes))
            .unwrap();
        NodeRef { ino, kind, home }
    }

    fn nameless(&mut self, pieces: u64) -> NodeRef {
        self.file(
            &FsOp::CreateNameless {
                parent: ROOT,
                mode: 0o644,
                uid: 0,
                gid: 0,
            },
            pieces,
        )
    }

    fn named(&mut self, pieces: u64) -> NodeRef {
        self.file(&create_op(ROOT, "f", NewNode::File, HOME), pieces)
    }

    fn unlink(&mut self, target: NodeRef, keep_open: bool) {
        self.run(
            OWNER,
            &FsOp::Unlink {
                parent: ROOT,
                name: name("f"),
                target,
                keep_open,
            },
        )
        .unwrap();
    }

    fn release(&mut self, session: SessionId, node: NodeRef) {
        self.run(
            session,
            &FsOp::ReleaseOrphans {
                home: HOME,
                inodes: vec![node.ino],
            },
        )
        .unwrap();
    }

    fn prepare_link(&mut self, node: NodeRef) -> Arc<Command> {
        let link = FsOp::Link {
            node,
            parent: self.far_dir,
            name: name("linked"),
        };
        let command = Arc::new(self.cluster.command(OWNER, &link));
        self.apply(|timestamp| Record::Prepare {
            command: command.clone(),
            timestamp,
        });
        command
    }

    /// Both groups accept the link, and [`FAR`] executes it. Returns the `Finish` for [`HOME`].
    fn commit(&mut self, command: &Command) -> Record {
        self.apply(|timestamp| Record::Commit {
            id: command.id,
            timestamp,
        });
        let mut contributions = multicast::Contributions::new();
        for group in [HOME, FAR] {
            contributions.insert(
                group,
                self.cluster
                    .clone()
                    .on(group, |namespace| namespace.contribute(command)),
            );
        }
        let now = metadata::wire::types::TimeNs(20_000);
        self.cluster
            .on(FAR, |namespace| namespace.execute(now, command, &contributions));
        let value = contributions.get(FAR).unwrap().clone();
        let far = Contribution {
            value,
            index: LogIndex(1),
            depends_on: Arc::default(),
        };
        Record::Finish {
            id: command.id,
            contributions: [(FAR, far)].into_iter().collect(),
        }
    }

    fn expire(&mut self, session: SessionId) {
        self.apply(|timestamp| Record::SessionClose {
            sessions: vec![session],
            timestamp,
        });
    }

    fn decide(&mut self, through: LogIndex, node: NodeRef, open: &[SessionId], silent: &[SessionId]) {
        let decision = Decision {
            through,
            silent: silent.to_vec(),
            inodes: vec![(node.ino, open.to_vec())],
        };
        self.apply(|_| Record::Instruction {
            instruction: encode_decision(&decision),
        });
    }

    fn attr(&self, node: NodeRef) -> Option<Attr> {
        match self.cluster.read(HOME, &ReadOp::GetAttr { ino: node.ino }) {
            Ok(ReadAnswer::Attr(attr)) => Some(*attr),
            _ => None,
        }
    }

    fn needs_ticks(&self) -> bool {
        let is_locked = |ino| self.order.blocked(key_inode(ino), LogIndex(u64::MAX)).is_some();
        needs_ticks(&self.cluster.stores[&HOME], is_locked).unwrap()
    }
}

const ALL: LogIndex = LogIndex(u64::MAX);

#[test]
fn removed_file_that_nobody_has_open_needs_no_release() {
    let mut logged = Logged::new(HOLDERS_LEVEL);
    let file = logged.named(1);
    logged.unlink(file, false);
    assert_eq!(
        (&logged.changes.orphans[..], &logged.changes.undecided[..]),
        (&[][..], &[file.ino][..])
    );
    assert_eq!(
        undecided(&logged.cluster.stores[&HOME]).unwrap(),
        [(logged.order.applied(), file.ino)]
    );
    logged.cluster.check();
    logged.decide(ALL, file, &[], &[]);
    assert_eq!(logged.attr(file), None);
    assert!(logged.changes.keys.contains(&key_inode(file.ino)));
    logged.cluster.check();
}

#[test]
fn removed_file_is_held_by_open_sessions_that_list_it_or_are_silent() {
    let mut logged = Logged::new(HOLDERS_LEVEL);
    let file = logged.named(1);
    logged.unlink(file, true);
    logged.release(OWNER, file);
    assert!(logged.attr(file).is_some(), "others may have it open");
    logged.decide(ALL, file, &[OWNER, READER, SessionId(8)], &[IDLE, SessionId(9)]);
    assert_eq!(logged.changes.orphans, [(READER, file.ino), (IDLE, file.ino)]);
    logged.cluster.check();
    logged.release(IDLE, file);
    assert!(logged.attr(file).is_some());
    logged.expire(READER);
    assert_eq!(logged.attr(file), None);
    logged.cluster.check();
}

#[test]
fn below_the_level_every_other_session_holds_a_removed_file() {
    let mut logged = Logged::new(Level(4));
    let file = logged.named(1);
    logged.unlink(file, false);
    assert_eq!(logged.changes.orphans, [(READER, file.ino), (IDLE, file.ino)]);
    assert_eq!(undecided(&logged.cluster.stores[&HOME]).unwrap(), []);
}

#[test]
fn nameless_file_survives_its_session_under_a_prepared_link() {
    let mut logged = Logged::new(HOLDERS_LEVEL);
    let file = logged.nameless(3);
    let link = logged.prepare_link(file);
    let finish = logged.commit(&link);
    logged.expire(OWNER);
    let expired = logged.order.applied();
    logged.decide(ALL, file, &[], &[]);
    assert!(!logged.needs_ticks());
    assert_eq!(node_of(&logged.apply(|_| finish).unwrap()).nlink, 1);
    assert_eq!(logged.attr(file).map(|attr| (attr.size, attr.allocated)), Some((5, 3)));
    logged.cluster.check();

    // A decision that was made for the nameless file says nothing about its next removal.
    let remove = FsOp::Unlink {
        parent: ROOT,
        name: name("f"),
        target: file,
        keep_open: false,
    };
    logged
        .run(
            READER,
            &FsOp::Link {
                node: file,
                parent: ROOT,
                name: name("f"),
            },
        )
        .unwrap();
    let far = FsOp::Unlink {
        parent: logged.far_dir,
        name: name("linked"),
        target: file,
        keep_open: false,
    };
    logged.cluster.submit(READER, &far).unwrap();
    logged.run(READER, &remove).unwrap();
    logged.decide(expired, file, &[], &[]);
    assert!(logged.attr(file).is_some());
}

#[test]
fn nameless_file_is_deleted_when_the_link_that_kept_it_is_aborted() {
    let mut logged = Logged::new(HOLDERS_LEVEL);
    let file = logged.nameless(1);
    let link = logged.prepare_link(file);
    logged.expire(OWNER);
    assert!(logged.attr(file).is_some());
    logged.apply(|_| Record::Abort {
        id: link.id,
        rejection: Rejection {
            by: FAR,
            reason: Refusal::UnknownSession,
        },
    });
    logged.decide(ALL, file, &[], &[IDLE]);
    assert_eq!(logged.attr(file), None);
    logged.cluster.check();
}

#[test]
fn below_the_level_a_link_of_an_expired_file_finishes_with_an_empty_one() {
    // With many pieces, their deferred delete is still under way.
    for pieces in [1, 30] {
        let mut logged = Logged::new(Level(4));
        let file = logged.nameless(pieces);
        let link = logged.prepare_link(file);
        let finish = logged.commit(&link);
        logged.expire(OWNER);
        assert_eq!(logged.attr(file), None, "released versions execute the same log");
        logged.apply(|_| finish).unwrap().unwrap();
        assert_eq!(logged.changes.emptied, [file.ino]);
        assert_eq!(
            logged.attr(file).map(|attr| (attr.nlink, attr.size, attr.mode)),
            Some((1, 0, 0))
        );
        logged.cluster.check();
    }
}

#[test]
fn deferred_delete_waits_for_a_prepared_command_without_ticks() {
    let mut logged = Logged::new(HOLDERS_LEVEL);
    let file = logged.named(30);
    logged
        .run(
            OWNER,
            &FsOp::SetAttr {
                node: file,
                set: SetAttr {
                    size: Some(0),
                    ..SetAttr::default()
                },
            },
        )
        .unwrap();
    assert!(logged.needs_ticks());
    let link = logged.prepare_link(file);
    let (finish, before) = (logged.commit(&link), logged.cluster.stores[&HOME].clone());
    logged.apply(|timestamp| Record::Tick { timestamp });
    assert!(logged.cluster.stores[&HOME] == before && !logged.needs_ticks());
    logged.apply(|_| finish).unwrap().unwrap();
    while logged.needs_ticks() {
        logged.apply(|timestamp| Record::Tick { timestamp });
    }
    assert_eq!(left_for_later(&logged.cluster.stores[&HOME]).unwrap(), 0);
    assert_eq!(logged.attr(file).unwrap().allocated, 0);
    logged.cluster.check();
}
