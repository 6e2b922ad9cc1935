//! Past moments against copies of the state at those moments, and the catalog's rules.

use std::collections::BTreeMap;

use metadata::check::MemHeap;
use metadata::check::reconcile::reconcile;
use metadata::execute::restore;
use metadata::rows::backup::Target;
use metadata::rows::history::AsOf;
use metadata::rows::store::{Store, StoreMut};
use metadata::wire::backup::Quiet;
use metadata::wire::history::{Bookmark, CatalogChange, HistoryStatus, Snapshot, Touched};
use metadata::wire::op::{Change, FsOp, NewNode, SetAttr};
use metadata::wire::outcome::{Done, Errno, OpError, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{BlobId, BlobRange, BlobRef, InodeId, NodeRef, TimeNs};
use multicast::ids::{GroupId, SessionId};
use multicast::levels::HISTORY_LEVEL;
use multicast::{Contributions, Level, Moment, Time};
use proptest::prelude::*;

use crate::support::driver::{Dice, KINDS, Plan, Planner, SESSIONS, SHARE, agree};
use crate::support::model::Model;
use crate::support::{Cluster, INLINE_BYTES_MAX, ROOT, create_op, name};

const S: SessionId = SessionId(SESSIONS[0]);
const SECOND: i64 = 1_000_000_000;

pub fn change(cluster: &mut Cluster, change: CatalogChange) -> Outcome {
    cluster.submit(S, &FsOp::Catalog(change))
}

pub fn status(cluster: &Cluster, group: GroupId) -> HistoryStatus {
    let Ok(ReadAnswer::History(status)) = cluster.read(group, &ReadOp::History) else {
        panic!()
    };
    *status
}

fn snapshots(cluster: &Cluster) -> Vec<Snapshot> {
    let Ok(ReadAnswer::Snapshots(all)) = cluster.read(GroupId::GLOBAL, &ReadOp::Snapshots) else {
        panic!()
    };
    all
}

fn distribute(cluster: &mut Cluster) {
    let retention = status(cluster, GroupId::GLOBAL).retention;
    for home in cluster.groups().into_iter().skip(1) {
        cluster
            .submit(
                S,
                &FsOp::Retain {
                    home,
                    retention: retention.clone(),
                },
            )
            .unwrap();
    }
}

/// A beat in all groups, so many seconds after the last one.
pub fn beat_after(cluster: &mut Cluster, seconds: i64) {
    cluster.now = (cluster.now / SECOND + seconds) * SECOND;
    cluster.moment = Moment::of_second(Time(cluster.now as u64)).max(cluster.moment.next());
    let now = TimeNs(cluster.now);
    for group in cluster.groups() {
        cluster.on(group, |namespace| namespace.beat_at(now));
    }
}

pub fn prune(cluster: &mut Cluster) {
    distribute(cluster);
    beat_after(cluster, 1);
    for group in cluster.groups() {
        while metadata::execute::namespace::needs_ticks(&cluster.stores[&group], |_| false).unwrap() {
            cluster.on(group, |namespace| namespace.tick());
        }
    }
}

fn with_history(groups: u16, window_s: u32) -> Cluster {
    let mut cluster = Cluster::new(groups);
    cluster.open_session(S);
    switch_on(&mut cluster, window_s);
    cluster
}

pub fn switch_on(cluster: &mut Cluster, seconds: u32) {
    change(cluster, CatalogChange::SetWindow { seconds }).unwrap();
    distribute(cluster);
    change(cluster, CatalogChange::Complete).unwrap();
    beat_after(cluster, 1);
}

pub fn snapshot(cluster: &mut Cluster, name: &str, lifetime_s: Option<u32>) -> Outcome {
    let moment = cluster.moment;
    cluster.moment = moment.next();
    change(
        cluster,
        CatalogChange::Snapshot {
            name: name.into(),
            moment,
            time: None,
            lifetime_s,
        },
    )
}

fn refused(errno: Errno) -> Outcome {
    Err(OpError::Errno(errno))
}

/// The answers of every group about these inodes.
fn answers(cluster: &Cluster, nodes: &[NodeRef], at: Option<Moment>) -> Vec<(ReadOp, ReadResult)> {
    let mut all = Vec::new();
    for (&NodeRef { ino, .. }, group) in nodes
        .iter()
        .flat_map(|node| cluster.groups().into_iter().map(move |g| (node, g)))
    {
        let mut ops = vec![
            ReadOp::GetAttr { ino },
            ReadOp::ReadDir {
                dir: ino,
                after: 0,
                limit: 100,
                plus: true,
            },
            ReadOp::ReadDir {
                dir: ino,
                after: 3,
                limit: 2,
                plus: false,
            },
            ReadOp::Content {
                ino,
                offset: 0,
                len: 1000,
            },
            ReadOp::Content {
                ino,
                offset: 90,
                len: 30,
            },
            ReadOp::ReadLink { ino },
            ReadOp::ListXattr { ino },
        ];
        ops.extend(["a", "b", "c"].map(|entry| ReadOp::Lookup {
            parent: ino,
            name: name(entry),
        }));
        let ask = |op: &ReadOp| cluster.read(group, &at.map_or(op.clone(), |moment| op.at(moment)));
        if let Ok(ReadAnswer::Xattrs(names)) = ask(&ReadOp::ListXattr { ino }) {
            ops.extend(names.into_iter().map(|name| ReadOp::GetXattr { ino, name }));
        }
        all.extend(ops.into_iter().map(|op| (op.clone(), ask(&op))));
    }
    all
}

/// The cluster that a restore makes, if the earliest of the groups' backups ends at `moment`.
pub fn restore(cluster: &Cluster, moment: Moment) -> Cluster {
    let states = cluster
        .stores
        .iter()
        .map(|(group, store)| (*group, (store, moment)))
        .collect();
    let (target, mut restored) = (Target::choose(&states).unwrap().unwrap(), cluster.clone());
    for (group, store) in &mut restored.stores {
        restore::rewind(store, *group, &target, &mut |_| {}).unwrap();
    }
    restored.moment = target.founding_moment();
    restored
}

/// Once the window has passed, each past row is what some snapshot reads for its key. Contents and xattrs also need an
/// inode with a name.
fn check_past_rows_are_seen(cluster: &Cluster) {
    const NEED_A_NAME: [u8; 2] = [0x07, 0x09];
    const PAST: u8 = 0x2c;
    for (&group, store) in &cluster.stores {
        let snapshots = status(cluster, group).retention.snapshots;
        let all = store.scan(&[PAST], &[], usize::MAX).unwrap();
        for (at, (past, _)) in all.iter().enumerate() {
            let (versions, until) = past.split_last_chunk::<8>().unwrap();
            let (head, rest) = versions[1..versions.len() - 2].split_at(9);
            let unescaped = (0..rest.len())
                .filter(|&at| at == 0 || rest[at - 1] != 0)
                .map(|at| rest[at]);
            let key: Vec<u8> = head.iter().copied().chain(unescaped).collect();
            let ended = all[..at]
                .last()
                .and_then(|(earlier, _)| earlier.strip_prefix(versions))
                .unwrap_or(&[0; 8]);
            let mut without = store.clone();
            without.delete(past).unwrap();
            let is_seen = |&moment: &Moment| {
                let reads = |store| AsOf::new(store, moment).get(&key).unwrap().is_some();
                let ino = InodeId(u64::from_be_bytes(head[1..].try_into().unwrap()));
                let attr = cluster.read(group, &ReadOp::GetAttr { ino }.at(moment));
                (ended..&until[..]).contains(&&moment.0.to_be_bytes()[..])
                    && (reads(store) || reads(&without))
                    && (!NEED_A_NAME.contains(&key[0]) || matches!(attr, Ok(ReadAnswer::Attr(attr)) if attr.nlink > 0))
            };
            assert!(snapshots.iter().any(is_seen), "no snapshot of {group} sees {past:02x?}");
        }
    }
}

/// The kept moments answer as their states did. Outside the window that leaves out the inodes that had lost their last
/// name, to which no path leads.
fn check_moments(cluster: &Cluster, states: &BTreeMap<Moment, Cluster>, nodes: &[NodeRef]) {
    let retention = status(cluster, GroupId::GLOBAL).retention;
    for (&moment, state) in states {
        if !retention.keeps(moment) {
            let gone = cluster.read(GroupId(1), &ReadOp::GetAttr { ino: ROOT.ino }.at(moment));
            assert_eq!(gone, Err(OpError::Errno(Errno::OutOfRange)));
            continue;
        }
        let is_orphan = |node: &NodeRef| {
            let read = |group| state.read(group, &ReadOp::GetAttr { ino: node.ino });
            state
                .groups()
                .into_iter()
                .any(|group| matches!(read(group), Ok(ReadAnswer::Attr(attr)) if attr.nlink == 0))
        };
        let nodes = Vec::from_iter(
            nodes
                .iter()
                .copied()
                .filter(|node| moment > retention.horizon || !is_orphan(node)),
        );
        for (then, now) in answers(state, &nodes, None)
            .iter()
            .zip(answers(cluster, &nodes, Some(moment)))
        {
            assert_eq!(then, &now, "at {moment}");
        }
    }
}

fn dice() -> impl Strategy<Value = (Dice, u8)> {
    (any::<Dice>(), 0..24_u8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_tier::scaled(48)))]

    #[test]
    fn group_of_an_earlier_moment_is_reconciled_without_losing_an_inode(
        steps in prop::collection::vec(any::<Dice>(), 60..240),
        (stalled, percent) in (0..3_u16, 20..90_usize),
    ) {
        let (mut cluster, mut model, mut planner) = (Cluster::new(3), Model::new(INLINE_BYTES_MAX as usize), Planner::new(3));
        for session in SESSIONS {
            cluster.open_session(SessionId(session));
            model.sessions.insert(session);
        }
        switch_on(&mut cluster, 1000);
        let (stall, mut early) = (steps.len() * percent / 100, cluster.clone());
        for (number, dice) in steps.into_iter().enumerate() {
            if number == stall {
                early = cluster.clone();
                beat_after(&mut cluster, 20);
            }
            if let Some(Plan { session, op, effect }) = planner.plan(&model, dice).filter(|_| dice.0 % KINDS != SHARE) {
                let outcome = cluster.submit_patiently(session, &op);
                agree(&outcome, &effect(&mut model, cluster.now), &mut planner.refs);
                planner.follow(&model, &cluster);
            }
        }
        let (stalled, mut restored) = (GroupId(stalled), cluster.clone());
        restored.stores.insert(stalled, early.stores[&stalled].clone());
        let limits = restored.stores.iter().map(|(group, store)| (*group, (store, cluster.moment))).collect();
        let mut target = Target::choose(&limits).unwrap().unwrap();
        let kept = target.keep(restored.stores.get_mut(&GroupId::GLOBAL).unwrap(), "whole", early.moment).unwrap();
        for (group, store) in &mut restored.stores {
            restore::rewind(store, *group, &target, &mut |_| {}).unwrap();
        }
        restored.moment = target.founding_moment();
        let nodes: Vec<NodeRef> = planner.refs.values().copied().collect();
        let present = |cluster: &Cluster| -> Vec<bool> {
            let has = |node: &NodeRef, group| cluster.read(group, &ReadOp::GetAttr { ino: node.ino }).is_ok();
            nodes.iter().map(|node| cluster.groups().into_iter().any(|group| has(node, group))).collect()
        };
        let before = present(&restored);
        let end = |group| if group == stalled { early.moment } else { cluster.moment };
        let ends = cluster.groups().into_iter().map(|group| (group, end(group))).collect();
        reconcile::<_, MemHeap>(&mut restored.stores, &ends, &target, TimeNs(cluster.now)).unwrap();
        restored.check();
        prop_assert_eq!(present(&restored), before);
        prop_assert_eq!(snapshots(&restored).pop().map(|snapshot| snapshot.name), kept);
        prop_assert_eq!(answers(&early, &nodes, None), answers(&restored, &nodes, Some(early.moment)));
    }

    #[test]
    fn kept_moments_stay_as_they_were_and_the_others_leave_nothing(
        steps in prop::collection::vec(dice(), 60..240),
        window_s in 0..8_u32,
        step_rows in prop::sample::select(vec![3, 2048]),
        upgrade_at in prop::sample::select(vec![0, 50, 120, usize::MAX]),
    ) {
        let (mut cluster, mut model, mut planner) = (Cluster::new(3), Model::new(INLINE_BYTES_MAX as usize), Planner::new(3));
        cluster.step_rows = step_rows;
        for session in SESSIONS {
            cluster.open_session(SessionId(session));
            model.sessions.insert(session);
        }
        let mut states = BTreeMap::new();
        for (number, (dice, event)) in steps.into_iter().enumerate() {
            cluster.level = if number < upgrade_at { HISTORY_LEVEL } else { Level::NEWEST };
            // Blobs that only history refers to can be shared, which the model does not know.
            if let Some(Plan { session, op, effect }) = planner.plan(&model, dice).filter(|_| dice.0 % KINDS != SHARE) {
                if matches!(op, FsOp::Rename { .. } | FsOp::MoveInode { .. }) {
                    cluster.drain();
                }
                let outcome = cluster.submit_patiently(session, &op);
                agree(&outcome, &effect(&mut model, cluster.now), &mut planner.refs);
                planner.follow(&model, &cluster);
            }
            match (number, event) {
                // Rows from before have no stamps.
                (20, _) => switch_on(&mut cluster, window_s),
                (..20, _) | (_, 7..) => {}
                (_, 0..=3) => {
                    states.insert(cluster.moment, cluster.clone());
                    beat_after(&mut cluster, 1);
                }
                (_, 4) => {
                    states.insert(cluster.moment, cluster.clone());
                    snapshot(&mut cluster, &format!("s{number}"), (dice.1 % 3 == 0).then_some(5)).unwrap();
                }
                (_, 5 | 6) => prune(&mut cluster),
            }
        }
        distribute(&mut cluster);
        cluster.check();
        let nodes: Vec<NodeRef> = planner.refs.values().copied().collect();
        let retention = status(&cluster, GroupId::GLOBAL).retention;
        check_moments(&cluster, &states, &nodes);
        // This runs without ticks, so deletes and moves of any stage are among the states.
        for (&moment, state) in states.iter().filter(|(moment, _)| **moment > retention.horizon).step_by(3) {
            let mut restored = restore(&cluster, moment);
            restored.check();
            let is_named = |node: &NodeRef| {
                let read = |group| state.read(group, &ReadOp::GetAttr { ino: node.ino });
                state.groups().into_iter().any(|group| matches!(read(group), Ok(ReadAnswer::Attr(attr)) if attr.nlink > 0))
            };
            let mut drained = state.clone();
            drained.drain();
            let named: Vec<NodeRef> = nodes.iter().copied().filter(is_named).collect();
            // A restore cannot tell the preallocated space that an unfinished truncation has left from any other, and
            // keeps it. The check above has refused data beyond a file's end.
            for (group, node) in state.groups().into_iter().flat_map(|group| named.iter().map(move |node| (group, node))) {
                if let Ok(ReadAnswer::Attr(then)) = state.read(group, &ReadOp::GetAttr { ino: node.ino })
                    && then.allocated != drained.attr(then.node()).allocated
                {
                    let set = SetAttr { size: Some(then.size), ..SetAttr::default() };
                    for each in [&mut drained, &mut restored] {
                        each.now = cluster.now;
                        each.submit(S, &FsOp::SetAttr { node: then.node(), set: set.clone() }).unwrap();
                        each.drain();
                    }
                }
            }
            prop_assert_eq!(answers(&drained, &named, None), answers(&restored, &named, None), "restored {}", moment);
            prop_assert_eq!(answers(state, &nodes, None), answers(&restored, &nodes, Some(moment)));
        }
        cluster.level = Level::NEWEST;
        (0..window_s + 10).for_each(|_| prune(&mut cluster));
        distribute(&mut cluster);
        cluster.check();
        check_moments(&cluster, &states, &nodes);
        check_past_rows_are_seen(&cluster);
        for Snapshot { name, .. } in snapshots(&cluster) {
            change(&mut cluster, CatalogChange::DropSnapshot { name }).unwrap();
        }
        change(&mut cluster, CatalogChange::SwitchOff).unwrap();
        // A pass may have been under way.
        prune(&mut cluster);
        prune(&mut cluster);
        cluster.check();
        for store in cluster.stores.values() {
            prop_assert!(!metadata::rows::history::needs_beats(store).unwrap());
            prop_assert!(store.rows().all(|(key, _)| !(0x31..=0x33).contains(&key[0])), "the index is left");
            prop_assert!(store.rows().all(|(key, _)| key[0] != 0x36), "counts of past references are left");
        }
    }
}

