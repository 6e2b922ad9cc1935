//! A file under a policy with `sync` is overwritten in place, while regions die with their buckets and replicas. The
//! writer runs the shipped [decisions](client_core::copies) on the shipped namespace.
//!
//! A policy with `sync` promises to survive the loss of that many regions: no entry that `fsync` has acknowledged is
//! lost, and the surviving log refers only to surviving blobs. After each event, every such loss is tried out. A log is
//! modelled by its length and by the prefix that each region has.
//!
//! `blob_need` and `log_need` say how many of which regions must have a blob or a log entry, and a `Tally` counts the
//! successes and failures against such a need. A *tail* is a small inline write, which is later *folded* into a blob. A
//! `BucketBug` is a deliberate defect that the checks must find. The argument of `chance` is in thousandths.

use std::collections::{BTreeMap, BTreeSet};

use client_core::compaction::{Regions, Scope, plan};
use client_core::copies::{Attempt, Buckets, Need, Tally, Writer, blob_need, log_need, may_give_up};
use metadata::wire::copies::InodePolicy;
use metadata::wire::op::{Change, FsOp, NewNode, WriteAt};
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRange, BlobRef, NodeRef};
use sim_engine::{EventQueue, MS};

use super::groups::{Groups, live};
use super::workload::{BLOB_BYTES, ROOT};
use super::{BucketBug, Checked, Coverage, SECOND};
use crate::rng::Rnd;

const REGIONS: [u16; 4] = [0, 1, 2, 3];
/// The writer's region.
const LOCAL: u16 = 0;
const BUCKETS: Buckets<'_> = Buckets {
    local: LOCAL,
    are_same: &|one, other| one == other,
};
/// The file's group, and another one whose entries the writer sees.
const HOME: usize = 0;
const OTHER: usize = 1;
const RUN_NS: u64 = 20 * SECOND;
/// The longest delay of a put or a log entry.
const DELAY_MAX_NS: u64 = 400 * MS;
const DEADLINE_NS: u64 = 3 * SECOND;

#[derive(Debug)]
enum Event {
    /// The writer begins its next flush.
    Flush,
    Put(u16, BlobId),
    /// A region's replica of a group gets the log up to an index.
    Learn(u16, usize, usize),
    /// Another client changes the other group.
    Foreign,
    Death,
}

/// What the writer waits for.
enum Wait {
    Nothing,
    Copies(BlobId, Tally),
    /// In `fsync`, since a time, for these indexes of the groups.
    Logs(u64, [usize; 2]),
}

struct Log {
    /// The region of each voter.
    voters: Vec<u16>,
    len: usize,
    prefixes: [usize; REGIONS.len()],
    /// The log index up to which `fsync` has acknowledged entries.
    promised: usize,
}

struct World {
    now: u64,
    queue: EventQueue<Event>,
    rnd: Rnd,
    bug: Option<BucketBug>,
    /// The file is under `place set --survive`, so `fsync` must not time out after another region's death.
    survives: bool,
    groups: Groups,
    file: NodeRef,
    policy: InodePolicy,
    logs: [Log; 2],
    /// The file's blobs after each prefix of its group's log.
    contents: Vec<BTreeSet<BlobId>>,
    objects: BTreeMap<BlobId, BTreeSet<u16>>,
    dead: Vec<u16>,
    wait: Wait,
    coverage: Coverage,
}

pub(super) fn run(seed: u64, bug: Option<BucketBug>) -> Checked<Coverage> {
    play(World::new(Rnd::new(seed, 2), bug, false)?)
}

/// Plays one seed with a file under `place set --survive`, whose writer must also go on after any other region's death.
pub fn run_surviving(seed: u64, bug: Option<BucketBug>) -> Result<Coverage, String> {
    play(World::new(Rnd::new(seed, 2), bug, true)?)
}

fn play(mut world: World) -> Checked<Coverage> {
    while let Some((at, event)) = world.queue.pop_until(RUN_NS) {
        (world.now, world.groups.now) = (at, at.max(world.groups.now));
        world
            .handle(event)
            .map_err(|what| format!("amid overwrites, at {} ms: {what}", at / MS))?;
    }
    Ok(world.coverage)
}

