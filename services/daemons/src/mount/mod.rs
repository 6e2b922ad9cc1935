//! A mount's processes, and the procedures that unmount, remount, reload and synchronise a running mount.
//!
//! A mount has two processes. The *worker* serves the kernel's requests, and runs `serve`. Its parent, the *keeper*,
//! holds `/dev/fuse` and other descriptors, and starts a new worker after a crash or for a *reload*, which switches to
//! the installed program. That worker is a *successor*: it continues the existing mount instead of mounting.
//!
//! The *topology* is the cluster's own, current description of itself. The file `cluster.toml` may be older.

pub mod background;
mod channel;
mod end;
pub mod host;
pub mod keeper;
mod log;
pub mod observe;
mod part;
pub mod reload;
pub mod remount;
pub mod sync;
pub mod umount;
mod worker;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::units::ByteSize;
use datastore::{BucketConfig, Cache};
use fs_client::connect::attachment::Attachment;
use fs_client::connect::renewal::CertificateWatcher;
use fs_client::connect::{self, ClientOptions, topology};
use fs_client::{Cause, Client};
use fs_fuse::{Mount, MountOptions, mounts};
use futures::future::OptionFuture;
use metadata::wire::access::Owners;
use serde_json::json;
use tokio::sync::Notify;

use crate::cache::sharing::{Participant, ShareCache, Sharing};
use crate::http::{Address, Server};
use crate::program::{self, Program};
use crate::replicate;
use host::UtabEntry;
use log::Log;
use observe::AccessFile;
pub use part::Part;
pub use worker::Worker;

/// Limit for unmounting and closing the session after the commit. Shorter than [`fs_client::UNMOUNT_WINDOW`].
const STOP_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a mount that cannot start waits for the nodes to tell the reason.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);

/// A mount's configuration with all options and defaults resolved.
#[derive(Debug)]
pub struct Plan {
    /// The cluster as `cluster.toml` describes it.
    pub file: Cluster,
    /// The cluster from [`locate`], which may also include the topology.
    pub cluster: Cluster,
    /// The options of the mount's client.
    pub client_options: ClientOptions,
    /// The options for the kernel.
    pub options: MountOptions,
    /// The mount point, absolute.
    pub point: PathBuf,
    /// The log file of a background mount, if it is not the default one.
    pub log: Option<PathBuf>,
    /// The rate of the mount's replicator, if it has one.
    pub replicate: Option<ByteSize>,
    /// Whether and where the mount shares its disk cache.
    pub share_cache: ShareCache,
    /// Where to serve metrics.
    pub metrics: Option<Address>,
    /// The file that receives a line for each request.
    pub access_log: Option<PathBuf>,
    /// Other users have no access, although no option says so.
    pub is_private_by_default: bool,
    /// The directory to show.
    pub part: Part,
}

impl Plan {
    /// Identifies the cluster. A restore changes it; replacing the authority does not.
    fn fingerprint(&self) -> Result<net::Fingerprint> {
        Ok(self
            .cluster
            .identity(self.client_options.role, &self.client_options.identity)?
            .fingerprint())
    }
}

/// What a mount must know about its region before it starts.
pub struct Location {
    /// A description of the cluster that contains the region.
    pub cluster: Cluster,
    /// The region is a read-only mirror.
    pub is_mirror: bool,
}

/// The region of a cluster that has no other. The file alone cannot tell that.
pub fn only_region(file: &Cluster) -> Option<String> {
    if let Some(own) = &file.enrolment {
        return Some(own.region.clone());
    }

    let names = (file.regions.len() == 1).then(|| topology::current(file.clone()).region_names())?;
    <[String; 1]>::try_from(names).ok().map(|[name]| name)
}