#[test]
fn calendar_goes_after_history_is_switched_off() {
    let mut cluster = with_history(1, 1000);
    let beats = |cluster: &Cluster| {
        cluster.stores[&GroupId::GLOBAL]
            .rows()
            .filter(|(key, _)| key[0] == 0x2b)
            .count()
    };
    (0..20).for_each(|_| beat_after(&mut cluster, 1));
    change(&mut cluster, CatalogChange::SwitchOff).unwrap();
    for (level, is_left) in [(Level(5), true), (Level::NEWEST, false)] {
        cluster.level = level;
        (0..30).for_each(|_| beat_after(&mut cluster, 1));
        assert_eq!(beats(&cluster) > 0, is_left, "at level {level}");
    }
    cluster.check();
}

#[test]
fn listing_of_a_moment_skips_many_later_versions_and_names() {
    let mut cluster = with_history(1, 1_000_000);
    let dir = cluster.mkdir(S, ROOT, "d");
    let files: Vec<NodeRef> = (0..200)
        .map(|number| cluster.mkfile(S, dir, &format!("f{number}")))
        .collect();
    let (moment, list) = (
        cluster.moment,
        ReadOp::ReadDir {
            dir: dir.ino,
            after: 0,
            limit: 150,
            plus: true,
        },
    );
    let before = cluster.read(GroupId::GLOBAL, &list);
    for (number, target) in files.into_iter().enumerate().filter(|(number, _)| number % 3 > 0) {
        beat_after(&mut cluster, 1);
        let name = name(&format!("f{number}"));
        cluster
            .submit(
                S,
                &FsOp::Unlink {
                    parent: dir,
                    name,
                    target,
                    keep_open: false,
                },
            )
            .unwrap();
        cluster.mkfile(S, dir, &format!("f{number}"));
    }
    assert_eq!(cluster.read(GroupId::GLOBAL, &list.at(moment)), before);
}

