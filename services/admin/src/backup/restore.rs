//! Turns a *rebuilt* state (the backup, replayed in a temporary directory) into a new cluster: new certificates, the
//! buckets' ownership, and the checkpoints from which its nodes start their groups. `file` is the operator's
//! `cluster.toml`, and the *lost* cluster is the one that wrote the backup.
//!
//! Log indexes begin anew, so no process of the lost cluster may ever join. The last step writes the object from which
//! nodes learn of the restore. Until then they refuse to start, and the backup is untouched, so it can be repeated.
//!
//! The lost cluster must really have stopped. A restore refuses to go on if a node answers, or if new objects of the
//! backup still arrive. It [claims](crate::claim) its number in the buckets, and fails if any command claims a later
//! one before it has finished.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::Context;
use bytes::Bytes;
use cluster::config::{Cluster, Group, KEY_FILE, Region, TOOL_CLIENT};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use datastore::Bucket;
use fs_client::connect::{self, ClientOptions};
use health::status;
use maintenance::backup::archive::{Archive, bucket_failure};
use maintenance::backup::names::Lineage;
use metadata::rows::backup;
use metadata::rows::store::{BatchStore, Overlay};
use metadata::wire::access::{Access, Secret};
use multicast::ids::GroupId;
use multicast::{Level, OrderState};
use net::{CertificateStatus, Role};

use super::rebuild::{self, Findings, Plan, Rebuilt, rebuild};
use super::replay::scratch_failure;
use super::{STATUS_TIMEOUT, freshness, predecessor};
use crate::claim::Claim;
use crate::{config_file, identity, init, roster};

/// A finished restore.
#[derive(Debug)]
pub struct Restored {
    /// What it has brought back.
    pub findings: Findings,
    /// The new cluster.
    pub cluster: Cluster,
    /// Where the previous certificates are now, if there were any.
    pub old_tls: Option<PathBuf>,
    /// The tenants whose machines must join again.
    pub tenants: Vec<String>,
}

/// Does all of a restore that changes nothing.
pub async fn verify(file: &Cluster, plan: &Plan, progress: &Progress) -> Result<Findings> {
    verify_beside(file, file, plan, progress).await
}

/// As [`verify`], with other files for asking the `running` nodes.
pub async fn verify_beside(running: &Cluster, file: &Cluster, plan: &Plan, progress: &Progress) -> Result<Findings> {
    let staleness = freshness::await_fresh(running, progress).await;
    let mut findings = rebuild(file, plan, progress).await?.findings;
    findings.losses.extend(staleness);
    Ok(findings)
}

/// Restores the cluster that `file` describes. With losses it changes nothing, unless they are accepted.
pub async fn restore(file: &Cluster, plan: &Plan, accepts_loss: bool, progress: &Progress) -> Result<Restored> {
    if file.enrolment.is_some() {
        return Err(Failure::new(
            ErrorKind::Conflict,
            "a cluster of `globalfs setup` comes back with `globalfs setup --restore FILE`, in an empty directory",
        ));
    }

    // Nodes that lack a quorum write no backup, but they still have their data.
    let running = running_nodes(file).await;
    if !running.is_empty() {
        return Err(still_running(&format!("these nodes answer: {}", running.join(", "))));
    }

    // The backup may name nodes that the file lacks, so ask again once it has been read.
    let rebuilt = rebuild(file, plan, progress).await?;
    let running = predecessor::answering_nodes(&rebuilt).await?;
    if !running.is_empty() {
        return Err(still_running(&format!("these nodes answer: {}", running.join(", "))));
    }

    if !accepts_loss && !rebuilt.findings.losses.is_empty() {
        let Findings {
            losses, damage, time, ..
        } = &rebuilt.findings;
        let listed = [&losses[..], &damage[..]].concat().join("\n  ");
        let problem = if rebuilt.lacks_keys {
            format!("nothing was changed, because keys are missing. The restore has found:\n  {listed}")
        } else {
            format!(
                "nothing was changed, because the restore would lose more than the last seconds:\n  {listed}\nRepair \
                 that, or take what is left, as of {}, with --accept-loss",
                time.as_deref().unwrap_or("an unknown time")
            )
        };
        return Err(Failure::new(ErrorKind::Damaged, problem));
    }

    progress.confirm(predecessor::doubt(&rebuilt).await).await?;

    // Nodes that cannot be reached from here may still write their backup.
    let Rebuilt {
        cluster,
        topology,
        sources,
        ..
    } = &rebuilt;
    let pause = predecessor::idle_pause(&rebuilt).await;
    if !pause.is_zero() {
        progress.step(format!(
            "waiting {} s to see whether the cluster is only idle",
            pause.as_secs()
        ));
    }
    if sources.are_written(&rebuilt.lost, pause).await {
        return Err(still_running("new objects of its backup keep arriving"));
    }

    // The new certificates stay in a directory of their own until the buckets are claimed.
    let (number, new_tls) = (
        topology.restored.unwrap_or_default(),
        file.tls.with_extension("unfinished"),
    );
    let issued = issue_certificates(file, cluster, &new_tls, &plan.key_file(file));
    issued
        .and_then(|()| set_documents(&rebuilt))
        .inspect_err(|_| _ = fs::remove_dir_all(&new_tls))?;

    claim(&rebuilt, number)
        .await
        .inspect_err(|_| _ = fs::remove_dir_all(&new_tls))?;

    config_file::replace(&file.file, &rebuilt.configuration)?;
    let old_tls = replace_tls(&file.tls, &new_tls)?;
    let key = topology.backup_key.clone().unwrap_or_default();
    let mut archives = Vec::new();
    for (region, source) in rebuild::buckets(cluster, sources) {
        let successor = cluster.owner_of_bucket(region)?;
        if !source
            .archive
            .bucket()
            .hand_over(&successor, topology.epoch, number)
            .await
            .map_err(bucket_failure)?
        {
            return Err(overtaken(&region.name, "it has begun after this one"));
        }

        // The hand-over has changed the bucket's *stamp*, which names its owner. To the old handle, a directory with a
        // new stamp looks like another disk, so open a new one.
        let bucket = Bucket::configure(&region.bucket)
            .map_err(bucket_failure)?
            .owned_by(successor);
        archives.push((
            region.name.as_str(),
            Archive::new(bucket, sources.keys.clone()).sealed_with(&key)?,
        ));
    }

    upload(cluster, &rebuilt, &archives, number, progress).await?;

    // This object completes the restore: nodes can start once it exists.
    for (_, archive) in &archives {
        archive.put_restore(number, topology).await?;
    }
    check_won(cluster, &archives, number).await?;
    for region in cluster
        .regions
        .iter()
        .filter(|region| sources.failure_of(region).is_some())
    {
        progress.warn(format!(
            "the bucket of {} still belongs to the lost cluster. If it comes back, make sure that no old node runs, and \
             delete its object `globalfs-bucket`; else give the region another with `globalfs region set`",
            region.name
        ));
    }
    if cluster.roster.is_none() && rebuilt.lost.token_roster().is_none() {
        warn_of_displaced_groups(&rebuilt.lost, cluster, progress);
    }
    let tenants = rebuilt.access.iter().flat_map(|access| &access.tenants);
    let tenants = tenants
        .filter(|(_, tenant)| !tenant.machines.is_empty())
        .map(|(name, _)| name.clone())
        .collect();
    Ok(Restored {
        findings: rebuilt.findings,
        cluster: rebuilt.cluster,
        old_tls,
        tenants,
    })
}

