//! The *steward*: a background task that repairs trees which do not have the protection that was asked for.
//!
//! An *intent* is the stored form of a tree's promise, in the *registry* of `global`. A tree can deviate from its
//! intent, for example after an interrupted command. Only the steward on the primary of `global` is active. It runs two
//! loops:
//!
//! - One judges all promises and publishes the verdicts.
//! - The other checks the top inode of each intent in every round. Where needed it *audits* the tree (walks it without
//!   a change) or *settles* it (makes it follow the intent, and records the result).
//!
//! The steward starts no round while a *command* is running: an operator's run of `globalfs`, such as `place set`, that
//! is recorded in the registry. It weakens a policy only by passing on a failover's suspension of a region, and by
//! completing `--only` below a top that has it. So a deposed or outdated steward does little harm.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::config::{Cluster, Node};
use cluster::error::Result;
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::{StreamExt, TryStreamExt, stream};
use health::policies::is_unified;
use health::promises::{Assessment, is_derived, is_followed_by, successor_of};
use health::status;
use maintenance::registry::{Feed, SILENCE_MAX, is_running};
use maintenance::replicator::age;
use maintenance_core::promise::Facts;
use metadata::wire::registry::{Intent, IntentState, Record, Registry, Subject};
use metadata::wire::types::InodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::promises::unify::Readiness;
use crate::promises::{Enforcer, relocated};
use crate::{data, source};

/// The pause between two rounds of repairs.
const ROUND_PAUSE: Duration = Duration::from_secs(3);
/// The pause between two judgements of all promises.
const JUDGEMENT_PAUSE: Duration = Duration::from_secs(15);
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a walk checks that the intents are unchanged, and that this node still leads.
const WATCH_PAUSE: Duration = Duration::from_millis(200);
/// The shortest pause before the next audit, after a walk that found the tree to follow its intent.
const AUDIT_PAUSE: Duration = Duration::from_secs(3600);
/// The shortest pause after any other walk. No pause between walks holds for an intent in the state `Applying`: its
/// tree can be settled in every round.
const RETRY_PAUSE: Duration = Duration::from_secs(20);
/// The pause after a walk is at least this many times the walk's duration, which bounds the load from large trees. It
/// does not bound the load from a tree whose intent is `Applying`.
const PAUSE_FACTOR: u32 = 50;
/// The most intents of removed trees that are kept for restores. The oldest are erased first.
const REMOVED_MAX: usize = 1024;
const REVISIONS_AT_ONCE: usize = 64;

/// One node's part in keeping the promises.
pub struct Steward {
    /// The node on which this steward runs.
    pub node: Node,
    /// A client for reads.
    pub client: Client,
    /// The cluster as it is now.
    pub present: watch::Receiver<Cluster>,
    /// The latest registry that the node has seen.
    pub registry: Feed,
    /// Whether the node leads the global group.
    pub leads: watch::Receiver<bool>,
    /// Publishes the number of promises with each verdict. The map is empty while the node does not lead.
    pub verdicts: watch::Sender<BTreeMap<String, u64>>,
}

/// What to do about one intent.
#[derive(Debug, PartialEq)]
enum Step {
    /// Replace the recorded intent by this one.
    Revise(Intent),
    /// Delete the intent from the registry.
    Erase,
    /// Walk the tree without a change.
    Audit,
    /// Make the tree follow its intent.
    Settle,
    /// Pass the intent of a removed tree on to the tree that has taken its path.
    PassOnIntent,
}

/// Decides what to do about an intent. `seen` is `None` if its top was removed. Otherwise it is a pair: the intent with
/// the top's present location, and `true` if the top inode follows the intent. The states are:
///
/// - `Applying`: some inodes may not follow the intent yet.
/// - `Applied`: all were seen to follow it.
/// - `Blocked`: an entry could not be made to follow it. Settling is tried again after a pause.
/// - `Disputed`: an entry did not follow it at the upgrade from a release without a registry. That may be deliberate,
///   so the tree is only audited.
/// - `Removed`: the top is gone. The intent stays for a restore.
fn next_step(intent: &Intent, seen: Option<(Intent, bool)>, is_audit_due: bool) -> Option<Step> {
    let with_state = |state| {
        Some(Step::Revise(Intent {
            state,
            ..intent.clone()
        }))
    };
    match (&intent.state, seen) {
        (IntentState::Removed, None) => None,
        (_, None) => with_state(IntentState::Removed),
        (IntentState::Removed, Some(_)) | (IntentState::Applied, Some((_, false))) => with_state(IntentState::Applying),
        (_, Some((moved, _))) if moved != *intent => Some(Step::Revise(moved)),
        (IntentState::Applying, _) => Some(Step::Settle),
        (IntentState::Blocked(_), _) => is_audit_due.then_some(Step::Settle),
        (IntentState::Applied | IntentState::Disputed(_), _) => is_audit_due.then_some(Step::Audit),
    }
}

