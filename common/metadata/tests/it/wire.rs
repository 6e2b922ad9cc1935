//! Bytes on the wire and on disk: fixed once and for all, and harmless when they come from strangers.

use std::fmt::Write;

use bytes::Bytes;
use metadata::rows::left_for_later;
use metadata::rows::store::stored_digest;
use metadata::wire::access::{
    Access, AccessChange, Denial, Grant, Introduction, KeyVersion, Owners, PathStep, Right, Secret, Tenant, Token,
    Voucher,
};
use metadata::wire::backup::{Activity, Backup, Quiet};
use metadata::wire::codec::{
    decode_op, decode_outcome, decode_to_client, decode_to_node, encode_op, encode_outcome, encode_to_client,
    encode_to_node,
};
use metadata::wire::compaction::{Found, Layout, MovedRange, Rewrite, StoredPiece, Wear};
use metadata::wire::copies::{
    Backlog, Claim, CopyReport, CopyStatus, CopyTask, Direction, InodePolicy, PendingCopy, Places, Policy, Queue,
    QueueHead,
};
use metadata::wire::history::{
    Bookmark, CatalogChange, HistoryStatus, Period, Retention, Snapshot, Touched, TouchedPage,
};
use metadata::wire::imports::{
    FolderId, ImportChange, ImportRecord, Imported, ImportedContent, RecordKey, RecordedName, hash_of_key,
};
use metadata::wire::journal::{Batch, BatchOutcome, Entry, JournalEnd, LeaseRequest};
use metadata::wire::moves::NamedInode;
use metadata::wire::op::{
    Ancestor, Change, FsOp, LockKind, LockRange, NewNode, RenameMode, SetAttr, SetTime, WriteAt, XattrCondition,
};
use metadata::wire::operate::{
    Directory, GarbagePosition, GroupMembers, Leftovers, NodeAddress, Operated, Operation, Refusal,
};
use metadata::wire::outcome::{Done, Errno, Fact, OpError, Outcome};
use metadata::wire::protocol::{Event, Executed, Position, Reply, Request, ToClient, ToNode};
use metadata::wire::publish::{FinalAttributes, NewContent, PageRequest, Publish, Published, Replaced, SortedEntry};
use metadata::wire::read::{ListEntry, ReadAnswer, ReadOp};
use metadata::wire::subvolume::{
    Account, Amount, Label, Ledger, LedgerChange, Quota, ShareChange, SubvolumeStatus, Terms, Totals,
};
use metadata::wire::types::{
    Attr, BlobId, BlobRange, BlobRef, Content, Extent, FileKind, InodeId, NodeRef, Slice, SourceObject, Tag, TimeNs,
};
use metadata::wire::values::Source;
use metadata::wire::writers::{Site, Writers};
use multicast::Moment;
use multicast::command::{Command, Destination, Key, Mode};
use multicast::ids::{CommandId, GroupId, Incarnation, Level, LogIndex, ReplicaId, SessionId, VectorClock};
use multicast::membership::{ChangeRefused, ForceRefused, Member, MemberChange, MemberRole, Membership};
use proptest::prelude::*;

use crate::support::{self, Cluster, ROOT, name};

const S: SessionId = SessionId(7);
const GOLDEN: &str = include_str!("../golden/wire.txt");

fn node(ino: u64) -> NodeRef {
    NodeRef {
        ino: InodeId(ino),
        kind: FileKind::File,
        home: GroupId(1),
    }
}

fn attr() -> Attr {
    Attr {
        ino: InodeId(5),
        kind: FileKind::Directory,
        mode: 0o755,
        nlink: 2,
        uid: 1,
        gid: 2,
        rdev: 3,
        size: 4,
        allocated: 5,
        atime: TimeNs(-1),
        mtime: TimeNs(2),
        ctime: TimeNs(3),
        btime: TimeNs(4),
        home: GroupId(1),
        placement: GroupId(2),
        parent: Some(InodeId(1)),
        data_version: 9,
        xattrs: 1,
    }
}

fn source() -> BlobRange {
    BlobRange {
        blob: BlobRef::new(
            BlobId {
                origin: 1,
                writer: 2,
                sequence: 3,
            },
            100,
            0xdead_beef,
        ),
        start: 7,
    }
}