/// Looks a region up in the file and, if needed, in the topology. `will_serve` is false in a process that only starts
/// the background process.
pub fn locate(file: &Cluster, region: &str, will_serve: bool) -> Result<Location> {
    // The region may have been added after this file was written, or from another machine.
    let is_in_file = file
        .region(region)
        .is_ok_and(|found| found.bucket.url != BucketConfig::UNCHOSEN);
    // `present` is the newest description that this process needs. If no node answers, `topology::required` fails,
    // whereas `topology::current` falls back to a saved topology or the file. The process that serves always asks,
    // because it must also know whether the region is a mirror.
    let present = match file.region(region) {
        // A tenant's file suffices only to start the background process, and only if it names the region.
        Ok(_) if file.tenant.is_some() && !will_serve => file.clone(),
        _ if file.tenant.is_some() => topology::required(file)?,
        // The file names the region without a bucket, so only the topology can supply one.
        Ok(_) if !is_in_file => topology::required(file).map_err(|failure| {
            Failure::new(
                failure.kind,
                format!("no bucket is configured for region {region}: {}", failure.message()),
            )
        })?,
        Ok(_) if !will_serve => file.clone(),
        _ => topology::current(file.clone()),
    };

    // The file is used if it describes a region that the topology lacks.
    let cluster = if is_in_file && present.region(region).is_err() {
        file.clone()
    } else {
        present.clone()
    };
    let own = present.region(region).or_else(|_| cluster.region(region))?;
    let is_mirror = own.is_read_only();
    Ok(Location { cluster, is_mirror })
}