impl World {
    fn new(mut rnd: Rnd, bug: Option<BucketBug>, survives: bool) -> Checked<World> {
        let (regions, sync) = *rnd.pick(&[(&[0, 1][..], 1), (&[0, 1, 2], 1), (&[1], 1), (&[0, 1, 2, 3], 2)]);
        let (regions, sync) = if survives { (&REGIONS[..3], 1) } else { (regions, sync) };
        let policy = InodePolicy {
            regions: regions.to_vec(),
            sync,
            skips_volume: false,
        };
        // The possible regions of the voters: `layouts` for the file's group, and `others` for the other group.
        let mut layouts = vec![vec![LOCAL], vec![LOCAL, LOCAL, 3], vec![0, 1, 2]];
        // A policy of one region cannot keep a log from being only in that one.
        layouts.extend(regions.contains(&LOCAL).then(|| vec![1]));
        let mut others = [vec![LOCAL], vec![3], vec![3], vec![1, 2, 3]];
        if survives {
            (layouts, others[1]) = (vec![vec![0, 1, 2], vec![0, 0, 1, 1, 2], vec![1, 1, 2, 2, 0]], vec![1]);
        }
        let (home, other) = (rnd.pick(&layouts).clone(), rnd.pick(&others).clone());
        let mut groups = Groups::new(1024)?;
        let (name, node) = ("file".into(), NewNode::File);
        let create = FsOp::Create {
            parent: ROOT,
            name,
            node,
            mode: 0o644,
            uid: 0,
            gid: 0,
            home: ROOT.home,
        };
        let Ok(Done::Node { attr, .. }) = groups.submit(&create)? else {
            return Err(format!("{create:?} failed"));
        };
        let set = groups.submit(&FsOp::SetInodeData {
            node: attr.node(),
            policy: policy.clone(),
            from: 0,
        })?;
        set.map_err(|error| format!("the file's policy was refused: {error:?}"))?;
        let mut queue = EventQueue::default();
        queue.push(0, Event::Flush);
        queue.push(0, Event::Foreign);
        queue.push(rnd.range(SECOND, RUN_NS / 2), Event::Death);
        Ok(World {
            now: 0,
            queue,
            rnd,
            bug,
            survives,
            groups,
            file: attr.node(),
            policy,
            logs: [home, other].map(|voters| Log {
                voters,
                len: 0,
                prefixes: Default::default(),
                promised: 0,
            }),
            contents: vec![BTreeSet::new()],
            objects: BTreeMap::new(),
            dead: Vec::new(),
            wait: Wait::Nothing,
            coverage: Coverage::default(),
        })
    }

    fn soon(&mut self, event: Event) {
        let delay = self.rnd.range(MS, DELAY_MAX_NS);
        self.queue.push(self.now + delay, event);
    }

    fn handle(&mut self, event: Event) -> Checked {
        match event {
            Event::Flush => self.flush()?,
            Event::Put(region, blob) => self.put(region, blob)?,
            // Entries that are under way end with their group.
            Event::Learn(_, group, _) if !self.has_quorum(group) => {}
            Event::Learn(region, group, index) => {
                let prefix = &mut self.logs[group].prefixes[usize::from(region)];
                *prefix = index.max(*prefix);
            }
            Event::Foreign => {
                if self.has_quorum(OTHER) {
                    self.append(OTHER);
                }
                self.soon(Event::Foreign);
            }
            Event::Death => {
                let region = *self.rnd.pick(if self.survives { &REGIONS[..3] } else { &REGIONS[..] });
                self.dead.push(region);
                self.coverage.regions_lost += 1;
            }
        }
        self.step_fsync()?;
        self.check()
    }

    fn has_quorum(&self, group: usize) -> bool {
        let voters = &self.logs[group].voters;
        2 * voters.iter().filter(|region| !self.dead.contains(region)).count() > voters.len()
    }

    fn can_write(&self) -> bool {
        !self.dead.contains(&LOCAL) && self.has_quorum(HOME)
    }

    /// Commits an entry. A bare majority has it at once.
    fn append(&mut self, group: usize) {
        let log = &mut self.logs[group];
        log.len += 1;
        let mut alive: Vec<u16> = log
            .voters
            .iter()
            .copied()
            .filter(|region| !self.dead.contains(region))
            .collect();
        self.rnd.shuffle(&mut alive);
        for region in &alive[..=log.voters.len() / 2] {
            log.prefixes[usize::from(*region)] = log.len;
        }
        let index = log.len;
        for region in REGIONS {
            self.soon(Event::Learn(region, group, index));
        }
    }

