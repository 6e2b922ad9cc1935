//! A tenant that sends arbitrary requests to the shipped admission check and namespace.
//!
//! Each request goes to two volumes that differ only in what the tenant may not read, so different replies are a leak.
//! The rows outside its writable subvolume must not change, and it must not get a privileged file.
//!
//! A *tenant* is an untrusted client that may use only certain *subvolumes*, directory trees with their own quota. This
//! one may write the first of three and read the second. An `Edge` is a directory entry. The argument of `chance` is in
//! thousandths.

mod arbitrary;
mod volume;

use clap::ValueEnum;
use metadata::Namespace;
use metadata::read::answer::read_as;
use metadata::read::viewer::Viewer;
use metadata::wire::access::{
    Access, Admission, Grant, Introduction, Owners, PathStep, Right, Secret, Tenant, is_privileged,
};
use metadata::wire::codec;
use metadata::wire::journal::{Batch, LeaseRequest};
use metadata::wire::op::{FsOp, LockKind, LockRange};
use metadata::wire::outcome::Done;
use metadata::wire::protocol::{Request, ToNode};
use metadata::wire::read::{ReadOp, ReadResult};
use metadata::wire::types::{NodeRef, TimeNs};
use multicast::ids::VectorClock;
use multicast::{Machine, Moment};
use serde::{Deserialize, Serialize};

use crate::rng::Rnd;
use arbitrary::Arbitrary;
use volume::{Edge, GROUPS, NEIGHBOUR, OWN, READABLE, ROOT, Volume, command};

const STEPS: usize = 1000;

/// A bug that is planted in the driver, so that the checks can be seen to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TenantBug {
    /// Groups are not told that a command is a tenant's.
    UnmarkedUpdates,
    /// Reads are answered as for a trusted client.
    TrustedReads,
    /// Root is not squashed.
    AnyOwner,
    /// A grant to read allows writing.
    WritableReads,
}

/// What runs have covered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Coverage {
    /// Updates that a node or a group has refused.
    pub refused: u64,
    /// Updates that have succeeded.
    pub executed: u64,
    /// Successful updates that went to both groups.
    pub across_groups: u64,
    /// Executed entries of the tenant's journal.
    pub journal_entries: u64,
    /// Reads that have succeeded.
    pub reads: u64,
}

impl std::ops::AddAssign for Coverage {
    fn add_assign(&mut self, other: Coverage) {
        self.refused += other.refused;
        self.executed += other.executed;
        self.across_groups += other.across_groups;
        self.journal_entries += other.journal_entries;
        self.reads += other.reads;
    }
}

/// The result of a check; the error describes the violated guarantee.
type Checked<T = ()> = Result<T, String>;

/// The two volumes, and the tenant's session.
#[derive(Clone)]
pub struct World {
    volumes: [Volume; 2],
    tenant: Admission,
    /// The inodes that the tenant may not change.
    protected: Vec<NodeRef>,
    /// The state of the protected inodes at the start.
    expected: Vec<ReadResult>,
    bug: Option<TenantBug>,
    coverage: Coverage,
}

