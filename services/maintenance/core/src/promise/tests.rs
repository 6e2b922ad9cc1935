#![allow(clippy::unwrap_used)]

use metadata::wire::copies::{Debt, Obligations};
use metadata::wire::registry::BucketIncarnation;
use multicast::ids::ReplicaId;

use super::bucket::{Probe, health, revised};
use super::*;

const HOME: GroupId = GroupId(1);

/// A group with one running voter for each item of `regions`.
fn voting_in(regions: &[u16]) -> GroupFacts {
    let member = |(node, region): (u32, &u16)| Member {
        node: ReplicaId(node),
        region: *region,
        is_voter: true,
        is_up: true,
    };
    GroupFacts {
        members: (1..).zip(regions).map(member).collect(),
        obligations: Some(Obligations::default()),
        ..GroupFacts::default()
    }
}

/// A promise to survive any of three regions, and facts under which it is kept.
fn sound() -> (Promise, Facts) {
    let mut promise = Promise {
        survives: vec![0, 1, 2],
        groups_above: [GroupId::GLOBAL].into(),
        ..Promise::of_group(HOME, &[0, 1, 2])
    };
    promise.policy.sync = 1;
    let regions = (0..3)
        .map(|number| {
            (
                number,
                RegionFacts {
                    bucket_host: number,
                    bucket: BucketHealth::Sound,
                },
            )
        })
        .collect();
    let groups = [GroupId::GLOBAL, HOME].map(|id| (id, voting_in(&[0, 1, 2]))).into();
    (
        promise,
        Facts {
            now: TimeNs(100),
            lag_max_ns: 10,
            regions,
            groups,
            ..Facts::default()
        },
    )
}

fn home(facts: &mut Facts) -> &mut GroupFacts {
    facts.groups.get_mut(&HOME).unwrap()
}

/// Adds a pending copy to region 2 that is within the allowed lag.
fn owe(facts: &mut Facts) -> &mut Debt {
    let debts = &mut home(facts).obligations.as_mut().unwrap().debts;
    debts.push(Debt {
        target: 2,
        since: TimeNs(95),
        ..Debt::default()
    });
    &mut debts[0]
}

/// The findings after `damage` has changed the sound promise or its facts.
fn after(damage: impl FnOnce(&mut Promise, &mut Facts)) -> Vec<Finding> {
    let (mut promise, mut facts) = sound();
    damage(&mut promise, &mut facts);
    judge(&promise, &facts)
}

#[test]
fn only_new_contents_may_wait_for_their_copies() {
    assert_eq!(after(|_, facts| _ = owe(facts)), []);
    assert_eq!(
        after(|_, facts| owe(facts).since = TimeNs(89)),
        [Finding::CopiesOwed(2)]
    );
    assert_eq!(
        after(|_, facts| owe(facts).is_backfill = true),
        [Finding::CopiesOwed(2)]
    );
    assert_eq!(
        after(|promise, facts| promise.since = owe(facts).since),
        [Finding::CopiesOwed(2)]
    );
    assert_eq!(after(|_, facts| owe(facts).has_failed = true), [Finding::CopiesFail(2)]);
}

#[test]
fn synced_contents_may_not_wait_while_their_originals_are_in_doubt() {
    let (promise, mut facts) = sound();
    facts.regions.insert(
        3,
        RegionFacts {
            bucket_host: 3,
            bucket: BucketHealth::Suspect,
        },
    );
    assert_eq!(judge(&promise, &facts), []);

    owe(&mut facts);
    assert_eq!(judge(&promise, &facts), [Finding::CopiesOwed(2)]);
}

#[test]
fn original_of_an_import_is_not_awaited_from_a_suspended_region() {
    let (mut promise, mut facts) = sound();
    promise.survives.clear();
    promise.policy.regions = vec![0];
    owe(&mut facts).is_backfill = true;
    assert!(judge(&promise, &facts).contains(&Finding::CopiesOwed(2)));

    facts.suspensions.0.insert(2, None);
    assert!(!judge(&promise, &facts).contains(&Finding::CopiesOwed(2)));
}

#[test]
fn whatever_was_not_observed_is_unknown() {
    for findings in [
        after(|promise, _| promise.state = None),
        after(|_, facts| home(facts).obligations = None),
        after(|_, facts| _ = facts.groups.insert(GroupId::GLOBAL, GroupFacts::default())),
        after(|_, facts| facts.regions.get_mut(&1).unwrap().bucket = BucketHealth::Unseen),
    ] {
        assert_eq!(Verdict::of(&findings), Verdict::Unknown, "{findings:?}");
    }
}

#[test]
fn survival_needs_its_voters_its_way_and_three_buckets() {
    assert_eq!(
        after(|_, facts| *home(facts) = voting_in(&[0, 0, 1, 2])),
        [Finding::VitalRegion(HOME, 0)]
    );
    assert_eq!(
        after(|_, facts| home(facts).members[2].is_up = false),
        [Finding::VotersDown(HOME)]
    );
    assert_eq!(
        after(|_, facts| _ = facts.groups.insert(GroupId::GLOBAL, voting_in(&[1]))),
        [Finding::VitalRegion(GroupId::GLOBAL, 1)]
    );
    assert_eq!(
        after(|_, facts| facts.regions.get_mut(&2).unwrap().bucket_host = 0),
        [Finding::BucketsShared]
    );
    assert_eq!(after(|_, facts| _ = facts.regions.remove(&1)), [Finding::RegionGone(1)]);
}

