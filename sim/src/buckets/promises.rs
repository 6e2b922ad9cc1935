//! Whatever the shipped judge calls kept must survive the loss that follows.
//!
//! A file on the shipped namespace gets a promise while members change, regions share buckets, and buckets are replaced
//! or emptied. The judge sees what a node would: the registry, the group's obligations and a sample. After each step
//! its verdict is compared with the objects that the buckets really have, for each region that could die.

use std::collections::{BTreeMap, BTreeSet};

use client_core::intents;
use maintenance_core::promise::bucket::{self, Probe};
use maintenance_core::promise::{BucketHealth, Facts, GroupFacts, Member, Promise, RegionFacts, judge};
use metadata::wire::copies::{Claim, CopyReport, CopyTask, Direction, InodePolicy, TASKS_MAX};
use metadata::wire::op::{Change, FsOp, NewNode, WriteAt};
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::registry::{
    BucketIncarnation, BucketRecord, Intent, IntentState, Record, Registry, RegistryChange, Subject, Survival,
};
use metadata::wire::types::{BlobId, BlobRange, NodeRef, TimeNs};
use multicast::ids::{GroupId, ReplicaId};

use super::groups::{Groups, held, text};
use super::workload::{BLOB_BYTES, ROOT};
use super::{BucketBug, Checked, Coverage, GROUPS, REGIONS, SECOND};
use crate::rng::Rnd;

const STEPS: usize = 200;
const LAG_MAX_NS: u64 = 20 * SECOND;
const HOME: GroupId = GROUPS[1];
/// Fewer than a sample has, so that it misses no loss.
const BLOBS_MAX: usize = 12;

#[derive(Default)]
struct Bucket {
    stamp: u32,
    objects: BTreeSet<BlobId>,
}

struct World {
    rnd: Rnd,
    bug: Option<BucketBug>,
    groups: Groups,
    file: NodeRef,
    /// The region in which each region's bucket stands.
    hosts: [u16; 3],
    buckets: [Bucket; 3],
    members: [Vec<Member>; 2],
    /// The policy that writers see.
    policy: InodePolicy,
    /// The file's blobs, each with the time of its write.
    written: BTreeMap<BlobId, u64>,
    claimed: Vec<(Direction, CopyTask)>,
    coverage: Coverage,
}

/// Plays only this part of a run.
///
/// # Errors
/// With the promise that was called kept, and the loss that has broken it.
pub fn run(seed: u64, bug: Option<BucketBug>) -> Checked<Coverage> {
    let mut world = World::new(Rnd::new(seed, 3), bug)?;
    for step in 0..STEPS {
        world.groups.now += world.rnd.below(SECOND);
        world.step().and_then(|()| world.check()).map_err(|what| format!("under a promise, in step {step}: {what}"))?;
    }
    Ok(world.coverage)
}

fn spread() -> Vec<Member> {
    REGIONS.map(|region| Member { node: ReplicaId(region.into()), region, is_voter: true, is_up: true }).into()
}

impl World {
    fn new(mut rnd: Rnd, bug: Option<BucketBug>) -> Checked<World> {
        let mut groups = Groups::new(1024)?;
        let mut file = ROOT;
        for node in [NewNode::Directory { placement: Some(HOME) }, NewNode::File] {
            let create = FsOp::Create { parent: file, name: "a".into(), node, mode: 0o755, uid: 0, gid: 0, home: HOME };
            let Ok(Done::Node { attr, .. }) = groups.submit(&create)? else { return Err(format!("{create:?} failed")) };
            file = attr.node();
        }

        let hosts = if rnd.chance(100) { [0, 0, 2] } else { REGIONS };
        Ok(World {
            rnd,
            bug,
            groups,
            file,
            hosts,
            buckets: Default::default(),
            members: [spread(), spread()],
            policy: InodePolicy::default(),
            written: BTreeMap::new(),
            claimed: Vec::new(),
            coverage: Coverage::default(),
        })
    }

    fn commit(&mut self, op: &FsOp) -> Checked<Done> {
        self.groups.submit(op)?.map_err(|error| format!("{op:?} was refused: {error:?}"))
    }

    fn record(&mut self, record: Record) -> Checked {
        self.commit(&FsOp::Register(Box::new(RegistryChange {
            subject: record.subject(),
            expected: None,
            next: Some(record),
        })))
        .map(drop)
    }

    fn registry(&self) -> Checked<Registry> {
        let ReadAnswer::Registry(page) =
            self.groups.read(GroupId::GLOBAL, &ReadOp::Registry { known: 0, after: None })?
        else {
            return Err("no registry".into());
        };
        Ok(Registry {
            version: page.version,
            entries: page.entries.into_iter().map(|entry| (entry.record.subject(), entry)).collect(),
        })
    }

