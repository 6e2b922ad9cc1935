//! The life cycle of a node's replicas: opened at start, or added and removed by operators at run time.
//!
//! Crash safety: [`Hosting`] records which groups have a replica here. An earlier replica's leftovers are deleted
//! before a new one is recorded. A removal is recorded first, and the data deleted afterwards or at the next start.
//! Each new replica has its own incarnation, so it is never mistaken for an earlier one whose promises it does not
//! know.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use metadata::wire::operate::Refusal;
use multicast::ids::{GroupId, Incarnation};
use multicast::{Level, Membership};
use parking_lot::{Mutex, RwLock};
use replica::{ReplicaConfig, ReplicaCore};
use tokio::task::AbortHandle;

use crate::clock::Clock;
use crate::config::{GroupInfo, NodeConfig};
use crate::error::{Error, NodeFailure, Result};
use crate::group::mailbox::{Input, Mailbox};
use crate::group::view::View;
use crate::group::{Driver, DriverParts};
use crate::node::{NodeContext, lease_ms};
use crate::recovery;
use crate::status::GroupStatus;
use crate::storage::hosting::Hosting;
use crate::storage::state::GroupState;

/// Entries applied in one write of the store: readers wait for no more than that.
pub const APPLY_BATCH_MAX: usize = 512;
/// Time that a replica may take to answer [`Input::Leave`].
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to one replica, for other threads.
pub(crate) struct ReplicaHandle {
    pub id: GroupId,
    /// Distinguishes this replica from the node's earlier ones of the same group.
    pub incarnation: Incarnation,
    pub mailbox: Arc<Mailbox>,
    pub view: Arc<View>,
    pub state: GroupState,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The task that retries the replica's parked (waiting) reads.
    parked: Mutex<Option<AbortHandle>>,
}

/// The node's running replicas.
#[derive(Default)]
pub(crate) struct Replicas(RwLock<BTreeMap<GroupId, Arc<ReplicaHandle>>>);

impl Replicas {
    pub fn get(&self, group: GroupId) -> Option<Arc<ReplicaHandle>> {
        self.0.read().get(&group).cloned()
    }

    pub fn all(&self) -> Vec<Arc<ReplicaHandle>> {
        self.0.read().values().cloned().collect()
    }

    /// The highest level that any replica has applied.
    pub fn highest_level(&self) -> Level {
        let replicas = self.0.read();
        let levels = replicas.values().map(|replica| replica.view.level());
        levels.max().unwrap_or(Level::FIRST)
    }
}

impl ReplicaHandle {
    /// False while the state is at a level that clients and services do not know: see [`replica::upgrade`].
    pub fn has_served_level(&self) -> bool {
        self.view.level() >= Level::PREVIOUS
    }

    pub fn report(&self) -> mpsc::Receiver<GroupStatus> {
        let (report, reported) = mpsc::channel();
        self.mailbox
            .push(Input::Report(Box::new(move |status| _ = report.send(status))));
        reported
    }

    /// Joins the replica's thread, which must have been sent [`Input::Stop`].
    pub fn join(&self) {
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            let _ = thread.join();
        }
        self.mailbox.close();
        if let Some(parked) = self.parked.lock().take() {
            parked.abort();
        }
    }
}

impl NodeContext {
    /// Looks up an existing group.
    pub(crate) fn group(&self, id: GroupId) -> Option<GroupInfo> {
        self.groups.read().iter().find(|info| info.id == id).cloned()
    }

    /// The configuration with the current set of groups.
    fn present_config(&self) -> NodeConfig {
        NodeConfig {
            groups: self.groups.read().clone(),
            ..self.config.clone()
        }
    }

    /// See [`Node::learn_groups`](crate::Node::learn_groups).
    pub(crate) fn learn_groups(&self, groups: Vec<GroupInfo>, deleted: &[GroupId]) -> Result<()> {
        let mut hosting = self.hosting.lock();
        if self.stop_signal.is_set() {
            return Ok(());
        }
        for &group in deleted {
            self.forget(&mut hosting, group)?;
        }
        for info in groups.into_iter().filter(|info| !deleted.contains(&info.id)) {
            if self.group(info.id).is_some() {
                continue;
            }
            tracing::info!(group = %info.id, name = info.name, "learned of a new group");
            self.groups.write().push(info.clone());
            self.router
                .learn_members(info.id, info.id, &Membership::genesis(&info.voters));
            let hosted = hosting.groups(&self.present_config(), self.folder.incarnation());
            if let Some(&incarnation) = hosted.get(&info.id) {
                self.state.add(info.id)?;
                let (group, driver) = self.open(&info, incarnation)?;
                self.run(group, driver)?;
            }
        }
        Ok(())
    }

