//! Two groups without logs, with three subvolumes that each span both.
//!
//! This is the state that the simulated tenant sends its requests to. The tenant may write one subvolume, may only read
//! the second, and may not read the third. The simulation builds the volume twice, with different *secrets*. A secret
//! affects only what the tenant may not read, so a reply that differs between the two volumes is a leak.
//!
//! The *neighbour* is the trusted client that builds the volume. In each group its journal keeps a lease on a file of
//! the third subvolume, and no request of the tenant may cause that lease to be recalled.

use bytes::Bytes;
use metadata::read::answer::read;
use metadata::rows::genesis::{Genesis, genesis};
use metadata::wire::codec;
use metadata::wire::history::{CatalogChange, Retention};
use metadata::wire::journal::{Batch, LeaseRequest};
use metadata::wire::op::{Change, FsOp, NewNode, WriteAt, XattrCondition};
use metadata::wire::outcome::{Done, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::subvolume::{Label, LedgerChange, Quota, ShareChange, Terms, Totals};
use metadata::wire::types::{FileKind, InodeId, NodeRef, TimeNs};
use metadata::{MemStore, Namespace, Overlay};
use multicast::command::Command;
use multicast::ids::{CommandId, GroupId, Level, SessionId, VectorClock};
use multicast::{Contributions, Moment};

use super::Checked;

pub const GROUPS: [GroupId; 2] = [GroupId(0), GroupId(1)];
pub const ROOT: NodeRef = NodeRef {
    ino: InodeId::ROOT,
    kind: FileKind::Directory,
    home: GroupId::GLOBAL,
};
/// The subvolume that the tenant may write.
pub const OWN: Label = Label(1);
/// The subvolume that the tenant may only read.
pub const READABLE: Label = Label(2);
/// The subvolume that the tenant may not read.
pub const FOREIGN: Label = Label(3);
/// A trusted client.
pub const NEIGHBOUR: SessionId = SessionId(1);

/// A directory entry.
#[derive(Clone, Debug)]
pub struct Edge {
    pub parent: NodeRef,
    pub name: Bytes,
    pub child: NodeRef,
}

#[derive(Clone, Default)]
pub struct Volume {
    pub stores: [MemStore; 2],
    pub moment: Moment,
}

pub fn command(session: SessionId, op: &FsOp) -> Command {
    let (id, clock) = (CommandId { session, sequence: 1 }, VectorClock::new());
    Command {
        id,
        acknowledged_below: 0,
        clock,
        destinations: op.destinations(),
        payload: codec::encode_op(op),
    }
}

fn batch(home: GroupId, requests: Vec<LeaseRequest>) -> FsOp {
    FsOp::Batch(Batch {
        home,
        journal: 1,
        begins: !requests.is_empty(),
        entries: Vec::new(),
        requests,
        ends: false,
    })
}

impl Volume {
    /// `secret` decides the names, owners, contents and xattrs that the tenant may not read.
    pub fn new(secret: u32) -> Checked<Volume> {
        let mut volume = Volume::default();
        for (home, store) in GROUPS.into_iter().zip(&mut volume.stores) {
            let first = Genesis {
                inline_bytes_max: 64,
                uid: 0,
                gid: 0,
                mode: 0o755,
                time: TimeNs(0),
                is_encrypted: false,
            };
            let mut overlay = Overlay::new(&*store).map_err(|error| error.to_string())?;
            genesis(&mut overlay, home, &first).map_err(|error| error.to_string())?;
            store.apply(overlay.into_writes());
        }
        for home in GROUPS {
            volume.on(home, |namespace| namespace.session_opened(NEIGHBOUR))?;
        }
        volume.submit(&FsOp::Catalog(CatalogChange::SetWindow { seconds: 3600 }))?;
        let retention = Retention {
            version: 1,
            is_on: true,
            ..Retention::default()
        };
        volume.submit(&FsOp::Retain {
            home: GROUPS[1],
            retention,
        })?;
        for (label, secret) in [(OWN, 0), (READABLE, 0), (FOREIGN, secret)] {
            volume.submit(&FsOp::Ledger {
                label,
                change: LedgerChange::Open(Quota::default()),
            })?;
            let (home, name) = (GROUPS[1], &format!("s{}", label.0));
            let root = volume.create(
                ROOT,
                (name, secret),
                NewNode::Subvolume {
                    placement: Some(home),
                    label,
                },
                home,
            )?;
            let terms = Terms {
                version: 1,
                ..Terms::default()
            };
            let change = Box::new(ShareChange {
                terms,
                totals: Totals::default(),
                keep: None,
            });
            for home in GROUPS {
                volume.submit(&FsOp::Share {
                    home,
                    label,
                    change: change.clone(),
                })?;
            }
            for (home, name) in GROUPS.into_iter().zip(["a", "b"]) {
                let dir = volume.create(root, (name, secret), NewNode::Directory { placement: Some(home) }, home)?;
                let file = volume.fill(dir, secret)?;
                if label == FOREIGN {
                    let requests = vec![
                        LeaseRequest::SUBVOLUMES,
                        LeaseRequest {
                            inodes: vec![file.ino],
                            below: None,
                        },
                    ];
                    volume.submit(&batch(home, requests))?;
                }
            }
        }
        volume.fill(ROOT, secret)?;
        GROUPS
            .into_iter()
            .try_for_each(|home| volume.on(home, |namespace| namespace.tick()))?;
        Ok(volume)
    }

    /// Creates a directory, a symlink and two files in `dir`, and returns the empty file.
    fn fill(&mut self, dir: NodeRef, secret: u32) -> Checked<NodeRef> {
        let text = Bytes::from(format!("user.a{secret}"));
        self.create(dir, ("a", secret), NewNode::Directory { placement: None }, dir.home)?;
        self.create(dir, ("b", secret), NewNode::Symlink { target: text.clone() }, dir.home)?;
        let node = self.create(dir, ("c", secret), NewNode::File, dir.home)?;
        let changes = vec![Change::Inline {
            offset: 0,
            bytes: text.clone(),
        }];
        self.submit(&FsOp::Write {
            node,
            at: WriteAt::Offsets,
            changes,
            size_min: 0,
            mtime: None,
            kill_privileges: false,
        })?;
        self.submit(&FsOp::SetXattr {
            node,
            name: text.clone(),
            value: text,
            condition: XattrCondition::Any,
        })?;
        self.create(dir, ("d", secret), NewNode::File, dir.home)
    }

    fn create(
        &mut self,
        parent: NodeRef,
        (name, secret): (&str, u32),
        node: NewNode,
        home: GroupId,
    ) -> Checked<NodeRef> {
        // The number of an inode for another group depends on a hash of its name, and numbers are no secret.
        let name = format!("{name}{}", if home == parent.home { secret } else { 0 }).into();
        match self.submit(&FsOp::Create {
            parent,
            name,
            node,
            mode: 0o755,
            uid: 1000 + secret,
            gid: 1000,
            home,
        })? {
            Done::Node { attr, .. } => Ok(attr.node()),
            other => Err(format!("a create has given {other:?}")),
        }
    }

    fn submit(&mut self, op: &FsOp) -> Checked<Done> {
        self.execute(&command(NEIGHBOUR, op))?
            .swap_remove(0)
            .map_err(|error| format!("{op:?} has failed: {error:?}"))
    }

    /// Runs `work` on a group's namespace, and stores the rows that it has written.
    pub fn on<T>(&mut self, group: GroupId, work: impl FnOnce(&mut Namespace<'_>) -> T) -> Checked<T> {
        let store = &mut self.stores[usize::from(group.0)];
        let mut overlay = Overlay::new(&*store).map_err(|error| error.to_string())?;
        let mut namespace = Namespace::open(group, &mut overlay).map_err(|error| error.to_string())?;
        namespace.set_level(Level::NEWEST);
        namespace.set_moment(self.moment);
        let result = work(&mut namespace);
        if let Some(error) = namespace.failure() {
            return Err(format!("group {group} has stopped: {error}"));
        }
        store.apply(overlay.into_writes());
        Ok(result)
    }

    /// The outcome in each of the command's groups.
    pub fn execute(&mut self, command: &Command) -> Checked<Vec<Outcome>> {
        self.moment = self.moment.next();
        let (now, mut parts) = (TimeNs(self.moment.0 as i64 * 100_000_000), Contributions::new());
        for group in command.groups().filter(|_| command.is_multi_group()) {
            parts.insert(group, self.on(group, |namespace| namespace.contribute(command))?);
        }
        let execute = |group| {
            codec::decode_outcome(&self.on(group, |namespace| namespace.execute(now, command, &parts))?)
                .map_err(|error| error.to_string())
        };
        command.groups().map(execute).collect()
    }

    /// The rows must be consistent, and the neighbour's journals undisturbed.
    pub fn check(&mut self) -> Checked {
        for home in GROUPS {
            match self.submit(&batch(home, Vec::new()))? {
                Done::Batch(outcome) if !outcome.is_recalled && outcome.end.is_none() => {}
                done => return Err(format!("the neighbour's journal was recalled: {done:?}")),
            }
        }
        let violations = metadata::check::check(&GROUPS.into_iter().zip(&self.stores).collect())
            .map_err(|error| error.to_string())?;
        violations
            .first()
            .map_or(Ok(()), |violation| Err(violation.to_string()))
    }

    pub fn read(&self, group: GroupId, op: &ReadOp) -> Checked<ReadResult> {
        read(&self.stores[usize::from(group.0)], group, op).map_err(|error| error.to_string())
    }

    /// All entries below a directory, breadth first.
    pub fn edges(&self, top: NodeRef) -> Checked<Vec<Edge>> {
        let (mut edges, mut next): (Vec<Edge>, _) = (Vec::new(), 0);
        let mut current = Some(top);
        while let Some(parent) = current {
            let list = ReadOp::ReadDir {
                dir: parent.ino,
                after: 0,
                limit: 100,
                plus: false,
            };
            if let Ok(ReadAnswer::Entries { entries, .. }) = self.read(parent.home, &list)? {
                edges.extend(entries.into_iter().map(|entry| Edge {
                    parent,
                    name: entry.name,
                    child: entry.dirent,
                }));
            }
            (current, next) = (edges.get(next).map(|edge| edge.child), next + 1);
        }
        Ok(edges)
    }
}
