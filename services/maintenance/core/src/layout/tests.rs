#![allow(clippy::unwrap_used)]

use super::*;

/// The voters and the learners with which a group ends when the planner comes to rest. The tens digit of a server's id
/// is its region.
fn settled(id: u16, voters: &[u32], survives: &[u16], up: &[u32], down: &[(u32, Presence)]) -> [Vec<u32>; 2] {
    let all = up.iter().map(|id| (*id, Presence::Steady)).chain(down.iter().copied());
    let server = |(id, presence)| {
        (
            ReplicaId(id),
            Server {
                region: id as u16 / 10,
                presence,
                may_host: true,
                may_vote: true,
            },
        )
    };
    let mut view = View {
        servers: all.map(server).collect(),
        following: (0..9).collect(),
        ..View::default()
    };
    let mut members = Membership::genesis(&Vec::from_iter(voters.iter().copied().map(ReplicaId)));

    for _ in 0..50 {
        let live = members.members.iter().filter(|member| up.contains(&member.replica.0));
        let replicas = live
            .map(|member| {
                (
                    member.replica,
                    Replica {
                        applied: 1,
                        version: members.version,
                    },
                )
            })
            .collect();
        view.groups.insert(
            GroupId(id),
            Group {
                members: members.clone(),
                replicas,
                survives: survives.into(),
            },
        );
        let change = match plan(&view).into_values().next() {
            Some(Step::Host(replica)) => MemberChange::AddLearner {
                replica,
                incarnation: Incarnation(1),
            },
            Some(Step::Change(change)) => change,
            Some(step) => panic!("{step:?}"),
            None => {
                return [true, false].map(|votes| {
                    members
                        .members
                        .iter()
                        .filter(|one| one.is_voter() == votes)
                        .map(|one| one.replica.0)
                        .collect()
                });
            }
        };
        members = members.changed(change).unwrap();
    }
    panic!("the planner does not come to rest");
}

#[test]
fn layout_follows_the_number_of_servers_and_regions() {
    assert_eq!(settled(1, &[11], &[], &[11, 12], &[]), [vec![11], vec![12]]);
    assert_eq!(
        settled(1, &[11], &[], &[11, 12, 13, 14, 21, 31], &[]),
        [vec![11, 12, 13], vec![21, 31]]
    );
    assert_eq!(
        settled(0, &[11], &[], &[11, 12, 13, 21, 22], &[]),
        [vec![11, 12, 13], vec![21]]
    );
    assert_eq!(
        settled(0, &[11, 12, 13], &[], &[11, 12, 13, 21, 31, 41], &[]),
        [vec![11, 21, 31], vec![41]]
    );
}

#[test]
fn only_a_lost_voter_with_a_spare_in_its_region_is_replaced() {
    let voters = |up: &[u32], presence| settled(1, &[11, 12, 13], &[], up, &[(11, presence)])[0].clone();
    assert_eq!(voters(&[12, 13, 14], Presence::Lost), [12, 13, 14]);
    assert_eq!(voters(&[12, 13, 14], Presence::Silent), [11, 12, 13]);
    assert_eq!(voters(&[12, 13, 21], Presence::Removed), [11, 12, 13]);
}

#[test]
fn surviving_group_keeps_its_leading_region_and_waits_while_half_of_it_is_silent() {
    let voters = |up: &[u32], presence| settled(1, &[11, 21, 31], &[1, 2, 3], up, &[(11, presence)])[0].clone();
    assert_eq!(voters(&[12, 13, 21, 22, 31], Presence::Lost), [12, 21, 31]);
    assert_eq!(voters(&[12, 21, 22, 31], Presence::Lost), [11, 21, 31]);
    assert_eq!(voters(&[12, 21, 22, 31], Presence::Removed), [12, 21, 31]);
}

#[test]
fn server_that_flaps_is_neither_lost_nor_steady() {
    let mut watch = Watch::default();
    let rounds = [
        (0, false),
        (1, true),
        (2, false),
        (101, false),
        (102, true),
        (111, true),
        (112, false),
        (212, false),
    ];
    let seen = rounds.map(|(now, answers)| watch.observe(ReplicaId(1), answers, now, 100));

    use Presence::{Lost, Returned, Silent, Steady};
    assert_eq!(seen, [Silent, Steady, Silent, Silent, Returned, Steady, Silent, Lost]);
}

#[test]
fn vote_of_a_region_without_servers_goes_to_another_region() {
    let voters = |old: &[u32]| settled(0, old, &[], &[11, 21, 41], &[(31, Presence::Removed)])[0].clone();
    assert_eq!(voters(&[11, 21, 31]), [11, 21, 41]);
    assert_eq!(voters(&[11, 21, 31, 41]), [11, 21, 41]);
}

/// Nine regions of one server and one group each, all numbered alike.
fn selective_view() -> View {
    let server = |region| Server {
        region,
        presence: Presence::Steady,
        may_host: true,
        may_vote: true,
    };
    let group = |region: u16| Group {
        members: Membership::genesis(&[ReplicaId(region.into())]),
        replicas: BTreeMap::new(),
        survives: Vec::new(),
    };
    View {
        servers: (1..=9)
            .map(|region: u16| (ReplicaId(region.into()), server(region)))
            .collect(),
        groups: (1..=9).map(|region| (GroupId(region), group(region))).collect(),
        selective: (1..=9).collect(),
        ..View::default()
    }
}

