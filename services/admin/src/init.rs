//! Creates a new cluster's configuration, authority and certificates.

use std::collections::hash_map::RandomState;
use std::fs::{self, File};
use std::hash::BuildHasher;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context;
use cluster::config::template::{self, Plan};
use cluster::config::{self, Cluster, Follow, Limits, TOOL_CLIENT, Volume};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::{BucketConfig, Keyring};
use multicast::Level;
use net::{ClusterCa, Role};

/// The name of the configuration file in a cluster's directory.
pub const FILE_NAME: &str = "cluster.toml";
const NODES_PER_REGION_MAX: u16 = 99;
/// The range in which free ports are sought. It is below the ports that the kernel gives to clients.
const FREE_PORTS: std::ops::Range<u16> = 20_000..32_000;

/// The machines and buckets of a new cluster.
pub struct Layout {
    /// The cluster's name.
    pub name: String,
    /// The names of the regions, in order.
    pub regions: Vec<String>,
    /// The number of nodes in each region.
    pub nodes_per_region: u16,
    /// One host, or one for each region or node. `{region}` and `{node}` stand for their names.
    pub hosts: Vec<String>,
    /// No bucket, one for each region, or one with `{region}` in it.
    pub buckets: Vec<String>,
    /// The port of the first node on each host.
    pub port: u16,
    /// The groups of which each region gets a replica.
    pub follow: Follow,
}

/// Gives each node an address and each region a bucket.
pub fn plan(layout: &Layout) -> Result<Plan> {
    Ok(Plan {
        cluster: layout.name.clone(),
        regions: addresses(layout)?,
        buckets: buckets(layout)?,
        follow: layout.follow,
        wan_file: None,
        limits: Limits::default(),
        volume: new_volume(),
    })
}