/// The creation is decided at one moment and finishes after local ones of later moments.
#[test]
fn command_that_finishes_late_is_whole_in_all_moments_from_its_own() {
    let mut cluster = with_history(2, 100);
    let (far, empty) = (GroupId(1), cluster.moment);
    beat_after(&mut cluster, 1);
    let command = cluster.command(
        S,
        &create_op(ROOT, "far", NewNode::Directory { placement: Some(far) }, far),
    );
    let contribute = |group| (group, cluster.on(group, |namespace| namespace.contribute(&command)));
    let contributions: Contributions = [GroupId::GLOBAL, far].into_iter().map(contribute).collect();
    let (mut moments, time) = (vec![cluster.moment], TimeNs(cluster.now));
    for local in ["a", "b"] {
        beat_after(&mut cluster, 1);
        cluster.mkfile(S, ROOT, local);
        moments.push(cluster.moment);
    }
    for group in cluster.groups() {
        cluster.on(group, |namespace| {
            namespace.set_moment(moments[0]);
            namespace.execute(time, &command, &contributions)
        });
    }
    cluster.check();
    let seen = |moment| {
        let list = ReadOp::ReadDir {
            dir: ROOT.ino,
            after: 0,
            limit: 9,
            plus: false,
        }
        .at(moment);
        let Ok(ReadAnswer::Entries { entries, .. }) = cluster.read(ROOT.home, &list) else {
            panic!()
        };
        let Ok(ReadAnswer::Attr(root)) = cluster.read(ROOT.home, &ReadOp::GetAttr { ino: ROOT.ino }.at(moment)) else {
            panic!()
        };
        assert!(
            entries.iter().all(|entry| entry.cookie <= root.last_cookie()),
            "a listing would end early"
        );
        (entries.len(), root.size, root.nlink)
    };
    assert_eq!(
        [empty, moments[0], moments[1], moments[2]].map(seen),
        [(0, 0, 2), (1, 1, 3), (2, 2, 3), (3, 3, 3)]
    );
}

