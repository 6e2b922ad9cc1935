//! A region dies amid a command of several groups.

use std::sync::Arc;

use multicast::command::{Command, Key, Mode};
use multicast::ids::GroupId;
use multicast::{Event, Level, Message, Regions, Stake};

use crate::harness::machine::VETO;
use crate::harness::sim::{Address, Sim};
use crate::members::{add_learner, cluster, executes, force_learner, replica, write};

const A: GroupId = GroupId(0);
const B: GroupId = GroupId(1);
const C: GroupId = GroupId(2);

/// Group A has its voter in one region, and its learner beside group B. Returns those two.
fn followed() -> (Sim, Address, Address) {
    followed_from("us")
}

/// As [`followed`], with all but the voter of A in that region. The voter is in "ap".
fn followed_from(region: &str) -> (Sim, Address, Address) {
    let mut sim = cluster(&[1, 1], 1, |options| options.founding_level = Level::NEWEST);
    let voter = replica(&sim, 0);
    let learner = replica(&sim, 1);
    add_learner(&mut sim, learner);

    let all = Vec::from_iter(sim.nodes.keys().copied());
    let regions: Regions = all
        .iter()
        .map(|(_, id)| (*id, if *id == voter.1 { "ap" } else { region }.into()))
        .collect();
    for address in all {
        sim.force(address, |core, _| core.set_regions(regions.clone()));
    }
    (sim, voter, learner)
}

fn has_executed(sim: &Sim, address: Address) -> bool {
    !sim.nodes[&address].machine.history.is_empty()
}

/// A reply proves nothing here: A needs only B's contribution to give one.
fn executes_in_b(sim: &mut Sim, sequence: u64, within_ms: u64) -> bool {
    executes(sim, B, &write(sequence, &[A, B]), within_ms);
    sim.nodes[&sim.primary(B).unwrap()]
        .machine
        .history
        .iter()
        .any(|executed| executed.id.sequence == sequence)
}

/// Whether A and B have executed a command with the same verdict, after A has lost all but so many of its entries.
fn is_whole_after_failover(learner_region: &str, kept: u64) -> bool {
    let (mut sim, voter, learner) = followed_from(learner_region);
    let last = sim.core(learner).status().last.0 + kept;
    sim.filter = Some(Box::new(move |_, to, message| {
        let Message::Append { previous, entries, .. } = message else {
            return false;
        };
        to == learner && !entries.is_empty() && previous.index.0 + entries.len() as u64 > last
    }));
    executes(&mut sim, B, &write(1, &[A, B]), 5_000);
    let other = sim.primary(B).unwrap();
    let was_executed = has_executed(&sim, other);

    force_learner(&mut sim, voter, learner);
    sim.run_for_ms(20_000);
    let verdict = |address| {
        sim.nodes[&address]
            .machine
            .history
            .first()
            .map(|executed| executed.verdict)
    };
    !was_executed || verdict(other) == verdict(learner)
}

#[test]
fn failover_keeps_every_command_that_another_group_has_executed() {
    for kept in 0..3 {
        assert!(is_whole_after_failover("us", kept), "with {kept} entries");
        assert!(
            !is_whole_after_failover("ap", kept),
            "nothing waits for a learner in the same region, with {kept} entries"
        );
    }
}

#[test]
fn group_takes_nothing_over_while_its_far_learner_is_dead() {
    let (mut sim, _, learner) = followed();
    sim.crash(learner);
    assert!(!executes_in_b(&mut sim, 1, 20_000));

    sim.restart(learner);
    sim.run_for_ms(5_000);
    assert!(has_executed(&sim, sim.primary(B).unwrap()));
}

#[test]
fn dead_learner_stops_no_other_command_of_several_groups() {
    let (mut sim, voter, learner) = followed();
    sim.force(voter, |core, _| core.set_stake(|_, _| Stake::Agreement));
    sim.crash(learner);

    assert!(executes_in_b(&mut sim, 1, 5_000), "{}", sim.describe());
    assert!(sim.events.contains(&(voter, Event::FarMembersSilent)));
    assert!(executes_in_b(&mut sim, 2, 300), "only the first waits");
}

#[test]
fn command_with_nothing_at_stake_waits_for_no_learner() {
    let (mut sim, voter, learner) = followed();
    sim.force(voter, |core, _| core.set_stake(|_, _| Stake::Nothing));
    sim.cut(voter, learner);
    assert!(executes_in_b(&mut sim, 1, 300));
}

#[test]
fn forced_group_vetoes_a_command_whose_contribution_it_may_have_lost() {
    let (mut sim, voter, learner) = followed();
    sim.force(learner, |core, _| core.allow_overtaking());
    let command = write(1, &[A, B]);
    sim.cut_groups(A, B);
    assert!(!executes(&mut sim, A, &command, 300));

    force_learner(&mut sim, voter, learner);
    sim.heal();
    sim.run_for_ms(20_000);
    assert!(executes(&mut sim, A, &command, 500));
    assert_eq!(sim.replies[&command.id].result, Ok(VETO.into()));
}

fn touch(sequence: u64, groups: &[GroupId], keys: &[(u64, Mode)]) -> Arc<Command> {
    let mut command = Command::clone(&write(sequence, groups));
    for destination in &mut command.destinations {
        destination.footprint = keys.iter().map(|&(key, mode)| (Key(key), mode)).collect();
    }
    Arc::new(command)
}

/// Group C has died under a command that writes key 1 and adds to key 9 in A.
fn stalled() -> Sim {
    let mut sim = cluster(&[1, 1, 1], 0, |options| options.founding_level = Level::NEWEST);
    let primary = sim.primary(A).unwrap();
    sim.nodes.get_mut(&primary).unwrap().config.allows_overtaking = true;
    sim.crash(primary);
    sim.restart(primary);
    sim.settle();

    sim.cut_groups(A, C);
    assert!(!executes(
        &mut sim,
        A,
        &touch(1, &[A, C], &[(1, Mode::Write), (9, Mode::Add)]),
        100
    ));
    sim
}

#[test]
fn command_that_waits_for_a_stalled_one_holds_up_no_other() {
    let mut sim = stalled();
    let waiting = touch(2, &[A], &[(9, Mode::Write)]);
    assert!(!executes(&mut sim, A, &waiting, 100));

    assert!(executes(&mut sim, A, &touch(3, &[A], &[(9, Mode::Add)]), 2_000));
    assert!(executes(&mut sim, A, &touch(4, &[A], &[(9, Mode::Read)]), 20));
    assert!(!sim.replies.contains_key(&waiting.id));

    sim.heal();
    sim.run_for_ms(10_000);
    assert!(sim.replies.contains_key(&waiting.id));
}

#[test]
fn command_of_several_groups_yields_to_a_stalled_one_and_frees_its_keys() {
    let mut sim = stalled();
    let yielding = touch(2, &[A, B], &[(1, Mode::Write), (2, Mode::Write)]);
    assert!(!executes(&mut sim, A, &yielding, 300));

    assert!(executes(&mut sim, B, &touch(3, &[B], &[(2, Mode::Write)]), 2_000));
    assert_eq!(sim.replies[&yielding.id].result, Ok(VETO.into()));
}
