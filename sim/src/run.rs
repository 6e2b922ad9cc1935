//! One run: a safety phase with faults, then a liveness phase in which everything must finish, then the checks of all
//! that the ledger has recorded.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use metadata::check::damage::ROUNDS_MAX;
use metadata::wire::read::ReadOp;
use multicast::ids::{GroupId, ReplicaId};
use multicast::{MemberRole, Moment, Time};

use crate::checks::held::is_idle;
use crate::checks::linear::SearchStats;
use crate::options::{MS, Options};
use crate::planted::Bug;
use crate::replica::Replica;
use crate::task_queue::Ask;
use crate::workload::OpKind;
use crate::world::{Failure, World};

/// How long, after faults have ended, until everything must be done.
const LIVENESS_MS: u64 = 300_000;

/// How a run ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing wrong.
    Clean,
    /// An invariant was violated.
    Safety(String),
    /// The cluster did not settle after the faults ended.
    Liveness(String),
    /// The code panicked.
    Crash(String),
}

/// The results of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// How it ended.
    pub verdict: Verdict,
    /// A hash of all events; equal for identical runs.
    pub trace_hash: u64,
    /// Events.
    pub events: u64,
    /// Virtual time, in milliseconds.
    pub simulated_ms: u64,
    /// Commands executed, over all groups.
    pub executed: u64,
    /// Successful executions of each kind of operation.
    pub succeeded: BTreeMap<OpKind, u64>,
    /// Orphans that were kept for a session that had them open.
    pub orphans_kept: u64,
    /// Locks that were refused because of another one.
    pub lock_conflicts: u64,
    /// Reads answered.
    pub reads: u64,
    /// Replicas quarantined for a diverged state.
    pub quarantined: u64,
    /// Changes of memberships.
    pub changes: u64,
    /// Disks that were lost, or went bad, and were replaced by empty ones.
    pub disks: u64,
    /// Copies of states that were put in place.
    pub copies: u64,
    /// Groups that an operator has forced.
    pub forced: u64,
    /// True if forcing a group has lost applied entries.
    pub has_lost_entries: bool,
    /// For how long after a disaster some group had no primary, if all got one before the faults ended.
    pub leaderless_ms: Option<u64>,
    /// The coverage of the linearizability search.
    pub searched: SearchStats,
    /// The trace, if it was asked for.
    pub lines: Vec<String>,
}

/// Runs one seed. `bug` is a deliberate defect that the checks must find. With `readable`, the outcome has the trace as
/// lines of text.
#[must_use]
pub fn run(seed: u64, bug: Option<Bug>, readable: bool) -> Outcome {
    run_with(seed, Options::draw(seed), bug, readable)
}

/// Runs one seed with options of one's own.
#[must_use]
pub fn run_with(seed: u64, options: Options, bug: Option<Bug>, readable: bool) -> Outcome {
    let mut world = World::new(seed, options, bug, readable);
    world.trace.line(0, || format!("seed {seed}: {:#?}", world.options));
    let mut leaderless_ms = None;
    let ended = catch_unwind(AssertUnwindSafe(|| {
        leaderless_ms = await_primaries(&mut world)?;
        play(&mut world)
    }));
    let searched = ended
        .as_ref()
        .ok()
        .and_then(|ended| ended.as_ref().ok())
        .copied()
        .unwrap_or_default();
    let verdict = match ended {
        Ok(Ok(_)) => Verdict::Clean,
        Ok(Err(Failure::Safety(what))) => Verdict::Safety(what),
        Ok(Err(Failure::Liveness(what))) => Verdict::Liveness(what),
        Err(panic) => Verdict::Crash(words(&*panic)),
    };
    world.trace.line(world.now, || format!("{verdict:?}"));
    Outcome {
        seed,
        verdict,
        trace_hash: world.trace.hash(),
        events: world.trace.events(),
        simulated_ms: world.now / MS,
        executed: world
            .ledger
            .executed
            .values()
            .map(|executed| executed.len() as u64)
            .sum(),
        reads: world.ledger.reads(),
        orphans_kept: world.ledger.held.values().map(|held| held.kept_open.len() as u64).sum(),
        lock_conflicts: world.ledger.held.values().map(|held| held.conflicts).sum(),
        succeeded: world.ledger.succeeded,
        quarantined: world.operator.quarantined,
        changes: world.operator.changes,
        disks: world.operator.wipes,
        copies: world.operator.copies_installed,
        forced: world.ledger.forks.len() as u64,
        has_lost_entries: world.ledger.has_lost_entries,
        leaderless_ms,
        searched,
        lines: world.trace.into_lines(),
    }
}

