//! `globalfs doctor`: answers whether the data are safe.
//!
//! The report is a list of *points*, each with a severity and a remedy. They cover, in this order: whether the promises
//! (the protection that was asked for trees and groups) are kept, what each kind of failure would cost, whether the
//! backup and the history could undo a disaster or a mistake, and what is wrong with the machines now.
//!
//! A *source* is an outside bucket whose objects were imported as files. The cluster's *roster* lists the machines that
//! have joined by tokens, and the *chores*, work that the servers have yet to do.

mod imports;
mod losses;

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use cluster::units::TimeSpan;
use fs_client::Client;
use futures::future::join_all;
use maintenance::bucket_watch::sample;
use maintenance_core::promise::BucketHealth;
use metadata::wire::copies::BlobSample;
use metadata::wire::read::{ReadAnswer, ReadOp};
use multicast::ids::GroupId;
use serde::Serialize;
use tokio::time::timeout;

pub use self::imports::{Comparison, Hindrances};
use self::losses::Losses;
use crate::names::region_name;
use crate::promises::{self, Assessment, Remedy, UnfinishedCommand, Verdict, some_of};
use crate::sources::Dependence;
use crate::status::{self, GroupView, NodeReport, alarms, backup, certificates, clocks, links};

/// The limit for each query, so that a silent node or group does not hold up the report.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest window of history that counts as protection. A shorter one ends before a mistake is noticed.
const WINDOW_MIN_S: u32 = 3600;
/// The highest share of lost packets on a link that draws no warning. More loss slows everything down.
const LOSS_MAX: f64 = 0.05;

/// How bad a point is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Nothing is to be done.
    Good,
    /// A risk that no promise covers, or something that will pass.
    Warning,
    /// Something is wrong now.
    Problem,
}

/// One line of the answer.
#[derive(Debug, Serialize)]
pub struct Point {
    /// What the point is about, such as `If a disk dies`.
    pub topic: String,
    /// How bad the finding is.
    pub severity: Severity,
    /// The finding.
    pub what: String,
    /// What the operator can do about the finding.
    pub remedy: Remedy,
}

impl Point {
    fn good(topic: &str, what: impl Into<String>) -> Point {
        Point {
            topic: topic.into(),
            severity: Severity::Good,
            what: what.into(),
            remedy: Remedy::default(),
        }
    }

    fn warning(topic: &str, what: impl Into<String>, remedy: Remedy) -> Point {
        Point {
            severity: Severity::Warning,
            remedy,
            ..Point::good(topic, what)
        }
    }

    /// A problem or a warning, depending on `is_problem`.
    fn concern(topic: &str, (is_problem, what, remedy): (bool, String, Remedy)) -> Point {
        Point {
            severity: if is_problem {
                Severity::Problem
            } else {
                Severity::Warning
            },
            ..Point::warning(topic, what, remedy)
        }
    }
}

/// The answer, as `doctor --json` prints it.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The version of the JSON format.
    schema: u32,
    /// The worst [verdict](Verdict::name); `kept` if nothing is promised.
    pub verdict: &'static str,
    /// Some imported files cannot be read, whatever the verdict is.
    pub has_unreadable_imports: bool,
    /// The lines of the screen.
    pub points: Vec<Point>,
    promises: Vec<promises::Report>,
    unfinished_commands: Vec<UnfinishedCommand>,
}

/// Examines the cluster. With `probes`, the nodes first probe and sample the buckets anew.
pub async fn examine(client: &Client, cluster: &Cluster, probes: bool) -> Result<Report> {
    examine_beside(client, cluster, probes, std::future::ready(Comparison::default())).await
}

/// A sample of the blobs of each group that answers in time.
async fn draw_samples(
    client: &Client,
    cluster: &Cluster,
    groups: Vec<GroupId>,
) -> BTreeMap<GroupId, Vec<(u16, BlobSample)>> {
    let draws = groups
        .into_iter()
        .map(async |group| Some((group, sample::draw(client, cluster, group).await?)));
    join_all(draws).await.into_iter().flatten().collect()
}

