//! A replica that orders and logs commands but executes nothing: the node's log, links and mailbox around the ordering
//! core. It measures the cost of multicast alone; the real node is [`crate::Node`].
//!
//! The core runs on the network thread, since it is fast and alone in its process. A follower flushes there too, and
//! receives nothing meanwhile. A real node's replicas have their own threads, because they also use a store and must
//! not block each other or the network.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multicast::command::Command;
use multicast::core::{Durable, SessionChange};
use multicast::ids::{CommandId, GroupId, Incarnation, LogIndex, SessionId};
use multicast::{Core, Inert, OrderState, Output, Time};
use net::{Endpoint, Role};

use crate::clock::Clock;
use crate::config::NodeConfig;
use crate::error::{Error, Result};
use crate::group::ROUNDS_MAX;
use crate::group::log_records;
use crate::group::mailbox::{Input, Mailbox};
use crate::members::Members;
use crate::node::dialing::{endpoint_config, peer_link};
use crate::recovery::core_config;
use crate::server::peers::{Outbox, PEER_CHANNEL, Router};
use crate::storage::disk::{Disk, DiskFile, RealDisk};
use crate::storage::folder::MEMBERS;
use crate::storage::wal::{Wal, WalConfig, WalRecord};

/// The longest wait between two turns of the replica's loop.
const TURN_MAX: Duration = Duration::from_millis(500);
const TRIM_EVERY: Duration = Duration::from_secs(1);

/// A load generator that runs on the replica's thread.
pub trait Clients: Send + 'static {
    /// Receives the commands settled since the last turn, each with whether it executed, and appends new ones to
    /// `commands`; these are declined unless the replica is ready. Returns the longest time until the next turn, or
    /// `None` to stop.
    fn turn(
        &mut self,
        is_ready: bool,
        settled: &[(CommandId, bool)],
        commands: &mut Vec<Arc<Command>>,
    ) -> Option<Duration>;
}

/// The configuration of an ordering-only replica.
#[derive(Clone, Debug)]
pub struct OrderingConfig {
    /// Numbers, addresses, groups, limits and times, as for a node. The node must have exactly one group; `data_dir` is
    /// where its log goes, and must be empty.
    pub node: NodeConfig,
    /// Whether the log is flushed to the disk before anything is acknowledged. Without, it is only written.
    pub flush: bool,
    /// Whether destinations of a command wait for each other's contributions, which are empty, or need the order alone.
    pub contributions: bool,
    /// Sessions that the primary opens before it reports ready.
    pub sessions: Vec<SessionId>,
}

/// Runs a replica on this thread until its clients end.
///
/// # Errors
/// If the disk or the network fails.
pub fn run_ordering(config: OrderingConfig, clients: impl Clients) -> Result<()> {
    let node = &config.node;
    let group = node.local_groups().next().map(|group| group.id);
    let group = group.ok_or_else(|| Error::Config("a bare replica needs a group".into()))?;
    let wal = Arc::new(open_log(&config)?);
    let mailbox = Arc::new(Mailbox::new(group, 1, node.limits.group_message_bytes_max));
    let me = node.node()?.clone();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|source| Error::Thread {
        what: "the network thread",
        source,
    })?;
    let endpoint = {
        let _inside = runtime.enter();
        Endpoint::bind(endpoint_config(node, &me)?)?
    };
    let members = Members::open(config.node.data_dir.join(MEMBERS), &config.node.groups)?;
    let clock = Clock::start();
    let router = Arc::new(Router::new(node.number, members, clock, None));
    router.open(group, mailbox.clone());
    for other in node.nodes.iter().filter(|other| other.number != me.number) {
        let _inside = runtime.enter();
        let (link, receiver) = peer_link(&endpoint, &me.name, other.clone());
        router.connect(other.number, link);
        runtime.spawn(router.clone().receive(other.number, receiver));
    }
    runtime.spawn(accept(endpoint, router.clone(), node.clone(), me.name));
    let order = OrderState::without_rows(group);
    let core = core_config(node, group, Incarnation::GENESIS);
    let core =
        Core::new(clock.now(), core, Durable::default(), order).map_err(|error| Error::State(error.to_string()))?;
    let outbox = Outbox::new(group);
    let settled = Vec::new();
    let replica = OrderingNode {
        config,
        group,
        core,
        clock,
        mailbox,
        router,
        wal: wal.clone(),
        outbox,
        settled,
        more: true,
        trimmed_at: Instant::now(),
    };
    // Run as a task: waking the future of `block_on` costs system calls.
    let ended = runtime.block_on(runtime.spawn(replica.run(clients)));
    wal.abandon();
    runtime.shutdown_timeout(Duration::from_millis(500));
    ended.unwrap_or_else(|error| Err(Error::State(format!("the replica's task failed: {error}"))))
}

