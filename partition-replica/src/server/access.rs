//! A node's part in [access control](metadata::wire::access): it admits and disconnects tenants, and hands out keys.
//!
//! A *tenant* is a team or partner whose machines may use only certain subvolumes. Its client begins with an
//! *introduction*, which the node checks against the *access document*: the tenants and their rights. Each later
//! request is checked against the resulting `Admission`.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metadata::rows::sessions::has_room_for_session;
use metadata::wire::access::{Access, Denial, Introduction, KeyVersion, Secret};
use metadata::wire::codec;
use metadata::wire::operate::{BlobCheck, OPERATOR};
use metadata::wire::protocol::{Reply, Request, ToClient, ToNode};
use metadata::wire::subvolume::{Amount, Label, Room};
use metadata::wire::types::{BlobId, TimeNs};
use multicast::Moment;
use multicast::ids::GroupId;
use multicast::membership::Membership;
use net::{Incoming, Role};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::timeout;

use super::budget::Budget;
use super::client::{Client, Ticket};
use crate::backup::{BackupSearch, LogEnd};
use crate::clock::Clock;
use crate::node::NodeContext;
use crate::request_log::request_name;
use crate::status::AccessStatus;

const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(5);
const INTRODUCTION_BYTES_MAX: usize = 128;
/// Room for the longest command with its footprint.
const FRAME_BYTES_MAX: usize = codec::OP_BYTES_MAX + (256 << 10);
/// The limit for the send queues of one tenant's clients together. Beyond it, the clients with the longest queues are
/// disconnected.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// A moment (logical time) in a tenant's update is cut to this many seconds after this node's time, or to the latest
/// moment of a replica here if that is later.
const MOMENT_LEAD_SECONDS: u64 = 60;
/// A request that scans rows or writes to the audit trail counts as this many against a tenant's rate.
pub const EXPENSIVE_REQUEST: u32 = 50;

/// What only the node's process can do. Errors are messages for the client's user.
pub trait NodeServices: Send + Sync {
    /// The id of the master key with which the cluster was founded, if it is encrypted as a whole.
    fn founding_key(&self) -> Option<u64>;

    /// Derives the key of the subvolume whose number is `label`.
    fn key(&self, label: Label, version: KeyVersion) -> Result<Secret, String>;

    /// Rebalances a subvolume's quota among its groups for a tenant, which is not trusted to do that itself. `wanting`
    /// is the group that has refused an update, and what that update adds.
    fn make_room(
        &self,
        label: Label,
        wanting: (GroupId, Amount),
    ) -> Pin<Box<dyn Future<Output = Result<Room, String>> + Send>>;

    /// Replays a group's backup if it goes further than this log. Blocks for as long as that takes.
    fn backup_beyond(&self, group: GroupId, log: LogEnd) -> Result<BackupSearch, String>;

    /// Reads blobs in a bucket, and returns the sound ones.
    fn check_blobs(&self, check: BlobCheck) -> Pin<Box<dyn Future<Output = Result<Vec<BlobId>, String>> + Send>>;

    /// Whether contents that these regions may have can go into the log of a group with these members. `volume`
    /// has the regions of the volume's policy.
    fn may_log(&self, group: GroupId, members: &Membership, volume: &[u16], allowed_regions: &BTreeSet<u16>) -> bool;
}

/// The node's access document and its tenants' clients. Until it has a document, it admits no tenant.
pub struct AccessControl {
    state: Mutex<State>,
    services: OnceLock<Arc<dyn NodeServices>>,
    clock: Clock,
}

#[derive(Default)]
struct State {
    access: Access,
    tenants: BTreeMap<String, Connected>,
}

#[derive(Default)]
struct Connected {
    budget: Arc<Budget>,
    clients: Vec<(Introduction, Arc<Client>)>,
}

impl AccessControl {
    /// `None` until the node's process has set them.
    pub(crate) fn services(&self) -> Option<&Arc<dyn NodeServices>> {
        self.services.get()
    }

    pub(crate) fn new(clock: Clock) -> AccessControl {
        AccessControl {
            state: Mutex::default(),
            services: OnceLock::new(),
            clock,
        }
    }

    /// Sets the services of the node's process. Later calls change nothing.
    pub fn set_services(&self, services: Arc<dyn NodeServices>) {
        let _ = self.services.set(services);
    }