fn ops() -> Vec<FsOp> {
    let range = LockRange { start: 1, end: 9 };
    let create = |new: NewNode| FsOp::Create {
        parent: ROOT,
        name: name("n"),
        node: new,
        mode: 0o644,
        uid: 1,
        gid: 2,
        home: GroupId(1),
    };
    let changes = vec![
        Change::Inline {
            offset: 1,
            bytes: name("xyz"),
        },
        Change::Blob {
            offset: 2,
            len: 3,
            source: source(),
            fresh: true,
        },
        Change::Hole { offset: 4, len: 5 },
        Change::Zero { offset: 6, len: 7 },
        Change::Allocate { offset: 8, len: 9 },
    ];
    let set = SetAttr {
        mode: Some(0o600),
        uid: Some(1),
        gid: None,
        size: Some(300),
        atime: Some(SetTime::Now),
        mtime: Some(SetTime::At(TimeNs(-3))),
        kill_privileges: true,
    };
    let ancestors = vec![Ancestor {
        dir: node(8),
        parent: InodeId(1),
    }];
    vec![
        create(NewNode::File),
        create(NewNode::Directory {
            placement: Some(GroupId(2)),
        }),
        create(NewNode::Symlink { target: name("t") }),
        create(NewNode::Fifo),
        create(NewNode::Socket),
        create(NewNode::CharDevice { rdev: 5 }),
        create(NewNode::BlockDevice { rdev: 6 }),
        FsOp::Link {
            node: node(3),
            parent: ROOT,
            name: name("l"),
        },
        FsOp::Unlink {
            parent: ROOT,
            name: name("u"),
            target: node(3),
            keep_open: true,
        },
        FsOp::Rmdir {
            parent: ROOT,
            name: name("r"),
            target: ROOT,
            keep_open: false,
        },
        FsOp::Rename {
            from_parent: ROOT,
            from_name: name("a"),
            source: node(3),
            to_parent: ROOT,
            to_name: name("b"),
            target: Some(node(4)),
            mode: RenameMode::Exchange,
            ancestors,
            keep_open: true,
        },
        FsOp::SetAttr { node: node(3), set },
        FsOp::Write {
            node: node(3),
            at: WriteAt::End,
            changes,
            size_min: 11,
            mtime: Some(TimeNs(5)),
            kill_privileges: true,
        },
        FsOp::SetXattr {
            node: node(3),
            name: name("user.x"),
            value: name("v"),
            condition: XattrCondition::Replace,
        },
        FsOp::RemoveXattr {
            node: node(3),
            name: name("user.x"),
        },
        FsOp::Lock {
            node: node(3),
            owner: 4,
            flock: true,
            range,
            kind: Some(LockKind::Write),
            pid: 9,
        },
        FsOp::ReleaseOrphans {
            home: GroupId(1),
            inodes: vec![InodeId(4)],
        },
        FsOp::SetPlacement {
            dir: ROOT,
            placement: GroupId(3),
        },
        FsOp::MoveInode {
            parent: ROOT,
            name: name("m"),
            node: node(3),
            to: GroupId(2),
        },
        FsOp::Collected {
            home: GroupId(1),
            blobs: vec![source().blob.id],
        },
        FsOp::StageMove {
            dir: node(3),
            to: GroupId(2),
            transfer: 300,
            after: 400,
        },
        FsOp::CancelMove {
            home: GroupId(1),
            dir: InodeId(3),
        },
        FsOp::ReserveNumbers { home: GroupId(1) },
        FsOp::CreateWritten {
            parent: ROOT,
            name: name("w"),
            ino: InodeId(300),
            mode: 0o644,
            uid: 1,
            gid: 2,
            changes: vec![Change::Inline {
                offset: 1,
                bytes: name("xyz"),
            }],
        },
        FsOp::CreateNameless {
            parent: ROOT,
            mode: 0o644,
            uid: 1,
            gid: 2,
        },
        FsOp::Accessed {
            home: GroupId(1),
            files: vec![(InodeId(3), TimeNs(-5))],
        },
        FsOp::Rename {
            from_parent: ROOT,
            from_name: name("a"),
            source: node(3),
            to_parent: ROOT,
            to_name: name("b"),
            target: None,
            mode: RenameMode::Whiteout { uid: 1, gid: 2 },
            ancestors: vec![],
            keep_open: false,
        },
        FsOp::SetAttr {
            node: node(3),
            set: SetAttr {
                mtime: Some(SetTime::Next(TimeNs(-3))),
                ..SetAttr::default()
            },
        },
        FsOp::SetTopology {
            after: 300,
            document: name("{}"),
        },
        FsOp::Batch(Batch {
            home: GroupId(0),
            journal: 300,
            begins: true,
            entries: vec![Entry {
                time: TimeNs(5),
                op: encode_op(&create(NewNode::File)),
            }],
            requests: vec![LeaseRequest {
                inodes: vec![InodeId(1), InodeId(3)],
                below: Some(InodeId(1)),
            }],
            ends: false,
        }),
        FsOp::WriteAndSet {
            node: node(3),
            at: WriteAt::Offsets,
            changes: vec![Change::Inline {
                offset: 1,
                bytes: name("ab"),
            }],
            set: SetAttr {
                mode: Some(0o640),
                ..SetAttr::default()
            },
        },
        FsOp::SetData {
            home: GroupId(1),
            regions: vec![1, 300],
        },
        FsOp::Replicate {
            home: GroupId(1),
            direction: DIRECTION,
            reports: vec![CopyReport {
                blob: source().blob.id,
                number: 300,
                failure: Some("full".into()),
            }],
            claim: Some(Claim {
                bytes_max: 400,
                lasts_ms: 500,
                is_in_target: true,
            }),
        },
        FsOp::SetInodeData {
            node: node(3),
            policy: InodePolicy {
                regions: vec![1, 300],
                sync: 1,
                skips_volume: false,
            },
            from: 400,
        },
        FsOp::Missing {
            home: GroupId(1),
            region: 2,
            blobs: vec![source().blob],
        },
        support::write_op(
            node(3),
            vec![Change::Tail {
                offset: 300,
                bytes: name("xyz"),
            }],
        ),
        FsOp::Rewrite(Rewrite {
            node: node(3),
            blob: source().blob,
            places: vec![1, 300],
            ranges: vec![
                MovedRange {
                    offset: 400,
                    len: 5,
                    from: Found::Blob {
                        id: source().blob.id,
                        start: 6,
                    },
                },
                MovedRange {
                    offset: 500,
                    len: 3,
                    from: Found::of(&Source::Inline(name("xyz"))).unwrap(),
                },
            ],
        }),
        FsOp::Compacted {
            home: GroupId(1),
            files: vec![(
                InodeId(300),
                Wear {
                    short_pieces: 1,
                    wasted_bytes: 400,
                },
            )],
        },
        FsOp::Catalog(CatalogChange::SetWindow { seconds: 300 }),
        FsOp::Catalog(CatalogChange::Complete),
        FsOp::Catalog(CatalogChange::SwitchOff),
        FsOp::Catalog(CatalogChange::Snapshot {
            name: "v".into(),
            moment: Moment(300),
            time: Some(TimeNs(4)),
            lifetime_s: Some(5),
        }),
        FsOp::Catalog(CatalogChange::DropSnapshot { name: "v".into() }),
        FsOp::Catalog(CatalogChange::SetSchedule([1, 2, 300])),
        FsOp::Retain {
            home: GroupId(1),
            retention: retention(),
        },
        create(NewNode::Subvolume {
            placement: Some(GroupId(1)),
            label: LABEL,
        }),
        FsOp::Ledger {
            label: LABEL,
            change: LedgerChange::Open(QUOTA),
        },
        FsOp::Ledger {
            label: LABEL,
            change: LedgerChange::SetQuota(QUOTA),
        },
        FsOp::Ledger {
            label: LABEL,
            change: LedgerChange::Issue(vec![(GroupId(1), ACCOUNT, Amount::INODE)]),
        },
        FsOp::Ledger {
            label: LABEL,
            change: LedgerChange::Correct {
                gone: vec![GroupId(2)],
                carried: Amount::INODE,
            },
        },
        FsOp::Share {
            home: GroupId(1),
            label: LABEL,
            change: Box::new(ShareChange {
                terms: ACCOUNT.terms,
                totals: ACCOUNT.totals,
                keep: Some(Amount::INODE),
            }),
        },
        FsOp::Unprotect { dir: ROOT },
        FsOp::Catalog(CatalogChange::SetBackup(true)),
        FsOp::Catalog(CatalogChange::BackedUp {
            group: GroupId(1),
            moment: Moment(300),
            groups: vec![GroupId(0), GroupId(1)],
        }),
        FsOp::Publish(Publish {
            parent: ROOT,
            name: "a".into(),
            replaced: Some(Replaced {
                node: ROOT,
                data_version: Some(300),
                keep_open: true,
            }),
            file: Some(Published::Nameless(ROOT)),
        }),
        FsOp::Publish(Publish {
            parent: ROOT,
            name: "a".into(),
            replaced: None,
            file: Some(Published::New(Box::new(NewContent {
                mode: 0o666,
                umask: 0o022,
                uid: 3,
                gid: 4,
                changes: vec![Change::Inline {
                    offset: 0,
                    bytes: "b".into(),
                }],
                attributes: FinalAttributes {
                    set: SetAttr {
                        size: Some(300),
                        ..SetAttr::default()
                    },
                    xattrs: vec![("user.c".into(), "d".into())],
                    stamped: Some(("user.e".into(), "f".into())),
                },
            }))),
        }),
    ]
}

const LABEL: Label = Label(300);
const QUOTA: Quota = Quota {
    bytes: Some(400),
    inodes: None,
};
const ACCOUNT: Account = Account {
    used: Amount::new(300, 2),
    root: Some(InodeId(3)),
    carried: Amount::new(-4, 5),
    totals: Totals {
        issued: Amount::new(6, 7),
        returned: Amount::new(8, 9),
    },
    terms: Terms {
        version: 10,
        quota: QUOTA,
        excess: Amount::new(11, 0),
    },
};

fn ledger() -> Ledger {
    Ledger {
        version: 2,
        quota: QUOTA,
        groups: [(GroupId(1), ACCOUNT.totals)].into(),
        carried: Amount::INODE,
    }
}

fn retention() -> Retention {
    Retention {
        version: 2,
        is_on: true,
        horizon: Moment(300),
        snapshots: vec![Moment(4)],
    }
}

const DIRECTION: Direction = Direction { target: 2, origin: 1 };

fn task() -> CopyTask {
    CopyTask {
        number: 300,
        blob: BlobRef::new(source().blob.id, 400, 500),
        may_exist: true,
    }
}

