//! One simulated client: the shipped [`Session`], its connections, its calls in flight and its applications.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};

use client_core::call::Call;
use client_core::pauses::CallPauses;
use client_core::session::{ConnectionId, Expect, Session, SessionConfig};
use multicast::ids::{CommandId, GroupId, ReplicaId, SessionId};

use crate::client_bugs::ClientBugs;
use crate::planted::Bug;
use crate::rng::Rnd;
use crate::task_queue::{Ask, AskId, TaskContext, TaskQueue};
use crate::workload::Application;

/// More than a run needs: evictions would depend on the cache's hash seeds.
const CACHE_ENTRIES_MAX: usize = 100_000;
/// Shorter than every lease that a run draws.
const SILENCE_MAX_MS: u64 = 3_000;

/// A connection to one node.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    /// Distinguishes this connection from earlier ones to the same node.
    pub generation: u64,
    /// The node has answered.
    pub up: bool,
}

/// A request that has no reply yet.
#[derive(Debug)]
pub struct InFlight {
    /// The connection that carries it.
    pub connection: ConnectionId,
    /// Its context, for the session.
    pub expect: Expect,
    /// The ask that waits for it; none does for a subscription.
    pub ask: Option<AskId>,
    /// When it was sent, in virtual time.
    pub sent_at: u64,
}

/// An application's read or update in progress.
#[derive(Debug)]
pub struct Pending {
    /// The application's request.
    pub ask: Ask,
    /// The group that is asked.
    pub group: GroupId,
    /// When the application asked, in virtual time.
    pub since: u64,
    /// Grows with each attempt, so that timers of earlier ones do nothing.
    pub attempt: u64,
    /// The shipped retry rules.
    pub call: Call,
    /// A registration that `call` waits for.
    pub registration: Option<Call>,
    /// The pauses between attempts.
    pub pauses: CallPauses,
    /// The id under which an update was last sent.
    pub command: Option<CommandId>,
}

impl Pending {
    /// The call that makes the next attempt.
    pub fn current(&mut self) -> &mut Call {
        self.registration.as_mut().unwrap_or(&mut self.call)
    }
}

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// One client.
pub struct Client {
    /// Its number.
    pub number: usize,
    /// The shipped client core.
    pub session: Session,
    /// Stands between the session and the network.
    pub bugs: ClientBugs,
    /// By node.
    pub connections: BTreeMap<ReplicaId, Connection>,
    /// Nodes that have failed to answer lately.
    pub silent: BTreeSet<ReplicaId>,
    /// By request number.
    pub requests: BTreeMap<u64, InFlight>,
    /// The next request's number.
    pub next_request: u64,
    /// The *asks* under way: the reads and updates that the applications wait for.
    pub pending: BTreeMap<AskId, Pending>,
    /// The next blob's number.
    pub next_blob: u64,
    /// The number of operations that the client will still begin.
    pub left: u64,
    /// Requests of its applications, and their answers.
    pub task_queue: Rc<RefCell<TaskQueue>>,
    /// Its applications.
    pub application: Application,
    tasks: Vec<Task>,
}

impl Client {
    /// A client that has seen nothing.
    #[must_use]
    pub fn new(
        number: usize,
        session: SessionId,
        rnd: Rnd,
        operations: u64,
        groups: &[GroupId],
        bug: Option<Bug>,
        application: impl Fn(TaskContext) -> Application,
    ) -> Client {
        let rnd = Rc::new(RefCell::new(rnd));
        let task_queue: Rc<RefCell<TaskQueue>> = Rc::default();
        let context = TaskContext {
            task_queue: Rc::clone(&task_queue),
            rnd,
        };
        let config = SessionConfig {
            id: session,
            first_sequence: 1,
            cache_entries_max: CACHE_ENTRIES_MAX,
            answers_from_cache: true,
            silence_max_ms: SILENCE_MAX_MS,
        };
        Client {
            number,
            session: Session::new(config, groups.iter().map(|&group| (group, Vec::new())).collect(), 0),
            bugs: ClientBugs::new(bug, session),
            silent: BTreeSet::new(),
            connections: BTreeMap::new(),
            requests: BTreeMap::new(),
            next_request: 1,
            pending: BTreeMap::new(),
            next_blob: 1,
            left: operations,
            task_queue,
            application: application(context),
            tasks: Vec::new(),
        }
    }

    /// Begins a task.
    pub fn begin(&mut self, task: impl Future<Output = ()> + 'static) {
        self.tasks.push(Box::pin(task));
    }

    /// Lets all tasks go on as far as they can; says how many have ended.
    pub fn poll(&mut self) -> usize {
        let before = self.tasks.len();
        let mut context = Context::from_waker(Waker::noop());
        self.tasks
            .retain_mut(|task| task.as_mut().poll(&mut context).is_pending());
        before - self.tasks.len()
    }

    /// Tasks under way.
    #[must_use]
    pub fn busy(&self) -> usize {
        self.tasks.len()
    }

    /// True if it has nothing more to do.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.left == 0 && self.tasks.is_empty()
    }
}
