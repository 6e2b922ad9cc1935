//! Reports on imported files: how current they are, what that costs, and whether they can be read.
//!
//! A *source* is a bucket whose objects were imported as files. The node that leads `global` repeats the *followed*
//! imports; one repetition is a *pass*. All figures here are from that node's status.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::config::sources::FollowedImport;
use cluster::text::{counted, plain};
use cluster::units::TimeSpan;
use fs_client::{Client, GroupId};
use partition_replica::status::{FollowStatus, NodeStatus, ReplicaRole, SourceRequests, SourceStatus};
use serde::Serialize;

use super::NodeReport;
use super::alarms::Alarm;
use crate::metrics::{Sample, labels, put};
use crate::sources::{Dependence, SourceReport};

/// An import is *stale* if its age exceeds this many intervals and `STALE_GRACE_SECONDS`. Passes that succeed keep it
/// below two. `packaging/prometheus/alerts.yml` has the same figures.
const STALE_INTERVALS: u64 = 3;
const STALE_GRACE_SECONDS: u64 = 60;
const NAME_CHARS_MAX: usize = 120;
/// A node that is down must not hold up the list of sources for long.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// What `globalfs source list` and the console show.
#[derive(Serialize)]
pub struct SourceList {
    /// The sources that are listed or needed.
    pub sources: Vec<ListedSource>,
    /// The groups that do not answer, and whose files are therefore not counted.
    pub silent_groups: Vec<String>,
}

/// One source.
#[derive(Serialize)]
pub struct ListedSource {
    /// What depends on it.
    #[serde(flatten)]
    pub report: SourceReport,
    /// Its followed imports.
    pub follows: Vec<ListedFollow>,
}

/// One followed import.
#[derive(Serialize)]
pub struct ListedFollow {
    /// The node that follows it. If none reports on it, `status` has only what was asked for.
    pub node: Option<String>,
    /// It is much older than its interval allows.
    pub is_stale: bool,
    /// The node's report.
    #[serde(flatten)]
    pub status: FollowStatus,
}

impl SourceList {
    /// Asks the groups, and waits up to `patience` for each. Asks the nodes too, if anything is followed.
    pub async fn ask(client: &Client, cluster: &Cluster, patience: Duration) -> SourceList {
        let ask_nodes = async {
            if cluster.sources.values().all(|source| source.follows.is_empty()) {
                return Vec::new();
            }
            super::ask(client, cluster, NODE_TIMEOUT.min(patience)).await
        };
        // `false`: the answers need not include the groups' latest commits.
        let (dependence, nodes) = tokio::join!(Dependence::ask(client, cluster, patience, false), ask_nodes);

        let mut sources = Vec::new();
        for report in dependence.reports(cluster) {
            let entry = cluster.sources.get(&report.name);
            let imports = entry.iter().flat_map(|entry| &entry.follows);
            let follows = imports.map(|import| listed_follow(follower(&nodes), &report.name, import));
            sources.push(ListedSource {
                follows: follows.collect(),
                report,
            });
        }
        SourceList {
            sources,
            silent_groups: dependence.silent_groups,
        }
    }
}

fn listed_follow(follower: Option<&NodeStatus>, source: &str, import: &FollowedImport) -> ListedFollow {
    if let Some(node) = follower
        && let Some(seen) = node.observations.sources.iter().find(|seen| seen.name == source)
        && let Some(status) = seen.follows.iter().find(|status| is_about(status, import))
    {
        return ListedFollow {
            node: Some(node.name.clone()),
            is_stale: is_stale(status),
            status: status.clone(),
        };
    }
    ListedFollow {
        node: None,
        is_stale: false,
        status: FollowStatus {
            folder: import.folder.clone(),
            directory: import.directory,
            interval_seconds: import.interval_s,
            effective_interval_seconds: import.interval_s,
            ..FollowStatus::default()
        },
    }
}

fn is_about(status: &FollowStatus, import: &FollowedImport) -> bool {
    status.folder == import.folder && status.directory == import.directory
}

