//! Creates, changes, lists and revokes tenants.
//!
//! A *tenant* is a team or partner whose machines may use only certain subvolumes. Its *grant* has its right in each of
//! them by *label* (the subvolume's number), and the steps of the paths that lead to them, which are the only names
//! that it sees outside. Its machines join with *tokens*. All of this is stored in the global group's *access
//! document*. Each change waits for the nodes and cache nodes to enforce it, and returns those that have not confirmed
//! it.

pub mod join;
pub(crate) mod successors;
pub mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::text::plain;
use fs_client::bookmark::format_time;
use fs_client::connect::{path_failure, topology};
use fs_client::{Bytes, Client};
use metadata::wire::access::{Access, Grant, Owners, PathStep, Right, Tenant};
use metadata::wire::subvolume::Label;
use metadata::wire::types::{InodeId, TimeNs};
use serde::Serialize;

use crate::{access, subvolume};

/// The most subvolumes in a tenant's grant. Each session's row lists them.
const SUBVOLUMES_MAX: usize = 256;

/// A change of a grant. What it does not mention stays.
#[derive(Debug, Default, Serialize)]
pub struct GrantChange {
    /// Subvolumes by their paths in the volume; `None` takes the right away, and also accepts an id.
    pub rights: Vec<(String, Option<Right>)>,
    /// The owners of its files.
    pub owners: Option<Owners>,
    /// Its limit of sessions.
    pub sessions: Option<u32>,
    /// Its limit of requests per second.
    pub requests: Option<u32>,
}

/// The result of a change.
#[derive(Debug, Serialize)]
pub struct Changed {
    /// Running clients have lost their access.
    pub ends_clients: bool,
    /// The nodes and cache nodes that have not confirmed it.
    pub unconfirmed: Vec<String>,
}

/// A tenant, as users see it.
#[derive(Debug, Serialize)]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// The paths of the subvolumes that it may change, or the ids of those that were not found.
    pub write: Vec<String>,
    /// Those that it may only read.
    pub read: Vec<String>,
    /// `squashed`, `any` or `UID:GID`.
    pub owners: String,
    /// Its limit of sessions.
    pub sessions: u32,
    /// Its limit of requests per second.
    pub requests: u32,
    /// The machines that have joined.
    pub machines: BTreeSet<String>,
    /// The expiry of each token that can still be used.
    pub tokens: Vec<String>,
}

fn now() -> TimeNs {
    TimeNs(
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos()
            .try_into()
            .unwrap_or(i64::MAX),
    )
}

fn find<'a>(access: &'a mut Access, name: &str) -> Result<&'a mut Tenant> {
    let missing = || {
        Failure::new(
            ErrorKind::InvalidInput,
            format!("there is no tenant {name:?}: see `globalfs tenant list`"),
        )
    };
    access.tenants.get_mut(name).ok_or_else(missing)
}

/// The paths of all subvolumes, and whether those are all.
async fn paths(client: &Client, cluster: &Cluster) -> Result<(BTreeMap<Label, String>, bool)> {
    let (all, silent) = subvolume::list(client, cluster).await?;
    let is_complete = silent.is_empty() && all.iter().all(|one| one.path.is_some());
    Ok((
        all.into_iter()
            .filter_map(|one| Some((Label(one.id), one.path?)))
            .collect(),
        is_complete,
    ))
}

async fn steps_to(client: &Client, path: &str) -> Result<Vec<PathStep>> {
    let (mut steps, mut parent, mut walked) = (Vec::new(), InodeId::ROOT, String::new());
    for name in path.split('/').filter(|name| !name.is_empty()) {
        walked = format!("{walked}/{name}");
        let child = client
            .stat(&walked)
            .await
            .map_err(|error| path_failure(&walked, error))?
            .ino;
        steps.push(PathStep {
            parent,
            name: Bytes::copy_from_slice(name.as_bytes()),
            child,
        });
        parent = child;
    }
    Ok(steps)
}

/// `grant` with the change, and with the present paths of its subvolumes.
async fn changed_grant(client: &Client, cluster: &Cluster, mut grant: Grant, change: &GrantChange) -> Result<Grant> {
    let invalid = |problem: String| Err(Failure::new(ErrorKind::InvalidInput, problem));
    let ((paths, is_complete), mut named) = (paths(client, cluster).await?, BTreeSet::new());
    for (path, right) in &change.rights {
        let label = match (path.parse(), right) {
            (Ok(id), None) => Label(id),
            _ => subvolume::find(client, path).await?.label(),
        };
        match right {
            _ if !named.insert(label) => return invalid(format!("{} is named twice: give it one right", plain(path))),
            Some(right) => _ = grant.rights.insert(label, *right),
            None if grant.rights.remove(&label).is_some() => {}
            None => {
                return invalid(format!(
                    "the tenant has no right in {}: see `globalfs tenant list`",
                    plain(path)
                ));
            }
        }
    }
    if grant.rights.len() > SUBVOLUMES_MAX {
        return invalid(format!(
            "a tenant can have {SUBVOLUMES_MAX} subvolumes: use --remove, or another tenant"
        ));
    }
    // The old steps stay if some subvolume's path is unknown, because the tenant may need them to reach it.
    if is_complete {
        grant.paths.clear();
    }
    for path in grant.rights.keys().filter_map(|label| paths.get(label)) {
        grant.paths.extend(steps_to(client, path).await?);
    }
    grant.owners = change.owners.unwrap_or(grant.owners);
    grant.limits.sessions = change.sessions.unwrap_or(grant.limits.sessions);
    grant.limits.requests = change.requests.unwrap_or(grant.limits.requests);
    Ok(grant)
}