impl Steward {
    /// Works until the process ends.
    pub async fn run(self) {
        // The facts of the last judgement. `mend_groups` consumes them, so it acts on each judgement only once.
        let observed = RefCell::new(Facts::default());
        let judging = async {
            loop {
                sleep(JUDGEMENT_PAUSE).await;
                let cluster = self.present.borrow().clone();
                let mut counts = BTreeMap::new();
                if self.leading().is_some() {
                    let nodes = status::ask(&self.client, &cluster, NODE_TIMEOUT).await;
                    let assessment = Assessment::make(&self.client, &cluster, &nodes).await;
                    counts = assessment.counts();
                    observed.replace(assessment.facts);
                }
                self.verdicts.send_replace(counts);
            }
        };
        let repairing = async {
            let mut audits_due = BTreeMap::new();
            loop {
                sleep(ROUND_PAUSE).await;
                if let Some(registry) = self.leading().filter(|registry| !registry.commands().any(is_running)) {
                    self.mend_groups(observed.take(), &registry).await;
                    self.update_sources().await;
                    self.round(&registry, &mut audits_due).await;
                }
            }
        };
        tokio::join!(judging, repairing);
    }

    /// Updates the groups whose *suspensions* (the lost regions for which writers do not wait) are outdated. Also
    /// repairs the inodes that a group has recorded as *uncovered*: they have entered a directory without getting its
    /// policy. And it gives a group the volume's regions that an interrupted command has not given it.
    async fn mend_groups(&self, facts: Facts, registry: &Registry) {
        let cluster = &self.present.borrow().clone();
        if is_unified(cluster, registry) {
            for group in facts.groups_short_of_volume() {
                self.attempt(cluster, async |enforcer, _| {
                    data::add_volume_regions(enforcer.client, cluster, group).await
                })
                .await;
            }
        }
        if facts.outdated_suspensions().next().is_some() {
            self.attempt(cluster, async |enforcer, _| enforcer.spread_suspensions(&facts).await)
                .await;
        }
        for group in facts.groups_with_uncovered() {
            self.attempt(cluster, async |enforcer, _| {
                enforcer
                    .client
                    .fs()
                    .trees()
                    .cover_recorded(group)
                    .await
                    .map_err(client_failure)
            })
            .await;
        }
    }

    /// Gives each group the states of the *sources*, the buckets whose objects were imported. A new group lacks them.
    async fn update_sources(&self) {
        let cluster = &self.present.borrow().clone();
        let outdated = source::outdated(&self.client, cluster).await;
        if !outdated.is_empty() {
            self.attempt(cluster, async |enforcer, _| {
                source::update(enforcer.client, cluster, &outdated).await
            })
            .await;
        }
    }

    /// Returns the registry, but only while this node is the primary of `global`.
    fn leading(&self) -> Option<Arc<Registry>> {
        self.registry.borrow().clone().filter(|_| *self.leads.borrow())
    }

    /// Whether this node still leads, and users still ask for the same protection as in `known`.
    fn is_current(&self, known: &Registry) -> bool {
        let requested = |registry: &Registry| {
            Vec::from_iter(
                registry
                    .all_intents()
                    .map(|intent| (intent.top.ino, intent.policy.clone(), intent.survival.clone())),
            )
        };
        self.leading()
            .is_some_and(|now| now.version == known.version || requested(&now) == requested(known))
    }