fn outcomes() -> Vec<Outcome> {
    let boxed = || Box::new(attr());
    let facts = vec![
        Fact::Name {
            parent: InodeId(1),
            name: name("n"),
            dirent: Some(node(3)),
        },
        Fact::Parent {
            dir: InodeId(2),
            parent: InodeId(1),
        },
        Fact::Placement {
            dir: InodeId(2),
            placement: GroupId(1),
        },
        Fact::BlobGone(source().blob.id),
        Fact::Attr(boxed()),
    ];
    vec![
        Ok(Done::Nothing),
        Ok(Done::Node {
            attr: boxed(),
            appended_at: Some(4),
            directories: vec![attr()],
        }),
        Ok(Done::Removed {
            attr: boxed(),
            directories: Vec::new(),
        }),
        Ok(Done::Renamed {
            attr: boxed(),
            target: Some(boxed()),
            directories: vec![attr(), attr()],
        }),
        Ok(Done::Staged { upto: 300, end: true }),
        Ok(Done::Reserved {
            first: InodeId(300),
            count: 512,
        }),
        Err(OpError::Errno(Errno::NoLocks)),
        Err(OpError::Exists(node(3))),
        Err(OpError::Stale(facts)),
        Err(OpError::Moved {
            ino: InodeId(3),
            home: GroupId(2),
        }),
        Err(OpError::LockHeld {
            session: S,
            pid: 1,
            kind: LockKind::Read,
            range: LockRange { start: 0, end: 1 },
        }),
        Ok(Done::Batch(Box::new(BatchOutcome {
            executed: 300,
            end: Some(JournalEnd::Refused(OpError::Exists(node(3)))),
            is_recalled: true,
            time: TimeNs(5),
            granted: vec![InodeId(3)],
            rows: vec![(name("key"), name("value"))],
            ..BatchOutcome::default()
        }))),
        Ok(Done::Claimed(vec![task()])),
        Ok(Done::Rewritten { bytes: 300 }),
        Ok(Done::Account(GroupId(1), Box::new(ACCOUNT))),
        Ok(Done::Ledger(Box::new(ledger()))),
    ]
}

fn reads() -> Vec<ReadOp> {
    let range = LockRange { start: 1, end: 9 };
    let ino = InodeId(3);
    vec![
        ReadOp::Lookup {
            parent: ino,
            name: name("n"),
        },
        ReadOp::GetAttr { ino },
        ReadOp::ReadDir {
            dir: ino,
            after: 3,
            limit: 100,
            plus: true,
        },
        ReadOp::ReadLink { ino },
        ReadOp::Content { ino, offset: 1, len: 2 },
        ReadOp::GetXattr { ino, name: name("x") },
        ReadOp::ListXattr { ino },
        ReadOp::Ancestors { dir: ino },
        ReadOp::TestLock {
            ino,
            owner: 1,
            flock: false,
            range,
            kind: LockKind::Read,
            session: S,
        },
        ReadOp::Usage,
        ReadOp::Garbage { limit: 5 },
        ReadOp::BlobsInUse {
            blobs: vec![source().blob.id],
        },
        ReadOp::Topology { known: 300 },
        ReadOp::Copies,
        ReadOp::PendingCopies {
            direction: DIRECTION,
            queue: Queue::Failed,
        },
        ReadOp::Places {
            blobs: vec![source().blob.id],
        },
        ReadOp::Layout { ino, offset: 300 },
        ReadOp::GetAttr { ino }.at(Moment(300)),
        ReadOp::History,
        ReadOp::Snapshots,
        ReadOp::Resolve(Bookmark::Snapshot("v".into())),
        ReadOp::Resolve(Bookmark::Second(300)),
        ReadOp::Subvolume(LABEL),
        ReadOp::Accounts { from: LABEL },
        ReadOp::Backup,
        ReadOp::Touched {
            from: Moment(3),
            to: Moment(300),
            position: "p".into(),
        },
        ReadOp::Names {
            ino: InodeId(300),
            moment: Moment(3),
        },
        ReadOp::Sorted {
            dir: InodeId(300),
            page: Box::new(PageRequest {
                prefix: "a".into(),
                from: "ab".into(),
                limit: 300,
                xattr: "user.c".into(),
            }),
        },
    ]
}

fn answers() -> Vec<ReadAnswer> {
    let boxed = || Box::new(attr());
    let extents = || {
        vec![
            Extent {
                offset: 1,
                len: 2,
                source: Some(source()),
            },
            Extent {
                offset: 5,
                len: 2,
                source: None,
            },
        ]
    };
    let entry = ListEntry {
        cookie: 3,
        name: name("n"),
        dirent: node(3),
        attr: Some(boxed()),
    };
    let content = |content| ReadAnswer::Content { attr: boxed(), content };
    vec![
        ReadAnswer::Lookup(Some((node(3), Some(boxed())))),
        ReadAnswer::Attr(boxed()),
        ReadAnswer::Entries {
            entries: vec![entry],
            end: true,
        },
        ReadAnswer::Target(name("t")),
        content(Content::Inline(name("xyz"))),
        content(Content::Extents {
            extents: extents(),
            more: true,
        }),
        content(Content::Mixed {
            extents: extents(),
            inline: vec![(9, name("xyz"))],
            more: false,
        }),
        ReadAnswer::Xattr(name("v")),
        ReadAnswer::Xattrs(vec![name("a"), name("b")]),
        ReadAnswer::Ancestors(vec![(ROOT, InodeId(1))]),
        ReadAnswer::Lock(Some((S, 1, LockKind::Write, LockRange { start: 0, end: 1 }))),
        ReadAnswer::Usage { inodes: 1, bytes: 2 },
        ReadAnswer::Garbage(vec![source().blob.id]),
        ReadAnswer::BlobsInUse {
            used: vec![source().blob.id],
            garbage: vec![source().blob.id],
            moves: metadata::wire::values::Moves {
                departed: 1,
                arrived: 2,
            },
        },
        ReadAnswer::Topology(Some(metadata::wire::values::Topology {
            version: 300,
            document: name("{}"),
        })),
        ReadAnswer::Copies(CopyStatus {
            policy: Some(Policy {
                regions: vec![1, 2],
                unscanned: Some((InodeId(3), 4)),
            }),
            backlogs: vec![(
                DIRECTION,
                Backlog {
                    queues: [1, 2, 3, 4].map(|count| QueueHead { count, due: TimeNs(5) }),
                    bytes: 6,
                    last_number: 7,
                    copied: 8,
                    copied_bytes: 9,
                    claimed_there: TimeNs(10),
                },
            )],
        }),
        ReadAnswer::PendingCopies(vec![PendingCopy {
            task: task(),
            since: TimeNs(5),
            failures: 2,
            reason: "full".into(),
        }]),
        ReadAnswer::Places(vec![
            None,
            Some(Places {
                stored: vec![1],
                pending: vec![(2, 300)],
            }),
        ]),
        ReadAnswer::Layout(Layout {
            pieces: vec![StoredPiece {
                offset: 300,
                len: 5,
                source: Source::Blob(source()),
                references: 2,
            }],
            more: true,
            regions: vec![1, 300],
            has_tails: false,
            is_busy: true,
        }),
        ReadAnswer::History(Box::new(HistoryStatus {
            retention: retention(),
            oldest: Some(TimeNs(5)),
            ..HistoryStatus::default()
        })),
        ReadAnswer::Snapshots(vec![Snapshot {
            name: "v".into(),
            moment: Moment(300),
            time: TimeNs(4),
            expires: Some(5),
            period: Some(Period::Daily),
        }]),
        ReadAnswer::Moment(Moment(300)),
        ReadAnswer::Subvolume(Box::new(SubvolumeStatus {
            account: Some(ACCOUNT),
            ledger: Some(ledger()),
            is_freeing: true,
        })),
        ReadAnswer::Accounts(vec![(LABEL, ACCOUNT)]),
        ReadAnswer::Backup(Some(Box::new(Backup {
            groups: [(GroupId(1), Moment(300))].into(),
            point: Moment(3),
            time: Some(TimeNs(4)),
            beats: 5,
            deleted: vec![(Moment(1), Moment(6))],
        }))),
        ReadAnswer::Touched(Box::new(TouchedPage {
            since: Moment(1),
            items: vec![
                (Moment(2), Touched::Inode(InodeId(300))),
                (Moment(3), Touched::Added(InodeId(1), "a".into())),
                (Moment(4), Touched::Removed(InodeId(1), "b".into())),
            ],
            next: Some("p".into()),
        })),
        ReadAnswer::Names(vec![(InodeId(300), "a".into())]),
        ReadAnswer::Sorted {
            entries: vec![SortedEntry {
                name: "a".into(),
                dirent: ROOT,
                attr: None,
                xattr: Some("b".into()),
            }],
            end: true,
        },
    ]
}

