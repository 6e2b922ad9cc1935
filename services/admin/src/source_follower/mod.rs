//! The *follower*: a background task that keeps imported files current, and notices those that cannot be read.
//!
//! A *source* is a foreign bucket whose objects were imported as files. Their blobs are *slices*: ranges of one version
//! of an object. The source's owner changes objects without telling anybody, and no operator should have to keep a
//! certificate on a timer for that. So the node that leads `global` runs four kinds of jobs, with its own certificate:
//!
//! - A *pass* repeats a followed import.
//! - A *poll* asks a group for its *unreadable* slices, which readers report when they meet a changed object.
//! - A *refresh* imports the objects of those slices at once, if they are followed.
//! - A *check* compares all slices with their sources, and so reports them without a reader.
//!
//! The groups judge each update of an import, so a deposed follower that overlaps with its successor does no harm.
//! Nothing is stored: a new leader begins with a pass of each import.

mod agenda;
mod pace;

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::without_secrets;
use fs_client::connect::{self, ClientOptions};
use fs_client::{Client, GroupId};
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use health::status::imports::brief_name;
use maintenance::compactor;
use metadata::wire::types::BlobRef;
use parking_lot::Mutex;
use partition_replica::status::{SourceRequests, SourceStatus};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};

use self::agenda::{Agenda, CompletePass, Refresh, Subject, Unreadable};
use crate::import::{self, Problem, Report};
use crate::operator::Operator;
use crate::source;

/// How often the groups are polled, and the topology is looked at. A failed read waits 3 s for its refresh.
const TICK: Duration = Duration::from_millis(500);
/// How often a job looks whether it is to be abandoned.
const WATCH_PAUSE: Duration = Duration::from_millis(200);

/// One node's part in following the sources.
pub struct SourceFollower {
    node: Node,
    /// For polls.
    client: Client,
    present: watch::Receiver<Cluster>,
    leads: watch::Receiver<bool>,
    agenda: Mutex<Agenda>,
}

type Jobs<'a> = FuturesUnordered<LocalBoxFuture<'a, ()>>;

impl SourceFollower {
    /// `present` is the cluster as it is now, and `leads` says whether the node leads the global group.
    pub fn new(node: Node, client: Client, present: watch::Receiver<Cluster>, leads: watch::Receiver<bool>) -> Self {
        SourceFollower {
            node,
            client,
            present,
            leads,
            agenda: Mutex::default(),
        }
    }

    /// What is known of the sources. The ages grow even if [`SourceFollower::run`] is stuck.
    pub fn statuses(&self) -> Vec<SourceStatus> {
        self.agenda.lock().statuses(Instant::now())
    }

