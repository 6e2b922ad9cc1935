//! A model of the kernel and of `Fs`: the steps that each operation of an application takes.
//!
//! The simulation runs neither FUSE nor the mount's file layer. Instead each operation is planned as a list of
//! `OpStep`s: FUSE requests that only cost CPU time, kernel locks, and the reads and updates that go to the nodes.
//! `traffic.rs` executes the steps. A `Client` is one application, a simulated program that uses a mount.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use client_core::route::Member;
use client_core::session::{Session, SessionConfig};
use metadata::wire::op::{Change, FsOp, NewNode, RenameMode, SetAttr, WriteAt};
use metadata::wire::outcome::Done;
use metadata::wire::read::ReadOp;
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use multicast::ids::{GroupId, ReplicaId, SessionId};

use super::Payload;
use super::calls::{Calling, InFlight};
use super::cpu::ThreadId;
use crate::rng::Rnd;
use crate::spec::{Op, Scope};

/// A mount reserves more inode numbers when it has at most this many left: half of what [`FsOp::ReserveNumbers`] gives.
const NUMBERS_LOW: usize = 256;

/// One mount.
pub(crate) struct Mount {
    /// Its region.
    pub region: usize,
    /// Its network thread.
    pub net: ThreadId,
    /// The shipped core: clock, routes, registrations and streams.
    pub session: Session,
    /// Applications with a FUSE job queued or running.
    pub in_kernel: usize,
    /// Requests that the network thread is about to send: node, bytes, payload.
    pub outbox: Vec<(usize, usize, Payload)>,
    /// The requests that await a reply, by their number.
    pub requests: BTreeMap<u64, InFlight>,
    pub next_request: u64,
    /// How often the connection to each node was lost.
    pub generations: BTreeMap<ReplicaId, u64>,
    /// Reserved inode numbers for new files, by group.
    numbers: BTreeMap<GroupId, VecDeque<InodeId>>,
    /// Groups with a reservation of inode numbers in flight.
    asks_numbers: BTreeSet<GroupId>,
}

impl Mount {
    /// A mount that has seen nothing, and knows the groups' voters.
    #[must_use]
    pub fn new(number: usize, region: usize, net: ThreadId, groups: Vec<(GroupId, Vec<Member>)>) -> Mount {
        let config = SessionConfig {
            id: SessionId(number as u64 + 1),
            first_sequence: 1,
            // The steps of an operation say which answers come from the cache, so its contents do not matter.
            cache_entries_max: 256,
            answers_from_cache: true,
            silence_max_ms: u64::MAX,
        };
        Mount {
            region,
            net,
            session: Session::new(config, groups, 0),
            in_kernel: 0,
            outbox: Vec::new(),
            requests: BTreeMap::new(),
            next_request: 1,
            generations: BTreeMap::new(),
            numbers: BTreeMap::new(),
            asks_numbers: BTreeSet::new(),
        }
    }

    /// True if the caller must reserve inode numbers: few are left and no reservation is in flight. The reservation
    /// then counts as in flight.
    pub fn begins_to_ask_numbers(&mut self, home: GroupId) -> bool {
        self.numbers.get(&home).map_or(0, VecDeque::len) <= NUMBERS_LOW && self.asks_numbers.insert(home)
    }

    /// Adds reserved inode numbers.
    pub fn add_numbers(&mut self, first: InodeId, count: u32) {
        let home = first.birth_group();
        self.asks_numbers.remove(&home);
        self.numbers
            .entry(home)
            .or_default()
            .extend((0..u64::from(count)).map(|number| InodeId(first.0 + number)));
    }
}

/// An exclusive lock that the kernel holds while it waits for the mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lock {
    /// The lock that serialises all of a mount's renames between two directories.
    Renames,
    /// A directory's lock, held while a name in it changes.
    Directory(InodeId),
}

