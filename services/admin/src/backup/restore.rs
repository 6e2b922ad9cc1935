//! Turns a rebuilt state into a new cluster: new certificates, the buckets' ownership, and checkpoints that its nodes
//! found their groups with.
//!
//! Log indexes begin anew, so no process of the lost cluster may ever join. The last step writes the object from which
//! nodes learn of the restore. Until then they refuse to start, and the backup is untouched, so it can be repeated.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use cluster::config::topology::{GroupEntry, Topology, portable};
use cluster::config::{Cluster, KEY_FILE};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use datastore::{Bucket, BucketConfig, Owner};
use fs_client::connect::{self, ClientOptions};
use maintenance::backup::SEGMENT_INTERVAL;
use maintenance::backup::archive::{Archive, bucket_failure};
use maintenance::backup::names::Lineage;
use metadata::rows::store::{BatchStore, Overlay};
use multicast::OrderState;
use multicast::ids::{GroupId, Level};
use multicast::levels::HISTORY_LEVEL;
use tokio::time::{Instant, sleep_until};

use super::STATUS_TIMEOUT;
use super::rebuild::{Findings, Plan, Rebuilt, rebuild};
use super::replay::scratch_failure;
use super::sources::Sources;
use crate::{init, status};

/// A cluster that still runs writes a segment within this time.
const QUIET_TIME: Duration = SEGMENT_INTERVAL.saturating_mul(2);

/// A finished restore.
#[derive(Debug)]
pub struct Restored {
    /// What it has brought back.
    pub findings: Findings,
    /// The new cluster.
    pub cluster: Cluster,
    /// Where the previous certificates are now, if there were any.
    pub old_tls: Option<PathBuf>,
}

/// Restores the cluster that `file` describes. With losses it changes nothing, unless they are accepted.
pub async fn restore(file: &Cluster, plan: &Plan, accepts_loss: bool, progress: &Progress) -> Result<Restored> {
    check_nodes_are_down(file).await?;
    let began = Instant::now();
    let mut rebuilt = rebuild(file, plan, progress).await?;
    if !accepts_loss && !rebuilt.findings.losses.is_empty() {
        let Findings { losses, damage, time, .. } = &rebuilt.findings;
        let problem = format!(
            "nothing was changed, because the restore would lose more than the last seconds:\n  {}\nRepair that, or \
             take what is left, as of {}, with --accept-loss",
            [&losses[..], &damage[..]].concat().join("\n  "),
            time.as_deref().unwrap_or("an unknown time")
        );
        return Err(Failure::new(ErrorKind::Damaged, problem));
    }
    let number = rebuilt.sources.restore_begun + 1;
    let mut topology = new_topology(file, &rebuilt.topology, number)?;
    let new_tls = file.tls.with_extension("unfinished");
    let cluster = Cluster { tls: new_tls.clone(), ..file.clone().with_topology(&topology) };
    sleep_until(began + QUIET_TIME).await;
    if !Sources::list(&cluster, &rebuilt.keys).await.names().is_subset(&rebuilt.sources.names()) {
        return Err(still_running("new objects of its backup keep arriving"));
    }
    let prepared = prepare(&cluster, plan.key_file(file), &rebuilt.sources).await;
    let (heirs, epoch) = prepared.inspect_err(|_| _ = fs::remove_dir_all(&new_tls))?;
    topology.epoch = epoch.max(topology.epoch) + 1;
    for group in &cluster.groups {
        if !rebuilt.states.contains_key(&group.id) {
            rebuilt.add_empty(group.id)?;
        }
    }
    set_topology(&mut rebuilt, &topology)?;

    set_restored(&file.file, number)?;
    let old_tls = replace_tls(&file.tls, &new_tls)?;
    let key = topology.backup_key.clone().unwrap_or_default();
    let mut archives = Vec::new();
    for ((region, archive), heir) in rebuilt.sources.archives.iter().zip(heirs) {
        archive.bucket().hand_over(&heir, topology.epoch).await.map_err(bucket_failure)?;
        // To the old handle, a directory with a new stamp looks like another disk.
        let bucket = Bucket::configure(&cluster.region(region)?.bucket).map_err(bucket_failure)?.owned_by(heir);
        archives.push((region.as_str(), Archive::new(bucket, rebuilt.keys.clone()).sealed_with(&key)?));
    }
    upload(&cluster, &rebuilt, &archives, number, progress).await?;
    for (_, archive) in &archives {
        archive.put_restore(number, &topology).await?;
    }
    for region in rebuilt.sources.unreachable.keys() {
        progress.warn(format!(
            "the bucket of {region} still belongs to the lost cluster. If it comes back, make sure that no old node \
             runs, and delete its object `globalfs-bucket`; else give the region another with `globalfs region set`"
        ));
    }
    Ok(Restored { findings: rebuilt.findings, cluster: Cluster { tls: file.tls.clone(), ..cluster }, old_tls })
}

/// Nodes that lack a quorum write no backup, but they still have their data.
async fn check_nodes_are_down(file: &Cluster) -> Result {
    let options = ClientOptions::tool(file, None, STATUS_TIMEOUT)?;
    // The certificates may be lost too.
    let running = connect::with_client(file, &options, async |client| {
        let nodes = status::ask(client, file, STATUS_TIMEOUT).await;
        Ok(nodes.iter().filter(|node| node.answer.is_ok()).map(|node| node.name).collect::<Vec<_>>().join(", "))
    });
    match running.await {
        Ok(names) if !names.is_empty() => Err(still_running(&format!("these nodes answer: {names}"))),
        _ => Ok(()),
    }
}