fn members() -> Membership {
    let member = |replica, role| Member {
        replica: ReplicaId(replica),
        incarnation: Incarnation(300),
        role,
    };
    let members = vec![
        member(1, MemberRole::Voter),
        member(2, MemberRole::Joining),
        member(3, MemberRole::Learner),
    ];
    Membership { version: 4, members }
}

fn operations() -> Vec<Operation> {
    let (group, replica, incarnation) = (GroupId(1), ReplicaId(2), Incarnation(300));
    let changes = [
        MemberChange::AddLearner { replica, incarnation },
        MemberChange::AddVoter { replica, incarnation },
        MemberChange::Promote { replica },
        MemberChange::Remove { replica },
        MemberChange::Replace { replica, incarnation },
    ];
    let mut operations = vec![
        Operation::Host { group },
        Operation::Unhost {
            group,
            members: members(),
        },
        Operation::Force {
            group,
            replica,
            incarnation,
            keep: vec![ReplicaId(3)],
        },
        Operation::Rebuild {
            group,
            replica,
            incarnation,
        },
    ];
    operations.extend(changes.map(|change| Operation::Change { group, change }));
    operations.push(Operation::RaiseLevel { group, level: Level(2) });
    operations.push(Operation::Skip {
        group,
        index: LogIndex(300),
    });
    operations
}

fn refusals() -> Vec<Refusal> {
    let replica = ReplicaId(2);
    let changes = [
        ChangeRefused::NotPrimary { hint: Some(replica) },
        ChangeRefused::NotReady,
        ChangeRefused::UnderWay,
        ChangeRefused::NotAMember(replica),
        ChangeRefused::AlreadyThere(replica),
        ChangeRefused::OtherDisk(replica),
        ChangeRefused::LastVoter,
        ChangeRefused::TooMany,
        ChangeRefused::Lagging { behind: 300 },
        ChangeRefused::Silent(replica),
        ChangeRefused::NoQuorumLeft,
    ];
    let forces = [
        ForceRefused::OtherReplica,
        ForceRefused::NotAMember,
        ForceRefused::GroupLives,
        ForceRefused::Exhausted,
    ];
    let mut refusals = vec![
        Refusal::NotPermitted,
        Refusal::UnknownGroup,
        Refusal::StillMember,
        Refusal::Quarantined,
        Refusal::Failed("full".into()),
    ];
    refusals.extend(changes.map(Refusal::Change));
    refusals.extend(forces.map(Refusal::Force));
    refusals
}

fn directory() -> Directory {
    let group = GroupMembers {
        group: GroupId(1),
        members: members(),
        applied: Some(LogIndex(300)),
    };
    let text = |text: &str| text.to_owned();
    let node = NodeAddress {
        number: ReplicaId(2),
        name: text("eu-1"),
        region: text("eu"),
        address: text("host:4400"),
    };
    Directory {
        groups: vec![group],
        nodes: vec![node],
    }
}

fn requests() -> Vec<Request> {
    let (group, session) = (GroupId(1), S);
    let clock: VectorClock = [(GroupId(0), LogIndex(5))].into_iter().collect();
    let command = Command {
        id: CommandId { session, sequence: 3 },
        acknowledged_below: 2,
        clock: clock.clone(),
        destinations: vec![Destination {
            group,
            footprint: vec![(Key(4), Mode::Add)].into(),
        }],
        payload: name("payload"),
    };
    let read = |op| Request::Read {
        group,
        session,
        clock: clock.clone(),
        linearizable: true,
        op,
    };
    let mut requests = vec![
        Request::OpenSession {
            group,
            session,
            label: "host".into(),
        },
        Request::CloseSession { group, session },
        Request::KeepAlive { session },
        Request::Subscribe { group, session },
        Request::Update { group, command },
        Request::Status,
    ];
    requests.extend(reads().into_iter().map(read));
    requests.push(Request::Members);
    requests.extend(operations().into_iter().map(Request::Operate));
    requests.push(Request::Open(vec![InodeId(300)]));
    let through = vec![(group, LogIndex(9))];
    requests.push(Request::Holding(metadata::wire::protocol::Holding {
        session,
        through,
        open: vec![InodeId(300)],
    }));
    requests
}

fn replies() -> Vec<Reply> {
    let group = GroupId(1);
    let dependencies = || [(GroupId(2), LogIndex(3))].into_iter().collect();
    let position = || Position {
        index: LogIndex(9),
        dependencies: dependencies(),
        settled: LogIndex(4),
    };
    let elsewhere = vec![multicast::Elsewhere {
        group: GroupId(2),
        index: LogIndex(3),
    }];
    let mut replies = vec![
        Reply::Session(position()),
        Reply::Alive,
        Reply::Updated {
            outcome: Ok(Done::Nothing),
            position: position(),
            is_noted: true,
            elsewhere,
        },
        Reply::Status(name("{}")),
        Reply::NotPrimary {
            group,
            primary: Some(ReplicaId(2)),
        },
        Reply::Behind { applied: LogIndex(4) },
        Reply::Unavailable {
            group,
            why: "cut".into(),
        },
        Reply::UnknownSession { group },
        Reply::UnknownGroup { group },
        Reply::Invalid("no".into()),
    ];
    replies.extend(answers().into_iter().map(|answer| Reply::Read {
        result: Ok(answer),
        position: position(),
    }));
    replies.push(Reply::Members(directory()));
    let operated = [
        Operated::Hosted(Incarnation(300)),
        Operated::Unhosted,
        Operated::Logged(LogIndex(300)),
        Operated::Rebuilding,
    ]
    .into_iter()
    .chain([Operated::Skipping]);
    let refused = refusals().into_iter().map(Operated::Refused);
    replies.extend(operated.chain(refused).map(Reply::Operated));
    replies
}

fn messages() -> (Vec<ToNode>, Vec<ToClient>) {
    let to_node = requests()
        .into_iter()
        .map(|body| ToNode { request: 300, body })
        .collect();
    let mut to_client: Vec<ToClient> = replies()
        .into_iter()
        .map(|body| ToClient::Reply { request: 300, body })
        .collect();
    to_client.push(ToClient::Event(Event {
        group: GroupId(1),
        index: LogIndex(300),
        invalidated: vec![Key(1)],
        same_content: Vec::new(),
        invalidate_all: true,
        orphans: vec![InodeId(4)],
        settled: LogIndex(299),
        executed: vec![Executed {
            sequence: 7,
            done: Done::Nothing,
        }],
        dependencies: [(GroupId(2), LogIndex(3))].into_iter().collect(),
    }));
    to_client.push(ToClient::Levels(vec![(GroupId(1), Level(2))]));
    (to_node, to_client)
}

fn same_content_format() -> Bytes {
    let quiet = Event::quiet(GroupId(1), LogIndex(300));
    let event = ToClient::Event(Event {
        invalidated: vec![Key(1), Key(2)],
        same_content: vec![Key(2)],
        ..quiet
    });
    let bytes = encode_to_client(&event);
    assert_eq!(decode_to_client(&bytes).unwrap(), event);
    bytes
}