fn addresses(layout: &Layout) -> Result<Vec<(String, Vec<String>)>> {
    let (hosts, regions) = (layout.hosts.len(), layout.regions.len());
    let per_region = usize::from(layout.nodes_per_region);
    if ![1, regions, regions * per_region].contains(&hosts) {
        let problem = format!("{hosts} --listen hosts for {regions} regions: give one, or one for each region or node");
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    let mut used = std::collections::BTreeMap::<String, u32>::new();
    let mut planned = Vec::new();
    for (at, region) in layout.regions.iter().enumerate() {
        let mut nodes = Vec::new();
        for number in 0..per_region {
            let host = &layout.hosts[if hosts > regions {
                at * per_region + number
            } else {
                at % hosts
            }];
            let host = host
                .replace("{region}", region)
                .replace("{node}", &template::node_name(region, number + 1));
            let taken = used.entry(host.clone()).or_default();
            let port = u16::try_from(u32::from(layout.port) + *taken).map_err(|_| {
                Failure::new(
                    ErrorKind::InvalidInput,
                    format!("--port {}: too high to give every node a port", layout.port),
                )
            })?;
            *taken += 1;
            // An IPv6 host needs brackets.
            let literal_v6 = host.contains(':') && !host.starts_with('[');
            nodes.push(if literal_v6 {
                format!("[{host}]:{port}")
            } else {
                format!("{host}:{port}")
            });
        }
        planned.push((region.clone(), nodes));
    }
    Ok(planned)
}

fn buckets(layout: &Layout) -> Result<Vec<BucketConfig>> {
    let (given, regions) = (layout.buckets.len(), layout.regions.len());
    let is_pattern = given == 1 && layout.buckets[0].contains("{region}");
    if given != 0 && given != regions && !is_pattern {
        let problem =
            format!("{given} --bucket options for {regions} regions: give one for each, or one with {{region}} in it");
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    let texts = layout
        .buckets
        .iter()
        .cycle()
        .zip(&layout.regions)
        .map(|(text, region)| text.replace("{region}", region));
    texts.map(|text| config::bucket_option(&text)).collect()
}

/// Creates a cluster in a directory. With `starts_here`, its nodes are marked for their first start. Otherwise they
/// need `--found`, because an empty disk counts as a lost one.
///
/// Files get their final names only when complete. Leftovers of an interrupted call are replaced.
pub fn create(dir: &Path, plan: &Plan, starts_here: bool) -> Result<Cluster> {
    create_with(dir, plan, starts_here, &Keyring::generate())
}

/// As [`create`], for a cluster that encrypts all file contents.
pub fn create_encrypted(dir: &Path, plan: &Plan) -> Result<Cluster> {
    let (mut plan, keys) = (plan.clone(), Keyring::generate());
    plan.volume.key = Some(Keyring::parse(&keys).map_err(anyhow::Error::msg)?.newest());
    create_with(dir, &plan, false, &keys)
}

fn create_with(dir: &Path, plan: &Plan, starts_here: bool, keys: &str) -> Result<Cluster> {
    let (file, tls) = (dir.join(FILE_NAME), dir.join("tls"));
    let (new_file, new_tls) = (dir.join("cluster.toml.unfinished"), dir.join("tls.unfinished"));
    let stamps = plan
        .nodes()
        .into_iter()
        .map(|(name, _)| dir.join("nodes").join(name).join(partition_replica::STAMP_FILE));
    for path in [file.clone(), tls.clone()].into_iter().chain(stamps) {
        if path.symlink_metadata().is_ok() {
            let problem = format!("{} exists already; nothing was changed", path.display());
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
    }
    let text = template::render(plan);
    // Parse before writing: this validates the names and addresses from the command line.
    Cluster::parse(&file, &text).map_err(|error| {
        let message = error.to_string();
        let problem = message
            .split_once(": ")
            .map_or(message.as_str(), |(_, problem)| problem);
        // Lines of a file that is never written help nobody.
        let problem = problem
            .split_once("; the other is in line")
            .map_or(problem, |(problem, _)| problem);
        Failure::new(ErrorKind::InvalidInput, problem)
    })?;
    fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    if new_tls.exists() {
        fs::remove_dir_all(&new_tls).with_context(|| new_tls.display().to_string())?;
    }
    let nodes = plan.nodes().into_iter().map(|(name, _)| name).collect();
    certificates(
        &new_tls,
        &plan.cluster,
        nodes,
        plan.regions.iter().map(|(name, _)| name.clone()).collect(),
    )?;
    write_secret(&new_tls.join(config::KEY_FILE), keys.as_bytes())?;
    if starts_here {
        begin(plan.nodes().iter().map(|(name, _)| dir.join("nodes").join(name)))?;
    }
    write(&new_file, text.as_bytes()).with_context(|| new_file.display().to_string())?;
    fs::rename(&new_tls, &tls).with_context(|| tls.display().to_string())?;
    finish(dir)?;
    Cluster::load(&file)
}

/// Marks these data directories for the cluster's first start. None of their nodes may have run before.
pub fn begin(folders: impl Iterator<Item = PathBuf>) -> Result {
    for data in folders {
        fs::create_dir_all(&data).with_context(|| data.display().to_string())?;
        let marker = data.join(partition_replica::INITIALISE_MARKER);
        fs::write(&marker, b"").with_context(|| marker.display().to_string())?;
    }
    Ok(())
}

/// Does the last step, if a call of [`create`] was interrupted before it.
pub fn finish(dir: &Path) -> Result {
    let (file, new_file) = (dir.join(FILE_NAME), dir.join("cluster.toml.unfinished"));
    let is_due = dir.join("tls").exists() && !dir.join("tls.unfinished").exists() && new_file.exists();
    if is_due && file.symlink_metadata().is_err() {
        fs::rename(&new_file, &file).with_context(|| file.display().to_string())?;
    }
    Ok(())
}

/// Creates a directory with a new authority, and certificates for these nodes, these regions' mounts and the admin.
pub(crate) fn certificates(tls: &Path, cluster: &str, nodes: Vec<String>, regions: Vec<String>) -> Result {
    let mut builder = fs::DirBuilder::new();
    builder
        .mode(0o700)
        .create(tls)
        .with_context(|| tls.display().to_string())?;
    let ca = ClusterCa::create(cluster).or_kind(ErrorKind::InvalidInput)?;
    ca.save(&tls.join("ca.crt"), &tls.join("ca.key"))
        .or_kind(ErrorKind::Other)?;
    let nodes = nodes.into_iter().map(|name| (Role::Node, name));
    let mounts = regions.into_iter().map(|region| (Role::Client, region));
    for (role, name) in nodes.chain(mounts).chain([(Role::Client, TOOL_CLIENT.to_owned())]) {
        let identity = ca.issue(role, &name).or_kind(ErrorKind::InvalidInput)?;
        let (certificate, key) = (
            tls.join(format!("{role}.{name}.crt")),
            tls.join(format!("{role}.{name}.key")),
        );
        identity.save(&certificate, &key).or_kind(ErrorKind::Other)?;
    }
    Ok(())
}

/// Creates the file with the cluster's first master key.
pub(crate) fn create_key_file(tls: &Path) -> Result {
    write_secret(&tls.join(config::KEY_FILE), Keyring::generate().as_bytes())
}

pub(crate) fn write_secret(file: &Path, bytes: &[u8]) -> Result {
    let unfinished = file.with_extension("unfinished");
    // Created first, so that it is never readable by others.
    let created = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&unfinished);
    // The process that reads the old file may run as another user than this command.
    let keep_owner = |new: File| match fs::metadata(file) {
        Ok(old) if rustix::process::geteuid().is_root() => fchown(new, Some(old.uid()), Some(old.gid())),
        _ => Ok(()),
    };
    Ok(created
        .and_then(keep_owner)
        .and_then(|()| net::replace_file(file, &unfinished, bytes, None))
        .with_context(|| file.display().to_string())?)
}

fn write(file: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(file)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Loopback addresses whose ports are currently free.
pub fn free_addresses(count: usize) -> Result<Vec<String>> {
    let span = FREE_PORTS.end - FREE_PORTS.start;
    // Any start will do: a random one keeps clusters apart that are made in the same moment.
    let start = RandomState::new().hash_one(std::process::id()) % u64::from(span);
    let mut held = Vec::new();
    for offset in 0..span {
        if held.len() == count {
            break;
        }
        let port = FREE_PORTS.start + (start as u16 + offset) % span;
        if let Ok(socket) = UdpSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))) {
            held.push((socket, port));
        }
    }
    if held.len() < count {
        return Err(Failure::new(
            ErrorKind::Unavailable,
            format!("cannot find {count} free UDP ports in {FREE_PORTS:?}"),
        ));
    }
    Ok(held.iter().map(|(_, port)| format!("127.0.0.1:{port}")).collect())
}

