#![allow(clippy::unwrap_used)]
use multicast::Founded;
use multicast::ids::{GroupId, Incarnation, Level};

use super::*;
use crate::config::roster::Admission;
use crate::config::template::Plan;
use crate::config::{Cluster, Volume};
use crate::config::{Limits, template};

fn file(regions: &[&str]) -> Cluster {
    let address = |at: usize| vec![format!("127.0.0.1:{}", 4400 + at)];
    let plan = Plan {
        cluster: "demo".into(),
        regions: regions
            .iter()
            .enumerate()
            .map(|(at, region)| ((*region).to_owned(), address(at)))
            .collect(),
        buckets: Vec::new(),
        follow: Follow::All,
        wan_file: None,
        limits: Limits::default(),
        volume: Volume::default(),
    };
    Cluster::parse(Path::new("/c/cluster.toml"), &template::render(&plan)).unwrap()
}

#[test]
fn first_topology_after_an_upgrade_keeps_the_level_at_which_global_was_founded() {
    let mut old = file(&["us"]);
    old.volume.level = Level(4);
    let first = Topology::default().with_file(&old, Level::NEWEST).unwrap();
    assert_eq!(first.groups[0].level, 4);
}

#[test]
fn revocations_of_a_dropped_history_spare_the_servers_that_have_continued() {
    let machine = |name: &str, kind| crate::config::roster::Machine {
        name: name.into(),
        kind,
        token: None,
        region: None,
        absence_max_s: None,
    };
    let server_key = net::PrivateKey::generate().unwrap().public().id().to_string();
    let client_key = net::PrivateKey::generate().unwrap().public().id().to_string();
    let machines = [
        (server_key.clone(), machine("eu-1", Kind::Server)),
        (client_key.clone(), machine("laptop", Kind::Client)),
    ];
    let mut present = Topology {
        roster: Some(Roster {
            machines: machines.into(),
            ..Roster::default()
        }),
        ..Topology::default()
    };
    let dropped = Topology {
        revoked: [server_key, client_key.clone()].into(),
        ..Topology::default()
    };

    assert!(present.adopt_revocations(&dropped));
    assert_eq!(present.revoked, [client_key].into());
}

fn first(file: &Cluster) -> Topology {
    Topology {
        version: 1,
        ..Topology::default().with_file(file, Level(2)).unwrap()
    }
}

fn names<'a>(names: impl Iterator<Item = &'a String>) -> String {
    names.cloned().collect::<Vec<_>>().join(" ")
}

#[test]
fn only_nodes_that_could_lead_a_cluster_without_tokens_may_plan() {
    let file = file(&["us", "eu", "ap"]);
    let planning = |topology: &Topology| names(file.clone().with_topology(topology).planning_nodes().iter());
    let mut topology = first(&file);
    assert_eq!(planning(&topology), "", "an upgrade gives no node new rights");

    topology.roster = Some(Roster {
        admission: Admission::ByHand,
        ..Roster::default()
    });
    assert_eq!(planning(&topology), "ap-1 eu-1 us-1");

    topology.regions[1].access = Access::Read;
    topology.regions[2].lost = Some(Lost::default());
    assert_eq!(planning(&topology), "us-1");

    topology.roster = Some(Roster::default());
    assert_eq!(
        planning(&topology),
        "",
        "servers that have joined use the admin's certificate"
    );
}

#[test]
fn group_that_is_added_to_the_file_keeps_its_voters() {
    let mut topology = first(&file(&["us"]));
    topology.roster = Some(Roster::default());
    let next = topology.with_file(&file(&["us", "eu"]), Level::NEWEST).unwrap();
    assert_eq!(names(next.roster.unwrap().pinned.iter()), "eu");
}

#[test]
fn first_topology_is_what_the_file_says() {
    let file = file(&["us", "eu"]);
    let topology = first(&file);
    assert_eq!(
        topology.regions[1].bucket.url, "buckets/eu",
        "it is elsewhere on other machines"
    );
    assert!(
        file.regions[1].bucket.create && !topology.regions[1].bucket.create,
        "others may lack its disk"
    );
    assert_eq!(
        topology.with_file(&file, Level(2)),
        Ok(topology.clone()),
        "nothing is new"
    );
    let mut joined = file.clone().with_topology(&topology);
    for region in &mut joined.regions {
        assert_eq!(region.access.take(), Some(Access::Write));
    }
    assert_eq!(
        format!("{:?}", (&joined.nodes, &joined.regions, &joined.placements)),
        format!("{:?}", (&file.nodes, &file.regions, &file.placements))
    );
    assert_eq!(names(joined.groups.iter().map(|group| &group.name)), "global us eu");
    assert!(
        file.clone().with_topology(&Topology::default()).groups[0]
            .founded
            .is_none(),
        "there is none yet"
    );
}

