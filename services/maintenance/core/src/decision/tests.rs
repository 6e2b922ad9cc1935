#![allow(clippy::unwrap_used)]

use super::*;

const A: GroupId = GroupId(0);
const B: GroupId = GroupId(1);
const C: GroupId = GroupId(2);
const BLOB: BlobId = BlobId {
    origin: 0,
    writer: 1,
    sequence: 1,
};
const EPOCH: u64 = 7;

#[derive(Default)]
struct Group {
    used: Vec<BlobId>,
    garbage: Vec<BlobId>,
    moves: Moves,
}

/// Groups `A` and `B` are configured; `C` is not.
#[derive(Default)]
struct Cluster {
    groups: [Group; 3],
    deleted: BTreeSet<GroupId>,
    reported: BTreeSet<GroupId>,
    clock: BTreeSet<GroupId>,
    busy: Option<GroupId>,
    /// The requests of the last decision, in short.
    trace: Vec<String>,
}

impl Cluster {
    fn group(&mut self, group: GroupId) -> &mut Group {
        &mut self.groups[usize::from(group.0)]
    }

    /// Decides on `BLOB`. Before each request, `meanwhile` gets the number of requests so far.
    fn decide_with(
        &mut self,
        garbage_of: Option<GroupId>,
        imbalance: &AtomicU64,
        meanwhile: impl Fn(&mut Cluster, usize),
    ) -> Verdict {
        let view = ClusterView {
            deleted_groups: self.deleted.clone(),
            ..view()
        };
        let mut decision = Decision::new(view, garbage_of, &[BLOB], imbalance).unwrap();
        self.trace.clear();
        loop {
            match decision.step() {
                Step::Done(verdict) => return verdict,
                Step::Ask(request) => {
                    meanwhile(self, self.trace.len());
                    decision.answer(self.serve(request));
                }
            }
        }
    }

    fn decide(&mut self, garbage_of: Option<GroupId>) -> Verdict {
        self.decide_with(garbage_of, &AtomicU64::new(0), |_, _| {})
    }

    fn serve(&mut self, request: Request) -> Answer {
        let (short, answer) = match request {
            Request::Groups => ("groups".into(), Answer::Groups(self.reported.clone())),
            Request::Usage { group, blobs } => {
                let Group { used, garbage, moves } = self.group(group);
                let asked = |list: &[BlobId]| blobs.iter().copied().filter(|blob| list.contains(blob)).collect();
                let verb = if blobs.is_empty() { "sums" } else { "read" };
                let answer = Answer::Usage {
                    used: asked(used),
                    garbage: asked(garbage),
                    moves: *moves,
                };
                (format!("{verb}{}", group.0), answer)
            }
            Request::Log { group, blobs } => (
                format!("{}{}", if blobs.is_empty() { "log" } else { "retire" }, group.0),
                Answer::Logged,
            ),
            Request::Clock => ("clock".into(), Answer::Clock(self.clock.clone())),
            Request::Quiet => {
                let quiet = [A, B, C].into_iter().filter(|group| Some(*group) != self.busy);
                ("quiet".into(), Answer::Quiet(quiet.collect()))
            }
        };
        self.trace.push(short);
        answer
    }
}

fn view() -> ClusterView {
    ClusterView {
        groups: [A, B].into(),
        epoch: EPOCH,
        ..ClusterView::default()
    }
}

fn delete(free: &[BlobId], handed_over: &[BlobId]) -> Verdict {
    Verdict::Delete {
        free: free.to_vec(),
        handed_over: handed_over.to_vec(),
        epoch: EPOCH,
    }
}

const UNTIL_CONFIRMED: &str = "groups read0 read1 clock retire1 read0 read1 log0 log1 sums0 sums1 clock";

#[test]
fn garbage_is_retired_elsewhere_and_confirmed_before_deletion() {
    let mut cluster = Cluster::default();
    cluster.group(A).garbage.push(BLOB);
    assert_eq!(cluster.decide(Some(A)), delete(&[BLOB], &[]));
    assert_eq!(cluster.trace.join(" "), UNTIL_CONFIRMED);
}

#[test]
fn stray_is_retired_in_every_group() {
    let mut cluster = Cluster::default();
    assert_eq!(cluster.decide(None), delete(&[BLOB], &[]));
    assert_eq!(cluster.trace[4..6], ["retire0", "retire1"]);
}

#[test]
fn used_blob_stays_and_nothing_is_logged() {
    let mut cluster = Cluster::default();
    cluster.group(B).used.push(BLOB);
    assert_eq!(cluster.decide(Some(A)), delete(&[], &[]));
    assert_eq!(cluster.trace.join(" "), "groups read0 read1 clock");
}

#[test]
fn shared_garbage_is_handed_to_the_lowest_group() {
    let mut cluster = Cluster::default();
    cluster.group(A).garbage.push(BLOB);
    cluster.group(B).garbage.push(BLOB);
    assert_eq!(cluster.decide(Some(B)), delete(&[], &[BLOB]));
    assert_eq!(cluster.decide(Some(A)), delete(&[], &[]));
    assert_eq!(cluster.decide(None), delete(&[], &[]));
}

#[test]
fn reference_added_before_retirement_keeps_the_blob() {
    let late_flush = |cluster: &mut Cluster, made| {
        if made == 4 {
            cluster.group(B).used.push(BLOB);
        }
    };
    assert_eq!(
        Cluster::default().decide_with(Some(A), &AtomicU64::new(0), late_flush),
        delete(&[], &[])
    );
}