/// The document, a session's owner, and the messages of tenants and keys.
fn access_formats() -> Vec<Bytes> {
    let (secret, label, version) = (
        Secret([7; 32]),
        Label(5).with_encryption(true),
        KeyVersion {
            master: 1,
            generation: 2,
        },
    );
    let paths = [PathStep {
        parent: ROOT.ino,
        name: name("s"),
        child: InodeId(9),
    }]
    .into();
    let tenant = Tenant {
        epoch: 3,
        grant: Grant {
            rights: [(label, Right::Write)].into(),
            paths,
            owners: Owners::Fixed(1, 2),
            ..Grant::default()
        },
        machines: [(secret.hash(), "m".into())].into(),
        tokens: [(
            secret.hash(),
            Token {
                expires: TimeNs(4),
                uses: 5,
            },
        )]
        .into(),
    };
    let access = Access {
        version: 6,
        secret,
        tenants: [("t".into(), tenant)].into(),
        masters: vec![1],
        generations: [(label, 2)].into(),
    };
    let (introduction, voucher) = (
        Introduction { secret, nonce: 8 },
        Voucher {
            blob: source().blob.id,
            proof: secret,
        },
    );
    let admission = access.admit("t", &introduction, TimeNs(0)).unwrap();
    let mut all = vec![
        admission.owner().encode(),
        encode_to_client(&ToClient::Vouchers(vec![voucher])),
    ];
    let changes = [
        AccessChange::Replace {
            next: access,
            summary: "s".into(),
        },
        AccessChange::Restore(Access::default()),
        AccessChange::Join {
            tenant: "t".into(),
            token: secret.hash(),
            name: "m".into(),
            machine: secret.hash(),
        },
    ];
    all.extend(changes.map(|change| encode_op(&FsOp::Access(Box::new(change)))));
    let requests = [
        Request::Introduce(introduction),
        Request::Key {
            label,
            version: Some(version),
            voucher: Some(voucher),
        },
        Request::MakeRoom {
            label,
            group: GroupId(1),
            growth: Amount::new(2, 3),
        },
    ];
    all.extend(requests.map(|body| encode_to_node(&ToNode { request: 1, body })));
    let replies = [
        Reply::Introduced {
            version: 6,
            result: Ok(Box::new(admission.welcome)),
        },
        Reply::Introduced {
            version: 6,
            result: Err(Denial::Busy),
        },
        Reply::Key(version, secret),
    ];
    all.extend(replies.map(|body| encode_to_client(&ToClient::Reply { request: 1, body })));
    let body = Request::Traffic {
        session: SessionId(7),
        label: "host".into(),
        read_bytes: 2,
        written_bytes: 300,
    };
    all.push(encode_to_node(&ToNode { request: 1, body }));
    all
}

fn purge_formats() -> Vec<Bytes> {
    let (group, from) = (
        GroupId(1),
        GarbagePosition {
            is_doubtful: true,
            after: 300,
        },
    );
    let found = Leftovers {
        inodes: vec![InodeId(9)],
        blobs: vec![source().blob.id],
        next: Some(from),
    };
    let requests = [
        Operation::Leftovers { group, from },
        Operation::Purge {
            through: vec![(group, LogIndex(300))],
        },
    ]
    .map(|operation| {
        encode_to_node(&ToNode {
            request: 1,
            body: Request::Operate(operation),
        })
    });
    let replies = [Operated::Leftovers(Box::new(found)), Operated::Purged].map(|done| {
        encode_to_client(&ToClient::Reply {
            request: 1,
            body: Reply::Operated(done),
        })
    });
    [requests, replies].concat()
}

fn layout_formats() -> Vec<Bytes> {
    let change = MemberChange::Promote { replica: ReplicaId(2) };
    let body = Request::Operate(Operation::ChangeFrom {
        group: GroupId(1),
        version: 300,
        change,
    });
    vec![encode_to_node(&ToNode { request: 1, body })]
}

fn activity_formats() -> Vec<Bytes> {
    let (group, span) = (
        GroupId(1),
        Quiet {
            since: Moment(3),
            until: Moment(300),
        },
    );
    let answer = ReadAnswer::Activity(Box::new(Activity {
        groups: [(group, span)].into(),
        backed_up: span,
    }));
    let op = FsOp::Catalog(CatalogChange::Quiet {
        group,
        span,
        groups: vec![GroupId(0), group],
    });
    let [read, answer] = [postcard::to_vec(&ReadOp::Activity), postcard::to_vec(&answer)];
    vec![encode_op(&op), read.unwrap().into(), answer.unwrap().into()]
}

fn placement_formats() -> Vec<Bytes> {
    let file = NodeRef {
        ino: InodeId(300),
        kind: FileKind::File,
        home: GroupId(1),
    };
    let inodes = vec![NamedInode {
        node: file,
        names: vec![(ROOT, name("a")), (ROOT, name("b"))],
    }];
    let (mut writers, directories) = (Writers::default(), vec![InodeId(2), InodeId(300)]);
    writers.add(
        Site {
            directories,
            region: "ap".into(),
            group: GroupId(1),
            confined_to: None,
        },
        300,
    );
    let requests = [
        Request::ReportWriters(writers.clone()),
        Request::Writers { seconds: 300 },
    ]
    .map(|body| encode_to_node(&ToNode { request: 1, body }));
    let changes = [
        MemberChange::Demote { replica: ReplicaId(3) },
        MemberChange::Prefer { replica: ReplicaId(3) },
    ]
    .map(|change| postcard::to_vec(&change).unwrap().into());
    let moved = [
        encode_op(&FsOp::MoveInodes { inodes, to: GroupId(2) }),
        encode_outcome(&Ok(Done::Moved(vec![file.ino]))),
    ];
    let reply = encode_to_client(&ToClient::Reply {
        request: 1,
        body: Reply::Writers(writers),
    });
    [&requests[..], &changes, &moved, &[reply]].concat()
}

fn outage_formats() -> Vec<Bytes> {
    use metadata::rows::{DeferredDelete, FileTransfer};
    use metadata::wire::repair::{Entry, Repair};

    let node = NodeRef {
        ino: InodeId(300),
        kind: FileKind::File,
        home: GroupId(1),
    };
    let names = vec![Entry {
        dir: ROOT,
        name: name("a"),
        node,
    }];
    let repair = Repair {
        ino: node.ino,
        copies: vec![Attr::blank(node)],
        names,
        lost_found_dir: Some(ROOT),
    };
    let copied = metadata::wire::values::Copied { transfer: 7, upto: 300 };
    let transfer = FileTransfer {
        session: S,
        to: GroupId(2),
        copied,
        policy: Some(name("p")),
        stale: [100].into(),
    };
    let values = (
        NewNode::Resharded {
            placement: GroupId(2),
            offset: 3,
        },
        DeferredDelete::Extents,
        transfer,
    );
    vec![
        encode_op(&FsOp::Repair(Box::new(repair))),
        postcard::to_vec(&values).unwrap().into(),
    ]
}

fn registry_formats() -> Vec<Bytes> {
    use metadata::wire::copies::{BlobSample, InodePolicy};
    use metadata::wire::registry::*;

    let survival = Some(Survival {
        regions: vec![2, 0, 1],
        group: GroupId(3),
        is_inherited: true,
    });
    let intent = Intent {
        top: ROOT,
        path: "/a".into(),
        policy: InodePolicy {
            regions: vec![0, 1],
            sync: 1,
            skips_volume: false,
        },
        survival,
        groups: [GroupId(3)].into(),
        groups_above: [GroupId(0)].into(),
        state: IntentState::Disputed("/a/b".into()),
    };
    let bucket = BucketRecord {
        region: 1,
        incarnation: BucketIncarnation {
            generation: 2,
            stamp: "s".into(),
        },
        needs_scrub: true,
    };
    let command = CommandRecord {
        id: 300,
        words: vec!["w".into()],
        is_protecting: true,
        ends_with: Some(InodeId(7)),
        voters: [(GroupId(1), 3)].into(),
        failure: Some("f".into()),
    };
    let group = metadata::wire::registry::GroupIntent {
        group: GroupId(2),
        regions: vec![1],
        guests: [GroupId(3)].into(),
        groups_above: [GroupId(0)].into(),
    };
    let records = [
        Record::Derivation,
        Record::Bucket(bucket),
        Record::Command(command),
        Record::Tree(intent),
        Record::Group(group),
    ];
    let change = |record: Record| RegistryChange {
        subject: record.subject(),
        expected: Some(5),
        next: Some(record),
    };

    let page = RegistryPage {
        version: 9,
        entries: vec![Entry {
            version: 8,
            changed: TimeNs(7),
            record: Record::Derivation,
        }],
        has_more: true,
    };
    let reads = (
        ReadOp::Registry {
            known: 1,
            after: Some(Subject::Bucket(2)),
        },
        ReadOp::BlobSample { origin: 1, seed: 2 },
        ReadAnswer::Registry(page),
        ReadAnswer::BlobSample(BlobSample::default()),
    );
    let updates = records.map(|record| encode_op(&FsOp::Register(Box::new(change(record)))));
    updates
        .into_iter()
        .chain([postcard::to_vec(&reads).unwrap().into()])
        .collect()
}

