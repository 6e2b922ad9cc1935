#![allow(clippy::unwrap_used)]

use multicast::ids::Incarnation;

use super::*;

/// The voters and learners with which a group ends. A server's tens are its region.
fn settled(id: u16, voters: &[u32], survives: &[u16], up: &[u32], down: &[(u32, Presence)]) -> [Vec<u32>; 2] {
    let all = up.iter().map(|id| (*id, Presence::Steady)).chain(down.iter().copied());
    let server =
        |(id, presence)| (ReplicaId(id), Server { region: id as u16 / 10, presence, may_host: true, may_vote: true });
    let mut view = View { servers: all.map(server).collect(), following: (0..9).collect(), ..View::default() };
    let mut members = Membership::genesis(&Vec::from_iter(voters.iter().copied().map(ReplicaId)));

    for _ in 0..50 {
        let live = members.members.iter().filter(|member| up.contains(&member.replica.0));
        let replicas = live.map(|member| (member.replica, Replica { applied: 1, version: members.version })).collect();
        view.groups.insert(GroupId(id), Group { members: members.clone(), replicas, survives: survives.into() });
        let change = match plan(&view).into_values().next() {
            Some(Step::Host(replica)) => MemberChange::AddLearner { replica, incarnation: Incarnation(1) },
            Some(Step::Change(change)) => change,
            Some(step) => panic!("{step:?}"),
            None => {
                return [true, false].map(|votes| {
                    members.members.iter().filter(|one| one.is_voter() == votes).map(|one| one.replica.0).collect()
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
    assert_eq!(settled(1, &[11], &[], &[11, 12, 13, 14, 21, 31], &[]), [vec![11, 12, 13], vec![21, 31]]);
    assert_eq!(settled(0, &[11], &[], &[11, 12, 13, 21, 22], &[]), [vec![11, 12, 13], vec![21]]);
    assert_eq!(settled(0, &[11, 12, 13], &[], &[11, 12, 13, 21, 31, 41], &[]), [vec![11, 21, 31], vec![41]]);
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
    let rounds =
        [(0, false), (1, true), (2, false), (101, false), (102, true), (111, true), (112, false), (212, false)];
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
