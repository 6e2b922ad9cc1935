//! Groups that are founded while others work, which have never heard of them.

use std::sync::Arc;

use bytes::Bytes;
use multicast::command::{Command, Destination, Key, Mode};
use multicast::ids::{CommandId, GroupId, LogIndex, SessionId, VectorClock};
use multicast::{Decline, Event, Message};

use crate::harness::sim::{Options, Sim};

const A: GroupId = GroupId(0);
const B: GroupId = GroupId(1);
/// The new one.
const C: GroupId = GroupId(2);
const SESSION: SessionId = SessionId(7);

/// A and B know each other, C knows both. `is_silent`: what C says of its members gets lost.
fn cluster(is_silent: bool) -> Sim {
    let mut sim = Sim::new(1, Options::calm(&[3, 1, 1]));
    for ((group, _), node) in &mut sim.nodes {
        if *group != C {
            node.config.groups.remove(&C);
        }
    }
    if is_silent {
        sim.filter = Some(Box::new(|from, _, message| {
            from.0 == C && matches!(message, Message::Members(_))
        }));
    }
    sim.settle();
    sim.open_everywhere(SESSION);
    sim
}

fn write(sequence: u64, groups: &[GroupId], seen: &[(GroupId, u64)]) -> Arc<Command> {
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
        clock: seen
            .iter()
            .map(|&(group, index)| (group, LogIndex(index)))
            .collect::<VectorClock>(),
        destinations: groups.iter().map(footprint).collect(),
        payload: Bytes::from_static(b"payload"),
    })
}

fn submit(sim: &mut Sim, group: GroupId, command: &Arc<Command>, within_ms: u64) -> bool {
    let primary = sim.primary(group).unwrap();
    sim.submit(primary, command);
    sim.run_for_ms(within_ms);
    sim.replies.contains_key(&command.id)
}

fn knows_c(sim: &Sim, group: GroupId) -> bool {
    sim.core(sim.primary(group).unwrap()).directory().contains_key(&C)
}

#[test]
fn group_that_begins_makes_itself_known() {
    let mut sim = cluster(false);
    assert!(knows_c(&sim, A) && knows_c(&sim, B));
    assert!(submit(&mut sim, A, &write(1, &[A, C], &[]), 1_000));
}

#[test]
fn client_that_has_seen_a_group_of_which_others_have_not_heard_writes_on() {
    let mut sim = cluster(true);
    assert!(!knows_c(&sim, A));
    let seen = sim.core(sim.primary(C).unwrap()).status().committed.0;
    assert!(seen > 0);
    // Nobody can tell who belongs to it: it is one that does not answer.
    assert!(submit(&mut sim, A, &write(1, &[A], &[(C, seen)]), 2_500));
    let a = sim.primary(A).unwrap();
    assert_eq!(
        sim.core(a).order().depends_on().index(C),
        LogIndex(seen),
        "a reader of this state must find its causes"
    );
    assert!(
        sim.events
            .iter()
            .any(|(at, event)| *at == a && *event == Event::UnknownGroup { group: C })
    );
    let absurd = write(2, &[A], &[(C, 1 << 40)]);
    assert!(!submit(&mut sim, A, &absurd, 2_500));
    assert_eq!(sim.declined[&absurd.id], Decline::Unavailable { group: C });
    // As soon as somebody can, what is claimed is proven.
    sim.filter = None;
    assert!(
        submit(&mut sim, B, &write(3, &[B], &[(C, seen)]), 400),
        "the group looks up the members, then their progress"
    );
    assert!(knows_c(&sim, B));
}

#[test]
fn command_with_a_group_that_is_new_executes_once_its_members_are_known() {
    let mut sim = cluster(true);
    let first = write(1, &[A, C], &[]);
    assert!(!submit(&mut sim, A, &first, 1_000));
    assert_eq!(sim.declined[&first.id], Decline::Unavailable { group: C });
    assert!(
        sim.core(sim.primary(A).unwrap()).unfinished().is_empty(),
        "the command locks nothing meanwhile"
    );
    sim.filter = None;
    assert!(!submit(&mut sim, A, &first, 200), "asked first");
    assert!(submit(&mut sim, A, &first, 1_000));
    // B hears of it by a command that comes from there.
    assert!(!knows_c(&sim, B));
    let second = write(2, &[A, B, C], &[]);
    assert!(submit(&mut sim, C, &second, 3_000) && knows_c(&sim, B));
    sim.run_to_quiet(20_000);
    for group in [A, B, C] {
        assert!(
            sim.histories()[&group].iter().any(|executed| executed.id == second.id),
            "{group}"
        );
    }
}

#[test]
fn new_primary_ends_what_one_has_begun_that_knew_more_groups() {
    let mut sim = cluster(true);
    sim.filter = None;
    let warm_up = write(1, &[A, C], &[]);
    submit(&mut sim, A, &warm_up, 300);
    assert!(submit(&mut sim, A, &warm_up, 1_000));
    let old = sim.primary(A).unwrap();
    // Prepared in A, and never heard of in C.
    sim.cut_groups(A, C);
    assert!(!submit(&mut sim, A, &write(2, &[A, C], &[]), 500));
    sim.crash(old);
    sim.run_for_ms(5_000);
    let new = sim.primary(A).unwrap();
    assert!(
        new != old && !knows_c(&sim, A),
        "the new primary does not know group C yet"
    );
    assert_eq!(sim.core(new).unfinished().len(), 1);
    sim.heal();
    sim.run_for_ms(15_000);
    assert!(knows_c(&sim, A));
    let id = write(2, &[A, C], &[]).id;
    assert!(
        [A, C]
            .iter()
            .all(|group| sim.histories()[group].iter().any(|executed| executed.id == id))
    );
    assert!(sim.core(sim.primary(A).unwrap()).unfinished().is_empty());
}