/// Names the groups that a failover has taken from a region which is now in use again. Only a planner moves them back.
fn warn_of_displaced_groups(lost: &Cluster, restored: &Cluster, progress: &Progress) {
    for region in &lost.regions {
        if !restored.region(&region.name).is_ok_and(Region::is_in_use) {
            continue;
        }
        for group in roster::displaced_groups(lost, region) {
            progress.warn(format!(
                "group {group} still votes outside region {0}: once the nodes run, `globalfs group move {group} --to {0}` \
                 brings it back",
                region.name
            ));
        }
    }
}

/// Claims restore `number` in each bucket. All restores claim the buckets in the same order, so one of them gets all.
async fn claim(Rebuilt { cluster, sources, .. }: &Rebuilt, number: u64) -> Result {
    let claimant = Claim::of_command("backup restore".into()).encode()?;
    for (region, source) in rebuild::buckets(cluster, sources) {
        if !source
            .archive
            .bucket()
            .claim(number, &claimant)
            .await
            .map_err(bucket_failure)?
        {
            return Err(overtaken(&region.name, "it has claimed the bucket first"));
        }
    }
    Ok(())
}

/// Fails if a later restore has begun. Such a restore assumes that this one was interrupted, and wins.
async fn check_won(cluster: &Cluster, archives: &[(&str, Archive)], number: u64) -> Result {
    for (region, archive) in archives {
        let owner = cluster.owner_of_bucket(cluster.region(region)?)?;
        archive
            .bucket()
            .stamp_id(&owner)
            .await
            .map_err(|error| overtaken(region, &error.to_string()))?;
        if archive.bucket().last_claim().await.map_err(bucket_failure)? > number {
            return Err(overtaken(region, "it has begun after this one"));
        }
    }
    Ok(())
}

fn overtaken(region: &str, sign: &str) -> Failure {
    let problem = format!(
        "another restore, or a command of the old cluster, may have taken the bucket of {region} ({sign}): use that \
         cluster, or repeat this restore alone"
    );
    Failure::new(ErrorKind::Conflict, problem)
}

/// The names of the nodes that answer. The certificates may be lost too.
async fn running_nodes(file: &Cluster) -> Vec<String> {
    let Ok(options) = ClientOptions::tool(file, None, STATUS_TIMEOUT) else {
        return Default::default();
    };
    let asked = connect::with_client(file, &options, async |client| {
        let nodes = status::ask(client, file, STATUS_TIMEOUT).await;
        Ok(nodes
            .iter()
            .filter(|node| node.answer.is_ok())
            .map(|node| node.name.to_owned())
            .collect())
    });
    asked.await.unwrap_or_default()
}

