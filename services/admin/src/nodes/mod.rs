//! Adds nodes to a cluster, drains them and removes them.
//!
//! Nodes are listed in two places. The *topology* is the cluster's own list, stored in the group `global`. *The file*
//! is this machine's `cluster.toml`, which may lack changes that were made elsewhere. A new node is written to the file
//! and then published to the topology. A new address or a removal goes to the topology first. A removed node keeps its
//! entry, so that its name and number are never used again.
//!
//! The *roster* has the accepted machines, if they join by tokens. The *planner* chooses the members
//! of all groups except the *pinned* ones, whose members an operator has chosen.

mod departure;
mod drain;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::config::topology::{Topology, portable};
use cluster::config::{Cluster, Node, Region, denied, template};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use cluster::progress::Progress;
use datastore::BucketConfig;
use fs_client::connect::{self, ClientOptions, topology};
use multicast::MemberRole;
use net::{ClusterCa, Role};

use crate::config_file::{self, check, lock, read, replace};
use crate::operator::Operator;
use crate::pending_removal::PendingRemoval;
use crate::{follow, roster};

pub use drain::{Moved, drain};

/// Limit for publishing a new node; `place apply` can do it later.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// The entry of a node to add.
pub struct NewNode<'a> {
    /// A name that no node or cache node has had.
    pub name: &'a str,
    /// The region's name.
    pub region: &'a str,
    /// The address at which other machines reach the node.
    pub address: &'a str,
    /// The address to bind, if it differs.
    pub listen: Option<&'a str>,
    /// The data directory, if it is not `nodes/NAME`.
    pub data: Option<&'a Path>,
}

/// The result of [`add`].
#[derive(Debug)]
pub struct Added {
    /// The node's number.
    pub number: u32,
    /// The certificate's file.
    pub certificate: PathBuf,
    /// The key's file.
    pub key: PathBuf,
}

/// Publishes the file's additions to the cluster. Only warns on failure, as `place apply` can do it later.
pub fn publish_topology(file: &Cluster, node: &str, progress: &Progress) -> Result {
    let file = Cluster::load(&file.file)?;
    let client_options = ClientOptions {
        emulated: false,
        ..ClientOptions::tool(&file, None, PUBLISH_TIMEOUT)?
    };
    let known = topology::current(file.clone());
    let telling = connect::with_client(&known, &client_options, async |client| {
        topology::change(client, &file, |next, _| {
            roster::list_issued(next, &file, Role::Node, node)
        })
        .await
    });
    if let Err(failure) = process::runtime()?.block_on(telling) {
        let problem = failure.message();
        if file.enrolment.is_some() {
            let remedy = format!("once the cluster is up, run `globalfs identity renew node.{node}`");
            return Err(Failure::new(
                ErrorKind::Incomplete,
                format!("{node} is not on the roster yet ({problem}): {remedy}"),
            ));
        }
        progress.notice(format!(
            "the new node is not published to the cluster yet ({problem}): run `globalfs place apply` once the \
             cluster is up"
        ));
    }
    Ok(())
}