/// One step of an operation.
#[derive(Clone, Debug)]
pub enum OpStep {
    /// FUSE requests that the mount answers from its cache.
    Kernel {
        /// The number of requests.
        requests: u32,
        /// The step first returns the answer of the preceding read or update to the application.
        returns: bool,
    },
    /// Takes a kernel lock.
    Lock(Lock),
    /// Releases a kernel lock.
    Unlock(Lock),
    /// A read from a group.
    Read(GroupId, ReadOp),
    /// An update.
    Update(FsOp),
    /// Creates a file with its content: one update, or two if the mount has no reserved inode number. See
    /// [`Mount::make`].
    Make {
        /// Its directory.
        dir: NodeRef,
        /// Its name.
        name: Bytes,
    },
    /// Writes the content of the file that the previous step has created.
    Fill,
}

impl Mount {
    /// Expands [`OpStep::Make`] into updates, for a file of `size` bytes.
    pub fn make(&mut self, parent: NodeRef, name: Bytes, size: usize) -> Vec<OpStep> {
        let (mode, uid, gid) = (0o644, 0, 0);
        match self.numbers.get_mut(&parent.home).and_then(VecDeque::pop_front) {
            Some(ino) => {
                let changes = content(size);
                vec![OpStep::Update(FsOp::CreateWritten {
                    parent,
                    name,
                    ino,
                    mode,
                    uid,
                    gid,
                    changes,
                })]
            }
            None => {
                let (node, home) = (NewNode::File, parent.home);
                vec![
                    OpStep::Update(FsOp::Create {
                        parent,
                        name,
                        node,
                        mode,
                        uid,
                        gid,
                        home,
                    }),
                    OpStep::Fill,
                ]
            }
        }
    }
}

/// A file of an application's own.
#[derive(Clone, Debug)]
pub struct File {
    /// The directory that names it.
    pub dir: NodeRef,
    /// Its name.
    pub name: Bytes,
    /// The file.
    pub node: NodeRef,
}

/// The effect of a finished operation on the application's list of files.
#[derive(Clone, Debug)]
pub enum FileEffect {
    /// Nothing to remember.
    Nothing,
    /// A file was created for later operations in this group's subtree, with this directory and name.
    New(GroupId, NodeRef, Bytes),
    /// The application's last file in this group has this name now.
    Renamed(GroupId, Bytes),
    /// The application's last file in this group was removed.
    Gone(GroupId),
    /// The file of the move workload has this directory and name now.
    Moved(NodeRef, Bytes),
}

/// An operation under way.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The kind of operation.
    pub op: Op,
    /// The subtree, relative to the application's region.
    pub scope: Scope,
    /// The remaining steps.
    pub steps: VecDeque<OpStep>,
    /// The start time.
    pub since: u64,
    /// The operation is not measured: it prepares a file, a directory or inode numbers for later ones.
    pub prepares: bool,
    /// Applied when the operation finishes.
    pub effect: FileEffect,
    /// The inode that the latest update returned.
    pub inode: Option<NodeRef>,
    /// The number of asynchronous FUSE requests, which the application does not wait for.
    pub late: u32,
    /// The application has slept on a lock and must be woken.
    pub was_locked_out: bool,
}

impl Operation {
    /// An unmeasured operation that consists only of these updates, without FUSE requests.
    #[must_use]
    pub fn auxiliary(op: Op, updates: impl IntoIterator<Item = FsOp>, now: u64) -> Operation {
        Operation {
            op,
            scope: Scope::Global,
            steps: updates.into_iter().map(OpStep::Update).collect(),
            since: now,
            prepares: true,
            effect: FileEffect::Nothing,
            inode: None,
            late: 0,
            was_locked_out: false,
        }
    }
}

/// One application. It runs one operation at a time.
pub struct Client {
    /// Its mount.
    pub mount: usize,
    /// The thread that is charged for its FUSE requests, including the kernel's and the application's part.
    pub fuse: ThreadId,
    /// The application's own random stream.
    pub random: Rnd,
    /// The operation in progress.
    pub operation: Option<Operation>,
    /// The next measured operation, with its scope and target group. It may need preparation first.
    pub wants: Option<(Op, Scope, GroupId)>,
    /// Grows with each step and each retry, so that an outdated `Event::Again` is ignored.
    pub attempt: u64,
    /// The call of the current step.
    pub calling: Option<Calling>,
    /// The index among the region's applications.
    pub in_region: usize,
    /// The application is in the last region, and only reads the first region's subtree, from a learner nearby.
    pub far_reader: bool,
    /// The application shares its directories with others, and so contends for their kernel locks.
    pub in_one_folder: bool,
    /// The application's files, by group; operations use the last.
    files: BTreeMap<GroupId, Vec<File>>,
    /// The file that `Op::Move` moves back and forth between two subtrees.
    moving_file: Option<File>,
    /// The application's index, which makes its file names unique.
    number: usize,
    /// The number of file names generated so far.
    names: u64,
}