fn with_blob_in_a_snapshot_only() -> (Cluster, BlobId) {
    with_past_blob_kept_in(&[])
}

#[test]
fn substitute_gets_the_blobs_that_only_a_snapshot_has() {
    for lost in [0, 1] {
        let (mut cluster, blob) = with_past_blob_kept_in(&[0, 1]);
        cluster.suspend(S, ROOT.home, lost, 2);
        (0..3).for_each(|_| prune(&mut cluster));
        cluster.check();

        let Ok(ReadAnswer::Places(places)) = cluster.read(ROOT.home, &ReadOp::Places { blobs: vec![blob] }) else {
            panic!()
        };
        assert_eq!(Vec::from_iter(places[0].as_ref().unwrap().wanted()), [0, 1, 2]);
    }
}

fn with_past_blob_kept_in(regions: &[u16]) -> (Cluster, BlobId) {
    let mut cluster = with_history(1, 0);
    let (file, blob) = (
        cluster.mkfile(S, ROOT, "f"),
        BlobId {
            origin: 0,
            writer: 1,
            sequence: 1,
        },
    );
    let source = BlobRange::from(BlobRef::new(blob, 200, 0));
    let policy = metadata::wire::copies::InodePolicy {
        regions: regions.into(),
        sync: 0,
        skips_volume: false,
    };
    cluster
        .submit(
            S,
            &FsOp::SetInodeData {
                node: file,
                policy,
                from: 0,
            },
        )
        .unwrap();
    cluster
        .write(
            S,
            file,
            vec![Change::Blob {
                offset: 0,
                len: 200,
                source,
                fresh: true,
            }],
        )
        .unwrap();
    snapshot(&mut cluster, "v1", None).unwrap();
    cluster
        .submit(
            S,
            &FsOp::Unlink {
                parent: ROOT,
                name: name("f"),
                target: file,
                keep_open: false,
            },
        )
        .unwrap();
    (cluster, blob)
}