/// Mounts, or continues a mount, and serves until a signal, an unmount or a reload. `detached` is set in a background
/// process.
pub fn serve(mut plan: Plan, worker: &Worker, detached: bool, program: &Program) -> Result {
    let is_successor = worker.handover.is_successor();
    plan.client_options.handover = worker.handover;
    plan.client_options.settings.is_mirror = worker.is_mirror(plan.client_options.settings.is_mirror);
    worker.bind_to_cluster(plan.fingerprint()?, plan.cluster.volume.restored)?;
    if !is_successor {
        fs_fuse::check_mountpoint(&plan.point)?;
    }
    if plan.share_cache != ShareCache::Off && plan.file.tenant.is_some() {
        let problem = "a tenant's mount cannot share its cache: leave out share_cache=, as it has the cache nodes";
        return Err(Failure::new(ErrorKind::NotPermitted, problem));
    }

    // A successor inherits the listening socket from the keeper.
    let metrics = match worker.take("metrics") {
        Some(listener) => Some(Server::new(listener.into()).context("taking over the port of the metrics")?),
        None => plan
            .metrics
            .map(|address| Server::bind(address, "metrics"))
            .transpose()?,
    };
    plan.access_log.as_deref().map(AccessFile::check).transpose()?;
    let runtime = process::runtime()?;
    runtime.block_on(async move {
        let mut signals = process::signals()?;
        let log = Log::of(plan.log.as_deref(), &plan.client_options.region, detached)?;
        let reopen_log = || {
            log.reopen();
            worker.share_log();
        };

        // Waits for a signal that asks the mount to end, and returns its name.
        let mut ended = async || {
            loop {
                match signals.recv().await {
                    // The log was moved away, for example by logrotate(8).
                    Some("SIGHUP") if log.is_used() || (detached && is_successor) => reopen_log(),
                    signal => break signal.unwrap_or("a signal"),
                }
            }
        };
        // umount(2) does not wait for a FUSE server, whose journals (changes that were answered before their commit)
        // may not be committed yet. So the keeper holds a lock on the covered directory until it ends, and `globalfs
        // umount` waits for that lock.
        let has_journals = plan.client_options.settings.durability == fs_client::Durability::Fsync;
        if has_journals
            && !is_successor
            && let Ok(unfinished) = mounts::note_unfinished(&plan.point)
        {
            worker.store("unfinished", unfinished);
        }
        if let Some(rate) = plan.replicate {
            connect::refuse_tenant(&plan.file)?;
            // A client of its own, with none of the mount's options for waiting and reading.
            let client_options = ClientOptions {
                identity: plan.client_options.identity.clone(),
                label: format!("replicator of {}", plan.client_options.label),
                ..ClientOptions::tool(
                    &plan.cluster,
                    Some(&plan.client_options.region),
                    plan.cluster.timeouts.deadline,
                )?
            };
            tokio::spawn(replicate::start(
                plan.file.clone(),
                plan.cluster.clone(),
                client_options,
                rate,
            )?);
        }
        let participant = Arc::new(OnceLock::new());
        let (mount, attachment, mut warnings) = tokio::select! {
            started = start(&plan, worker, &participant) => started?,
            signal = ended() => {
                return Err(Failure::new(ErrorKind::Interrupted, format!("received {signal} while mounting")));
            }
        };

        // While this guard lives, the mount is listed in `/run/mount/utab`, so that umount(8) calls the helper that
        // commits first. A successor takes over the existing entry.
        let _listed = has_journals.then(|| match is_successor {
            true => Some(UtabEntry(plan.point.clone())),
            false => UtabEntry::add(&plan.options.source, &plan.point),
        });
        let point = plan.point.display().to_string();
        warnings.extend([mount.warnings(), &host::warnings()].concat());
        warnings.extend(log.warning());
        warnings.extend(given_up_warning(&plan));
        if plan.cluster.is_topology_unknown && !is_successor {
            warnings.push(format!(
                "at the mount's start, {}; unmount and mount again if this region is a mirror",
                topology::unknown(&plan.cluster)
            ));
        }
        warnings.extend(plan.is_private_by_default.then(host::private_warning));
        if let (None, None, Some((place, _))) = (
            attachment.store.cache(),
            &plan.client_options.cache,
            &plan.client_options.default_cache,
        ) {
            let remedy = "choose a directory on a local disk with cache_dir=, or set cache_size=0";
            warnings.push(format!(
                "this mount has no disk cache, as {} cannot hold one: {remedy}",
                place.display()
            ));
        }
        let region = &plan.client_options.region;
        let mut details = json!({ "mount": point, "region": region });
        if !warnings.is_empty() {
            details["warnings"] = warnings.clone().into();
        }
        if let Some(address) = participant.get().and_then(|participant| participant.address()) {
            details["share_cache"] = address.to_string().into();
        }
        if let Some(server) = metrics {
            details["metrics"] = format!("http://{}/metrics", server.address).into();
            worker.store("metrics", &server.listener);
            let observer = mount.observer();
            server.serve_metrics(move || observe::metrics(&observer.report()))?;
        }
        let access_log = plan
            .access_log
            .clone()
            .map(|path| AccessFile::start(path, mount.observer()))
            .transpose()?;
        worker.announce(details);
        if detached {
            program::detach_stdio()?;
            reopen_log();
        }
        for warning in &warnings {
            tracing::warn!("{warning}");
        }
        tracing::info!(region = plan.client_options.region, point, "ready");
        let is_removed = Arc::new(Notify::new());
        let removal = is_removed.clone();
        tokio::spawn(attachment.follow(plan.file.clone(), move || removal.notify_one()));

        // Serve until a signal, a reload, the region's removal, or an unmount from outside, which sets `unmounted`.
        let mut unmounted = None;
        tokio::select! {
            signal = ended() => tracing::info!(signal, "unmounting"),
            _paused = worker.await_reload(&mount) => {
                tracing::info!("handing the mount over to a new process");
                drop(access_log);
                std::process::exit(0);
            }
            () = is_removed.notified() => {
                tracing::error!(
                    region,
                    "the region was removed from the cluster: unmounting; mount from another region"
                );
            }
            waited = mount.wait() => {
                tracing::info!("unmounted");
                unmounted = Some(waited);
            }
        }
        worker.announce_end();

        // The final commit is retried until this future completes.
        let give_up = async {
            // After an unmount from outside nobody waits for this process, and its journals may have the only copy of
            // closed files. So the time limit begins only with a signal.
            if has_journals && unmounted.is_some() {
                ended().await;
            }
            // The limit is the bare deadline, without the margin that `Mount::commit_patience` adds, because closing
            // makes another attempt.
            mount.exhaust_patience(plan.client_options.deadline).await;
        };
        let left = end::commit(&mount, give_up).await;
        program.end_within(STOP_TIMEOUT, Some(ErrorKind::Other));
        let is_drained = mount.is_drained();
        let leave = OptionFuture::from(participant.get().map(|participant| participant.leave()));
        let (closed, _) = tokio::join!(mount.unmount(), leave);
        // `left` has the changes that were not committed. Closing makes a last attempt at them, but only at those that
        // have reached the client: unless the mount is drained, the kernel may have more.
        if let Some(left) = left.filter(|left| left.cause == Cause::Lost || closed.is_err() || !is_drained) {
            return Err(end::last_words(&plan.point, &left));
        }
        unmounted.transpose()?;
        closed?;
        Ok(())
    })
}

