//! Requests that only a tenant's modified client would send.

use metadata::rows::history::index::SCAN;
use metadata::wire::access::{Access, Denial, Grant, Introduction, PathStep, Right, Secret, Tenant, Token, Voucher};
use metadata::wire::codec::encode_op;
use metadata::wire::footprint::key_dirent;
use metadata::wire::history::{CatalogChange, Retention, Touched};
use metadata::wire::journal::{Batch, BatchOutcome, ENTRIES_MAX, Entry, JournalEnd, LeaseRequest};
use metadata::wire::op::{Ancestor, Change, FsOp, NewNode, RenameMode, SetAttr, WriteAt};
use metadata::wire::outcome::{Done, Errno, OpError, Outcome};
use metadata::wire::protocol::{Holding, Reply, Request, ToClient};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::subvolume::{Amount, Label, Quota, ShareChange, Terms, Totals};
use metadata::wire::types::{BlobId, BlobRange, BlobRef, InodeId, NodeRef, TimeNs};
use multicast::Moment;
use multicast::ids::{GroupId, LogIndex, ReplicaId};
use net::{EndpointConfig, Role};
use partition_replica::inspect::INSPECT_CHANNEL;

use crate::client::{Client, ROOT};
use crate::cluster::{Cluster, wait_until};

const HOME: GroupId = GroupId::GLOBAL;
const FAR: GroupId = GroupId(1);
const ON_NODE_3: GroupId = GroupId(3);
const OWN: Label = Label(1);
const FOREIGN: Label = Label(2);
const MACHINE: Introduction = Introduction {
    secret: Secret([1; 32]),
    nonce: 0,
};
const TOKEN: Introduction = Introduction {
    secret: Secret([2; 32]),
    nonce: 0,
};

/// A subvolume's root, a file in it, and a directory in another group.
#[derive(Clone, Copy)]
struct Tree {
    root: NodeRef,
    file: NodeRef,
    far: NodeRef,
}

struct Scene {
    tenant: Client,
    victim: Client,
    cluster: Cluster,
    access: Access,
    own: Tree,
    foreign: Tree,
}

fn stranger(cluster: &Cluster, session: u64, introduction: Option<Introduction>) -> Client {
    let identity = cluster.ca.issue(Role::Tenant, "acme").unwrap();
    let config = EndpointConfig {
        bind: "127.0.0.1:0".parse().unwrap(),
        ..EndpointConfig::client(identity)
    };
    Client::with_endpoint(config, session, introduction)
}

fn introduced(cluster: &Cluster, access: &Access, introduction: Introduction) -> Client {
    let session = access.admit("acme", &introduction, TimeNs(0)).unwrap().welcome.session;
    stranger(cluster, session.0, Some(introduction))
}

impl Scene {
    fn new() -> Scene {
        let cluster = Cluster::start_with_sole_voter(ON_NODE_3, 3);
        let mut victim = Client::open(&cluster, 1);
        let [own, foreign] = [(OWN, "own"), (FOREIGN, "foreign")].map(|(label, name)| {
            let root = victim.create(
                &cluster,
                ROOT,
                name,
                NewNode::Subvolume { placement: None, label },
                HOME,
            );
            for home in [HOME, FAR] {
                victim.update(&cluster, &quota(home, label, 1, None)).unwrap();
            }
            let far = victim.create(&cluster, root, "far", NewNode::Directory { placement: Some(FAR) }, FAR);
            Tree {
                root,
                far,
                file: victim.create(&cluster, root, "file", NewNode::File, HOME),
            }
        });
        let paths = [PathStep {
            parent: ROOT.ino,
            name: "own".into(),
            child: own.root.ino,
        }]
        .into();
        let acme = Tenant {
            epoch: 0,
            grant: Grant {
                rights: [(OWN, Right::Write)].into(),
                paths,
                ..Grant::default()
            },
            machines: [(MACHINE.secret.hash(), "gpu".into())].into(),
            tokens: [(
                TOKEN.secret.hash(),
                Token {
                    expires: TimeNs(i64::MAX),
                    uses: 1,
                },
            )]
            .into(),
        };
        let access = Access {
            tenants: [("acme".into(), acme)].into(),
            ..Access::default()
        };
        let mut scene = Scene {
            tenant: introduced(&cluster, &access, MACHINE),
            victim,
            cluster,
            access,
            own,
            foreign,
        };
        scene.change(|_| {});
        for group in [HOME, FAR] {
            scene.tenant.open_session(&scene.cluster, group);
        }
        scene
    }