fn still_running(sign: &str) -> Failure {
    let problem = format!(
        "the cluster still runs ({sign}), and nothing was changed. A restore replaces the whole cluster, so stop all \
         its nodes first. To bring back single files, use `globalfs restore`; to test the backup, `globalfs backup \
         verify`"
    );
    Failure::new(ErrorKind::Conflict, problem)
}

/// Makes a new authority, and certificates for the nodes, the cache nodes and all clients that the old directory knows.
fn issue_certificates(file: &Cluster, cluster: &Cluster, tls: &Path, key_file: &Path) -> Result {
    if tls.exists() {
        fs::remove_dir_all(tls).with_context(|| tls.display().to_string())?;
    }
    let old = identity::list(file)
        .map(|inventory| inventory.certificates)
        .unwrap_or_default()
        .into_iter();
    let valid = old.filter(|one| !one.is_replaced && one.standing == CertificateStatus::Valid);
    let clients = valid
        .filter(|one| one.peer.role == Role::Client)
        .map(|one| one.peer.name);
    let clients: BTreeSet<String> = clients
        .chain(cluster.region_names())
        .filter(|name| name != TOOL_CLIENT)
        .collect();
    let nodes = cluster
        .nodes
        .iter()
        .map(|node| &node.name)
        .chain(cluster.caches.iter().map(|cache| &cache.name));
    init::certificates(
        tls,
        &cluster.name,
        nodes.cloned().collect(),
        clients.into_iter().collect(),
    )?;
    init::write_secret(
        &tls.join(KEY_FILE),
        &fs::read(key_file).with_context(|| key_file.display().to_string())?,
    )
}

/// Gives the global group the new topology, and tenants without machines or tokens: their certificates are void.
fn set_documents(
    Rebuilt {
        topology,
        access,
        states,
        ..
    }: &Rebuilt,
) -> Result {
    let document = Bytes::from(serde_json::to_vec(topology).map_err(anyhow::Error::from)?);
    let mut global = states[&GroupId::GLOBAL].clone();
    let mut overlay = Overlay::new(&global).map_err(scratch_failure)?;
    let row = metadata::wire::values::Topology {
        version: topology.version,
        document,
    };
    backup::set_topology(&mut overlay, &row).map_err(scratch_failure)?;
    if let Some(old) = access {
        // A cache node may have kept a later document than the backup has.
        let now = u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos()).unwrap_or_default();
        let mut next = Access {
            version: now.max(old.version + 1),
            secret: Secret(rand::random()),
            ..old.clone()
        };
        for tenant in next.tenants.values_mut() {
            (tenant.machines, tenant.tokens) = Default::default();
        }
        backup::set_access(&mut overlay, &next).map_err(scratch_failure)?;
    }
    let writes = overlay.into_writes();
    global.write(writes).map_err(scratch_failure)
}

/// Puts the new certificates in place, and returns where the old ones went.
fn replace_tls(tls: &Path, new: &Path) -> Result<Option<PathBuf>> {
    let free = (1..)
        .map(|number| tls.with_extension(format!("old-{number}")))
        .find(|path| !path.exists());
    let old = free.filter(|_| tls.exists());
    if let Some(old) = &old {
        fs::rename(tls, old).with_context(|| format!("moving {} aside", tls.display()))?;
    }
    fs::rename(new, tls).with_context(|| tls.display().to_string())?;
    Ok(old)
}

/// Writes each group's first checkpoint into the buckets of its voters, or into all if none of those can be reached.
async fn upload(
    cluster: &Cluster,
    rebuilt: &Rebuilt,
    archives: &[(&str, Archive)],
    number: u64,
    progress: &Progress,
) -> Result {
    let counter = progress.count("groups");
    counter.set_subject("writing the restored state");
    counter.set_total(cluster.groups.len() as u64);
    for group in &cluster.groups {
        let is_near = |region: &str| cluster.voters(group).any(|voter| voter.region == region);
        let has_near = archives.iter().any(|(region, _)| is_near(region));
        for (_, archive) in archives.iter().filter(|(region, _)| !has_near || is_near(region)) {
            let order = OrderState::restored(group.id, restored_level(group), rebuilt.target.founding_moment());
            let state = rebuilt.states[&group.id].clone();
            let write = archive.put_checkpoint(
                (
                    group.id,
                    Lineage {
                        restore: number,
                        times_forced: 0,
                    },
                ),
                restored_level(group),
                move |index, sink| {
                    let _ = index.send(order.applied().0);
                    state.export(order, sink)
                },
            );
            write.await?;
        }
        counter.advance(1);
    }
    Ok(())
}

/// The level at which a restored group begins. Nodes serve none below the previous release's, and would wait for each
/// other to raise it, whereas a restore is often begun with a few. No log record is needed: all replicas load one state.
///
/// The topology keeps the level of the backup, which tells the nodes what they have yet to migrate.
fn restored_level(group: &Group) -> Level {
    match group.founded {
        Some(founded) if founded.level >= Level::PREVIOUS => founded.level,
        _ => Level::NEWEST,
    }
}