/// Plays one seed.
pub fn run(seed: u64, bug: Option<TenantBug>) -> Result<Coverage, String> {
    let (mut rnd, mut world) = (Rnd::new(seed, 0), World::new(bug)?);
    let all = world.volumes[0].edges(ROOT)?;
    let mut focus = all[0].clone();
    for step in 0..STEPS {
        if rnd.chance(3) {
            world.reopen_session()?;
        }
        let own = [&all[..1], &world.volumes[0].edges(all[0].child)?].concat();
        // A *batch* commits the entries of a journal, and may change only inodes that the journal has leased. Few
        // arbitrary batches would have those leases, so two steps in eight agree on one name, the `focus`: turn 0
        // leases its inodes, and turn 1 sends entries on it.
        let (journal, turn) = (step as u64 / 8 + 1, step % 8);
        if turn != 1 {
            focus = rnd.pick(if step % 3 == 0 { &all } else { &own }).clone();
        }
        let (session, moment) = (world.tenant.welcome.session, world.volumes[0].moment);
        let edges = [if turn == 1 { std::slice::from_ref(&focus) } else { &own }, &all];
        let mut arbitrary = Arbitrary {
            rnd: &mut rnd,
            edges,
            session,
            moment,
            context: ("", &focus),
        };
        let update = match turn {
            0 | 1 => Batch::deserialize(&mut arbitrary).map(|mut batch| {
                let lease = LeaseRequest {
                    inodes: vec![focus.parent.ino, focus.child.ino],
                    below: None,
                };
                batch.requests.splice(..0, [LeaseRequest::SUBVOLUMES, lease]);
                batch.entries.retain(|_| turn == 1);
                FsOp::Batch(Batch {
                    home: focus.parent.home,
                    journal,
                    begins: turn == 0,
                    ends: turn == 1,
                    ..batch
                })
            }),
            _ => FsOp::deserialize(&mut arbitrary),
        };
        let read = |op| Request::Read {
            group: GROUPS[0],
            session,
            clock: VectorClock::new(),
            linearizable: false,
            op,
        };
        let requests = [arbitrary.read().map(read), Request::deserialize(&mut arbitrary)];
        let requests = requests
            .into_iter()
            .flatten()
            .map(|body| codec::encode_to_node(&ToNode { request: 0, body }));
        for mut bytes in requests.chain(update.iter().map(codec::encode_op)).map(Vec::from) {
            // One message in ten has corrupted bytes.
            while rnd.chance(100) {
                let at = rnd.index(bytes.len());
                bytes[at] = rnd.next() as u8;
            }
            world.send(&bytes)?;
        }
    }
    world.volumes[0].check().map(|()| world.coverage)
}

/// Admits a tenant that may write the subvolume `OWN` and read `READABLE`; `roots` are their directory entries.
fn admit(roots: &[Edge], bug: Option<TenantBug>) -> Checked<Admission> {
    let step = |edge: &Edge| PathStep {
        parent: edge.parent.ino,
        name: edge.name.clone(),
        child: edge.child.ino,
    };
    let readable = if bug == Some(TenantBug::WritableReads) {
        Right::Write
    } else {
        Right::Read
    };
    let grant = Grant {
        rights: [(OWN, Right::Write), (READABLE, readable)].into(),
        paths: roots.iter().map(step).collect(),
        owners: if bug == Some(TenantBug::AnyOwner) {
            Owners::Any
        } else {
            Owners::Squashed
        },
        ..Grant::default()
    };
    let secret = Secret::default();
    let tenant = Tenant {
        grant,
        machines: [(secret.hash(), "machine".into())].into(),
        ..Tenant::default()
    };
    let access = Access {
        tenants: [("acme".into(), tenant)].into(),
        ..Access::default()
    };
    access
        .admit("acme", &Introduction { secret, nonce: 0 }, TimeNs(0))
        .map_err(|denial| denial.to_string())
}

/// The reply that both volumes have given; an error if they differ.
fn same<T: PartialEq + std::fmt::Debug>([one, other]: [Checked<T>; 2]) -> Checked<T> {
    let (one, other) = (one?, other?);
    if one == other {
        Ok(one)
    } else {
        Err(format!("the reply depends on a secret: {one:?} or {other:?}"))
    }
}

impl World {
    /// The state before the tenant's first request.
    pub fn new(bug: Option<TenantBug>) -> Checked<World> {
        let volumes = [Volume::new(0)?, Volume::new(1)?];
        // The listing is breadth first, so it begins with the roots of `OWN` and `READABLE`.
        let all = volumes[0].edges(ROOT)?;
        let own = volumes[0].edges(all[0].child)?;
        let others = all[1..]
            .iter()
            .map(|edge| edge.child)
            .filter(|node| own.iter().all(|edge| edge.child != *node));
        let (tenant, protected) = (admit(&all[..2], bug)?, others.chain([ROOT]).collect());
        let mut world = World {
            volumes,
            tenant,
            protected,
            expected: Vec::new(),
            bug,
            coverage: Coverage::default(),
        };
        world.expected = world.protected_state()?;
        world.reopen_session().map(|()| world)
    }