    fn change(&mut self, change: impl FnOnce(&mut Tenant)) {
        change(self.access.tenants.get_mut("acme").unwrap());
        (1..=3).for_each(|node| self.cluster.node(node).access_control().enforce(self.access.clone()));
    }

    fn update(&mut self, op: &FsOp) -> Outcome {
        self.tenant.update(&self.cluster, op)
    }

    fn as_victim(&mut self, op: &FsOp) -> Outcome {
        self.victim.update(&self.cluster, op)
    }

    /// After all that the victim has done.
    fn read(&mut self, op: ReadOp) -> ReadResult {
        self.tenant.clock.merge(&self.victim.clock);
        self.tenant.read(&self.cluster, 1, HOME, op)
    }

    /// Waits for a beat, and returns the moment that it has ended.
    fn end_moment(&mut self) -> Moment {
        let before = self.victim.clock.moment();
        wait_until("a beat", || {
            self.victim.read(&self.cluster, 1, HOME, ReadOp::Usage).is_ok() && self.victim.clock.moment() > before
        });
        self.victim.clock.moment().previous()
    }

    fn is_refused(&mut self, request: Request) -> bool {
        matches!(
            self.tenant.answer(&self.cluster, ReplicaId(1), &request),
            Reply::Invalid(_)
        )
    }

    fn denial(&self, introduction: Introduction) -> Option<Denial> {
        match stranger(&self.cluster, 0, None).answer(&self.cluster, ReplicaId(1), &Request::Introduce(introduction)) {
            Reply::Introduced { result, .. } => result.err(),
            other => panic!("{other:?}"),
        }
    }
}

fn error<T>(errno: Errno) -> Result<T, OpError> {
    Err(OpError::Errno(errno))
}

fn create(parent: NodeRef, name: &str, uid: u32) -> FsOp {
    FsOp::Create {
        parent,
        name: name.to_owned().into(),
        node: NewNode::File,
        mode: 0o644,
        uid,
        gid: 7,
        home: parent.home,
    }
}

fn write(node: NodeRef, change: Change) -> FsOp {
    FsOp::Write {
        node,
        at: WriteAt::Offsets,
        changes: vec![change],
        size_min: 0,
        mtime: None,
        kill_privileges: false,
    }
}

fn blob(writer: u64, label: Label, fresh: bool) -> Change {
    let blob = BlobId {
        origin: 1,
        writer,
        sequence: BlobId::sequence_of(label, (1 << 40) - 1),
    };
    Change::Blob {
        offset: 0,
        len: 9000,
        source: BlobRange::from(BlobRef::new(blob, 9000, 0)),
        fresh,
    }
}

fn quota(home: GroupId, label: Label, version: u64, inodes: Option<u64>) -> FsOp {
    let terms = Terms {
        version,
        quota: Quota { bytes: None, inodes },
        excess: Amount::ZERO,
    };
    FsOp::Share {
        home,
        label,
        change: Box::new(ShareChange {
            terms,
            totals: Totals::default(),
            keep: None,
        }),
    }
}

fn chmod(node: NodeRef, mode: u16) -> FsOp {
    FsOp::SetAttr {
        node,
        set: SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        },
    }
}

