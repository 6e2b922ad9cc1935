//! `globalfs node add|drain|remove`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cluster::config::topology::{Topology, portable};
use cluster::config::{Cluster, Group, Node, Region, denied, template};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use cluster::units::TimeSpan;
use datastore::BucketConfig;
use fs_client::connect::{ClientOptions, topology};
use multicast::ids::ReplicaId;
use multicast::{Member, MemberRole};
use net::{ClusterCa, Role};
use serde_json::json;

use super::follow;
use super::group::operator::Operator;
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{say, tell};
use crate::{find, tool};

/// Limit for publishing a new node; `place apply` can do it later.
const PUBLISH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);
const ANSWER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// The subcommands of `globalfs node`.
#[derive(Debug, Subcommand)]
pub enum NodeAction {
    /// Write a new node's certificate and its entry in the configuration
    #[command(after_help = "Examples:
  globalfs node add eu-4 --region eu --address 10.0.1.4:4400
  globalfs node add eu-4 --region eu --address eu4.example.org:4400 --listen 0.0.0.0:4400 --data /var/lib/globalfs

Requires ca.key. Afterwards copy cluster.toml to all machines (running nodes reload it) and the certificate and key \
to the new machine. Start `globalfs node --name eu-4 --initialise` there, and give it replicas with `globalfs \
group`.")]
    Add(AddArgs),
    /// Move all replicas of a node elsewhere, one group after the other
    #[command(after_help = "Examples:
  globalfs node drain eu-2                   to nodes that are up, those of its region first
  globalfs node drain eu-2 --to eu-4
  globalfs node drain eu-2 --shrink          drop the voter where no node can replace it")]
    Drain(DrainArgs),
    /// Take a node that hosts nothing out of the configuration
    #[command(after_help = "Examples:
  globalfs node drain eu-2 && globalfs node remove eu-2

Its entry stays, with `removed = true`: its name and number are never used again, and its certificates are refused. \
In a region with `follow = true`, the node may still have learners: they move to the region's other nodes.")]
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Name of the new node
    node: String,
    /// The node's region
    #[arg(long)]
    region: String,
    /// The address at which other machines reach the node
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// Listen address, if different from --address
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The node's data folder [default: nodes/NAME]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The node; it may be down
    node: String,
    /// Candidates for its replicas; the first suitable one is used
    #[arg(long, value_name = "NODE")]
    to: Vec<String>,
    /// If no node can replace it in a group, continue with one voter fewer
    #[arg(long)]
    shrink: bool,
    /// How long to wait for each replica to catch up
    #[arg(long, value_name = "TIME", default_value = "1h")]
    timeout: TimeSpan,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The node
    node: String,
    /// The node is permanently down: check only that no group still needs it as a member
    #[arg(long)]
    lost: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Runs the subcommand.
pub fn run(globals: &Globals, action: &NodeAction) -> Result<Exit> {
    let file = find::cluster(globals.config.as_deref(), None)?;
    let cluster = topology::current(file.clone());
    match action {
        NodeAction::Add(args) => {
            let done = add(&file, &cluster, args)?;
            publish_topology(&file)?;
            Ok(done)
        }
        NodeAction::Drain(args) => {
            with_operator(&cluster, args.timeout, !args.json, async |operator| drain(operator, args).await)
        }
        NodeAction::Remove(args) => {
            let timeout = TimeSpan(ANSWER_TIMEOUT);
            with_operator(&cluster, timeout, !args.json, async |operator| remove(operator, &file, args).await)
        }
    }
}

fn with_operator(
    cluster: &Cluster,
    timeout: TimeSpan,
    shows_progress: bool,
    work: impl AsyncFnOnce(&Operator<'_>) -> Result<Exit>,
) -> Result<Exit> {
    let client_options = ClientOptions { emulated: false, ..ClientOptions::tool(cluster, None, ANSWER_TIMEOUT)? };
    let runtime = process::runtime()?;
    runtime.block_on(tool::with_client(cluster, &client_options, async |client| {
        work(&Operator { cluster, client, timeout: timeout.0, shows_progress }).await
    }))
}

/// Publishes the file's additions to the cluster. Only warns on failure, as `place apply` can do it later.
fn publish_topology(file: &Cluster) -> Result {
    let file = Cluster::load(&file.file)?;
    let client_options = ClientOptions { emulated: false, ..ClientOptions::tool(&file, None, PUBLISH_TIMEOUT)? };
    let telling = tool::with_client(&file, &client_options, async |client| {
        if topology::is_supported(client).await? {
            topology::change(client, &file, |_, _| Ok(())).await?;
        }
        Ok(Exit::Done)
    });
    if let Err(failure) = process::runtime()?.block_on(telling) {
        let problem = failure.message();
        tell!("the cluster does not know of it yet ({problem}): when it runs, `globalfs place apply` tells it");
    }
    Ok(())
}

/// Writes the certificate, then the entry, which is useless without it. `known` includes the cluster's topology.
fn add(file: &Cluster, known: &Cluster, args: &AddArgs) -> Result<Exit> {
    // Read the file again under the lock: a concurrent command may have added a node.
    let _lock = lock(&file.file)?;
    let cluster = &check(file, &read(&file.file)?)?;
    let all = || [cluster, known].into_iter().flat_map(|cluster| cluster.nodes.iter().chain(&cluster.removed));
    // A cache node's certificate, even a removed one's, could vote under its name.
    let is_cache =
        known.caches.iter().any(|cache| cache.name == args.node) || denied::is_removed_cache(known, &args.node);
    if all().any(|node| node.name == args.node) || is_cache {
        let problem = format!("{}: there is a node {:?} already, or was", cluster.file.display(), args.node);
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let region = known.region(&args.region).or_else(|_| cluster.region(&args.region))?;
    let number = all().map(|node| node.id.0).max().map_or(1, |most| most.saturating_add(1));
    let mut text = read(&cluster.file)?;
    if cluster.region(&args.region).is_err() {
        // The file must name the region of each of its nodes.
        text += &region_entry(cluster, region);
    }
    text += &entry(args, number);
    check(cluster, &text)?;
    let (ca_certificate, ca_key) = (cluster.tls.join("ca.crt"), cluster.tls.join("ca.key"));
    let ca = ClusterCa::load(&ca_certificate, &ca_key);
    let ca = ca.or_kind_with(ErrorKind::Config, || "the cluster's authority, which signs the certificate")?;
    let identity = ca.issue(Role::Node, &args.node).or_kind(ErrorKind::InvalidInput)?;
    let (certificate, key) = cluster.identity_files(Role::Node, &args.node);
    // Keep the certificate of an earlier attempt: it may have been copied already.
    if !certificate.exists() || !key.exists() {
        identity.save(&certificate, &key).or_kind(ErrorKind::Other)?;
    }
    replace(&cluster.file, &text)?;
    match args.json {
        true => say!(
            "{}",
            json!({ "schema": 1, "node": args.node, "number": number, "config": cluster.file,
            "certificate": certificate, "key": key })
        ),
        false => {
            say!("{}: node {} has number {number}", cluster.file.display(), args.node);
            say!("{}", certificate.display());
            say!("next: copy both to where they are needed, then globalfs node --name {} --initialise", args.node);
        }
    }
    Ok(Exit::Done)
}

/// A file numbers its regions by position, so it names the bucket only if that gives the right number. It never names
/// `access`, which would override `region set` on every machine that has a copy.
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

fn entry(args: &AddArgs, number: u32) -> String {
    let data = args.data.clone().unwrap_or_else(|| Path::new("nodes").join(&args.node));
    let mut text = format!("\n[[node]]\nnumber = {number}\nname = {:?}\nregion = {:?}\n", args.node, args.region);
    let _ = writeln!(text, "address = {:?}", args.address);
    if let Some(listen) = &args.listen {
        let _ = writeln!(text, "listen = {listen:?}");
    }
    let _ = writeln!(text, "data = {:?}", data.display().to_string());
    text
}

async fn drain(operator: &Operator<'_>, args: &DrainArgs) -> Result<Exit> {
    let node = operator.cluster.node(&args.node)?;
    let mut targets = Vec::new();
    for name in &args.to {
        targets.push(operator.cluster.node(name)?);
    }
    let mut moved = Vec::new();
    for group in &operator.cluster.groups {
        let done = drain_group(operator, group, node, &targets, args.shrink).await;
        match done {
            Ok(Some(mut what)) => {
                if let Some(successor) = follow::hand_over(operator, group, node).await {
                    let _ = write!(what, "; {} follows", successor.name);
                }
                if operator.shows_progress {
                    tell!("{what}");
                }
                moved.push(json!({ "group": group.name, "done": what }));
            }
            Ok(None) => {}
            Err(failure) if moved.is_empty() => return Err(failure),
            Err(failure) => {
                let problem = format!("{}; the groups before that are done", failure.message());
                return Err(Failure::new(ErrorKind::Incomplete, problem));
            }
        }
    }
    match args.json {
        true => say!("{}", json!({ "schema": 1, "node": node.name, "moved": moved })),
        false => say!("{} is a member of no group", node.name),
    }
    Ok(Exit::Done)
}

async fn drain_group(
    operator: &Operator<'_>,
    group: &Group,
    node: &Node,
    targets: &[&Node],
    shrink: bool,
) -> Result<Option<String>> {
    let members = operator.members(group).await?;
    let Some(member) = members.member(node.id) else {
        // An earlier command may have left a replica behind.
        return match operator.replica(group.id, node.id).await {
            Some(_) => operator.unhost(group, node.id, members).await.map(|_| Some(format!("{}: deleted", group.name))),
            None => Ok(None),
        };
    };
    if member.role == MemberRole::Learner {
        operator.remove(group, node.id).await?;
        return Ok(Some(format!("{}: {} follows no more", group.name, node.name)));
    }
    // An interrupted drain leaves one extra voter, current or joining, and so an even number. Two voters may also be
    // intended.
    let to_be = members.members.iter().filter(|member| member.role != MemberRole::Learner).count();
    let one_too_many = to_be.is_multiple_of(2);
    // With an odd number, a joining member is replacing its own lost disk and cannot replace another voter.
    let is_taken = |member: &&Member| member.is_voter() || (!one_too_many && member.role == MemberRole::Joining);
    let taken = members.members.iter().filter(is_taken).map(|member| member.replica);
    let taken: BTreeSet<ReplicaId> = taken.chain([node.id]).collect();
    let votes =
        |target: &&&Node| target.id != node.id && members.member(target.id).is_some_and(|member| member.is_voter());
    let voters = members.voters().count();
    let is_spare = one_too_many && voters == to_be;
    let successor = targets.iter().find(votes).filter(|_| is_spare);
    if targets.is_empty() && is_spare && (voters >= 4 || group.voters.len() == 1) {
        operator.remove(group, node.id).await?;
        let rest = match voters {
            2 => "the other one is left, as the group began with one",
            _ => "the others are as safe without it",
        };
        return Ok(Some(format!("{}: {} votes no more; {rest}", group.name, node.name)));
    }
    if let Some(successor) = successor {
        operator.remove(group, node.id).await?;
        return Ok(Some(format!("{}: {} votes in place of {}", group.name, successor.name, node.name)));
    }
    let is_joining = |id| members.member(id).is_some_and(|member| member.role == MemberRole::Joining);
    let Some(target) = target(operator, node, targets, &taken, is_joining).await else {
        if shrink {
            operator.remove(group, node.id).await?;
            return Ok(Some(format!("{}: goes on with one voter less", group.name)));
        }
        let problem = format!(
            "group {}: no node can take the place of {}: name one with --to, or let the group go on with fewer \
             voters with --shrink",
            group.name, node.name
        );
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    };
    operator.replace(group, node.id, target).await?;
    Ok(Some(format!("{}: {} votes in place of {}", group.name, target.name, node.name)))
}

/// Picks a replacement that is up and not in `taken`: the first such node in `named`, if any are named. Otherwise
/// prefers a joining member left by an interrupted drain, then the same region, then no mirror, then the fewest
/// replicas.
async fn target<'a>(
    operator: &Operator<'a>,
    node: &Node,
    named: &[&'a Node],
    taken: &BTreeSet<ReplicaId>,
    is_joining: impl Fn(ReplicaId) -> bool,
) -> Option<&'a Node> {
    let up = operator.statuses().await;
    let replicas = |id: ReplicaId| up.iter().find(|(found, _)| *found == id).map(|(_, status)| status.groups.len());
    let is_free = |candidate: &&&Node| !taken.contains(&candidate.id) && replicas(candidate.id).is_some();
    if !named.is_empty() {
        return named.iter().find(is_free).copied();
    }
    let all: Vec<&Node> = operator.cluster.nodes.iter().collect();
    let is_mirror = |free: &Node| operator.cluster.region(&free.region).is_ok_and(Region::is_read_only);
    let order =
        |free: &&&Node| (!is_joining(free.id), free.region != node.region, is_mirror(free), replicas(free.id), free.id);
    all.iter().filter(is_free).min_by_key(order).copied()
}

async fn remove(operator: &Operator<'_>, file: &Cluster, args: &RemoveArgs) -> Result<Exit> {
    let node = operator.cluster.node(&args.node)?;
    // A following region's learners came without an operator's command, so they need none to go.
    let follows = operator.cluster.region(&node.region).is_ok_and(Region::follows);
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
            let others = status.groups.iter().filter(|hosted| followed.iter().all(|group| group.id.0 != hosted.group));
            let names: Vec<&str> = others.map(|hosted| hosted.name.as_str()).collect();
            if !names.is_empty() {
                let problem = format!("{} hosts replicas of {}: drain it first", node.name, names.join(", "));
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
        }
        None if args.lost => {}
        None => {
            let problem = format!(
                "{} does not answer, so whether it hosts anything is not known: start it, or give --lost if it \
                 never comes back",
                node.name
            );
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
    }
    for group in followed {
        operator.remove(group, node.id).await?;
        follow::hand_over(operator, group, node).await;
    }
    if topology::is_supported(operator.client).await? {
        let mark = |next: &mut Topology, _| {
            next.nodes.iter_mut().filter(|known| known.name == node.name).for_each(|known| known.removed = true);
            Ok(())
        };
        topology::change(operator.client, file, mark).await?;
    }
    let _lock = lock(&file.file)?;
    let text = read(&file.file)?;
    // A node that was added from another machine is not in this file.
    if check(file, &text)?.node(&node.name).is_ok() {
        let text = marked(&text, &node.name);
        let text = text.filter(|text| check(file, text).is_ok_and(|after| after.node(&node.name).is_err()));
        let Some(text) = text else {
            let problem = format!("{}: add `removed = true` to node {:?} by hand", file.file.display(), node.name);
            return Err(Failure::new(ErrorKind::Config, problem));
        };
        replace(&file.file, &text)?;
    }
    match args.json {
        true => say!("{}", json!({ "schema": 1, "node": node.name, "config": operator.cluster.file })),
        false => say!("{} is no node of the cluster any more: end its process", node.name),
    }
    Ok(Exit::Done)
}

/// The configuration's text with the node's entry marked. None if the entry is not written as this program writes it.
fn marked(text: &str, name: &str) -> Option<String> {
    let (mut out, mut in_node, mut is_marked) = (String::new(), false, false);
    let wanted = format!("name = {name:?}");
    for line in text.lines() {
        if line.trim_start().starts_with('[') {
            in_node = line.trim() == "[[node]]";
        }
        let _ = writeln!(out, "{line}");
        if in_node && !is_marked && line.trim() == wanted {
            out.push_str("removed = true\n");
            is_marked = true;
        }
    }
    is_marked.then_some(out)
}

/// Serialises changes of the configuration. Locks the folder, because the file gets replaced.
fn lock(file: &Path) -> Result<File> {
    let lock = || {
        let file = fs::canonicalize(file)?;
        let folder = File::open(file.parent().unwrap_or(Path::new("/")))?;
        rustix::fs::flock(&folder, rustix::fs::FlockOperation::LockExclusive)?;
        Ok::<_, std::io::Error>(folder)
    };
    lock().or_kind_with(ErrorKind::Other, || file.display().to_string())
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).or_kind_with(ErrorKind::Config, || file.display().to_string())
}

/// Checks that a new text parses before it is written.
fn check(cluster: &Cluster, text: &str) -> Result<Cluster> {
    Cluster::parse(&cluster.file, text).map_err(|error| Failure::new(ErrorKind::InvalidInput, error))
}

/// Replaces the file atomically and durably. Preserves its permissions and any symbolic link to it.
fn replace(file: &Path, text: &str) -> Result {
    let write = || {
        let file = fs::canonicalize(file)?;
        let unfinished = file.with_extension("toml.new");
        let mut new = OpenOptions::new().write(true).create(true).truncate(true).open(&unfinished)?;
        new.write_all(text.as_bytes())?;
        new.set_permissions(fs::metadata(&file)?.permissions())?;
        new.sync_all()?;
        fs::rename(&unfinished, &file)?;
        file.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
    };
    write().or_kind_with(ErrorKind::Other, || file.display().to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::commands::init;

    fn cluster() -> (tempfile::TempDir, Cluster) {
        let folder = tempfile::tempdir().unwrap();
        let plan = init::plan_of_one_machine(&["us".into(), "eu".into()], 2).unwrap();
        let cluster = init::create(folder.path(), &plan, true).unwrap();
        (folder, cluster)
    }

    fn args(node: &str) -> AddArgs {
        let address = "127.0.0.1:19999".into();
        AddArgs { node: node.into(), region: "eu".into(), address, listen: None, data: None, json: true }
    }

    #[test]
    fn added_node_has_a_number_of_its_own_a_certificate_and_an_entry() {
        let (_folder, cluster) = cluster();
        add(&cluster, &cluster, &args("eu-3")).unwrap();
        let after = Cluster::load(&cluster.file).unwrap();
        let node = after.node("eu-3").unwrap();
        assert_eq!((node.id.0, node.region.as_str()), (5, "eu"));
        after.identity(Role::Node, "eu-3").unwrap();
        assert_eq!(add(&after, &after, &args("eu-3")).unwrap_err().kind, ErrorKind::Conflict);
        assert_eq!(add(&after, &after, &args("EU")).unwrap_err().kind, ErrorKind::InvalidInput);
        assert_eq!(
            add(&after, &after, &AddArgs { region: "mars".into(), ..args("eu-4") }).unwrap_err().kind,
            ErrorKind::Config
        );
        // Another address than that of a node that there is.
        assert_eq!(add(&after, &after, &args("eu-4")).unwrap_err().kind, ErrorKind::InvalidInput);
        assert_eq!(Cluster::load(&cluster.file).unwrap().nodes.len(), 5);
    }

    #[test]
    fn nodes_that_are_added_at_once_have_numbers_of_their_own() {
        let (_folder, cluster) = cluster();
        std::thread::scope(|scope| {
            for number in 3..9 {
                let cluster = &cluster;
                let (node, address) = (format!("eu-{number}"), format!("127.0.0.1:2000{number}"));
                scope.spawn(move || add(cluster, cluster, &AddArgs { address, ..args(&node) }).unwrap());
            }
        });
        let after = Cluster::load(&cluster.file).unwrap();
        let numbers: BTreeSet<u32> = after.nodes.iter().map(|node| node.id.0).collect();
        assert_eq!((after.nodes.len(), numbers), (10, (1..=10).collect()));
    }

    #[test]
    fn configuration_that_is_replaced_keeps_its_permissions_and_its_place() {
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
    fn removed_node_is_none_any_more_but_its_name_and_number_stay_taken() {
        let (_folder, cluster) = cluster();
        let text = marked(&read(&cluster.file).unwrap(), "eu-2").unwrap();
        replace(&cluster.file, &text).unwrap();
        let after = Cluster::load(&cluster.file).unwrap();
        assert!(after.node("eu-2").is_err() && after.node("eu-1").is_ok());
        assert_eq!(add(&after, &after, &args("eu-2")).unwrap_err().kind, ErrorKind::Conflict);
        add(&after, &after, &args("eu-3")).unwrap();
        assert_eq!(Cluster::load(&cluster.file).unwrap().node("eu-3").unwrap().id.0, 5);
        assert_eq!(marked("[[region]]\nname = \"eu-2\"\n", "eu-2"), None);
    }
}