/// The working directories, by the applications' region and the group whose subtree holds the directory.
pub type Dirs = BTreeMap<(usize, GroupId), NodeRef>;

impl Client {
    /// An application.
    #[must_use]
    pub fn new(number: usize, mount: usize, fuse: ThreadId, random: Rnd) -> Client {
        Client {
            mount,
            fuse,
            random,
            operation: None,
            wants: None,
            attempt: 0,
            calling: None,
            in_region: 0,
            far_reader: false,
            in_one_folder: false,
            files: BTreeMap::new(),
            moving_file: None,
            number,
            names: 0,
        }
    }

    /// A file name that has not been used before.
    fn name(&mut self) -> Bytes {
        self.names += 1;
        format!("c{}-{}", self.number, self.names).into()
    }

    /// Plans the operation in `wants`, or the creation of the file that it needs. `own` is the local directory, `dir`
    /// the target. During the warm-up, an unlink workload only creates files.
    pub fn plan(&mut self, now: u64, size: usize, own: NodeRef, dir: NodeRef, warms_up: bool) -> Option<Operation> {
        let (op, scope, group) = self.wants?;
        let in_one_folder = self.in_one_folder;
        // The last argument, `prepares`, is true for an unmeasured create whose file a later operation needs.
        let operation = |op, steps: Vec<OpStep>, effect, prepares| {
            let locks = locks(steps.first(), in_one_folder);
            let (steps, late) = through_the_kernel(op, group, steps, &locks);
            let (inode, was_locked_out) = (None, false);
            Operation {
                op,
                scope,
                steps,
                since: now,
                prepares,
                effect,
                inode,
                late,
                was_locked_out,
            }
        };
        let make = |name: &Bytes, dir: NodeRef| {
            vec![OpStep::Make {
                dir,
                name: name.clone(),
            }]
        };

        // Moves take one file back and forth between `own` and `dir`. It is created first.
        if op == Op::Move {
            let Some(file) = self.moving_file.clone() else {
                let name = self.name();
                let effect = FileEffect::Moved(own, name.clone());
                return Some(operation(Op::Create, make(&name, own), effect, true));
            };
            let to_name = self.name();
            let to_parent = if file.dir == own { dir } else { own };
            let steps = vec![rename(&file, to_parent, to_name.clone())];
            return Some(operation(op, steps, FileEffect::Moved(to_parent, to_name), false));
        }

        let needs_file = !matches!(op, Op::Create | Op::Mkdir);
        let is_there = needs_file && !(op == Op::Unlink && warms_up);
        let file = self.files.get(&group).and_then(|files| files.last()).cloned();
        let name = self.name();
        let Some(file) = file.filter(|_| is_there) else {
            // Either the operation itself creates something, or the file that it needs is created first.
            if op == Op::Mkdir {
                let node = NewNode::Directory { placement: None };
                let home = dir.home;
                let step = FsOp::Create {
                    parent: dir,
                    name,
                    node,
                    mode: 0o755,
                    uid: 0,
                    gid: 0,
                    home,
                };
                return Some(operation(op, vec![OpStep::Update(step)], FileEffect::Nothing, false));
            }
            let steps = make(&name, dir);
            let effect = if needs_file {
                FileEffect::New(group, dir, name)
            } else {
                FileEffect::Nothing
            };
            return Some(operation(Op::Create, steps, effect, needs_file));
        };

        let (steps, effect) = with_file(op, group, &file, name, size);
        Some(operation(op, steps, effect, false))
    }

