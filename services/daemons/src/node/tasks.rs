//! The periodic work of a node process, as a list of tasks that its main loop runs in turn.
//!
//! A task must not wait for the network. So slow work runs in the background, on the runtime or on a thread, and its
//! task only passes the node's state to it and its results back, through channels.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use admin::{SourceFollower, Steward};
use anyhow::Context;
use cluster::config::live::LiveConfig;
use cluster::config::topology::Topology;
use cluster::config::{self, Cluster};
use cluster::error::Result;
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::connect::renewal::{self, CertificateWatcher};
use fs_client::connect::{self, ClientOptions, topology};
use futures::future::OptionFuture;
use maintenance::bucket_watch::{Reports, Watch};
use maintenance::compactor::Compactor;
use maintenance::registry::{self, Feed};
use maintenance::replicator::Replicator;
use maintenance::scrub_schedule::Schedule;
use maintenance::{backup, mirror, ownership, retention};
use net::{Endpoint, Role};
use partition_replica::Node;
use setup::{Autopilot, Reception};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::QUESTION_TIMEOUT;
use super::rebuild::{self, Rejoin};
use super::services::Services;
use super::settings::{group_infos, node_infos};
use crate::access::Follower;
use crate::program;

/// How often the node polls the topology. `group create` waits for the next poll.
const TOPOLOGY_INTERVAL: Duration = Duration::from_secs(1);

/// The steward, the follower and the autopilot run the code of commands, which have a main thread's stack.
const STEWARD_STACK_BYTES: usize = 8 << 20;

/// The queue must absorb a burst: all machines fetch a new secret within a few seconds.
const ENROLMENT_QUEUE_LEN: usize = 1024;
/// After a node's restart, all mounts that share their caches subscribe at once.
const SUBSCRIPTIONS_QUEUE_LEN: usize = 1024;

/// One step of periodic work. It must not wait for the network, and an error ends the process.
pub type Task = Box<dyn FnMut(&Node) -> Result>;

/// What the tasks are made from.
pub struct Setup<'a> {
    /// The cluster at the node's start.
    pub cluster: &'a Cluster,
    pub me: &'a config::Node,
    pub data: &'a Path,
    /// Publishes the cluster as it is now.
    pub present: &'a watch::Sender<Cluster>,
    pub runtime: &'a Runtime,
}

/// Starts the background work, and returns the tasks that connect it to the node.
pub fn start(
    setup: &Setup<'_>,
    node: &Node,
    live: LiveConfig,
    rejoin: Option<Rejoin>,
    progress: &Progress,
) -> Result<Vec<Task>> {
    list_cache_peers(setup, node);

    let client_options = ClientOptions::of_node(setup.me, "configuration", QUESTION_TIMEOUT);
    let (endpoint, client) = {
        let _inside = setup.runtime.enter();
        let (endpoint, _) = connect::endpoint(setup.cluster, &client_options)?;
        let config = connect::client_config(setup.cluster, &client_options);
        (
            endpoint.clone(),
            Client::connect(config, endpoint, None).map_err(connect::client_failure)?,
        )
    };
    let (feed, registry) = watch::channel(None);
    control_access(setup, node, client.clone(), registry.clone())?;
    setup.runtime.spawn(registry::follow(client.clone(), feed));
    let reports = watch::Sender::default();
    let tasks = [
        Some(keep_promises(setup, client.clone(), registry.clone())?),
        Some(follow_sources(setup, client.clone())?),
        Some(scrub(setup, registry.clone(), reports.subscribe())?),
        Some(probe_buckets(setup, node, client.clone(), registry.clone(), reports)?),
        Some(distribute_retention(setup, client.clone())),
        Some(claim_buckets(setup, client.clone())),
        Some(back_up(setup, client.clone(), registry)),
        Some(follow_topology(setup, live, client)),
        Some(tell_lost_regions(setup)),
        Some(feed_watchdog()),
        Some(report_tunnels()),
        Some(run_cluster(setup, node)?),
        Some(hold_orphans(setup, node, endpoint.clone())),
        (setup.cluster.limits.replicate.0 > 0).then(|| replicate(setup)),
        (setup.cluster.limits.compact.0 > 0)
            .then(|| compact(setup))
            .transpose()?,
        Some(renew_certificate(setup, node, endpoint)),
        rejoin.map(|rejoin| rejoin_groups(setup, rejoin, progress.clone())),
    ];
    Ok(tasks.into_iter().flatten().collect())
}

