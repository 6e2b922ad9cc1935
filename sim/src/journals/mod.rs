//! Mounts with journals in virtual time: the shipped [`client_core::journal::Journals`], namespace and ordering state,
//! under cuts, delays, duplicates, freezes, crashes, expired sessions and failed uploads.
//!
//! A group is one log here, without replicas: [`crate::run`] tests those. That leaves the time for what journals add,
//! which takes seconds of silence and thousands of calls to show.
//!
//! A mount's *journal* answers updates from a local copy of the rows and commits them later, in batches of *entries*.
//! It needs a *lease*, the sole right to change an inode. Others *recall* a lease, and the group *revokes* it if the
//! holder is silent. Uncommitted entries are then lost, and the mount must report that.

mod checks;
mod group;
mod mount;
mod workload;

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use client_core::journal::Position;
use metadata::wire::outcome::Outcome;
use metadata::wire::read::{ReadOp, ReadResult};
use multicast::command::Command;
use multicast::ids::{CommandId, GroupId, LogIndex, VectorClock};
use sim_engine::{EventQueue, MS};

use crate::rng::Rnd;
use checks::Checks;
use group::Group;
use mount::Mount;

const GROUPS: [GroupId; 2] = [GroupId(0), GroupId(1)];
/// All mounts but the last have journals.
const MOUNTS: usize = 3;
/// The number of crashes of mounts in a run that has any.
const CRASHES: u64 = 6;
/// New calls and faults begin for this long.
const BUSY_NS: u64 = 30_000 * MS;
/// By then every call and every journal must have ended.
const QUIET_NS: u64 = 90_000 * MS;

/// A bug that is planted in the drivers, so that the checks can be seen to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum JournalBug {
    /// Groups execute other updates without checking leases.
    IgnoreLeases,
    /// Groups lease inodes that a prepared command is about to change.
    GrantBesidePrepared,
    /// The stream of a revoked holder continues uninterrupted.
    HideRevocation,
    /// A batch is sent again under a new command id.
    RepeatBatch,
    /// Entries carry the machine's time instead of the one that programs have seen.
    MachineTime,
    /// An update does not wait for the entries before it.
    SkipOrder,
    /// `fsync` does not wait for the journal.
    SkipCommit,
    /// `fsync` reports no loss.
    ForgetLoss,
    /// A thread continues after losing entries.
    IgnoreOrigin,
    /// An entry does not wait for its upload.
    SkipUpload,
    /// The process that follows a crash knows of no lost inodes.
    InheritNoInodes,
    /// The process that follows a crash does not know which threads have lost entries.
    InheritNoOrigins,
}

/// What runs have covered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Coverage {
    /// Entries that were answered early and then committed.
    pub committed: u64,
    /// Entries that were reported lost.
    pub lost: u64,
    /// Reads that a journal's copy has answered.
    pub local_reads: u64,
    /// Updates that have met a lease.
    pub recalls: u64,
    /// Journals that were revoked, or whose session has expired.
    pub revocations: u64,
    /// Entries whose upload has failed.
    pub failed_uploads: u64,
    /// Entries that were uncommitted when their process crashed.
    pub crashed: u64,
}

impl std::ops::AddAssign for Coverage {
    fn add_assign(&mut self, other: Coverage) {
        self.committed += other.committed;
        self.lost += other.lost;
        self.local_reads += other.local_reads;
        self.recalls += other.recalls;
        self.revocations += other.revocations;
        self.failed_uploads += other.failed_uploads;
        self.crashed += other.crashed;
    }
}

/// The result of a check; the error describes the violated guarantee.
type Checked<T = ()> = Result<T, String>;

#[derive(Debug)]
enum Event {
    /// A thread of a mount goes on with its call, or begins one.
    Step {
        mount: usize,
        thread: usize,
    },
    Poll {
        mount: usize,
    },
    /// The upload of an entry's data ends. `entry` names the entry twice: for the checks by its number, which counts
    /// the mount's entries from 0 and across crashes, and for the journals by its position.
    Uploaded {
        mount: usize,
        entry: (usize, Position),
    },
    /// A mount sends a command again, or gives it up.
    Resend {
        id: CommandId,
    },
    Arrive(Arc<Command>),
    Commit {
        group: GroupId,
        id: CommandId,
    },
    Finish {
        group: GroupId,
        id: CommandId,
    },
    Read {
        mount: usize,
        thread: usize,
        group: GroupId,
        op: ReadOp,
    },
    Deliver {
        mount: usize,
        group: GroupId,
        message: Message,
    },
    Fault,
    /// A mount's process dies, and another continues its session.
    Crash,
}