/// Writes the certificate, then the entry, which is useless without it. `known` includes the cluster's topology.
pub fn add(file: &Cluster, known: &Cluster, new: &NewNode<'_>) -> Result<Added> {
    // Read the file again under the lock: a concurrent command may have added a node.
    let _lock = lock(&file.file)?;
    let cluster = &check(file, &read(&file.file)?)?;
    let all = || {
        [cluster, known]
            .into_iter()
            .flat_map(|cluster| cluster.nodes.iter().chain(&cluster.removed))
    };
    // A cache node's certificate, even a removed one's, could vote under its name.
    let is_cache = known.caches.iter().any(|cache| cache.name == new.name) || denied::is_removed_cache(known, new.name);
    if all().any(|node| node.name == new.name) || is_cache {
        let problem = format!(
            "{}: the node name {:?} is already in use or was used before",
            cluster.file.display(),
            new.name
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let region = known.region(new.region).or_else(|_| cluster.region(new.region))?;
    let number = all()
        .map(|node| node.id.0)
        .max()
        .map_or(1, |most| most.saturating_add(1));
    let mut text = read(&cluster.file)?;
    if cluster.region(new.region).is_err() {
        // The file must name the region of each of its nodes.
        text += &region_entry(cluster, region);
    }
    text += &entry(new, number);
    check(cluster, &text)?;
    let (ca_certificate, ca_key) = (cluster.tls.join("ca.crt"), cluster.tls.join("ca.key"));
    let ca = ClusterCa::load(&ca_certificate, &ca_key);
    let ca = ca.or_kind_with(
        ErrorKind::Config,
        || "cannot load the cluster's authority to sign the node's certificate",
    )?;
    let identity = ca.issue(Role::Node, new.name).or_kind(ErrorKind::InvalidInput)?;
    let (certificate, key) = cluster.identity_files(Role::Node, new.name);
    // Keep the certificate of an earlier attempt: it may have been copied already.
    if !certificate.exists() || !key.exists() {
        identity.save(&certificate, &key).or_kind(ErrorKind::Other)?;
    }
    replace(&cluster.file, &text)?;
    Ok(Added {
        number,
        certificate,
        key,
    })
}

/// The text of a `[[region]]` table to append to the file. A file numbers its regions by position, so the table names
/// the bucket only if that gives the right number. It never names `access`, which would override `region set` on every
/// machine that has a copy.
fn region_entry(file: &Cluster, region: &Region) -> String {
    let bucket = match usize::from(region.number) == file.regions.len() {
        true => portable(file.file.parent().unwrap_or(Path::new("/")), &region.bucket),
        false => BucketConfig::new(BucketConfig::UNCHOSEN),
    };
    format!(
        "\n# The cluster knows the rest: see `globalfs region list`.\n[[region]]\nname = {:?}\nbucket = {}\n",
        region.name,
        template::inline_table(&bucket)
    )
}

fn entry(new: &NewNode<'_>, number: u32) -> String {
    let data = new
        .data
        .map_or_else(|| Path::new("nodes").join(new.name), Path::to_owned);
    let mut text = format!(
        "\n[[node]]\nnumber = {number}\nname = {:?}\nregion = {:?}\n",
        new.name, new.region
    );
    let _ = writeln!(text, "address = {:?}", new.address);
    if let Some(listen) = new.listen {
        let _ = writeln!(text, "listen = {listen:?}");
    }
    let _ = writeln!(text, "data = {:?}", data.display().to_string());
    text
}

/// Publishes a node's new address, and names it in the file. Files that still have the old one need no change.
pub async fn set_address(
    operator: &Operator<'_>,
    file: &Cluster,
    node: &Node,
    address: &str,
    listen: Option<&str>,
) -> Result {
    for given in [address].into_iter().chain(listen) {
        cluster::config::check_address(given)
            .map_err(|problem| Failure::new(ErrorKind::InvalidInput, format!("{given:?}: {problem}")))?;
    }
    if let Some(other) = operator
        .cluster
        .nodes
        .iter()
        .find(|other| other.address == address && other.id != node.id)
    {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("{address} is the address of node {}", other.name),
        ));
    }

    match publish_address(operator, file, node, address, listen).await {
        // An interrupted run has published the address, so the node is looked for where it does not listen yet. If the
        // quorum needs that node, nothing succeeds before the node has moved.
        Err(failure) if failure.kind == ErrorKind::Unavailable && node.address == address => {
            if file.node(&node.name).is_ok_and(|own| own.address != address) {
                write_address(file, node, address, listen)?;
            }

            let remedy = format!(
                "{} is already expected at {address}; start it there, and repeat this",
                node.name
            );
            Err(Failure {
                error: failure.error.context(remedy),
                ..failure
            })
        }
        published => published.and_then(|()| write_address(file, node, address, listen)),
    }
}

