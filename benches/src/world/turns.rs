//! Runs a simulated replica's turn in time slices. A *turn* is one pass of the replica's thread over its inputs.
//!
//! A turn that applies a large batch takes tens of milliseconds. If it kept its CPU for that long, two replicas would
//! lock the network thread out of a node with two CPUs, and the rates would depend on which batches happen to overlap.
//! So a turn is preempted like any thread, and each of its outputs is sent once the work before it has had its CPU
//! time.

use std::collections::VecDeque;

use sim_engine::US;

use super::cpu::SLICE_NS;
use super::member::Outputs;
use super::{Event, World, ns};

/// The part of a turn that has not had its CPU time yet. Times are microseconds of CPU since the turn began.
#[derive(Default)]
pub(super) struct Turn {
    /// The CPU time that the turn has had so far.
    spent_us: f64,
    /// The CPU time that the whole turn needs.
    pub(super) cost_us: f64,
    /// The unsent outputs in order, each with the CPU time after which it is sent.
    pub(super) outputs: VecDeque<(f64, Box<Outputs>)>,
}

impl Turn {
    pub(super) fn is_over(&self) -> bool {
        self.spent_us >= self.cost_us
    }
}

impl World<'_> {
    /// Runs the next slice of a replica's turn, and returns its length in microseconds.
    pub(super) fn run_slice(&mut self, member: usize) -> f64 {
        let (node, _) = self.member_at[member];
        let turn = &mut self.threads[member].turn;
        let start_us = turn.spent_us;
        let end_us = turn.cost_us.min(start_us + (SLICE_NS / US) as f64);
        turn.spent_us = end_us;

        let due = turn.outputs.partition_point(|(after_us, _)| *after_us <= end_us);
        for (after_us, outputs) in Vec::from_iter(turn.outputs.drain(..due)) {
            self.after(ns(after_us - start_us), Event::Leave(node, outputs));
        }
        end_us - start_us
    }
}
