//! Members that come and go, lost disks, copies of states, hand-over: each trap set up by hand.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use multicast::command::{Command, Destination, Key, Mode};
use multicast::core::SessionChange;
use multicast::ids::{CommandId, GroupId, Incarnation, ReplicaId, SessionId, VectorClock};
use multicast::{ChangeRefused, Entry, Event, ForceRefused, Level, MemberChange, MemberRole, Message, Record};

use crate::harness::sim::{Address, MS, Options, Sim};

const A: GroupId = GroupId(0);
const B: GroupId = GroupId(1);
const SESSION: SessionId = SessionId(7);

pub fn write(sequence: u64, groups: &[GroupId]) -> Arc<Command> {
    let footprint = |&group: &GroupId| Destination {
        group,
        footprint: vec![(Key(1), Mode::Write)].into(),
    };
    Arc::new(Command {
        id: CommandId {
            session: SESSION,
            sequence,
        },
        acknowledged_below: 0,
        clock: VectorClock::new(),
        destinations: groups.iter().map(footprint).collect(),
        payload: Bytes::from_static(b"payload"),
    })
}

pub fn cluster(voters: &[usize], spares: usize, adjust: impl Fn(&mut Options)) -> Sim {
    let mut options = Options {
        spares,
        ..Options::calm(voters)
    };
    adjust(&mut options);
    let mut sim = Sim::new(1, options);
    sim.settle();
    sim.open_everywhere(SESSION);
    sim
}

/// Submits at the group's primary; true if it was executed within so long.
pub fn executes(sim: &mut Sim, group: GroupId, command: &Arc<Command>, within_ms: u64) -> bool {
    let primary = sim.primary(group).unwrap();
    sim.submit(primary, command);
    sim.run_for_ms(within_ms);
    sim.replies.contains_key(&command.id)
}

pub fn replica(sim: &Sim, at: usize) -> Address {
    (A, sim.replicas(A)[at])
}

fn incarnation(sim: &Sim, address: Address) -> Incarnation {
    sim.nodes[&address].config.incarnation
}

/// Changes members at the primary, and waits until the change is committed.
fn change(sim: &mut Sim, group: GroupId, change: MemberChange) {
    let primary = sim.primary(group).unwrap();
    sim.change_members(primary, change).unwrap();
    sim.run_for_ms(2_000);
}

fn add_voter(sim: &mut Sim, address: Address) {
    let incarnation = incarnation(sim, address);
    change(
        sim,
        address.0,
        MemberChange::AddVoter {
            replica: address.1,
            incarnation,
        },
    );
    let primary = sim.primary(address.0).unwrap();
    assert!(
        sim.core(primary).membership().is_voter(address.1, incarnation),
        "the new member has caught up and votes"
    );
}

pub fn add_learner(sim: &mut Sim, address: Address) {
    let incarnation = incarnation(sim, address);
    change(
        sim,
        address.0,
        MemberChange::AddLearner {
            replica: address.1,
            incarnation,
        },
    );
}

#[test]
fn hand_over_takes_less_than_100_ms() {
    let mut sim = cluster(&[3], 0, |_| {});
    let old = sim.primary(A).unwrap();
    let target = sim.hand_over(old).unwrap();
    let late = write(1, &[A]);
    sim.submit(old, &late);
    sim.run_for_ms(1);
    assert!(
        sim.declined.contains_key(&late.id),
        "nothing is taken that would get lost"
    );
    sim.run_for_ms(99);
    assert_eq!(sim.primary(A), Some((A, target)));
    assert!(executes(&mut sim, A, &late, 20));
}

#[test]
fn hand_over_prefers_the_most_advanced() {
    let mut sim = cluster(&[3], 0, |_| {});
    let (old, second) = (sim.primary(A).unwrap(), replica(&sim, 1));
    sim.filter = Some(Box::new(move |_, to, message| {
        to == second && matches!(message, Message::Append { entries, .. } if !entries.is_empty())
    }));
    assert!(executes(&mut sim, A, &write(1, &[A]), 50));
    assert_eq!(sim.hand_over(old), Some(replica(&sim, 2).1));
    assert_eq!(sim.hand_over(second), None, "a follower cannot hand over");
}

#[test]
fn the_first_voter_that_lives_comes_to_lead() {
    let mut sim = cluster(&[3], 0, |_| {});
    let [first, second, third] = [0, 1, 2].map(|at| replica(&sim, at));
    change(&mut sim, A, MemberChange::Prefer { replica: third.1 });
    sim.run_for_ms(5_000);
    assert_eq!(sim.primary(A), Some(third));
    sim.crash(third);
    sim.run_for_ms(8_000);
    assert_eq!(sim.hand_over(first), Some(second.1));
    sim.run_for_ms(1_000);
    assert_eq!(sim.primary(A), Some(second));
    sim.run_for_ms(5_000);
    assert_eq!(sim.primary(A), Some(first));
}

#[test]
fn a_demoted_primary_hands_over_and_follows() {
    let mut sim = cluster(&[1], 1, |_| {});
    let [old, new] = [0, 1].map(|at| replica(&sim, at));
    assert!(
        sim.change_members(old, MemberChange::Demote { replica: old.1 })
            .is_err(),
        "it is the only voter"
    );
    add_voter(&mut sim, new);
    sim.change_members(old, MemberChange::Demote { replica: old.1 })
        .unwrap();
    sim.run_for_ms(200);
    assert_eq!(sim.primary(A), Some(new));
    assert!(executes(&mut sim, A, &write(1, &[A]), 500));
    assert_eq!(sim.core(old).order().applied(), sim.core(new).order().applied());
    sim.crash(old);
    assert!(executes(&mut sim, A, &write(2, &[A]), 500), "it has no vote");
}