/// Begins a journal if there are `leases`, which it asks for with all below them.
fn batch(leases: &[NodeRef], ops: impl IntoIterator<Item = FsOp>) -> FsOp {
    let entries = ops
        .into_iter()
        .map(|op| Entry {
            time: TimeNs(1),
            op: encode_op(&op),
        })
        .collect();
    let mut requests = vec![LeaseRequest::SUBVOLUMES, LeaseRequest::RENEWAL];
    requests.extend(leases.iter().map(|node| LeaseRequest {
        inodes: vec![node.ino],
        below: Some(node.ino),
    }));
    requests.extend(leases.iter().map(|node| LeaseRequest {
        inodes: Vec::new(),
        below: Some(node.ino),
    }));
    FsOp::Batch(Batch {
        home: HOME,
        journal: 1,
        begins: !leases.is_empty(),
        entries,
        requests,
        ends: false,
    })
}

fn journal(outcome: Outcome) -> BatchOutcome {
    let Ok(Done::Batch(outcome)) = outcome else {
        panic!("{outcome:?}")
    };
    *outcome
}

#[test]
fn write_cannot_name_another_writer_or_share_a_foreign_blob() {
    let mut scene = Scene::new();
    let (file, own, victim) = (scene.own.file, scene.tenant.session.0, scene.victim.session.0);
    scene
        .as_victim(&write(scene.foreign.file, blob(victim, FOREIGN, true)))
        .unwrap();
    assert_eq!(
        scene.update(&write(file, blob(victim, OWN, true))),
        error(Errno::NotPermitted)
    );
    assert_eq!(
        scene.update(&write(file, blob(victim, FOREIGN, false))),
        error(Errno::Forbidden)
    );
    assert_eq!(
        scene.update(&batch(&[], [write(file, blob(victim, FOREIGN, false))])),
        error(Errno::Forbidden)
    );
    scene.update(&write(file, blob(own, OWN, true))).unwrap();
}

#[test]
fn session_of_another_client_cannot_be_named() {
    let mut scene = Scene::new();
    let (group, session) = (HOME, scene.victim.session);
    assert!(scene.is_refused(Request::CloseSession { group, session }));
    assert!(scene.is_refused(Request::Subscribe { group, session }));
    assert!(scene.is_refused(Request::OpenSession {
        group,
        session,
        label: String::new()
    }));
    assert!(scene.is_refused(Request::Holding(Holding {
        session,
        through: Vec::new(),
        open: Vec::new()
    })));
    let mut command = scene.tenant.command(&chmod(scene.own.file, 0));
    (command.id.session, command.id.sequence, command.acknowledged_below) = (session, 1000, 1000);
    assert_eq!(
        scene.tenant.submit(&scene.cluster, &command).0,
        error(Errno::NotPermitted)
    );
    scene.as_victim(&chmod(scene.foreign.file, 0)).unwrap();
}

#[test]
fn journal_gets_no_foreign_lease_and_no_entry_for_root() {
    let mut scene = Scene::new();
    let Scene { own, foreign, .. } = scene;
    let granted = journal(scene.update(&batch(&[ROOT, foreign.root, foreign.file, own.root], []))).granted;
    assert!(granted.contains(&own.root.ino) && granted.iter().all(|ino| [own.root.ino, own.file.ino].contains(ino)));
    assert_eq!(
        scene.update(&batch(&[], [create(own.root, "x", 0)])),
        error(Errno::NotPermitted)
    );
    assert_eq!(
        journal(scene.update(&batch(&[], [create(own.root, "x", 7), create(foreign.root, "x", 7)]))).executed,
        1
    );
}

#[test]
fn journal_that_ignores_a_full_quota_is_ended() {
    let mut scene = Scene::new();
    let root = scene.own.root;
    journal(scene.update(&batch(&[root], [])));
    scene.as_victim(&quota(HOME, OWN, 2, Some(1))).unwrap();
    let files = |round| (0..ENTRIES_MAX).map(move |number| create(root, &format!("{round}-{number}"), 7));
    let end = (0..20).find_map(|round| journal(scene.update(&batch(&[], files(round)))).end);
    assert_eq!(end, Some(JournalEnd::Refused(OpError::Errno(Errno::QuotaExceeded))));
}