fn command_kind_formats() -> Vec<u8> {
    use metadata::wire::registry::{CommandKind, CommandRecord, Record};

    let records = [CommandKind::Data, CommandKind::Membership, CommandKind::Bucket]
        .map(|kind| Record::TypedCommand(kind, CommandRecord::default()));
    postcard::to_vec(&(records, ReadOp::TypedRegistry { known: 1, after: None })).unwrap()
}

fn enforcement_formats() -> Vec<u8> {
    use metadata::wire::copies::{PolicyChange, Uncovered};
    let entries = vec![Uncovered {
        node: node(2),
        parent: node(3),
        is_guest: true,
    }];
    let changes = [
        PolicyChange::Replace {
            expected: Some(vec![1]),
            regions: vec![2],
        },
        PolicyChange::Covered(entries.clone()),
    ];
    let ops = changes.map(|change| FsOp::Policy {
        home: GroupId(1),
        change,
    });
    let suspensions = metadata::wire::suspension::Suspensions([(1, Some(2)), (3, None)].into());
    let of_failover = (
        PolicyChange::Suspend {
            expected: Box::default(),
            regions: suspensions.clone(),
        },
        ReadOp::Suspensions,
        ReadAnswer::Suspensions(suspensions),
        Operation::Discard {
            group: GroupId(1),
            members: members(),
        },
    );
    postcard::to_vec(&(ops, ReadOp::Uncovered, ReadAnswer::Uncovered(entries), of_failover)).unwrap()
}

/// What a force and a change of bucket send.
fn history_formats() -> Vec<u8> {
    use metadata::wire::copies::PolicyChange;
    use metadata::wire::operate::{CaughtUp, Dropped};
    let group = GroupId(1);
    let new_bucket = PolicyChange::NewBucket {
        region: 2,
        generation: 3,
    };
    let report = CopyReport {
        blob: BlobId::new(1, 2, BlobId::first_counter_in(3)),
        number: 300,
        failure: None,
    };
    let after = LogIndex(300);
    let operations = [
        Operation::CatchUp { group, run: 7 },
        Operation::Dropped { group, after },
    ];
    let answers = [
        Operated::CatchingUp,
        Operated::CaughtUp(CaughtUp {
            gained_entries: 300,
            unlisted: vec!["us".into()],
        }),
        Operated::Dropped(Box::new(Dropped {
            is_complete: true,
            changes_files: false,
            snapshots: ["daily".into()].into(),
            settings: ["quota".into()].into(),
        })),
    ];
    postcard::to_vec(&(new_bucket, report.in_bucket_generation(3), operations, answers)).unwrap()
}

/// What tells a group of something that it could not see itself.
fn news_formats() -> Vec<u8> {
    use metadata::wire::copies::{PolicyChange, Uncovered};
    let node = |ino, home, kind| NodeRef {
        ino: InodeId(ino),
        home: GroupId(home),
        kind,
    };
    let unregistered = PolicyChange::Unregistered(Uncovered {
        node: node(300, 2, FileKind::File),
        parent: node(7, 1, FileKind::Directory),
        is_guest: true,
    });
    let force = Operation::HearForce {
        group: GroupId(1),
        number: 3,
    };
    postcard::to_vec(&(unregistered, force, Operated::Heard)).unwrap()
}

fn volume_policy_formats() -> Vec<u8> {
    let only = InodePolicy {
        regions: vec![1, 2],
        sync: 1,
        skips_volume: true,
    };
    let blob = Some(BlobId::new(1, 2, 3));
    let pin = metadata::wire::copies::PolicyChange::Pin {
        expected: vec![2],
        skips_volume: true,
        from: blob,
    };
    let copies = metadata::rows::copies::BlobCopies {
        regions: Vec::new(),
        skips_volume: true,
    };
    let marker = metadata::wire::registry::Record::Unification;
    let skip = FsOp::SkipVolume {
        inode: NamedInode {
            node: ROOT,
            names: Vec::new(),
        },
        policy: only,
    };
    postcard::to_vec(&(skip, pin, Done::NextBlob(blob), copies, marker.subject(), marker)).unwrap()
}

fn blob_check_formats() -> Vec<u8> {
    let id = BlobId::new(1, 2, 3);
    let check = Operation::CheckBlobs(metadata::wire::operate::BlobCheck {
        region: 1,
        generation: 4,
        blobs: vec![BlobRef::new(id, 300, 5)],
    });
    postcard::to_vec(&(check, Operated::SoundBlobs(vec![id]))).unwrap()
}