#[test]
fn a_far_learner_gets_few_appends_under_load() {
    let mut sim = cluster(&[1], 1, |options| (options.near_us, options.steady) = (50_000, true));
    let [primary, learner] = [0, 1].map(|at| replica(&sim, at));
    add_learner(&mut sim, learner);
    let appends = Arc::new(AtomicU64::new(0));
    let counted = appends.clone();
    sim.filter = Some(Box::new(move |_, _, message| {
        let has_entries = matches!(message, Message::Append { entries, .. } if !entries.is_empty());
        counted.fetch_add(has_entries.into(), Ordering::Relaxed);
        false
    }));
    for sequence in 1..=500 {
        sim.submit(primary, &write(sequence, &[A]));
        sim.run_for_ms(2);
    }
    sim.run_for_ms(200);
    assert_eq!(sim.core(learner).order().applied(), sim.core(primary).order().applied());
    assert!(appends.load(Ordering::Relaxed) < 70, "{appends:?}");
}

/// The appends with entries that a near learner gets for so many commits, one per millisecond.
fn appends_to_near_learner(is_paced: bool, commits: u64, is_read: bool) -> u64 {
    let mut sim = cluster(&[1], 1, |options| {
        options.near_us = 100;
        options.steady = true;
        if !is_paced {
            options.pace_ms = 0;
        }
    });
    let [primary, learner] = [0, 1].map(|at| replica(&sim, at));
    add_learner(&mut sim, learner);
    sim.run_for_ms(1_000);

    let appends = Arc::new(AtomicU64::new(0));
    let counted = appends.clone();
    sim.filter = Some(Box::new(move |_, _, message| {
        let has_entries = matches!(message, Message::Append { entries, .. } if !entries.is_empty());
        counted.fetch_add(has_entries.into(), Ordering::Relaxed);
        false
    }));
    for sequence in 1..=commits {
        sim.submit(primary, &write(sequence, &[A]));
        if is_read {
            sim.force(learner, |core, now| core.handle_waiting_reader(now));
        }
        sim.run_for_ms(1);
    }

    sim.run_for_ms(20);
    assert_eq!(sim.core(learner).order().applied(), sim.core(primary).order().applied());
    appends.load(Ordering::Relaxed)
}

#[test]
fn near_learner_is_paced_after_a_burst_unless_its_readers_wait() {
    assert_eq!(
        appends_to_near_learner(true, 10, false),
        appends_to_near_learner(false, 10, false)
    );

    let unpaced = appends_to_near_learner(false, 3_000, false);
    let paced = appends_to_near_learner(true, 3_000, false);
    let read = appends_to_near_learner(true, 3_000, true);
    assert!(
        paced < 330 && unpaced > 1_000 && 100 * read > 98 * unpaced,
        "{paced} {read} {unpaced}"
    );
}

#[test]
fn primary_that_has_logged_its_demotion_reports_no_reader_to_itself() {
    let mut sim = cluster(&[3], 0, |_| {});
    let primary = sim.primary(A).unwrap();
    sim.filter = Some(Box::new(|from, to, message| {
        assert_ne!(from, to, "{message:?}");
        false
    }));

    sim.change_members(primary, MemberChange::Demote { replica: primary.1 })
        .unwrap();
    assert_eq!(sim.primary(A), Some(primary));
    sim.force(primary, |core, now| core.handle_waiting_reader(now));
    sim.run_for_ms(200);
}

#[test]
fn c19_learner_gets_committed_entries_and_never_votes() {
    let mut sim = cluster(&[3], 1, |_| {});
    let (learner, primary) = (replica(&sim, 3), sim.primary(A).unwrap());
    add_learner(&mut sim, learner);
    assert_eq!(sim.core(learner).order().applied(), sim.core(primary).order().applied());
    // The voters' acknowledgements get lost, the learner's do not.
    sim.filter = Some(Box::new(move |from, _, message| {
        from != learner && matches!(message, Message::Appended { .. })
    }));
    assert!(!executes(&mut sim, A, &write(1, &[A]), 500));
    let (last, has) = (sim.core(primary).status().last, sim.core(learner).status().last);
    assert!(has < last && has == sim.core(primary).status().committed);
    sim.filter = None;
    sim.run_for_ms(5_000);
    assert!(executes(&mut sim, A, &write(2, &[A]), 500));
    assert_eq!(
        sim.core(learner).order().applied(),
        sim.core(sim.primary(A).unwrap()).order().applied()
    );
}

#[test]
fn c5_wiped_voter_neither_votes_nor_counts() {
    let mut sim = cluster(&[3], 0, |_| {});
    let [first, second, third] = [0, 1, 2].map(|at| replica(&sim, at));
    sim.cut(first, third);
    sim.cut(second, third);
    assert!(executes(&mut sim, A, &write(1, &[A]), 100));
    // The command is on two disks. One of them is away, the other is lost: those that are left must not go on without
    // it.
    sim.crash(first);
    sim.wipe(second);
    sim.restart(second);
    sim.heal();
    sim.run_for_ms(20_000);
    assert_eq!(sim.primary(A), None);
    sim.restart(first);
    sim.run_for_ms(20_000);
    assert!(executes(&mut sim, A, &write(2, &[A]), 100));
    let members = sim.core(sim.primary(A).unwrap()).membership().clone();
    assert!(members.is_voter(second.1, incarnation(&sim, second)), "{members:?}");
    let order: Vec<u64> = sim.histories()[&A]
        .iter()
        .map(|executed| executed.id.sequence)
        .collect();
    assert_eq!(order, [1, 2]);
}

#[test]
fn wiped_voter_is_left_alone_unless_it_may_be_replaced() {
    let mut sim = cluster(&[3], 0, |options| options.auto_replace = false);
    let (primary, second) = (sim.primary(A).unwrap(), replica(&sim, 1));
    let incarnation = sim.wipe(second);
    sim.restart(second);
    sim.run_for_ms(10_000);
    assert_eq!(sim.core(primary).membership().version, 0);
    assert!(
        sim.core(primary)
            .status()
            .followers
            .iter()
            .any(|follower| follower.other_disk == Some(incarnation))
    );
    let told = sim
        .events
        .iter()
        .filter(|(_, event)| matches!(event, Event::DiskReplaced { .. }))
        .count();
    assert_eq!(told, 1);
    change(
        &mut sim,
        A,
        MemberChange::Replace {
            replica: second.1,
            incarnation,
        },
    );
    assert!(sim.core(primary).membership().is_voter(second.1, incarnation));
}