/// Settles the view, and returns the members of group 1.
fn members_of_first(view: &mut View) -> Vec<u32> {
    settle(view);
    view.groups[&GroupId(1)]
        .members
        .members
        .iter()
        .map(|member| member.replica.0)
        .collect()
}

#[test]
fn each_group_gets_two_learners_and_each_region_follows_two_groups() {
    let mut view = selective_view();
    assert_eq!(members_of_first(&mut view), [1, 2, 3]);
    assert!(view.servers.keys().all(|server| view.load(*server) == 3));
}

#[test]
fn learner_comes_with_steady_reads_and_goes_only_while_three_regions_remain() {
    let mut view = selective_view();
    settle(&mut view);
    view.demand.insert((GroupId(1), 7), Demand::Steady);
    assert_eq!(members_of_first(&mut view), [1, 2, 3, 7]);

    view.demand.insert((GroupId(1), 7), Demand::Idle);
    view.servers.get_mut(&ReplicaId(2)).unwrap().presence = Presence::Silent;
    assert_eq!(members_of_first(&mut view), [1, 2, 3, 7]);

    view.servers.get_mut(&ReplicaId(2)).unwrap().presence = Presence::Steady;
    view.demand
        .extend((1..=9).map(|region| ((GroupId(1), region), Demand::Idle)));
    assert_eq!(members_of_first(&mut view), [1, 2, 3]);
}

#[test]
fn learners_in_mirrors_and_in_regions_that_were_given_up_do_not_count() {
    for presence in [Presence::Steady, Presence::Silent] {
        let mut view = selective_view();
        settle(&mut view);
        for region in [2, 3] {
            view.selective.remove(&region);
            let server = Server {
                region,
                presence,
                may_host: presence.is_up(),
                may_vote: false,
            };
            view.servers.insert(ReplicaId(region.into()), server);
        }

        view.demand
            .extend((1..=9).map(|region| ((GroupId(1), region), Demand::Idle)));
        assert_eq!(members_of_first(&mut view).len(), 5, "{presence:?}");
    }
}

#[test]
fn pinned_group_gains_learners_and_is_otherwise_left_alone() {
    let mut view = selective_view();
    let beside_the_voter = view.servers[&ReplicaId(1)];
    view.servers
        .extend([11, 21].map(|id| (ReplicaId(id), beside_the_voter)));
    view.pinned.insert(GroupId(1));
    assert_eq!(members_of_first(&mut view), [1, 2, 3]);

    for demand in [Demand::Steady, Demand::Idle] {
        view.demand.insert((GroupId(1), 7), demand);
        assert_eq!(members_of_first(&mut view), [1, 2, 3, 7]);
    }
}

#[test]
fn burst_of_reads_is_not_steady_and_a_new_replica_is_not_idle() {
    use Demand::{Idle, Occasional, Steady};
    let mut readers = Readers::new(100_000);
    for (second, reads, has_replica, expected) in [
        (0, 5000, false, Occasional),
        (30, 5, false, Occasional),
        (40, 5, false, Occasional),
        (50, 5, false, Steady),
        (500, 0, false, Occasional),
        (510, 0, true, Occasional),
        (590, 1, true, Occasional),
        (680, 0, true, Occasional),
        (690, 0, true, Idle),
    ] {
        assert_eq!(
            readers.observe(GroupId(1), 2, reads, has_replica, second * 1000),
            expected,
            "at {second} s"
        );
    }
}

#[test]
fn learners_spread_over_the_servers_that_lead_no_group() {
    let mut view = selective_view();
    for (id, server) in view.servers.clone() {
        view.servers
            .extend([10, 20].map(|offset| (ReplicaId(id.0 + offset), server)));
    }
    let global = Group {
        members: Membership::genesis(&[1, 2, 3].map(ReplicaId)),
        ..view.groups[&GroupId(1)].clone()
    };
    view.groups.insert(GroupId::GLOBAL, global);

    settle(&mut view);
    assert_eq!(
        Vec::from_iter(view.servers.keys().map(|server| view.work(*server))),
        [2 * EXPECTED_RATE; 27]
    );
}

#[test]
fn learner_goes_to_the_server_with_the_fewest_entries_to_execute() {
    // Region 2 has two servers: 2 leads one group, and 12 leads two.
    let host_after = |entries_per_second: u64| {
        let mut view = selective_view();
        view.servers.insert(ReplicaId(12), view.servers[&ReplicaId(2)]);
        view.following.insert(2);
        view.groups.retain(|id, _| id.0 <= 4);
        for id in [3, 4] {
            view.groups.get_mut(&GroupId(id)).unwrap().members = Membership::genesis(&[ReplicaId(12)]);
        }

        let mut rates = Rates::default();
        for second in (0..=3_600).step_by(5) {
            let busy = Replica {
                applied: 1_000_000 + second * entries_per_second,
                version: 0,
            };
            view.groups
                .get_mut(&GroupId(2))
                .unwrap()
                .replicas
                .insert(ReplicaId(2), busy);
            rates.complete(&mut view, second * 1000);
        }
        assert!(view.rates[&GroupId(2)].abs_diff(entries_per_second) <= 1);

        view.groups
            .get_mut(&GroupId(1))
            .unwrap()
            .replicas
            .insert(ReplicaId(1), Replica { applied: 1, version: 0 });
        plan(&view)[&GroupId(1)]
    };
    assert_eq!(host_after(0), Step::Host(ReplicaId(2)));
    assert_eq!(host_after(2_000), Step::Host(ReplicaId(12)));
}
