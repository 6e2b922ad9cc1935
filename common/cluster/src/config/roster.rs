//! The roster: the machines that a cluster accepts, and what its servers are to do by themselves. It is a part of the
//! *topology*, the record of its configuration that the cluster itself stores.
//!
//! Clusters differ only in their [`Admission`]. Where machines join by tokens, every server can issue certificates, and
//! a removed server keeps that ability. A valid certificate therefore proves too little: a peer is accepted only if its
//! key is listed here. Where the operator hands out the certificates, only the operator can issue one, so no list is
//! needed.
//!
//! A *secret* is a file of keys that machines pass to each other directly. Tenants can read the topology, so the roster
//! contains no secret, and nothing with which a machine could prove that it has one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use net::{Listed, PeerName, Role};
use serde::{Deserialize, Serialize};

use super::TOOL_CLIENT;

/// Most machines on the roster. At up to 200 bytes each, they leave room in the topology for everything else.
pub const MACHINES_MAX: usize = 1000;
/// Most tokens on the roster, including those that ended less than a day ago.
pub const TOKENS_MAX: usize = 200;

/// The version of each secret, by its path in a machine's directory.
pub type Versions = BTreeMap<String, u64>;

/// How a machine gets into a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Admission {
    /// It joins with a token, and the roster lists its key. `globalfs setup` founds such a cluster.
    #[default]
    ByToken,
    /// The operator gives it a certificate and the secrets, so the roster has no machines, tokens or secrets.
    /// `globalfs init` and `globalfs up` found such a cluster.
    ByHand,
}

/// The machines and tokens of a cluster, and the settings of its *planner*, the task with which the servers choose the
/// members of groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// How machines get into the cluster.
    pub admission: Admission,
    /// The machines, by the [id](net::PublicKey::id) of their keys.
    pub machines: BTreeMap<String, Machine>,
    /// The tokens, by the id of their keys.
    pub tokens: BTreeMap<String, Token>,
    /// The current version of each secret. A machine that has an older version fetches the secret.
    pub secrets: Versions,
    /// By region: the checksums of the bucket keys that the region has replaced, and that other regions may still use.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub retired_keys: BTreeMap<String, BTreeSet<u32>>,
    /// What the servers have yet to do, in order.
    pub chores: Vec<Chore>,
    /// The groups that are to move back after a failover, each with the region that has returned. They are stored
    /// apart from `chores`, where older programs would reject them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub displaced: BTreeMap<String, String>,
    /// The groups whose members an operator has chosen.
    pub pinned: BTreeSet<String>,
    /// The servers that are to get no replicas.
    pub drained: BTreeSet<String>,
    /// The [edition](super::Cluster::recovery_edition) of the last recovery file that was verified.
    pub verified: u64,
}

/// What a key may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    /// A node, a client and an operator. It gets all secrets.
    Server,
    /// A client. It gets the buckets' keys.
    Client,
    /// A node or cache node whose files were copied by hand. It gets no secrets.
    #[strum(serialize = "node, by hand")]
    IssuedNode,
    /// A client whose files were copied by hand. It gets no secrets.
    #[strum(serialize = "client, by hand")]
    IssuedClient,
}

/// A machine on the roster: the holder of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The name in its certificates.
    pub name: String,
    /// Its rights.
    pub kind: Kind,
    /// The [short id](short) of the token with which it has joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The region in which the machine has joined. While that region is read-only, the machine may only read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// A client that has been absent for more than this many seconds is taken off the roster. `None`: it never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence_max_s: Option<u64>,
}

impl Machine {
    /// The names under which it may act.
    pub fn peers(&self) -> Vec<PeerName> {
        let node = PeerName::node(&self.name);
        let client = PeerName::client(&self.name);
        match self.kind {
            Kind::Server => vec![node, client, PeerName::client(TOOL_CLIENT)],
            Kind::IssuedNode => vec![node],
            Kind::Client | Kind::IssuedClient => vec![client],
        }
    }
}

/// The right to join the cluster, for a limited time and number of machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The kind of machine that the token's holders become.
    pub kind: Kind,
    /// The region in which the holders join, unless they name another.
    pub region: String,
    /// The server that its holder replaces.
    pub replaces: Option<String>,
    /// The end of its validity.
    pub expires_unix_s: u64,
    /// How many machines can still join with it.
    pub uses_left: u32,
    /// How often the token was presented. Each attempt has received the buckets' keys, even if it did not join.
    pub attempts: u32,
    /// Whether `token revoke` has ended the token.
    pub is_revoked: bool,
    /// See [`Machine::absence_max_s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence_max_s: Option<u64>,
}