/// Ongaro's single-server changes are safe only behind an entry of the primary's own ballot: here two primaries in a
/// row have each changed another thing, and without the rule their quorums would not share a voter.
#[test]
fn membership_changes_singly_after_an_entry_of_own_ballot() {
    let mut sim = cluster(&[3], 2, |_| {});
    let (learner, other) = (replica(&sim, 3), replica(&sim, 4));
    add_learner(&mut sim, learner);
    let target = sim.hand_over(sim.primary(A).unwrap()).unwrap();
    let next = (A, target);
    sim.filter = Some(Box::new(|_, _, message| matches!(message, Message::Appended { .. })));
    sim.run_for_ms(50);
    assert!(
        sim.core(next).status().role == multicast::core::RoleName::Recovering,
        "{:?}",
        sim.core(next).status()
    );
    let promote = MemberChange::Promote { replica: learner.1 };
    assert_eq!(sim.change_members(next, promote), Err(ChangeRefused::NotReady));
    sim.filter = None;
    sim.run_for_ms(500);
    sim.change_members(next, MemberChange::Remove { replica: learner.1 })
        .unwrap();
    let incarnation = incarnation(&sim, other);
    let add = MemberChange::AddLearner {
        replica: other.1,
        incarnation,
    };
    assert_eq!(sim.change_members(next, add), Err(ChangeRefused::UnderWay));
    sim.run_for_ms(100);
    assert!(sim.change_members(next, add).is_ok());
}

/// Three replicas. The first is cut off from the others; in its log alone a change removes the last.
fn primary_with_a_change_of_its_own() -> (Sim, Address) {
    let mut sim = cluster(&[3], 0, |_| {});
    let [old, second, third] = [0, 1, 2].map(|at| replica(&sim, at));
    assert_eq!(sim.primary(A), Some(old));
    sim.cut(old, second);
    sim.cut(old, third);
    sim.change_members(old, MemberChange::Remove { replica: third.1 })
        .unwrap();
    sim.run_for_ms(5_000);
    (sim, old)
}

#[test]
fn uncommitted_change_falls_back_to_the_former_membership() {
    let (mut sim, old) = primary_with_a_change_of_its_own();
    assert_eq!(sim.core(old).membership().voters().count(), 2);
    assert!(
        executes(&mut sim, A, &write(1, &[A]), 500),
        "the other three members continue"
    );
    sim.heal();
    sim.run_for_ms(3_000);
    assert_eq!(sim.core(old).membership().version, 0);
    assert_eq!(sim.core(old).membership().voters().count(), 3);
}

#[test]
fn primary_that_removes_itself_leaves_once_that_is_committed() {
    let mut sim = cluster(&[3], 0, |_| {});
    let old = sim.primary(A).unwrap();
    sim.change_members(old, MemberChange::Remove { replica: old.1 })
        .unwrap();
    sim.run_for_ms(100);
    let new = sim.primary(A).unwrap();
    assert_ne!(new, old);
    assert_eq!(sim.core(new).order().membership().unwrap().voters().count(), 2);
    assert!(executes(&mut sim, A, &write(1, &[A]), 100));
}

#[test]
fn removed_replica_does_not_disturb_the_group() {
    let mut sim = cluster(&[3], 0, |_| {});
    let (primary, removed) = (sim.primary(A).unwrap(), replica(&sim, 2));
    change(&mut sim, A, MemberChange::Remove { replica: removed.1 });
    let promised = sim.core(primary).status().promised;
    for _ in 0..5 {
        sim.run_for_ms(3_000);
        sim.crash(removed);
        sim.restart(removed);
    }
    sim.run_for_ms(3_000);
    assert_eq!(sim.core(primary).status().promised, promised);
    assert!(sim.core(removed).status().is_expelled);
    assert_eq!(sim.core(removed).status().role, multicast::core::RoleName::Follower);
    // It may come back.
    add_voter(&mut sim, removed);
    assert!(!sim.core(removed).status().is_expelled);
}

#[test]
fn changes_that_make_no_sense_are_refused() {
    let mut sim = cluster(&[3, 1], 1, |_| {});
    let (primary, spare) = (sim.primary(A).unwrap(), replica(&sim, 3));
    let (replica, disk) = (spare.1, incarnation(&sim, spare));
    let mut refused = |address, change| sim.change_members(address, change).unwrap_err();
    let promote = MemberChange::Promote { replica };
    assert_eq!(refused(primary, promote), ChangeRefused::NotAMember(replica));
    assert_eq!(
        refused(primary, MemberChange::Remove { replica }),
        ChangeRefused::NotAMember(replica)
    );
    let again = MemberChange::AddVoter {
        replica: primary.1,
        incarnation: Incarnation::GENESIS,
    };
    assert_eq!(refused(primary, again), ChangeRefused::AlreadyThere(primary.1));
    let other = MemberChange::AddLearner {
        replica: primary.1,
        incarnation: Incarnation(9),
    };
    assert_eq!(refused(primary, other), ChangeRefused::OtherDisk(primary.1));
    assert!(matches!(refused(spare, promote), ChangeRefused::NotPrimary { .. }));
    let only = sim.primary(B).unwrap();
    assert_eq!(
        sim.change_members(only, MemberChange::Remove { replica: only.1 }),
        Err(ChangeRefused::LastVoter)
    );
    // A learner that is not there, then one that lacks what makes it a member.
    sim.crash(spare);
    sim.change_members(
        primary,
        MemberChange::AddLearner {
            replica,
            incarnation: disk,
        },
    )
    .unwrap();
    sim.run_for_ms(100);
    assert_eq!(
        sim.change_members(primary, promote),
        Err(ChangeRefused::Silent(replica))
    );
    // With one voter down, the other two are needed.
    let second = self::replica(&sim, 1);
    sim.crash(self::replica(&sim, 2));
    sim.run_for_ms(1_500);
    let remove = MemberChange::Remove { replica: second.1 };
    assert_eq!(sim.change_members(primary, remove), Err(ChangeRefused::NoQuorumLeft));
}

