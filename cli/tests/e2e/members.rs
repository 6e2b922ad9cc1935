//! Members of groups come and go while mounts work: nothing acknowledged is missing, and all members have one state.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::common::cluster::machines::free_address;
use crate::common::cluster::{
    Cluster, Options, Part, REGIONS, Service, at_best, eventually, objects_with, run, succeeded,
};
use crate::common::files::{create, exists, names, text};
use crate::history::catch_up;

/// Every region's second node hosts nothing at first: a region's group has one voter, `global` one in each region. The
/// operator has removed the planner's standby learners, and so chooses the members of the regions' groups from then on.
fn cluster(wan: &str) -> Cluster {
    let cluster = Cluster::up(Options::wan(wan).separate().nodes_per_region(2).no_follow());
    for group in REGIONS {
        let standby = format!("{group}-2");
        cluster.await_role(group, &standby, "learner");
        cluster.globalfs_ok(&["group", "remove-learner", group, &standby]);
    }
    cluster
}

/// A writer makes so many at least.
const FILES_MIN: usize = 60;

/// Makes files one after the other, all the time.
struct Writer {
    stop: Arc<AtomicBool>,
    /// Locked while a file is open.
    turn: Arc<Mutex<()>>,
    thread: JoinHandle<(Vec<PathBuf>, Duration)>,
}

impl Writer {
    fn start(folder: PathBuf) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, turn) = (stop.clone(), Arc::new(Mutex::new(())));
        let own_turn = turn.clone();
        let work = move || {
            let (mut made, mut slowest) = (Vec::new(), Duration::ZERO);
            fs::create_dir_all(&folder).unwrap();
            while !stopped.load(Ordering::Relaxed) || made.len() < FILES_MIN {
                let (path, begun) = (folder.join(format!("file-{}", made.len())), Instant::now());
                own_turn
                    .lock()
                    .map(|_turn| create(&path, content(&path).as_bytes()))
                    .unwrap()
                    .unwrap();
                made.push(path);
                slowest = slowest.max(begun.elapsed());
                std::thread::sleep(Duration::from_millis(2));
            }
            (made, slowest)
        };
        Writer {
            stop,
            turn,
            thread: std::thread::spawn(work),
        }
    }

    /// What it was told to be done.
    fn end(self) -> Vec<PathBuf> {
        self.stop.store(true, Ordering::Relaxed);
        let (made, slowest) = self.thread.join().unwrap();
        eprintln!("{} files made, the slowest in {slowest:?}", made.len());
        made
    }
}

/// Everything is there, as it was written.
fn check(made: &[PathBuf]) {
    for path in made {
        assert_eq!(text(path), content(path));
    }
}

/// As [`check`], on a region's mount once that has caught up.
fn check_from(cluster: &Cluster, region: &str, made: &[PathBuf]) {
    catch_up(cluster, &cluster.mount(region));
    check(
        &made
            .iter()
            .map(|path| mount_as(cluster, region, path))
            .collect::<Vec<_>>(),
    );
}

/// The same in every mount.
fn content(path: &Path) -> String {
    format!("this is {}", path.file_name().unwrap().to_str().unwrap())
}

