//! The messages of a join, and the rules by which the cluster admits a machine. This file does no I/O.
//!
//! A join must not spend a token without listing the machine, or the reverse. So `admit` does both in one change of the
//! topology, and also adds the machine's node and region if they are new.
//!
//! A server first runs `admit` on a copy of the topology, and sends the result to the joining machine (the *applicant*)
//! as an *offer*. When the applicant accepts, the server runs `admit` again, and commits only if the result is the
//! same.
//!
//! The *topology* is the cluster's own list of regions, nodes and groups. It includes the *roster*: the accepted
//! machines and join tokens, and the *chores*, work that the servers do later.

use cluster::config::home::{Enrolment, Secret};
use cluster::config::roster::{Chore, Kind, MACHINES_MAX, Machine, Token, short};
use cluster::config::topology::{RegionEntry, Topology};
use cluster::config::{self, Access};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::BucketConfig;
use fs_client::connect::enrolment::Files;
use net::{PublicKey, Succession};
use serde::{Deserialize, Serialize};

use crate::{checks, files};

/// What the applicant says about itself.
#[derive(Clone, Serialize, Deserialize)]
pub struct Application {
    /// The applicant's new key, which the roster will list.
    pub key: PublicKey,
    /// What a client would like to be called.
    pub name: String,
    pub region: String,
    /// A server's public address, and the address that it binds. `None` for a client.
    pub addresses: Option<[String; 2]>,
    /// The bucket of a new region, and its keys.
    pub bucket: Option<(BucketConfig, Option<Secret>)>,
    /// If the applicant adds the second writable region, file contents are to be copied between the two.
    pub wants_copies: bool,
    /// The applicant takes the place of the server that had its address, if there is one.
    #[serde(default)]
    pub is_replacement: bool,
    /// For a client that has joined before: its old key's signature of the new key. The old entry leaves the roster.
    #[serde(default)]
    pub succession: Option<Succession>,
    /// Always true. Without it, a server of bb2cc854 refuses a token whose clients expire.
    #[serde(default)]
    pub sends_heartbeats: bool,
    /// The applicant has joined with this token before, as a machine of an autoscaling fleet does again at each boot.
    #[serde(default)]
    pub reuses_token: bool,
}

/// The requests of a join, in their order. Each comes with the [`Application`].
#[derive(Serialize, Deserialize)]
pub enum Stage {
    /// Asks for an [`Offer`].
    Apply,
    /// Has the server connect to the applicant, to prove that its address is reachable.
    CallBack(Admission),
    /// Commits the admission. The reply is false if another machine has taken the offered name or number meanwhile.
    Accept(Admission),
}

/// What the applicant becomes if it is admitted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Admission {
    /// The applicant's entry in the roster, and its region.
    pub own: Enrolment,
    /// The number of a server's node. `None` for a client.
    pub node_number: Option<u32>,
    /// The number of the applicant's region, if that is new.
    pub new_region: Option<usize>,
    /// The two regions between which copies of file contents begin, or empty.
    pub copies: Vec<String>,
}

/// All that the applicant needs for its checks. The certificates in it open nothing until the applicant has accepted.
#[derive(Serialize, Deserialize)]
pub struct Offer {
    pub admission: Admission,
    /// The topology as it would be after the admission.
    pub topology: Topology,
    /// The sections of `cluster.toml` that all machines share.
    pub settings: String,
    /// The applicant's certificates, and the buckets' keys.
    pub files: Files,
    /// The names of the nodes that answer the offering server.
    pub live: Vec<String>,
    /// For a new region: sentences on what would be copied where, for the user to confirm.
    pub consequences: Vec<String>,
    /// The offering server's Unix time, against which the applicant checks its clock.
    pub time_ms: u64,
}

/// The token whose key has this id. Fails if it is unknown, revoked, spent or expired.
pub fn open_token<'a>(topology: &'a mut Topology, id: &str, now_s: u64) -> Result<&'a mut Token> {
    let refuse = |why: String| Failure::new(ErrorKind::NotPermitted, why);
    let token = topology.roster.as_mut().and_then(|roster| roster.tokens.get_mut(id));
    let token =
        token.ok_or_else(|| refuse("the token has ended; `globalfs token` on a server makes a new one".into()))?;
    token.refusal(now_s).map_or(Ok(token), |why| Err(refuse(why)))
}