fn still_running(sign: &str) -> Failure {
    let problem = format!(
        "the cluster still runs ({sign}), and nothing was changed. A restore replaces the whole cluster, so stop all \
         its nodes first. To bring back single files, use `globalfs restore`; to test the backup, `globalfs backup \
         verify`"
    );
    Failure::new(ErrorKind::Conflict, problem)
}

/// Regions and groups keep their numbers, which blobs and inodes contain. The nodes are those of the file.
fn new_topology(file: &Cluster, old: &Topology, number: u64) -> Result<Topology> {
    let level = old.groups.iter().map(|group| Level(group.level)).fold(HISTORY_LEVEL, Level::max);
    let emptied =
        Topology { nodes: Vec::new(), revoked: BTreeSet::new(), removed_caches: BTreeSet::new(), ..old.clone() };
    let mut next = emptied.with_file(file, level).map_err(|why| Failure::new(ErrorKind::Config, why))?;
    (next.version, next.restored, next.caches) = (old.version + 1, Some(number), Vec::new());
    let base = file.file.parent().unwrap_or(Path::new("/"));
    for region in file.clone().with_topology(old).regions {
        // The buckets may have been copied elsewhere.
        let entry = next.regions.iter_mut().find(|entry| entry.name == region.name);
        if let Some(entry) = entry.filter(|_| region.bucket.url != BucketConfig::UNCHOSEN) {
            entry.bucket = portable(base, &region.bucket);
            // Its new nodes have nothing to do with those that were given up.
            entry.lost.take_if(|_| file.nodes.iter().any(|node| node.region == region.name));
        }
    }
    let is_node = |name: &String| file.node(name).is_ok();
    for group in &mut next.groups {
        let known = group.voters.iter().all(is_node).then_some(&group.voters);
        let voters = file.group(&group.name).ok().map(|own| &own.voters).or(known).unwrap_or(&file.groups[0].voters);
        *group = GroupEntry { voters: voters.clone(), disk: None, level: level.0, closing: false, ..group.clone() };
    }
    Ok(next)
}

/// Makes the new certificates, and checks that each bucket is its region's. Returns the new owners and the last epoch.
async fn prepare(cluster: &Cluster, key_file: PathBuf, sources: &Sources) -> Result<(Vec<Owner>, u64)> {
    if cluster.tls.exists() {
        fs::remove_dir_all(&cluster.tls).with_context(|| cluster.tls.display().to_string())?;
    }
    let nodes = cluster.nodes.iter().map(|node| node.name.clone()).collect();
    init::certificates(&cluster.tls, &cluster.name, nodes, cluster.region_names())?;
    init::write_secret(
        &cluster.tls.join(KEY_FILE),
        &fs::read(&key_file).with_context(|| key_file.display().to_string())?,
    )?;
    let (mut heirs, mut epoch) = (Vec::new(), 0);
    for (region, archive) in &sources.archives {
        let heir = cluster.owner_of_bucket(cluster.region(region)?)?;
        epoch = archive.bucket().epoch_for(&heir).await.map_err(bucket_failure)?.max(epoch);
        heirs.push(heir);
    }
    Ok((heirs, epoch))
}

fn set_topology(rebuilt: &mut Rebuilt, topology: &Topology) -> Result {
    let document = Bytes::from(serde_json::to_vec(topology).map_err(anyhow::Error::from)?);
    let mut global = rebuilt.states[&GroupId::GLOBAL].clone();
    let mut overlay = Overlay::new(&global).map_err(scratch_failure)?;
    let row = metadata::wire::values::Topology { version: topology.version, document };
    metadata::rows::backup::set_topology(&mut overlay, &row).map_err(scratch_failure)?;
    let writes = overlay.into_writes();
    global.write(writes).map_err(scratch_failure)
}

/// Puts the new certificates in place, and returns where the old ones went.
fn replace_tls(tls: &Path, new: &Path) -> Result<Option<PathBuf>> {
    let free = (1..).map(|number| tls.with_extension(format!("old-{number}"))).find(|path| !path.exists());
    let old = free.filter(|_| tls.exists());
    if let Some(old) = &old {
        fs::rename(tls, old).with_context(|| format!("moving {} aside", tls.display()))?;
    }
    fs::rename(new, tls).with_context(|| tls.display().to_string())?;
    Ok(old)
}

fn set_restored(file: &Path, number: u64) -> Result {
    let edit = || -> anyhow::Result<()> {
        let mut document: toml_edit::DocumentMut = fs::read_to_string(file)?.parse()?;
        document.entry("volume").or_insert(toml_edit::table())["restored"] = toml_edit::value(i64::try_from(number)?);
        let (text, permissions) = (document.to_string(), fs::metadata(file)?.permissions());
        Ok(net::replace_file(file, &file.with_extension("toml.new"), text.as_bytes(), Some(permissions))?)
    };
    Ok(edit().with_context(|| format!("editing {}", file.display()))?)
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
            let level = group.founded.map_or(HISTORY_LEVEL, |founded| founded.level);
            let order = OrderState::restored(group.id, level, rebuilt.target.founding_moment());
            let state = rebuilt.states[&group.id].clone();
            let write =
                archive.put_checkpoint((group.id, Lineage { restore: number, times_forced: 0 }), move |index, sink| {
                    let _ = index.send(order.applied().0);
                    state.export(order, sink)
                });
            write.await?;
        }
        counter.advance(1);
    }
    Ok(())
}