    /// Enforces a document. Clients whose rights have changed are disconnected, and learn of that when they return.
    pub fn enforce(&self, access: Access) {
        let mut state = self.state.lock();
        for (introduction, client) in state.tenants.values().flat_map(|tenant| &tenant.clients) {
            let welcome = access
                .admit(client.name(), introduction, self.now())
                .ok()
                .map(|new| new.welcome);
            if welcome.as_ref() != client.admission().map(|old| &old.welcome) {
                client.end("the tenant's rights have changed");
            }
        }
        state.tenants.retain(|name, _| access.tenants.contains_key(name));
        state.access = access;
    }

    pub(crate) fn status(&self) -> AccessStatus {
        let access = &self.state.lock().access;
        let keys_in_use = self.masters(access).map(|id| format!("{id:016x}")).collect();
        AccessStatus {
            version: access.version,
            keys_in_use,
            audit_problem: None,
        }
    }

    /// The ids of the master keys in use, the current one last.
    fn masters(&self, access: &Access) -> impl Iterator<Item = u64> {
        self.services
            .get()
            .and_then(|services| services.founding_key())
            .into_iter()
            .chain(access.masters.clone())
    }

    /// Bounds the memory of replies that tenants do not read.
    pub(crate) fn shed_slow_readers(&self) {
        for Connected { clients, .. } in self.state.lock().tenants.values_mut() {
            clients.retain(|(_, client)| !client.is_cut_off());
            clients.sort_by_cached_key(|(_, client)| client.queued().1);
            let mut total = 0;
            for (_, client) in clients {
                total += client.queued().1;
                if total > QUEUED_BYTES_MAX {
                    client.end("the tenant's clients do not read their replies");
                }
            }
        }
    }

    fn now(&self) -> TimeNs {
        TimeNs(self.clock.now().0.try_into().unwrap_or(i64::MAX))
    }
}

/// Reads and answers a tenant's introduction.
pub(super) async fn introduce(shared: &NodeContext, incoming: &mut Incoming) -> Option<Arc<Client>> {
    incoming.receiver.limit_frames(INTRODUCTION_BYTES_MAX);
    let frame = timeout(INTRODUCTION_TIMEOUT, incoming.receiver.recv())
        .await
        .ok()?
        .ok()??;
    let Ok(ToNode {
        request,
        body: Request::Introduce(introduction),
    }) = codec::decode_to_node(&frame)
    else {
        return None;
    };
    let (version, admitted) = admit(shared, incoming, introduction);
    let (name, address) = (&incoming.peer.name, incoming.connection.remote_address());
    let result = match &admitted {
        Ok(client) => {
            tokio::time::sleep(client.spend(EXPENSIVE_REQUEST)).await;
            shared
                .audit
                .note(|| json!({ "event": "connect", "identity": client.identity(), "address": address }));
            Ok(Box::new(client.admission()?.welcome.clone()))
        }
        Err(denial) => {
            // The node cannot tell these apart, and a machine that has just joined tries again.
            let unknown =
                "the secret is unknown here: it is revoked, a used token, or a machine's that is just joining";
            let why = if *denial == Denial::Revoked {
                unknown.to_owned()
            } else {
                denial.to_string()
            };
            let identity = format!("tenant.{name}");
            shared
                .audit
                .note(|| json!({ "event": "refusal", "identity": identity, "address": address, "why": why }));
            Err(*denial)
        }
    };
    let _ = incoming.sender.try_send(codec::encode_to_client(&ToClient::Reply {
        request,
        body: Reply::Introduced { version, result },
    }));
    match admitted {
        Ok(_) => incoming.receiver.allow_frames(FRAME_BYTES_MAX),
        // Closing at once could drop the reply.
        Err(_) => _ = timeout(INTRODUCTION_TIMEOUT, incoming.connection.closed()).await,
    }
    admitted.ok()
}