/// Tells the mounts that share their caches about each other.
fn list_cache_peers(setup: &Setup<'_>, node: &Node) {
    let (service, channels) = tokio::sync::mpsc::channel(SUBSCRIPTIONS_QUEUE_LEN);
    node.delegate(connect::cache_protocol::PEERS_CHANNEL, service);
    setup
        .runtime
        .spawn(crate::cache::peer_lists::serve(setup.present.subscribe(), channels));
}

fn tell_lost_regions(setup: &Setup<'_>) -> Task {
    let present = setup.present.subscribe();
    Box::new(move |node| {
        let cluster = present.borrow();
        let lost = cluster.regions.iter().filter(|region| region.lost.is_some());
        node.note_lost_regions(lost.map(|region| region.name.clone()).collect());
        Ok(())
    })
}

/// Gives the node its tenants and keys.
fn control_access(setup: &Setup<'_>, node: &Node, client: Client, registry: Feed) -> Result {
    let (control, key_file, founding_key) = (
        node.access_control(),
        setup.cluster.key_file(),
        setup.cluster.volume.key,
    );
    let follower = Follower::load(setup.cluster, setup.data)?;
    control.set_services(Arc::new(Services {
        key_file,
        founding_key,
        client: client.clone(),
        present: setup.present.subscribe(),
        registry,
        scratch: setup.data.to_owned(),
        runtime: setup.runtime.handle().clone(),
    }));
    // `true` lets the follower restore changes of access that a failover has lost.
    setup
        .runtime
        .spawn(follower.follow(client, true, Box::new(move |access| control.enforce(access))));
    Ok(())
}

/// Applies changes of the configuration to the node, and publishes them.
fn follow_topology(setup: &Setup<'_>, live: LiveConfig, client: Client) -> Task {
    let (sender, changes) = channel();
    let changed = move |live: &LiveConfig| _ = sender.send((live.cluster(), live.topology().clone()));
    setup
        .runtime
        .spawn(topology::follow(live, client, TOPOLOGY_INTERVAL, changed));
    let (data, present) = (setup.data.to_owned(), setup.present.clone());
    Box::new(move |node| {
        if let Ok((cluster, topology)) = changes.try_recv() {
            learn(node, &cluster, &topology, &data).map_err(rebuild::start_failure)?;
            node.set_read_only(cluster.read_only_certificates());
            node.set_planning_nodes(cluster.planning_nodes());
            present.send_replace(cluster);
        }
        Ok(())
    })
}

/// Passes new nodes and groups to the node. Saves the topology, which a restart needs before the cluster can be asked.
fn learn(node: &Node, cluster: &Cluster, topology: &Topology, data: &Path) -> partition_replica::Result<()> {
    node.forget_nodes(cluster.removed.iter().map(|removed| removed.id));
    node.learn_nodes(node_infos(cluster));
    if topology.version == 0 {
        return Ok(());
    }
    if let Err(error) = topology.save(data) {
        tracing::warn!(%error, data = %data.display(), "cannot save the topology; check the disk");
    }
    node.learn_groups(group_infos(cluster), &cluster.deleted_groups)
}

fn report_tunnels() -> Task {
    Box::new(|node| {
        node.observe(|seen| seen.tunnelled = node.tunnelled());
        Ok(())
    })
}

fn feed_watchdog() -> Task {
    Box::new(|_| {
        program::feed_watchdog();
        Ok(())
    })
}

/// Keeps deleted files alive while a mirror's mounts have them open.
fn hold_orphans(setup: &Setup<'_>, node: &Node, endpoint: Endpoint) -> Task {
    let hosted = watch::Sender::new(node.groups());
    let (cluster, groups) = (setup.present.subscribe(), hosted.subscribe());
    setup.runtime.spawn(mirror::hold_orphans(
        setup.me.clone(),
        endpoint,
        cluster,
        groups,
        node.open_files(),
    ));
    Box::new(move |node| {
        hosted.send_replace(node.groups());
        Ok(())
    })
}

/// Runs the scheduled scrubs on a thread, and puts their results into the node's status.
fn scrub(setup: &Setup<'_>, registry: Feed, reports: watch::Receiver<Reports>) -> Result<Task> {
    let (schedule, scrubs) = Schedule::new(setup.me, setup.data, setup.present.subscribe());
    let handle = setup.runtime.handle().clone();
    let run = move || handle.block_on(schedule.run(registry, reports));
    std::thread::Builder::new()
        .name("scrub".into())
        .spawn(run)
        .context("starting the scrub")?;
    Ok(Box::new(move |node| {
        node.note_scrubs(scrubs.borrow().clone());
        Ok(())
    }))
}