/// Spends one use of the token, and adds the applicant to `topology`. After a failure the topology is partly changed,
/// and must be discarded.
pub fn admit(topology: &mut Topology, token_id: &str, application: &Application, now_s: u64) -> Result<Admission> {
    let token = open_token(topology, token_id, now_s)?;
    token.uses_left -= 1;
    let token = token.clone();

    let region = &application.region;
    let key = application.key.id().to_string();
    if topology.revoked.contains(&key)
        || topology
            .roster
            .as_ref()
            .is_some_and(|roster| roster.machines.contains_key(&key))
    {
        return Err(conflict(
            "this machine's key has joined before: run the command again".into(),
        ));
    }

    // Only the second writable region starts copies by default.
    let new_region = enter_region(topology, &token, application)?;
    let writable = topology
        .regions
        .iter()
        .filter(|entry| is_in_use(entry) && entry.access == Access::Write);
    let pair = Some(Vec::from_iter(writable.map(|entry| entry.name.clone()))).filter(|names| names.len() == 2);
    let copies = pair
        .filter(|_| new_region.is_some() && application.wants_copies)
        .unwrap_or_default();

    let name = match (token.kind, &application.addresses) {
        (Kind::Server, Some(addresses)) => add_server(topology, &token, application, addresses)?,
        (Kind::Client, None) => {
            // Only a signature of the old key removes the old entry. A name alone would let any holder of a token evict
            // a client.
            let old = application
                .succession
                .as_ref()
                .and_then(|succession| succession.verify(&application.key));
            if let (Some(old), Some(roster)) = (old.map(|id| id.to_string()), &mut topology.roster) {
                if application.reuses_token && topology.revoked.contains(&old) {
                    let problem =
                        "this machine was revoked: to admit it again, make a token with `globalfs token client`";
                    return Err(Failure::new(ErrorKind::NotPermitted, problem));
                }
                roster
                    .machines
                    .retain(|id, machine| *id != old || machine.kind != Kind::Client);
            }

            let wish = &application.name;
            files::first_free(
                topology,
                [wish.clone()]
                    .into_iter()
                    .chain((2..).map(|number| format!("{wish}-c{number}"))),
            )
        }
        (kind, _) => {
            return Err(Failure::new(
                ErrorKind::NotPermitted,
                format!("this token is for a {kind}"),
            ));
        }
    };
    net::pki::check_name(&name).or_kind(ErrorKind::InvalidInput)?;

    let node_number = topology
        .nodes
        .iter()
        .find(|node| node.name == name)
        .map(|node| node.number);
    let machine = Machine {
        name,
        kind: token.kind,
        token: Some(short(token_id).into()),
        region: Some(region.clone()),
        absence_max_s: token.absence_max_s,
    };

    let roster = topology.roster.get_or_insert_default();
    if token.kind == Kind::Client && roster.machines.len() >= MACHINES_MAX {
        return Err(conflict(format!(
            "a cluster can have {MACHINES_MAX} machines: remove those that are gone with `globalfs identity revoke`, and see `globalfs token client --expire-after`"
        )));
    }

    roster.machines.insert(key, machine.clone());
    roster
        .chores
        .extend((!copies.is_empty()).then(|| Chore::Copy(copies.clone())));
    topology.prune_roster();
    Ok(Admission {
        own: Enrolment {
            machine,
            region: region.clone(),
        },
        node_number,
        new_region,
        copies,
    })
}

fn conflict(problem: String) -> Failure {
    Failure::new(ErrorKind::Conflict, problem)
}

fn is_in_use(region: &RegionEntry) -> bool {
    !region.removed && !region.closing && region.lost.is_none()
}

/// Checks that the applicant may join the region that it names, and adds that region if it is new. Returns the number
/// of a new region.
fn enter_region(
    topology: &mut Topology,
    token: &Token,
    Application { region, bucket, .. }: &Application,
) -> Result<Option<usize>> {
    if (token.kind != Kind::Server || token.replaces.is_some()) && *region != token.region {
        return Err(Failure::new(
            ErrorKind::NotPermitted,
            format!("this token is for region {}", token.region),
        ));
    }

    let is_same = |one: &BucketConfig, other: &BucketConfig| (&one.url, &one.endpoint) == (&other.url, &other.endpoint);
    match (topology.regions.iter().find(|entry| entry.name == *region), bucket) {
        (Some(known), _) if !is_in_use(known) => Err(conflict(format!(
            "region {region} was given up or removed: choose another name, or see `globalfs region return`"
        ))),
        (Some(known), _) if known.access == Access::Read && token.kind == Kind::Server => Err(conflict(format!(
            "region {region} is a read-only mirror, whose nodes must not have a server's keys: use `globalfs node add`"
        ))),
        (Some(known), Some((bucket, _))) if !is_same(&known.bucket, bucket) => Err(conflict(format!(
            "region {region} has the bucket {}: leave out --bucket, or name a new region with --region",
            known.bucket.url
        ))),
        (Some(_), _) => Ok(None),
        (None, Some((bucket, keys))) if token.kind == Kind::Server => {
            checks::check_region(region)?;
            if topology.groups.iter().any(|group| group.name == *region)
                || topology.regions.len() >= config::REGIONS_MAX
            {
                return Err(conflict(format!(
                    "a group has had the name {region}, or the cluster has {} regions already",
                    config::REGIONS_MAX
                )));
            }
            topology.regions.push(files::new_region(region, bucket));
            topology
                .roster
                .get_or_insert_default()
                .secrets
                .extend(keys.iter().map(|keys| (keys.path.clone(), keys.version)));
            Ok(Some(topology.regions.len() - 1))
        }
        (None, _) => {
            let known = Vec::from_iter(
                topology
                    .regions
                    .iter()
                    .filter(|entry| is_in_use(entry))
                    .map(|entry| entry.name.as_str()),
            )
            .join(", ");
            Err(Failure::new(
                ErrorKind::InvalidInput,
                format!("the cluster has no region {region:?}, only {known}; a new one needs --bucket"),
            ))
        }
    }
}