#[test]
fn new_primary_counts_on_no_voter_that_has_not_answered_it() {
    let mut sim = cluster(&[3], 0, |_| {});
    sim.crash(sim.primary(A).unwrap());

    let mut refusal = None;
    for _ in 0..500 {
        sim.run_for_ms(10);
        if let Some(primary) = sim.primary(A) {
            refusal = Some(
                sim.change_members(primary, MemberChange::Remove { replica: primary.1 })
                    .unwrap_err(),
            );
        }
    }
    assert_eq!(refusal, Some(ChangeRefused::NoQuorumLeft));
}

#[test]
fn c17_state_transfer_includes_unfinished_commands() {
    let mut sim = cluster(&[3, 1], 0, |options| options.log_entries_max = 5);
    let (lagging, b) = (replica(&sim, 2), sim.primary(B).unwrap());
    sim.crash(lagging);
    // Prepared in A, answered by nobody for long.
    sim.cut_groups(A, B);
    let both = write(1, &[A, B]);
    assert!(!executes(&mut sim, A, &both, 10));
    for sequence in 2..60 {
        let mut other = Command::clone(&write(sequence, &[A]));
        other.destinations[0].footprint[0].0 = Key(2);
        sim.submit(sim.primary(A).unwrap(), &Arc::new(other));
        sim.run_for_ms(50);
    }
    sim.run_for_ms(5_000);
    sim.restart(lagging);
    sim.run_for_ms(5_000);
    assert!(sim.copies >= 1, "the member needs trimmed entries");
    let primary = sim.primary(A).unwrap();
    assert_eq!(sim.core(lagging).order().applied(), sim.core(primary).order().applied());
    assert_eq!(sim.core(lagging).order().changing_locks().count(), 1);
    assert_eq!(sim.core(lagging).order().digest(), sim.core(primary).order().digest());
    // The one that has it from the copy goes on with it.
    sim.crash(primary);
    sim.crash(replica(&sim, 1));
    sim.restart(replica(&sim, 1));
    sim.heal();
    sim.run_for_ms(20_000);
    assert!(sim.histories()[&A].iter().any(|executed| executed.id == both.id));
    assert!(
        sim.nodes[&b]
            .machine
            .history
            .iter()
            .any(|executed| executed.id == both.id)
    );
}

#[test]
fn copy_that_is_of_no_use_changes_nothing() {
    let mut sim = cluster(&[3], 0, |_| {});
    let follower = replica(&sim, 1);
    let (transfer, store) = sim.nodes.get_mut(&replica(&sim, 0)).unwrap().copy().unwrap();
    assert!(
        sim.nodes
            .get_mut(&follower)
            .unwrap()
            .install(transfer.clone(), store)
            .is_none(),
        "the follower already has that state"
    );
    let mut order = multicast::OrderState::new(A);
    assert!(
        order.begin_at(transfer).is_err(),
        "the rows are of another place in the log"
    );
}

#[test]
fn other_groups_find_members_that_have_all_moved() {
    let mut sim = cluster(&[1, 3], 3, |_| {});
    let replicas = sim.replicas(B);
    for &replica in &replicas[3..] {
        add_voter(&mut sim, (B, replica));
    }
    // While A is away.
    let a = sim.primary(A).unwrap();
    for &replica in &replicas[..3] {
        let cut: Vec<Address> = sim.nodes.keys().copied().filter(|address| address.0 == B).collect();
        cut.into_iter().for_each(|address| sim.cut(a, address));
        change(&mut sim, B, MemberChange::Remove { replica });
    }
    sim.heal();
    // The first that was removed is gone for good, the others know who has come.
    sim.crash((B, replicas[0]));
    sim.run_for_ms(2_000);
    let both = write(1, &[A, B]);
    sim.submit(a, &both);
    sim.run_for_ms(10_000);
    assert!(sim.replies.contains_key(&both.id));
    let known = &sim.core(a).directory()[&B];
    assert!(
        replicas[..3].iter().all(|&replica| known.member(replica).is_none()),
        "{known:?}"
    );
    assert!(
        sim.events
            .iter()
            .any(|(at, event)| *at == a && matches!(event, Event::PeerMembers { group: B, .. }))
    );
    let second = write(2, &[A, B]);
    assert!(executes(&mut sim, B, &second, 1_000));
}

/// Of those that the other group knows one is left: it was removed while it was away, so its own log says that they are
/// the members.
#[test]
fn removed_replica_redirects_other_groups_to_successors() {
    let mut sim = cluster(&[1, 3], 3, |_| {});
    let (a, replicas) = (sim.primary(A).unwrap(), sim.replicas(B));
    for &replica in &replicas {
        sim.cut(a, (B, replica));
        sim.cut((B, replica), a);
    }
    for (&gone, &next) in replicas[..3].iter().zip(&replicas[3..]) {
        sim.crash((B, gone));
        sim.run_for_ms(8_000);
        add_voter(&mut sim, (B, next));
        change(&mut sim, B, MemberChange::Remove { replica: gone });
        if gone == replicas[0] {
            sim.restart((B, gone));
            sim.run_for_ms(8_000);
            assert!(sim.core((B, gone)).status().is_expelled);
        }
    }
    assert_eq!(sim.core(a).directory()[&B].version, 0);
    sim.heal();
    let both = write(1, &[A, B]);
    sim.submit(a, &both);
    sim.run_for_ms(20_000);
    assert!(sim.replies.contains_key(&both.id), "{}", sim.describe());
}