#[test]
fn history_shows_only_the_granted_subvolume() {
    let mut scene = Scene::new();
    let Scene { own, foreign, .. } = scene;
    let switch_on = FsOp::Catalog(CatalogChange::SetWindow { seconds: 3600 });
    assert_eq!(scene.update(&switch_on), error(Errno::NotPermitted));
    assert_eq!(
        scene.update(&FsOp::Retain {
            home: FAR,
            retention: Retention::default()
        }),
        error(Errno::NotPermitted)
    );
    scene.as_victim(&switch_on).unwrap();
    let from = scene.end_moment();
    for dir in [ROOT, foreign.root, own.root] {
        scene.as_victim(&create(dir, "new", 0)).unwrap();
    }
    let to = scene.end_moment();
    let Ok(ReadAnswer::Touched(page)) = scene.read(ReadOp::Touched {
        from,
        to,
        position: "".into(),
    }) else {
        panic!()
    };
    let names = page
        .items
        .into_iter()
        .map(|(_, item)| item)
        .filter(|item| !matches!(item, Touched::Inode(_)));
    assert_eq!(Vec::from_iter(names), [Touched::Added(own.root.ino, "new".into())]);
    assert_eq!(
        scene.read(ReadOp::Touched {
            from,
            to,
            position: SCAN.into()
        }),
        error(Errno::OutOfRange)
    );

    let list = |dir: NodeRef| {
        ReadOp::ReadDir {
            dir: dir.ino,
            after: 0,
            limit: 9,
            plus: true,
        }
        .at(to)
    };
    assert_eq!(scene.read(list(foreign.root)), error(Errno::Forbidden));
    assert!(matches!(scene.read(list(ROOT)), Ok(ReadAnswer::Entries { entries, .. }) if entries.len() == 1));
    let names = |node: NodeRef| ReadOp::Names {
        ino: node.ino,
        moment: to,
    };
    wait_until("names are indexed", || {
        scene.read(names(own.file)) == Ok(ReadAnswer::Names(vec![(own.root.ino, "file".into())]))
    });
    for node in [foreign.root, foreign.file] {
        assert_eq!(scene.read(names(node)), Ok(ReadAnswer::Names(Vec::new())));
    }
}

#[test]
fn moment_far_ahead_does_not_spread() {
    let mut scene = Scene::new();
    scene
        .as_victim(&FsOp::Catalog(CatalogChange::SetWindow { seconds: 3600 }))
        .unwrap();
    let present = scene.end_moment();
    scene.tenant.clock.advance_moment(present.after_seconds(86_400));
    scene.update(&chmod(scene.own.file, 0)).unwrap();
    scene.as_victim(&chmod(scene.foreign.file, 0)).unwrap();
    assert!(scene.victim.clock.moment() < present.after_seconds(300));
}

#[test]
fn foreign_lease_is_not_recalled() {
    let mut scene = Scene::new();
    let Scene { own, foreign, .. } = scene;
    assert_eq!(
        journal(scene.as_victim(&batch(&[foreign.file], []))).granted,
        [foreign.file.ino]
    );
    for op in [
        chmod(foreign.file, 0),
        FsOp::Link {
            node: foreign.file,
            parent: own.far,
            name: "x".into(),
        },
    ] {
        assert_eq!(scene.update(&op), error(Errno::Forbidden));
    }
    let outcome = journal(scene.as_victim(&batch(&[], [])));
    assert_eq!((outcome.is_recalled, outcome.end), (false, None));
}