/// A message from a group to a mount.
#[derive(Debug)]
enum Message {
    /// `None`: the group does not know the command's session any more.
    Updated {
        id: CommandId,
        outcome: Option<Outcome>,
        seen: VectorClock,
    },
    Read {
        thread: usize,
        result: ReadResult,
        seen: VectorClock,
    },
    Progress {
        index: LogIndex,
        invalidates_all: bool,
    },
}

struct World {
    now: u64,
    /// The time after which no new calls begin.
    busy_until: u64,
    /// The share of calls in any mount's directory, in thousandths. With many, hardly anything stays leased.
    sharing: u64,
    queue: EventQueue<Event>,
    rnd: Rnd,
    bug: Option<JournalBug>,
    groups: Vec<Group>,
    mounts: Vec<Mount>,
    checks: Checks,
}

/// Plays one seed. A quarter of the seeds have no faults, and must lose nothing. Only odd ones have crashes.
pub fn run(seed: u64, bug: Option<JournalBug>) -> Result<Coverage, String> {
    let mut rnd = Rnd::new(seed, 0);
    let (has_faults, sharing) = (rnd.chance(750), *rnd.pick(&[1, 3, 10, 30]));
    let mounts = (0..MOUNTS).map(|number| Mount::new(number, &mut rnd)).collect();
    let groups = GROUPS.into_iter().map(Group::new).collect::<Checked<_>>()?;
    let checks = Checks::default();
    let mut world = World {
        now: 0,
        busy_until: 0,
        sharing,
        queue: EventQueue::default(),
        rnd,
        bug,
        groups,
        mounts,
        checks,
    };
    world.set_up()?;
    if has_faults {
        world.checks.has_faults = true;
        world.after(2000 * MS, Event::Fault);
        let crashes = if seed % 2 == 1 { CRASHES } else { 0 };
        for _ in 0..crashes {
            let delay = world.rnd.below(BUSY_NS);
            world.after(delay, Event::Crash);
        }
    }
    while let Some((at, event)) = world.queue.pop_until(QUIET_NS) {
        world.now = at;
        world
            .handle(event)
            .map_err(|what| format!("at {} ms: {what}", at / MS))?;
    }
    world.check_end()?;
    Ok(world.checks.coverage)
}

impl World {
    fn time(&self) -> Duration {
        Duration::from_nanos(self.now)
    }

    fn has(&self, bug: JournalBug) -> bool {
        self.bug == Some(bug)
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.queue.push(self.now + delay, event);
    }

    fn handle(&mut self, event: Event) -> Checked {
        if let Event::Step { mount, .. }
        | Event::Poll { mount }
        | Event::Uploaded { mount, .. }
        | Event::Deliver { mount, .. } = event
            && self.mounts[mount].frozen_until > self.now
        {
            self.queue.push(self.mounts[mount].frozen_until, event);
            return Ok(());
        }
        match event {
            Event::Step { mount, thread } => self.step(mount, thread),
            Event::Poll { mount } => self.poll(mount),
            Event::Uploaded {
                mount,
                entry: (number, position),
            } => self.end_upload(mount, number, position),
            Event::Resend { id } => self.resend(id),
            Event::Arrive(command) => self.arrive(&command),
            Event::Commit { group, id } => self.commit(group, id),
            Event::Finish { group, id } => self.finish(group, id),
            Event::Read {
                mount,
                thread,
                group,
                op,
            } => self.serve_read(mount, thread, group, &op),
            Event::Deliver { mount, group, message } => self.deliver(mount, group, message),
            Event::Fault => self.fault(),
            Event::Crash => self.crash(),
        }
    }

    fn fault(&mut self) -> Checked {
        let (mount, group) = (self.rnd.index(MOUNTS), *self.rnd.pick(&GROUPS));
        let until = self.now + self.rnd.range(100, 8000) * MS;
        let link = &mut self.mounts[mount].links[usize::from(group.0)];
        match self.rnd.below(10) {
            0..3 => link.primary_cut_until = until,
            3..5 => (link.primary_cut_until, link.replica_cut_until) = (until, until),
            5 => link.replica_cut_until = until,
            6..8 => self.mounts[mount].frozen_until = until.max(self.mounts[mount].frozen_until),
            // The mount's stream invalidates all that the mount has cached of the group.
            8 => self.tell(mount, group, true),
            _ => self.expire(mount, group)?,
        }
        if self.now < self.busy_until {
            let pause = self.rnd.range(500, 4000) * MS;
            self.after(pause, Event::Fault);
        }
        Ok(())
    }
}