#[test]
fn member_with_an_old_file_knows_what_was_added_and_removed() {
    let (old, new) = (file(&["us", "eu"]), file(&["us", "ap", "eu"]));
    let problem = first(&old).with_file(&new, Level(2)).unwrap_err();
    assert!(
        problem.contains("\"ap-1\" has the number 2, which belongs to eu-1"),
        "{problem}"
    );
    let mut grown = first(&old);
    let bucket = BucketConfig::new("buckets/ap");
    grown.regions.push(RegionEntry {
        name: "ap".into(),
        bucket,
        closing: true,
        ..grown.regions[0].clone()
    });
    grown.groups.push(GroupEntry {
        name: "ap".into(),
        voters: vec!["us-1".into()],
        disk: Some("2f".into()),
        level: 2,
        ..GroupEntry::default()
    });
    grown.regions[1].removed = true;
    grown.groups[2].removed = true;
    grown.nodes[1].removed = true;
    let joined = old.with_topology(&grown);
    assert_eq!(names(joined.regions.iter().map(|region| &region.name)), "us ap");
    assert_eq!(
        (joined.regions[1].number, joined.regions[1].bucket.url.as_str()),
        (2, "/c/buckets/ap")
    );
    assert_eq!(joined.numbered_region(1).unwrap().name, "eu");
    let ending = [0, 1, 2].map(|number| joined.numbered_region(number).unwrap().is_closing);
    assert_eq!(
        ending,
        [false, true, true],
        "mounts of regions that go, or are gone, end"
    );
    assert_eq!(
        (joined.group("ap").unwrap().id, joined.deleted_groups),
        (GroupId(3), vec![GroupId(2)])
    );
    assert_eq!(
        joined.groups[2].founded,
        Some(Founded {
            disk: Some(Incarnation(0x2f)),
            level: Level(2)
        })
    );
    assert_eq!(names(joined.nodes.iter().map(|node| &node.name)), "us-1");
    assert_eq!(
        joined.placements.len(),
        1,
        "what was placed on a group that is gone is not placed again"
    );
}

#[test]
fn auto_follows_everything_in_three_regions_in_mirrors_and_without_a_planner() {
    let following = |names: &[&str], roster| {
        let mut file = file(names);
        file.regions
            .iter_mut()
            .for_each(|region| region.follow = Some(Follow::Auto));
        file.regions[0].access = Some(Access::Read);
        let topology = Topology { roster, ..first(&file) };
        file.with_topology(&topology)
            .regions
            .iter()
            .filter(|region| region.follows())
            .count()
    };
    assert_eq!(following(&["us", "eu", "ap"], Some(Roster::default())), 3);
    assert_eq!(following(&["us", "eu", "ap", "sa"], Some(Roster::default())), 1);
    assert_eq!(following(&["us", "eu", "ap", "sa"], None), 4);
}

#[test]
fn follow_comes_from_file_then_topology_then_is_off() {
    let with = |follow: Option<bool>| {
        let mut file = file(&["us"]);
        file.regions[0].follow = follow.map(Follow::from);
        file
    };
    let follows = |file: Cluster, topology: &Topology| file.with_topology(topology).regions[0].follows();
    let (on, off) = (first(&with(Some(true))), first(&with(None)));
    assert!(follows(with(None), &on) && !follows(with(None), &off));
    assert!(follows(with(Some(true)), &off) && !follows(with(Some(false)), &on));
    assert_eq!(
        on.with_file(&with(None), Level(2)),
        Ok(on.clone()),
        "a file without the key changes nothing"
    );
    assert_eq!(on.with_file(&with(Some(false)), Level(2)), Ok(off.clone()));
    let earlier = serde_json::to_string(&on).unwrap().replace("\"follow\":true,", "");
    assert_eq!(serde_json::from_str::<Topology>(&earlier).unwrap(), off);
}

#[test]
fn revocations_leave_room_for_other_changes() {
    let serials: Vec<Serial> = (0..7000)
        .map(|number| format!("7f{number:038x}").parse().unwrap())
        .collect();
    let mut topology = first(&file(&["us"]));
    assert!(topology.revoke(&serials[..6000]) && !topology.revoke(&serials));
    assert!(topology.revoke(&serials[..6000]), "these are in the list already");
    assert!(serde_json::to_vec(&topology).unwrap().len() < TOPOLOGY_BYTES_MAX * 3 / 5);
}

#[test]
fn file_that_names_a_replaced_bucket_follows_the_topology() {
    let mut file = file(&["us"]);
    let mut moved = first(&file);
    let old = std::mem::replace(&mut moved.regions[0].bucket, BucketConfig::new("s3://new"));
    moved.regions[0].history.replaced.push(old);
    assert_eq!(file.clone().with_topology(&moved).regions[0].bucket.url, "s3://new");
    file.regions[0].bucket = BucketConfig {
        profile: Some("mine".into()),
        ..BucketConfig::new("s3://new")
    };
    assert_eq!(
        file.clone().with_topology(&moved).regions[0].bucket,
        file.regions[0].bucket
    );
}

#[test]
fn shared_bucket_stays_lost_after_its_host_is_removed() {
    let mut file = file(&["us", "eu", "ap"]);
    file.regions[2].bucket = file.regions[1].bucket.clone();
    let gone_with = |file: &Cluster, topology: &Topology, region: &str| {
        let cluster = file.clone().with_topology(topology);
        Vec::from_iter(cluster.buckets_gone_with(cluster.region(region).unwrap()))
    };
    let mut topology = first(&file);
    assert_eq!(
        (gone_with(&file, &topology, "eu"), gone_with(&file, &topology, "ap")),
        (vec![1, 2], vec![])
    );
    topology.regions[1].history.is_borrowed = true;
    assert_eq!(
        (gone_with(&file, &topology, "eu"), gone_with(&file, &topology, "ap")),
        (vec![], vec![1, 2])
    );
    topology = first(&file);
    topology.regions[1].removed = true;
    assert_eq!(
        (gone_with(&file, &topology, "us"), gone_with(&file, &topology, "ap")),
        (vec![0, 1], vec![1, 2])
    );
    topology.regions[1].lost = Some(Lost::default());
    assert_eq!(gone_with(&file, &topology, "us"), [0, 1, 2]);
}

#[test]
fn node_keeps_what_it_knew() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(Topology::load(folder.path()), Topology::default());
    let topology = first(&file(&["us"]));
    topology.save(folder.path()).unwrap();
    assert_eq!(Topology::load(folder.path()), topology);
    fs::write(folder.path().join(FILE_NAME), "damaged").unwrap();
    assert_eq!(Topology::load(folder.path()), Topology::default());
}