#[test]
fn invalidation_does_not_confirm_a_guessed_name() {
    let mut scene = Scene::new();
    let Scene { own, foreign, .. } = scene;
    let source = scene.victim.create(&scene.cluster, own.far, "x", NewNode::File, FAR);
    scene.tenant.subscribe(&scene.cluster, 1, HOME);
    let unborn = InodeId(foreign.file.ino.0 + 1);
    for parent in [ROOT.ino, foreign.root.ino, unborn, own.root.ino] {
        assert_eq!(
            scene
                .read(ReadOp::Lookup {
                    parent,
                    name: "guess".into()
                })
                .is_ok(),
            parent == own.root.ino
        );
    }
    assert_eq!(
        scene
            .tenant
            .rename(&scene.cluster, (own.far, "x"), source, (foreign.root, "guess")),
        error(Errno::Forbidden)
    );
    let born = scene.victim.create(
        &scene.cluster,
        foreign.root,
        "d",
        NewNode::Directory { placement: None },
        HOME,
    );
    assert_eq!(born.ino, unborn);
    for dir in [ROOT, foreign.root, born, own.root] {
        scene.as_victim(&create(dir, "guess", 0)).unwrap();
        scene.read(ReadOp::Usage).unwrap();
        let key = key_dirent(dir.ino, b"guess");
        let confirms = |sent: &ToClient| matches!(sent, ToClient::Event(event) if event.invalidated.contains(&key));
        assert_eq!(scene.tenant.received(1).iter().any(confirms), dir == own.root);
    }
}

#[test]
fn session_keeps_only_removed_files_of_its_own_subvolumes() {
    let mut scene = Scene::new();
    let Scene { own, foreign, .. } = scene;
    assert!(scene.is_refused(Request::Open(vec![foreign.file.ino])));
    for tree in [own, foreign] {
        scene
            .as_victim(&FsOp::Unlink {
                parent: tree.root,
                name: "file".into(),
                target: tree.file,
                keep_open: false,
            })
            .unwrap();
    }
    wait_until("the foreign file is gone", || {
        scene.update(&chmod(own.file, 0)).unwrap();
        scene
            .as_victim(&FsOp::ReleaseOrphans {
                home: HOME,
                inodes: vec![foreign.file.ino],
            })
            .unwrap();
        scene
            .victim
            .read(&scene.cluster, 1, HOME, ReadOp::GetAttr { ino: foreign.file.ino })
            .is_err()
    });
}

#[test]
fn foreign_inodes_among_ancestors_or_accessed_files_are_refused() {
    let mut scene = Scene::new();
    let Scene { own, foreign, .. } = scene;
    let source = scene.victim.create(
        &scene.cluster,
        own.root,
        "d",
        NewNode::Directory { placement: None },
        HOME,
    );
    let disguised = NodeRef {
        ino: foreign.file.ino,
        ..own.root
    };
    let rename = FsOp::Rename {
        from_parent: own.root,
        from_name: "d".into(),
        source,
        to_parent: own.far,
        to_name: "d".into(),
        target: None,
        mode: RenameMode::Replace,
        ancestors: vec![
            Ancestor {
                dir: own.far,
                parent: disguised.ino,
            },
            Ancestor {
                dir: disguised,
                parent: ROOT.ino,
            },
        ],
        keep_open: false,
    };
    assert_eq!(scene.update(&rename), error(Errno::Forbidden));
    assert_eq!(
        scene.update(&FsOp::Accessed {
            home: HOME,
            files: vec![(foreign.file.ino, TimeNs(1))]
        }),
        error(Errno::Forbidden)
    );
}

#[test]
fn set_uid_file_can_be_neither_made_nor_written() {
    let mut scene = Scene::new();
    let file = scene.own.file;
    assert_eq!(scene.update(&chmod(file, 0o4777)), error(Errno::NotPermitted));
    scene.as_victim(&chmod(file, 0o4777)).unwrap();
    assert_eq!(
        scene.update(&write(
            file,
            Change::Inline {
                offset: 0,
                bytes: "code".into()
            }
        )),
        error(Errno::NotPermitted)
    );
    assert_eq!(journal(scene.update(&batch(&[file], []))).granted, []);
}

