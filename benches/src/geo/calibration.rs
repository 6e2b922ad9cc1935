//! Measures this machine's costs, and chooses the cost table of a simulation.
//!
//! A *cost table* gives the time that each kind of work takes on one machine, such as executing an update or flushing
//! the disk. A simulation charges these times. The table is computed from *samples*, each of which is one round of
//! measurements.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cluster::error::{ErrorKind, Failure, OrKind, Result};

use super::measurements::Measurements;
use crate::calibrate::Sample;
use crate::costs::Calibration;
use crate::interrupt;

/// The settings of `bench calibrate`.
pub struct CalibrationPlan {
    /// A directory on the disk to measure.
    pub disk: PathBuf,
    /// The number of samples.
    pub rounds: u16,
    /// The file for the cost table.
    pub out: PathBuf,
    /// A directory that receives the samples; no cost table is written then.
    pub keep: Option<PathBuf>,
}

/// Measures this machine. Returns the text of the cost table if one was written.
pub fn run(plan: &CalibrationPlan) -> Result<Option<String>> {
    let stop = Arc::new(AtomicBool::new(false));
    let _watch = interrupt::watch(stop.clone())?;
    let mut samples = Vec::new();
    for _ in 0..plan.rounds {
        samples.push(Sample::take(&plan.disk).or_kind(ErrorKind::Other)?);
        if stop.load(Ordering::Relaxed) {
            return Err(Failure::new(ErrorKind::Interrupted, "interrupted"));
        }
    }
    if let Some(folder) = &plan.keep {
        super::make_folder(folder)?;
        Measurements::of_costs(samples).save(folder)?;
        return Ok(None);
    }
    let text = cost_table(&samples)
        .and_then(|costs| costs.to_text())
        .or_kind(ErrorKind::Other)?;
    std::fs::write(&plan.out, &text).map_err(|error| anyhow::anyhow!("{}: {error}", plan.out.display()))?;
    Ok(Some(text))
}

/// Returns a cost table, and the runs that are stored at the paths `measured`. The table is read from `file` if that is
/// given. Otherwise it is computed from the runs' samples, or is the built-in table if they have none.
pub fn load(file: Option<&Path>, measured: &[PathBuf]) -> Result<(Calibration, Vec<Measurements>)> {
    let given = file.map(Calibration::load).transpose().or_kind(ErrorKind::Config)?;
    let found = measured
        .iter()
        .map(|path| Measurements::load(path))
        .collect::<Result<Vec<_>>>()?;
    let samples: Vec<Sample> = found.iter().flat_map(|run| &run.samples.parts).copied().collect();
    let calibration = match given {
        Some(calibration) => calibration,
        None if samples.is_empty() => Calibration::checked_in(),
        None => cost_table(&samples).or_kind(ErrorKind::InvalidInput)?,
    };
    Ok((calibration, found))
}

/// The cost table for these samples, labelled with this machine and today's date.
fn cost_table(samples: &[Sample]) -> crate::Result<Calibration> {
    let mut costs = Sample::costs(samples)?;
    costs.machine.name = super::machine();
    costs.machine.date = super::now();
    costs.machine.cpus = std::thread::available_parallelism().map_or(1, usize::from);
    Ok(costs)
}