/// The mount of a region that was given up starts all the same, so that programs do not write to the bare directory.
fn given_up_warning(plan: &Plan) -> Option<String> {
    let region = plan.cluster.region(&plan.client_options.region).ok()?;
    region.lost.as_ref()?;
    Some(format!(
        "region {} was given up, so this mount refuses changes until `globalfs region return`; or mount from another region",
        region.name
    ))
}

/// Connects to the cluster and mounts, or takes over the inherited mount. Also returns warnings for the user. Sets
/// `participant` once the mount shares its cache.
async fn start(
    plan: &Plan,
    worker: &Worker,
    participant: &Arc<OnceLock<Arc<Participant>>>,
) -> Result<(Mount, Attachment, Vec<String>)> {
    let certificates =
        CertificateWatcher::watch(&plan.cluster, plan.client_options.role, &plan.client_options.identity);
    let (attachment, mut warnings) = Attachment::connect(&plan.cluster, &plan.client_options).await?;
    certificates.follow(attachment.endpoint.clone())?;
    if plan.client_options.settings.as_user.is_some() && attachment.client.fs().owners() == Owners::Any {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "as_user= needs a tenant with a fixed owner or a squashed root: leave it out",
        ));
    }
    plan.part.select(&attachment.client).await?;

    let folder = attachment.store.cache().map(Cache::folder);
    match Sharing::new(plan.share_cache, &attachment, &plan.client_options, folder) {
        Some(sharing) if worker.handover.is_successor() => {
            let participant = participant.clone();
            tokio::spawn(async move { participant.set(sharing.start_eventually().await) });
        }
        Some(sharing) => _ = participant.set(sharing.start()?),
        None => {}
    }

    let mount = Mount::start(
        attachment.client.clone(),
        &plan.options,
        &plan.point,
        worker.inherited_mount(),
        worker.mount_store(),
    )
    .await?;
    // Programs use the mount, so it stays whether or not any node answers.
    if worker.handover.is_successor() {
        return Ok((mount, attachment, warnings));
    }
    if let Err(error) = mount.client().ready().await {
        let failure = match error {
            fs_client::Error::Posix(fs_client::Errno::ENOENT) if plan.client_options.settings.root.is_some() => {
                Failure::new(
                    ErrorKind::InvalidInput,
                    "the option snapshot= names no snapshot or time of the window that has this directory: see `globalfs snapshot list` and `globalfs history status`",
                )
            }
            error => explain_failed_start(mount.client(), &plan.cluster, error).await,
        };
        let unmounted = mount.unmount().await;
        if let Err(error) = unmounted {
            tracing::warn!(
                error = error.message(),
                "cannot unmount after a failed start; run `globalfs umount --force`"
            );
        }
        return Err(failure);
    }
    // Contents may be in buckets of regions that the file does not have.
    if let Ok(topology) = topology::fetch(mount.client()).await {
        attachment.learn(&plan.file.clone().with_topology(&topology));
    }
    if let Some(participant) = participant.get() {
        warnings.extend(participant.await_first_list().await);
    }
    Ok((mount, attachment, warnings))
}

/// Why the root directory has not answered. The error itself has only an errno.
async fn explain_failed_start(client: &Client, cluster: &Cluster, error: fs_client::Error) -> Failure {
    let failure = connect::client_failure(error);
    if failure.kind == ErrorKind::Unavailable && client.has_heard() {
        let nodes = health::status::ask(client, cluster, DIAGNOSIS_TIMEOUT).await;
        let mut statuses = nodes.iter().flat_map(|node| &node.answer);
        if let Some(obstacle) = statuses.find_map(|status| status.upgrade_obstacle.as_ref()) {
            return Failure::new(ErrorKind::Unavailable, obstacle.to_string());
        }
    }
    connect::diagnose_silence(client, failure)
}