    fn new_blob(&mut self, origin: u16, regions: &[u16]) -> BlobId {
        let blob = BlobId {
            origin,
            writer: 1,
            sequence: self.objects.len() as u64 + 1,
        };
        self.objects.insert(blob, regions.iter().copied().collect());
        blob
    }

    fn flush(&mut self) -> Checked {
        if !self.can_write() {
            return Ok(());
        }
        match self.rnd.below(10) {
            0..2 => {
                let offset = self.rnd.below(200);
                self.write(Change::Tail {
                    offset,
                    bytes: vec![1; 8].into(),
                })?;
            }
            2 => self.fold_tails()?,
            _ => {
                let blob = self.new_blob(LOCAL, &[LOCAL]);
                let need = blob_need(&self.policy, BUCKETS, &[LOCAL], true);
                self.wait = Wait::Copies(blob, Tally::new(&need));
                for region in need.among {
                    self.soon(Event::Put(region, blob));
                }
                return if self.bug == Some(BucketBug::CommitBeforeCopies) {
                    self.name(blob)
                } else {
                    Ok(())
                };
            }
        }
        self.end_flush();
        Ok(())
    }

    fn put(&mut self, region: u16, blob: BlobId) -> Checked {
        // The writer cancels the puts that it no longer needs.
        let can_write = self.can_write();
        let tally = match &mut self.wait {
            Wait::Copies(awaited, tally) if *awaited == blob && can_write => tally,
            _ => return Ok(()),
        };
        let is_stored = !self.dead.contains(&region) && !self.rnd.chance(100);
        tally.note(if is_stored { Attempt::Done } else { Attempt::Failed });
        self.objects
            .entry(blob)
            .or_default()
            .extend(is_stored.then_some(region));
        // True: enough regions have the blob. False: too many puts have failed. `None`: it depends on the open puts.
        match tally.verdict() {
            Some(true) => {
                if self.bug != Some(BucketBug::CommitBeforeCopies) {
                    self.name(blob)?;
                }
                self.end_flush();
            }
            Some(false) => {
                self.coverage.flushes_held += 1;
                self.rest();
            }
            None => {}
        }
        Ok(())
    }

    /// Commits a write that refers to the blob.
    fn name(&mut self, blob: BlobId) -> Checked {
        let source = BlobRange::from(BlobRef::new(blob, BLOB_BYTES, 1));
        let (offset, len) = (self.rnd.below(200), self.rnd.range(1, BLOB_BYTES.into()));
        self.write(Change::Blob {
            offset,
            len,
            source,
            fresh: true,
        })
    }

    fn write(&mut self, change: Change) -> Checked {
        let (node, at, changes) = (self.file, WriteAt::Offsets, vec![change]);
        self.commit(&FsOp::Write {
            node,
            at,
            changes,
            size_min: 0,
            mtime: None,
            kill_privileges: false,
        })
    }

    fn commit(&mut self, op: &FsOp) -> Checked {
        self.groups
            .submit(op)?
            .map_err(|error| format!("{op:?} was refused: {error:?}"))?;
        self.contents.push(
            live([self.groups.store(self.file.home)])?
                .into_iter()
                .map(|(_, blob)| blob)
                .collect(),
        );
        self.append(HOME);
        Ok(())
    }

    fn fold_tails(&mut self) -> Checked {
        let answer = self.groups.read(
            self.file.home,
            &ReadOp::Layout {
                ino: self.file.ino,
                offset: 0,
            },
        )?;
        let ReadAnswer::Layout(layout) = answer else {
            return Err(format!("unexpected reply to Layout: {answer:?}"));
        };
        let sync = if self.bug == Some(BucketBug::FoldIgnoresSync) {
            0
        } else {
            self.policy.sync
        };
        let scope = *self.rnd.pick(&[Scope::Tails, Scope::All]);
        let writer = (scope == Scope::Tails).then_some(LOCAL);
        for batch in plan(
            &layout,
            scope,
            Regions {
                local: LOCAL,
                writer,
                is_in_use: &|_| true,
                sync,
            },
        ) {
            if scope == Scope::Tails && !batch.places.contains(&LOCAL) {
                return Err(format!(
                    "a writer folds its tails into {:?}, and not into its own region",
                    batch.places
                ));
            }
            if batch.places.iter().all(|region| !self.dead.contains(region)) {
                let blob = BlobRef::new(self.new_blob(batch.origin, &batch.places), batch.bytes() as u32, 1);
                self.commit(&FsOp::Rewrite(batch.rewrite(self.file, blob)))?;
            }
        }
        Ok(())
    }

