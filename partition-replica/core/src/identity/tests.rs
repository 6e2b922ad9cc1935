//! Tests that witnesses admit restarts and refuse clones, and the steps of an admission.

use super::Question::{Check, Register};
use super::*;

const NODE: ReplicaId = ReplicaId(1);
const PEER: ReplicaId = ReplicaId(2);

fn start(before: Option<&Starts>, process: u64, batches: u64) -> Starts {
    Starts::after(before.cloned(), Incarnation::GENESIS, Mark { process, batches })
}

/// Process 1, and a witness that has heard of its tenth batch.
fn running() -> (Starts, Witness) {
    let first = start(None, 1, 0);
    let mut witness = Witness::default();
    assert_eq!(witness.answer(Register, NODE, &first), Ok(()));
    assert!(witness.hear(
        NODE,
        Mark {
            process: 1,
            batches: 10
        }
    ));
    (first, witness)
}

#[test]
fn restart_is_admitted_however_many_the_witness_has_missed() {
    let (mut starts, mut witness) = running();
    for process in 2..2 * STARTS_MAX as u64 {
        starts = start(Some(&starts), process, 10);
        assert_eq!(witness.answer(Check, NODE, &starts), Ok(()));
    }
    assert_eq!(starts.ends.len(), STARTS_MAX);
}

#[test]
fn copy_of_a_running_node_is_refused_even_after_work_of_its_own() {
    let (first, mut witness) = running();
    // Neither a repeated registration nor a late message lowers the mark.
    assert_eq!(witness.answer(Register, NODE, &first), Ok(()));
    assert!(witness.hear(NODE, Mark { process: 1, batches: 3 }));

    let copy = start(Some(&first), 2, 9);
    for starts in [start(Some(&copy), 3, 99), copy] {
        assert_eq!(witness.answer(Register, NODE, &starts), Err(Refusal::Outdated));
        assert!(!witness.hear(NODE, starts.latest));
    }
}

#[test]
fn first_of_two_equal_disks_to_register_is_the_node() {
    let (first, mut witness) = running();
    let [winner, loser] = [2, 3].map(|process| start(Some(&first), process, 10));
    assert_eq!(witness.answer(Check, NODE, &loser), Ok(()));
    assert_eq!(witness.answer(Register, NODE, &winner), Ok(()));

    for starts in [start(Some(&loser), 4, 99), loser, first] {
        assert_eq!(witness.answer(Register, NODE, &starts), Err(Refusal::Outdated));
        assert!(!witness.hear(NODE, starts.latest));
    }
}

#[test]
fn empty_disk_is_admitted_only_as_a_new_incarnation() {
    let (first, mut witness) = running();
    let new = Starts::after(Some(first.clone()), Incarnation(7), Mark { process: 2, batches: 0 });
    assert_eq!(witness.answer(Register, NODE, &new), Ok(()));
    assert_eq!(
        witness.answer(Register, NODE, &start(None, 3, 0)),
        Err(Refusal::Outdated)
    );
    assert_eq!(witness.answer(Register, NODE, &start(Some(&first), 4, 10)), Ok(()));
}

#[test]
fn process_that_has_lost_its_address_waits_for_an_original_and_then_counts_as_moved() {
    let of_peer = BTreeMap::from([(PEER, Ok(()))]);
    let mut admission = Admission::new(NODE, [PEER, ReplicaId(3)], true);
    let check = admission.next(&BTreeMap::new(), 0);
    assert_eq!(admission.next(&of_peer, ORIGINAL_WAIT_MS - 1), check);

    let of_original = BTreeMap::from([(NODE, Err(Refusal::Running)), (PEER, Ok(()))]);
    assert_eq!(
        admission.clone().next(&of_original, 0),
        Step::Refused(NODE, Refusal::Running)
    );

    assert_eq!(
        admission.next(&of_peer, ORIGINAL_WAIT_MS),
        Step::Ask(Register, [PEER].into())
    );
    assert_eq!(admission.next(&of_peer, ORIGINAL_WAIT_MS), Step::Run);
}