    fn bucket(&mut self, region: u16) -> &mut Bucket {
        &mut self.buckets[usize::from(self.hosts[usize::from(region)])]
    }

    fn step(&mut self) -> Checked {
        let region = *self.rnd.pick(&REGIONS);
        match self.rnd.below(100) {
            0..10 if self.written.len() < BLOBS_MAX => self.write(region)?,
            10..14 => self.ask()?,
            14..30 => self.apply()?,
            30..32 => {
                let is_replaced = self.rnd.chance(500);
                self.bucket(region).stamp += u32::from(is_replaced);
                self.bucket(region).objects.clear();
            }
            32..38 => self.change_members(region),
            38..44 => self.members = [spread(), spread()],
            44..70 => self.guard(region)?,
            _ => self.replicate()?,
        }
        Ok(())
    }

    /// A writer makes only the copies for which it must wait, and reports them.
    fn write(&mut self, origin: u16) -> Checked {
        let blob = BlobId { origin, writer: 1, sequence: self.written.len() as u64 + 1 };
        let source = BlobRange { blob, blob_len: BLOB_BYTES, crc32c: 1, start: 0 };
        let changes = vec![Change::Blob { offset: 0, len: BLOB_BYTES.into(), source, fresh: true }];
        self.commit(&FsOp::Write {
            node: self.file,
            at: WriteAt::End,
            changes,
            size_min: 0,
            mtime: None,
            kill_privileges: false,
        })?;
        self.written.insert(blob, self.groups.now);

        let host = |region: u16| self.hosts[usize::from(region)];
        let far = Vec::from_iter(
            self.policy
                .regions
                .iter()
                .copied()
                .filter(|region| host(*region) != host(origin))
                .take(self.policy.sync.into()),
        );
        self.bucket(origin).objects.insert(blob);
        for target in far {
            let ReadAnswer::Places(places) = self.groups.read(HOME, &ReadOp::Places { blobs: vec![blob] })? else {
                return Err("no places".into());
            };
            for (_, number) in
                places.into_iter().flatten().flat_map(|places| places.pending).filter(|(region, _)| *region == target)
            {
                self.copy(Direction { target, origin }, blob, number)?;
            }
        }
        Ok(())
    }

    fn ask(&mut self) -> Checked {
        let (regions, sync, survives) =
            *self.rnd.pick(&[(&[0, 1][..], 0, false), (&[0, 1], 1, false), (&REGIONS, 1, false), (&REGIONS, 1, true)]);
        let survival = survives.then(|| Survival { regions: regions.to_vec(), group: HOME, is_inherited: false });
        self.record(Record::Tree(Intent {
            policy: InodePolicy { regions: regions.to_vec(), sync },
            survival,
            ..intents::inherited(self.file, "/a/a", None)
        }))
    }

    fn apply(&mut self) -> Checked {
        let Some(intent) = self.registry()?.intents().find(|intent| intent.state == IntentState::Applying).cloned()
        else {
            return Ok(());
        };
        self.policy = intent.policy.clone();
        self.commit(&FsOp::SetInodeData { node: self.file, policy: intent.policy.clone(), from: 0 })?;
        self.record(Record::Tree(Intent { state: IntentState::Applied, ..intent }))
    }

    fn change_members(&mut self, region: u16) {
        let members = &mut self.members[self.rnd.index(2)];
        let at = self.rnd.index(members.len());
        match self.rnd.below(4) {
            0 => members[at].is_up = false,
            1 => members[at].is_voter = at == 0,
            2 => members.truncate(at + 1),
            _ => members.push(Member { node: ReplicaId(members.len() as u32), region, is_voter: true, is_up: true }),
        }
    }

    fn probe(&mut self, region: u16) -> Checked<Probe> {
        let mut lacks_blobs = false;
        for origin in REGIONS {
            let op = ReadOp::BlobSample { origin, seed: self.rnd.below(3) };
            let ReadAnswer::BlobSample(sample) = self.groups.read(HOME, &op)? else { return Err("no sample".into()) };
            lacks_blobs |= sample
                .blobs
                .iter()
                .any(|(blob, places)| places.stored.contains(&region) && !self.bucket(region).objects.contains(blob));
        }
        Ok(Probe::Stamped {
            incarnation: BucketIncarnation { generation: 0, stamp: self.bucket(region).stamp.to_string() },
            lacks_blobs,
        })
    }