    /// Applies a finished operation's effect.
    pub fn finish(&mut self, operation: &Operation) {
        let inode = operation.inode;
        match &operation.effect {
            FileEffect::Nothing => {}
            FileEffect::New(group, dir, name) => {
                if let Some(node) = inode {
                    self.files.entry(*group).or_default().push(File {
                        dir: *dir,
                        name: name.clone(),
                        node,
                    });
                }
            }
            FileEffect::Renamed(group, name) => {
                if let Some(file) = self.files.get_mut(group).and_then(|files| files.last_mut()) {
                    file.name.clone_from(name);
                }
            }
            FileEffect::Gone(group) => {
                self.files.get_mut(group).and_then(Vec::pop);
            }
            FileEffect::Moved(dir, name) => {
                if let Some(node) = inode {
                    self.moving_file = Some(File {
                        dir: *dir,
                        name: name.clone(),
                        node,
                    });
                }
            }
        }
    }
}

/// The kernel locks around an operation's first step, in locking order. Directory locks are left out unless the
/// applications share their directories.
fn locks(step: Option<&OpStep>, in_one_folder: bool) -> Vec<Lock> {
    let mut locks = match step {
        Some(OpStep::Update(FsOp::Create { parent, .. } | FsOp::Unlink { parent, .. })) => {
            vec![Lock::Directory(parent.ino)]
        }
        Some(OpStep::Update(FsOp::Rename {
            from_parent, to_parent, ..
        })) if from_parent.ino != to_parent.ino => {
            vec![
                Lock::Renames,
                Lock::Directory(from_parent.ino),
                Lock::Directory(to_parent.ino),
            ]
        }
        Some(OpStep::Update(FsOp::Rename { to_parent, .. })) => vec![Lock::Directory(to_parent.ino)],
        _ => Vec::new(),
    };
    locks.retain(|lock| in_one_folder || *lock == Lock::Renames);
    locks.sort_unstable();
    locks
}

/// Surrounds the steps with their FUSE requests, as counted on a real mount with files two directories deep (one in the
/// global subtree). Every path component is looked up each time, the last under the directory's lock if the operation
/// takes it. Also returns the number of asynchronous requests.
fn through_the_kernel(op: Op, group: GroupId, steps: Vec<OpStep>, locks: &[Lock]) -> (VecDeque<OpStep>, u32) {
    let names = if group == GroupId::GLOBAL { 2 } else { 3 };
    // `before` counts the cached requests before the first step, `after` those after each step, and `late` the
    // asynchronous ones. The lists below alternate at each `|` between requests that the mount answers from its cache
    // and one that goes to a node. Those after `;` are asynchronous.
    let (before, after, late): (u32, &[u32], u32) = match op {
        // The lookups, OPEN, READ, FLUSH; RELEASE.
        Op::Reread => (names + 3, &[], 1),
        // The directories' lookups | the file's lookup | GETATTR, OPEN | READ | FLUSH; RELEASE.
        Op::Read => (names - 1, &[2, 1], 1),
        // The directories' lookups | the file's lookup | GETATTR.
        Op::Stat => (names - 1, &[1], 0),
        // The lookups, GETATTR of the directory before and under its lock, CREATE, WRITE (which bypasses the page
        // cache) | FLUSH; RELEASE.
        Op::Create => (names + 4, &[0], 1),
        // The lookups, OPEN, WRITE (which bypasses the page cache) | FLUSH; RELEASE.
        Op::Write => (names + 2, &[0], 1),
        // The lookups | SETATTR or MKDIR.
        Op::Chmod | Op::Mkdir => (names, &[0], 0),
        // The lookups | UNLINK; FORGET.
        Op::Unlink => (names, &[0], 1),
        // The lookups of both paths | RENAME.
        Op::Rename | Op::Move => (2 * names, &[0], 0),
    };
    // How many of the lookups happen under the locks: those of the names that the operation changes.
    let locked = match op {
        _ if locks.is_empty() => 0,
        Op::Rename | Op::Move => 2,
        _ => 1,
    };

    let kernel = |requests, returns| OpStep::Kernel { requests, returns };
    let mut all = VecDeque::from([kernel(before - locked, false)]);
    for (at, step) in steps.into_iter().enumerate() {
        let then = after.get(at).copied().unwrap_or(0);
        if at == 0 && locked > 0 {
            all.extend(locks.iter().copied().map(OpStep::Lock));
            all.extend([kernel(locked, false), step, kernel(0, true)]);
            all.extend(locks.iter().rev().copied().map(OpStep::Unlock));
            all.extend((then > 0).then(|| kernel(then, false)));
        } else {
            all.extend([step, kernel(then, true)]);
        }
    }
    (all, late)
}