fn open_log(config: &OrderingConfig) -> Result<Wal> {
    let path = config.node.data_dir.clone();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(path.clone()).map_err(Error::file(path))?);
    let disk = if config.flush { disk } else { Arc::new(Unflushed(disk)) };
    let limits = &config.node.limits;
    let wal = WalConfig {
        segment_bytes: limits.log_segment_bytes,
        cache_bytes: limits.wal_cache_bytes(),
        stamp: u64::from(config.node.number.0),
        prepare_ahead: true,
    };
    Wal::open(
        disk,
        wal,
        Box::new(|error| tracing::error!(%error, "the log failed; check the disk")),
    )
}

/// Accepts peer links. As between real nodes, the one with the smaller name dials.
async fn accept(endpoint: Endpoint, router: Arc<Router>, config: NodeConfig, name: String) {
    while let Some(incoming) = endpoint.accept().await {
        let node = config.nodes.iter().find(|node| node.name == incoming.peer.name);
        match node.and_then(|node| router.link(node.number)) {
            Some(link)
                if incoming.peer.role == Role::Node && incoming.kind == PEER_CHANNEL && incoming.peer.name < name =>
            {
                link.attach(incoming);
            }
            _ => incoming.connection.close("unexpected channel"),
        }
    }
}

struct OrderingNode {
    config: OrderingConfig,
    group: GroupId,
    core: Core,
    clock: Clock,
    mailbox: Arc<Mailbox>,
    router: Arc<Router>,
    wal: Arc<Wal>,
    outbox: Outbox,
    settled: Vec<(CommandId, bool)>,
    /// The last turn ran out of rounds and may have left work, so the next one starts without waiting.
    more: bool,
    trimmed_at: Instant,
}

impl OrderingNode {
    async fn run(mut self, mut clients: impl Clients) -> Result<()> {
        let (mut inputs, mut commands) = (Vec::new(), Vec::new());
        loop {
            let now = self.clock.now();
            for input in inputs.drain(..) {
                match input {
                    Input::Message { from, message, .. } => self.core.handle_message(now, from, message),
                    Input::Persisted(token) => self.core.handle_persisted(now, token),
                    _ => {}
                }
            }
            if self.core.poll_timeout().is_some_and(|due| due <= now) {
                self.core.handle_timeout(now);
            }
            self.apply(now);
            let is_ready = self.core.is_ready() && self.has_sessions(now);
            let Some(wait) = clients.turn(is_ready, &self.settled, &mut commands) else {
                return Ok(());
            };
            self.settled.clear();
            for command in commands.drain(..) {
                self.core.handle_submit(now, command);
            }
            // Outputs and applied entries can cause each other, so repeat until a round has neither. `said` is true if
            // the core had any output.
            self.more = true;
            for _ in 0..ROUNDS_MAX {
                let said = self.do_outputs()?;
                if !self.apply(self.clock.now()) && !said {
                    self.more = false;
                    break;
                }
            }
            self.trim();
            let timeout = self.timeout().min(wait);
            // Wait for inputs. `unhurried` names those that would cause no progress, and so need not end the wait.
            self.mailbox
                .take_in_task(&mut inputs, timeout, self.core.unhurried())
                .await;
        }
    }

    fn timeout(&self) -> Duration {
        if self.more || !self.settled.is_empty() {
            return Duration::ZERO;
        }
        let now = self.clock.now();
        let due = self.core.poll_timeout();
        due.map_or(TURN_MAX, |due: Time| Duration::from_nanos(due.0.saturating_sub(now.0)))
            .min(TURN_MAX)
    }

    /// True if all sessions are open; otherwise requests the missing ones.
    fn has_sessions(&mut self, now: Time) -> bool {
        let order = self.core.order();
        let missing: Vec<SessionId> = self
            .config
            .sessions
            .iter()
            .copied()
            .filter(|&session| !order.knows_session(session))
            .collect();
        for &session in &missing {
            self.core.handle_session(now, SessionChange::Open(session));
        }
        missing.is_empty()
    }