#[test]
fn blob_of_a_removed_file_is_kept_and_copied_until_its_snapshot_goes() {
    let (mut cluster, blob) = with_blob_in_a_snapshot_only();
    cluster
        .submit(
            S,
            &FsOp::SetData {
                home: ROOT.home,
                regions: vec![1],
            },
        )
        .unwrap();
    let garbage = |cluster: &mut Cluster| {
        (0..3).for_each(|_| prune(cluster));
        cluster.check();
        cluster.read(ROOT.home, &ReadOp::Garbage { limit: 9 })
    };
    assert_eq!(garbage(&mut cluster), Ok(ReadAnswer::Garbage(Vec::new())));
    assert_eq!(status(&cluster, ROOT.home).recorder.content_bytes, 200);
    let Ok(ReadAnswer::Places(places)) = cluster.read(ROOT.home, &ReadOp::Places { blobs: vec![blob] }) else {
        panic!()
    };
    assert_eq!(places[0].as_ref().unwrap().wanted().collect::<Vec<_>>(), [0, 1]);
    change(&mut cluster, CatalogChange::DropSnapshot { name: "v1".into() }).unwrap();
    assert_eq!(garbage(&mut cluster), Ok(ReadAnswer::Garbage(vec![blob])));
    assert_eq!(status(&cluster, ROOT.home).recorder.rows, 0);
}