/// The updates, reads and answers of imports, and the hashes that are stored or compared.
fn import_formats() -> Vec<Bytes> {
    let tag = Tag::new("etag", Some("id")).unwrap();
    let object = SourceObject {
        source: "lake".into(),
        key: "in/a".into(),
        tag: tag.clone(),
        size: 300,
    };
    let slices = Vec::from_iter([false, true].map(|is_exempt| {
        let slice = Slice {
            object: object.clone(),
            offset: 0,
            is_exempt,
        };
        BlobRef::of_slice(BlobId::new(1, 2, 3), slice)
    }));
    let folder = FolderId::above("s3://lake", "in/a");
    let key = RecordKey {
        dir: ROOT.ino,
        folder,
        name: name("a"),
    };
    let record = ImportRecord {
        time: Some(TimeNs(300)),
        ..ImportRecord::new("lake", tag.clone(), &attr())
    };
    let records = vec![(key.clone(), record.clone())];

    let mut ops = vec![FsOp::Write {
        node: node(3),
        at: WriteAt::Filling,
        changes: Vec::new(),
        size_min: 0,
        mtime: None,
        kill_privileges: false,
    }];
    for content in [
        ImportedContent::File(NewContent::default()),
        ImportedContent::Nameless(node(3)),
        ImportedContent::Symlink {
            target: name("b"),
            content: NewContent::default(),
        },
        ImportedContent::Nothing,
    ] {
        let imported = Imported {
            source: "lake".into(),
            folder,
            tag: tag.clone(),
            brings_back: true,
            content,
        };
        ops.push(FsOp::Publish(Publish {
            parent: ROOT,
            name: name("a"),
            replaced: None,
            file: Some(Published::Imported(Box::new(imported))),
        }));
    }
    for change in [
        ImportChange::Record {
            dir: ROOT,
            records: records.clone(),
        },
        ImportChange::Forget(vec![key.clone()]),
        ImportChange::Gathered(ROOT),
        ImportChange::Gone(slices.clone()),
        ImportChange::Returned(vec![slices[0].id]),
    ] {
        ops.push(FsOp::Import {
            home: ROOT.home,
            change,
        });
    }
    let mut formats = Vec::new();
    for op in ops {
        assert_eq!(decode_op(&encode_op(&op)).unwrap(), op);
        formats.push(encode_op(&op));
    }

    let reads = [
        ReadOp::RecordedNames {
            dir: ROOT.ino,
            folder,
            names: vec![name("a")],
        },
        ReadOp::ImportRecords {
            after: key,
            stays_in_directory: true,
        },
        ReadOp::Unreadable,
        ReadOp::Slices {
            keys: vec![hash_of_key("in/a")],
            position: name("p"),
        },
    ];
    let recorded = RecordedName {
        dirent: Some(node(3)),
        attr: Some(Box::new(attr())),
        record: Some(record),
    };
    let answers = [
        ReadAnswer::RecordedNames(vec![recorded]),
        ReadAnswer::ImportRecords(records),
        ReadAnswer::Unreadable(slices.clone()),
        ReadAnswer::Slices {
            slices,
            next: Some(name("p")),
        },
    ];
    formats.push(postcard::to_vec(&reads).unwrap().into());
    formats.push(postcard::to_vec(&answers).unwrap().into());
    formats.push(postcard::to_vec(&WriteAt::Claiming).unwrap().into());
    formats
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

/// What follows a state that every family of operations had a hand in: the format of the rows.
fn rows_digest() -> u128 {
    let mut cluster = Cluster::new(2);
    cluster.open_session(S);
    cluster.open_session(SessionId(8));
    let dir = cluster.mkdir_on(S, ROOT, "d", 1);
    let file = cluster.mkfile(S, dir, "f");
    let blob = Change::Blob {
        offset: 100,
        len: 10,
        source: source(),
        fresh: true,
    };
    cluster
        .write(
            S,
            file,
            vec![
                Change::Inline {
                    offset: 0,
                    bytes: name("xyz"),
                },
                blob,
            ],
        )
        .unwrap();
    cluster.create(S, dir, "l", NewNode::Symlink { target: name("t") });
    let xattr = FsOp::SetXattr {
        node: file,
        name: name("user.x"),
        value: name("v"),
        condition: XattrCondition::Any,
    };
    cluster.submit(S, &xattr).unwrap();
    let range = LockRange { start: 1, end: 9 };
    let lock = FsOp::Lock {
        node: file,
        owner: 4,
        flock: true,
        range,
        kind: Some(LockKind::Write),
        pid: 9,
    };
    cluster.submit(S, &lock).unwrap();
    let gone = cluster.mkfile(S, dir, "g");
    cluster
        .submit(
            S,
            &FsOp::Unlink {
                parent: dir,
                name: name("g"),
                target: gone,
                keep_open: true,
            },
        )
        .unwrap();
    let moving = cluster.mkfile(S, dir, "m");
    cluster
        .submit(
            S,
            &FsOp::MoveInode {
                parent: dir,
                name: name("m"),
                node: moving,
                to: GroupId(0),
            },
        )
        .unwrap();
    cluster.check();
    digest(&cluster)
}

/// The same of what is left to later steps, and of what is copied ahead.
fn step_rows_digest() -> u128 {
    let mut cluster = Cluster::new(2);
    cluster.step_rows = 4;
    cluster.open_session(S);
    cluster.open_session(SessionId(8));
    let dir = cluster.mkdir(S, ROOT, "d");
    let files: Vec<NodeRef> = (0..9)
        .map(|at| cluster.mkfile(SessionId(8), dir, &format!("f{at}")))
        .collect();
    let blobs = |count: u64| {
        let blob = |at| Change::Blob {
            offset: at * 20,
            len: 10,
            source: source(),
            fresh: true,
        };
        (0..count).map(blob).collect()
    };
    cluster.write(S, files[1], blobs(50)).unwrap();
    cluster.write(S, files[2], blobs(50)).unwrap();
    cluster.drain();
    for (at, file) in files.iter().enumerate().skip(3) {
        let range = LockRange { start: 1, end: 9 };
        let lock = FsOp::Lock {
            node: *file,
            owner: at as u64,
            flock: false,
            range,
            kind: Some(LockKind::Write),
            pid: 9,
        };
        cluster.submit(SessionId(8), &lock).unwrap();
    }
    cluster
        .submit(
            S,
            &FsOp::StageMove {
                dir,
                to: GroupId(1),
                transfer: 7,
                after: 0,
            },
        )
        .unwrap();
    cluster
        .submit(
            S,
            &FsOp::Unlink {
                parent: dir,
                name: name("f1"),
                target: files[1],
                keep_open: false,
            },
        )
        .unwrap();
    let cut = SetAttr {
        size: Some(15),
        ..SetAttr::default()
    };
    cluster
        .submit(
            S,
            &FsOp::SetAttr {
                node: files[2],
                set: cut,
            },
        )
        .unwrap();
    cluster.close_session(SessionId(8));
    cluster.check();
    assert!(left_for_later(&cluster.stores[&GroupId(0)]).unwrap() > 1);
    digest(&cluster)
}

fn digest(cluster: &Cluster) -> u128 {
    let digests = cluster.stores.values().map(|store| stored_digest(store).unwrap());
    digests.fold(0, |all, digest| all.rotate_left(1) ^ digest)
}

fn golden() -> String {
    let mut text = String::new();
    let mut line = |kind: &str, bytes: &[u8]| writeln!(text, "{kind} {}", hex(bytes)).unwrap();
    for op in ops() {
        line("op", &encode_op(&op));
    }
    for outcome in outcomes() {
        line("outcome", &encode_outcome(&outcome));
    }
    let (to_node, to_client) = messages();
    for message in to_node {
        line("to-node", &encode_to_node(&message));
    }
    for message in to_client {
        line("to-client", &encode_to_client(&message));
    }
    for op in ops() {
        for destination in op.destinations() {
            let keys = destination.footprint.iter().flat_map(|(key, mode)| {
                key.0.to_be_bytes().into_iter().chain([match mode {
                    Mode::Read => 0,
                    Mode::Add => 1,
                    Mode::Write => 2,
                }])
            });
            line("footprint", &keys.collect::<Vec<u8>>());
        }
    }
    line("rows", &rows_digest().to_be_bytes());
    line("rows-of-steps", &step_rows_digest().to_be_bytes());
    let (through, silent, inodes) = (
        LogIndex(9),
        vec![SessionId(7)],
        vec![(InodeId(300), vec![SessionId(8)])],
    );
    line(
        "decision",
        &metadata::wire::codec::encode_decision(&metadata::wire::holders::Decision {
            through,
            silent,
            inodes,
        }),
    );
    for bytes in access_formats() {
        writeln!(text, "access {}", hex(&bytes)).unwrap();
    }
    for bytes in purge_formats() {
        writeln!(text, "purge {}", hex(&bytes)).unwrap();
    }
    for bytes in activity_formats() {
        writeln!(text, "activity {}", hex(&bytes)).unwrap();
    }
    for bytes in placement_formats() {
        writeln!(text, "placement {}", hex(&bytes)).unwrap();
    }
    for bytes in outage_formats() {
        writeln!(text, "outage {}", hex(&bytes)).unwrap();
    }
    for bytes in registry_formats() {
        writeln!(text, "registry {}", hex(&bytes)).unwrap();
    }
    writeln!(text, "command kinds {}", hex(&command_kind_formats())).unwrap();
    let generation = multicast::ids::Generation {
        number: 1,
        first: LogIndex(300),
    };
    let announcement = encode_to_client(&ToClient::Generations(vec![(GroupId(1), generation)]));
    writeln!(text, "generations {}", hex(&announcement)).unwrap();
    writeln!(text, "enforcement {}", hex(&enforcement_formats())).unwrap();
    for bytes in layout_formats() {
        writeln!(text, "layout {}", hex(&bytes)).unwrap();
    }
    let reads = ToNode {
        request: 1,
        body: Request::ReportReads(vec![(GroupId(2), 300)]),
    };
    writeln!(text, "reads {}", hex(&encode_to_node(&reads))).unwrap();
    writeln!(text, "same content {}", hex(&same_content_format())).unwrap();
    let rewrites = ops()
        .into_iter()
        .filter_map(|op| if let FsOp::Rewrite(one) = op { Some(one) } else { None });
    let many = FsOp::RewriteMany {
        home: GroupId(1),
        origin: 2,
        rewrites: rewrites.collect(),
    };
    writeln!(text, "rewrites {}", hex(&encode_op(&many))).unwrap();
    let logged = support::write_op(
        node(3),
        vec![Change::LogFirst {
            origin: 2,
            offset: 0,
            bytes: name("xyz"),
        }],
    );
    writeln!(text, "log first {}", hex(&encode_op(&logged))).unwrap();
    let file = metadata::wire::compaction::LoggedFile {
        origin: 2,
        since: TimeNs(300),
    };
    let read = postcard::to_vec(&(ReadOp::Logged { ino: InodeId(3) }, ReadAnswer::Logged(Some(file)))).unwrap();
    writeln!(text, "logged {}", hex(&read)).unwrap();
    let forced = Operation::ForceLevel {
        group: GroupId(1),
        level: Level(9),
    };
    writeln!(text, "forced level {}", hex(&postcard::to_vec(&forced).unwrap())).unwrap();
    for bytes in import_formats() {
        writeln!(text, "import {}", hex(&bytes)).unwrap();
    }
    writeln!(text, "histories {}", hex(&history_formats())).unwrap();
    writeln!(text, "news {}", hex(&news_formats())).unwrap();
    writeln!(text, "blob check {}", hex(&blob_check_formats())).unwrap();
    writeln!(text, "volume policy {}", hex(&volume_policy_formats())).unwrap();
    text
}

/// A difference means that nodes and clients of two versions, or a node and its own disk, would misunderstand each
/// other. Set `UPDATE_GOLDEN` to write the file anew, and raise the version that belongs to it.
#[test]
fn formats_stay_as_they_are() {
    let now = golden();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/wire.txt"), &now).unwrap();
        return;
    }
    for (line, (now, then)) in now.lines().zip(GOLDEN.lines()).enumerate() {
        assert_eq!(now, then, "line {}", line + 1);
    }
    assert_eq!(now.lines().count(), GOLDEN.lines().count());
}