impl Token {
    /// Why the token is no longer valid at this time, or `None` if it is valid.
    pub fn end(&self, now_unix_s: u64) -> Option<&'static str> {
        let ends = [
            (self.is_revoked, "revoked"),
            (self.uses_left == 0, "spent"),
            (now_unix_s >= self.expires_unix_s, "expired"),
        ];
        ends.into_iter().find_map(|(has_come, end)| has_come.then_some(end))
    }

    /// Why the token is no longer valid, as a message for its holder.
    pub fn refusal(&self, now_unix_s: u64) -> Option<String> {
        self.end(now_unix_s).map(|end| {
            format!(
                "the token is {end}; `globalfs token {}` on a server makes a new one",
                self.kind
            )
        })
    }

    /// The name in the certificates of all tokens.
    pub fn peer() -> PeerName {
        PeerName {
            role: Role::Joiner,
            name: "token".into(),
        }
    }
}

/// Work that a command leaves to the servers, because it outlasts the command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Chore {
    /// Switch history on, and keep each new top-level directory in its creator's region. `StartBackup` follows.
    #[serde(rename = "found")]
    ApplyDefaults,
    /// Switch the backup on.
    StartBackup,
    /// Give this region a group of its own.
    #[serde(rename = "open")]
    CreateRegionGroup(String),
    /// Copy all contents to these regions.
    Copy(Vec<String>),
    /// Repair the quotas after a restore.
    #[serde(rename = "recount")]
    RepairQuotas,
    /// Move a group back after a failover. It is stored in [`Roster::displaced`].
    #[serde(skip)]
    MoveBack {
        /// The group's name.
        group: String,
        /// The region that has returned.
        region: String,
    },
}

impl fmt::Display for Chore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Chore::ApplyDefaults => write!(f, "switching history on"),
            Chore::StartBackup => write!(f, "switching the backup on"),
            Chore::CreateRegionGroup(region) => write!(f, "preparing region {region}"),
            Chore::Copy(regions) => write!(f, "starting the copies between {}", regions.join(" and ")),
            Chore::MoveBack { group, region } => write!(f, "moving group {group} back to {region}"),
            Chore::RepairQuotas => write!(f, "repairing the quotas"),
        }
    }
}

/// The beginning of a key's id, by which people name a token.
pub fn short(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

impl Roster {
    /// All that the servers have yet to do, in order.
    pub fn all_chores(&self) -> impl Iterator<Item = Chore> {
        let moves = self
            .displaced
            .clone()
            .into_iter()
            .map(|(group, region)| Chore::MoveBack { group, region });
        self.chores.iter().cloned().chain(moves)
    }

    /// Takes a chore off the roster.
    pub fn finish(&mut self, chore: &Chore) {
        match chore {
            Chore::MoveBack { group, .. } => _ = self.displaced.remove(group),
            // The backup can be held up for long, by a node without its key. As a chore of its own, it does not make
            // the servers apply the other defaults again, over what an operator has set since.
            Chore::ApplyDefaults => {
                for pending in self.chores.iter_mut().filter(|pending| *pending == chore) {
                    *pending = Chore::StartBackup;
                }
            }
            _ => self.chores.retain(|other| other != chore),
        }
    }

    /// Whether history or the backup of a new cluster has yet to be switched on.
    pub fn lacks_defaults(&self) -> bool {
        self.chores.contains(&Chore::ApplyDefaults) || self.chores.contains(&Chore::StartBackup)
    }

    /// Whether machines join by tokens, so that only the listed keys are accepted.
    pub fn admits_by_token(&self) -> bool {
        self.admission == Admission::ByToken
    }

    /// Whether the planner may make this node a voter. Among servers that have joined, a node whose files were copied
    /// by hand lacks the secrets that the primary of `global` needs.
    pub fn may_vote(&self, node: &str) -> bool {
        !self.admits_by_token() || self.is_server(node)
    }

    /// Whether the node of this name is a full server, and not one whose files were copied by hand.
    pub fn is_server(&self, name: &str) -> bool {
        self.machines
            .values()
            .any(|machine| machine.kind == Kind::Server && machine.name == name)
    }

    /// The keys that endpoints accept. The machines' keys in `revoked` are left out even if the roster has them,
    /// because a failover may have lost their removal.
    pub fn listed(&self, revoked: &BTreeSet<String>) -> Listed {
        let mut listed = Listed::default();
        for (id, machine) in &self.machines {
            for peer in machine.peers() {
                listed
                    .keys
                    .entry(peer)
                    .or_default()
                    .extend(id.parse().ok().filter(|_| !revoked.contains(id)));
            }
        }

        for (id, token) in &self.tokens {
            // Time 0 ignores the token's expiry, which is checked with each request instead.
            match token.refusal(0) {
                Some(refusal) => listed.refusals.extend(id.parse().ok().map(|id| (id, refusal))),
                None => listed.keys.entry(Token::peer()).or_default().extend(id.parse().ok()),
            }
        }
        listed
    }
}