#[test]
fn clock_that_a_silent_group_cannot_confirm_is_declined() {
    let mut scene = Scene::new();
    scene.cluster.shut_down(3);
    scene.update(&chmod(scene.own.file, 0)).unwrap();
    scene.tenant.clock.advance(ON_NODE_3, LogIndex(5000));
    let command = scene.tenant.command(&chmod(scene.own.file, 0));
    let primary = scene.cluster.wait_for_primary(HOME);
    let reply = scene
        .tenant
        .answer(&scene.cluster, primary, &Request::Update { group: HOME, command });
    assert!(matches!(reply, Reply::Unavailable { .. }), "{reply:?}");
    scene.as_victim(&chmod(scene.own.file, 0)).unwrap();
    assert!(scene.victim.clock.index(ON_NODE_3) < LogIndex(5000));
}

#[test]
fn status_rows_and_foreign_keys_are_refused() {
    let mut scene = Scene::new();
    assert!(scene.is_refused(Request::Status));
    for op in [
        ReadOp::Access { known: 1 },
        ReadOp::Accounts { from: OWN },
        ReadOp::Subvolume(FOREIGN),
    ] {
        assert_eq!(scene.read(op), error(Errno::Forbidden));
    }
    let blob = BlobId {
        origin: 1,
        writer: 1,
        sequence: BlobId::sequence_of(FOREIGN, 1),
    };
    let version = Some(metadata::wire::access::KeyVersion {
        master: 1,
        generation: 0,
    });
    for voucher in [
        None,
        Some(Voucher {
            blob,
            proof: Secret::default(),
        }),
    ] {
        assert!(scene.is_refused(Request::Key {
            label: FOREIGN,
            version,
            voucher
        }));
    }
    assert!(!scene.is_refused(Request::Key {
        label: OWN,
        version,
        voucher: None
    }));
    wait_until("the channel is refused at once", || {
        scene.tenant.is_refused(&scene.cluster, INSPECT_CHANNEL)
    });
    assert!(!scene.victim.is_refused(&scene.cluster, INSPECT_CHANNEL));
}

#[test]
fn certificate_or_token_alone_reads_nothing_and_revocation_disconnects() {
    let mut scene = Scene::new();
    assert_eq!(
        stranger(&scene.cluster, 0, None).ask(&scene.cluster, ReplicaId(1), Request::Members),
        None
    );
    assert_eq!(
        scene.denial(Introduction {
            secret: Secret::default(),
            nonce: 0
        }),
        Some(Denial::Revoked)
    );
    let mut holder = introduced(&scene.cluster, &scene.access, TOKEN);
    assert_eq!(
        holder.read(&scene.cluster, 1, HOME, ReadOp::Usage),
        error(Errno::NotPermitted)
    );
    assert_eq!(
        holder.update(&scene.cluster, &chmod(scene.own.file, 0)),
        error(Errno::NotPermitted)
    );
    scene.read(ReadOp::Usage).unwrap();
    scene.change(|tenant| tenant.machines.clear());
    assert_eq!(scene.tenant.ask(&scene.cluster, ReplicaId(1), Request::Members), None);
    assert_eq!(scene.denial(MACHINE), Some(Denial::Revoked));
}

#[test]
fn connections_sessions_and_requests_are_limited() {
    let mut scene = Scene::new();
    scene.change(|tenant| (tenant.grant.limits.sessions, tenant.grant.limits.requests) = (1, 500));
    scene.read(ReadOp::Usage).unwrap();
    let second = Introduction { nonce: 1, ..MACHINE };
    assert_eq!(scene.denial(second), Some(Denial::Busy));
    let mut other = introduced(&scene.cluster, &scene.access, second);
    other.clock = scene.tenant.clock.clone();
    other.read(&scene.cluster, 2, HOME, ReadOp::Usage).unwrap();
    let open = Request::OpenSession {
        group: HOME,
        session: other.session,
        label: String::new(),
    };
    assert_eq!(
        other.answer(&scene.cluster, ReplicaId(2), &open),
        Reply::Unavailable {
            group: HOME,
            why: Denial::Busy.to_string()
        }
    );
    let started = std::time::Instant::now();
    scene.tenant.pipeline(&scene.cluster, 1, vec![Request::Members; 700]);
    assert!(started.elapsed().as_secs() >= 1);
}