/// As [`examine`], with a comparison of the imported files with their sources, which runs meanwhile.
pub async fn examine_beside(
    client: &Client,
    cluster: &Cluster,
    probes: bool,
    comparing: impl Future<Output = Comparison>,
) -> Result<Report> {
    let asking = async {
        match probes {
            // `true`: also look for a sample of the blobs.
            true => promises::probe_buckets(client, cluster, true).await,
            false => status::ask(client, cluster, READ_TIMEOUT).await,
        }
    };
    let drawing = draw_samples(client, cluster, cluster.groups.iter().map(|group| group.id).collect());
    let listing = async {
        let progress = timeout(READ_TIMEOUT, maintenance::backup::progress(client));
        let progress = if probes && cluster.backup_key.is_some() {
            progress.await.ok()?.ok()?
        } else {
            None
        };
        backup::lost_checkpoints(cluster, progress.as_ref())
            .await
            .into_iter()
            .next()
    };

    // Which groups still need which sources. `false` accepts answers from replicas that lag.
    let importing = Dependence::ask(client, cluster, READ_TIMEOUT, false);

    let (nodes, mut samples, places, history, gap, dependence, comparison) = tokio::join!(
        asking,
        drawing,
        places(client),
        of_history(client),
        listing,
        importing,
        comparing
    );
    if nodes.iter().all(|node| node.answer.is_err()) {
        let problem = "no node answers: check that the nodes run, and that UDP reaches their ports from this machine";
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }

    let assessment = Assessment::make(client, cluster, &nodes).await;
    let groups = status::views(cluster, &nodes);
    // After a failover, a new client spends its first attempt on the lost voters that its configuration names.
    let mut unsampled = Vec::from_iter(&groups);
    unsampled.retain(|view| view.has_primary && !samples.contains_key(&view.group.id));
    samples.extend(draw_samples(client, cluster, unsampled.iter().map(|view| view.group.id).collect()).await);
    let live = Vec::from_iter(
        cluster
            .nodes
            .iter()
            .zip(&nodes)
            .filter(|(_, report)| report.answer.is_ok())
            .map(|(node, _)| node),
    );
    // History may still keep the files of a removed tree.
    let intents = assessment.registry.iter().flat_map(|registry| registry.all_intents());
    let losses = Losses {
        only_trees: intents.filter(|intent| intent.policy.skips_volume).collect(),
        cluster,
        facts: &assessment.facts,
        live,
        places,
        samples,
        has_promises: !assessment.promises.is_empty(),
    };

    let mut points = of_promises(cluster, &assessment);
    points.extend(losses.points());
    let of_imports = imports::points(cluster, &dependence, &comparison);
    let has_unreadable_imports = of_imports.iter().any(|point| point.severity == Severity::Problem);
    points.extend(of_imports);
    points.extend([of_backup(cluster, &groups, gap), history]);
    points.extend(of_machines(cluster, &nodes, &groups, &assessment));
    Ok(Report {
        schema: 1,
        verdict: assessment.verdict().name(),
        has_unreadable_imports,
        points,
        promises: assessment.reports(),
        unfinished_commands: assessment.commands(),
    })
}

/// The paths of each group's top directories. Users know a group by these rather than by its name.
async fn places(client: &Client) -> BTreeMap<GroupId, Vec<String>> {
    let mut places: BTreeMap<GroupId, Vec<String>> = BTreeMap::new();
    for placed in timeout(READ_TIMEOUT, client.placements(1))
        .await
        .into_iter()
        .flatten()
        .flatten()
    {
        places.entry(placed.home).or_default().push(plain(&placed.path));
    }
    places
}