/// The status of the primary of `global`. A deposed one may not know it yet, so the highest ballot wins.
fn follower<'a>(nodes: &'a [NodeReport<'_>]) -> Option<&'a NodeStatus> {
    let statuses = nodes.iter().flat_map(|node| &node.answer);
    statuses
        .filter(|status| leading_ballot(status).is_some())
        .max_by_key(|status| leading_ballot(status))
}

fn leading_ballot(status: &NodeStatus) -> Option<u64> {
    let replica = status
        .groups
        .iter()
        .find(|replica| replica.group == GroupId::GLOBAL.0)?;
    if replica.role != ReplicaRole::Primary {
        return None;
    }
    Some(replica.ballot_round)
}

fn observed<'a>(nodes: &'a [NodeReport<'_>]) -> &'a [SourceStatus] {
    follower(nodes).map_or(&[], |status| &status.observations.sources)
}

fn is_stale(status: &FollowStatus) -> bool {
    let allowed = status.effective_interval_seconds.saturating_mul(STALE_INTERVALS);
    status.age_seconds > allowed.saturating_add(STALE_GRACE_SECONDS)
}

/// The sources that have unreadable files.
pub(super) fn unreadable_alarms(nodes: &[NodeReport<'_>]) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    for source in observed(nodes).iter().filter(|source| source.unreadable_slices > 0) {
        alarms.push(Alarm {
            is_problem: true,
            what: format!(
                "files of source {} cannot be read, because their objects have changed or are gone",
                plain(&source.name)
            ),
            action:
                "`globalfs fsck --online` names them. Repeat the import, put the objects back, or remove the files."
                    .into(),
        });
    }
    alarms
}

/// The followed imports that are stale, or whose last pass had failures.
pub(super) fn follow_alarms(nodes: &[NodeReport<'_>]) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    for source in observed(nodes) {
        let follows = source.follows.iter();
        alarms.extend(follows.filter_map(|status| follow_alarm(&source.name, status)));
    }
    alarms
}

/// What is wrong with a followed import. It is a problem only if failures have made the import stale: a pass over many
/// new objects may just be slow.
pub fn follow_alarm(source: &str, status: &FollowStatus) -> Option<Alarm> {
    let subject = if status.folder.is_empty() {
        format!("source {}", plain(source))
    } else {
        format!("folder {} of source {}", brief_name(&status.folder), plain(source))
    };
    let age = TimeSpan(Duration::from_secs(status.age_seconds));

    if let Some(problem) = &status.problem {
        return Some(Alarm {
            is_problem: is_stale(status),
            what: format!("{subject} has not been imported for {age}: {}", plain(problem)),
            action: format!(
                "The nodes try again. Check the bucket, its keys on every node, and the directory; or end that with \
                 `globalfs source unfollow {}`.",
                plain(source)
            ),
        });
    }
    if is_stale(status) {
        return Some(Alarm {
            is_problem: false,
            what: format!("{subject} has not been imported for {age}, because a pass is still running"),
            action: "Many new objects take their time. Otherwise check whether the bucket is slow, or throttles."
                .into(),
        });
    }
    if status.failed == 0 {
        return None;
    }
    let example = status.first_failure.as_deref().map(plain);
    Some(Alarm {
        is_problem: false,
        what: format!(
            "the last import of {subject} had {}{}",
            counted(status.failed, "failure"),
            example
                .map(|example| format!("; the first: {example}"))
                .unwrap_or_default()
        ),
        action: "The same `globalfs import` with `--delete --dry-run` names them.".into(),
    })
}

/// A folder or a key for an alarm, in which backticks would mark a command.
pub fn brief_name(name: &str) -> String {
    let mut shown = String::from_iter(name.chars().take(NAME_CHARS_MAX));
    if shown.len() < name.len() {
        shown.push('…');
    }
    plain(&shown).replace('`', r"\u{60}")
}

pub(super) fn put_metrics(text: &mut String, nodes: &[NodeReport<'_>]) {
    let sources = observed(nodes);
    let unreadable = sources
        .iter()
        .map(|source| Sample::new(&[("source", &source.name)], source.unreadable_slices as f64));
    put(
        text,
        "source_unreadable_slices",
        "Pieces of imported files whose objects have changed or are gone",
        unreadable,
    );
    put(
        text,
        "source_age_seconds",
        "Time since the last complete pass of a followed import began",
        samples(sources, |status| status.age_seconds),
    );
    put(
        text,
        "source_interval_seconds",
        "Time between the passes of a followed import, after stretching",
        samples(sources, |status| status.effective_interval_seconds),
    );
    put(
        text,
        "source_pass_failing",
        "1 if the last pass of a followed import has failed as a whole",
        samples(sources, |status| status.problem.is_some().into()),
    );
    put(
        text,
        "source_conflicts",
        "Files that the last complete pass has kept, because they were made or changed in the volume",
        samples(sources, |status| status.conflicts),
    );
    put(
        text,
        "source_failed_objects",
        "Objects that the last complete pass could not import",
        samples(sources, |status| status.failed),
    );
    put(
        text,
        "source_requests_per_day",
        "Requests to a source in a day of passes like the last complete one",
        request_samples(sources, |status| status.requests_per_day),
    );
    put(
        text,
        "source_requests_total",
        "Requests of complete passes and refreshes to a source",
        request_samples(sources, |status| status.requests_total),
    );
}

fn samples(sources: &[SourceStatus], value: fn(&FollowStatus) -> u64) -> Vec<Sample> {
    let mut samples = Vec::new();
    for source in sources {
        for status in &source.follows {
            samples.push(Sample {
                labels: labels_of(&source.name, status),
                value: value(status) as f64,
            });
        }
    }
    samples
}

fn request_samples(sources: &[SourceStatus], requests: fn(&FollowStatus) -> SourceRequests) -> Vec<Sample> {
    let mut samples = Vec::new();
    for source in sources {
        for status in &source.follows {
            let SourceRequests { listings, reads } = requests(status);
            for (kind, count) in [("listing", listings), ("read", reads)] {
                samples.push(Sample {
                    labels: format!("{},{}", labels_of(&source.name, status), labels(&[("kind", kind)])),
                    value: count as f64,
                });
            }
        }
    }
    samples
}

/// One folder may be imported into several directories, so the labels have both.
fn labels_of(source: &str, status: &FollowStatus) -> String {
    let directory = status.directory.to_string();
    labels(&[
        ("source", source),
        ("folder", &status.folder),
        ("directory", &directory),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(age_seconds: u64, problem: Option<&str>) -> FollowStatus {
        FollowStatus {
            folder: "a\u{1b}[2J".into(),
            effective_interval_seconds: 60,
            age_seconds,
            problem: problem.map(String::from),
            ..FollowStatus::default()
        }
    }

    fn is_problem(status: &FollowStatus) -> Option<bool> {
        follow_alarm("lake", status).map(|alarm| alarm.is_problem)
    }

    #[test]
    fn import_is_a_problem_only_once_failures_have_made_it_stale() {
        assert_eq!(is_problem(&status(240, None)), None);
        assert_eq!(is_problem(&status(241, None)), Some(false));
        assert_eq!(is_problem(&status(240, Some("denied"))), Some(false));
        assert_eq!(is_problem(&status(241, Some("denied"))), Some(true));
    }

    #[test]
    fn name_neither_marks_a_command_nor_fills_the_screen() {
        assert_eq!(brief_name("a`b"), r"a\u{60}b");
        assert_eq!(brief_name(&"ü".repeat(1000)), "ü".repeat(NAME_CHARS_MAX) + "…");
    }

    #[test]
    fn alarm_passes_no_control_characters_of_the_bucket_on() {
        let alarm = follow_alarm("lake", &status(0, Some("\u{1b}[2J"))).expect("an alarm");
        assert!(!alarm.what.contains('\u{1b}'), "{}", alarm.what);
    }
}