/// Copies the blobs that the node's groups list as missing.
fn replicate(setup: &Setup<'_>) -> Task {
    let client_options = ClientOptions::of_node(setup.me, "replicator", setup.cluster.timeouts.deadline);
    let replicator = Replicator::new(client_options, setup.cluster.limits.replicate);
    let (present, runtime) = (setup.present.subscribe(), setup.runtime.handle().clone());
    Box::new(move |node| {
        let _inside = runtime.enter();
        for (group, status, is_primary) in node.copies() {
            replicator.consider(&present.borrow(), group, &status, is_primary);
        }
        Ok(())
    })
}

/// Compacts the files of the groups that the node leads, on a thread.
fn compact(setup: &Setup<'_>) -> Result<Task> {
    let (led, groups) = watch::channel(Vec::new());
    let compactor = Compactor::new(setup.me, setup.data, setup.present.subscribe(), groups);
    let (status, handle) = (compactor.status(), setup.runtime.handle().clone());
    let run = move || handle.block_on(compactor.run());
    std::thread::Builder::new()
        .name("compactor".into())
        .spawn(run)
        .context("starting the compactor")?;
    Ok(Box::new(move |node| {
        led.send_replace(node.led_groups());
        node.note_compactor(status.borrow().clone());
        Ok(())
    }))
}

/// Passes the retention of history on to the other groups, while this node leads the global one.
fn distribute_retention(setup: &Setup<'_>, client: Client) -> Task {
    let (led, groups) = watch::channel(Vec::new());
    setup
        .runtime
        .spawn(retention::distribute(client, setup.present.subscribe(), groups));
    Box::new(move |node| {
        led.send_replace(node.led_groups());
        Ok(())
    })
}

/// Claims the buckets for this founding of the cluster, while this node leads the global group.
fn claim_buckets(setup: &Setup<'_>, client: Client) -> Task {
    let (led, groups) = watch::channel(Vec::new());
    let client_options = ClientOptions::of_node(setup.me, "claimer", QUESTION_TIMEOUT);
    setup.runtime.spawn(ownership::claimer::run(
        client,
        client_options,
        setup.present.subscribe(),
        groups,
    ));
    Box::new(move |node| {
        led.send_replace(node.led_groups());
        Ok(())
    })
}

/// Backs up the groups that the node leads, while the backup is on.
fn back_up(setup: &Setup<'_>, client: Client, registry: Feed) -> Task {
    let ((led, groups), (sender, status)) = (watch::channel(Vec::new()), watch::channel(Default::default()));
    setup
        .runtime
        .spawn(backup::run(client, setup.present.subscribe(), groups, registry, sender));
    Box::new(move |node| {
        led.send_replace(node.led_groups());
        node.note_backup(status.borrow().clone());
        Ok(())
    })
}

/// Probes the buckets on a thread, and puts the results into the node's status.
fn probe_buckets(
    setup: &Setup<'_>,
    node: &Node,
    client: Client,
    registry: Feed,
    reports: watch::Sender<Reports>,
) -> Result<Task> {
    let requests = watch::Sender::default();
    let results = reports.subscribe();
    let watch = Watch {
        node: setup.me.clone(),
        client,
        present: setup.present.subscribe(),
        registry,
        requests: requests.subscribe(),
        reports,
    };
    let own_status = node.reporter();
    let handle = setup.runtime.handle().clone();
    std::thread::Builder::new()
        .name("bucket".into())
        .spawn(move || handle.block_on(watch.run(own_status)))
        .context("watching the buckets")?;

    node.observe(|seen| {
        seen.machine = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
            .ok()
            .map(|id| id.trim().into())
    });
    Ok(Box::new(move |node| {
        requests.send_replace(node.probe_requests());
        node.observe(|seen| seen.buckets = results.borrow().values().cloned().collect());
        Ok(())
    }))
}