    /// Forgets a deleted group and removes its local data.
    fn forget(&self, hosting: &mut Hosting, group: GroupId) -> Result<()> {
        self.groups.write().retain(|info| info.id != group);
        self.router.members().forget(group);
        let running = self.replicas.get(group);
        if running.is_none() && (hosting.is_gone(group) || !self.state.has(group)) {
            return Ok(());
        }
        tracing::warn!(%group, "the group was deleted; deleting its local data");
        hosting.end(group)?;
        if let Some(running) = running {
            self.end(&running);
        }
        self.delete_data(group)
    }

    /// Recovers a replica from disk without running it.
    pub(crate) fn open(&self, info: &GroupInfo, incarnation: Incarnation) -> Result<(Arc<ReplicaHandle>, Driver)> {
        let (config, limits) = (&self.present_config(), &self.config.limits);
        let replica = recovery::open_replica(config, info, incarnation, &self.state, &self.wal, self.clock)?;
        let view = Arc::new(View::new(
            info.id,
            replica.state.clone(),
            replica.header,
            limits,
            self.clock,
        ));
        let mailbox = Arc::new(Mailbox::new(
            info.id,
            limits.group_submissions_max,
            limits.group_message_bytes_max,
        ));
        let core = ReplicaConfig {
            group: info.id,
            session_lease_ms: lease_ms(config),
            batch_entries_max: APPLY_BATCH_MAX,
            digest_interval: limits.digest_interval,
        };
        let mut core = ReplicaCore::new(core, replica.core);
        if let Some(why) = replica.state.quarantined()? {
            tracing::error!(
                group = %info.id, why,
                "this replica's state differs from its group's: it stays quarantined until a state transfer arrives"
            );
            core.restore_quarantine(why);
            view.close();
        }
        for (group, members) in self.router.members().all() {
            core.learn_members(self.clock.now(), group, members);
        }
        if let Some(number) = self.config.forces.get(&info.id) {
            core.hear_force(self.clock.now(), *number);
        }
        let parts = DriverParts {
            group: info.id,
            me: (config.number, incarnation),
            info: info.clone(),
            core,
            state: replica.state.clone(),
            view: view.clone(),
            generations: self.generations.clone(),
            mailbox: mailbox.clone(),
            wal: self.wal.clone(),
            router: self.router.clone(),
            leases: self.leases.clone(),
            audit: self.audit.clone(),
            copies: self.copy_transport.clone(),
            clock: self.clock,
        };
        let group = ReplicaHandle {
            id: info.id,
            incarnation,
            mailbox,
            view,
            state: replica.state,
            thread: Mutex::default(),
            parked: Mutex::default(),
        };
        Ok((Arc::new(group), Driver::new(parts)))
    }