/// A warning for each subvolume that the change makes writable, and whose quota limits only its bytes.
pub async fn warnings(client: &Client, change: &GrantChange) -> Vec<String> {
    let mut all = Vec::new();
    for (path, _) in change.rights.iter().filter(|(_, right)| *right == Some(Right::Write)) {
        let Ok(root) = subvolume::find(client, path).await else {
            continue;
        };
        let quota = client.shares(root.label()).await.map(|shares| shares.ledger.quota);
        if quota.is_ok_and(|quota| quota.bytes.is_some() && quota.inodes.is_none()) {
            all.push(format!(
                "{} has no limit on inodes, so empty files and their extended attributes can fill the nodes' disks: \
                 use `globalfs quota set --inodes`",
                plain(path)
            ));
        }
    }
    all
}

/// Creates a tenant without machines.
pub async fn create(client: &Client, cluster: &Cluster, name: &str, change: &GrantChange) -> Result<Changed> {
    net::pki::check_name(name).or_kind(ErrorKind::InvalidInput)?;
    access::read(client).await?;
    let tenant = Tenant {
        epoch: rand::random(),
        grant: changed_grant(client, cluster, Grant::default(), change).await?,
        ..Tenant::default()
    };
    // Its machines have no file that lists the groups.
    topology::change(client, &Cluster::load(&cluster.file)?, |_, _| Ok(())).await?;
    let mut add = |access: &mut Access| match access.tenants.insert(name.into(), tenant.clone()) {
        Some(_) => Err(Failure::new(
            ErrorKind::Conflict,
            format!("tenant {name} exists: change it with `globalfs tenant set`"),
        )),
        None => Ok(()),
    };
    let summary = format!("create tenant {name}: {}", serde_json::to_string(change)?);
    Ok(Changed {
        ends_clients: false,
        unconfirmed: access::change(client, cluster, &summary, &mut add).await?,
    })
}

/// Changes a tenant's grant.
pub async fn set(client: &Client, cluster: &Cluster, name: &str, change: &GrantChange) -> Result<Changed> {
    let old = find(&mut access::read(client).await?, name)?.grant.clone();
    let new = changed_grant(client, cluster, old.clone(), change).await?;
    let ends_clients = !new.includes(&old);
    let mut replace = |access: &mut Access| {
        let tenant = find(access, name)?;
        if tenant.grant != old {
            return Err(Failure::new(
                ErrorKind::Conflict,
                format!("another command has changed tenant {name} meanwhile: try again"),
            ));
        }
        // A new epoch ends the tenant's sessions, which is necessary only if it loses a right.
        (tenant.grant, tenant.epoch) = (new.clone(), if ends_clients { rand::random() } else { tenant.epoch });
        Ok(())
    };
    let summary = format!("change tenant {name}: {}", serde_json::to_string(change)?);
    Ok(Changed {
        ends_clients,
        unconfirmed: access::change(client, cluster, &summary, &mut replace).await?,
    })
}

/// Locks out these machines, or with `None` all. The tenant's tokens go too, or a machine could join again.
pub async fn revoke(client: &Client, cluster: &Cluster, name: &str, machines: Option<&[String]>) -> Result<Changed> {
    let mut remove = |access: &mut Access| {
        let tenant = find(access, name)?;
        if let Some(unknown) = machines
            .into_iter()
            .flatten()
            .find(|name| tenant.machines.values().all(|known| known != *name))
        {
            let problem = format!(
                "tenant {name} has no machine {unknown:?}, and nothing was changed: see `globalfs tenant list`"
            );
            return Err(Failure::new(ErrorKind::InvalidInput, problem));
        }
        tenant
            .machines
            .retain(|_, known| machines.is_some_and(|revoked| !revoked.contains(known)));
        tenant.tokens.clear();
        Ok(())
    };
    let summary = format!(
        "revoke the tokens of tenant {name}, and {}",
        machines.map_or("all machines".into(), |names| format!("the machines {names:?}"))
    );
    Ok(Changed {
        ends_clients: true,
        unconfirmed: access::change(client, cluster, &summary, &mut remove).await?,
    })
}

/// Deletes a tenant. Its subvolumes stay.
pub async fn delete(client: &Client, cluster: &Cluster, name: &str) -> Result<Changed> {
    let mut remove = |access: &mut Access| {
        find(access, name)?;
        access.tenants.remove(name);
        Ok(())
    };
    Ok(Changed {
        ends_clients: true,
        unconfirmed: access::change(client, cluster, &format!("delete tenant {name}"), &mut remove).await?,
    })
}

/// All tenants, by name.
pub async fn list(client: &Client, cluster: &Cluster) -> Result<Vec<Listed>> {
    let (access, (paths, _)) = (access::read(client).await?, paths(client, cluster).await?);
    let listed = |(
        name,
        Tenant {
            grant,
            machines,
            tokens,
            ..
        },
    )| {
        let with = |wanted: Right| {
            let labels = grant.rights.iter().filter(|(_, right)| **right == wanted);
            let names: BTreeSet<_> = labels
                .map(|(label, _)| paths.get(label).cloned().unwrap_or_else(|| label.to_string()))
                .collect();
            Vec::from_iter(names)
        };
        Listed {
            name,
            write: with(Right::Write),
            read: with(Right::Read),
            owners: match grant.owners {
                Owners::Squashed => "squashed".into(),
                Owners::Fixed(uid, gid) => format!("{uid}:{gid}"),
                Owners::Any => "any".into(),
            },
            sessions: grant.limits.sessions,
            requests: grant.limits.requests,
            machines: machines.into_values().collect(),
            tokens: tokens
                .values()
                .filter(|token| token.uses > 0 && token.expires > now())
                .map(|token| format_time(token.expires.0))
                .collect(),
        }
    };
    Ok(access.tenants.into_iter().map(listed).collect())
}
