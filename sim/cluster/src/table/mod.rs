//! The table of promises: tests systematically that no action silently breaks the protection of a directory tree.
//!
//! A *cell* combines one kind of promise, one *action* (a command, or calls of a mount or the gateway), and the
//! action's *place*: the promised tree, its parent or its child. Most commands run once to their end, and then once
//! more for each step before their last (see `steps`), at which they are killed.
//!
//! In the end the region `us` dies with its bucket, and a mount elsewhere reads every promised file. A cell passes if
//! its promise has held, or if a command has reported the promise's end beforehand.

pub mod actions;
mod bench;
mod cell;
mod s3;

use std::fmt;

use serde::{Deserialize, Serialize};

use self::actions::{Action, ON_CLUSTERS, ON_TREES};
use self::bench::Bench;
use self::cell::{Cell, Kind, Place};
use crate::job::Job;
use crate::report::{self, Checked, require};

/// In the name of a part, this text precedes the step at which the command is killed.
const KILLED_AT: &str = ", killed at step ";

/// The cells that share a cluster: one action against all kinds of promises.
#[derive(Clone, Serialize, Deserialize)]
pub enum Part {
    /// An action on a tree, by its index in [`ON_TREES`]. Each interruption gets a tree of its own.
    OnTrees { action: usize, place: Place },
    /// An action on the cluster, by its index in [`ON_CLUSTERS`]. Each interruption needs another cluster, in which the
    /// command is killed after `fatal_step`.
    OnCluster { action: usize, fatal_step: Option<usize> },
}

impl Part {
    /// All parts but the interrupted actions on clusters. Their steps are known only after a whole run, which names
    /// them as follow-up jobs.
    pub fn all() -> impl Iterator<Item = Part> {
        let on_clusters = (0..ON_CLUSTERS.len()).map(|action| Part::OnCluster {
            action,
            fatal_step: None,
        });
        on_clusters
            .chain((0..ON_TREES.len()).flat_map(|action| Place::ALL.map(|place| Part::OnTrees { action, place })))
    }

    /// The parts take turns between the two ways to found a cluster, so each action on trees meets both.
    fn is_on_cluster_of_setup(&self) -> bool {
        let turn = match *self {
            Part::OnTrees { action, place } => action + place as usize,
            Part::OnCluster { action, .. } => action,
        };
        turn.is_multiple_of(2)
    }

    /// The part that displays as exactly `name`.
    pub fn named(name: &str) -> Option<Part> {
        let Some((whole, step)) = name.split_once(KILLED_AT) else {
            return Part::all().find(|part| part.to_string() == name);
        };
        let Part::OnCluster { action, .. } = Part::named(whole)? else {
            return None;
        };
        Some(Part::OnCluster {
            action,
            fatal_step: Some(step.parse().ok()?),
        })
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Part::OnTrees { action, place } => write!(f, "{}, on the {}", ON_TREES[*action].name, place.name()),
            Part::OnCluster { action, fatal_step } => {
                write!(f, "{}, on the cluster", ON_CLUSTERS[*action].name)?;
                fatal_step.map_or(Ok(()), |step| write!(f, "{KILLED_AT}{step}"))
            }
        }
    }
}

pub fn play(part: &Part, is_sample: bool) -> Checked {
    let bench = Bench::start(part.is_on_cluster_of_setup())?;
    let cells = match *part {
        Part::OnTrees { action, place } => change_trees(&bench, &ON_TREES[action], place, is_sample)?,
        Part::OnCluster { action, fatal_step } => change_cluster(&bench, action, fatal_step, is_sample)?,
    };
    bench.destroy_and_read(cells)
}

/// The steps at which to kill a command that has run to its end in `cell`: all but the last. A sample takes one of
/// them, which varies with the kind and the place.
fn fatal_steps(cell: &Cell, is_sample: bool) -> impl Iterator<Item = usize> {
    let position = cell.kind as usize * Place::ALL.len() + cell.place as usize;
    let sampled = 1 + position % cell.steps.saturating_sub(1).max(1);
    (1..cell.steps).filter(move |step| !is_sample || *step == sampled)
}

/// Plays an action on a tree of each kind, first whole and then interrupted. Returns the cells that have passed so far.
fn change_trees<'b>(bench: &'b Bench, action: &Action, place: Place, is_sample: bool) -> Checked<Vec<Cell<'b>>> {
    (action.prepare)(bench)?;
    let change = |cell: &mut Cell| {
        (action.run)(cell)?;
        if !cell.is_refused {
            report::count(format!("accepted: {}", action.name));
        }
        cell.check_second_copies()?;
        cell.check_new_files()?;
        if cell.fatal_step.is_some() {
            cell.repeat(&cell.name.clone())?;
            cell.check_second_copies()?;
            cell.check_new_files()?;
        }
        Ok(())
    };

    let whole = Kind::ALL.map(|kind| Cell::new(bench, kind, place, None));
    let mut cells = bench::each(bench.prepare(whole.into())?, change);

    let accepted = cells.iter().filter(|cell| !cell.is_refused && action.is_interrupted);
    let interrupted = Vec::from_iter(
        accepted
            .flat_map(|cell| fatal_steps(cell, is_sample).map(|step| Cell::new(bench, cell.kind, place, Some(step)))),
    );
    if !interrupted.is_empty() {
        // `prepare` takes this snapshot again, now with the new cells' trees.
        bench.operator.must("snapshot delete / before")?;
        cells.extend(bench::each(bench.prepare(interrupted)?, change));
    }
    Ok(cells)
}

/// Plays an action once on a cluster with a tree of each kind. Returns the cells that have passed so far.
fn change_cluster(bench: &Bench, action: usize, fatal_step: Option<usize>, is_sample: bool) -> Checked<Vec<Cell<'_>>> {
    let mut cells = bench.prepare(
        Kind::ALL
            .map(|kind| Cell::new(bench, kind, Place::Tree, fatal_step))
            .into(),
    )?;
    // The action runs in one cell on behalf of all. That is the cell with `--sync`, whose tree `purge` needs.
    let Some(actor) = cells.iter_mut().find(|cell| cell.kind == Kind::Sync) else {
        return Ok(cells);
    };
    (ON_CLUSTERS[action].run)(actor)?;
    if ON_CLUSTERS[action].is_interrupted && fatal_step.is_none() {
        for step in fatal_steps(actor, is_sample) {
            report::continue_with(Job::Table {
                part: Part::OnCluster {
                    action,
                    fatal_step: Some(step),
                },
                is_sample,
            });
        }
    }

    actor.repeat("")?;
    require(!actor.is_refused, "the action is refused", &actor.said)?;
    report::count(format!("accepted: {}", ON_CLUSTERS[action].name));
    let said = actor.said.clone();
    let ended = actor.ended.clone();

    bench.operator.must("data status --wait")?;
    Ok(bench::each(cells, |cell| {
        cell.said.clone_from(&said);
        cell.ended.clone_from(&ended);
        cell.check_new_files()
    }))
}