fn words(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "panic".to_owned())
}

/// Runs until all groups have a primary after the disaster, and returns how long that took.
fn await_primaries(world: &mut World) -> Result<Option<u64>, Failure> {
    let Some(at_ms) = world.options.faults.disaster.as_ref().map(|disaster| disaster.at_ms) else {
        return Ok(None);
    };
    for now_ms in (at_ms + 1..world.options.faults_until_ms).step_by(10) {
        world.run_until(now_ms * MS)?;
        if world
            .options
            .groups
            .keys()
            .all(|&group| world.primary_of(group).is_some())
        {
            return Ok(Some(now_ms - at_ms));
        }
    }
    Ok(None)
}

/// Plays the rest of the fault phase, lets the cluster settle, repairs what a disaster has damaged, and checks.
fn play(world: &mut World) -> Result<SearchStats, Failure> {
    world.run_until(world.options.faults_until_ms * MS)?;
    settle(world, |world| world.ledger.has_lost_entries)?;
    if world.ledger.has_lost_entries {
        // Clients that have seen what is lost wait for it for ever, so they are replaced: first by idle ones while the
        // groups settle, and then by ones that must get work done.
        for is_working in [false, true] {
            world.remount(is_working);
            world.set_next_beats(Time::default());
            settle(world, |_| false)?;
        }

        // The tree is repaired only after that work, because the failovers of earlier releases left it damaged.
        for _ in 0..ROUNDS_MAX {
            if !world
                .begin_repairs()
                .map_err(|error| Failure::Safety(error.to_string()))?
            {
                break;
            }
            settle(world, |_| false)?;
        }
    }
    if world.options.only_black_box {
        crate::checks::black_box(world)
    } else {
        crate::checks::finish(world)
    }
}

/// Runs until all is quiet, or `is_futile`.
fn settle(world: &mut World, is_futile: impl Fn(&World) -> bool) -> Result<(), Failure> {
    let mut limit = world.now + LIVENESS_MS * MS;
    let mut were_clients_done = world.are_clients_done();
    while !world.is_quiet() && !is_futile(world) {
        if world.now >= limit {
            return Err(Failure::Liveness(world.describe()));
        }
        if world.are_clients_done() {
            // On the slowest links the clients' work takes nearly all the time, and the groups settle only afterwards.
            if !std::mem::replace(&mut were_clients_done, true) {
                limit = limit.max(world.now + LIVENESS_MS * MS);
            }
            world.expire_sessions();
            world.set_next_beats(Time(u64::MAX));
        }
        if world.awaits_a_clock() {
            limit += 500 * MS;
        }
        world.run_until(world.now + 500 * MS)?;
    }
    Ok(())
}