/// The server that the applicant would replace and lock out: the one that the token names or, with `--replace`, the one
/// at the applicant's address. Any server may remove another, so the latter needs no special token.
pub fn predecessor(topology: &Topology, token: &Token, application: &Application) -> Option<String> {
    token.replaces.clone().or_else(|| {
        let [address, _] = application.addresses.as_ref().filter(|_| application.is_replacement)?;
        let mut neighbours = topology
            .nodes
            .iter()
            .filter(|node| node.region == application.region && !node.removed);
        neighbours
            .find(|node| node.address == *address)
            .map(|node| node.name.clone())
    })
}

/// Adds the applicant's node, marks its predecessor as removed, and returns the new node's name.
fn add_server(
    topology: &mut Topology,
    token: &Token,
    application: &Application,
    addresses: &[String; 2],
) -> Result<String> {
    let region = application.region.as_str();
    addresses
        .iter()
        .try_for_each(|address| config::check_address(address))
        .map_err(|why| Failure::new(ErrorKind::InvalidInput, why))?;

    // A region's first server leaves a chore, which gives the region a group of its own.
    if topology.nodes.iter().all(|node| node.region != region) {
        topology
            .roster
            .get_or_insert_default()
            .chores
            .push(Chore::CreateRegionGroup(region.into()));
    }

    let replaced = predecessor(topology, token, application);
    for old in topology
        .nodes
        .iter_mut()
        .filter(|node| Some(&node.name) == replaced.as_ref())
    {
        old.removed = true;
    }

    let [address, listen] = addresses;
    if let Some(other) = topology
        .nodes
        .iter()
        .find(|node| node.address == *address && !node.removed)
    {
        return Err(conflict(format!(
            "{address} is the address of {0}: if this machine takes its place, pass --replace, or use a token from `globalfs token server --replaces {0}`",
            other.name
        )));
    }
    Ok(files::add_node(topology, region, address, listen))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn with_token(kind: Kind) -> Topology {
        let mut topology = Topology {
            regions: vec![files::new_region("us", &BucketConfig::new("/us"))],
            ..Topology::default()
        };
        files::add_node(&mut topology, "us", "a:1", "a:1");
        let token = Token {
            kind,
            region: "us".into(),
            replaces: None,
            expires_unix_s: 10,
            uses_left: 3,
            attempts: 0,
            is_revoked: false,
            absence_max_s: None,
        };
        topology.roster.get_or_insert_default().tokens.insert("t".into(), token);
        topology
    }

    fn client(name: &str) -> Application {
        let key = net::PrivateKey::generate().unwrap().public();
        Application {
            key,
            name: name.into(),
            region: "us".into(),
            addresses: None,
            bucket: None,
            wants_copies: true,
            is_replacement: false,
            succession: None,
            sends_heartbeats: true,
            reuses_token: false,
        }
    }

    fn server(region: &str) -> Application {
        let bucket = Some((BucketConfig::new(format!("/{region}")), None));
        Application {
            region: region.into(),
            addresses: Some([(); 2].map(|()| format!("{region}:2"))),
            bucket,
            ..client("")
        }
    }

    #[test]
    fn client_gets_no_name_or_role_with_other_rights() {
        let mut topology = with_token(Kind::Client);
        for (application, now) in [(server("us"), 0), (server("eu"), 0), (client("late"), 10)] {
            assert_eq!(
                admit(&mut topology.clone(), "t", &application, now).unwrap_err().kind,
                ErrorKind::NotPermitted
            );
        }

        let names =
            ["admin", "us-1", "us"].map(|wish| admit(&mut topology, "t", &client(wish), 0).unwrap().own.machine.name);
        assert_eq!(names, ["admin-c2", "us-1-c2", "us-c2"]);
        assert!(
            admit(&mut topology, "t", &client("fourth"), 0)
                .unwrap_err()
                .message()
                .contains("spent")
        );
    }

    #[test]
    fn only_the_second_region_starts_copies() {
        let mut topology = with_token(Kind::Server);
        let copies =
            ["us", "eu", "ap"].map(|region| admit(&mut topology, "t", &server(region), 0).unwrap().copies.join(","));
        assert_eq!(copies, ["", "us,eu", ""]);
    }

    #[test]
    fn client_is_replaced_only_by_the_key_that_it_has_named() {
        let mut topology = with_token(Kind::Client);
        let old = net::PrivateKey::generate().unwrap();
        let successor = client("app");
        let succession = Some(Succession::sign(&old, &successor.key).unwrap());

        let applications = [
            Application {
                key: old.public(),
                ..client("app")
            },
            Application {
                succession: succession.clone(),
                ..client("app")
            },
            Application {
                succession,
                ..successor
            },
        ];
        let names =
            applications.map(|application| admit(&mut topology, "t", &application, 0).unwrap().own.machine.name);
        assert_eq!(names, ["app", "app-c2", "app"]);
        assert!(
            !topology
                .roster
                .unwrap()
                .machines
                .contains_key(&old.public().id().to_string())
        );
    }
}
