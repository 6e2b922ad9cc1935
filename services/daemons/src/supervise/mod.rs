//! Starts, restarts and stops the child processes of an embedded cluster.

pub mod child;
pub mod layout;
pub(crate) mod leftovers;
pub(crate) mod lock;

use std::path::PathBuf;
use std::time::Duration;

use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::program::Program;
use child::{Event, EventKind, Kind, Spec, Stop};

/// Mounts flush and unmount while the nodes still run.
const MOUNTS_TIMEOUT: Duration = Duration::from_secs(5);
/// Nodes only have to flush; unflushed state is recovered from their logs.
const NODES_TIMEOUT: Duration = Duration::from_secs(3);
/// A killed process exits at once, unless it is blocked on disk I/O.
const KILLED_TIMEOUT: Duration = Duration::from_secs(1);
const EVENTS_MAX: usize = 256;

/// The supervisor's view of a child.
#[derive(Clone, Debug)]
pub struct ChildState {
    /// How the child is started.
    pub spec: Spec,
    /// Its process, while it has one.
    pub pid: Option<u32>,
    /// The current process has printed its ready line.
    pub ready: bool,
    /// The child has been ready at least once.
    pub was_ready: bool,
    /// The last exit reported to the user; cleared when the child is ready again.
    ended: Option<String>,
}

/// Owns the children and processes their events.
pub(crate) struct Supervisor {
    program: Program,
    children: Vec<ChildState>,
    events: mpsc::Receiver<Event>,
    sender: mpsc::Sender<Event>,
    stop_nodes: watch::Sender<Stop>,
    stop_mounts: watch::Sender<Stop>,
    /// A task per node, which keeps it running until it is told to stop. The task returns the path of the child's log
    /// if the child then fails or has to be killed.
    nodes: JoinSet<Option<PathBuf>>,
    /// The same for mounts and for gateways, which `stop_mounts` stops together.
    mounts: JoinSet<Option<PathBuf>>,
}

impl Supervisor {
    /// A supervisor without children. Use it on a thread that lives as long as the process: children die with the
    /// thread that started them.
    pub fn new(program: Program) -> Supervisor {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        Supervisor {
            program,
            children: Vec::new(),
            events,
            sender,
            stop_nodes: watch::channel(Stop::Run).0,
            stop_mounts: watch::channel(Stop::Run).0,
            nodes: JoinSet::new(),
            mounts: JoinSet::new(),
        }
    }

    /// Starts a child and keeps it running from now on.
    pub fn start(&mut self, spec: Spec) {
        let number = self.children.len();
        self.children.push(ChildState {
            spec: spec.clone(),
            pid: None,
            ready: false,
            was_ready: false,
            ended: None,
        });
        let (stop, tasks) = match spec.kind {
            Kind::Node => (self.stop_nodes.subscribe(), &mut self.nodes),
            Kind::Mount { .. } | Kind::Gateway => (self.stop_mounts.subscribe(), &mut self.mounts),
        };
        // The runtime has one thread, so the main thread starts every child.
        tasks.spawn(child::keep(
            number,
            spec,
            self.sender.clone(),
            stop,
            self.program.clone(),
        ));
    }

    /// The children, in the order in which they were started.
    pub fn children(&self) -> &[ChildState] {
        &self.children
    }

    /// Whether all children of a kind are ready.
    pub fn all_ready(&self, wanted: impl Fn(&Kind) -> bool) -> bool {
        self.children
            .iter()
            .filter(|child| wanted(&child.spec.kind))
            .all(|child| child.ready)
    }

    /// Processes the next event and reports it to the user. Fails if restarting a child cannot help.
    pub async fn next(&mut self) -> Result {
        let Some(Event { child, kind }) = self.events.recv().await else {
            return Ok(());
        };
        let Some(state) = self.children.get_mut(child) else {
            return Ok(());
        };
        let name = state.spec.name.clone();
        match kind {
            EventKind::Started { pid } => state.pid = Some(pid),
            EventKind::Ready => {
                (state.ready, state.was_ready) = (true, true);
                if state.ended.take().is_some() {
                    self.program
                        .progress
                        .warn(format!("{name} is ready again, pid {}", state.pid.unwrap_or_default()));
                }
            }
            EventKind::Ended {
                how,
                failure,
                last_error,
                retry_in,
            } => {
                (state.pid, state.ready) = (None, false);
                if let Some(kind) = failure.filter(|kind| !state.was_ready && is_permanent(*kind)) {
                    return Err(Failure::new(kind, format!("{name}: {last_error}")));
                }
                let words = if last_error.is_empty() {
                    String::new()
                } else {
                    format!(": {last_error}")
                };
                let ended = format!("{how}{words}");
                // Repeated failures for the same reason are reported once.
                if state.ended.as_ref() != Some(&ended) {
                    let log = state.spec.log.display();
                    self.program.progress.warn(format!(
                        "{name} {ended} (log: {log}); restarting in {retry_in:?}, with increasing delays"
                    ));
                }
                state.ended = Some(ended);
            }
        }
        Ok(())
    }

    /// Stops all children, mounts first. When `hurry` completes (another signal), kills instead of waiting.
    /// Returns the logs of the mounts that have failed meanwhile or had to be killed.
    pub async fn stop(&mut self, mut hurry: impl AsyncFnMut()) -> Vec<PathBuf> {
        // Events are no longer read, so the children's tasks must not block on sending.
        self.events.close();
        let points: Vec<_> = self
            .children
            .iter()
            .filter_map(|child| match &child.spec.kind {
                Kind::Mount { point } => Some(point.clone()),
                Kind::Node | Kind::Gateway => None,
            })
            .collect();
        let progress = &self.program.progress;
        let detach = || {
            for point in &points {
                leftovers::detach(point, progress);
            }
        };
        let failed = end(
            &self.stop_mounts,
            &mut self.mounts,
            MOUNTS_TIMEOUT,
            &mut hurry,
            detach,
            progress,
        )
        .await;
        detach();
        end(
            &self.stop_nodes,
            &mut self.nodes,
            NODES_TIMEOUT,
            &mut hurry,
            || {},
            progress,
        )
        .await;
        failed
    }
}

/// Sends SIGTERM, waits, then sends SIGKILL. Returns the logs of the children that have not ended cleanly.
async fn end(
    stop: &watch::Sender<Stop>,
    tasks: &mut JoinSet<Option<PathBuf>>,
    timeout: Duration,
    hurry: &mut impl AsyncFnMut(),
    before_kill: impl FnOnce(),
    progress: &Progress,
) -> Vec<PathBuf> {
    let mut failed = Vec::new();
    stop.send_replace(Stop::Term);
    let until = Instant::now() + timeout;
    let ended = tokio::select! {
        ended = timeout_at(until, drain(tasks, &mut failed)) => ended.is_ok(),
        () = hurry() => false,
    };
    if ended {
        return failed;
    }
    before_kill();
    stop.send_replace(Stop::Kill);
    if timeout_at(Instant::now() + KILLED_TIMEOUT, drain(tasks, &mut failed))
        .await
        .is_err()
    {
        progress.warn("some child processes did not exit after SIGKILL; check the disks");
    }
    failed
}

async fn drain(tasks: &mut JoinSet<Option<PathBuf>>, failed: &mut Vec<PathBuf>) {
    while let Some(ended) = tasks.join_next().await {
        failed.extend(ended.ok().flatten());
    }
}

/// True for failures that a restart cannot cure.
fn is_permanent(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::InvalidInput | ErrorKind::Config | ErrorKind::NotPermitted
    )
}
