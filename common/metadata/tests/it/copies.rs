//! Copies of blobs: the groups' rows against a model of the buckets, with replicators that die, fail and come late.

use std::collections::{BTreeMap, BTreeSet};

use metadata::execute::namespace::needs_ticks;
use metadata::wire::copies::{
    Backlog, Claim, CopyReport, CopyStatus, CopyTask, Direction, InodePolicy, Places, PolicyChange, Queue, Uncovered,
};
use metadata::wire::op::{Change, FsOp, RenameMode, SetAttr};
use metadata::wire::outcome::{Done, Errno, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::suspension::{GroupSuspensions, Suspensions};
use metadata::wire::types::{BlobId, BlobRange, BlobRef, Content, NodeRef};
use multicast::ids::{GroupId, SessionId};
use proptest::prelude::*;

use crate::support::{Cluster, ROOT, name};

const S: SessionId = SessionId(7);
const HERE: GroupId = GroupId(0);
const THERE: GroupId = GroupId(1);
const REGIONS: u16 = 3;
const BLOB_BYTES: u32 = 1000;
const CLAIM_MS: u32 = 60_000;
const EAST: Direction = Direction { target: 1, origin: 0 };

/// Two groups, four files, and the buckets.
struct World {
    cluster: Cluster,
    files: Vec<NodeRef>,
    /// Each region with the blobs that it has.
    buckets: BTreeSet<(u16, BlobId)>,
    /// Tasks that were claimed and not reported.
    claimed: Vec<(GroupId, Direction, CopyTask)>,
    blobs: u64,
    /// The files' own regions.
    own: BTreeMap<usize, Vec<u16>>,
    /// The files that leave the volume's regions out.
    only: BTreeSet<usize>,
}

impl World {
    fn new() -> World {
        let mut cluster = Cluster::new(2);
        cluster.open_session(S);
        let files = (0..4)
            .map(|number| cluster.mkfile(S, ROOT, &number.to_string()))
            .collect();
        // The scan takes one extent at a time.
        cluster.step_rows = 8;
        World {
            cluster,
            files,
            buckets: BTreeSet::new(),
            claimed: Vec::new(),
            blobs: 0,
            own: BTreeMap::new(),
            only: BTreeSet::new(),
        }
    }

    fn set(&mut self, home: GroupId, regions: &[u16]) {
        self.cluster
            .submit(
                S,
                &FsOp::SetData {
                    home,
                    regions: regions.to_vec(),
                },
            )
            .unwrap();
    }

    fn suspensions(&self) -> GroupSuspensions {
        metadata::rows::copies::obligations(&self.cluster.stores[&HERE])
            .unwrap()
            .suspensions
    }

    fn suspend(&mut self, expected: GroupSuspensions, regions: &[(u16, Option<u16>)]) -> Result<Done, OpError> {
        let regions = Suspensions(regions.iter().copied().collect());
        let change = PolicyChange::Suspend {
            expected: Box::new(expected),
            regions,
        };
        let outcome = self.cluster.submit(S, &FsOp::Policy { home: HERE, change });
        (0..8).for_each(|_| self.tick(HERE));
        outcome
    }

    fn set_inode(&mut self, node: NodeRef, regions: &[u16]) {
        let policy = InodePolicy {
            regions: regions.to_vec(),
            ..InodePolicy::default()
        };
        self.set_policy(node, &policy);
    }

    fn set_policy(&mut self, node: NodeRef, policy: &InodePolicy) {
        let mut from = 0;
        loop {
            match self.cluster.submit(
                S,
                &FsOp::SetInodeData {
                    node,
                    policy: policy.clone(),
                    from,
                },
            ) {
                Ok(Done::Staged { end: true, .. }) => return,
                Ok(Done::Staged { upto, .. }) => from = upto,
                other => panic!("{other:?}"),
            }
        }
    }

    fn set_file(&mut self, file: usize, regions: &[u16]) {
        self.set_inode(self.files[file], regions);
        self.own.insert(file, regions.to_vec());
        self.only.remove(&file);
    }

    fn set_file_only(&mut self, file: usize, regions: &[u16]) {
        let policy = InodePolicy {
            regions: regions.to_vec(),
            sync: 0,
            skips_volume: true,
        };
        self.skip_volume(self.files[file], &[], &policy).unwrap();
        self.set_policy(self.files[file], &policy);
        self.own.insert(file, regions.to_vec());
        self.only.insert(file);
    }

    fn skip_volume(&mut self, node: NodeRef, names: &[(NodeRef, &str)], policy: &InodePolicy) -> Result<Done, OpError> {
        let names = names.iter().map(|(dir, text)| (*dir, name(text))).collect();
        let op = FsOp::SkipVolume {
            inode: metadata::wire::moves::NamedInode { node, names },
            policy: policy.clone(),
        };
        self.cluster.submit(S, &op)
    }

    fn wanted(&self, blob: BlobId) -> BTreeSet<u16> {
        self.places(HERE, blob).wanted().collect()
    }

    fn places(&self, home: GroupId, blob: BlobId) -> Places {
        match self.cluster.read(home, &ReadOp::Places { blobs: vec![blob] }) {
            Ok(ReadAnswer::Places(mut all)) => all.pop().flatten().unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// A bucket loses a blob, and a scrub tells every group.
    fn lose(&mut self, region: u16, id: BlobId) {
        self.buckets.remove(&(region, id));
        for home in [HERE, THERE] {
            let blobs = vec![BlobRef::new(id, BLOB_BYTES, 1)];
            self.cluster.submit(S, &FsOp::Missing { home, region, blobs }).unwrap();
        }
    }

    fn write(&mut self, file: usize, origin: u16, (offset, len): (u64, u64)) -> BlobId {
        self.blobs += 1;
        let blob = BlobId {
            origin,
            writer: 5,
            sequence: self.blobs,
        };
        self.buckets.insert((origin, blob));
        let source = BlobRange::from(BlobRef::new(blob, BLOB_BYTES, 1));
        self.change(
            file,
            Change::Blob {
                offset,
                len,
                source,
                fresh: true,
            },
        );
        blob
    }

    fn change(&mut self, file: usize, change: Change) {
        // It may be refused while the file's truncation goes on, or share a blob of another group.
        let _ = self.cluster.write(S, self.files[file], vec![change]);
    }

    fn truncate(&mut self, file: usize, size: u64) {
        let set = SetAttr {
            size: Some(size),
            ..SetAttr::default()
        };
        let _ = self.cluster.submit(
            S,
            &FsOp::SetAttr {
                node: self.files[file],
                set,
            },
        );
    }

    fn move_away(&mut self, file: usize) {
        let (node, name) = (self.files[file], name(&file.to_string()));
        let to = GroupId(1 - node.home.0);
        if self
            .cluster
            .submit(
                S,
                &FsOp::MoveInode {
                    parent: ROOT,
                    name,
                    node,
                    to,
                },
            )
            .is_ok()
        {
            self.files[file].home = to;
        }
    }

    fn ranges(&self, file: usize) -> Vec<BlobRange> {
        let node = self.files[file];
        match self.cluster.read(
            node.home,
            &ReadOp::Content {
                ino: node.ino,
                offset: 0,
                len: u64::MAX,
            },
        ) {
            Ok(ReadAnswer::Content {
                content: Content::Extents { extents, .. },
                ..
            }) => extents.into_iter().filter_map(|extent| extent.source).collect(),
            Ok(ReadAnswer::Content { .. }) => Vec::new(),
            other => panic!("{other:?}"),
        }
    }

    fn status(&self, group: GroupId) -> CopyStatus {
        let Ok(ReadAnswer::Copies(status)) = self.cluster.read(group, &ReadOp::Copies) else {
            panic!()
        };
        status
    }

    fn backlog(&self, group: GroupId, direction: Direction) -> Backlog {
        let found = self
            .status(group)
            .backlogs
            .into_iter()
            .find(|(other, _)| *other == direction);
        found.map(|(_, backlog)| backlog).unwrap_or_default()
    }

    fn tick(&mut self, group: GroupId) {
        self.cluster.on(group, |namespace| namespace.tick());
    }

    fn finish_scan(&mut self, group: GroupId) {
        while needs_ticks(&self.cluster.stores[&group], |_| false).unwrap() {
            self.tick(group);
        }
    }

    fn wait(&mut self, seconds: i64) {
        self.cluster.now += seconds * 1_000_000_000;
    }

    fn claim(&mut self, home: GroupId, direction: Direction, blobs: u64) -> Vec<CopyTask> {
        let claim = Some(Claim {
            bytes_max: blobs * u64::from(BLOB_BYTES),
            lasts_ms: CLAIM_MS,
            is_in_target: true,
        });
        let outcome = self.cluster.submit(
            S,
            &FsOp::Replicate {
                home,
                direction,
                reports: Vec::new(),
                claim,
            },
        );
        let Ok(Done::Claimed(tasks)) = outcome else {
            panic!("{outcome:?}")
        };
        self.claimed
            .extend(tasks.iter().map(|task| (home, direction, task.clone())));
        tasks
    }

    fn report(&mut self, (home, direction, task): (GroupId, Direction, CopyTask), succeeds: bool) {
        self.buckets
            .extend(succeeds.then_some((direction.target, task.blob.id)));
        let failure = (!succeeds).then(|| "the bucket is full".to_owned());
        let reports = vec![CopyReport {
            blob: task.blob.id,
            number: task.number,
            failure,
        }];
        self.cluster
            .submit(
                S,
                &FsOp::Replicate {
                    home,
                    direction,
                    reports,
                    claim: None,
                },
            )
            .unwrap();
    }

    /// A region that counts as having a copy has it, and every region of a policy has or awaits one.
    fn check(&self) {
        self.cluster.check();
        for (file, node) in self.files.iter().enumerate() {
            let group = self
                .status(node.home)
                .policy
                .filter(|policy| policy.unscanned.is_none() && !self.only.contains(&file))
                .unwrap_or_default();
            for BlobRange {
                blob: BlobRef { id: blob, .. },
                ..
            } in self.ranges(file)
            {
                let places = self.places(node.home, blob);
                for region in places.stored.iter().filter(|region| **region != blob.origin) {
                    assert!(self.buckets.contains(&(*region, blob)), "{region} lacks {blob}");
                }
                for region in group.regions.iter().chain(self.own.get(&file).into_iter().flatten()) {
                    assert!(
                        places.wanted().any(|other| other == *region),
                        "{region} is not to get {blob}"
                    );
                }
                for &(target, _) in &places.pending {
                    let direction = Direction {
                        target,
                        origin: blob.origin,
                    };
                    let is_listed = Queue::ALL.into_iter().any(|queue| {
                        let listed = self.cluster.read(node.home, &ReadOp::PendingCopies { direction, queue });
                        matches!(listed, Ok(ReadAnswer::PendingCopies(all)) if all.iter().any(|copy| copy.task.blob.id == blob))
                    });
                    assert!(is_listed, "no replicator can claim {blob} for {target}");
                }
            }
        }
    }

    /// Healthy replicators work until nothing is pending.
    fn settle(&mut self) {
        for group in [HERE, THERE] {
            self.finish_scan(group);
            self.wait(3600);
            for (direction, _) in self.status(group).backlogs {
                for task in self.claim(group, direction, 1000) {
                    self.report((group, direction, task), true);
                }
                assert_eq!(self.backlog(group, direction).pending(), 0);
            }
        }
        self.check();
    }
}

#[derive(Clone, Debug)]
enum Step {
    Set(u16, BTreeSet<u16>),
    SetFile(usize, BTreeSet<u16>),
    SetFileOnly(usize, BTreeSet<u16>),
    Lose(usize, u16),
    Write(usize, u16, (u64, u64)),
    Share(usize, usize, u64),
    Punch(usize, (u64, u64)),
    Truncate(usize, u64),
    Move(usize),
    Tick(u16),
    Wait(i64),
    Claim(u16, Direction, u64),
    /// Any earlier task, also again.
    Report(usize, bool),
}

fn step() -> impl Strategy<Value = Step> {
    let (file, group, region) = (|| 0..4_usize, || 0..2_u16, || 0..REGIONS);
    let range = || (0..300_u64, 1..120_u64);
    prop_oneof![
        2 => (group(), prop::collection::btree_set(region(), 0..3)).prop_map(|(group, all)| Step::Set(group, all)),
        2 => (file(), prop::collection::btree_set(region(), 0..3)).prop_map(|(file, all)| Step::SetFile(file, all)),
        2 => (file(), prop::collection::btree_set(region(), 0..2)).prop_map(|(file, all)| Step::SetFileOnly(file, all)),
        2 => (file(), region()).prop_map(|(file, region)| Step::Lose(file, region)),
        6 => (file(), region(), range()).prop_map(|(file, origin, range)| Step::Write(file, origin, range)),
        2 => (file(), file(), 0..300_u64).prop_map(|(from, to, offset)| Step::Share(from, to, offset)),
        3 => (file(), range()).prop_map(|(file, range)| Step::Punch(file, range)),
        1 => (file(), 0..300_u64).prop_map(|(file, size)| Step::Truncate(file, size)),
        2 => file().prop_map(Step::Move),
        6 => group().prop_map(Step::Tick),
        1 => (1..100_i64).prop_map(Step::Wait),
        6 => (group(), region(), region(), 1..6_u64)
            .prop_map(|(group, target, origin, blobs)| Step::Claim(group, Direction { target, origin }, blobs)),
        5 => (any::<usize>(), prop::bool::weighted(0.7)).prop_map(|(which, succeeds)| Step::Report(which, succeeds)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_tier::scaled(256)))]

    #[test]
    fn a_region_has_what_is_not_pending_and_in_the_end_everything(steps in prop::collection::vec(step(), 1..90)) {
        let mut world = World::new();
        for step in steps {
            match step {
                Step::Set(group, regions) => world.set(GroupId(group), &Vec::from_iter(regions)),
                Step::SetFile(file, regions) => world.set_file(file, &Vec::from_iter(regions)),
                Step::SetFileOnly(file, regions) => world.set_file_only(file, &Vec::from_iter(regions)),
                Step::Lose(file, region) => {
                    if let Some(range) = world.ranges(file).pop() {
                        world.lose(region, range.blob.id);
                    }
                }
                Step::Write(file, origin, range) => _ = world.write(file, origin, range),
                Step::Share(from, to, offset) => {
                    if let Some(source) = world.ranges(from).pop() {
                        world.change(to, Change::Blob { offset, len: 10, source, fresh: false });
                    }
                }
                Step::Punch(file, (offset, len)) => world.change(file, Change::Hole { offset, len }),
                Step::Truncate(file, size) => world.truncate(file, size),
                Step::Move(file) => world.move_away(file),
                Step::Tick(group) => world.tick(GroupId(group)),
                Step::Wait(seconds) => world.wait(seconds),
                Step::Claim(group, direction, blobs) => _ = world.claim(GroupId(group), direction, blobs),
                Step::Report(which, succeeds) if !world.claimed.is_empty() => {
                    world.report(world.claimed[which % world.claimed.len()].clone(), succeeds);
                }
                Step::Report(..) => {}
            }
            world.check();
        }
        world.settle();
    }
}

#[test]
fn a_piece_that_is_cut_behind_the_scan_is_not_missed() {
    let mut world = World::new();
    world.write(0, 0, (0, 10));
    world.write(0, 0, (10, 100));
    world.set(HERE, &[1]);
    world.tick(HERE);
    // The scan stands at the piece that ends at 110, which now ends at 20.
    world.change(0, Change::Hole { offset: 20, len: 90 });
    world.finish_scan(HERE);
    assert_eq!(world.backlog(HERE, EAST).pending(), 2);
}

#[test]
fn new_blobs_get_three_quarters_of_a_claim_however_many_old_ones_wait() {
    let mut world = World::new();
    let old: Vec<BlobId> = (0..20).map(|at| world.write(0, 0, (at * 10, 10))).collect();
    world.set(HERE, &[0, 1]);
    world.finish_scan(HERE);
    (0..20).for_each(|at| _ = world.write(1, 0, (at * 10, 10)));
    let tasks = world.claim(HERE, EAST, 8);
    assert_eq!(
        (
            tasks.len(),
            tasks.iter().filter(|task| old.contains(&task.blob.id)).count()
        ),
        (8, 2)
    );
    assert!(tasks.iter().all(|task| task.may_exist == old.contains(&task.blob.id)));
}

#[test]
fn a_claim_expires_and_a_failed_copy_steps_aside_for_longer_each_time() {
    let mut world = World::new();
    world.set(HERE, &[1]);
    let (first, second) = (world.write(0, 0, (0, 10)), world.write(1, 0, (0, 10)));
    let task = world.claim(HERE, EAST, 1)[0].clone();
    assert_eq!((task.blob.id, world.claim(HERE, EAST, 9)[0].blob.id), (first, second));
    world.report(world.claimed[1].clone(), true);
    world.wait(59);
    assert_eq!(world.claim(HERE, EAST, 9), []);
    world.wait(1);
    assert_eq!(world.claim(HERE, EAST, 9), std::slice::from_ref(&task));
    for pause in [5, 10, 20] {
        world.report((HERE, EAST, task.clone()), false);
        world.wait(pause - 1);
        assert_eq!(world.claim(HERE, EAST, 9), []);
        world.wait(1);
        assert_eq!(world.claim(HERE, EAST, 9), std::slice::from_ref(&task));
    }
}

#[test]
fn a_late_report_does_not_settle_a_later_request() {
    let mut world = World::new();
    world.set(HERE, &[1]);
    world.write(0, 0, (0, 10));
    let task = world.claim(HERE, EAST, 1)[0].clone();
    for regions in [&[][..], &[1]] {
        world.set(HERE, regions);
        world.finish_scan(HERE);
    }
    world.report((HERE, EAST, task), true);
    assert_eq!(world.backlog(HERE, EAST).pending(), 1);
}

#[test]
fn pending_copies_go_with_the_last_reference_and_a_moved_file_follows_its_new_group() {
    let mut world = World::new();
    world.set(HERE, &[1]);
    world.set(THERE, &[2]);
    world.write(0, 0, (0, 10));
    world.write(1, 0, (0, 10));
    world.truncate(0, 0);
    world.move_away(1);
    assert_eq!(world.backlog(HERE, EAST).pending(), 0);
    assert_eq!(world.backlog(THERE, Direction { target: 2, origin: 0 }).pending(), 1);
}

#[test]
fn a_directory_gives_its_policy_to_new_inodes_also_in_another_group_and_no_listing_shows_it() {
    let mut world = World::new();
    world.set_inode(ROOT, &[2]);
    world
        .cluster
        .submit(
            S,
            &FsOp::SetPlacement {
                dir: ROOT,
                placement: THERE,
            },
        )
        .unwrap();
    let (node, home) = (metadata::wire::op::NewNode::File, THERE);
    let create = FsOp::Create {
        parent: ROOT,
        name: name("far"),
        node,
        mode: 0o644,
        uid: 0,
        gid: 0,
        home,
    };
    let Ok(Done::Node { attr, .. }) = world.cluster.submit(S, &create) else {
        panic!()
    };
    world.files.push(NodeRef {
        ino: attr.ino,
        kind: attr.kind,
        home,
    });
    let (older, newer) = (world.write(0, 0, (0, 10)), world.write(4, 0, (0, 10)));
    assert_eq!(
        (world.places(HERE, older).pending, world.places(THERE, newer).pending),
        (vec![], vec![(2, 1)])
    );
    assert_eq!(
        world.cluster.read(home, &ReadOp::ListXattr { ino: attr.ino }),
        Ok(ReadAnswer::Xattrs(Vec::new()))
    );
    world.check();
}

#[test]
fn a_shared_blob_keeps_the_copies_that_any_of_its_files_wants() {
    let mut world = World::new();
    world.set_file(1, &[1]);
    let blob = world.write(0, 0, (0, 10));
    let source = world.ranges(0)[0].clone();
    world.change(
        1,
        Change::Blob {
            offset: 0,
            len: 10,
            source,
            fresh: false,
        },
    );
    world.set_file(0, &[]);
    world.set(HERE, &[2]);
    world.finish_scan(HERE);
    assert_eq!(Vec::from_iter(world.places(HERE, blob).wanted()), [0, 1, 2]);
    world.truncate(0, 0);
    world.set_file(1, &[]);
    assert_eq!(Vec::from_iter(world.places(HERE, blob).wanted()), [0, 2]);
}

#[test]
fn a_lost_original_is_requested_and_an_earlier_report_does_not_settle_a_loss() {
    let mut world = World::new();
    world.set(HERE, &[1]);
    let blob = world.write(0, 0, (0, 10));
    let task = world.claim(HERE, EAST, 1)[0].clone();
    [0, 1, 2].into_iter().for_each(|region| world.lose(region, blob));
    world.report((HERE, EAST, task), true);
    assert_eq!(
        world.places(HERE, blob),
        Places {
            stored: vec![],
            pending: vec![(0, 1), (1, 2)]
        }
    );
    world.settle();
    assert_eq!(
        world.places(HERE, blob),
        Places {
            stored: vec![0, 1],
            pending: vec![]
        }
    );
}

#[test]
fn the_check_finds_each_missing_row() {
    use metadata::StoreMut;
    let mut world = World::new();
    world.set(HERE, &[1]);
    world.finish_scan(HERE);
    world.write(0, 0, (0, 10));
    for kind in [0x21, 0x22, 0x23] {
        let mut stores = world.cluster.stores.clone();
        let store = stores.get_mut(&HERE).unwrap();
        let key = store.rows().find(|(key, _)| key[0] == kind).unwrap().0.to_vec();
        store.delete(&key).unwrap();
        let found = metadata::check::check(&stores).unwrap();
        assert!(
            found.iter().any(|violation| violation.what.contains("cop")),
            "{kind:#x}: {found:?}"
        );
    }
}

/// The figures are those of `docs/internals/costs.md`.
#[test]
fn a_copy_costs_some_dozen_bytes_of_state_and_log() {
    const BLOBS: usize = 256;
    let mut world = World::new();
    world.cluster.now = 1 << 60;
    let ids = (0..BLOBS as u64).map(|at| BlobId {
        origin: 0,
        writer: u64::MAX,
        sequence: 100_000 + at,
    });
    for (at, blob) in ids.enumerate() {
        let source = BlobRange::from(BlobRef::new(blob, 4 << 20, u32::MAX));
        world.change(
            0,
            Change::Blob {
                offset: (at as u64) << 22,
                len: 4 << 20,
                source,
                fresh: true,
            },
        );
    }
    let state = |world: &World| {
        world.cluster.stores[&HERE]
            .rows()
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>()
    };
    let without = state(&world);
    world.set(HERE, &[1]);
    world.finish_scan(HERE);
    let pending = state(&world) - without;
    let report = |task: &CopyTask| CopyReport {
        blob: task.blob.id,
        number: task.number,
        failure: None,
    };
    let reports: Vec<CopyReport> = world.claim(HERE, EAST, 1 << 30).iter().map(report).collect();
    assert_eq!(reports.len(), BLOBS);
    let op = FsOp::Replicate {
        home: HERE,
        direction: EAST,
        reports,
        claim: None,
    };
    world.cluster.submit(S, &op).unwrap();
    let costs = [
        pending,
        state(&world) - without,
        metadata::wire::codec::encode_op(&op).len(),
    ];
    assert_eq!(costs.map(|bytes| bytes / BLOBS), [82, 24, 16]);
}

fn uncovered(world: &World, group: GroupId) -> Vec<Uncovered> {
    let Ok(ReadAnswer::Uncovered(entries)) = world.cluster.read(group, &ReadOp::Uncovered) else {
        panic!()
    };
    entries
}

#[test]
fn group_records_what_enters_a_directory_without_its_policy() {
    for home in [HERE, THERE] {
        let mut world = World::new();
        let parent = world.cluster.mkdir_on(S, ROOT, "safe", home.0);
        world.set_inode(parent, &[1]);
        world.set_file(2, &[1]);
        world.set_file(3, &[1, 2]);

        for (number, node) in world.files.clone().into_iter().enumerate() {
            let name = name(&number.to_string());
            let op = match number % 2 {
                0 => FsOp::Link { node, parent, name },
                _ => FsOp::Rename {
                    from_parent: ROOT,
                    from_name: name.clone(),
                    source: node,
                    to_parent: parent,
                    to_name: name,
                    target: None,
                    mode: RenameMode::NoReplace,
                    ancestors: Vec::new(),
                    keep_open: false,
                },
            };
            world.cluster.submit(S, &op).unwrap();
        }
        let entries = uncovered(&world, home);
        assert_eq!(
            Vec::from_iter(entries.iter().map(|entry| entry.node.ino)),
            [world.files[0].ino, world.files[1].ino]
        );
        world.cluster.check();

        world
            .cluster
            .submit(
                S,
                &FsOp::Policy {
                    home,
                    change: PolicyChange::Covered(entries),
                },
            )
            .unwrap();
        assert_eq!(uncovered(&world, home), []);
    }
}

#[test]
fn guest_needs_the_regions_of_its_directorys_group() {
    let mut world = World::new();
    let parent = world.cluster.mkdir_on(S, ROOT, "safe", THERE.0);
    world.set(THERE, &[1, 2]);
    world.set(HERE, &[1]);
    world.set_file(1, &[2]);
    for (node, text) in world.files.clone().into_iter().zip(["a", "b"]) {
        world
            .cluster
            .submit(
                S,
                &FsOp::Link {
                    node,
                    parent,
                    name: name(text),
                },
            )
            .unwrap();
    }
    assert_eq!(
        uncovered(&world, THERE),
        [Uncovered {
            node: world.files[0],
            parent,
            is_guest: true
        }]
    );
}

#[test]
fn pending_copy_keeps_its_age_through_a_move() {
    for queue in [Queue::New, Queue::Old] {
        let mut world = World::new();
        world.set_file(0, if queue == Queue::New { &[1] } else { &[] });
        world.write(0, 0, (0, 1000));
        world.set_file(0, &[1]);
        let since = |world: &World, group| {
            let listed = world
                .cluster
                .read(group, &ReadOp::PendingCopies { direction: EAST, queue });
            let Ok(ReadAnswer::PendingCopies(copies)) = listed else {
                panic!()
            };
            copies[0].since
        };

        let before = since(&world, HERE);
        world.move_away(0);
        assert_eq!(since(&world, THERE), before);
    }
}

#[test]
fn policy_is_not_replaced_from_an_old_view() {
    let mut world = World::new();
    world.set(HERE, &[0]);
    let mut add = |region| {
        let change = PolicyChange::Replace {
            expected: Some(vec![0]),
            regions: vec![0, region],
        };
        world.cluster.submit(S, &FsOp::Policy { home: HERE, change })
    };
    assert_eq!(
        [add(1), add(2)],
        [Ok(Done::Nothing), Err(OpError::Errno(Errno::Exists))]
    );
    assert_eq!(world.status(HERE).policy.unwrap().regions, [0, 1]);
}

#[test]
fn sample_spreads_over_a_writers_blobs_and_has_its_newest() {
    let mut world = World::new();
    for at in 0..600 {
        world.write(0, 0, (at * 1000, 1000));
    }
    for seed in [0, 5, u64::MAX] {
        let Ok(ReadAnswer::BlobSample(sample)) = world.cluster.read(HERE, &ReadOp::BlobSample { origin: 0, seed })
        else {
            panic!()
        };
        let quarters = BTreeSet::from_iter(sample.blobs.iter().map(|(blob, _)| (blob.sequence - 1) / 150));
        assert_eq!(
            (
                quarters.len(),
                sample.blobs.last().unwrap().0.sequence,
                sample.is_complete
            ),
            (4, 600, false)
        );
    }
}

#[test]
fn substitute_gets_the_copies_of_a_suspended_region_until_that_returns() {
    let mut world = World::new();

    world.set_file(0, &[0, 1]);
    let old = world.write(0, 0, (0, 1000));
    let unprotected = world.write(1, 0, (0, 1000));
    world.suspend(world.suspensions(), &[(0, Some(2))]).unwrap();
    let new = world.write(0, 1, (1000, 1000));

    let wanted = |world: &World| [old, unprotected, new].map(|blob| Vec::from_iter(world.places(HERE, blob).wanted()));
    assert_eq!(wanted(&world), [vec![0, 1, 2], vec![0], vec![1, 0, 2]]);
    world.cluster.check();
    world.suspend(world.suspensions(), &[]).unwrap();
    assert_eq!(wanted(&world), [vec![0, 1], vec![0], vec![1, 0]]);
}

#[test]
fn suspension_from_before_a_return_is_refused() {
    let mut world = World::new();
    let old_view = world.suspensions();
    world.suspend(world.suspensions(), &[(0, None)]).unwrap();
    world.suspend(world.suspensions(), &[]).unwrap();

    assert_eq!(
        world.suspend(old_view, &[(0, None)]),
        Err(OpError::Errno(Errno::Exists))
    );
    assert_eq!(world.suspensions().regions, Suspensions::default());
}

#[test]
fn suspension_gives_a_new_group_no_policy() {
    let mut world = World::new();
    world.suspend(world.suspensions(), &[(0, Some(2))]).unwrap();
    assert_eq!(world.status(HERE).policy, None);
}

fn give_new_bucket(world: &mut World, region: u16, generation: u8) {
    let change = PolicyChange::NewBucket { region, generation };
    world.cluster.submit(S, &FsOp::Policy { home: HERE, change }).unwrap();
}

fn write_in_generation(world: &mut World, origin: u16, generation: u8) -> Result<Done, OpError> {
    world.blobs += 1;
    let id = BlobId::new(origin, 5, BlobId::first_counter_in(generation) + world.blobs);
    let change = Change::Blob {
        offset: 0,
        len: 10,
        source: BlobRange::from(BlobRef::new(id, BLOB_BYTES, 1)),
        fresh: true,
    };
    world.cluster.write(S, world.files[0], vec![change])
}

#[test]
fn blob_from_before_its_regions_new_bucket_is_refused() {
    let mut world = World::new();
    give_new_bucket(&mut world, 0, 2);
    // An outdated repetition must not lower the fence.
    give_new_bucket(&mut world, 0, 1);

    assert!(matches!(write_in_generation(&mut world, 0, 1), Err(OpError::Stale(_))));
    write_in_generation(&mut world, 0, 2).unwrap();
    write_in_generation(&mut world, 1, 0).unwrap();

    // A writer that waits for a copy in region 0 has put that into the old bucket.
    let policy = InodePolicy {
        regions: vec![0, 1],
        sync: 1,
        skips_volume: false,
    };
    let node = world.files[0];
    let protection = FsOp::SetInodeData { node, policy, from: 0 };
    world.cluster.submit(S, &protection).unwrap();
    assert!(matches!(write_in_generation(&mut world, 1, 0), Err(OpError::Stale(_))));
    write_in_generation(&mut world, 1, 2).unwrap();
}

#[test]
fn copy_counts_only_if_its_report_names_the_new_bucket() {
    for (generation, counts) in [(0, false), (1, true)] {
        let mut world = World::new();
        world.set(HERE, &[EAST.target]);
        let blob = world.write(0, EAST.origin, (0, 10));
        give_new_bucket(&mut world, EAST.target, 1);

        let report = CopyReport {
            blob,
            number: world.claim(HERE, EAST, 1)[0].number,
            failure: None,
        };
        let op = FsOp::Replicate {
            home: HERE,
            direction: EAST,
            reports: vec![report.in_bucket_generation(generation)],
            claim: None,
        };
        world.cluster.submit(S, &op).unwrap();
        assert_eq!(world.places(HERE, blob).stored.contains(&EAST.target), counts);
    }
}

#[test]
fn file_that_leaves_the_volume_out_gets_none_of_its_copies() {
    let mut world = World::new();
    world.set(HERE, &[1]);
    let old = world.write(0, 0, (0, 100));
    world.set_file_only(0, &[2]);
    let new = world.write(0, 0, (100, 100));
    let beside = world.write(1, 0, (0, 100));
    world.settle();
    assert_eq!([world.wanted(old), world.wanted(new)], [[0, 2].into(), [0, 2].into()]);
    assert_eq!(world.wanted(beside), [0, 1].into());

    world.set_file(0, &[]);
    assert_eq!(world.wanted(old), [0, 1].into());
}

#[test]
fn shared_blob_follows_the_volume_while_one_of_its_files_does() {
    let mut world = World::new();
    world.set_file_only(0, &[]);
    let blob = world.write(0, 0, (0, 100));
    let source = world.ranges(0).pop().unwrap();
    let shared = Change::Blob {
        offset: 0,
        len: 10,
        source,
        fresh: false,
    };
    world.change(1, shared);

    world.set(HERE, &[1]);
    world.settle();
    assert_eq!(world.wanted(blob), [0, 1].into());
}

#[test]
fn pinned_copies_outlast_the_policy_of_their_group() {
    let mut world = World::new();
    world.set(HERE, &[1]);
    let blobs = Vec::from_iter((0..10).map(|number| world.write(0, 0, (number * 100, 100))));
    world.settle();
    world.set_file_only(0, &[1]);

    let pin = |expected: &[u16], from| FsOp::Policy {
        home: HERE,
        change: PolicyChange::Pin {
            expected: expected.to_vec(),
            skips_volume: true,
            from,
        },
    };
    assert_eq!(
        world.cluster.submit(S, &pin(&[2], None)),
        Err(OpError::Errno(Errno::Exists))
    );
    let mut from = None;
    let mut pages = 1;
    while let Done::NextBlob(next @ Some(_)) = world.cluster.submit(S, &pin(&[1], from)).unwrap() {
        from = next;
        pages += 1;
    }
    assert!(pages > 1);

    world.set(HERE, &[2]);
    world.settle();
    assert!(blobs.iter().all(|blob| world.wanted(*blob) == [0, 1].into()));
}

#[test]
fn group_reports_blobs_that_get_no_copy_for_as_long_as_it_has_them() {
    let mut world = World::new();
    let is_reported = |world: &World| {
        let obligations = metadata::rows::copies::obligations(&world.cluster.stores[&HERE]);
        obligations.unwrap().has_blobs_without_copy
    };
    world.set(HERE, &[1]);
    world.set_file_only(0, &[0]);
    world.write(0, 2, (0, 100));
    assert!(!is_reported(&world));
    world.write(0, 0, (100, 100));
    assert!(is_reported(&world));

    world.set_file_only(0, &[0, 2]);
    assert!(!is_reported(&world));
    world.set_file_only(0, &[]);
    assert!(is_reported(&world));
    world.truncate(0, 0);
    world.settle();
    assert!(!is_reported(&world));
}

#[test]
fn restore_of_an_earlier_state_gives_a_file_the_volumes_copies_back() {
    let mut world = World::new();
    crate::history::switch_on(&mut world.cluster, 3600);
    world.set(HERE, &[1]);
    let blob = world.write(0, 0, (0, 100));
    world.finish_scan(HERE);
    let before = world.cluster.moment;
    crate::history::beat_after(&mut world.cluster, 1);
    world.set_file_only(0, &[]);
    assert_eq!(world.wanted(blob), [0].into());

    world.cluster = crate::history::restore(&world.cluster, before);
    world.finish_scan(HERE);
    assert_eq!(world.wanted(blob), [0, 1].into());
}

#[test]
fn file_leaves_the_volume_out_only_with_all_its_names_in_directories_that_do() {
    let only = InodePolicy {
        skips_volume: true,
        ..InodePolicy::default()
    };
    let refused = Err(OpError::Errno(Errno::Busy));
    for moves_away in [false, true] {
        let mut world = World::new();
        for group in [HERE, THERE] {
            world.set(group, &[1]);
        }
        let blob = world.write(0, 0, (0, 100));
        if moves_away {
            world.move_away(0);
        }
        let file = world.files[0];
        let is_copied = |world: &World| world.places(file.home, blob).wanted().any(|region| region == 1);

        world.set_policy(file, &only);
        assert!(is_copied(&world), "an ordinary change cannot begin that");
        assert_eq!(world.skip_volume(file, &[(ROOT, "0")], &only), refused);

        world.skip_volume(ROOT, &[], &only).unwrap();
        assert_eq!(world.skip_volume(file, &[(ROOT, "1")], &only), refused);
        let link = FsOp::Link {
            node: file,
            parent: ROOT,
            name: name("link"),
        };
        world.cluster.submit(S, &link).unwrap();
        assert_eq!(world.skip_volume(file, &[(ROOT, "0")], &only), refused);

        world.skip_volume(file, &[(ROOT, "0"), (ROOT, "link")], &only).unwrap();
        world.set_policy(file, &only);
        assert!(!is_copied(&world));
        world.cluster.check();
    }
}
