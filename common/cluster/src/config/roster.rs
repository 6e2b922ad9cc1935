//! The roster: the part of the topology that only clusters of `globalfs setup` have.
//!
//! Each of their servers can issue certificates, and a removed one keeps that ability. So a peer is accepted only with a
//! key that is listed here. Tenants can read the topology, so the roster has no secret, and nothing that could prove one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use net::{Listed, PeerName, Role};
use serde::{Deserialize, Serialize};

use super::TOOL_CLIENT;

/// At up to 200 bytes each, they leave the topology room for everything else.
pub const MACHINES_MAX: usize = 1000;
/// Tokens, including those that ended less than a day ago.
pub const TOKENS_MAX: usize = 200;

/// The version of each secret, by its path in a machine's directory.
pub type Versions = BTreeMap<String, u64>;

/// The machines and tokens of a cluster, and what its planner must know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// By the [id](net::PublicKey::id) of their keys.
    pub machines: BTreeMap<String, Machine>,
    /// Likewise.
    pub tokens: BTreeMap<String, Token>,
    /// A machine that has an older version fetches the secret.
    pub secrets: Versions,
    /// By region: the checksums of keys that it has replaced, and that others may still use.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub retired_keys: BTreeMap<String, BTreeSet<u32>>,
    /// What the servers have yet to do for `setup` and `join`, in order.
    pub chores: Vec<Chore>,
    /// The groups that are to move back, each with its returned region. Older programs would reject these as chores.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A node, a client and an operator. It gets all secrets.
    Server,
    /// A client. It gets the buckets' keys.
    Client,
    /// A node or cache node whose files were copied by hand. It gets nothing.
    IssuedNode,
    /// Such a client.
    IssuedClient,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Server => "server",
            Kind::Client => "client",
            Kind::IssuedNode => "node, by hand",
            Kind::IssuedClient => "client, by hand",
        })
    }
}

/// The holder of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The name in its certificates.
    pub name: String,
    /// Its rights.
    pub kind: Kind,
    /// The [short id](short) of the token with which it has joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The region in which it has joined. It may only read while that is a mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// A client that has been gone for longer is taken off the roster.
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

/// The right to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// What its holders become.
    pub kind: Kind,
    /// Their region, unless they name one.
    pub region: String,
    /// The server that its holder replaces.
    pub replaces: Option<String>,
    /// The end of its validity.
    pub expires_unix_s: u64,
    /// How many machines can still join with it.
    pub uses_left: u32,
    /// How often it was shown. Each time has given the buckets' keys away.
    pub attempts: u32,
    /// `token revoke` has ended it.
    pub is_revoked: bool,
    /// See [`Machine::absence_max_s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence_max_s: Option<u64>,
}

impl Token {
    /// Why it opens nothing at this time, if so.
    pub fn end(&self, now_unix_s: u64) -> Option<&'static str> {
        let ends = [
            (self.is_revoked, "revoked"),
            (self.uses_left == 0, "spent"),
            (now_unix_s >= self.expires_unix_s, "expired"),
        ];
        ends.into_iter().find_map(|(has_come, end)| has_come.then_some(end))
    }

    /// The same as a message for its holder.
    pub fn refusal(&self, now_unix_s: u64) -> Option<String> {
        self.end(now_unix_s)
            .map(|end| format!("the token is {end}; `globalfs token {}` on a server makes a new one", self.kind))
    }

    /// The name in the certificates of all tokens.
    pub fn peer() -> PeerName {
        PeerName { role: Role::Joiner, name: "token".into() }
    }
}

/// Work that outlasts the command which has asked for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Chore {
    /// Switch history and the backup on, and keep each new top-level directory in its creator's region.
    Found,
    /// Give this region a group of its own.
    Open(String),
    /// Copy all contents to these regions.
    Copy(Vec<String>),
    /// Repair the quotas after a restore.
    Recount,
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
            Chore::Found => write!(f, "switching history and the backup on"),
            Chore::Open(region) => write!(f, "preparing region {region}"),
            Chore::Copy(regions) => write!(f, "starting the copies between {}", regions.join(" and ")),
            Chore::MoveBack { group, region } => write!(f, "moving group {group} back to {region}"),
            Chore::Recount => write!(f, "repairing the quotas"),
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
        let moves = self.displaced.clone().into_iter().map(|(group, region)| Chore::MoveBack { group, region });
        self.chores.iter().cloned().chain(moves)
    }

    /// Takes a chore off the roster.
    pub fn finish(&mut self, chore: &Chore) {
        match chore {
            Chore::MoveBack { group, .. } => _ = self.displaced.remove(group),
            _ => self.chores.retain(|other| other != chore),
        }
    }

    /// Whether a node is a full server.
    pub fn is_server(&self, name: &str) -> bool {
        self.machines.values().any(|machine| machine.kind == Kind::Server && machine.name == name)
    }

    /// The keys that endpoints accept. `revoked` may know of removals that a failover has lost.
    pub fn listed(&self, revoked: &BTreeSet<String>) -> Listed {
        let mut listed = Listed::default();
        for (id, machine) in &self.machines {
            for peer in machine.peers() {
                listed.keys.entry(peer).or_default().extend(id.parse().ok().filter(|_| !revoked.contains(id)));
            }
        }

        for (id, token) in &self.tokens {
            // Its time is checked with each request.
            match token.refusal(0) {
                Some(refusal) => listed.refusals.extend(id.parse().ok().map(|id| (id, refusal))),
                None => listed.keys.entry(Token::peer()).or_default().extend(id.parse().ok()),
            }
        }
        listed
    }
}