#[test]
fn check_accepts_a_policy_that_has_not_reached_the_past_yet() {
    let (mut cluster, _) = with_blob_in_a_snapshot_only();
    prune(&mut cluster);

    cluster.step_rows = 1;
    cluster
        .submit(
            S,
            &FsOp::SetData {
                home: ROOT.home,
                regions: vec![1],
            },
        )
        .unwrap();
    let mut ticks = 0;
    while status(&cluster, ROOT.home).recorder.applies_policy {
        cluster.on(ROOT.home, |namespace| namespace.tick());
        cluster.check();
        ticks += 1;
    }
    assert!(ticks > 2, "the pass must outlast the scan of the files");
}

#[test]
fn catalog_refuses_what_it_cannot_keep() {
    let mut cluster = Cluster::new(1);
    assert_eq!(snapshot(&mut cluster, "early", None), refused(Errno::StaleHandle));
    switch_on(&mut cluster, 2);
    let old = cluster.moment;
    assert_eq!(snapshot(&mut cluster, "v1", None), Ok(Done::Nothing));
    assert_eq!(snapshot(&mut cluster, "v1", None), refused(Errno::Exists));
    for odd in ["", ".", "@1", "a/b", "a b", "a,b", "a\n", &"x".repeat(129)] {
        assert_eq!(snapshot(&mut cluster, odd, None), refused(Errno::Invalid), "{odd:?}");
    }
    (0..4).for_each(|_| beat_after(&mut cluster, 1));
    for (moment, errno) in [(old, Errno::StaleHandle), (cluster.moment, Errno::OutOfRange)] {
        let named = CatalogChange::Snapshot {
            name: "v2".into(),
            moment,
            time: None,
            lifetime_s: None,
        };
        assert_eq!(change(&mut cluster, named), refused(errno));
    }
    assert_eq!(
        change(&mut cluster, CatalogChange::DropSnapshot { name: "v2".into() }),
        refused(Errno::NotFound)
    );
    assert_eq!(change(&mut cluster, CatalogChange::SwitchOff), refused(Errno::Busy));
    let nested = ReadOp::GetAttr { ino: ROOT.ino }.at(old).at(old);
    assert_eq!(cluster.read(ROOT.home, &nested), Err(OpError::Errno(Errno::Malformed)));
}

