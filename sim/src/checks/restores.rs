//! Checks that the groups' final states can be rewound to past moments, and that they keep the moments which the backup
//! needs.
//!
//! A *moment* is a logical time that names one consistent state of all groups. History *keeps* those of snapshots, and
//! all in a recent *window*. A `Model` is the tree that a sequential execution gives.

use std::collections::BTreeMap;

use metadata::execute::restore;
use metadata::rows::backup::{self, Target};
use metadata::rows::history::{self, AsOf};
use metadata::{MemStore, check};
use multicast::Moment;
use multicast::ids::GroupId;

use super::model::Model;
use super::tree;

/// Moments that are restored in each run. Each takes a copy of all states.
const RESTORES: usize = 4;

/// `models` has the tree of each kept moment, in order.
pub fn check(stores: &BTreeMap<GroupId, MemStore>, models: &[(Moment, Model)]) -> Result<(), String> {
    let progress = stores
        .get(&GroupId::GLOBAL)
        .and_then(|global| backup::status(global).ok()?);
    // `point` is the moment that the backups of all groups have reached. A restore to it also needs the snapshots that
    // were deleted after it.
    if let Some(progress) = progress.filter(|progress| progress.point > Moment::ZERO) {
        let deleted = progress.deleted.iter().map(|(moment, _)| *moment);
        for moment in deleted.chain([progress.point]) {
            if stores
                .values()
                .any(|store| history::is_readable(store, moment) != Ok(true))
            {
                return Err(format!("the backup needs moment {moment}, which a group does not keep"));
            }
        }
    }
    for at in (0..models.len()).step_by(models.len().div_ceil(RESTORES).max(1)) {
        restore(stores, &models[..=at]).map_err(|why| format!("after a restore to {}: {why}", models[at].0))?;
    }
    Ok(())
}

/// Restores the last of the moments.
fn restore(stores: &BTreeMap<GroupId, MemStore>, models: &[(Moment, Model)]) -> Result<(), String> {
    let Some((moment, model)) = models.last() else {
        return Ok(());
    };
    let states = stores.iter().map(|(group, store)| (*group, (store, *moment))).collect();
    // A snapshot's moment may lie before the window. There is no target then, and nothing to check.
    let Some(target) = Target::choose(&states).map_err(|error| error.to_string())? else {
        return Ok(());
    };
    let mut restored = stores.clone();
    for (group, store) in &mut restored {
        restore::rewind(store, *group, &target, &mut |_| {}).map_err(|error| error.to_string())?;
    }
    if let Some(violation) = check::check(&restored).map_err(|error| error.to_string())?.first() {
        return Err(violation.to_string());
    }
    tree::compare(&restored, model)?;
    // The restored groups must still show their own past. Every third moment is compared.
    for (earlier, model) in models
        .iter()
        .rev()
        .step_by(3)
        .filter(|(earlier, _)| target.retention.keeps(*earlier))
    {
        let past = restored
            .iter()
            .map(|(group, store)| (*group, AsOf::new(store, *earlier)))
            .collect();
        tree::compare(&past, model).map_err(|why| format!("at moment {earlier}: {why}"))?;
    }
    Ok(())
}