/// Exit code and message of a command that is refused.
fn refused(cluster: &Cluster, arguments: &[&str]) -> (i32, String) {
    let output = cluster.globalfs(arguments);
    assert!(!output.status.success(), "{arguments:?}");
    (
        output.status.code().unwrap(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

fn roles(expected: &[(&str, &str)]) -> BTreeMap<String, String> {
    expected
        .iter()
        .map(|(node, role)| ((*node).to_owned(), (*role).to_owned()))
        .collect()
}

/// Replicas that have applied the same have the same state; all of a group get there.
fn check_digests(cluster: &Cluster) {
    eventually("all members to be equal", || {
        let status = cluster.status();
        let mut states: BTreeMap<u64, Vec<(u64, String)>> = BTreeMap::new();
        let mut digests: BTreeMap<(u64, String), String> = BTreeMap::new();
        for replica in objects_with(&status, &["group", "applied_index", "digest", "digests"]) {
            let (group, applied) = (
                replica["group"].as_u64().unwrap(),
                replica["applied_index"].as_u64().unwrap(),
            );
            states
                .entry(group)
                .or_default()
                .push((applied, replica["digest"].as_str().unwrap().to_owned()));
            for (index, digest) in replica["digests"].as_object().unwrap() {
                let digest = digest.as_str().unwrap().to_owned();
                let known = digests.entry((group, index.clone())).or_insert_with(|| digest.clone());
                assert_eq!(*known, digest, "group {group} differs at {index}");
            }
        }
        states
            .values()
            .all(|states| states.windows(2).all(|pair| pair[0] == pair[1]))
            .then_some(())
    });
}

/// A group of the node's status document, if the node has a replica of it.
fn replica(cluster: &Cluster, node: &str, group: &str) -> Option<Value> {
    let status = cluster.status();
    let nodes = status["nodes"].as_array().unwrap();
    let found = nodes.iter().find(|known| known["name"] == node)?;
    found["status"]["groups"]
        .as_array()?
        .iter()
        .find(|known| known["name"] == group)
        .cloned()
}

fn mount_as(cluster: &Cluster, region: &str, path: &Path) -> PathBuf {
    cluster
        .mount(region)
        .join(path.strip_prefix(cluster.mount("us")).unwrap())
}

#[test]
fn learner_in_another_region_is_read_there_while_that_is_cut_off_and_leaves_nothing() {
    let mut cluster = cluster("geo3-fast");
    let writer = Writer::start(cluster.mount("us").join("us/work"));
    let (code, why) = refused(&cluster, &["group", "add-learner", "us", "ap-7"]);
    assert!(code == 3 && why.contains("ap-"), "{code} {why}");
    let said = cluster.globalfs_ok(&["group", "add-learner", "us", "ap-2"]);
    assert!(said.contains("ap-2 is a learner of group us"), "{said}");
    let (code, why) = refused(&cluster, &["group", "add-learner", "us", "ap-2"]);
    assert!(code == 9 && why.contains("already"), "{code} {why}");
    assert_eq!(cluster.members("us"), roles(&[("us-1", "voter"), ("ap-2", "learner")]));
    let made = writer.end();
    let newest = mount_as(&cluster, "ap", made.last().unwrap());
    eventually("the newest file in ap", || {
        (fs::read_to_string(&newest).ok()? == content(&newest)).then_some(())
    });
    // The mount learns of the learner by itself; from then on its reads need nobody far away.
    eventually("the mount in ap to follow the learner", || {
        let subscribers = replica(&cluster, "ap-2", "us")?["subscribers"].as_u64()?;
        (subscribers > 0).then_some(())
    });
    check_digests(&cluster);
    cluster.cut("ap", "*");

    let folder = cluster.mount("ap").join("us/work");
    let mut firsts = (0..7).cycle();
    at_best("reads while the region is cut off", Duration::from_secs(5), || {
        let begun = Instant::now();
        assert_eq!(names(&folder).len(), made.len());
        // Other files each time, which the mount has not cached.
        for path in made
            .iter()
            .skip(firsts.next().unwrap())
            .step_by((made.len() / 10).max(7))
        {
            assert_eq!(text(&mount_as(&cluster, "ap", path)), content(path));
        }
        begun.elapsed()
    });
    cluster.heal();
    cluster.stop();
    cluster.start();
    assert_eq!(cluster.members("us"), roles(&[("us-1", "voter"), ("ap-2", "learner")]));
    create(&cluster.mount("us").join("us/after"), b"after").unwrap();
    eventually("the learner to follow again", || {
        exists(&cluster.mount("ap").join("us/after")).then_some(())
    });
    check_digests(&cluster);
    let (code, why) = refused(&cluster, &["group", "remove-voter", "us", "ap-2"]);
    assert!(code == 9 && why.contains("remove-learner"), "{code} {why}");
    cluster.globalfs_ok(&["group", "remove-learner", "us", "ap-2"]);
    assert_eq!(cluster.members("us"), roles(&[("us-1", "voter")]));
    assert_eq!(replica(&cluster, "ap-2", "us"), None);
    check_from(&cluster, "ap", &made);
}

#[test]
fn region_follows_the_groups_that_it_lacks_once() {
    let cluster = cluster("lan3");
    let follow = |groups: &[&str]| {
        let said = cluster.globalfs_ok(&[&["region", "follow", "--json", "ap"], groups].concat());
        let said: Value = serde_json::from_str(&said).unwrap();
        let added = said["groups"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|group| group["added"] == true);
        added
            .map(|group| group["group"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    let (code, why) = refused(&cluster, &["region", "follow", "ap", "us", "mars"]);
    assert!(code == 3 && why.contains("mars"), "{code} {why}");
    assert_eq!(follow(&["us"]), ["us"]);
    assert_eq!(
        cluster.members("us"),
        roles(&[("us-1", "voter"), ("ap-2", "learner")]),
        "on the idle node"
    );
    assert_eq!(follow(&[]), ["eu"]);
    assert!(follow(&[]).is_empty());
    check_digests(&cluster);
}

/// The groups of which each region has a learner.
fn followed(cluster: &Cluster) -> [Vec<&'static str>; 3] {
    let all = ["global", "us", "eu", "ap"].map(|group| (group, cluster.members(group)));
    ["us", "eu", "ap"].map(|region| {
        let is_learner = |(node, role): &(&String, &String)| node.starts_with(region) && *role == "learner";
        all.iter()
            .flat_map(|(group, members)| members.iter().filter(is_learner).map(|_| *group))
            .collect()
    })
}

/// The node of a region that is a member of a group.
fn member_in(cluster: &Cluster, region: &str, group: &str) -> String {
    let mut nodes = cluster.members(group).into_keys();
    nodes.find(|node| node.starts_with(region)).unwrap()
}

#[test]
fn regions_of_a_new_cluster_follow_every_group_while_nodes_come_and_go() {
    let cluster = Cluster::up(Options::wan("geo3-fast").separate().nodes_per_region(2));
    // A region's learner of its own group is the sole voter's standby.
    assert_eq!(followed(&cluster), [REGIONS; 3]);
    let in_ap = member_in(&cluster, "ap", "us");
    let explained: Value = serde_json::from_str(&cluster.globalfs_ok(&["explain", "/us", "--json"])).unwrap();
    assert_eq!(explained["followed_in"], serde_json::json!(["eu", "ap"]));

    // What the mount in ap has never seen is read there without any other region.
    create(&cluster.path("us", "us/file"), b"nearby").unwrap();
    cluster.sync("us", "ap");
    let written = replica(&cluster, "us-1", "us").unwrap()["applied_index"]
        .as_u64()
        .unwrap();
    eventually("the mount in ap to use the learner", || {
        exists(&cluster.path("ap", "us/absent"));
        let learner = replica(&cluster, &in_ap, "us")?;
        let has_all = learner["applied_index"].as_u64()? >= written;
        (has_all && learner["subscribers"].as_u64()? > 0).then_some(())
    });
    cluster.cut("ap", "*");
    assert_eq!(text(&cluster.path("ap", "us/file")), "nearby");
    cluster.heal();

    // A missing learner is shown and added again, unless the file says otherwise.
    let of_ap = || cluster.status()["regions"][2].clone();
    cluster.globalfs_ok(&["group", "remove-learner", "us", &in_ap]);
    assert_eq!(
        of_ap(),
        serde_json::json!({ "name": "ap", "follow": true, "mirror": false, "missing": ["us"] })
    );
    let file = cluster.data().join("cluster.toml");
    let silent_on_following = text(&file);
    let set_follow = |value: bool| {
        let heading = format!("[[region]]\nfollow = {value}\n");
        fs::write(&file, silent_on_following.replace("[[region]]\n", &heading)).unwrap();
    };
    set_follow(false);
    cluster.globalfs_ok(&["place", "apply"]);
    assert_eq!(
        of_ap(),
        serde_json::json!({ "name": "ap", "follow": false, "mirror": false, "missing": [] })
    );
    assert_eq!(followed(&cluster)[2], ["eu", "ap"]);
    set_follow(true);
    let said = cluster.globalfs_ok(&["place", "apply"]);
    let in_ap = member_in(&cluster, "ap", "us");
    assert!(said.contains(&format!("{in_ap} is a learner of group us")), "{said}");

    // Learners stay in their region.
    cluster.globalfs_ok(&["node", "drain", "us-2"]);
    cluster.kill_for_good(&["eu-2"]);
    let (code, why) = refused(&cluster, &["node", "remove", "eu-2"]);
    assert!(code == 4 && why.contains("--lost"), "{code} {why}");
    assert_eq!(
        cluster.members("eu")["eu-2"],
        "learner",
        "a refused command changes nothing"
    );
    cluster.globalfs_ok(&["node", "remove", "eu-2", "--lost"]);
    assert_eq!(followed(&cluster), [&["eu", "ap"][..], &["us", "ap"], &REGIONS]);
    assert_eq!(
        cluster.members("ap"),
        roles(&[
            ("ap-1", "voter"),
            ("ap-2", "learner"),
            ("us-1", "learner"),
            ("eu-1", "learner")
        ])
    );

    // A region that is down does not keep the others from following a new group.
    cluster.kill_for_good(&["ap-1", "ap-2"]);
    let created = cluster.globalfs(&["group", "create", "new", "--on", "us-1"]);
    succeeded(&["group", "create"], &created);
    assert!(String::from_utf8_lossy(&created.stderr).contains("region ap has no learner of group new"));
    assert_eq!(cluster.members("new"), roles(&[("us-1", "voter"), ("eu-1", "learner")]));
}

#[test]
fn voters_are_replaced_by_fresh_nodes_while_mounts_write_and_everything_restarts() {
    let mut cluster = cluster("lan3");
    cluster.create_dir_in_parents_group(&cluster.path("us", "root"));
    let writers = [
        Writer::start(cluster.mount("us").join("us/work")),
        Writer::start(cluster.mount("us").join("root")),
    ];
    cluster.globalfs_ok(&["group", "replace", "us", "us-1", "us-2"]);
    assert_eq!(cluster.members("us"), roles(&[("us-2", "voter")]));
    for (old, new) in [("us-1", "us-2"), ("eu-1", "eu-2"), ("ap-1", "ap-2")] {
        cluster.globalfs_ok(&["group", "replace", "global", old, new]);
    }
    assert_eq!(
        cluster.members("global"),
        roles(&[("us-2", "voter"), ("eu-2", "voter"), ("ap-2", "voter")])
    );
    let made: Vec<PathBuf> = writers.into_iter().flat_map(Writer::end).collect();
    check(&made);
    check_digests(&cluster);
    assert!(replica(&cluster, "us-1", "us").is_none() && replica(&cluster, "eu-1", "global").is_none());
    // By now the configuration names nobody who is still there.
    cluster.kill_all();
    cluster.start();
    check(&made);
    check_from(&cluster, "eu", &made);
    create(&cluster.mount("eu").join("us/after"), b"after").unwrap();
    fs::rename(
        cluster.mount("eu").join("us/after"),
        cluster.mount("eu").join("eu/after"),
    )
    .unwrap();
    assert_eq!(
        cluster.members("global"),
        roles(&[("us-2", "voter"), ("eu-2", "voter"), ("ap-2", "voter")])
    );
    check_digests(&cluster);
}

#[test]
fn voter_is_removed_while_another_is_down_only_if_a_quorum_is_left() {
    let cluster = cluster("lan3");
    let writer = Writer::start(cluster.mount("us").join("eu/work"));
    cluster.globalfs_ok(&["group", "add-voter", "eu", "eu-2"]);
    let added = cluster.globalfs_ok(&["group", "add-learner", "eu", "us-2", "--json"]);
    let added: Value = serde_json::from_str(&added).unwrap();
    assert!(
        added["schema"] == 1 && added["members"].as_array().unwrap().len() == 3,
        "{added}"
    );
    cluster.globalfs_ok(&["group", "promote", "eu", "us-2"]);
    assert_eq!(
        cluster.members("eu"),
        roles(&[("eu-1", "voter"), ("eu-2", "voter"), ("us-2", "voter")])
    );
    let (code, why) = refused(&cluster, &["group", "recover", "eu", "--from", "eu-1", "--yes"]);
    assert!(code == 9 && why.contains("needs no recovery"), "{code} {why}");
    cluster.kill_for_good(&["eu-2"]);
    // Long enough for the primary to miss it.
    std::thread::sleep(Duration::from_secs(3));
    let (code, why) = refused(&cluster, &["group", "remove-voter", "eu", "us-2"]);
    assert!(code == 4 && why.contains("would stall"), "{code} {why}");
    cluster.globalfs_ok(&["group", "remove-voter", "eu", "eu-2"]);
    assert_eq!(cluster.members("eu"), roles(&[("eu-1", "voter"), ("us-2", "voter")]));
    cluster.release_supervisor();
    eventually("eu-2 to be back", || replica(&cluster, "eu-2", "eu").map(drop));
    // It comes back as nobody; the same command again deletes what it has.
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(cluster.members("eu"), roles(&[("eu-1", "voter"), ("us-2", "voter")]));
    cluster.globalfs_ok(&["group", "remove-voter", "eu", "eu-2"]);
    assert_eq!(replica(&cluster, "eu-2", "eu"), None);
    let made = writer.end();
    check(&made);
    check_from(&cluster, "eu", &made);
    check_digests(&cluster);
}

#[test]
fn group_whose_region_is_lost_goes_on_from_its_learner_when_an_operator_says_so() {
    let cluster = cluster("lan3");
    let writer = Writer::start(cluster.mount("us").join("us/work"));
    cluster.globalfs_ok(&["group", "add-learner", "us", "eu-2"]);
    let made = writer.end();
    let in_eu: Vec<PathBuf> = made.iter().map(|path| mount_as(&cluster, "eu", path)).collect();
    check_from(&cluster, "eu", &made);
    // Whatever the learner lacks is lost with the region.
    check_digests(&cluster);
    cluster.kill_for_good(&["us-1", "us-2"]);
    fs::remove_dir_all(cluster.node_data("us-1")).unwrap();
    let (code, why) = refused(&cluster, &["group", "recover", "us", "--from", "eu-2"]);
    assert!(
        code == 2 && why.contains("What may be lost") && why.contains("--yes"),
        "{code} {why}"
    );
    let (code, why) = refused(&cluster, &["group", "recover", "us", "--from", "eu-1", "--yes"]);
    assert!(code == 9 && why.contains("no replica"), "{code} {why}");
    let (code, why) = refused(
        &cluster,
        &["group", "recover", "us", "--from", "eu-2", "--keep", "ap-2", "--yes"],
    );
    assert!(code == 9 && why.contains("ap-2 is not a member"), "{code} {why}");
    cluster.globalfs_ok(&["group", "recover", "us", "--from", "eu-2", "--yes"]);
    assert_eq!(cluster.members("us"), roles(&[("eu-2", "voter")]));
    check(&in_eu);
    let folder = cluster.mount("eu").join("us/work");
    eventually("the group to take updates again", || {
        create(&folder.join("after"), b"x").ok()
    });
    // The region is built anew, and takes part again.
    cluster.globalfs_ok(&["group", "add-voter", "us", "ap-2"]);
    assert_eq!(cluster.members("us"), roles(&[("eu-2", "voter"), ("ap-2", "voter")]));
    create(&folder.join("with two"), b"x").unwrap();
    check_digests(&cluster);
}

/// Alters the first batch of a node's log; others follow.
fn damage_log(cluster: &Cluster, node: &str) {
    let log = cluster.node_data(node).join("log");
    let segments = fs::read_dir(log).unwrap().map(|entry| entry.unwrap().path());
    let segment = segments.min().unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[512 + 40] ^= 1;
    fs::write(&segment, bytes).unwrap();
}

/// A voter of the group on another disk than that of the founding, as the group's members know it.
fn is_voter_anew(cluster: &Cluster, node: &str, group: &str) -> Option<()> {
    let replica = replica(cluster, node, group)?;
    let is_it = |member: &&Value| member["incarnation"] == replica["incarnation"] && member["role"] == "voter";
    let log = text(&cluster.log(node));
    let is_known = replica["members"].as_array()?.iter().any(|member| is_it(&member));
    (is_known && log.contains("is being rebuilt as on a new disk")).then_some(())
}

#[test]
fn damaged_nodes_are_what_their_groups_say_and_not_what_the_configuration_says() {
    let mut cluster = cluster("lan3");
    cluster.create_dir_in_parents_group(&cluster.path("us", "root"));
    let writers = [
        Writer::start(cluster.mount("us").join("us/work")),
        Writer::start(cluster.mount("us").join("root")),
    ];
    cluster.globalfs_ok(&["group", "replace", "us", "us-1", "us-2"]);
    for node in ["eu-2", "ap-2"] {
        cluster.globalfs_ok(&["group", "add-voter", "us", node]);
    }
    let made: Vec<PathBuf> = writers.into_iter().flat_map(Writer::end).collect();
    cluster.stop();
    // By the configuration `us` is lost without us-1, and eu-2 is in no group.
    damage_log(&cluster, "us-1");
    damage_log(&cluster, "eu-2");
    cluster.start();
    for (node, group) in [("us-1", "global"), ("eu-2", "us")] {
        eventually("the damaged node to vote again", || {
            is_voter_anew(&cluster, node, group)
        });
    }
    assert_eq!(
        cluster.members("us"),
        roles(&[("us-2", "voter"), ("eu-2", "voter"), ("ap-2", "voter")])
    );
    eventually("us-1 to end what only the configuration gives it", || {
        replica(&cluster, "us-1", "us").is_none().then_some(())
    });
    check(&made);
    check_digests(&cluster);
    cluster.globalfs_ok(&["group", "replace", "eu", "eu-1", "ap-2"]);
    cluster.stop();
    damage_log(&cluster, "ap-2");
    let ended = cluster.machine("ap-2", &[]).globalfs(&["node", "--name", "ap-2"]);
    let why = String::from_utf8_lossy(&ended.stderr);
    assert!(
        ended.status.code() == Some(5) && why.contains("this node is the only voter of group eu"),
        "{ended:?}"
    );
    assert!(cluster.node_data("ap-2").join("stamp").exists() && cluster.node_data("ap-2").join("log").exists());
}

fn start_node(cluster: &Cluster, name: &str) -> Service {
    Service::start(cluster, name, &["node", "--name", name, "--initialise"])
}

/// The node's disk is replaced by an empty one.
fn start_on_new_disk(cluster: &Cluster, name: &str) -> Service {
    cluster.kill_for_good(&[name]);
    fs::remove_dir_all(cluster.node_data(name)).unwrap();
    start_node(cluster, name)
}

#[test]
fn node_on_a_new_disk_gets_back_what_operators_had_given_it_and_nothing_else() {
    let cluster = cluster("lan3");
    let writer = Writer::start(cluster.mount("us").join("us/work"));
    cluster.globalfs_ok(&["group", "add-learner", "us", "eu-2"]);
    for node in ["eu-2", "us-2"] {
        cluster.globalfs_ok(&["group", "add-voter", "eu", node]);
    }
    cluster.globalfs_ok(&["group", "create", "late", "--on", "us-2"]);
    cluster.globalfs_ok(&["group", "add-learner", "late", "eu-2"]);
    let before = ["us", "eu", "late"].map(|group| replica(&cluster, "eu-2", group).unwrap()["incarnation"].clone());
    let second = start_on_new_disk(&cluster, "eu-2");
    for (group, role, before) in [
        ("us", "learner", &before[0]),
        ("eu", "voter", &before[1]),
        ("late", "learner", &before[2]),
    ] {
        eventually("the new disk to be what the old one was", || {
            let replica = replica(&cluster, "eu-2", group)?;
            let is_it = |member: &Value| member["incarnation"] == replica["incarnation"] && member["role"] == role;
            (replica["incarnation"] != *before && replica["members"].as_array()?.iter().any(is_it)).then_some(())
        });
    }
    cluster.globalfs_ok(&["group", "remove-voter", "eu", "eu-1"]);
    let first = start_on_new_disk(&cluster, "eu-1");
    eventually("eu-1 to vote in what it is a member of, and in that alone", || {
        let status = cluster.status();
        let groups =
            status["nodes"].as_array()?.iter().find(|node| node["name"] == "eu-1")?["status"]["groups"].clone();
        let [replica] = groups.as_array()?.as_slice() else {
            return None;
        };
        let is_it = |member: &Value| member["incarnation"] == replica["incarnation"] && member["role"] == "voter";
        (replica["name"] == "global" && replica["members"].as_array()?.iter().any(is_it)).then_some(())
    });
    for node in ["eu-1", "eu-2"] {
        let is_on_its_way = cluster.node_data(node).join("anew");
        eventually("all groups to have spoken", || (!is_on_its_way.exists()).then_some(()));
    }
    let made = writer.end();
    drop((first, second));
    cluster.release_supervisor();
    for node in ["eu-1", "eu-2"] {
        eventually("it to be back", || {
            replica(&cluster, node, "global").or(replica(&cluster, node, "us"))
        });
    }
    assert_eq!(cluster.members("us"), roles(&[("us-1", "voter"), ("eu-2", "learner")]));
    assert_eq!(cluster.members("eu"), roles(&[("eu-2", "voter"), ("us-2", "voter")]));
    check_from(&cluster, "eu", &made);
    check_digests(&cluster);
}

#[test]
fn node_is_added_to_a_running_cluster_drained_and_removed() {
    let cluster = cluster("lan3");
    let address = free_address();
    cluster.globalfs_ok(&["node", "add", "eu-3", "--region", "eu", "--address", &address]);
    let (code, why) = refused(
        &cluster,
        &["node", "add", "eu-3", "--region", "eu", "--address", "127.0.0.1:1"],
    );
    assert!(code == 9 && why.contains("already"), "{code} {why}");
    let node = start_node(&cluster, "eu-3");
    let writer = Writer::start(cluster.mount("us").join("eu/work"));
    cluster.globalfs_ok(&["group", "replace", "eu", "eu-1", "eu-3"]);
    assert_eq!(cluster.members("eu"), roles(&[("eu-3", "voter")]));
    cluster.globalfs_ok(&["group", "add-learner", "us", "eu-3"]);
    let (code, why) = refused(&cluster, &["node", "remove", "eu-3"]);
    assert!(code == 9 && why.contains("drain it first"), "{code} {why}");
    cluster.globalfs_ok(&["node", "drain", "eu-3", "--to", "eu-2"]);
    assert_eq!(cluster.members("eu"), roles(&[("eu-2", "voter")]));
    assert_eq!(cluster.members("us"), roles(&[("us-1", "voter")]));
    // The one that is to take the place votes already: an earlier command was interrupted.
    cluster.globalfs_ok(&["group", "add-voter", "eu", "eu-1"]);
    cluster.globalfs_ok(&["node", "drain", "eu-2", "--to", "eu-1"]);
    assert_eq!(cluster.members("eu"), roles(&[("eu-1", "voter")]));
    cluster.globalfs_ok(&["node", "remove", "eu-3"]);
    drop(node);
    cluster.globalfs_ok(&["group", "add-voter", "eu", "eu-2"]);
    cluster.globalfs_ok(&["node", "drain", "eu-1"]);
    assert_eq!(cluster.members("eu"), roles(&[("eu-2", "voter")]));
    let made = writer.end();
    check_from(&cluster, "eu", &made);
    let (code, why) = refused(&cluster, &["group", "add-learner", "eu", "eu-3"]);
    assert!(code == 3 && why.contains("no node"), "{code} {why}");
    check_digests(&cluster);
}

#[test]
fn voter_is_replaced_in_a_group_that_cannot_have_more() {
    let cluster = Cluster::up(Options::default().separate().nodes_per_region(3).no_follow());
    let writer = Writer::start(cluster.path("us", "us/full"));
    for node in ["eu-1", "eu-2", "ap-1", "ap-2"] {
        cluster.globalfs_ok(&["group", "add-voter", "us", node]);
    }
    let voters = |nodes: [&str; 7]| roles(&nodes.map(|node| (node, "voter")));
    assert_eq!(
        cluster.members("us"),
        voters(["us-1", "us-2", "us-3", "eu-1", "eu-2", "ap-1", "ap-2"])
    );
    let (code, said) = refused(&cluster, &["group", "add-voter", "us", "ap-3"]);
    assert_eq!(code, 9, "{said}");
    let (code, said) = refused(&cluster, &["group", "replace", "us", "ap-2", "ap-3", "--no-wait"]);
    assert!(code == 9 && said.contains("nothing was changed"), "{code}: {said}");
    cluster.globalfs_ok(&["group", "replace", "us", "ap-2", "ap-3"]);
    assert_eq!(
        cluster.members("us"),
        voters(["us-1", "us-2", "us-3", "eu-1", "eu-2", "ap-1", "ap-3"])
    );
    // Half done: the old one has gone, the new one only follows.
    cluster.globalfs_ok(&["group", "remove-voter", "us", "eu-2"]);
    cluster.globalfs_ok(&["group", "add-learner", "us", "ap-2"]);
    cluster.globalfs_ok(&["group", "replace", "us", "eu-2", "ap-2"]);
    assert_eq!(
        cluster.members("us"),
        voters(["us-1", "us-2", "us-3", "eu-1", "ap-1", "ap-2", "ap-3"])
    );
    check(&writer.end());
    check_digests(&cluster);
}

#[test]
fn region_is_added_while_the_mounts_of_the_others_go_on() {
    let cluster = Cluster::up(Options::wan("lan3"));
    let writers = ["us", "eu", "ap"].map(|region| Writer::start(cluster.mount(region).join(region).join("work")));
    let file = cluster.data().join("cluster.toml");
    let added = "\n[[region]]\nname = \"sa\"\nbucket = { url = \"buckets/sa\", create = true }\n\
                 \n[[group]]\nname = \"sa\"\nvoters = [\"us-1\"]\n\n[[placement]]\npath = \"/sa\"\ngroup = \"sa\"\n";
    // An emulated network has only the regions that it began with.
    let real = text(&file).replace("[wan]\nfile = \"net.wan\"\n", "");
    fs::write(&file, real + added).unwrap();
    let address = free_address();
    cluster.globalfs_ok(&["node", "add", "sa-1", "--region", "sa", "--address", &address]);
    let _node = start_node(&cluster, "sa-1");
    // The group begins there. Nobody else starts anew.
    cluster.kill(&cluster.process(&Part::Node("us-1".into())));
    eventually("the new group", || replica(&cluster, "us-1", "sa"));
    cluster.globalfs_ok(&["place", "apply"]);
    cluster.globalfs_ok(&["group", "replace", "sa", "us-1", "sa-1"]);
    let new = cluster.second_mount("sa", &["-o", "identity=us"]).join("sa");
    let long: Vec<u8> = (0..6_000_000_u32).map(|at| (at / 7) as u8).collect();
    create(&new.join("long"), &long).unwrap();
    for region in ["us", "eu", "ap"] {
        let folder = cluster.mount(region).join("sa");
        eventually("the new region's file", || exists(&folder.join("long")).then_some(()));
        assert!(fs::read(folder.join("long")).unwrap() == long, "{region} reads it");
        create(&folder.join(region), region.as_bytes()).unwrap();
        fs::rename(folder.join(region), cluster.mount(region).join(region).join("moved")).unwrap();
    }
    let made: Vec<PathBuf> = writers.into_iter().flat_map(Writer::end).collect();
    check(&made);
    for region in ["us", "eu", "ap"] {
        let moved = new.with_file_name(region).join("moved");
        eventually("what came from the new region", || exists(&moved).then_some(()));
        assert_eq!(text(&moved), region);
    }
    eventually("nothing else to be left there", || {
        (names(&new) == ["long"]).then_some(())
    });
    check_digests(&cluster);
}

#[test]
fn cluster_grows_and_shrinks_by_commands_while_everybody_works() {
    let cluster = Cluster::up(Options::wan("none").separate());
    let writers = ["us", "eu", "ap"].map(|region| Writer::start(cluster.mount(region).join(region).join("work")));
    cluster.globalfs_ok(&[
        "region",
        "add",
        "sa",
        "--bucket",
        cluster.bucket("sa").to_str().unwrap(),
        "--follow",
    ]);
    cluster.globalfs_ok(&["identity", "issue", "sa"]);
    let address = free_address();
    cluster.globalfs_ok(&["node", "add", "sa-1", "--region", "sa", "--address", &address]);
    let node = start_node(&cluster, "sa-1");
    cluster.globalfs_ok(&["group", "create", "sa", "--on", "sa-1,us-1"]);
    // Among four regions, the planner gives a group only the third region that it needs.
    cluster.await_role("sa", "eu-1", "learner");
    let of_sa = roles(&[("sa-1", "voter"), ("us-1", "voter"), ("eu-1", "learner")]);
    assert_eq!(cluster.members("sa"), of_sa);
    cluster.globalfs_ok(&["region", "follow", "ap", "sa"]);
    let of_sa = cluster.members("sa");
    assert_eq!(of_sa["ap-1"], "learner");
    for group in ["global", "us", "eu", "ap"] {
        assert_eq!(
            cluster.members(group)["sa-1"],
            "learner",
            "the new region follows {group}"
        );
    }
    let (code, why) = refused(&cluster, &["group", "create", "sa", "--on", "eu-1"]);
    assert!(code == 9 && why.contains("already"), "{code} {why}");
    fs::create_dir(cluster.path("us", "sa")).unwrap();
    cluster.globalfs_ok(&["place", "set", "/sa", "--group", "sa"]);
    let new = cluster.second_mount("sa", &[]).join("sa");
    let long: Vec<u8> = (0..6_000_000_u32).map(|at| (at / 7) as u8).collect();
    create(&new.join("long"), &long).unwrap();
    for region in ["us", "eu", "ap"] {
        let seen = cluster.path(region, "sa/long");
        eventually("the new region's file", || exists(&seen).then_some(()));
        assert!(fs::read(seen).unwrap() == long, "{region} reads it");
    }
    // Nodes that start anew know of the group, though their file does not.
    assert!(!text(&cluster.machine("us-1", &[]).config()).contains("name = \"sa\""));
    // The new process would inherit the writer's open file, and closing that waits for the node that it is to become.
    let paused = writers[0].turn.lock().unwrap();
    cluster.kill_for_good(&["us-1"]);
    cluster.start_node("us-1");
    drop(paused);
    eventually("us-1 to vote again", || replica(&cluster, "us-1", "sa"));

    let (code, why) = refused(&cluster, &["group", "delete", "sa"]);
    assert!(code == 9 && why.contains("/sa is placed on group sa"), "{code} {why}");
    cluster.globalfs_ok(&["place", "set", "/sa", "--group", "eu"]);
    // The group and the region can go only when the window has nothing of theirs.
    cluster.switch_history_off();
    // Killed at one moment after another: the group is what it was once it is created again, until it is gone.
    let mut patience = Duration::from_millis(250);
    while run(cluster.command(&["group", "delete", "sa"]), patience)
        .status
        .code()
        .is_none()
    {
        let again = cluster.globalfs(&["group", "create", "sa", "--on", "sa-1,us-1"]);
        if again.status.code() == Some(9) {
            break;
        }
        succeeded(&["group", "create"], &again);
        assert_eq!(cluster.members("sa"), of_sa);
        patience += (patience / 2).max(Duration::from_millis(250));
    }
    eventually("the group to be gone", || {
        of_sa
            .keys()
            .all(|node| replica(&cluster, node, "sa").is_none())
            .then_some(())
    });
    let (code, why) = refused(&cluster, &["region", "remove", "sa"]);
    assert!(code == 9 && why.contains("sa-1"), "{code} {why}");
    cluster.globalfs_ok(&["node", "remove", "sa-1"]);
    assert!(
        !cluster.members("us").contains_key("sa-1"),
        "its learners have gone with it"
    );
    drop(node);
    let refusal = cluster.globalfs(&["region", "remove", "sa"]);
    assert_eq!(
        (refusal.status.code(), String::from_utf8_lossy(&refusal.stdout).trim()),
        (Some(9), "/sa/long")
    );
    let (old, copy) = (cluster.path("eu", "sa/long"), cluster.path("eu", "sa/copy"));
    create(&copy, &fs::read(&old).unwrap()).unwrap();
    fs::rename(&copy, &old).unwrap();
    // Killed while the region's mounts end. Given again, the command goes on.
    let mut removing = cluster.command(&["region", "remove", "sa"]).spawn().unwrap();
    let is_being_removed = || cluster.globalfs_ok(&["region", "list"]).contains("sa (being removed)");
    eventually("the removal to begin", || {
        // It is refused until the mount has released the file that was just replaced.
        if let Some(status) = removing.try_wait().unwrap() {
            assert_eq!(status.code(), Some(9));
            removing = cluster.command(&["region", "remove", "sa"]).spawn().unwrap();
        }
        is_being_removed().then_some(())
    });
    removing.kill().unwrap();
    assert_eq!(removing.wait().unwrap().code(), None, "it was to be waiting still");
    assert!(is_being_removed());
    cluster.globalfs_ok(&["region", "remove", "sa"]);
    assert!(!exists(&new), "its mounts have ended");
    fs::remove_dir_all(cluster.bucket("sa")).unwrap();
    for region in ["us", "eu", "ap"] {
        assert!(
            fs::read(cluster.path(region, "sa/long")).unwrap() == long,
            "{region} still reads it"
        );
    }
    check(&writers.into_iter().flat_map(Writer::end).collect::<Vec<_>>());
    check_digests(&cluster);
    assert_eq!(cluster.globalfs(&["status"]).status.code(), Some(0));
}