#[test]
fn everything_survives_the_way_there_and_back() {
    for op in ops() {
        assert_eq!(decode_op(&encode_op(&op)).unwrap(), op);
    }
    for outcome in outcomes() {
        assert_eq!(decode_outcome(&encode_outcome(&outcome)).unwrap(), outcome);
    }
    let (to_node, to_client) = messages();
    for message in to_node {
        assert_eq!(decode_to_node(&encode_to_node(&message)).unwrap(), message);
    }
    for message in to_client {
        assert_eq!(decode_to_client(&encode_to_client(&message)).unwrap(), message);
    }
}

#[test]
fn leftovers_and_unknown_versions_are_errors() {
    let bytes = encode_op(&ops()[0]);
    let mut longer = bytes.to_vec();
    longer.push(0);
    assert!(decode_op(&longer).is_err());
    let mut newer = bytes.to_vec();
    newer[0] = 3;
    assert!(decode_op(&newer).is_err());
    assert!(decode_op(&[]).is_err());
    assert!(decode_op(&vec![1; (1 << 20) + 2]).is_err());
}

#[test]
fn understated_footprint_is_malformed() {
    let mut cluster = Cluster::new(1);
    cluster.open_session(S);
    let op = support::create_op(ROOT, "f", NewNode::File, GroupId(0));
    let mut command = cluster.command(S, &op);
    command.destinations[0].footprint.pop();
    let before = cluster.stores.clone();
    let outcome = cluster.on(GroupId(0), |namespace| {
        namespace.execute(TimeNs(1), &command, &multicast::Contributions::new())
    });
    assert_eq!(decode_outcome(&outcome).unwrap(), Err(OpError::Errno(Errno::Malformed)));
    assert_eq!(before, cluster.stores);
}

/// Some operation, with every number small enough to mean something or large enough to hurt.
fn mangled() -> impl Strategy<Value = Vec<u8>> {
    let all: Vec<Bytes> = ops().iter().map(encode_op).collect();
    let flips = proptest::collection::vec((any::<u16>(), any::<u8>()), 0..6);
    (0..all.len(), flips, any::<u8>()).prop_map(move |(which, flips, cut)| {
        let mut bytes = all[which].to_vec();
        for (at, byte) in flips {
            let at = usize::from(at) % bytes.len();
            bytes[at] = byte;
        }
        if cut < 20 {
            bytes.truncate(usize::from(cut));
        }
        bytes
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]

    #[test]
    fn strangers_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let _ = decode_op(&bytes);
        let _ = decode_outcome(&bytes);
        let _ = decode_to_node(&bytes);
        let _ = decode_to_client(&bytes);
        let mut versioned = vec![1];
        versioned.extend_from_slice(&bytes);
        let _ = decode_op(&versioned);
        versioned[0] = 2;
        let _ = decode_outcome(&versioned);
    }

    /// Whatever an operation says, with whatever contributions, execution answers and the tree stays a tree.
    #[test]
    fn mangled_operations_have_outcomes(payload in mangled(), junk in proptest::collection::vec(any::<u8>(), 0..40), honest: bool) {
        let mut cluster = Cluster::new(4);
        cluster.open_session(S);
        let dir = cluster.mkdir_on(S, ROOT, "d", 1);
        let file = cluster.mkfile(S, ROOT, "n");
        cluster.mkfile(S, dir, "a");
        cluster.write(S, file, vec![Change::Inline { offset: 0, bytes: name("abc") }]).unwrap();
        let mut command = cluster.command(S, &ops()[0]);
        command.destinations = match decode_op(&payload) {
            Ok(op) => op.destinations(),
            Err(_) => command.destinations,
        };
        command.payload = Bytes::from(payload);
        if command.destinations.is_empty() || command.groups().any(|group| group.0 >= 4) {
            return Ok(());
        }
        let groups: Vec<GroupId> = command.groups().collect();
        let mut contributions = multicast::Contributions::new();
        for &group in groups.iter().filter(|_| groups.len() > 1) {
            let own = cluster.on(group, |namespace| namespace.contribute(&command));
            contributions.insert(group, if honest { own } else { Bytes::from(junk.clone()) });
        }
        let mut outcomes = Vec::new();
        for group in groups {
            let outcome = cluster.on(group, |namespace| namespace.execute(TimeNs(9), &command, &contributions));
            let mut outcome = decode_outcome(&outcome).unwrap();
            support::take_directories(&mut outcome);
            outcomes.push(outcome);
        }
        prop_assert!(outcomes.iter().all(|outcome| *outcome == outcomes[0]));
        cluster.check();
    }

    #[test]
    fn reads_of_anything_have_answers(ino in any::<u64>(), at in any::<u64>(), len in any::<u64>(), which in 0usize..11) {
        let mut cluster = Cluster::new(1);
        cluster.open_session(S);
        let file = cluster.mkfile(S, ROOT, "n");
        let blob = Change::Blob { offset: 9, len: 9, source: source(), fresh: true };
        cluster.write(S, file, vec![blob]).unwrap();
        for ino in [InodeId(ino), ROOT.ino, file.ino] {
            let op = match which {
                0 => ReadOp::Lookup { parent: ino, name: name("n") },
                1 => ReadOp::ReadDir { dir: ino, after: at, limit: len as u32, plus: true },
                2 => ReadOp::ReadLink { ino },
                3 => ReadOp::Content { ino, offset: at, len },
                4 => ReadOp::GetXattr { ino, name: Bytes::new() },
                5 => ReadOp::ListXattr { ino },
                6 => ReadOp::Ancestors { dir: ino },
                7 => ReadOp::Garbage { limit: at as u32 },
                8 => ReadOp::BlobsInUse { blobs: vec![BlobId { origin: len as u16, writer: at, sequence: len }] },
                9 => ReadOp::Topology { known: at },
                _ => ReadOp::GetAttr { ino },
            };
            let _ = cluster.read(GroupId(0), &op);
            let _ = (op.keys(), op.keys_if_missing(GroupId(0)));
        }
    }
}