    /// Performs the I/O that the core has asked for. True if there was any output.
    fn do_outputs(&mut self) -> Result<bool> {
        let (mut records, mut newest, mut any) = (Vec::new(), None, false);
        while let Some(output) = self.core.poll_output() {
            any = true;
            match output {
                Output::Persist { token, writes } => {
                    log_records(self.group, writes, &mut records);
                    newest = Some(token);
                }
                Output::Send { to, message } => self.router.post(&mut self.outbox, to, message),
                Output::ReadLog { from, bytes_max } => self.read_log(from, bytes_max)?,
                Output::Reply(reply) => self.settled.push((reply.id, reply.result.is_ok())),
                Output::Declined { id, .. } => self.settled.push((id, false)),
                Output::Event(event) => tracing::info!(group = %self.group, ?event, "ordering event"),
                Output::SessionDeclined { .. } | Output::TransferState { .. } => {}
            }
        }
        if any {
            self.router.flush(&mut self.outbox);
        }
        if let Some(token) = newest {
            self.persist(token, records);
        }
        Ok(any)
    }

    /// As in a real node, a follower writes inline to save thread switches, and a primary keeps working during the
    /// flush.
    fn persist(&mut self, token: u64, records: Vec<WalRecord>) {
        // `waits`: this is the primary and writes are flushed, so an inline write would make it wait for the disk.
        let waits = self.config.flush && self.core.primary() == Some(self.config.node.number);
        if !waits && self.wal.try_write_inline(&records) {
            return self.core.handle_persisted(self.clock.now(), token);
        }
        let mailbox = self.mailbox.clone();
        self.wal
            .submit(records, Box::new(move || mailbox.push(Input::Persisted(token))));
    }

    /// Applies the committed entries. True if there were any.
    fn apply(&mut self, now: Time) -> bool {
        let mut any = false;
        // Only a primary that takes commands tells the clients the results.
        let tells = self.core.is_ready();
        let mut machine = Inert {
            ordered_only: !self.config.contributions,
        };
        while let Some(applied) = self.core.apply_next(now, &mut machine) {
            any = true;
            if let Some(reply) = applied.reply.filter(|_| tells) {
                self.settled.push((reply.id, reply.result.is_ok()));
            }
        }
        any
    }

    fn read_log(&mut self, from: LogIndex, bytes_max: usize) -> Result<()> {
        let last = self.wal.state(self.group).last.0;
        let entries = self.wal.read(self.group, from, last, bytes_max)?.into_iter();
        let entries = entries.map(|entry| multicast::Entry {
            index: entry.index,
            ballot: entry.ballot,
            record: entry.bytes,
        });
        self.core.handle_log_read(self.clock.now(), entries.collect());
        Ok(())
    }

    /// Drops the entries that all members have.
    fn trim(&mut self) {
        if self.trimmed_at.elapsed() < TRIM_EVERY {
            return;
        }
        self.trimmed_at = Instant::now();
        let keep = self.core.truncatable_below().min(self.core.order().applied());
        let through = LogIndex(keep.0.saturating_sub(1));
        let Some(ballot) = self.wal.ballot(self.group, through) else {
            return;
        };
        self.wal.submit(
            vec![WalRecord::Trim {
                group: self.group,
                through,
                ballot,
            }],
            Box::new(|| {}),
        );
        self.core.truncate_below(keep);
    }
}

/// A folder whose files are written and not flushed.
struct Unflushed(Arc<dyn Disk>);

struct UnflushedFile(Arc<dyn DiskFile>);

impl Disk for Unflushed {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn create(&self, name: &str, head: &[u8], len: u64) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(UnflushedFile(self.0.create(name, head, len)?)))
    }

    fn prepare(&self, name: &str, len: u64) -> io::Result<()> {
        self.0.prepare(name, len)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(UnflushedFile(self.0.open(name)?)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }
}

impl DiskFile for UnflushedFile {
    fn len_bytes(&self) -> u64 {
        self.0.len_bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, bytes)
    }

    fn has_on_disk(&self, offset: u64, bytes: &[u8]) -> bool {
        self.0.has_on_disk(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
