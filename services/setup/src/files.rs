//! Writes a machine's directory: its configuration, certificates and secrets.
//!
//! A command may be interrupted at any point. So the configuration is first written as a *draft* under another name,
//! and renamed to `cluster.toml` last. A directory that has `cluster.toml` is therefore complete.

use std::fs::{self, DirBuilder, File};
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use admin::init::FILE_NAME;
use anyhow::Context;
use cluster::config::home::{ENROLMENT, Enrolment, Home};
use cluster::config::roster::Machine;
use cluster::config::topology::{NodeEntry, RegionEntry, Topology};
use cluster::config::{Cluster, template};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::BucketConfig;
use fs_client::connect::enrolment::Files;
use net::{ClusterCa, PrivateKey, PublicKey};
use toml::{Table, Value};

/// A marker file. It exists until the planner has seen a new server and given it its replicas.
pub const STARTING: &str = "starting";
/// The name of `cluster.toml` while its directory is not complete.
pub(crate) const DRAFT: &str = "draft.toml";
/// The largest size of a file of keys or settings.
const INPUT_BYTES_MAX: u64 = 16 << 10;

/// Creates the directory, and locks other commands out of it until the returned file is dropped.
pub(crate) fn lock_directory(home: &Home) -> Result<File> {
    let shown = || home.0.display().to_string();
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&home.0)
        .with_context(shown)?;
    File::open(home.0.join(".."))
        .and_then(|parent| parent.sync_all())
        .with_context(shown)?;

    let lock = File::create(home.0.join("lock")).with_context(shown)?;
    lock.try_lock().map_err(|_| {
        Failure::new(
            ErrorKind::Conflict,
            format!("another command is setting up {}", shown()),
        )
    })?;
    Ok(lock)
}