impl World {
    /// Everyone is done, everything is applied everywhere, nothing is left over.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.are_clients_done() && self.options.groups.keys().all(|&group| self.is_settled(group))
    }

    /// Sets the time of every replica's next beat, the log record that begins a new moment each second while history is
    /// on. Unless beats are postponed, one is nearly always on its way to some member, and no group settles.
    fn set_next_beats(&mut self, time: Time) {
        let replicas = self.nodes.values_mut().flat_map(|node| node.replicas.values_mut());
        replicas
            .filter_map(|replica| replica.live.as_mut())
            .for_each(|live| live.core.set_next_beat(time));
    }

    /// True while a client reads at a moment that another node's clock has passed, but not that of the group's primary.
    /// Each crash may set a clock back, so that every such read can take minutes.
    fn awaits_a_clock(&self) -> bool {
        self.clients
            .iter()
            .flat_map(|client| client.pending.values())
            .any(|pending| {
                let Ask::Read {
                    op: ReadOp::At { moment, .. },
                    ..
                } = &pending.ask
                else {
                    return false;
                };
                let primary = self.primary_of(pending.group).and_then(|(id, _)| self.nodes.get(&id));
                primary.is_some_and(|node| Moment::of_second(node.clock.time(self.now)) <= *moment)
                    && self
                        .nodes
                        .values()
                        .any(|node| Moment::of_second(node.clock.time(self.now)) > *moment)
            })
    }

    fn are_clients_done(&self) -> bool {
        !self.faulty && self.clients.iter().all(crate::client::Client::is_done)
    }

    /// True if no session, command or deferred work is left, each member has its registered disk, and all members and
    /// readable replicas have applied the whole log.
    fn is_settled(&self, group: GroupId) -> bool {
        let Some((_, primary)) = self.primary_of(group) else {
            return false;
        };
        let (last, ballot, members) = (
            primary.status().last,
            primary.status().last_ballot,
            primary.membership(),
        );
        let of = |id: &ReplicaId| self.nodes.get(id)?.replicas.get(&group);
        let has_all = |replica: &Replica| {
            let live = replica.live.as_ref();
            // The log of a voter that was given up may end at the same index by chance.
            let is_caught_up =
                |core: &multicast::Core| core.order().applied() == last && core.status().last_ballot == ballot;
            live.is_some_and(|live| is_caught_up(live.ordering()) && is_idle(&live.store.rows))
                && !replica.is_quarantined()
        };
        let is_in_place = |member: &multicast::Member| {
            member.role != MemberRole::Joining
                && self.incarnation(group, member.replica) == Some(member.incarnation)
                && of(&member.replica).is_some_and(has_all)
        };
        let is_readable = |replica: &&Replica| {
            let header = replica.live.as_ref().map(|live| &live.view.header);
            header.is_some_and(|header| !header.is_quarantined)
        };
        primary.unfinished().is_empty()
            && primary.order().sessions().next().is_none()
            && primary.order().changing_locks().next().is_none()
            && members.members.iter().all(is_in_place)
            && self.hosts(group).iter().filter_map(of).filter(is_readable).all(has_all)
    }

    /// Describes the waiting clients and unsettled groups, for a liveness failure.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut text = format!("not done at {} ms", self.now / MS);
        for client in self.clients.iter().filter(|client| !client.is_done()) {
            text += &format!("; client {} left {} waits for", client.number, client.left);
            for pending in client.pending.values() {
                text += &format!(" [{} {:?} try {}]", pending.group, pending.ask, pending.attempt);
            }
        }
        for &group in self.options.groups.keys().filter(|&&group| !self.is_settled(group)) {
            text += &format!("; {group} is not settled");
            let members = self.primary_of(group).map(|(_, primary)| primary.membership());
            for member in members.iter().flat_map(|members| &members.members) {
                let is_known = self.incarnation(group, member.replica) == Some(member.incarnation);
                let disk = if is_known { "" } else { " with another disk" };
                text += &format!(" {} {:?}{disk}", member.replica, member.role);
            }
        }
        for (group, node) in self
            .nodes
            .values()
            .flat_map(|node| node.replicas.keys().map(move |group| (group, node)))
        {
            let Some(live) = node.replicas.get(group).and_then(|replica| replica.live.as_ref()) else {
                text += &format!("; {group}/{} is down", node.id);
                continue;
            };
            let status = live.ordering().status();
            text += &format!(
                "; {group}/{} {:?} ballot {} log {}/{}/{} members {}{}{}",
                node.id,
                status.role,
                status.promised.round,
                status.applied.0,
                status.committed.0,
                status.last.0,
                status.membership.version,
                if status.is_expelled { ", expelled" } else { "" },
                if live.view.header.is_quarantined {
                    ", closed"
                } else {
                    ""
                }
            );
            for unfinished in live.ordering().unfinished() {
                text += &format!(" {} waits for {:?}", unfinished.id, unfinished.waits_for);
            }
        }
        text
    }
}