/// A file can evade both rounds of reads by moving twice. Its moves may come at any time.
#[test]
fn blob_of_a_moving_file_is_never_deleted() {
    for (first, second) in (0..20).flat_map(|first| (first..20).map(move |second| (first, second))) {
        let mut cluster = Cluster::default();
        cluster.group(A).used.push(BLOB);
        let move_file = |cluster: &mut Cluster, made| {
            for (at, from, to, mark) in [(first, A, B, 10), (second, B, A, 100)] {
                if made == at {
                    cluster.group(from).used.clear();
                    cluster.group(from).moves.departed += mark;
                    cluster.group(to).used.push(BLOB);
                    cluster.group(to).moves.arrived += mark;
                }
            }
            // It also evades the first round, so that the second is reached.
            if made == 1 && first > 3 {
                cluster.group(A).used.clear();
            } else if made == 3 && first > 3 {
                cluster.group(A).used.push(BLOB);
            }
        };
        let verdict = cluster.decide_with(None, &AtomicU64::new(0), move_file);
        assert!(
            [delete(&[], &[]), Verdict::FilesMoved].contains(&verdict),
            "moves at {first}, {second}: {verdict:?}"
        );
    }
}

#[test]
fn move_between_the_reads_postpones_the_deletion() {
    let move_file = |cluster: &mut Cluster, made| {
        if made == 6 {
            cluster.group(B).moves.departed = 5;
            cluster.group(A).moves.arrived = 5;
            cluster.group(A).used.push(BLOB);
        }
    };
    assert_eq!(
        Cluster::default().decide_with(Some(A), &AtomicU64::new(0), move_file),
        Verdict::FilesMoved
    );
}

#[test]
fn permanent_imbalance_is_measured_once() {
    let (mut cluster, imbalance) = (Cluster::default(), AtomicU64::new(0));
    cluster.group(A).moves.departed = 5;
    assert_eq!(
        cluster.decide_with(Some(A), &imbalance, |_, _| {}),
        delete(&[BLOB], &[])
    );
    assert_eq!(
        cluster.trace.join(" "),
        format!("{UNTIL_CONFIRMED} log0 log1 quiet log0 log1 sums0 sums1")
    );
    assert_eq!(
        cluster.decide_with(Some(A), &imbalance, |_, _| {}),
        delete(&[BLOB], &[])
    );
    assert_eq!(cluster.trace.join(" "), UNTIL_CONFIRMED);
}

#[test]
fn imbalance_is_not_measured_during_an_unfinished_update() {
    let mut cluster = Cluster {
        busy: Some(B),
        ..Cluster::default()
    };
    cluster.group(A).moves.departed = 5;
    assert_eq!(cluster.decide(Some(A)), Verdict::FilesMoved);
    assert_eq!(cluster.trace.join(" "), format!("{UNTIL_CONFIRMED} log0 log1 quiet"));
}

#[test]
fn imbalance_is_not_stored_if_the_sums_change() {
    let (mut cluster, imbalance) = (Cluster::default(), AtomicU64::new(0));
    cluster.group(A).moves.departed = 5;
    let arrive = |cluster: &mut Cluster, made| {
        if made == 14 {
            cluster.group(B).moves.arrived = 5;
        }
    };
    assert_eq!(cluster.decide_with(Some(A), &imbalance, arrive), Verdict::FilesMoved);
    assert_eq!(imbalance.into_inner(), 0);
}

#[test]
fn group_that_only_nodes_know_is_queried() {
    let mut cluster = Cluster {
        reported: [C].into(),
        ..Cluster::default()
    };
    cluster.group(C).used.push(BLOB);
    assert_eq!(cluster.decide(Some(A)), delete(&[], &[]));
}

#[test]
fn group_that_only_the_clock_names_prevents_deletion() {
    for from in [0, 4] {
        let learn = |cluster: &mut Cluster, made| {
            if made == from {
                cluster.clock.insert(C);
            }
        };
        assert_eq!(
            Cluster::default().decide_with(Some(A), &AtomicU64::new(0), learn),
            Verdict::MissedGroup(C)
        );
    }
}

#[test]
fn deleted_group_is_neither_queried_nor_missed() {
    let mut cluster = Cluster {
        deleted: [C].into(),
        reported: [C].into(),
        clock: [C].into(),
        ..Cluster::default()
    };
    assert_eq!(cluster.decide(Some(A)), delete(&[BLOB], &[]));
    assert_eq!(cluster.trace.join(" "), UNTIL_CONFIRMED);
}

#[test]
fn no_decision_begins_while_a_region_is_lost() {
    let view = ClusterView {
        has_lost_region: true,
        ..view()
    };
    assert!(Decision::new(view, Some(A), &[BLOB], &AtomicU64::new(0)).is_none());
}

#[test]
fn wrong_answer_ends_the_decision_without_deletion() {
    let imbalance = AtomicU64::new(0);
    let mut decision = Decision::new(view(), Some(A), &[BLOB], &imbalance).unwrap();
    decision.answer(Answer::Logged);
    decision.answer(Answer::Groups(BTreeSet::new()));
    assert_eq!(decision.step(), Step::Done(Verdict::WrongAnswer));
}
