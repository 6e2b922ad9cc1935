//! The lines that `globalfs status` prints below its tables: details that are no alarms, and then the alarms of
//! `health`.
//!
//! A `GroupView`'s `best` is the status of the replica that speaks for the group. A *sweep* deletes the blobs of a
//! bucket that were never referenced, and a *scrub* compares a bucket with the metadata. A *promise* is the protection
//! that `data set` or `place set --survive` has asked for.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::place::advise::Move;
use cluster::config::{Cluster, Region};
use cluster::text::{counted, plain};
use cluster::units::{ByteSize, TimeSpan};
use health::names::{node_name, region_name};
use health::promises::Verdict;
use health::status::alarms::Alarm;
use health::status::lag::Lag;
use health::status::{GroupView, NodeReport, backup, copies, following, space};
use indicatif::HumanBytes;
use metadata::wire::types::BlobId;
use multicast::ids::GroupId;
use partition_replica::status::{MissingCopies, ReplicaRole, ScrubStatus};

use crate::commands::place::advise::duration;
use crate::output::{red, yellow};

/// Shorter lags are not worth a line.
const LAG_SHOWN_MIN: Duration = Duration::from_secs(2);

/// For each group: how many blocked commands the table of unfinished ones leaves out, and which other groups do not
/// answer it.
pub fn silences(cluster: &Cluster, groups: &[GroupView<'_>]) -> String {
    let mut text = String::new();
    for (view, best) in groups.iter().filter_map(|view| Some((view, view.best?))) {
        let name = &view.group.name;
        if best.held_count > best.held.len() {
            let more = best.held_count - best.held.len();
            text.push_str(&format!(
                "\ngroup {name}: {more} more commands wait for unfinished ones\n"
            ));
        }
        for silent in &best.silent_groups {
            let (other, since) = (cluster.group_name(GroupId(silent.group)), since(silent.elapsed_ms));
            let refused = "new commands that involve both groups are refused, and clients retry them";
            text.push_str(&yellow(&format!(
                "\ngroup {name}: group {other} has not answered for {since}: {refused}\n"
            )));
        }
    }
    text
}

/// State transfers in progress, as their receivers see them.
pub fn transfers(cluster: &Cluster, nodes: &[NodeReport<'_>]) -> String {
    let mut text = String::new();
    for node in nodes {
        for group in node.answer.iter().flat_map(|status| &status.groups) {
            for copy in group.copies.iter().filter(|copy| !copy.is_sent) {
                let (name, from) = (&group.name, node_name(cluster, copy.peer));
                let (size, percent) = (ByteSize(copy.bytes), copy.percent);
                text.push_str(&format!(
                    "\n{}: the replica of group {name} is receiving a state transfer from {from}: {size}, about \
                     {percent} %\n",
                    node.name
                ));
            }
        }
    }
    text
}

/// A hint if no node answers at all.
pub fn no_answer(nodes: &[NodeReport<'_>]) -> String {
    if nodes.iter().any(|node| node.answer.is_ok()) {
        return String::new();
    }

    let hint = "no node answers: check that the nodes run, and that UDP passes in both directions between this machine \
                and their ports";
    format!("\n{}\n", yellow(hint))
}

/// For each node: replicas that did not report in time, postponed compaction, and blobs that wait for deletion.
pub fn of_nodes(nodes: &[NodeReport<'_>]) -> String {
    let mut text = String::new();
    for node in nodes {
        let late = node
            .answer
            .iter()
            .flat_map(|status| &status.groups)
            .filter(|group| group.role == ReplicaRole::Late);
        for group in late {
            let name = &group.name;
            text.push_str(&yellow(&format!(
                "\n{}: the replica of group {name} did not report its status in time\n",
                node.name
            )));
        }
        let Ok(status) = &node.answer else { continue };
        if let Some(problem) = &status.compactor.problem {
            let postponed = status.compactor.postponed;
            text.push_str(&yellow(&format!(
                "\n{}: the compaction of {postponed} files waits: {problem}\n",
                node.name
            )));
        }
        let Some(collector) = &status.collector else { continue };
        if collector.waiting > 0 || collector.problem.is_some() {
            let (waiting, collected) = (collector.waiting, collector.collected);
            text.push_str(&format!(
                "\n{}: {} waiting for deletion, {collected} deleted\n",
                node.name,
                counted(waiting, "blob")
            ));
        }
    }
    text
}

/// What files use and what buckets store, once a sweep has measured that.
pub fn used_and_stored(nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> String {
    let bucket = |(region, bytes)| format!("{} in {region}", HumanBytes(bytes));
    let stored: Vec<String> = space::stored(nodes).into_iter().map(bucket).collect();
    if stored.is_empty() {
        return String::new();
    }
    let used = space::used(groups).fold(0_u64, |all, (_, bytes)| all.saturating_add(bytes));
    format!(
        "\nfiles use {}; at their latest sweep the buckets stored {}\n",
        HumanBytes(used),
        stored.join(", ")
    )
}

/// The age of the backup, unless an alarm gives it.
pub fn backup(cluster: &Cluster, groups: &[GroupView<'_>]) -> String {
    match backup::age(groups) {
        _ if backup::delay(cluster, groups).is_some() => String::new(),
        Some(age) => format!("\n{}\n", backup::describe(age)),
        None if cluster.backup_key.is_some() || cluster.is_topology_unknown => String::new(),
        None => "\nthe backup is off: see `globalfs backup on`\n".to_owned(),
    }
}

/// One line for each region that lacks copies of a group's blobs, and for each scrub that is postponed or has found
/// something. `files` has the paths of the blobs whose copies have failed.
pub fn missing_copies(
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    groups: &[GroupView<'_>],
    files: &BTreeMap<BlobId, Vec<String>>,
) -> String {
    let line = |(group, missing): (&str, &MissingCopies)| {
        let (region, bytes, age) = (
            region_name(cluster, missing.region),
            HumanBytes(missing.bytes),
            copies::age(missing).as_secs(),
        );
        let lacks = format!(
            "{region} lacks {} ({bytes}) of group {group}, the oldest for {age} s",
            counted(missing.blobs, "blob")
        );
        let Some((blob, reason)) = &missing.failure else {
            return format!("{lacks}\n");
        };
        let file = files.get(blob).and_then(|files| files.first());
        let of = file.map_or_else(String::new, |file| format!(" of {}", plain(file)));
        red(&format!(
            "{lacks}; `globalfs data status` lists the failed copies, such as blob {blob}{of}: {reason}\n"
        ))
    };
    let scrub = |ScrubStatus {
                     region,
                     repairs,
                     unknown,
                     problem,
                     ..
                 }: &ScrubStatus| match problem {
        Some(problem) => Some(yellow(&format!("the scrub of {region} is postponed: {problem}\n"))),
        None => (repairs + unknown > 0).then(|| {
            yellow(&format!(
                "the last scrub of {region} found {repairs} lost or damaged blobs, and {unknown} unknown ones\n"
            ))
        }),
    };
    let lacking = copies::missing(cluster, groups).filter(|(_, missing)| missing.blobs > 0);
    let lines: String = lacking
        .map(line)
        .chain(copies::scrubs(nodes).filter_map(scrub))
        .collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

/// Names the regions that are set to have a replica of every group, and warns of each one that lacks a replica.
pub fn following_regions(cluster: &Cluster, groups: &[GroupView<'_>]) -> String {
    let following: Vec<&Region> = cluster.regions.iter().filter(|region| region.follows()).collect();
    if following.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = following.iter().map(|region| region.name.as_str()).collect();
    let mut text = format!("\nregions that follow every group: {}\n", names.join(", "));
    for region in following {
        let missing = following::missing(cluster, region, groups).join(", ");
        if !missing.is_empty() {
            let name = &region.name;
            text.push_str(&yellow(&format!(
                "{name} has no replica of {missing} yet: run `globalfs place apply`\n"
            )));
        }
    }
    text
}

/// One line for each lag that people would notice, and that is too short for an alarm.
pub fn lags(cluster: &Cluster, lags: &[Lag<'_>]) -> String {
    let line = |Lag { group, region, time }: &Lag<'_>| {
        yellow(&format!("{region} is {} s behind group {group}\n", time.as_secs()))
    };
    let shown = lags
        .iter()
        .filter(|lag| (LAG_SHOWN_MIN..=cluster.timeouts.lag).contains(&lag.time));

    let lines: String = shown.map(line).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

/// One line for each directory whose move would save much waiting.
pub fn misplaced(moves: &[Move]) -> String {
    let line = |Move {
                    tree,
                    to,
                    saves_seconds,
                    ..
                }: &Move| {
        let (path, saved) = (cluster::text::plain(&tree.path), duration(*saves_seconds));
        yellow(&format!(
            "\n{path} would have saved {saved} of waiting in the last hour on group {to}: see `globalfs place advise`"
        ))
    };
    if moves.is_empty() {
        String::new()
    } else {
        String::from_iter(moves.iter().map(line)) + "\n"
    }
}

/// Each alarm with its remedy.
pub fn alarms(alarms: &[Alarm]) -> String {
    let lines = |Alarm {
                     is_problem,
                     what,
                     action,
                 }: &Alarm| {
        let colour = if *is_problem { red } else { yellow };
        format!("\n{}\n{action}\n", colour(what))
    };
    alarms.iter().map(lines).collect()
}

/// The promises that are not kept, the unfinished commands, and a summary.
pub fn promises(assessment: &health::promises::Assessment<'_>) -> String {
    let kept = assessment.promises.iter().filter(|one| one.findings.is_empty()).count();
    let repairing = assessment
        .promises
        .iter()
        .filter(|one| Verdict::of(&one.findings) == Verdict::Repairing)
        .count();
    let summary = match assessment.promises.len() {
        _ if assessment.registry.is_none() => "the promises cannot be read".to_owned(),
        0 => "file contents without a data policy have one copy".to_owned(),
        all if repairing > 0 => {
            format!("{kept} of {all} promises are kept, and the nodes are checking or repairing {repairing}")
        }
        all => format!("{kept} of {all} promises are kept"),
    };
    alarms(&assessment.alarms()) + &format!("\n{summary}: see `globalfs doctor`\n")
}

/// Formats an elapsed time.
pub fn since(elapsed_ms: u64) -> String {
    TimeSpan(Duration::from_millis(elapsed_ms)).to_string()
}
