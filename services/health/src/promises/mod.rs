//! Assesses whether a cluster keeps its promises. Every report on protection comes from here.
//!
//! A *promise* is the protection that was asked for a tree or a group, such as copies in certain regions. A tree's
//! promise is stored as an *intent* in the *registry*, the rows of the group `global` that also record buckets and
//! unfinished commands. An `Assessment` reads the registry, gathers facts from the nodes' statuses, looks at the top of
//! each promised tree, and passes all that to the pure [judge](maintenance_core::promise).

mod facts;
mod remedies;
mod trees;
mod wording;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::config::Cluster;
use cluster::progress::Loss;
use cluster::text::plain;
use fs_client::Client;
use maintenance::registry::is_running;
use maintenance_core::promise::{Facts, Finding, Promise, breach, judge};
use metadata::wire::registry::{Intent, Registry, Subject};
use metadata::wire::types::InodeId;
use multicast::ids::{GroupId, ReplicaId};
use multicast::levels::REGISTRY_LEVEL;
use partition_replica::status::ReplicaRole;
use serde::Serialize;
use tokio::time::timeout;

use crate::status::alarms::Alarm;
use crate::status::{self, NodeReport};

pub use facts::{fate_without, probe_buckets};
pub use maintenance_core::promise::Verdict;
pub use remedies::{Remedy, command_line};
pub use trees::{is_followed_by, successor_of};
pub use wording::{describe, some_of};

/// After this long, the registry counts as unreadable.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// To whom a promise was made.
#[derive(Clone, Debug)]
pub enum Holder {
    /// A tree, with its present path.
    Tree(Intent),
    /// The files of a group that follow the volume's policy.
    Group(GroupId),
}

/// A promise and its judgement.
pub struct Judged {
    /// The tree or group to which the promise was made.
    pub holder: Holder,
    /// What was promised.
    pub promise: Promise,
    /// Why the promise is not kept, the worst first; empty if it is kept.
    pub findings: Vec<Finding>,
}

/// A judged promise in words.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// A path, or `group NAME`.
    pub subject: String,
    /// What was promised.
    pub promise: String,
    /// See [`Verdict::name`].
    pub verdict: &'static str,
    /// Why the promise is not kept, the worst first.
    pub reasons: Vec<String>,
    /// What mends the first of the reasons, and all others that need an operator.
    pub remedy: Remedy,
}

/// An operator's command that the registry records as begun and not ended.
#[derive(Debug, Serialize)]
pub struct UnfinishedCommand {
    /// The id that `doctor --forget` takes.
    pub id: String,
    /// The command line that finishes the command.
    pub line: String,
    /// The command has not failed, and its process has sent a heartbeat in the last seconds.
    pub is_running: bool,
    /// Some data lack a protection until the command has finished.
    pub is_protecting: bool,
    /// The error with which the command has stopped.
    pub failure: Option<String>,
}

/// All promises of a cluster at one time.
pub struct Assessment<'a> {
    cluster: &'a Cluster,
    /// What was observed.
    pub facts: Facts,
    /// `None` if the registry could not be read. There may then be promises that `promises` lacks.
    pub registry: Option<Arc<Registry>>,
    /// The promises of trees, and then those of groups.
    pub promises: Vec<Judged>,
    /// What has become of the promised trees. Their promises have been moved to `promises`.
    trees: trees::ObservedTrees,
}

/// Whether all trees with a protection have their intents: older releases recorded none.
pub fn is_derived(cluster: &Cluster, registry: &Registry) -> bool {
    let level = cluster.groups[0]
        .founded
        .map_or(cluster.volume.level, |founded| founded.level);
    level >= REGISTRY_LEVEL || registry.entries.contains_key(&Subject::Derivation)
}

