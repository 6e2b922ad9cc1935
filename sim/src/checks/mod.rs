//! The checkers of a simulated run. They judge the ledger (the record of what replicas executed and clients saw), the
//! disks and the final states.

pub mod availability;
mod causal;
mod feed;
mod footprint;
pub mod fork;
pub mod held;
mod history;
pub mod ledger;
pub mod linear;
mod model;
mod moments;
pub mod quorum;
mod quotas;
mod restores;
#[cfg(test)]
mod tests;
pub mod tree;
mod truth;

use history::History;
use ledger::Ledger;
use linear::SearchStats;
use model::Model;

use crate::world::{Failure, World};

/// Runs all checkers once the cluster is quiescent.
///
/// # Errors
/// The first thing that is wrong.
pub fn finish(world: &World) -> Result<SearchStats, Failure> {
    check_all(world).map_err(Failure::Safety)
}

fn check_all(world: &World) -> Result<SearchStats, String> {
    let ledger = &world.ledger;
    quorum::check(world)?;
    // A forced group has dropped applied entries, so no single history explains what clients saw.
    if ledger.has_lost_entries {
        fork::check(world)?;
        return fork::check_tree(world).map(|()| SearchStats::default());
    }
    let history = History::new(ledger)?;
    history.check_once(ledger)?;
    let order = history.order(ledger)?;
    let model = play(ledger, &history, &order)?;
    causal::check(ledger, &history)?;
    tree::check(world, &model)?;
    moments::check(ledger, &history, &order, &tree::stores(world))?;
    // Last, because the other checkers give better messages.
    linear::check(ledger)
}

/// Runs the linearizability check alone.
///
/// # Errors
/// If no order explains what clients saw.
pub fn black_box(world: &World) -> Result<SearchStats, Failure> {
    linear::check(&world.ledger).map_err(Failure::Safety)
}

/// Replays all commands on the sequential model.
fn play(_ledger: &Ledger, history: &History<'_>, order: &[usize]) -> Result<Model, String> {
    let mut model = Model::default();
    for &number in order {
        let Some(execution) = history.first(number) else {
            continue;
        };
        model.play(&execution.op, &execution.outcome).map_err(|why| {
            let id = history.ids[number];
            let (at, group) = (execution.index, execution.group);
            format!(
                "{why}: {id} at {at} of {group}: {:?} returned {:?}",
                execution.op, execution.outcome
            )
        })?;
    }
    Ok(model)
}