#[test]
fn learner_leads_after_its_group_is_lost_only_by_force() {
    let mut sim = cluster(&[3], 2, |_| {});
    let (learner, spectator) = (replica(&sim, 3), replica(&sim, 4));
    add_learner(&mut sim, learner);
    assert!(executes(&mut sim, A, &write(1, &[A]), 500));
    let named = (learner.1, incarnation(&sim, learner));
    let voters: Vec<ReplicaId> = sim.voters[&A].clone();
    assert_eq!(force(&mut sim, learner, named, &[]), Err(ForceRefused::GroupLives));
    for &voter in &voters {
        sim.crash((A, voter));
    }
    sim.run_for_ms(10_000);
    assert_eq!(sim.primary(A), None, "the replica does not become primary by itself");
    assert_eq!(
        force(&mut sim, learner, (voters[0], Incarnation::GENESIS), &[]),
        Err(ForceRefused::OtherReplica)
    );
    let stranger = (spectator.1, incarnation(&sim, spectator));
    assert_eq!(force(&mut sim, spectator, stranger, &[]), Err(ForceRefused::NotAMember));
    force(&mut sim, learner, named, &[voters[1]]).unwrap();
    sim.run_for_ms(2_000);
    assert_eq!(sim.primary(A), Some(learner));
    assert!(executes(&mut sim, A, &write(2, &[A]), 500));
    let order: Vec<u64> = sim.histories()[&A]
        .iter()
        .map(|executed| executed.id.sequence)
        .collect();
    assert_eq!(order, [1, 2]);
    // The one that may come back follows, and counts in the end; one that may not is told to stop.
    sim.restart((A, voters[1]));
    sim.run_for_ms(5_000);
    sim.restart((A, voters[2]));
    sim.run_for_ms(10_000);
    assert_eq!(sim.primary(A), Some(learner));
    let members = sim.core(learner).membership().clone();
    let roles: Vec<(ReplicaId, MemberRole)> = members
        .members
        .iter()
        .map(|member| (member.replica, member.role))
        .collect();
    assert_eq!(roles, [(learner.1, MemberRole::Voter), (voters[1], MemberRole::Voter)]);
    assert!(sim.core((A, voters[2])).status().is_expelled);
    assert!(executes(&mut sim, A, &write(3, &[A]), 500));
}

/// The survivor had less than another one that may come back: what that one has more is gone, and it must not pretend
/// to agree.
#[test]
fn forced_group_is_not_joined_by_a_log_that_contradicts_it() {
    let mut sim = cluster(&[3], 0, |options| options.log_tail_bytes = 1);
    let [first, second, third] = [0, 1, 2].map(|at| replica(&sim, at));
    sim.crash(third);
    for sequence in 1..=20 {
        assert!(executes(&mut sim, A, &write(sequence, &[A]), 50));
    }
    sim.run_for_ms(500);
    sim.crash(first);
    sim.crash(second);
    sim.restart(third);
    sim.run_for_ms(5_000);
    sim.is_forced = true;
    sim.forget_records();
    force(&mut sim, third, (third.1, Incarnation::GENESIS), &[second.1]).unwrap();
    sim.run_for_ms(2_000);
    assert!(executes(&mut sim, A, &write(100, &[A]), 500) || sim.declined.contains_key(&write(100, &[A]).id));
    sim.restart(second);
    sim.run_for_ms(10_000);
    let told = sim
        .events
        .iter()
        .filter(|(_, event)| matches!(event, Event::Contradicted { .. }))
        .count();
    assert!(told >= 1);
    let role = sim.core(third).membership().member(second.1).unwrap().role;
    assert_eq!(role, MemberRole::Joining, "a joining member does not vote");
    // With an empty disk it is welcome.
    let incarnation = sim.wipe(second);
    sim.restart(second);
    sim.run_for_ms(10_000);
    assert!(sim.core(third).membership().is_voter(second.1, incarnation));
    assert_eq!(sim.core(third).order().digest(), sim.core(second).order().digest());
}

/// It has promised the forced ballot by then, so its own vote must not count in its old one any more.
#[test]
fn primary_steps_down_when_a_forced_log_contradicts_its_own() {
    let mut sim = cluster(&[1], 1, |_| {});
    let primary = replica(&sim, 0);
    let survivor = replica(&sim, 1);
    assert!(executes(&mut sim, A, &write(1, &[A]), 500));
    sim.is_forced = true;

    let ballot = multicast::ids::Ballot {
        round: 1 << 40,
        owner: Some(survivor.1),
    };
    let index = sim.core(primary).status().committed;
    let previous = multicast::record::Position { ballot, index };
    let heartbeat = multicast::Message::Append {
        ballot,
        previous,
        entries: Vec::new(),
        committed: index,
        everywhere: index,
    };
    sim.deliver(survivor, primary, &heartbeat);
    sim.run_for_ms(10);

    assert!(
        sim.events
            .iter()
            .any(|(_, event)| matches!(event, Event::Contradicted { .. }))
    );
    assert_eq!(sim.core(primary).status().role, multicast::core::RoleName::Follower);
}

/// They are a quorum among themselves, and could take the group back with a ballot above the forced one.
#[test]
fn cut_off_voters_never_lead_after_a_forced_membership() {
    for voters in [1, 3] {
        let mut sim = cluster(&[voters], 1, |_| {});
        let learner = replica(&sim, voters);
        add_learner(&mut sim, learner);
        assert!(executes(&mut sim, A, &write(1, &[A]), 500));
        let old: Vec<Address> = (0..voters).map(|at| replica(&sim, at)).collect();
        for &voter in &old {
            sim.cut(voter, learner);
            sim.cut(learner, voter);
        }
        sim.run_for_ms(5_000);
        sim.is_forced = true;
        sim.forget_records();
        let named = (learner.1, incarnation(&sim, learner));
        force(&mut sim, learner, named, &[]).unwrap();
        sim.run_for_ms(1_000);
        sim.heal();
        sim.run_for_ms(10_000);
        let stand_by = |sim: &Sim| {
            old.iter()
                .all(|voter| sim.core(*voter).status().role == multicast::core::RoleName::Follower)
        };
        assert!(stand_by(&sim), "{}", sim.describe());
        // Otherwise they would go on answering reads from their old state.
        assert!(
            old.iter().all(|voter| sim.core(*voter).is_expelled()),
            "{}",
            sim.describe()
        );
        for &voter in &old {
            sim.crash(voter);
            sim.restart(voter);
        }
        sim.run_for_ms(10_000);
        assert!(stand_by(&sim) && sim.primary(A) == Some(learner), "{}", sim.describe());
        assert!(executes(&mut sim, A, &write(2, &[A]), 500));
    }
}