/// A point for each concern about a promise, and then the kept promises, merged by their wording.
fn of_promises(cluster: &Cluster, assessment: &Assessment<'_>) -> Vec<Point> {
    const TOPIC: &str = "Promises";
    let mut points = Vec::from_iter(
        assessment
            .concerns()
            .into_iter()
            .map(|concern| Point::concern(TOPIC, concern)),
    );
    match &assessment.registry {
        None => points.push(Point::warning(
            TOPIC,
            "they cannot be read from group global",
            Remedy::advice("Start the nodes that are down."),
        )),
        Some(registry) if !promises::is_derived(cluster, registry) => {
            points.push(Point::warning(
                TOPIC,
                "those made to directories before the upgrade are not recorded yet",
                Remedy::command(&["upgrade", "finish"]),
            ));
        }
        Some(_) => {}
    }

    points.extend(
        assessment
            .reminders()
            .into_iter()
            .map(|what| Point::warning(TOPIC, what, Remedy::default())),
    );

    let mut kept: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for report in assessment
        .reports()
        .into_iter()
        .filter(|report| report.verdict == Verdict::Kept.name())
    {
        kept.entry(report.promise).or_default().push(report.subject);
    }
    points.extend(
        kept.into_iter()
            .map(|(promise, subjects)| Point::good(TOPIC, format!("kept for {}: {promise}", some_of(subjects)))),
    );
    if points.is_empty() {
        points.push(Point::good(
            TOPIC,
            "none were made with `data set` or `place set --survive`",
        ));
    }
    points
}