async fn publish_address(
    operator: &Operator<'_>,
    file: &Cluster,
    node: &Node,
    address: &str,
    listen: Option<&str>,
) -> Result {
    let publish = |next: &mut Topology, _| {
        for entry in next.nodes.iter_mut().filter(|entry| entry.name == node.name) {
            entry
                .former_addresses
                .push(std::mem::replace(&mut entry.address, address.into()));
            entry.former_addresses.retain(|former| former != address);
            entry.listen = listen.map(str::to_owned).or(entry.listen.take());
        }
        Ok(())
    };
    topology::change(operator.client, file, publish).await.map(drop)
}

/// Changes a node's address in the file alone.
pub fn write_address(file: &Cluster, node: &Node, address: &str, listen: Option<&str>) -> Result {
    let _lock = lock(&file.file)?;
    let text = config_file::edited(file, |document| {
        if let Some(entry) = config_file::entry(document, "node", &node.name) {
            entry.insert("address", toml_edit::value(address));
            listen.and_then(|listen| entry.insert("listen", toml_edit::value(listen)));
        }
    });
    replace(&file.file, &text?)
}

/// As [`write_address`], also for a server that has joined after the file was written.
pub fn record_address(file: &Cluster, node: &Node, own_region: &Region) -> Result {
    let Node {
        id,
        name,
        region,
        address,
        ..
    } = node;
    if file.node(name).is_ok() {
        return write_address(file, node, address, None);
    }

    let _lock = lock(&file.file)?;
    let mut text = std::fs::read_to_string(&file.file)?;
    // The file must name the region of each of its nodes.
    if file.region(region).is_err() {
        text += &region_entry(file, own_region);
    }
    let _ = writeln!(
        text,
        "\n[[node]]\nnumber = {}\nname = {name:?}\nregion = {region:?}",
        id.0
    );
    let _ = writeln!(text, "address = {address:?}\ndata = {name:?}");
    check(file, &text)?;
    replace(&file.file, &text)
}