/// The survivor is a voter by their committed membership, and none by their latest.
#[test]
fn voters_hear_of_a_force_by_the_one_that_they_were_demoting() {
    let mut sim = cluster(&[3], 0, |_| {});
    let [first, second, survivor] = [0, 1, 2].map(|at| replica(&sim, at));
    sim.filter = Some(Box::new(|_, _, message| matches!(message, Message::Appended { .. })));
    sim.change_members(sim.primary(A).unwrap(), MemberChange::Demote { replica: survivor.1 })
        .unwrap();
    sim.run_for_ms(200);
    sim.crash(first);
    force_learner(&mut sim, second, survivor);
    sim.run_for_ms(1_000);
    [first, second].into_iter().for_each(|voter| sim.restart(voter));
    sim.run_for_ms(20_000);
    assert!(
        sim.core(first).is_expelled() && sim.core(second).is_expelled(),
        "{}",
        sim.describe()
    );
}

/// The learner gets only the `Prepare`, or also the `Commit`, of a command that both groups then finish and forget.
#[test]
fn forced_group_unlocks_a_command_forgotten_elsewhere() {
    for entries in 1..=2 {
        let mut sim = cluster(&[1, 1], 1, |_| {});
        let (voter, learner) = (replica(&sim, 0), replica(&sim, 1));
        add_learner(&mut sim, learner);
        let until = sim.core(learner).status().last.0 + entries;
        // The facts for the next entry are then a round trip away, so the cut keeps them out.
        let coordinator = if entries == 1 { voter } else { sim.primary(B).unwrap() };
        sim.submit(coordinator, &write(1, &[A, B]));
        while sim.core(voter).status().last.0 < until {
            sim.step();
        }
        sim.cut_groups(A, B);
        sim.run_for_ms(300);
        assert_eq!(sim.core(learner).status().last.0, until);
        sim.heal();
        sim.cut(voter, learner);
        sim.run_for_ms(10_000);
        assert!(
            sim.core(sim.primary(B).unwrap()).unfinished().is_empty(),
            "{}",
            sim.describe()
        );
        sim.crash(voter);
        sim.is_forced = true;
        sim.forget_records();
        let named = (learner.1, incarnation(&sim, learner));
        force(&mut sim, learner, named, &[]).unwrap();
        sim.run_for_ms(20_000);
        assert!(
            executes(&mut sim, A, &write(2, &[A]), 500),
            "{entries} entries: {}",
            sim.describe()
        );
    }
}

#[test]
fn command_is_unlocked_when_a_forced_group_has_lost_its_prepare() {
    let mut sim = cluster(&[1, 1], 1, |_| {});
    let (voter, learner, other) = (replica(&sim, 0), replica(&sim, 1), sim.primary(B).unwrap());
    add_learner(&mut sim, learner);
    sim.cut(voter, learner);
    let (before, command) = (sim.core(voter).order().applied(), write(1, &[A, B]));
    sim.submit(other, &command);
    // The voter sends its timestamp when it applies the `Prepare`, and stops before it has a contribution.
    while sim.core(voter).order().applied() == before {
        sim.step();
    }
    sim.crash(voter);
    sim.run_for_ms(5_000);
    assert_eq!(
        sim.core(other).unfinished()[0].waits_for,
        [multicast::core::Wait::Contribution(A)]
    );
    sim.is_forced = true;
    sim.forget_records();
    let named = (learner.1, incarnation(&sim, learner));
    force(&mut sim, learner, named, &[]).unwrap();
    sim.run_for_ms(20_000);
    assert!(executes(&mut sim, B, &write(2, &[B]), 500), "{}", sim.describe());
}

/// B has committed by the lost timestamp. C never got that, aborts at the forced group's refusal, and forgets.
#[test]
fn command_is_unlocked_when_a_third_group_has_aborted_it_after_a_force() {
    const C: GroupId = GroupId(2);
    let mut sim = cluster(&[1, 1, 1], 1, |_| {});
    let (voter, learner) = (replica(&sim, 0), replica(&sim, 1));
    let [committing, aborting] = [B, C].map(|group| sim.primary(group).unwrap());
    add_learner(&mut sim, learner);
    sim.cut(voter, learner);
    sim.cut_groups(A, C);
    sim.submit(committing, &write(1, &[A, B, C]));
    sim.run_for_ms(2_000);
    assert_eq!(
        sim.core(committing).unfinished()[0].waits_for,
        [A, C].map(multicast::core::Wait::Contribution)
    );
    sim.cut_groups(A, B);
    sim.cut_groups(B, C);
    force_learner(&mut sim, voter, learner);
    sim.run_for_ms(500);
    sim.change_session(learner, SessionChange::Close(SESSION));
    sim.run_for_ms(500);
    sim.heal();
    sim.cut_groups(A, B);
    sim.cut_groups(B, C);
    sim.force(learner, |core, time| core.handle_housekeeping(time));
    sim.run_for_ms(20_000);
    sim.change_session(aborting, SessionChange::Close(SESSION));
    sim.run_for_ms(500);
    sim.crash(aborting);
    sim.restart(aborting);
    sim.run_for_ms(5_000);
    assert!(sim.core(aborting).unfinished().is_empty(), "{}", sim.describe());
    sim.heal();
    sim.force(learner, |core, time| core.handle_housekeeping(time));
    sim.run_for_ms(30_000);
    assert!(sim.core(committing).unfinished().is_empty(), "{}", sim.describe());
}