#[test]
fn time_names_the_state_before_that_second_within_the_window() {
    let mut cluster = with_history(1, 10);
    (0..19).for_each(|_| beat_after(&mut cluster, 1));
    // The group was down from second 20 to 25.
    beat_after(&mut cluster, 5);
    let resolve = |second| cluster.read(ROOT.home, &ReadOp::Resolve(Bookmark::Second(second)));
    for second in [12, 20, 23, 25] {
        let before = Moment::of_second(Time(u64::from(second) * SECOND as u64)).previous();
        assert_eq!(resolve(second), Ok(ReadAnswer::Moment(before)), "{second}");
    }
    assert_eq!(resolve(26), Err(OpError::Errno(Errno::OutOfRange)));
    assert_eq!(resolve(9), Err(OpError::Errno(Errno::StaleHandle)));
}

#[test]
fn clock_that_jumps_a_month_ahead_and_back_expires_nothing() {
    let mut cluster = with_history(1, 60);
    change(&mut cluster, CatalogChange::SetSchedule([1, 0, 0])).unwrap();
    beat_after(&mut cluster, 1);
    let moment = cluster.moment;
    snapshot(&mut cluster, "brief", Some(30)).unwrap();
    let before = snapshots(&cluster);
    for seconds in [30 * 86_400, 1, 1, -30 * 86_400, 1] {
        beat_after(&mut cluster, seconds);
    }
    assert_eq!((snapshots(&cluster), before.len()), (before, 2));
    assert!(status(&cluster, ROOT.home).retention.horizon < moment);
    (0..26).for_each(|_| beat_after(&mut cluster, 1));
    assert_eq!(snapshots(&cluster).len(), 1);
}

#[test]
fn schedule_keeps_the_newest_of_each_period() {
    let mut cluster = with_history(1, 5);
    change(&mut cluster, CatalogChange::SetSchedule([2, 1, 0])).unwrap();
    (0..3 * 3600).for_each(|_| beat_after(&mut cluster, 1));
    let names: Vec<String> = snapshots(&cluster).into_iter().map(|snapshot| snapshot.name).collect();
    assert_eq!(
        names,
        [
            "daily-1970-01-01T00:00Z",
            "hourly-1970-01-01T02:00Z",
            "hourly-1970-01-01T03:00Z"
        ]
    );
}

#[test]
fn backup_holds_the_window_and_deleted_snapshots_until_all_groups_have_passed_them() {
    let mut cluster = with_history(2, 2);
    let (file, blob) = (
        cluster.mkfile(S, ROOT, "f"),
        BlobId {
            origin: 0,
            writer: 1,
            sequence: 1,
        },
    );
    let source = BlobRange::from(BlobRef::new(blob, 200, 0));
    cluster
        .write(
            S,
            file,
            vec![Change::Blob {
                offset: 0,
                len: 200,
                source,
                fresh: true,
            }],
        )
        .unwrap();
    snapshot(&mut cluster, "v1", None).unwrap();
    cluster
        .submit(
            S,
            &FsOp::Unlink {
                parent: ROOT,
                name: name("f"),
                target: file,
                keep_open: false,
            },
        )
        .unwrap();
    (0..6).for_each(|_| prune(&mut cluster));
    change(&mut cluster, CatalogChange::SetBackup(true)).unwrap();
    let report = |cluster: &mut Cluster, group| {
        let (moment, groups) = (cluster.moment.previous(), cluster.groups());
        change(
            cluster,
            CatalogChange::BackedUp {
                group: GroupId(group),
                moment,
                groups,
            },
        )
        .unwrap();
        (0..6).for_each(|_| prune(cluster));
        (
            moment,
            cluster.read(ROOT.home, &ReadOp::Garbage { limit: 9 }) == Ok(ReadAnswer::Garbage(vec![blob])),
        )
    };
    let (point, _) = report(&mut cluster, 1);
    change(&mut cluster, CatalogChange::DropSnapshot { name: "v1".into() }).unwrap();
    beat_after(&mut cluster, 1);
    assert!(
        !report(&mut cluster, 0).1,
        "the other group's backup ends before the deletion"
    );
    let horizon = status(&cluster, ROOT.home).retention.horizon;
    assert_eq!(point.second() - horizon.second(), 3, "the window ends at the backup");
    restore(&cluster, point).check();
    assert_eq!(change(&mut cluster, CatalogChange::SwitchOff), refused(Errno::Busy));
    assert!(report(&mut cluster, 1).1);
    let states = cluster
        .stores
        .iter()
        .map(|(group, store)| (*group, (store, point)))
        .collect();
    assert_eq!(Target::choose(&states), Ok(None));
}