/// Marks a node that hosts nothing as removed, in the topology and in the file. A node that `is_lost` need not answer.
pub async fn remove(operator: &Operator<'_>, file: &Cluster, node: &Node, is_lost: bool) -> Result {
    // The removal is announced before the checks, so that it fails if the node is made a voter after them. If the
    // global group is down, the checks below have the better advice, so they fail first.
    let pending = PendingRemoval::announce(operator.client, file, node).await;

    // A lost node is locked out at once, and the planner gives its replicas to others. In a pinned group nobody would,
    // so there the node is drained first, unless it is a server that has all keys and may be stolen.
    let roster = operator.cluster.roster.as_deref();
    let needs_no_drain = roster.filter(|roster| roster.admits_by_token() || roster.pinned.is_empty());
    if is_lost && let Some(roster) = needs_no_drain {
        // Each group must keep a quorum without the node. `false`: a pinned group is no obstacle, and only gets the
        // warning below.
        let checked = roster::check_dispensable(operator.client, operator.cluster, node, false);
        let (quorums, sole_replicas) = tokio::join!(checked, departure::sole_replicas(operator, node));
        let quorums = quorums?;

        for group in sole_replicas {
            operator.progress.warn(format!(
                "{} has the only replica of group {group} in region {}, so a failover there can lose that group until \
                 another server has caught up: see `globalfs group list`",
                node.name, node.region
            ));
        }
        for group in &roster.pinned {
            operator.progress.warn(format!(
                "you choose the members of group {group}: if {} is one, use `globalfs group replace` or `group auto`",
                node.name
            ));
        }
        return mark_removed(operator, file, node, pending?, &quorums).await;
    }

    // A region that *follows* groups gets their learners without an operator's command, so these learners need no drain
    // either.
    let follows = operator.cluster.region(&node.region).is_ok_and(Region::gets_learners);
    let mut followed = Vec::new();
    for group in &operator.cluster.groups {
        match operator.members(group).await?.member(node.id) {
            Some(member) if follows && member.role == MemberRole::Learner => followed.push(group),
            Some(_) => {
                let problem = format!("{} is a member of group {}: drain it first", node.name, group.name);
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
            None => {}
        }
    }
    match operator.node_status(node.id).await {
        Some(status) => {
            let others = status
                .groups
                .iter()
                .filter(|hosted| followed.iter().all(|group| group.id.0 != hosted.group));
            let names: Vec<&str> = others.map(|hosted| hosted.name.as_str()).collect();
            if !names.is_empty() {
                let problem = format!("{} hosts replicas of {}: drain it first", node.name, names.join(", "));
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
        }
        None if is_lost => {}
        None => {
            let problem = format!(
                "{} does not answer and may still host replicas: start it, or pass --lost if it is permanently down",
                node.name
            );
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
    }

    let pending = pending?;
    // Otherwise the planner would give the node a new learner for each one that leaves.
    roster::note(operator.client, operator.cluster, |roster| {
        roster.drained.insert(node.name.clone());
    })
    .await?;
    for group in followed {
        departure::leave(
            &Operator {
                timeout: follow::CATCH_UP_TIMEOUT,
                ..*operator
            },
            group,
            node,
        )
        .await?;
        follow::hand_over(operator, group, node).await;
    }
    mark_removed(operator, file, node, pending, &roster::Quorums::default()).await
}

/// Commits the announced removal to the topology, if the `quorums` that the checks relied on still hold, and marks the
/// node in the file.
async fn mark_removed(
    operator: &Operator<'_>,
    file: &Cluster,
    node: &Node,
    pending: PendingRemoval,
    quorums: &roster::Quorums,
) -> Result {
    // The node's region was given up in a failover. This is only a warning, because a stolen server must be locked out.
    if operator
        .cluster
        .region(&node.region)
        .is_ok_and(|region| region.lost.is_some())
    {
        operator.progress.warn(format!(
            "`globalfs region return {}` cannot save the updates that only {} has, once that node is removed",
            node.region, node.name
        ));
    }

    let mark = |next: &mut Topology, _| {
        pending.commit(next, operator.cluster)?;
        quorums.check(next)
    };
    topology::change(operator.client, file, mark).await?;

    let _lock = lock(&file.file)?;
    let text = read(&file.file)?;
    // A node that was added from another machine is not in this file, and a server's may name no other.
    if file.enrolment.is_none() && check(file, &text)?.node(&node.name).is_ok() {
        let text = marked(&text, &node.name);
        let text = text.filter(|text| check(file, text).is_ok_and(|after| after.node(&node.name).is_err()));
        let Some(text) = text else {
            let problem = format!(
                "{}: add `removed = true` to node {:?} by hand",
                file.file.display(),
                node.name
            );
            return Err(Failure::new(ErrorKind::Config, problem));
        };
        replace(&file.file, &text)?;
    }
    Ok(())
}

/// The configuration's text with the node's entry marked as removed. `None` if the node has no `[[node]]` table.
fn marked(text: &str, name: &str) -> Option<String> {
    let mut document: toml_edit::DocumentMut = text.trim_start_matches('\u{feff}').parse().ok()?;
    config_file::entry(&mut document, "node", name)?.insert("removed", toml_edit::value(true));
    Some(document.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::init;
    use std::collections::BTreeSet;
    use std::fs;

    fn cluster() -> (tempfile::TempDir, Cluster) {
        let folder = tempfile::tempdir().unwrap();
        let plan = init::plan_of_one_machine(&["us".into(), "eu".into()], 2).unwrap();
        let cluster = init::create(folder.path(), &plan, true).unwrap();
        (folder, cluster)
    }

    fn in_eu(name: &str) -> NewNode<'_> {
        NewNode {
            name,
            region: "eu",
            address: "127.0.0.1:19999",
            listen: None,
            data: None,
        }
    }

    #[test]
    fn file_still_loads_with_the_address_of_a_server_in_a_later_region() {
        let (_folder, file) = cluster();
        let region = Region {
            name: "ap".into(),
            number: 2,
            bucket: BucketConfig::new("/ap"),
            ..file.regions[0].clone()
        };
        let node = Node {
            id: multicast::ids::ReplicaId(9),
            name: "ap-1".into(),
            region: "ap".into(),
            address: "127.0.0.1:19999".into(),
            ..file.nodes[0].clone()
        };
        record_address(&file, &node, &region).unwrap();
        assert_eq!(
            Cluster::load(&file.file).unwrap().node("ap-1").unwrap().address,
            node.address
        );
    }

    #[test]
    fn added_node_gets_a_number_certificate_and_entry() {
        let (_folder, cluster) = cluster();
        add(&cluster, &cluster, &in_eu("eu-3")).unwrap();
        let after = Cluster::load(&cluster.file).unwrap();
        let node = after.node("eu-3").unwrap();
        assert_eq!((node.id.0, node.region.as_str()), (5, "eu"));
        after.identity(Role::Node, "eu-3").unwrap();
        assert_eq!(
            add(&after, &after, &in_eu("eu-3")).unwrap_err().kind,
            ErrorKind::Conflict
        );
        assert_eq!(
            add(&after, &after, &in_eu("EU")).unwrap_err().kind,
            ErrorKind::InvalidInput
        );
        assert_eq!(
            add(
                &after,
                &after,
                &NewNode {
                    region: "mars",
                    ..in_eu("eu-4")
                }
            )
            .unwrap_err()
            .kind,
            ErrorKind::Config
        );
        // Another address than that of a node that there is.
        assert_eq!(
            add(&after, &after, &in_eu("eu-4")).unwrap_err().kind,
            ErrorKind::InvalidInput
        );
        assert_eq!(Cluster::load(&cluster.file).unwrap().nodes.len(), 5);
    }

    #[test]
    fn concurrently_added_nodes_get_distinct_numbers() {
        let (_folder, cluster) = cluster();
        std::thread::scope(|scope| {
            for number in 3..9 {
                let cluster = &cluster;
                let (node, address) = (format!("eu-{number}"), format!("127.0.0.1:2000{number}"));
                scope.spawn(move || {
                    add(
                        cluster,
                        cluster,
                        &NewNode {
                            address: &address,
                            ..in_eu(&node)
                        },
                    )
                    .unwrap()
                });
            }
        });
        let after = Cluster::load(&cluster.file).unwrap();
        let numbers: BTreeSet<u32> = after.nodes.iter().map(|node| node.id.0).collect();
        assert_eq!((after.nodes.len(), numbers), (10, (1..=10).collect()));
    }

    #[test]
    fn replaced_configuration_keeps_its_mode_and_symlink() {
        use std::os::unix::fs::{PermissionsExt, symlink};

        let folder = tempfile::tempdir().unwrap();
        let (file, link) = (folder.path().join("real.toml"), folder.path().join("cluster.toml"));
        fs::write(&file, b"before").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        symlink("real.toml", &link).unwrap();
        replace(&link, "after").unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_to_string(&file).unwrap(), "after");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o640);
    }

    #[test]
    fn removed_node_keeps_its_name_and_number_reserved() {
        let (_folder, cluster) = cluster();
        let text = marked(&read(&cluster.file).unwrap(), "eu-2").unwrap();
        replace(&cluster.file, &text).unwrap();
        let after = Cluster::load(&cluster.file).unwrap();
        assert!(after.node("eu-2").is_err() && after.node("eu-1").is_ok());
        assert_eq!(
            add(&after, &after, &in_eu("eu-2")).unwrap_err().kind,
            ErrorKind::Conflict
        );
        add(&after, &after, &in_eu("eu-3")).unwrap();
        assert_eq!(Cluster::load(&cluster.file).unwrap().node("eu-3").unwrap().id.0, 5);
        assert_eq!(marked("[[region]]\nname = \"eu-2\"\n", "eu-2"), None);
        let by_hand = "[[node]] # old\nname='eu-2'\nremoved = false\n";
        assert_eq!(marked(by_hand, "eu-2").unwrap(), by_hand.replace("false", "true"));
    }
}