/// Whether the backup could restore the files after the loss of all servers. `gap` describes a checkpoint that the
/// buckets lack.
fn of_backup(cluster: &Cluster, groups: &[GroupView<'_>], gap: Option<String>) -> Point {
    const TOPIC: &str = "If all servers die";
    if let Some(gap) = gap {
        return Point::concern(TOPIC, (true, gap, Remedy::default()));
    }

    let saved = if cluster.token_roster().is_some() {
        "the recovery file"
    } else {
        "content.keys"
    };
    match backup::age(groups) {
        Some(_)
            if cluster
                .token_roster()
                .is_some_and(|roster| roster.verified != cluster.recovery_edition()) =>
        {
            Point::warning(
                TOPIC,
                "all files are lost unless the current recovery file is saved",
                Remedy::advice(
                    "Copy `recovery` from a server's directory to a safe place, and check the copy with `globalfs backup verify --recovery FILE`.",
                ),
            )
        }
        Some(age) if age.is_restorable && backup::delay(cluster, groups).is_none() => Point::good(
            TOPIC,
            format!(
                "the buckets and your copy of {saved} restore the files; {}",
                backup::describe(age)
            ),
        ),
        None if cluster.backup_key.is_none() && !cluster.is_topology_unknown => {
            let remedy = Remedy::advice("Keep a copy of content.keys away from the servers and buckets, then run");
            Point::warning(
                TOPIC,
                "all files are lost, because the backup is off",
                remedy.then(&["backup", "on", "--key-saved"]),
            )
        }
        age => {
            let what = age.map_or("the age of the backup is unknown".into(), backup::describe);
            Point::warning(
                TOPIC,
                what,
                Remedy::advice("`globalfs backup status` says what holds it up."),
            )
        }
    }
}

/// Whether the history could bring back files that were removed by mistake.
async fn of_history(client: &Client) -> Point {
    const TOPIC: &str = "After an rm -r";
    let asking = client.query(GroupId::GLOBAL, ReadOp::History);
    let Ok(Ok(Ok(ReadAnswer::History(history)))) = timeout(READ_TIMEOUT, asking).await else {
        return Point::warning(
            TOPIC,
            "unknown, because group global does not report on history",
            Remedy::default(),
        );
    };

    let remedy = Remedy::command(&["history", "on", "--window", "1d"]);
    let span = |seconds: u32| TimeSpan(Duration::from_secs(seconds.into()));
    match history.catalog.window_s {
        Some(window @ WINDOW_MIN_S..) => Point::good(
            TOPIC,
            format!("`globalfs restore` brings the files back for {}", span(window)),
        ),
        Some(window) => Point::warning(
            TOPIC,
            format!("files that no snapshot has are lost after {}", span(window)),
            remedy,
        ),
        None => Point::warning(TOPIC, "the files are lost, because history is off", remedy),
    }
}

/// What is wrong with nodes, links and buckets now, followed by one point that lists the checks that have passed.
fn of_machines(
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    groups: &[GroupView<'_>],
    assessment: &Assessment<'_>,
) -> Vec<Point> {
    const TOPIC: &str = "Right now";
    let alarms = alarms::of_machines(cluster, nodes, groups).into_iter();
    let mut points = Vec::from_iter(
        alarms.map(|alarm| Point::concern(TOPIC, (alarm.is_problem, alarm.what, Remedy::advice(alarm.action)))),
    );

    let damaged = assessment
        .facts
        .regions
        .iter()
        .filter(|(_, region)| matches!(region.bucket, BucketHealth::Suspect | BucketHealth::Unstamped));
    let damaged = some_of(damaged.map(|(number, _)| region_name(cluster, *number)));
    let lossy = some_of(
        links::lines(nodes)
            .into_iter()
            .filter(|(_, line)| line.loss > LOSS_MAX)
            .map(|((from, to), _)| format!("{from} to {to}")),
    );
    let tunnelled = some_of(nodes.iter().flat_map(|node| &node.answer).flat_map(|status| {
        status
            .observations
            .tunnelled
            .iter()
            .map(|to| format!("{} to {to}", status.name))
    }));
    let layouts = nodes
        .iter()
        .flat_map(|node| &node.answer)
        .flat_map(|status| &status.observations.layout);
    let obstacle = some_of(layouts.filter_map(|layout| layout.problem.clone()));
    let chores = some_of(
        cluster
            .roster
            .iter()
            .flat_map(|roster| roster.all_chores())
            .map(|chore| chore.to_string()),
    );
    let pinned = some_of(
        cluster
            .roster
            .iter()
            .flat_map(|roster| &roster.pinned)
            .filter(|name| cluster.group(name).is_ok())
            .cloned(),
    );

    for (subjects, what, advice) in [
        (&obstacle, "the servers cannot change their layout", "They keep trying."),
        (
            &chores,
            "the servers have not finished",
            "Work in a region begins once its servers have answered for a minute: start those that are down, or add some.",
        ),
        (
            &pinned,
            "dead servers are not replaced in these groups, whose members were chosen by hand",
            "`globalfs group auto` ends that.",
        ),
        (
            &tunnelled,
            "these links use TCP, where votes wait behind bulk data",
            "Let UDP pass between those servers.",
        ),
        (
            &damaged,
            "these regions' buckets are new or have lost contents",
            "`globalfs data status --wait` names the files that cannot be refilled.",
        ),
        (
            &lossy,
            "these links lose more than 5 % of their packets",
            "Check the network between those regions.",
        ),
        (
            &sharing_machines(nodes),
            "these nodes share a machine, and would die together",
            "Give each node a server of its own.",
        ),
    ] {
        points.extend(
            (!subjects.is_empty())
                .then(|| Point::warning(TOPIC, format!("{what}: {subjects}"), Remedy::advice(advice))),
        );
    }

    let probes = nodes
        .iter()
        .flat_map(|node| &node.answer)
        .map(|status| &status.observations.buckets);
    let are_buckets_usable = probes.into_iter().all(|reports| {
        reports.iter().filter(|report| report.problem.is_none()).count() >= assessment.facts.regions.len()
    });
    let checks = [
        (
            "network",
            nodes.iter().all(|node| node.answer.is_ok())
                && links::broken(nodes).is_empty()
                && lossy.is_empty()
                && tunnelled.is_empty(),
        ),
        (
            "clocks",
            clocks::problems(nodes).is_empty() && clocks::warnings(nodes, groups).is_empty(),
        ),
        (
            "buckets and their keys",
            are_buckets_usable && damaged.is_empty() && nodes.iter().all(|node| node.answer.is_ok()),
        ),
        ("master keys", alarms::missing_keys(nodes).is_empty()),
        ("certificates", certificates::alarms(cluster, nodes).is_empty()),
    ];
    let sound = Vec::from_iter(
        checks
            .into_iter()
            .filter_map(|(name, is_sound)| is_sound.then_some(name)),
    );
    points.extend((!sound.is_empty()).then(|| Point::good("Sound", sound.join(", "))));
    points
}

/// Lists the nodes that run on the same machine as another node.
fn sharing_machines(nodes: &[NodeReport<'_>]) -> String {
    let mut by_machine: BTreeMap<&String, Vec<String>> = BTreeMap::new();
    for status in nodes.iter().flat_map(|node| &node.answer) {
        if let Some(machine) = &status.observations.machine {
            by_machine.entry(machine).or_default().push(status.name.clone());
        }
    }
    some_of(by_machine.into_values().filter(|names| names.len() > 1).flatten())
}
