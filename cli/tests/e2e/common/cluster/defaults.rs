//! Departures from a new cluster's defaults, and the results of its planner.
//!
//! Tests run with history, the backup, the planner and the rule of `place auto` on the root, as users' clusters do. A test
//! departs from one of them only if its subject needs that, and then through this file.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::Value;

use super::{Cluster, eventually, is_reference};

impl Cluster {
    /// Ends the backup and deletes it. History stays on.
    pub fn switch_backup_off(&self) {
        self.globalfs_ok(&["backup", "off", "--yes"]);
    }

    /// Ends history and the backup, and waits until no group keeps anything of the past. A test needs this to see space
    /// return, and also to prove that something is not deleted: the window would keep that for a day in any case.
    pub fn switch_history_off(&self) {
        self.switch_backup_off();
        self.globalfs_ok(&["history", "off", "/"]);
        eventually("every group to drop its past rows", || {
            let status: Value = serde_json::from_str(&self.globalfs_ok(&["history", "status", "--json"])).unwrap();
            let groups = status["groups"].as_array().unwrap();
            let is_dropped = groups
                .iter()
                .all(|group| group["reachable"] == true && group["rows"] == 0);
            is_dropped.then_some(())
        });
    }

    /// Makes a directory on a region's mount that lives in its parent's group, even if the parent is the root. The
    /// root's rule would put that one into its creator's region, and leave the test with nothing in `global`.
    pub fn create_dir_in_parents_group(&self, path: &Path) {
        fs::create_dir(path).unwrap();

        let is_top_level = path.ancestors().nth(2) == Some(&self.mounts());
        if !is_top_level || is_reference() {
            return;
        }

        // A mount on a separate machine has no operator's certificate, so the command gets the path in the volume.
        let in_volume = Path::new("/").join(path.file_name().unwrap());
        let mount = path.parent().unwrap();
        self.globalfs_ok(&["place", "set", in_volume.to_str().unwrap(), "--group", "global"]);
        self.globalfs_ok(&["sync", mount.to_str().unwrap()]);
    }

    /// The role of each member of a group, by node, as `globalfs group list` has them.
    pub fn members(&self, group: &str) -> BTreeMap<String, String> {
        let output = self.globalfs(&["group", "list", group, "--json"]);
        let listing: Value = serde_json::from_slice(&output.stdout).unwrap();

        let mut roles = BTreeMap::new();
        for member in listing["groups"][0]["members"].as_array().unwrap() {
            if let Some(node) = member["node"].as_str()
                && let Some(role) = member["role"].as_str()
                && role != "none"
            {
                roles.insert(node.to_owned(), role.to_owned());
            }
        }
        roles
    }

    /// Waits until the planner has given a node this role in a group.
    pub fn await_role(&self, group: &str, node: &str, role: &str) {
        eventually(&format!("{node} to be a {role} of group {group}"), || {
            (self.members(group).get(node)? == role).then_some(())
        });
    }
}