    /// Checks the top of every intent, and takes the steps that are due. `audits_due` has the time of each tree's next
    /// walk.
    async fn round(&self, registry: &Registry, audits_due: &mut BTreeMap<InodeId, Instant>) {
        let cluster = &self.present.borrow().clone();
        // Releases without a registry recorded no intents, so first infer those from the trees' policies.
        if !is_derived(cluster, registry) {
            return self.attempt(cluster, async |enforcer, _| enforcer.derive().await).await;
        }

        if !is_unified(cluster, registry) && self.unify(cluster).await {
            return;
        }

        audits_due.retain(|top, _| registry.intent(*top).is_some());

        let mut removed = Vec::from_iter(
            registry
                .all_intents()
                .filter(|intent| intent.state == IntentState::Removed)
                .map(|intent| Subject::Tree(intent.top.ino)),
        );
        removed.sort_by_key(|subject| std::cmp::Reverse(registry.version_of(*subject)));
        let surplus = removed.get(REMOVED_MAX..).unwrap_or_default();

        let mut revisions = Vec::new();
        let mut walks = Vec::new();
        for intent in registry.all_intents() {
            let subject = Subject::Tree(intent.top.ino);
            let idle = age(registry.changed(subject)).unwrap_or(Duration::MAX);
            // In a cluster that was restored from a backup, `Applied` may date from the old cluster, so audit soon.
            let pause = if intent.state == IntentState::Applied && cluster.volume.restored.is_none() {
                AUDIT_PAUSE
            } else {
                RETRY_PAUSE
            };
            // For a tree that is new to this steward, the pause counts from the last change of its intent.
            let due = audits_due
                .entry(intent.top.ino)
                .or_insert_with(|| Instant::now() + pause.saturating_sub(idle));

            let step = match self.inspect_top(cluster, intent).await {
                // Beyond the newest `REMOVED_MAX` intents of removed trees.
                _ if surplus.contains(&subject) => Some(Step::Erase),
                // The top is gone, and another tree has taken its path.
                Ok(None) if matches!(successor_of(&self.client, cluster, registry, intent).await, Ok(Some(_))) => {
                    Some(Step::PassOnIntent)
                }
                Ok(seen) => next_step(intent, seen, Instant::now() >= *due),
                // The top cannot be read now. The next round tries again.
                Err(_) => None,
            };
            match step {
                Some(Step::Erase) => revisions.push((subject, None)),
                Some(Step::Revise(next)) => revisions.push((subject, Some(next))),
                // A program that calls the library records no command, so it may still be applying a recent intent
                // itself.
                Some(Step::Settle) if idle < SILENCE_MAX => {}
                step => walks.extend(step.map(|step| (intent, step))),
            }
        }

        if !revisions.is_empty() {
            self.attempt(cluster, async |enforcer, _| {
                revise_all(enforcer.client, registry, revisions).await
            })
            .await;
        }

        for (intent, step) in walks {
            if !self.is_current(registry) {
                return;
            }

            let began = Instant::now();
            let mut is_clean = false;
            self.attempt(cluster, async |enforcer, options| {
                // Abandon the walk as soon as a user changes an intent, or this node stops leading.
                tokio::select! {
                    done = take_step(enforcer, options, registry, intent, &step) => is_clean = done?,
                    () = async { while self.is_current(registry) { sleep(WATCH_PAUSE).await } } => {}
                }
                Ok(())
            })
            .await;
            let pause = (began.elapsed() * PAUSE_FACTOR).max(if is_clean { AUDIT_PAUSE } else { RETRY_PAUSE });
            audits_due.insert(intent.top.ino, Instant::now() + pause);
        }
    }

    /// Converts the policies that groups have from an earlier release, if all groups are ready. Returns whether that has
    /// succeeded, and so may have changed the intents.
    async fn unify(&self, cluster: &Cluster) -> bool {
        let readiness = Readiness::ask(&self.client, cluster).await;
        if !readiness.is_upgraded || !readiness.has_primaries {
            return false;
        }

        let mut is_done = false;
        self.attempt(cluster, async |enforcer, _| {
            // A command may change the same policies, and so may another node that leads.
            tokio::select! {
                done = enforcer.unify() => is_done = done.map(|()| true)?,
                () = self.disturbed() => {}
            }
            Ok(())
        })
        .await;
        is_done
    }

    /// Returns when this node stops leading, or a command begins.
    async fn disturbed(&self) {
        while self.leading().is_some_and(|now| !now.commands().any(is_running)) {
            sleep(WATCH_PAUSE).await;
        }
    }

    /// Returns a pair: the intent with its top's present location, and `true` if the top inode follows the intent.
    /// `None` if the top was removed.
    async fn inspect_top(&self, cluster: &Cluster, intent: &Intent) -> fs_client::Result<Option<(Intent, bool)>> {
        let fs = self.client.fs();
        let Some(found) = fs.trees().find(intent.top, &intent.path).await? else {
            return Ok(None);
        };
        let policy = fs.writes().inode_policy(found.attr.node()).await?;
        Ok(Some((
            relocated(intent, &found),
            is_followed_by(cluster, intent, &found.attr, &policy) && !found.is_misplaced(),
        )))
    }