#[test]
fn change_is_blamed_only_for_what_it_breaks() {
    let (mut promise, before) = sound();
    promise.survives.clear();
    let mut changed = before.clone();
    home(&mut changed).members.pop();
    assert_eq!(breach(&promise, &before, &changed), Some(Finding::NoReplica(HOME, 2)));
    assert_eq!(breach(&promise, &changed, &changed), None);
}

#[test]
fn one_missing_replica_does_not_hide_another() {
    let (mut promise, mut without_one) = sound();
    promise.survives.clear();
    *home(&mut without_one) = voting_in(&[0, 2]);
    let mut without_two = without_one.clone();
    *home(&mut without_two) = voting_in(&[0]);

    assert_eq!(
        judge(&promise, &without_two),
        [Finding::NoReplica(HOME, 1), Finding::NoReplica(HOME, 2)]
    );
    assert_eq!(
        breach(&promise, &without_one, &without_two),
        Some(Finding::NoReplica(HOME, 2))
    );
}

#[test]
fn group_above_lacks_only_as_many_replicas_as_sync_needs() {
    let findings = |sync| {
        after(|promise, facts| {
            promise.survives.clear();
            promise.policy.sync = sync;
            facts.groups.insert(GroupId::GLOBAL, voting_in(&[0]));
        })
    };
    let missing = [
        Finding::NoReplica(GroupId::GLOBAL, 1),
        Finding::NoReplica(GroupId::GLOBAL, 2),
    ];
    assert_eq!(findings(1), missing[..1]);
    assert_eq!(findings(2), missing);
}

#[test]
fn fate_follows_the_voters_that_are_left() {
    let fates = [&[0, 1, 2][..], &[0, 1], &[0, 0, 1], &[0, 0, 0]]
        .map(|voters| voting_in(voters).fate(|member| member.region == 0));
    assert_eq!(fates, [Fate::Continues, Fate::Stops, Fate::LosesNewest, Fate::Lost]);
}

#[test]
fn suspicion_of_a_bucket_outlasts_a_clean_sample() {
    let probe = |generation, stamp: &str, lacks_blobs| Probe::Stamped {
        incarnation: BucketIncarnation {
            generation,
            stamp: stamp.into(),
        },
        lacks_blobs,
    };
    let first = revised(0, None, &probe(0, "a", false)).unwrap();
    assert!(!first.needs_scrub);
    assert_eq!(health(Some(&first), Some(&Probe::Unstamped)), BucketHealth::Unstamped);

    for (generation, stamp, lacks_blobs) in [(0, "b", false), (1, "a", false), (0, "a", true)] {
        let next = revised(0, Some(&first), &probe(generation, stamp, lacks_blobs));
        assert_eq!(
            health(next.as_ref(), Some(&probe(generation, stamp, false))),
            BucketHealth::Suspect
        );
    }
}

#[test]
fn copies_need_the_names_and_the_policy_of_every_file() {
    let (_, mut facts) = sound();
    let promise = Promise::of_group(HOME, &[0, 1]);
    home(&mut facts).trailing = [2].into();
    assert_eq!(judge(&promise, &facts), []);

    home(&mut facts).trailing = [1].into();
    home(&mut facts).obligations.as_mut().unwrap().has_uncovered = true;
    assert_eq!(judge(&promise, &facts), [Finding::Applying, Finding::LogOwed(HOME, 1)]);
}

#[test]
fn force_needs_one_of_the_regions_that_have_confirmed() {
    let (mut promise, _) = sound();
    let risks = |promise: &Promise, group| [0, 1, 2].map(|silent| may_depend_on_silent(promise, group, silent));
    assert_eq!(risks(&promise, HOME), [false, true, true]);
    assert_eq!(risks(&promise, GroupId(9)), [false; 3]);
    promise.policy.sync = 2;
    assert_eq!(risks(&promise, GroupId::GLOBAL), [false, false, true]);
}

#[test]
fn suspended_region_breaks_only_the_promises_that_are_left_too_few() {
    let findings = |regions: &[u16], substitute, has_reached_group: bool| {
        after(|promise, facts| {
            promise.survives.clear();
            promise.policy.regions = regions.to_vec();
            facts.regions.remove(&0);
            facts.suspensions.0.insert(0, substitute);
            if has_reached_group {
                home(facts)
                    .obligations
                    .as_mut()
                    .unwrap()
                    .suspensions
                    .regions
                    .0
                    .insert(0, substitute);
            }
        })
    };
    assert_eq!(findings(&[0, 1, 2], None, true), []);
    assert_eq!(findings(&[0, 1], None, true), [Finding::RegionGone(0)]);
    assert_eq!(findings(&[0, 1], Some(1), true), [Finding::RegionGone(0)]);
    assert_eq!(findings(&[0, 1], Some(2), true), []);
    assert_eq!(findings(&[0, 1], Some(2), false), [Finding::Applying]);
}