    /// Sends any bytes, as a request and as the payload of an update.
    pub fn send(&mut self, bytes: &[u8]) -> Checked {
        if let Ok(ToNode { mut body, .. }) = codec::decode_to_node(bytes) {
            // Run the read even if the admission check refuses it: the tenant could have sent it with the right
            // session.
            let _refused = self.tenant.check(&mut body, || Moment::ZERO);
            if let Request::Read { op, .. } = body {
                self.read(&op).map_err(|what| format!("{op:?}: {what}"))?;
            }
        }
        let Ok(op) = codec::decode_op(bytes) else { return Ok(()) };
        if self.update(&op).map_err(|what| format!("{op:?}: {what}"))? && self.protected_state()? != self.expected {
            return Err(format!("{op:?} has changed inodes outside the writable subvolume"));
        }
        Ok(())
    }

    fn reopen_session(&mut self) -> Checked {
        let (session, owner) = (self.tenant.welcome.session, self.tenant.owner().encode());
        for volume in &mut self.volumes {
            for group in GROUPS {
                volume.on(group, |namespace| {
                    Namespace::session_closed(namespace, session);
                    Namespace::session_opened(namespace, session);
                    namespace.session_owned(session, &owner);
                })?;
            }
        }
        Ok(())
    }

    fn read(&mut self, op: &ReadOp) -> Checked {
        let is_trusted = self.bug == Some(TenantBug::TrustedReads);
        let viewer = if is_trusted {
            Viewer::Trusted
        } else {
            Viewer::Tenant(&self.tenant.welcome.grant)
        };
        for group in GROUPS {
            let read = |volume: &Volume| {
                read_as(&volume.stores[usize::from(group.0)], group, op, viewer).map_err(|error| error.to_string())
            };
            self.coverage.reads += u64::from(same(self.volumes.each_ref().map(read))?.is_ok());
        }
        Ok(())
    }

    /// True if the update has reached its groups.
    fn update(&mut self, op: &FsOp) -> Checked<bool> {
        let sent = command(self.tenant.welcome.session, op);
        if sent.groups().any(|group| !GROUPS.contains(&group)) {
            return Ok(false);
        }
        let mut request = Request::Update {
            group: GROUPS[0],
            command: sent.clone(),
        };
        let (Ok(()), Request::Update { command, .. }) = (self.tenant.check(&mut request, || Moment::ZERO), request)
        else {
            self.coverage.refused += 1;
            return Ok(false);
        };
        let command = if self.bug == Some(TenantBug::UnmarkedUpdates) {
            sent
        } else {
            command
        };
        let Some(Ok(done)) = same(self.volumes.each_mut().map(|volume| volume.execute(&command)))?.pop() else {
            self.coverage.refused += 1;
            return Ok(true);
        };
        self.coverage.executed += 1;
        self.coverage.across_groups += u64::from(command.is_multi_group());
        if let Done::Batch(outcome) = &done {
            self.coverage.journal_entries += u64::from(outcome.executed);
            if self.protected.iter().any(|node| outcome.granted.contains(&node.ino)) {
                return Err("the tenant has leased an inode that it may not change".into());
            }
        }
        let privileged = done
            .inodes()
            .find(|attr| attr.uid == 0 || attr.gid == 0 || is_privileged(attr));
        privileged.map_or(Ok(true), |attr| Err(format!("the tenant has stored {attr:?}")))
    }

    /// What a trusted client sees of the protected inodes.
    fn protected_state(&self) -> Checked<Vec<ReadResult>> {
        let reads = |&NodeRef { ino, home, .. }| {
            let (range, kind) = (
                LockRange {
                    start: 0,
                    end: i64::MAX as u64,
                },
                LockKind::Write,
            );
            let lock = |flock| ReadOp::TestLock {
                ino,
                owner: 0,
                flock,
                range,
                kind,
                session: NEIGHBOUR,
            };
            let list = ReadOp::ReadDir {
                dir: ino,
                after: 0,
                limit: 100,
                plus: false,
            };
            // A change of contents or xattrs shows in the attributes.
            [ReadOp::GetAttr { ino }, list, lock(false), lock(true)].map(|op| self.volumes[0].read(home, &op))
        };
        self.protected.iter().flat_map(reads).collect()
    }
}