/// The root directory belongs to the user who creates the cluster.
pub fn new_volume() -> Volume {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    Volume {
        created_unix_s: since.as_secs(),
        uid,
        gid,
        level: Level::NEWEST,
        ..Volume::default()
    }
}

/// A plan for one machine, on ports that are currently free.
pub fn plan_of_one_machine(regions: &[String], nodes_per_region: u16) -> Result<Plan> {
    if nodes_per_region == 0 || nodes_per_region > NODES_PER_REGION_MAX {
        let problem = format!("--nodes-per-region must be 1 to {NODES_PER_REGION_MAX}");
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    let per_region = usize::from(nodes_per_region);
    let addresses = free_addresses(per_region * regions.len())?;
    let regions = regions
        .iter()
        .cloned()
        .zip(addresses.chunks(per_region).map(<[String]>::to_vec))
        .collect();
    Ok(Plan {
        cluster: "globalfs".into(),
        regions,
        buckets: Vec::new(),
        follow: Follow::Auto,
        wan_file: Some("net.wan".into()),
        limits: template::limits_of_one_machine(),
        volume: new_volume(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn created_cluster_has_identities_and_is_not_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let plan = plan_of_one_machine(&["us".into(), "eu".into()], 2).unwrap();
        let cluster = create(folder.path(), &plan, false).unwrap();
        assert_eq!(cluster.nodes.len(), 4);
        for node in &cluster.nodes {
            assert_eq!(
                cluster.identity(Role::Node, &node.name).unwrap().peer_name().name,
                node.name
            );
        }
        for client in ["us", "eu", TOOL_CLIENT] {
            cluster.identity(Role::Client, client).unwrap();
        }
        let before = fs::read(&cluster.file).unwrap();
        assert_eq!(
            create(folder.path(), &plan, true).unwrap_err().kind,
            ErrorKind::Conflict
        );
        assert_eq!(fs::read(&cluster.file).unwrap(), before);
        assert!(
            !folder.path().join("nodes").exists(),
            "an empty disk is not taken for a new one, unless somebody says so"
        );
    }

    #[test]
    fn create_refuses_to_overwrite_existing_keys_and_data() {
        let plan = plan_of_one_machine(&["us".into()], 1).unwrap();
        for path in ["tls/mine.key", "nodes/us-1/stamp"] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "mine").unwrap();
            finish(folder.path()).unwrap();
            assert_eq!(
                create(folder.path(), &plan, true).unwrap_err().kind,
                ErrorKind::Conflict
            );
            assert_eq!(fs::read(&path).unwrap(), b"mine");
        }
    }

    #[test]
    fn interrupted_creation_is_restarted_or_finished() {
        let folder = tempfile::tempdir().unwrap();
        let (plan, at) = (plan_of_one_machine(&["us".into()], 1).unwrap(), |name: &str| {
            folder.path().join(name)
        });
        fs::create_dir(at("tls.unfinished")).unwrap();
        fs::write(at("tls.unfinished/ca.key"), "half").unwrap();
        finish(folder.path()).unwrap();
        let cluster = create(folder.path(), &plan, true).unwrap();
        // Before the last step.
        fs::rename(&cluster.file, at("cluster.toml.unfinished")).unwrap();
        finish(folder.path()).unwrap();
        Cluster::load(&cluster.file)
            .unwrap()
            .identity(Role::Node, "us-1")
            .unwrap();
    }

    #[test]
    fn bad_names_are_wrong_usage_and_leave_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("new");
        let plan = plan_of_one_machine(&["US".into()], 1).unwrap();
        assert_eq!(create(&dir, &plan, true).unwrap_err().kind, ErrorKind::InvalidInput);
        assert!(!dir.exists());
    }

    #[test]
    fn sole_region_with_three_nodes_gives_global_three_voters() {
        let plan = plan_of_one_machine(&["west".into()], 3).unwrap();
        let cluster = Cluster::parse(Path::new("/c/cluster.toml"), &template::render(&plan)).unwrap();
        assert_eq!(cluster.groups[0].voters, ["west-1", "west-2", "west-3"]);
    }

    #[test]
    fn free_addresses_differ() {
        let addresses = free_addresses(9).unwrap();
        let distinct: std::collections::BTreeSet<_> = addresses.iter().collect();
        assert_eq!(distinct.len(), 9);
    }
}
