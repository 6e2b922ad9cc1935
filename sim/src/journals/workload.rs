//! The threads of the mounts. Each call looks a name up, then changes it or syncs. A mount mostly works in directories
//! of its own, so that journals last, and now and then in those of the others.
//!
//! A *journal* answers a mount's updates from a local copy of the rows, and commits them later as *entries* of a
//! *batch*. Each step of a call asks the shipped `Journals`, which answers it, has it sent to the group, makes it wait,
//! or stops it because it may depend on lost entries. The steps report these decisions to `checks`. Each thread is its
//! own *origin*, the unit that is stopped after a loss.

use bytes::Bytes;
use client_core::journal::{Caller, Origin, Position, ReadStep, UpdateStep};
use metadata::wire::op::{Change, FsOp, NewNode, RenameMode, SetAttr, WriteAt};
use metadata::wire::outcome::{Done, Fact, OpError, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;

use super::{BUSY_NS, Checked, Event, GROUPS, JournalBug, MOUNTS, MS, World};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const ROOT: NodeRef = NodeRef {
    ino: InodeId::ROOT,
    kind: FileKind::Directory,
    home: GroupId::GLOBAL,
};
/// The directories that exist from the start: one per mount and group.
const SHARED: usize = MOUNTS * GROUPS.len();
/// A mount works in this many of the directories that it has come across last.
const RECENT: usize = 4;

#[derive(Default)]
pub struct Thread {
    call: Option<Call>,
    /// The call goes on when a batch is answered.
    is_waiting: bool,
}

#[derive(Clone)]
struct Call {
    /// The journals' position when the call began, and the number of the mount's entries then.
    after: (Position, usize),
    stage: Stage,
}

#[derive(Clone)]
enum Stage {
    /// `holder` is the journal that held inodes of the group when a replica was asked. If it has ended before the
    /// answer arrives, the answer may lack its entries, and the lookup is repeated.
    Lookup {
        dir: NodeRef,
        name: Bytes,
        holder: Option<u64>,
    },
    Update(FsOp),
    Sync(InodeId),
}

impl Thread {
    pub fn take_waiting(&mut self) -> bool {
        std::mem::take(&mut self.is_waiting)
    }

    /// The call begins again in a new process, in which no entry precedes it.
    pub fn repeat_call(&mut self) {
        if let Some(call) = &mut self.call {
            call.after.0 = Position::default();
        }
    }

    pub fn is_idle(&self) -> bool {
        self.call.is_none()
    }
}

fn create(parent: NodeRef, name: Bytes, node: NewNode, home: GroupId) -> FsOp {
    FsOp::Create {
        parent,
        name,
        node,
        mode: 0o755,
        uid: 0,
        gid: 0,
        home,
    }
}

impl World {
    /// Founds the groups, makes the first directories, and schedules the threads.
    pub(super) fn set_up(&mut self) -> Checked {
        GROUPS.into_iter().try_for_each(|group| self.found(group))?;
        let mut shared = Vec::new();
        for (number, home) in (0..SHARED).zip(GROUPS.into_iter().cycle()) {
            let name = Bytes::from(number.to_string());
            let op = create(ROOT, name.clone(), NewNode::Directory { placement: Some(home) }, home);
            self.submit(0, Some(0), &op);
            while let Some((at, event)) = self.queue.pop() {
                self.now = at;
                // The threads start below.
                if !matches!(event, Event::Step { .. }) {
                    self.handle(event)?;
                }
            }
            let found = metadata::read::answer::read(
                &self.group(ROOT.home).store,
                ROOT.home,
                &ReadOp::Lookup { parent: ROOT.ino, name },
            );
            let Ok(Ok(ReadAnswer::Lookup(Some((dir, _))))) = found else {
                return Err(format!("{op:?} failed"));
            };
            shared.push(dir);
        }
        for mount in 0..MOUNTS {
            self.mounts[mount].directories.clone_from(&shared);
            for thread in 0..self.mounts[mount].threads.len() {
                self.after(0, Event::Step { mount, thread });
            }
        }
        self.busy_until = self.now + BUSY_NS;
        Ok(())
    }

    fn pick_directory(&mut self, mount: usize) -> NodeRef {
        let known = &self.mounts[mount].directories;
        match self.rnd.below(100) {
            _ if self.rnd.chance(self.sharing) => known[self.rnd.index(SHARED)],
            0..40 if known.len() > SHARED => *self.rnd.pick(&known[SHARED.max(known.len() - RECENT)..]),
            _ => known[mount * GROUPS.len() + usize::from(self.rnd.chance(150))],
        }
    }

    fn pick_name(&mut self) -> Bytes {
        Bytes::from_static(self.rnd.pick(&NAMES).as_bytes())
    }

    fn begin(&mut self, mount: usize, thread: usize, stage: Stage) {
        let own = &mut self.mounts[mount];
        let after = (own.journals.position(), self.checks.accepted(mount));
        own.threads[thread].call = Some(Call { after, stage });
    }

    fn end(&mut self, mount: usize, thread: usize) {
        self.mounts[mount].threads[thread].call = None;
        let pause = if self.rnd.chance(15) {
            self.rnd.range(500, 2500)
        } else {
            self.rnd.range(1, 30)
        };
        self.after(pause * MS, Event::Step { mount, thread });
    }

    pub(super) fn step(&mut self, mount: usize, thread: usize) -> Checked {
        if self.mounts[mount].threads[thread].is_idle() && self.now < self.busy_until {
            let (dir, name) = (self.pick_directory(mount), self.pick_name());
            self.begin(
                mount,
                thread,
                Stage::Lookup {
                    dir,
                    name,
                    holder: None,
                },
            );
        }
        let Some(Call { after, stage }) = self.mounts[mount].threads[thread].call.clone() else {
            return Ok(());
        };
        let must_wait = match stage {
            Stage::Lookup { dir, name, .. } => self.look_up(mount, thread, after.0, dir, name)?,
            Stage::Update(op) => self.update(mount, thread, after, &op)?,
            Stage::Sync(ino) => self.sync(mount, thread, after, ino)?,
        };
        self.mounts[mount].threads[thread].is_waiting = must_wait;
        self.poll(mount)
    }

    /// Performs a call's lookup. Like `update` and `sync`, returns true if the call must wait for a batch's answer.
    fn look_up(&mut self, mount: usize, thread: usize, after: Position, dir: NodeRef, name: Bytes) -> Checked<bool> {
        let (op, own) = (
            ReadOp::Lookup {
                parent: dir.ino,
                name: name.clone(),
            },
            &mut self.mounts[mount],
        );
        match own.journals.read(&own.progress, dir.home, &op, after) {
            ReadStep::Wait => return Ok(true),
            ReadStep::Answer(result) => {
                self.checks.answered_locally(mount, dir, own.progress.seen(dir.home))?;
                self.checks.coverage.local_reads += 1;
                self.choose(mount, thread, dir, name, &result);
            }
            ReadStep::Send => {
                let holder = own.journals.holder(dir.home);
                self.begin(mount, thread, Stage::Lookup { dir, name, holder });
                self.after(
                    MS,
                    Event::Read {
                        mount,
                        thread,
                        group: dir.home,
                        op,
                    },
                );
            }
        }
        Ok(false)
    }

    fn update(&mut self, mount: usize, thread: usize, after: (Position, usize), op: &FsOp) -> Checked<bool> {
        let origin = (!self.has(JournalBug::IgnoreOrigin)).then_some(Origin(thread as u64));
        let position = if self.has(JournalBug::SkipOrder) {
            Position::default()
        } else {
            after.0
        };
        // Journals do not look at contents, so inline bytes can stand for a blob.
        let uploads = matches!(op, FsOp::Write { .. }) && self.rnd.chance(500);
        let is_uploading = uploads && !self.has(JournalBug::SkipUpload);
        let (now, own) = (self.time(), &mut self.mounts[mount]);
        let losses = own.journals.losses();
        let caller = Caller {
            after: position,
            losses,
            origin,
            may_journal: own.has_journals,
            is_uploading,
        };
        let entry = (self.checks.accepted(mount), own.journals.position());
        match own.journals.update(now, &own.progress, op, caller) {
            UpdateStep::Wait => return Ok(true),
            UpdateStep::Stop => {
                self.checks.stopped(mount, thread);
                self.end(mount, thread);
            }
            UpdateStep::Send => {
                self.checks.check_may_send(mount, thread, after.1, None)?;
                self.submit(mount, Some(thread), op);
            }
            UpdateStep::Answer(outcome) => {
                for node in op.guarded_inodes() {
                    self.checks
                        .answered_locally(mount, node, own.progress.seen(node.home))?;
                }
                if let (Ok(done), Some(home)) = (&outcome, op.journal_home()) {
                    self.checks.check_may_send(mount, thread, after.1, Some(home))?;
                    self.checks.accept(mount, thread, home, op, done);
                    if uploads {
                        self.begin_upload(mount, entry);
                    }
                }
                self.handle_outcome(mount, thread, Some(outcome))?;
            }
        }
        Ok(false)
    }

    fn sync(&mut self, mount: usize, thread: usize, after: (Position, usize), ino: InodeId) -> Checked<bool> {
        let position = if self.has(JournalBug::SkipCommit) {
            Position::default()
        } else {
            after.0
        };
        if !self.mounts[mount].journals.commit(position, Some(ino)) {
            return Ok(true);
        }
        let is_lost = self.mounts[mount].journals.take_loss(Some(ino)) && !self.has(JournalBug::ForgetLoss);
        self.checks.synced(mount, after.1, ino, is_lost)?;
        self.end(mount, thread);
        Ok(false)
    }

    pub(super) fn handle_read(&mut self, mount: usize, thread: usize, mut result: ReadResult) -> Checked {
        let own = &self.mounts[mount];
        let Some(Call {
            stage: Stage::Lookup { dir, name, holder },
            ..
        }) = own.threads[thread].call.clone()
        else {
            return Err("a read result arrived without a pending read".into());
        };
        if own.journals.amend(&own.progress, dir.home, holder, &mut result) {
            self.choose(mount, thread, dir, name, &result);
        } else {
            self.after(0, Event::Step { mount, thread });
        }
        Ok(())
    }

    /// Begins the call that follows a lookup.
    fn choose(&mut self, mount: usize, thread: usize, dir: NodeRef, name: Bytes, result: &ReadResult) {
        let Ok(ReadAnswer::Lookup(found)) = result else {
            return self.end(mount, thread);
        };
        // One thread only reads: while a mount is cut off all writers wait, and nobody would ask its copies.
        if thread + 1 == self.mounts[mount].threads.len() {
            return self.end(mount, thread);
        }
        let stage = match (found.as_ref().map(|(node, _)| *node), self.rnd.below(100)) {
            (found, 0..6) => Stage::Sync(found.unwrap_or(dir).ino),
            (None, 6..20) => Stage::Update(create(dir, name, NewNode::Directory { placement: None }, dir.home)),
            (None, _) => Stage::Update(create(dir, name, NewNode::File, dir.home)),
            (Some(node), _) => Stage::Update(self.change_of(mount, dir, name, node)),
        };
        self.begin(mount, thread, stage);
        self.after(MS / 10, Event::Step { mount, thread });
    }

    fn change_of(&mut self, mount: usize, parent: NodeRef, name: Bytes, node: NodeRef) -> FsOp {
        let is_directory = node.kind == FileKind::Directory;
        if is_directory {
            self.mounts[mount].directories.push(node);
        }
        let to_parent = if is_directory || self.rnd.chance(600) {
            parent
        } else {
            self.pick_directory(mount)
        };
        let (to_name, keep_open) = (self.pick_name(), false);
        match self.rnd.below(10) {
            0..4 if is_directory => FsOp::Rmdir {
                parent,
                name,
                target: node,
                keep_open,
            },
            0..4 => FsOp::Unlink {
                parent,
                name,
                target: node,
                keep_open,
            },
            4..6 => {
                let (from_parent, from_name, mode, ancestors) = (parent, name, RenameMode::Replace, Vec::new());
                let (source, target) = (node, None);
                FsOp::Rename {
                    from_parent,
                    from_name,
                    source,
                    to_parent,
                    to_name,
                    target,
                    mode,
                    ancestors,
                    keep_open,
                }
            }
            6 if !is_directory => FsOp::Link {
                node,
                parent: to_parent,
                name: to_name,
            },
            7..9 if !is_directory => {
                let changes = vec![Change::Inline {
                    offset: 0,
                    bytes: to_name,
                }];
                FsOp::Write {
                    node,
                    at: WriteAt::End,
                    changes,
                    size_min: 0,
                    mtime: None,
                    kill_privileges: false,
                }
            }
            _ => FsOp::SetAttr {
                node,
                set: SetAttr {
                    mode: Some(self.rnd.below(0o777) as u16),
                    ..SetAttr::default()
                },
            },
        }
    }

    /// `None`: the update's fate is unknown.
    pub(super) fn handle_outcome(&mut self, mount: usize, thread: usize, outcome: Option<Outcome>) -> Checked {
        let call = self.mounts[mount].threads[thread].call.as_mut();
        match (outcome, call.map(|call| &mut call.stage)) {
            // A refusal without facts: the update has met a lease, which is being recalled. The thread tries again.
            (Some(Err(OpError::Stale(facts))), _) if facts.is_empty() => {
                self.checks.coverage.recalls += 1;
                let pause = self.rnd.range(1, 256) * MS;
                self.after(pause, Event::Step { mount, thread });
            }
            (
                Some(Err(OpError::Stale(facts))),
                Some(Stage::Update(FsOp::Rename {
                    to_parent,
                    to_name,
                    target,
                    ..
                })),
            ) => match &facts[..] {
                [Fact::Name { parent, name, dirent }]
                    if (*parent, name) == (to_parent.ino, &*to_name) && dirent != target =>
                {
                    *target = *dirent;
                    self.after(0, Event::Step { mount, thread });
                }
                _ => self.end(mount, thread),
            },
            (Some(Ok(Done::Batch(_))), _) => return Err("a thread received the outcome of a batch".into()),
            _ => self.end(mount, thread),
        }
        Ok(())
    }
}