    /// Runs `work`, and only logs a failure. It uses a short-lived client, because every open session delays the
    /// deletion of unlinked files.
    async fn attempt(&self, cluster: &Cluster, work: impl AsyncFnOnce(&Enforcer<'_>, &ClientOptions) -> Result) {
        let options = ClientOptions::of_node(&self.node, "steward", cluster.timeouts.deadline);
        let progress = &Progress::default();
        let done = connect::with_client(cluster, &options, async |client| {
            work(
                &Enforcer {
                    client,
                    cluster,
                    progress,
                },
                &options,
            )
            .await
        });
        if let Err(failure) = done.await {
            tracing::warn!(
                problem = failure.message(),
                "the repair of a promise is postponed; see `globalfs doctor`"
            );
        }
    }
}

/// Writes the revisions, where `None` erases the intent. They run concurrently, because one rename may have moved
/// thousands of trees. An intent that has changed since `known` is left to the next round.
async fn revise_all(client: &Client, known: &Registry, revisions: Vec<(Subject, Option<Intent>)>) -> Result {
    let trees = client.fs().trees();
    let write = async |(subject, next)| {
        let version = Some(known.version_of(subject));
        match next {
            Some(intent) => trees.record(Record::Tree(intent), version).await.map(drop),
            None => trees.erase(subject, version).await.map(drop),
        }
    };
    stream::iter(revisions)
        .map(write)
        .buffer_unordered(REVISIONS_AT_ONCE)
        .try_collect()
        .await
        .map_err(client_failure)
}

/// Carries out a step that walks a tree. Returns whether the tree was seen to follow its intent. Here `strays` are the
/// paths of entries that do not follow it, not blobs.
async fn take_step(
    enforcer: &Enforcer<'_>,
    options: &ClientOptions,
    known: &Registry,
    intent: &Intent,
    step: &Step,
) -> Result<bool> {
    let trees = enforcer.client.fs().trees();
    let registry = enforcer.client.registry().await.map_err(client_failure)?;
    let erase = async |subject| {
        trees
            .erase(subject, Some(known.version_of(subject)))
            .await
            .map_err(client_failure)
    };
    match step {
        Step::Erase | Step::Revise(_) => Ok(true),
        Step::PassOnIntent => enforcer.pass_on_intent(intent).await.map(|()| true),
        Step::Audit => {
            let Some(top) = trees.find(intent.top, &intent.path).await.map_err(client_failure)? else {
                return Ok(true);
            };
            // `false`: only look, and mend no inode's policy.
            let audit = enforcer.audit(&registry, &top, intent, false).await?;
            let state = match (audit.strays.first(), &intent.state) {
                (None, _) => IntentState::Applied,
                (Some(stray), IntentState::Disputed(_)) => IntentState::Disputed(stray.clone()),
                (Some(_), _) => IntentState::Applying,
            };
            enforcer
                .revise(
                    intent,
                    Intent {
                        state,
                        groups: audit.groups,
                        ..intent.clone()
                    },
                )
                .await?;
            Ok(audit.strays.is_empty())
        }
        Step::Settle => {
            tracing::info!(tree = intent.path, "applying a promise");
            // With `options`, a tree of `place set --survive` is also checked on one consistent state of its group,
            // where no concurrent rename can hide a stray.
            let audit = enforcer.settle(intent.top.ino, Some(options)).await?;
            // Erase the records of interrupted commands that had nothing left to do but apply this intent.
            let finished = known
                .commands()
                .filter(|command| command.record.ends_with == Some(intent.top.ino));
            for command in finished.filter(|_| audit.strays.is_empty() && !audit.has_nested) {
                erase(Subject::Command(command.record.id)).await?;
            }
            Ok(audit.strays.is_empty())
        }
    }
}

#[cfg(test)]
mod tests {
    use fs_client::{FileKind, GroupId};
    use metadata::wire::types::NodeRef;

    use super::*;

    fn intent(state: IntentState) -> Intent {
        let top = NodeRef {
            ino: InodeId(5),
            kind: FileKind::Directory,
            home: GroupId(1),
        };
        Intent {
            state,
            ..client_core::intents::inherited(top, "/a", None)
        }
    }

    fn step(state: IntentState, is_followed: bool, is_audit_due: bool) -> Option<Step> {
        next_step(&intent(state.clone()), Some((intent(state), is_followed)), is_audit_due)
    }

    #[test]
    fn weakened_tree_is_repaired_unless_it_was_so_at_the_upgrade() {
        assert_eq!(step(IntentState::Applied, true, false), None);
        assert_eq!(
            step(IntentState::Applied, false, false),
            Some(Step::Revise(intent(IntentState::Applying)))
        );
        assert_eq!(step(IntentState::Applying, true, false), Some(Step::Settle));
        assert_eq!(
            step(IntentState::Disputed("/a/b".into()), false, true),
            Some(Step::Audit)
        );
    }

    #[test]
    fn removed_directory_keeps_its_intent_for_a_restore() {
        assert_eq!(
            next_step(&intent(IntentState::Applied), None, false),
            Some(Step::Revise(intent(IntentState::Removed)))
        );
        assert_eq!(next_step(&intent(IntentState::Removed), None, true), None);
        assert_eq!(
            step(IntentState::Removed, true, false),
            Some(Step::Revise(intent(IntentState::Applying)))
        );
    }
}