/// The cluster of a complete directory, or `None` if the directory is missing or incomplete. Fails if it has files of
/// another installation, which `setup` or `join` could destroy.
pub(crate) fn existing(home: &Home) -> Result<Option<Cluster>> {
    let file = home.0.join(FILE_NAME);
    let cluster = file.exists().then(|| Cluster::load(&file)).transpose()?;
    let has_node = || {
        fs::read_dir(&home.0)
            .into_iter()
            .flatten()
            .flatten()
            .any(|entry| entry.path().join("stamp").exists())
    };

    // Keys beside a file `lock` were left by an interrupted `setup` or `join`, and may be replaced.
    let is_foreign = match &cluster {
        Some(cluster) => cluster.enrolment.is_none(),
        None => {
            has_node()
                || (!home.0.join("lock").exists() && ["tls", "keys"].iter().any(|name| home.0.join(name).exists()))
        }
    };

    if is_foreign {
        let problem = format!(
            "{} has keys or data of another installation: move them away, or choose another directory with --dir",
            home.0.display()
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    Ok(cluster)
}

/// Reads a small file that the user has named.
pub(crate) fn read_input(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.or_kind_with(ErrorKind::Config, || path.display().to_string())? as u64 > INPUT_BYTES_MAX {
        return Err(Failure::new(
            ErrorKind::Config,
            format!("{} is longer than {} KiB", path.display(), INPUT_BYTES_MAX >> 10),
        ));
    }
    Ok(bytes)
}

/// The sections of a server's `cluster.toml` that the topology lacks, and that all machines get.
pub(crate) fn settings(cluster: &Cluster) -> Result<String> {
    let mut table: Table = fs::read_to_string(&cluster.file)?.parse()?;
    table.retain(|key, _| ["cluster", "volume", "limits", "timeouts"].contains(&key));
    Ok(toml::to_string(&table)?)
}

/// The topology's entry for a new region, which is writable and follows the groups that it reads.
pub(crate) fn new_region(name: &str, bucket: &BucketConfig) -> RegionEntry {
    RegionEntry {
        name: name.into(),
        // With `create`, a machine that has not mounted the shared disk would write to a local directory.
        bucket: BucketConfig {
            create: false,
            ..bucket.clone()
        },
        follow: true,
        follow_auto: true,
        cloud: None,
        access: Default::default(),
        lost: None,
        history: Default::default(),
        closing: false,
        removed: false,
    }
}

/// Adds a node under the first unused name of its region, and returns that name. Names of removed nodes count as used.
pub(crate) fn add_node(topology: &mut Topology, region: &str, address: &str, listen: &str) -> String {
    let names = (1..).map(|number| template::node_name(region, number));
    let name = first_free(topology, names);
    topology.nodes.push(NodeEntry {
        number: topology.nodes.iter().map(|node| node.number).max().unwrap_or(0) + 1,
        name: name.clone(),
        region: region.into(),
        address: address.into(),
        former_addresses: Vec::new(),
        listen: (listen != address).then(|| listen.into()),
        data: name.clone().into(),
        removed: false,
    });
    name
}

/// The first of `names` that no machine, node, region or the operator has. Rights go with the name in a certificate, so
/// a used name would give the new machine the rights of another holder.
pub(crate) fn first_free(topology: &Topology, mut names: impl Iterator<Item = String>) -> String {
    let machines = topology
        .roster
        .iter()
        .flat_map(|roster| roster.machines.values())
        .map(|machine| &machine.name);
    let nodes = topology
        .nodes
        .iter()
        .map(|node| &node.name)
        .chain(&topology.removed_caches);
    let taken = Vec::from_iter(
        machines
            .chain(nodes)
            .chain(topology.regions.iter().map(|region| &region.name)),
    );
    names
        .find(|name| !taken.contains(&name) && name != cluster::config::TOOL_CLIENT)
        .unwrap_or_default()
}

/// Writes the [`DRAFT`], and loads it. It has enough of the topology to find the cluster and its buckets, and nothing
/// that would override the stored topology.
pub(crate) fn draft(home: &Home, settings: &str, topology: &Topology) -> Result<Cluster> {
    let quoted = |text: &str| Value::from(text);
    let mut text = format!(
        "# [limits] and [timeouts] may be edited. The cluster keeps the rest up to date elsewhere.\n{settings}"
    );
    for RegionEntry { name, bucket, .. } in &topology.regions {
        text += &format!(
            "\n[[region]]\nname = {}\nbucket = {}\n",
            quoted(name),
            template::inline_table(bucket)
        );
    }

    // The draft names the founding voters of `global`, so it must list their nodes even if they were removed.
    let founders = topology
        .groups
        .first()
        .map_or_else(|| vec![topology.nodes[0].name.clone()], |global| global.voters.clone());
    for node in topology
        .nodes
        .iter()
        .filter(|node| !node.removed || founders.contains(&node.name))
    {
        text += &format!(
            "\n[[node]]\n{}",
            toml::to_string(&NodeEntry {
                former_addresses: Vec::new(),
                ..node.clone()
            })?
        );
    }
    text += &format!("\n[[group]]\nname = \"global\"\nvoters = {}\n", Value::from(founders));

    home.write(DRAFT, text)?;
    Cluster::load(&home.0.join(DRAFT))
}

/// Issues a certificate of `key` for each name under which the machine may act.
pub(crate) fn certify(authority: &ClusterCa, machine: &Machine, key: &PublicKey) -> Result<Files> {
    let certificates = machine
        .peers()
        .into_iter()
        .map(|peer| Ok((peer.to_string(), authority.certify(&peer, key)?)));
    Ok(Files {
        certificates: certificates.collect::<Result<_>>()?,
        secrets: Vec::new(),
    })
}

/// Writes the machine's key, certificates, secrets and enrolment into the draft's directory, in place of any earlier
/// identity. Returns the draft, loaded again.
pub(crate) fn enrol(draft: &Cluster, own: &Enrolment, key: &PrivateKey, files: &Files) -> Result<Cluster> {
    for entry in fs::read_dir(&draft.tls)?.flatten() {
        if ["node.", "client."]
            .iter()
            .any(|role| entry.file_name().to_string_lossy().starts_with(role))
        {
            fs::remove_file(entry.path())?;
        }
    }

    let home = draft.home();
    for peer in own.machine.peers() {
        home.write(draft.identity_files(peer.role, &peer.name).1, key.pem())?;
    }
    files.install(draft)?;
    home.write(ENROLMENT, serde_json::to_vec(own)?)?;
    Cluster::load(&draft.file)
}

/// Makes the draft the directory's `cluster.toml`.
pub(crate) fn complete(home: &Home) -> Result<Cluster> {
    let file = home.0.join(FILE_NAME);
    fs::rename(home.0.join(DRAFT), &file)
        .and_then(|()| File::open(&home.0)?.sync_all())
        .with_context(|| file.display().to_string())?;
    Cluster::load(&file)
}
