//! Checks *moments*, the logical times that name consistent states of all groups. The moments of commands must follow
//! causality. Reading a kept moment must show exactly the commands up to it, and the answer must never change.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use metadata::MemStore;
use metadata::read::answer;
use metadata::rows::history::{self, AsOf};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::read::{ReadAnswer, ReadResult};
use metadata::wire::types::Content;
use multicast::Moment;
use multicast::ids::{GroupId, SessionId};

use super::history::History;
use super::ledger::{Ledger, Observation};
use super::model::Model;
use super::{feed, restores, tree};

/// Checks the moments of all commands, and the final states of the groups at those moments.
pub fn check(
    ledger: &Ledger,
    history: &History<'_>,
    order: &[usize],
    stores: &BTreeMap<GroupId, MemStore>,
) -> Result<(), String> {
    check_commands(ledger, history)?;
    let executions = || order.iter().filter_map(|&number| history.first(number));
    let is_readable = |moment: &Moment| {
        stores
            .values()
            .all(|store| history::is_readable(store, *moment) == Ok(true))
    };
    let snapshots = stores
        .values()
        .flat_map(|store| history::retention(store).unwrap_or_default().snapshots);
    let moments: BTreeSet<Moment> = executions()
        .map(|execution| execution.moment)
        .chain(snapshots)
        .collect();
    let mut models = Vec::new();
    for moment in moments.into_iter().filter(is_readable) {
        let mut model = Model::default();
        let earlier = executions().filter(|execution| execution.moment <= moment && execution.outcome.is_ok());
        // An outcome may show commuting commands of later moments, and was compared in the whole order already.
        earlier.for_each(|execution| _ = model.play(&execution.op, &execution.outcome));
        let past = stores
            .iter()
            .map(|(group, store)| (*group, AsOf::new(store, moment)))
            .collect();
        tree::compare(&past, &model).map_err(|why| format!("at moment {moment}: {why}"))?;
        models.push((moment, model));
    }
    restores::check(stores, &models)?;
    feed::check(stores, &models)?;
    // Repeat the clients' reads of past moments on the final states. A read that was refused proves nothing.
    let is_answer = |result: &ReadResult| !matches!(result, Err(OpError::Errno(Errno::OutOfRange | Errno::Busy)));
    for (group, op, told) in ledger.past_reads.iter().filter(|(.., told)| is_answer(told)) {
        let now = stores.get(group).and_then(|store| answer::read(store, *group, op).ok());
        if let Some(now) = now.filter(|now| now != told && is_answer(now) && !is_folded(told, now)) {
            return Err(format!(
                "{op:?} ({:?}) in {group} has changed from {told:?} to {now:?}",
                op.past()
            ));
        }
    }
    Ok(())
}

/// Whether the answers differ only because inline bytes have since been moved into a blob. If those were the file's
/// only piece, that changes past moments too. The file's attributes must be the same.
fn is_folded(told: &ReadResult, now: &ReadResult) -> bool {
    match (told, now) {
        (
            Ok(ReadAnswer::Content {
                attr,
                content: Content::Inline(_) | Content::Mixed { .. },
            }),
            Ok(ReadAnswer::Content {
                attr: later,
                content: Content::Extents { .. } | Content::Mixed { .. },
            }),
        ) => attr == later,
        _ => false,
    }
}

/// A command has one moment, which is at least that of each earlier outcome in its session.
fn check_commands(ledger: &Ledger, history: &History<'_>) -> Result<(), String> {
    let mut seen: HashMap<SessionId, Moment> = HashMap::new();
    for observation in &ledger.seen {
        let (Observation::Submitted { id, .. } | Observation::Replied { id, .. }) = observation else {
            continue;
        };
        let Some(&number) = history.numbers.get(id) else {
            continue;
        };
        // A release neither carries a clock nor advances one.
        let Some(first) = history
            .first(number)
            .filter(|first| !matches!(*first.op, FsOp::ReleaseOrphans { .. }))
        else {
            continue;
        };
        if let Some(other) = history.executions[number]
            .values()
            .find(|other| other.moment != first.moment)
        {
            return Err(format!(
                "{id} has the moment {}, but in {} {}",
                first.moment, other.group, other.moment
            ));
        }
        let seen = seen.entry(id.session).or_default();
        if matches!(observation, Observation::Replied { .. }) {
            *seen = first.moment.max(*seen);
        } else if first.moment < *seen {
            return Err(format!(
                "{id} has the moment {}, but its client had seen {seen}",
                first.moment
            ));
        }
    }
    Ok(())
}
