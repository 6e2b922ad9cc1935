//! Writes a cluster's first *roster*, the part of the topology from which the planner and the chores work.
//!
//! A new cluster is to be the same whichever command has founded it. So no command applies the defaults: the node that
//! first leads `global` records them as chores, in the same update that creates the roster.
//!
//! A cluster that has run without a planner gets its roster only when its operator asks for that, because its nodes gain
//! rights with it. It keeps what its operator has decided. All its groups are *pinned*, which means that the planner
//! leaves their members alone, and history and the backup stay as they are.

use cluster::config::home::Enrolment;
use cluster::config::roster::{Admission, Chore, Roster};
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Follow, template};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::{client_failure, topology};
use fs_client::{Client, GroupId};
use multicast::levels::PLANNER_LEVEL;
use net::Role;

/// Gives the cluster a roster, unless it has one. `file` is this machine's `cluster.toml`.
pub async fn write(client: &Client, file: &Cluster) -> Result {
    let roster = match &file.enrolment {
        Some(own) => with_first_server(file, own)?,
        None => {
            // To a program from before this level, a roster without machines would mean that it must refuse all peers.
            if client.level(GroupId::GLOBAL).await.map_err(client_failure)? < PLANNER_LEVEL {
                let problem = "the planner needs the newest level: run `globalfs upgrade finish` first";
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
            Roster {
                admission: Admission::ByHand,
                ..Roster::default()
            }
        }
    };

    topology::change(client, file, |next, _| {
        begin(next, file, roster.clone());
        Ok(())
    })
    .await?;
    Ok(())
}

/// The roster that admits only the server on which `globalfs setup` has run.
fn with_first_server(file: &Cluster, own: &Enrolment) -> Result<Roster> {
    let key = file.identity(Role::Node, &own.machine.name)?.facts()?.serial;
    Ok(Roster {
        machines: [(key.to_string(), own.machine.clone())].into(),
        secrets: file.home().versions(),
        ..Roster::default()
    })
}

/// Completes `roster` with the cluster's first chores and pinned groups, and puts it into the topology.
fn begin(topology: &mut Topology, file: &Cluster, mut roster: Roster) {
    if topology.roster.is_some() {
        return;
    }

    let is_restored = topology.restored.is_some();
    let had_no_planner = !roster.admits_by_token() && (is_restored || file.volume.level < PLANNER_LEVEL);
    if had_no_planner {
        let groups = topology.groups.iter().filter(|group| !group.removed);
        roster.pinned = groups.map(|group| group.name.clone()).collect();
    }

    if is_restored {
        roster.chores.push(Chore::RepairQuotas);
    } else if !had_no_planner {
        add_defaults(topology, file, &mut roster);
    }
    topology.roster = Some(roster);
}

/// Gives a new cluster what its file does not decide otherwise.
fn add_defaults(topology: &mut Topology, file: &Cluster, roster: &mut Roster) {
    for entry in &mut topology.regions {
        if file.region(&entry.name).is_ok_and(|region| region.follow.is_none()) {
            entry.set_following(Follow::Auto);
        }
    }

    if let Some(own) = &file.enrolment {
        roster.chores.push(Chore::CreateRegionGroup(own.region.clone()));
    } else {
        for group in &file.groups {
            if !template::has_default_voters(file, group) {
                roster.pinned.insert(group.name.clone());
            }
        }
    }
    roster.chores.push(Chore::ApplyDefaults);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use admin::init;
    use multicast::Level;

    use super::*;

    /// The file of `globalfs init` for two regions of three nodes, with one text replaced.
    fn file_with(old: &str, new: &str) -> Cluster {
        let plan = init::plan_of_one_machine(&["us".into(), "eu".into()], 3).unwrap();
        let text = template::render(&plan);
        assert!(text.contains(old), "{old}");
        Cluster::parse(Path::new("/c/cluster.toml"), &text.replacen(old, new, 1)).unwrap()
    }

    fn first_topology(file: &Cluster, restored: Option<u64>) -> Topology {
        let mut topology = Topology::default().with_file(file, Level::NEWEST).unwrap();
        topology.restored = restored;
        let roster = Roster {
            admission: Admission::ByHand,
            ..Roster::default()
        };
        begin(&mut topology, file, roster);
        topology
    }

    fn pinned(topology: &Topology) -> Vec<&String> {
        topology.roster.as_ref().unwrap().pinned.iter().collect()
    }

    fn chores(topology: &Topology) -> &[Chore] {
        &topology.roster.as_ref().unwrap().chores
    }

    #[test]
    fn new_cluster_of_init_gets_the_defaults_and_pins_nothing() {
        let topology = first_topology(&file_with("", ""), None);
        assert_eq!(chores(&topology), [Chore::ApplyDefaults]);
        assert!(pinned(&topology).is_empty());
        assert!(topology.regions.iter().all(|region| region.following() == Follow::Auto));
    }

    #[test]
    fn voters_and_follow_that_the_file_chooses_stay() {
        let file = file_with(r#"voters = ["eu-1", "eu-2", "eu-3"]"#, r#"voters = ["eu-2"]"#);
        assert_eq!(pinned(&first_topology(&file, None)), ["eu"]);

        let file = file_with("name = \"us\"\n", "name = \"us\"\nfollow = false\n");
        let topology = first_topology(&file, None);
        assert_eq!(topology.regions[0].following(), Follow::Nothing);
        assert_eq!(topology.regions[1].following(), Follow::Auto);
    }

    #[test]
    fn upgraded_cluster_keeps_its_members_and_settings() {
        let file = file_with(&format!("level = {}", Level::NEWEST), "level = 8");
        let topology = first_topology(&file, None);
        assert_eq!(pinned(&topology), ["eu", "global", "us"]);
        assert_eq!(chores(&topology), []);
        assert!(
            topology
                .regions
                .iter()
                .all(|region| region.following() == Follow::Nothing)
        );
    }

    #[test]
    fn restored_cluster_without_a_roster_keeps_its_members() {
        let topology = first_topology(&file_with("", ""), Some(1));
        assert_eq!(pinned(&topology), ["eu", "global", "us"]);
        assert_eq!(chores(&topology), [Chore::RepairQuotas]);
    }

    #[test]
    fn existing_roster_is_not_replaced() {
        let file = file_with("", "");
        let mut topology = first_topology(&file, None);
        topology.roster.as_mut().unwrap().chores.clear();
        let before = topology.clone();
        begin(&mut topology, &file, Roster::default());
        assert_eq!(topology, before);
    }
}