    fn rest(&mut self) {
        self.wait = Wait::Nothing;
        self.soon(Event::Flush);
    }

    /// Half of the flushes are in the background.
    fn end_flush(&mut self) {
        if self.rnd.chance(500) {
            return self.rest();
        }
        // The writer may have read the other group in any region.
        let read = self.logs[OTHER].prefixes[self.rnd.index(REGIONS.len())];
        self.wait = Wait::Logs(self.now, [self.logs[HOME].len, read]);
    }

    /// Ends an `fsync` that has what it needs, or has waited until its deadline.
    fn step_fsync(&mut self) -> Checked {
        let (&Wait::Logs(since, seen), true) = (&self.wait, self.can_write()) else {
            return Ok(());
        };
        let (policy, losses) = (&self.policy.regions[..], BUCKETS.further(&self.policy).count);
        let writer = &Writer {
            local: &LOCAL,
            policy,
            losses,
            home: &self.logs[HOME].voters,
        };
        let is_given_up = !self.has_quorum(OTHER)
            && may_give_up(writer, &self.logs[OTHER].voters)
            && self.bug != Some(BucketBug::AwaitDeadGroups);
        let is_met = |group: usize| {
            let log = &self.logs[group];
            let mut need = log_need(writer, &log.voters);
            if self.bug == Some(BucketBug::CountHomeRegion) {
                need = Need {
                    count: need.count,
                    ..BUCKETS.further(&self.policy)
                };
            }
            let mut tally = Tally::new(&need);
            let has = |region: &&u16| !self.dead.contains(region) && log.prefixes[usize::from(**region)] >= seen[group];
            need.among.iter().filter(has).for_each(|_| tally.note(Attempt::Done));
            tally.verdict() == Some(true)
        };
        let (has_home, has_other) = (is_met(HOME), is_met(OTHER));
        if has_home && (has_other || is_given_up) {
            self.logs[HOME].promised = seen[HOME];
            if has_other {
                self.logs[OTHER].promised = seen[OTHER].max(self.logs[OTHER].promised);
            }
            self.coverage.synced_after_loss += u64::from(!self.dead.is_empty());
            self.rest();
        } else if self.now > since + DEADLINE_NS {
            if self.survives || !self.dead.iter().any(|region| policy.contains(region)) {
                return Err(format!(
                    "fsync fails, although enough regions of its policy live; dead are {:?}",
                    self.dead
                ));
            }
            self.rest();
        }
        Ok(())
    }

    /// After the loss of any regions that the policy is to outlive, each group goes on from its best replica.
    fn check(&self) -> Checked {
        // Each set of lost regions is a bit mask. It must include the regions that are dead already.
        let losses = (0..1_u32 << REGIONS.len()).filter(|set| set.count_ones() <= self.policy.sync.into());
        for set in losses.filter(|set| self.dead.iter().all(|region| set >> region & 1 == 1)) {
            let (lost, left): (Vec<u16>, Vec<u16>) = REGIONS.iter().partition(|region| set >> **region & 1 == 1);
            let best = |log: &Log| {
                left.iter()
                    .map(|region| log.prefixes[usize::from(*region)])
                    .max()
                    .unwrap_or(0)
            };
            if let Some(log) = self.logs.iter().find(|log| best(log) < log.promised) {
                return Err(format!(
                    "entry {} was synced, and is lost with the regions {lost:?}",
                    log.promised
                ));
            }
            let is_lost = |blob: &&BlobId| self.objects[*blob].iter().all(|region| lost.contains(region));
            if let Some(blob) = self.contents[best(&self.logs[HOME])].iter().find(is_lost) {
                return Err(format!(
                    "without the regions {lost:?}, the file has neither its old bytes nor those of {blob}"
                ));
            }
        }
        Ok(())
    }
}