impl<'a> Assessment<'a> {
    /// Gathers the facts and judges all promises. Takes at most five seconds, and reads only the path to each tree, not
    /// its contents.
    pub async fn make(client: &Client, cluster: &'a Cluster, nodes: &[NodeReport<'_>]) -> Assessment<'a> {
        let registry = read_registry(client, nodes).await;
        let facts = facts::observe(cluster, nodes, registry.as_deref());
        let known = registry.clone().unwrap_or_default();
        let mut trees = trees::observe(client, cluster, &known).await;

        let judged = |(holder, mut promise): (Holder, Promise)| {
            // Removed regions and deleted groups are no longer required, except for a region that the tree is to
            // outlive.
            promise.policy = promise
                .policy
                .filtered(|region| !cluster.is_removed(region) || promise.survives.contains(&region));
            promise.groups.retain(|group| !cluster.deleted_groups.contains(group));
            promise
                .groups_above
                .retain(|group| !cluster.deleted_groups.contains(group));
            (!promise.policy.regions.is_empty()).then(|| Judged {
                findings: judge(&promise, &facts),
                holder,
                promise,
            })
        };
        let of_groups = facts::group_promises(cluster, nodes, &known);
        let promises = trees.promises.drain(..).chain(of_groups).filter_map(judged).collect();
        Assessment {
            cluster,
            facts,
            registry,
            promises,
            trees,
        }
    }

    /// The promise of the tree whose top inode is `top`.
    pub fn of_tree(&self, top: InodeId) -> Option<&Judged> {
        self.promises
            .iter()
            .find(|one| matches!(&one.holder, Holder::Tree(intent) if intent.top.ino == top))
    }

    /// The promises that cover an inode: that of the nearest promised tree, and the volume's for the inode's `group`,
    /// unless the inode leaves that out. `way` has the inodes on its path, from the root down.
    pub fn covering(&self, way: &[InodeId], group: Option<GroupId>) -> Vec<Report> {
        let top = self
            .registry
            .as_ref()
            .and_then(|registry| way.iter().rfind(|ino| registry.intent(**ino).is_some()));
        let of_group = self
            .promises
            .iter()
            .filter(|one| matches!(one.holder, Holder::Group(id) if Some(id) == group));
        top.and_then(|top| self.of_tree(*top))
            .into_iter()
            .chain(of_group)
            .map(|one| self.report(one))
            .collect()
    }

    /// The worst verdict. A protection that a command has yet to give is not kept.
    pub fn verdict(&self) -> Verdict {
        self.verdicts().max().unwrap_or(Verdict::Kept)
    }

    /// One verdict for each promise and each unfinished command that adds protection, plus `Unknown` if the list of
    /// promises may be incomplete.
    fn verdicts(&self) -> impl Iterator<Item = Verdict> {
        let protecting = self.commands().into_iter().filter(|command| command.is_protecting);
        let of_commands = protecting.map(|command| {
            if command.is_running {
                Verdict::Repairing
            } else {
                Verdict::Broken
            }
        });
        let is_complete = self
            .registry
            .as_ref()
            .is_some_and(|registry| is_derived(self.cluster, registry));
        let of_promises = self.promises.iter().map(|one| Verdict::of(&one.findings));
        of_promises
            .chain(of_commands)
            .chain((!is_complete).then_some(Verdict::Unknown))
    }

    /// The number of promises with each verdict.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        Verdict::ALL
            .map(|verdict| {
                (
                    verdict.name().to_owned(),
                    self.verdicts().filter(|one| *one == verdict).count() as u64,
                )
            })
            .into()
    }

    /// One promise in words.
    pub fn report(&self, judged: &Judged) -> Report {
        let Judged {
            holder,
            promise,
            findings,
        } = judged;
        Report {
            subject: wording::subject(self.cluster, holder),
            promise: describe(self.cluster, promise) + &wording::suspensions(self.cluster, promise),
            verdict: Verdict::of(findings).name(),
            reasons: findings
                .iter()
                .map(|finding| wording::reason(self.cluster, finding))
                .collect(),
            remedy: remedies::remedy(self.cluster, &self.facts, holder, findings),
        }
    }

    /// All promises in words, the worst first.
    pub fn reports(&self) -> Vec<Report> {
        let mut all = Vec::from_iter(&self.promises);
        all.sort_by_key(|one| std::cmp::Reverse(Verdict::of(&one.findings)));
        all.into_iter().map(|one| self.report(one)).collect()
    }

    /// The commands that have not ended.
    pub fn commands(&self) -> Vec<UnfinishedCommand> {
        let all = self.registry.iter().flat_map(|registry| registry.commands());
        all.map(|command| UnfinishedCommand {
            id: format!("{:08x}", command.record.id),
            line: command_line(&command.record.words),
            is_running: is_running(command),
            is_protecting: command.record.is_protecting,
            failure: command.record.failure.clone(),
        })
        .collect()
    }

    /// One sentence for each promise that a change of the cluster would break. `change` edits a copy of the facts to
    /// what they would be afterwards.
    pub fn breaches(&self, change: impl FnOnce(&mut Facts)) -> Vec<Loss> {
        let mut after = self.facts.clone();
        change(&mut after);
        self.breaches_between(&self.facts, &after)
    }

    /// The same for a change that has been made. `undo` edits a copy of the facts to what they were before.
    pub fn past_breaches(&self, undo: impl FnOnce(&mut Facts)) -> Vec<Loss> {
        let mut before = self.facts.clone();
        undo(&mut before);
        self.breaches_between(&before, &self.facts)
    }

    fn breaches_between(&self, before: &Facts, after: &Facts) -> Vec<Loss> {
        let sentence = |one: &Judged| {
            let reason = wording::reason(self.cluster, &breach(&one.promise, before, after)?);
            let Report { subject, promise, .. } = self.report(one);
            let text = format!("this breaks the promise that {subject} {promise}: {reason}");
            Some(Loss::of_promise(subject, text))
        };
        self.promises.iter().filter_map(sentence).collect()
    }

    /// Everything that needs attention: whether it is a problem rather than a warning, its description, and its remedy.
    pub(crate) fn concerns(&self) -> Vec<(bool, String, Remedy)> {
        let mut all = Vec::new();
        let reports = self.reports();
        let unkept = Vec::from_iter(reports.iter().filter(|report| !report.reasons.is_empty()));
        // Adjacent reports that differ only in their subject or in lesser reasons become one line.
        for alike in unkept.chunk_by(|one, other| {
            (&one.promise, &one.reasons[0]) == (&other.promise, &other.reasons[0])
                && one.remedy.begins_like(&other.remedy)
        }) {
            let merged = Report {
                subject: some_of(alike.iter().map(|report| report.subject.clone())),
                ..alike[0].clone()
            };
            let remedy = Remedy::merged(&Vec::from_iter(alike.iter().map(|report| report.remedy.clone())));
            all.push((merged.verdict == Verdict::Broken.name(), merged.to_string(), remedy));
        }

        all.extend(
            self.commands()
                .into_iter()
                .map(|command| remedies::of_command(&command)),
        );
        all.extend(
            self.trees
                .replaced
                .iter()
                .map(|intent| remedies::of_replaced(self.cluster, intent)),
        );
        all
    }

    /// The concerns, as alarms for `status`.
    pub fn alarms(&self) -> Vec<Alarm> {
        let alarm = |(is_problem, what, remedy): (bool, String, Remedy)| Alarm {
            is_problem,
            what,
            action: remedy.to_string(),
        };
        self.concerns().into_iter().map(alarm).collect()
    }

    /// Sentences on where a promise has ended or does not reach. The user may well have intended that.
    pub(crate) fn reminders(&self) -> Vec<String> {
        let lists = [
            (
                "these parts of protected trees were given less than the rest",
                &self.trees.exempt,
            ),
            (
                "these were removed, which has ended their promises, also for a copy that `mv` has made",
                &self.trees.removed,
            ),
        ];
        let filled = lists.into_iter().filter(|(_, paths)| !paths.is_empty());
        filled
            .map(|(what, paths)| format!("{what}: {}", some_of(paths.iter().map(|path| plain(path)))))
            .collect()
    }

    /// The document that `status --json` prints.
    pub fn status_json(&self, nodes: &[NodeReport<'_>]) -> serde_json::Value {
        let mut document = status::as_json(self.cluster, nodes, &status::views(self.cluster, nodes), self.alarms());
        document["promises"] = serde_json::json!(self.reports());
        document["unfinished_commands"] = serde_json::json!(self.commands());
        document
    }
}

/// Asks the nodes for the document that `status --json` prints.
pub async fn status_document(client: &Client, cluster: &Cluster, timeout: Duration) -> serde_json::Value {
    let nodes = status::ask(client, cluster, timeout).await;
    Assessment::make(client, cluster, &nodes).await.status_json(&nodes)
}

/// Reads the registry from the primary of `global`, or else from its most advanced replica.
async fn read_registry(client: &Client, nodes: &[NodeReport<'_>]) -> Option<Arc<Registry>> {
    let replicas = nodes.iter().flat_map(|node| &node.answer).filter_map(|status| {
        Some((
            status.node,
            status
                .groups
                .iter()
                .find(|replica| replica.group == GroupId::GLOBAL.0)?,
        ))
    });
    let (node, _) = replicas.max_by_key(|(_, replica)| {
        (
            replica.role == ReplicaRole::Primary,
            replica.ballot_round,
            replica.applied_index,
        )
    })?;
    timeout(REGISTRY_TIMEOUT, client.registry_at(ReplicaId(node)))
        .await
        .ok()?
        .ok()
}