/// B has committed the first command by the lost timestamp. The forced group orders it after the second.
#[test]
fn second_prepare_after_a_force_causes_no_deadlock() {
    let mut sim = cluster(&[1, 1], 1, |_| {});
    let (voter, learner, other) = (replica(&sim, 0), replica(&sim, 1), sim.primary(B).unwrap());
    add_learner(&mut sim, learner);
    sim.cut(voter, learner);
    let (before, first, second) = (sim.core(voter).order().applied(), write(1, &[A, B]), write(2, &[A, B]));
    sim.submit(other, &first);
    while sim.core(voter).order().applied() == before {
        sim.step();
    }
    sim.crash(voter);
    sim.run_for_ms(300);
    sim.submit(other, &second);
    sim.cut_groups(A, B);
    force_learner(&mut sim, voter, learner);
    sim.run_for_ms(500);
    sim.submit(learner, &second);
    sim.submit(learner, &first);
    sim.run_for_ms(500);
    assert_eq!(sim.core(learner).unfinished().len(), 2, "{}", sim.describe());
    sim.heal();
    sim.force(learner, |core, time| core.handle_housekeeping(time));
    sim.run_for_ms(30_000);
    for primary in [learner, other] {
        assert!(sim.core(primary).unfinished().is_empty(), "{}", sim.describe());
    }
}

/// Crashes the voter, and forces the learner.
pub fn force_learner(sim: &mut Sim, voter: Address, learner: Address) {
    sim.crash(voter);
    sim.run_for_ms(2_000);
    sim.is_forced = true;
    sim.forget_records();
    force(sim, learner, (learner.1, incarnation(sim, learner)), &[]).unwrap();
}

#[test]
fn forced_group_unlocks_although_its_announcement_is_lost() {
    let mut sim = cluster(&[1, 1], 1, |_| {});
    let (voter, learner, other) = (replica(&sim, 0), replica(&sim, 1), sim.primary(B).unwrap());
    add_learner(&mut sim, learner);
    let committed = sim.core(learner).status().last.0 + 2;
    sim.submit(other, &write(1, &[A, B]));
    while sim.core(voter).status().last.0 < committed {
        sim.step();
    }
    sim.cut_groups(A, B);
    sim.run_for_ms(300);
    sim.heal();
    sim.cut(voter, learner);
    sim.run_for_ms(10_000);
    sim.cut_groups(A, B);
    force_learner(&mut sim, voter, learner);
    sim.run_for_ms(1_000);
    sim.heal();
    sim.force(learner, |core, time| core.handle_housekeeping(time));
    sim.run_for_ms(20_000);
    assert!(executes(&mut sim, A, &write(2, &[A]), 500), "{}", sim.describe());
}

#[test]
fn forced_group_pads_its_log_past_others_dependencies() {
    let mut sim = cluster(&[1, 1], 1, |options| options.founding_level = Level::NEWEST);
    let (voter, learner, other) = (replica(&sim, 0), replica(&sim, 1), sim.primary(B).unwrap());
    add_learner(&mut sim, learner);
    sim.cut(voter, learner);
    for sequence in 1..=20 {
        assert!(executes(&mut sim, A, &write(sequence, &[A]), 50));
    }
    assert!(executes(&mut sim, A, &write(21, &[A, B]), 2_000));
    force_learner(&mut sim, voter, learner);
    sim.run_for_ms(2_000);
    let needed = sim.core(other).order().depends_on().index(A);
    assert!(sim.core(learner).order().applied() < needed);
    sim.force(other, |core, time| core.handle_housekeeping(time));
    sim.run_for_ms(500);
    assert_eq!(sim.core(learner).order().applied(), needed);
}

#[test]
fn forced_empty_log_gets_the_founding_level() {
    let mut sim = Sim::new(
        1,
        Options {
            founding_level: Level::NEWEST,
            ..Options::calm(&[3])
        },
    );
    let [voter, other, survivor] = [0, 1, 2].map(|at| replica(&sim, at));
    sim.run_for_ms(1);
    sim.cut(voter, survivor);
    sim.cut(other, survivor);
    sim.run_for_ms(1_000);
    sim.crash(other);
    assert_eq!(sim.core(survivor).status().last.0, 0);
    force_learner(&mut sim, voter, survivor);
    sim.run_for_ms(2_000);
    assert_eq!(sim.core(survivor).order().level(), Level::NEWEST);
}

#[test]
fn expelled_voter_tells_those_that_cannot_reach_the_survivor() {
    let mut sim = cluster(&[3], 1, |_| {});
    let [first, told, unaware, learner] = [0, 1, 2, 3].map(|at| replica(&sim, at));
    add_learner(&mut sim, learner);
    sim.crash(told);
    sim.crash(unaware);
    force_learner(&mut sim, first, learner);
    sim.run_for_ms(2_000);
    sim.restart(told);
    let forced = Message::Members(sim.core(learner).membership().clone());
    sim.deliver(learner, told, &forced);
    sim.cut(unaware, learner);
    sim.restart(unaware);
    sim.run_for_ms(10_000);
    assert!(sim.core(unaware).is_expelled(), "{}", sim.describe());
}

#[test]
fn voter_that_hears_of_a_force_leads_again_only_by_a_later_one() {
    let mut sim = cluster(&[1], 1, |_| {});
    let voter = replica(&sim, 0);
    assert!(executes(&mut sim, A, &write(1, &[A]), 100));

    sim.force(voter, |core, time| core.hear_force(time, 2));
    sim.run_for_ms(2_000);
    assert_eq!(sim.primary(A), None);
    sim.crash(voter);
    sim.restart(voter);
    sim.run_for_ms(2_000);
    assert_eq!(sim.primary(A), None, "the promise is durable");

    sim.is_forced = true;
    let named = (voter.1, incarnation(&sim, voter));
    force(&mut sim, voter, named, &[]).unwrap();
    sim.run_for_ms(2_000);
    assert_eq!(sim.primary(A), Some(voter));
    assert_eq!(sim.core(voter).order().generation().number, 3);
}

fn force(
    sim: &mut Sim,
    address: Address,
    named: (ReplicaId, Incarnation),
    keep: &[ReplicaId],
) -> Result<(), ForceRefused> {
    let mut forced = Ok(());
    sim.force(address, |core, time| {
        forced = core.force_membership(time, named, keep).map(|_| ())
    });
    forced
}