/// Judges and repairs the promises on a thread, while this node leads the global group.
fn keep_promises(setup: &Setup<'_>, client: Client, registry: Feed) -> Result<Task> {
    let leads = watch::Sender::default();
    let (verdicts, counts) = watch::channel(Default::default());
    let steward = Steward {
        node: setup.me.clone(),
        client,
        present: setup.present.subscribe(),
        registry,
        leads: leads.subscribe(),
        verdicts,
    };
    let handle = setup.runtime.handle().clone();
    let thread = std::thread::Builder::new()
        .name("steward".into())
        .stack_size(STEWARD_STACK_BYTES);
    thread
        .spawn(move || handle.block_on(steward.run()))
        .context("starting the steward")?;

    Ok(Box::new(move |node| {
        leads.send_replace(leads_global(node));
        node.observe(|seen| seen.promises = counts.borrow().clone());
        Ok(())
    }))
}

/// Repeats the followed imports and checks the sources on a thread, while this node leads the global group.
fn follow_sources(setup: &Setup<'_>, client: Client) -> Result<Task> {
    let leads = watch::Sender::default();
    let follower = SourceFollower::new(setup.me.clone(), client, setup.present.subscribe(), leads.subscribe());
    let follower = Arc::new(follower);
    let running = follower.clone();
    let handle = setup.runtime.handle().clone();
    std::thread::Builder::new()
        .name("follower".into())
        .stack_size(STEWARD_STACK_BYTES)
        .spawn(move || handle.block_on(running.run()))
        .context("starting the follower of sources")?;

    Ok(Box::new(move |node| {
        leads.send_replace(leads_global(node));
        let sources = follower.statuses();
        node.observe(|seen| seen.sources = sources);
        Ok(())
    }))
}

fn leads_global(node: &Node) -> bool {
    node.led_groups()
        .iter()
        .any(|group| group.id == fs_client::GroupId::GLOBAL)
}

/// Lays out the replicas while this node leads the global group, on a thread. A server that has joined by a token also
/// admits other machines.
fn run_cluster(setup: &Setup<'_>, node: &Node) -> Result<Task> {
    let leads = watch::Sender::default();
    let (report, reports) = watch::channel(None);
    let autopilot = Autopilot {
        node: setup.me.clone(),
        present: setup.present.subscribe(),
        leads: leads.subscribe(),
        report,
    };

    let mut enrolment_channels = None;
    if setup.cluster.is_server() {
        let (service, channels) = tokio::sync::mpsc::channel(ENROLMENT_QUEUE_LEN);
        node.delegate(connect::enrolment::CHANNEL, service);
        enrolment_channels = Some(channels);
    }

    let present = setup.present.subscribe();
    let handle = setup.runtime.handle().clone();
    let run = move || {
        let reception = OptionFuture::from(enrolment_channels.map(|channels| Reception::run(present, channels)));
        handle.block_on(futures::future::join(Box::pin(autopilot.run()), Box::pin(reception)))
    };
    std::thread::Builder::new()
        .name("autopilot".into())
        .stack_size(STEWARD_STACK_BYTES)
        .spawn(run)
        .context("starting the autopilot")?;

    Ok(Box::new(move |node| {
        leads.send_replace(leads_global(node));
        node.observe(|seen| seen.layout = reports.borrow().clone());
        Ok(())
    }))
}

/// Switches to a new certificate when its files change.
fn renew_certificate(setup: &Setup<'_>, node: &Node, endpoint: Endpoint) -> Task {
    let note_expiry = |node: &Node, identity: &net::Identity| {
        node.observe(|seen| seen.certificate_expires_unix_s = identity.facts().ok().map(|facts| facts.expires_unix_s));
    };
    setup
        .cluster
        .identity(Role::Node, &setup.me.name)
        .iter()
        .for_each(|identity| note_expiry(node, identity));
    let mut certificates = CertificateWatcher::watch(setup.cluster, Role::Node, &setup.me.name);
    Box::new(move |node| {
        if let Some(identity) = certificates.changed() {
            renewal::note(
                node.renew(&identity)
                    .inspect(|()| note_expiry(node, &identity))
                    .and_then(|()| Ok(endpoint.renew(&identity)?)),
            );
        }
        Ok(())
    })
}

/// On a new disk, starts and removes replicas as the other nodes report the memberships.
fn rejoin_groups(setup: &Setup<'_>, rejoin: Rejoin, progress: Progress) -> Task {
    let (name, mut unfinished) = (setup.me.name.clone(), Some(rejoin));
    Box::new(move |node| {
        if let Some(rejoin) = &mut unfinished
            && rejoin.settle(&name, node, &progress)?
        {
            unfinished = None;
        }
        Ok(())
    })
}