/// Checks an introduction and registers the client under one lock, so that no new document misses the client. Also
/// returns the version of the document that decided.
fn admit(shared: &NodeContext, incoming: &Incoming, introduction: Introduction) -> (u64, Result<Arc<Client>, Denial>) {
    let State { access, tenants } = &mut *shared.access.state.lock();
    let admitted = access
        .admit(&incoming.peer.name, &introduction, shared.access.now())
        .and_then(|admission| {
            let all: usize = tenants.values().map(|tenant| tenant.clients.len()).sum();
            let Connected { budget, clients } = tenants.entry(admission.tenant.clone()).or_default();
            clients.retain(|(_, client)| !client.is_cut_off());
            // All tenants together get at most three quarters of the node's client connections.
            if clients.len() >= admission.welcome.grant.limits.sessions as usize
                || all >= shared.config.limits.clients_max / 4 * 3
                || !shared.clients.admit()
            {
                return Err(Denial::Busy);
            }
            let Incoming {
                peer,
                sender,
                connection,
                ..
            } = incoming;
            let client = Client::new(
                shared.clients.next_number(),
                peer.clone(),
                sender.clone(),
                connection.clone(),
                Some((admission, budget.clone())),
            );
            clients.push((introduction, client.clone()));
            Ok(client)
        });
    (access.version, admitted)
}

/// The reply to a request that a tenant may not send, or `None` if the request may proceed. An accepted update of a
/// tenant is marked as such in `request`.
pub(super) fn refusal(shared: &NodeContext, client: &Client, request: &mut Request) -> Option<Reply> {
    let admission = client.admission()?;
    let latest = || {
        let known = shared.replicas.all().into_iter().map(|group| group.view.moment());
        known.fold(
            Moment::of_second(shared.clock.now()).after_seconds(MOMENT_LEAD_SECONDS),
            Moment::max,
        )
    };
    if let Err(refusal) = admission.check(request, latest) {
        client.spend(EXPENSIVE_REQUEST);
        shared.audit.note_refusal(client, request_name(request), refusal.why);
        return Some(refusal.reply(request));
    }
    // Sessions outlive their connections, so the limit on connections does not bound them.
    let Request::OpenSession { group, .. } = *request else {
        return None;
    };
    let has_room = shared
        .replicas
        .get(group)?
        .view
        .with_state(|state| has_room_for_session(state, admission));
    (has_room != Some(true)).then(|| Reply::Unavailable {
        group,
        why: Denial::Busy.to_string(),
    })
}

/// True for a node that hosts replicas. Cache nodes have certificates of the same role.
pub(super) fn is_member(shared: &NodeContext, client: &Client) -> bool {
    client.peer().role == Role::Node && shared.nodes.named(client.name()).is_some()
}

/// Whether the client may change members and the topology: it has the operator's certificate, or is a node that may run
/// the planner.
pub(super) fn is_operator(shared: &NodeContext, client: &Client) -> bool {
    match client.peer().role {
        Role::Client => client.name() == OPERATOR,
        Role::Node => shared.planning_nodes.read().contains(client.name()),
        _ => false,
    }
}

fn not_yet(why: impl Into<String>) -> Reply {
    Reply::Unavailable {
        group: GroupId::GLOBAL,
        why: why.into(),
    }
}

/// Answers a request for a subvolume's key. Without a `version`, it is the current one.
pub(super) fn key(shared: &NodeContext, client: &Client, label: Label, version: Option<KeyVersion>) -> Reply {
    if client.peer().role == Role::Node && !is_member(shared, client) {
        let why = "cache nodes get no keys";
        shared.audit.note_refusal(client, "key", why);
        return Reply::Invalid(why.into());
    }
    let current = || {
        let access = &shared.access.state.lock().access;
        Some(KeyVersion {
            master: shared.access.masters(access).last()?,
            generation: access.generations.get(&label).copied().unwrap_or(0),
        })
    };
    let Some((services, version)) = shared.access.services.get().zip(version.or_else(current)) else {
        return not_yet("the node does not know yet which master key is in use");
    };
    shared
        .audit
        .note(|| json!({ "event": "key", "identity": client.identity(), "subvolume": label.0 }));
    services
        .key(label, version)
        .map_or_else(Reply::Invalid, |key| Reply::Key(version, key))
}

/// Answers [`Request::MakeRoom`].
pub(super) fn make_room(shared: &NodeContext, label: Label, (group, growth): (GroupId, Amount), ticket: Ticket) {
    let (bytes, inodes) = growth.clamped();
    match shared.access.services.get() {
        _ if ticket.client().admission().is_none() => {
            ticket.reply(Reply::Invalid("only tenants send this request".into()))
        }
        Some(services) if shared.router.members().knows(group) => {
            let round = services.make_room(label, (group, Amount::new(bytes.into(), inodes.into())));
            tokio::spawn(async move { ticket.reply(round.await.map_or_else(not_yet, Reply::Room)) });
        }
        _ => ticket.reply(not_yet("the node does not know the group yet")),
    }
}