    /// Works until the process ends.
    pub async fn run(&self) {
        let mut jobs = Jobs::new();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    self.learn_topology();
                    self.begin_polls(&jobs);
                }
                Some(()) = jobs.next() => {}
            }
            self.begin_due_jobs(&jobs);
        }
    }

    fn learn_topology(&self) {
        let cluster = self.present.borrow();
        let groups = Vec::from_iter(cluster.groups.iter().map(|group| group.id));
        let sources = if *self.leads.borrow() {
            &cluster.sources
        } else {
            &BTreeMap::new()
        };
        self.agenda.lock().learn(sources, &groups, Instant::now());
    }

    fn begin_polls<'a>(&'a self, jobs: &Jobs<'a>) {
        for group in self.agenda.lock().begin_polls() {
            jobs.push(self.poll(group).boxed_local());
        }
    }

    fn begin_due_jobs<'a>(&'a self, jobs: &Jobs<'a>) {
        let now = Instant::now();
        let mut agenda = self.agenda.lock();
        for refresh in agenda.begin_refreshes(now) {
            jobs.push(self.refresh(refresh).boxed_local());
        }
        for subject in agenda.begin_passes(now) {
            jobs.push(self.pass(subject).boxed_local());
        }
        if agenda.begin_check(now) {
            jobs.push(self.check().boxed_local());
        }
    }

    async fn poll(&self, group: GroupId) {
        let slices = self.client.unreadable_slices(group).await.ok();
        let answer = slices.map(|slices| slices.iter().filter_map(as_unreadable).collect());
        self.agenda.lock().end_poll(group, answer, Instant::now());
    }

    async fn pass(&self, subject: Subject) {
        let Subject { source, followed, .. } = &subject;
        let began = Instant::now();
        let began_unix_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let end = self.attempt(
            |agenda| agenda.has_import(subject.number),
            async |operator, _| import::repeat(operator, source, followed).await,
        );

        let end = match end.await {
            Ok(report) => {
                log_changes(&subject, &report);
                Ok(as_complete_pass(&report, began_unix_s))
            }
            Err(failure) => {
                log_failure(&subject, &failure);
                Err(without_secrets(&failure.message()))
            }
        };
        self.agenda.lock().end_pass(subject.number, began, Instant::now(), end);
    }

    async fn refresh(&self, refresh: Refresh) {
        let Subject { source, followed, .. } = &refresh.subject;
        let end = self.attempt(
            |agenda| agenda.has_import(refresh.subject.number),
            async |operator, _| import::refresh(operator, source, followed, &refresh.keys).await,
        );

        let end = end.await;
        match &end {
            Ok(report) => log_changes(&refresh.subject, report),
            Err(failure) => log_failure(&refresh.subject, failure),
        }
        let requests = end.as_ref().map(requests_of).unwrap_or_default();
        let has_failed = !end.is_ok_and(|report| report.failed == 0);
        self.agenda
            .lock()
            .end_refresh(&refresh, requests, has_failed, Instant::now());
    }

    /// What the check finds, it tells the groups, from which the polls learn it.
    async fn check(&self) {
        let began = Instant::now();
        let end = self.attempt(Agenda::has_sources, async |operator, options| {
            source::check(operator, options, None).await
        });
        let problems = match end.await {
            Ok(checked) => checked.unchecked,
            Err(failure) if failure.kind == ErrorKind::Interrupted => Vec::new(),
            Err(failure) => vec![failure.message()],
        };
        for problem in problems {
            tracing::warn!(problem, "some imported files were not checked; run `globalfs doctor`");
        }
        self.agenda.lock().end_check(began, Instant::now());
    }

    /// Runs `work` until it ends, or is no longer wanted. Its client is new, and so has the present keys and
    /// certificate. It is closed afterwards, because every open session delays the deletion of unlinked files.
    async fn attempt<T>(
        &self,
        is_wanted: impl Fn(&Agenda) -> bool,
        work: impl AsyncFnOnce(&Operator<'_>, &ClientOptions) -> Result<T>,
    ) -> Result<T> {
        let cluster = &self.present.borrow().clone();
        let options = ClientOptions::of_node(&self.node, "follower", cluster.timeouts.deadline);
        let (client, _) = compactor::connect(cluster, &options)?;
        let operator = Operator {
            cluster,
            client: &client,
            timeout: options.deadline,
            progress: &Progress::default(),
        };
        let abandonment = async {
            while is_wanted(&self.agenda.lock()) {
                sleep(WATCH_PAUSE).await;
            }
        };

        let end = tokio::select! {
            biased;
            () = abandonment => Err(Failure::new(ErrorKind::Interrupted, "this node no longer follows the source")),
            end = work(&operator, &options) => end,
        };
        connect::finish(&client, end).await
    }
}

fn as_unreadable(blob: &BlobRef) -> Option<Unreadable> {
    let object = &blob.slice()?.object;
    Some(Unreadable {
        slice: blob.id,
        source: object.source.clone(),
        key: object.key.clone(),
    })
}

fn as_complete_pass(report: &Report, began_unix_s: u64) -> CompletePass {
    let first_failure = report.problems.iter().find(|problem| !problem.is_conflict);
    CompletePass {
        began_unix_s,
        requests: requests_of(report),
        conflicts: report.conflicts,
        failed: report.failed,
        first_failure: first_failure.map(describe),
    }
}

fn describe(problem: &Problem) -> String {
    let reason = without_secrets(&problem.reason);
    if problem.path.is_empty() {
        return reason;
    }
    format!("{}: {reason}", brief_name(&problem.path))
}

fn requests_of(report: &Report) -> SourceRequests {
    SourceRequests {
        listings: report.requests.listings,
        reads: report.requests.reads,
    }
}

fn log_changes(subject: &Subject, report: &Report) {
    if report.created + report.replaced + report.deleted > 0 {
        tracing::info!(
            source = subject.source,
            folder = subject.followed.folder,
            created = report.created,
            replaced = report.replaced,
            deleted = report.deleted,
            "imported the changes of a followed source"
        );
    }
}

fn log_failure(subject: &Subject, failure: &Failure) {
    if failure.kind != ErrorKind::Interrupted {
        tracing::warn!(
            source = subject.source,
            folder = subject.followed.folder,
            problem = failure.message(),
            "cannot follow a source; see `globalfs source list`"
        );
    }
}