#[test]
fn backup_of_idle_groups_stays_young_until_one_has_a_change_that_it_lacks() {
    let mut cluster = with_history(2, 2);
    change(&mut cluster, CatalogChange::SetBackup(true)).unwrap();
    beat_after(&mut cluster, 1);
    let (point, groups) = (cluster.moment.previous(), cluster.groups());
    for &group in &groups {
        change(
            &mut cluster,
            CatalogChange::BackedUp {
                group,
                moment: point,
                groups: groups.clone(),
            },
        )
        .unwrap();
    }
    let mut report = |changes: &[Moment]| {
        (0..3).for_each(|_| beat_after(&mut cluster, 1));
        for (&group, &since) in groups.iter().zip(changes) {
            let span = Quiet {
                since,
                until: cluster.moment.previous(),
            };
            change(
                &mut cluster,
                CatalogChange::Quiet {
                    group,
                    span,
                    groups: groups.clone(),
                },
            )
            .unwrap();
        }
        let backup = metadata::rows::backup::status(&cluster.stores[&ROOT.home])
            .unwrap()
            .unwrap();
        assert_eq!(backup.point, point, "the window ends at what the buckets have");
        backup.time.unwrap()
    };
    let first = report(&[]);
    assert_eq!(report(&[point]), first, "nothing is known of the other group");
    let later = report(&[point, point]);
    assert!(later > first);
    report(&[point, point.next()]);
    assert_eq!(report(&[point, point.next()]), report(&[point, point]));
}

#[test]
fn names_from_before_history_are_indexed_and_changes_outside_the_window_are_scanned_for() {
    let mut cluster = Cluster::new(1);
    cluster.step_rows = 3;
    cluster.open_session(S);
    let files: Vec<NodeRef> = (0..10)
        .map(|number| cluster.mkfile(S, ROOT, &format!("f{number}")))
        .collect();
    switch_on(&mut cluster, 5);
    let before = cluster.moment;
    snapshot(&mut cluster, "v1", None).unwrap();
    let names =
        |cluster: &Cluster, file: NodeRef, moment| cluster.read(ROOT.home, &ReadOp::Names { ino: file.ino, moment });
    assert_eq!(names(&cluster, files[0], before), Err(OpError::Errno(Errno::Busy)));
    // The index has passed the first name, and never sees the last one alive.
    cluster.on(ROOT.home, |namespace| namespace.tick());
    for (target, entry) in [(files[0], "f0"), (files[9], "f9")] {
        cluster
            .submit(
                S,
                &FsOp::Unlink {
                    parent: ROOT,
                    name: name(entry),
                    target,
                    keep_open: false,
                },
            )
            .unwrap();
    }
    cluster.mkfile(S, ROOT, "new");
    let after = cluster.moment;
    snapshot(&mut cluster, "v2", None).unwrap();
    for has_left_window in [false, true] {
        (0..if has_left_window { 9 } else { 1 }).for_each(|_| prune(&mut cluster));
        for (number, file) in files.iter().enumerate() {
            assert_eq!(
                names(&cluster, *file, before),
                Ok(ReadAnswer::Names(vec![(ROOT.ino, name(&format!("f{number}")))]))
            );
        }
        assert_eq!(names(&cluster, files[9], after), Ok(ReadAnswer::Names(Vec::new())));
        let (mut touched, mut next, mut pages) = (Vec::new(), Some(Default::default()), 0);
        while let Some(position) = next {
            let op = ReadOp::Touched {
                from: before,
                to: after,
                position,
            };
            let Ok(ReadAnswer::Touched(page)) = cluster.read(ROOT.home, &op) else {
                panic!()
            };
            touched.extend(
                page.items
                    .into_iter()
                    .map(|(_, item)| item)
                    .filter(|item| !matches!(item, Touched::Inode(_))),
            );
            (next, pages) = (page.next, pages + 1);
        }
        touched.sort();
        let removed = |entry| Touched::Removed(ROOT.ino, name(entry));
        assert_eq!(
            touched,
            [Touched::Added(ROOT.ino, name("new")), removed("f0"), removed("f9")]
        );
        assert_eq!(pages > 1, has_left_window);
    }
}