#[test]
fn members_that_lag_hold_the_log_only_up_to_its_limit() {
    let mut sim = cluster(&[3], 1, |options| options.log_entries_max = 30);
    let learner = replica(&sim, 3);
    add_learner(&mut sim, learner);
    let primary = sim.primary(A).unwrap();
    sim.crash(learner);
    let has = sim.core(primary).order().applied();
    for sequence in 1..=20 {
        assert!(executes(&mut sim, A, &write(sequence, &[A]), 20));
    }
    assert!(
        sim.core(primary).truncatable_below() <= has,
        "the member may still come back"
    );
    assert!(
        sim.core(primary).truncatable_without_absent() <= has,
        "the member responded a moment ago"
    );
    for sequence in 21..=80 {
        assert!(executes(&mut sim, A, &write(sequence, &[A]), 20));
    }
    assert!(
        sim.core(primary).truncatable_below() > has,
        "the log is not kept forever"
    );
    let until = sim.now + 20_000 * MS;
    sim.run_until(until);
    assert_eq!(
        sim.core(primary).truncatable_without_absent(),
        sim.core(primary).order().applied(),
        "the log can be dropped when space runs out"
    );
    sim.restart(learner);
    sim.run_for_ms(5_000);
    assert_eq!(sim.core(learner).order().applied(), sim.core(primary).order().applied());
    assert!(sim.copies >= 1);
}

/// Else the copy would be of no use once it is there, and the next one neither, for as long as much is written.
#[test]
fn log_is_kept_for_whom_gets_a_copy_of_the_state() {
    let mut sim = cluster(&[3], 0, |options| options.log_entries_max = 5);
    let (lagging, primary) = (replica(&sim, 2), sim.primary(A).unwrap());
    sim.crash(lagging);
    for sequence in 1..=20 {
        assert!(executes(&mut sim, A, &write(sequence, &[A]), 20));
    }
    // Until its states are flushed a node keeps its log.
    sim.run_for_ms(3_000);
    let is_copying = |sim: &Sim| {
        sim.core(primary)
            .status()
            .followers
            .iter()
            .any(|follower| follower.is_copying)
    };
    sim.restart(lagging);
    while !is_copying(&sim) {
        sim.run_for_ms(1);
    }
    let copied = sim.core(primary).order().applied();
    let write_many = |sim: &mut Sim, sequences: std::ops::Range<u64>| {
        sequences.for_each(|sequence| sim.submit(primary, &write(sequence, &[A])));
        sim.run_for_ms(4);
        assert!(is_copying(sim), "another seed would do");
        sim.core(primary).truncatable_below()
    };
    assert!(write_many(&mut sim, 21..31) <= copied);
    assert!(write_many(&mut sim, 31..61) > copied, "but not without bounds");
    sim.run_for_ms(10_000);
    assert_eq!(sim.core(lagging).order().applied(), sim.core(primary).order().applied());
}

#[test]
fn primary_whose_disk_hangs_lets_another_lead() {
    let mut sim = cluster(&[3], 0, |_| {});
    let old = sim.primary(A).unwrap();
    // Nothing that it writes is ever told to be durable.
    sim.nodes.get_mut(&old).unwrap().disk_busy = true;
    let one = write(1, &[A]);
    assert!(!executes(&mut sim, A, &one, 50));
    sim.run_for_ms(5_000);
    assert_ne!(sim.primary(A).unwrap(), old);
    assert!(executes(&mut sim, A, &one, 1_000));
    sim.run_for_ms(20_000);
    assert_ne!(
        sim.primary(A).unwrap(),
        old,
        "a replica is not preferred while it is behind"
    );
}

/// A learner, or a voter whose log ends with its own removal: neither probes to lead, and no primary speaks to them any
/// more.
#[test]
fn removed_replica_that_cannot_lead_learns_of_it() {
    let mut sim = cluster(&[3], 1, |_| {});
    let (learner, voter) = (replica(&sim, 3), replica(&sim, 2));
    add_learner(&mut sim, learner);
    sim.crash(learner);
    change(&mut sim, A, MemberChange::Remove { replica: learner.1 });
    sim.restart(learner);
    sim.run_for_ms(5_000);
    assert!(sim.core(learner).status().is_expelled);
    // It has the record of its removal and hears no more: whether that is committed only others know.
    let primary = sim.primary(A).unwrap();
    sim.change_members(primary, MemberChange::Remove { replica: voter.1 })
        .unwrap();
    let entry = sim.core(primary).status().last;
    sim.crash(voter);
    sim.run_for_ms(2_000);
    let promised = sim.core(primary).status().promised;
    let record = Record::Config {
        membership: Arc::new(sim.core(primary).membership().clone()),
    }
    .encode();
    sim.nodes.get_mut(&voter).unwrap().wal.entries.insert(
        entry,
        Entry {
            index: entry,
            ballot: promised,
            record,
        },
    );
    sim.restart(voter);
    sim.run_for_ms(10_000);
    assert!(
        sim.core(voter).order().applied() < entry,
        "the voter has not learned that the entry is committed"
    );
    assert!(sim.core(voter).status().is_expelled);
}

/// The only voter that it knows was removed before it was: that one says who came afterwards, and these know the rest.
#[test]
fn learner_learns_of_removal_after_all_its_peers_left() {
    let mut sim = cluster(&[1], 2, |_| {});
    let [first, learner, second] = [0, 1, 2].map(|at| replica(&sim, at));
    add_learner(&mut sim, learner);
    sim.crash(learner);
    add_voter(&mut sim, second);
    change(&mut sim, A, MemberChange::Remove { replica: first.1 });
    change(&mut sim, A, MemberChange::Remove { replica: learner.1 });
    sim.restart(learner);
    sim.run_for_ms(10_000);
    assert_eq!(
        sim.core(learner).membership().voters().count(),
        1,
        "the learner's log ends before the changes"
    );
    assert!(sim.core(learner).status().is_expelled);
}

/// Two changes with one number: its own, which nobody else has, and the one that counts.
#[test]
fn removed_replica_trusts_peers_over_its_own_log() {
    let (mut sim, old) = primary_with_a_change_of_its_own();
    sim.crash(old);
    change(&mut sim, A, MemberChange::Remove { replica: old.1 });
    sim.heal();
    sim.restart(old);
    sim.run_for_ms(10_000);
    assert!(sim.core(old).status().is_expelled);
}