fn rename(file: &File, to_parent: NodeRef, to_name: Bytes) -> OpStep {
    OpStep::Update(FsOp::Rename {
        from_parent: file.dir,
        from_name: file.name.clone(),
        source: file.node,
        to_parent,
        to_name,
        target: None,
        mode: RenameMode::NoReplace,
        ancestors: Vec::new(),
        keep_open: false,
    })
}

/// The steps and the effect of an operation on an existing file. `name` is the new name for a rename.
fn with_file(op: Op, group: GroupId, file: &File, name: Bytes, size: usize) -> (Vec<OpStep>, FileEffect) {
    let lookup = OpStep::Read(
        file.dir.home,
        ReadOp::Lookup {
            parent: file.dir.ino,
            name: file.name.clone(),
        },
    );
    let nothing = FileEffect::Nothing;
    match op {
        Op::Read => {
            let content = ReadOp::Content {
                ino: file.node.ino,
                offset: 0,
                len: size as u64,
            };
            (vec![lookup, OpStep::Read(file.node.home, content)], nothing)
        }
        Op::Stat => (vec![lookup], nothing),
        Op::Reread => (Vec::new(), nothing),
        Op::Write => (vec![write(file.node, size)], nothing),
        Op::Chmod => {
            let set = SetAttr {
                mode: Some(0o600),
                ..SetAttr::default()
            };
            (vec![OpStep::Update(FsOp::SetAttr { node: file.node, set })], nothing)
        }
        Op::Rename => (
            vec![rename(file, file.dir, name.clone())],
            FileEffect::Renamed(group, name),
        ),
        Op::Unlink => {
            let (parent, name, target) = (file.dir, file.name.clone(), file.node);
            let unlink = FsOp::Unlink {
                parent,
                name,
                target,
                keep_open: false,
            };
            (vec![OpStep::Update(unlink)], FileEffect::Gone(group))
        }
        // They need no file.
        Op::Create | Op::Mkdir | Op::Move => (Vec::new(), nothing),
    }
}

/// The update that writes `size` inline bytes at the start of a file.
#[must_use]
pub fn write(node: NodeRef, size: usize) -> OpStep {
    OpStep::Update(FsOp::Write {
        node,
        at: WriteAt::Offsets,
        changes: content(size),
        size_min: 0,
        mtime: None,
        kill_privileges: false,
    })
}

fn content(size: usize) -> Vec<Change> {
    vec![Change::Inline {
        offset: 0,
        bytes: vec![b'x'; size].into(),
    }]
}

/// The inode in an outcome, if any.
#[must_use]
pub fn inode_of(done: &Done) -> Option<NodeRef> {
    match done {
        Done::Node { attr, .. } | Done::Renamed { attr, .. } => Some(NodeRef {
            ino: attr.ino,
            kind: attr.kind,
            home: attr.home,
        }),
        Done::Removed { .. }
        | Done::Nothing
        | Done::Staged { .. }
        | Done::Reserved { .. }
        | Done::Claimed(_)
        | Done::NextBlob(_)
        | Done::Account(..)
        | Done::Ledger(_)
        | Done::Moved(_)
        | Done::Rewritten { .. }
        | Done::Batch(_) => None,
    }
}

/// The root directory.
#[must_use]
pub fn root() -> NodeRef {
    NodeRef {
        ino: metadata::wire::types::InodeId::ROOT,
        kind: FileKind::Directory,
        home: GroupId::GLOBAL,
    }
}
