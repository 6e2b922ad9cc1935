//! Takes a region out of the cluster, provided that no file needs it.
//!
//! Mounts may still write to the region's bucket while it is checked. So the region is checked, marked as *closing*,
//! and checked again once its mounts have had time to flush. Only then is it marked as removed. A failure clears the
//! closing mark.

use std::cell::Cell;

use cluster::config::topology::Topology;
use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::{ClientOptions, topology};
use metadata::wire::registry::CommandKind;

use super::{GRACE, fate_of, risk};
use crate::data;
use crate::operator::Operator;
use crate::usage::{self, Location, Usage};

/// The fate of a removed region's bucket.
pub struct Removed<'a> {
    /// Whether the bucket may be deleted, in words.
    pub fate: String,
    /// The regions that still use it.
    pub users: Vec<&'a str>,
}

/// Removes a region without nodes. If files need its bucket, outputs their paths and fails. With
/// `gives_up_history`, their past versions do not count.
pub async fn run<'a>(
    operator: &Operator<'a>,
    file: &Cluster,
    client_options: &ClientOptions,
    region: &Region,
    gives_up_history: bool,
) -> Result<Removed<'a>> {
    let name = region.name.as_str();
    let nodes: Vec<&str> = operator
        .cluster
        .nodes
        .iter()
        .filter(|node| node.region == name)
        .map(|node| &*node.name)
        .collect();
    if !nodes.is_empty() {
        let problem = format!(
            "region {name} has the nodes {}: drain and remove them first",
            nodes.join(", ")
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    if operator.cluster.regions.len() == 1 {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("{name} is the cluster's last region"),
        ));
    }
    let host = operator.cluster.host_of_bucket(region);
    let loses_history = Cell::new(false);

    // Fails, with a remedy, if a group, a data policy or a file still needs the region.
    let is_needed = async || {
        let leave_out = format!("drop it from the policy with `globalfs data set PATH --remove {name}`");
        if data::is_in_volume_policy(operator.client, operator.cluster, region).await? {
            let problem = format!(
                "region {name} keeps copies for the whole volume: drop it from the policy with `globalfs data set / --remove {name}`"
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        let mut usage = usage::scan(operator, client_options, Location::Bucket(region.number)).await?;
        // Other regions may have its blobs, and it may have the last copy of theirs.
        let risk = risk::assess_departure(operator, client_options, region, &[]).await?;
        if !risk.policies.is_empty() {
            let named = Usage {
                count: risk.policies.len() as u64,
                paths: risk.policies,
                ..Usage::default()
            };
            let what = format!("region {name} is in the data policy of");
            return Err(named.refuse(operator.progress, &what, &leave_out));
        }
        let count = risk.paths.len().max(usize::from(risk.blobs.len() > risk.past.blobs)) as u64;
        loses_history.set(risk.past.blobs > 0);
        if count == 0 && risk.past.blobs > 0 && !gives_up_history {
            let copying = if host.lost.is_some() {
                ""
            } else {
                "copy them with `globalfs data set / --add REGION`, "
            };
            let doubt = risk
                .problems
                .first()
                .map(|problem| format!(", but {problem}"))
                .unwrap_or_default();
            let problem = format!(
                "region {name} has the only copy of {}{doubt}: {copying}delete any such snapshots and let \
                     history's window pass, or give them up with --force; nothing was removed",
                risk.past.describe()
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        if let Some(problem) = risk.problems.first().filter(|_| risk.unconfirmed > 0) {
            let problem = format!(
                "{} blobs may need region {name}: {problem}; nothing was removed",
                risk.unconfirmed
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        usage = Usage {
            count,
            paths: risk.paths,
            ..usage
        };
        // A bucket that could not be listed may have the copies, so nobody must be told to delete anything.
        if let Some(problem) = risk.problems.first().filter(|_| count > 0) {
            let problem = format!("{count} files may need region {name}, but {problem}; nothing was removed");
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        risk.problems.iter().for_each(|problem| operator.progress.warn(problem));
        let remedy = match host.lost {
            Some(_) => "copy their blobs from a backup into another region's bucket, or delete them",
            None => {
                "`globalfs data set PATH --add REGION` copies them to another region, and so does \
                 `cp -a --reflink=never FILE NEW && mv NEW FILE` on a mount there"
            }
        };
        let what = format!("region {name} has the only copy of");
        if usage.count > 0 {
            Err(usage.refuse(operator.progress, &what, remedy))
        } else {
            Ok(())
        }
    };

    // Writes the region's marks `closing` and `removed`, in this order of arguments, to the topology.
    let mark = async |closing: bool, removed: bool| {
        let mark = |next: &mut Topology, _| {
            if let Some(node) = next
                .nodes
                .iter()
                .find(|node| removed && !node.removed && node.region == name)
            {
                let problem = format!(
                    "{} has joined region {name} meanwhile: drain and remove it first",
                    node.name
                );
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }

            for known in next.regions.iter_mut().filter(|known| known.name == name) {
                known.closing = closing;
                known.removed |= removed;
            }
            next.caches.retain(|cache| !removed || cache.region != name);
            Ok(())
        };
        topology::change(operator.client, file, mark).await
    };

    let remove_if_empty = async || {
        is_needed().await?;
        mark(true, false).await?;
        operator.progress.step(format!(
            "waiting {} s for the region's mounts to flush their writes and unmount",
            GRACE.as_secs()
        ));
        tokio::time::sleep(GRACE).await;
        is_needed().await?;
        mark(false, true).await.map(drop)
    };

    let removing = async {
        let removed = remove_if_empty().await;
        if removed.is_err() {
            mark(false, false).await?;
        }
        removed
    };
    let command = operator
        .unfinished(
            CommandKind::Membership,
            &format!("region {}", region.number),
            &["region", "remove", name],
        )
        .await;
    command.option(gives_up_history, &["--force"]).run(removing).await?;
    if loses_history.get() {
        operator.progress.warn(
            "`doctor`, `fsck` and `backup verify` report the lost versions for as long as a snapshot or history's window \
             has them; `globalfs history on --window 1m` shortens that, but ends everybody's undo",
        );
    }

    let (fate, users) = fate_of(&region.bucket, operator.cluster, &[region]);
    Ok(Removed { fate, users })
}