    /// The warden records its probe, or makes the scrub that an earlier one has asked for.
    fn guard(&mut self, region: u16) -> Checked {
        let record = self.registry()?.bucket(region).cloned();
        let Some(owed) = record.clone().filter(|record| record.needs_scrub) else {
            let revised = bucket::revised(region, record.as_ref(), &self.probe(region)?);
            return revised.map_or(Ok(()), |revised| self.record(Record::Bucket(revised)));
        };

        let expected =
            held(self.groups.store(HOME))?.into_iter().filter(|(.., places)| places.stored.contains(&region));
        let blobs = expected
            .map(|(_, blob, _)| blob)
            .filter(|blob| !self.bucket(region).objects.contains(&blob.id))
            .take(TASKS_MAX)
            .collect();
        self.commit(&FsOp::Missing { home: HOME, region, blobs })?;
        self.coverage.buckets_refilled += 1;
        self.record(Record::Bucket(BucketRecord { needs_scrub: false, ..owed }))
    }

    /// Finishes the tasks of the last step, and claims the next.
    fn replicate(&mut self) -> Checked {
        for (direction, task) in std::mem::take(&mut self.claimed) {
            self.copy(direction, task.blob.id, task.number)?;
        }
        for (direction, _) in
            self.groups.status(HOME)?.backlogs.into_iter().filter(|(_, backlog)| backlog.pending() > 0)
        {
            let claim = Some(Claim {
                bytes_max: self.rnd.range(1, 8) * u64::from(BLOB_BYTES),
                lasts_ms: 60_000,
                is_in_target: true,
            });
            if let Done::Claimed(tasks) =
                self.commit(&FsOp::Replicate { home: HOME, direction, reports: Vec::new(), claim })?
            {
                self.claimed.extend(tasks.into_iter().map(|task| (direction, task)));
            }
        }
        Ok(())
    }

    fn copy(&mut self, direction: Direction, blob: BlobId, number: u64) -> Checked {
        let has_source = self.buckets.iter().any(|bucket| bucket.objects.contains(&blob));
        self.bucket(direction.target).objects.extend(has_source.then_some(blob));
        let reports = vec![CopyReport { blob, number, failure: (!has_source).then(|| "lost".into()) }];
        self.commit(&FsOp::Replicate { home: HOME, direction, reports, claim: None }).map(drop)
    }

    fn facts(&mut self, registry: &Registry) -> Checked<Facts> {
        let mut facts =
            Facts { now: TimeNs(self.groups.now as i64), lag_max_ns: LAG_MAX_NS as i64, ..Facts::default() };
        for region in REGIONS {
            let health = bucket::health(registry.bucket(region), Some(&self.probe(region)?));
            let bucket = if self.bug == Some(BucketBug::TrustRecordedCopies) { BucketHealth::Sound } else { health };
            facts.regions.insert(region, RegionFacts { bucket_host: self.hosts[usize::from(region)], bucket });
        }
        for (group, mut members) in GROUPS.into_iter().zip(self.members.clone()) {
            let mut obligations = metadata::rows::copies::obligations(self.groups.store(group)).map_err(text)?;
            obligations
                .debts
                .iter_mut()
                .for_each(|debt| debt.is_backfill &= self.bug != Some(BucketBug::IgnoreBackfill));
            members.iter_mut().for_each(|member| member.is_up |= self.bug == Some(BucketBug::CountDeadReplicas));
            facts.groups.insert(group, GroupFacts { members, obligations: Some(obligations) });
        }
        Ok(facts)
    }

    fn check(&mut self) -> Checked {
        let registry = self.registry()?;
        let Some(intent) = registry.intent(self.file.ino) else { return Ok(()) };
        let mut promise = Promise::of_tree(intent, registry.changed(Subject::Tree(self.file.ino)));
        promise.groups_above.retain(|_| self.bug != Some(BucketBug::IgnoreGroupsAbove));
        if !judge(&promise, &self.facts(&registry)?).is_empty() {
            return Ok(());
        }

        self.coverage.promises_kept += 1;
        REGIONS.into_iter().try_for_each(|lost| {
            self.lose(intent, lost)
                .map_err(|what| format!("{:?} was called kept, but without region {lost} {what}", intent.policy))
        })
    }

    fn lose(&self, intent: &Intent, lost: u16) -> Checked {
        let is_synced = intent.policy.sync > 0;
        for (blob, _) in self.written.iter().filter(|(_, at)| is_synced || **at + LAG_MAX_NS < self.groups.now) {
            if !REGIONS.iter().any(|host| *host != lost && self.buckets[usize::from(*host)].objects.contains(blob)) {
                return Err(format!("blob {blob} is lost"));
            }
        }

        for members in self.members.iter().filter(|_| is_synced) {
            let (left, gone): (Vec<Member>, Vec<Member>) =
                members.iter().partition(|member| member.is_up && member.region != lost);
            let votes = |members: &[Member]| members.iter().filter(|member| member.is_voter).count();
            if left.is_empty() || (intent.survival.is_some() && votes(&left) <= votes(&gone)) {
                return Err(format!("a group is left with {left:?}"));
            }
        }
        Ok(())
    }
}