    /// Runs an opened replica on its own thread.
    pub(crate) fn run(&self, group: Arc<ReplicaHandle>, driver: Driver) -> Result<()> {
        let (id, stop_signal) = (group.id, self.stop_signal.clone());
        let run = move || {
            // A panic means a broken invariant, so the whole node stops.
            match catch_unwind(AssertUnwindSafe(|| driver.run())) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => stop_signal.fail(error.into()),
                Err(_) => stop_signal.fail(NodeFailure::Other(format!("the thread of group {id} panicked"))),
            }
        };
        self.router.open(id, group.mailbox.clone());
        let thread = std::thread::Builder::new().name(format!("group-{}", id.0)).spawn(run);
        let thread = thread.map_err(|source| Error::Thread {
            what: "a replica's thread",
            source,
        })?;
        *group.thread.lock() = Some(thread);
        let parked = self
            .copy_transport
            .runtime
            .spawn(serve_parked(group.view.clone(), self.clock));
        *group.parked.lock() = Some(parked.abort_handle());
        self.replicas.0.write().insert(id, group);
        Ok(())
    }

    /// Starts a replica of a group unless one is running, and returns its incarnation. It does not count until the
    /// group adds it.
    pub(crate) fn host(&self, group: GroupId) -> Result<Incarnation, Refusal> {
        let info = &self.group(group).ok_or(Refusal::UnknownGroup)?;
        let mut hosting = self.hosting.lock();
        if self.stop_signal.is_set() {
            return Err(Refusal::Failed(Error::Stopping.to_string()));
        }
        if let Some(found) = self.replicas.get(group) {
            // Record it even if it seems recorded: a failed attempt to remove it may have reached the disk.
            hosting.begin(group, found.incarnation).map_err(failed)?;
            return Ok(found.incarnation);
        }
        let incarnation = Incarnation(crate::random_u64().max(1));
        let mut begin = || {
            self.delete_data(group)?;
            hosting.begin(group, incarnation)?;
            self.state.add(group)?;
            let (group, driver) = self.open(info, incarnation)?;
            self.run(group, driver)
        };
        begin().map_err(failed)?;
        tracing::warn!(%group, %incarnation, "started a new, empty replica; it serves once its group adds it");
        Ok(incarnation)
    }

    /// Stops a group's replica and deletes its data, unless it is still a member.
    pub(crate) fn unhost(&self, group: GroupId, members: Membership) -> Result<(), Refusal> {
        self.end_replica(&mut self.hosting.lock(), group, members)
    }

    /// Like `unhost`, but keeps a replica that was explicitly requested on this disk: the group may be adding it.
    pub(crate) fn unhost_unwanted(&self, group: GroupId, members: Membership) -> Result<(), Refusal> {
        let mut hosting = self.hosting.lock();
        if hosting.is_wanted(group) {
            Ok(())
        } else {
            self.end_replica(&mut hosting, group, members)
        }
    }

    /// Removes the group's replica, if the replica itself agrees that it is no longer a member.
    fn end_replica(&self, hosting: &mut Hosting, group: GroupId, members: Membership) -> Result<(), Refusal> {
        if self.stop_signal.is_set() {
            return Err(Refusal::Failed(Error::Stopping.to_string()));
        }
        let Some(found) = self.replicas.get(group) else {
            return Ok(());
        };
        // Later messages for the group are redirected to these members.
        self.router.learn_members(group, group, &members);
        let (reply, may_leave) = mpsc::channel();
        found.mailbox.push(Input::Leave { members, reply });
        match may_leave.recv_timeout(LEAVE_TIMEOUT) {
            Ok(true) => {}
            Ok(false) => return Err(Refusal::StillMember),
            Err(_) => return Err(Refusal::Failed("the replica does not answer".into())),
        }
        hosting.end(group).map_err(failed)?;
        self.end(&found);
        // The next start cleans up after a failure from here on.
        self.delete_data(group).map_err(failed)?;
        tracing::warn!(%group, "stopped a replica that is not a member of its group, and deleted its data");
        Ok(())
    }

    /// Closes a replica to readers and stops its thread.
    fn end(&self, replica: &ReplicaHandle) {
        self.replicas.0.write().remove(&replica.id);
        self.router.close(replica.id);
        replica.view.close();
        replica.mailbox.push(Input::Stop);
        replica.join();
        replica.view.end_state();
    }

    /// Deletes the log and state of a stopped replica.
    fn delete_data(&self, group: GroupId) -> Result<()> {
        if !self.wal.end_group(group) {
            return Err(Error::Stopping);
        }
        self.state.remove(group)
    }
}

fn failed(error: Error) -> Refusal {
    Refusal::Failed(error.to_string())
}

/// Retries a replica's parked (waiting) reads whenever its state advances or the earliest deadline passes.
async fn serve_parked(view: Arc<View>, clock: Clock) {
    loop {
        match view.serve_parked() {
            None => view.progress.notified().await,
            Some(deadline) => {
                let left = Duration::from_nanos(deadline.0.saturating_sub(clock.now().0));
                let _ = tokio::time::timeout(left, view.progress.notified()).await;
            }
        }
    }
}
