//! The revoked certificates and removed nodes that this process refuses as peers. It learns them from the *topology*,
//! the record of its configuration that the cluster itself stores.
//!
//! There is one list per process and cluster, so that it holds for every connection, whichever component has made it.
//! Services save it in a file: after a restart they must refuse these peers before they can fetch the topology.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use net::{Denied, Denylist, Trust};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Cluster;
use super::roster::Roster;
use super::topology::Topology;

const FILE_NAME: &str = "denied.json";

/// Each cluster's list, by the cluster's certificate directory.
static LISTS: Mutex<BTreeMap<PathBuf, List>> = Mutex::new(BTreeMap::new());

/// The union of all topologies so far. A failover can lose the latest changes, so entries accumulate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Learnt {
    /// The fingerprint of the cluster's certificate authority. A directory may outlive its cluster, and the next one
    /// may use the same names.
    cluster: String,
    /// The serial numbers of revoked certificates, and the ids of revoked keys.
    revoked: BTreeSet<String>,
    removed_nodes: BTreeSet<String>,
    /// The names of removed cache nodes, each with the latest version of the topology in which it was seen as removed.
    removed_caches: BTreeMap<String, u64>,
    /// The newest *roster*: the keys that a cluster of `globalfs setup` accepts, to the exclusion of all others. With
    /// it comes the rank of its topology: the number of failovers, then the version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    roster: Option<((u64, u64), Roster)>,
}

impl Learnt {
    /// Reads the saved list. `None` if the file is missing, damaged or from another cluster; it is then replaced when
    /// the topology arrives.
    fn load(folder: &Path, cluster: &str) -> Option<Learnt> {
        let saved: Learnt = serde_json::from_slice(&fs::read(folder.join(FILE_NAME)).ok()?).ok()?;
        (saved.cluster == cluster).then_some(saved)
    }

    fn save(&self, folder: &Path) -> io::Result<()> {
        let mut file = tempfile::Builder::new().prefix(".denied-").tempfile_in(folder)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
        file.as_file().sync_all()?;
        file.persist(folder.join(FILE_NAME))?;
        File::open(folder)?.sync_all()
    }

    fn merge(&mut self, other: Learnt) {
        self.roster = self
            .roster
            .take()
            .into_iter()
            .chain(other.roster)
            .max_by_key(|(rank, _)| *rank);
        self.revoked.extend(other.revoked);
        self.removed_nodes.extend(other.removed_nodes);
        for (name, version) in other.removed_caches {
            let known = self.removed_caches.entry(name).or_default();
            *known = version.max(*known);
        }
    }

    fn learn(&mut self, topology: &Topology) {
        let restricting_roster = topology.roster.clone().filter(Roster::admits_by_token);
        self.merge(Learnt {
            cluster: String::new(),
            roster: restricting_roster.map(|roster| (topology.rank(), roster)),
            revoked: topology.revoked.clone(),
            removed_nodes: topology
                .nodes
                .iter()
                .filter(|node| node.removed)
                .map(|node| node.name.clone())
                .collect(),
            removed_caches: topology
                .removed_caches
                .iter()
                .map(|name| (name.clone(), topology.version))
                .collect(),
        });

        // A removed cache node may be added again. Only a topology that is newer than the removal shows that: an older
        // one, from a replica that lags, still lists the cache node from before its removal.
        self.removed_caches.retain(|name, removed_at| {
            topology.version <= *removed_at || topology.caches.iter().all(|cache| cache.name != *name)
        });
    }

    fn denied(&self) -> Denied {
        Denied {
            unless_listed: self.roster.as_ref().map(|(_, roster)| roster.listed(&self.revoked)),
            serials: self.revoked.iter().filter_map(|serial| serial.parse().ok()).collect(),
            nodes: self
                .removed_nodes
                .iter()
                .chain(self.removed_caches.keys())
                .cloned()
                .collect(),
        }
    }
}

struct List {
    /// The shared handle that the process's endpoints check.
    enforced: Denylist,
    learnt: Learnt,
    /// The directory in which the list is saved.
    folder: PathBuf,
    /// What the file there contains. `learnt` needs saving if it differs.
    saved: Learnt,
}

/// Runs `work` on the cluster's list, under the lock. The first call loads the list from the certificate directory.
fn with_list<T>(cluster: &Cluster, work: impl FnOnce(&mut List) -> T) -> T {
    let load = || {
        // Without a readable authority this process makes no connection.
        let trust = Trust::load(&cluster.authority_file());
        let fingerprint = trust.map(|trust| trust.fingerprint().to_string()).unwrap_or_default();
        let learnt = Learnt::load(&cluster.tls, &fingerprint);
        let learnt = learnt.unwrap_or(Learnt {
            cluster: fingerprint,
            ..Learnt::default()
        });
        let enforced = Denylist::default();
        enforced.set(learnt.denied());
        List {
            enforced,
            saved: learnt.clone(),
            learnt,
            folder: cluster.tls.clone(),
        }
    };
    work(LISTS.lock().entry(cluster.tls.clone()).or_insert_with(load))
}

/// The list for the process's endpoints.
pub fn list(cluster: &Cluster) -> Denylist {
    with_list(cluster, |list| list.enforced.clone())
}

/// Loads the list from a service's own directory, and saves it there from now on. The default is the certificate
/// directory, which a node may be unable to write.
pub fn keep_in(cluster: &Cluster, folder: &Path) {
    with_list(cluster, |list| {
        let empty = Learnt {
            cluster: list.learnt.cluster.clone(),
            ..Learnt::default()
        };
        list.saved = Learnt::load(folder, &empty.cluster).unwrap_or(empty);
        list.folder = folder.to_owned();
        list.learnt.merge(list.saved.clone());
        list.enforced.set(list.learnt.denied());
    });
}

/// Refuses the peers that `topology` revokes or removes. Also refuses the removed nodes of `cluster`, because its file
/// may mark a node as removed before the topology does.
pub fn learn(cluster: &Cluster, topology: &Topology) {
    with_list(cluster, |list| {
        list.learnt.learn(topology);
        let mut denied = list.learnt.denied();
        denied
            .nodes
            .extend(cluster.removed.iter().map(|node| node.name.clone()));
        list.enforced.set(denied);
    });
}

/// Saves the list if it has changed.
pub fn save(cluster: &Cluster) {
    let unsaved = |list: &mut List| (list.learnt != list.saved).then(|| (list.learnt.clone(), list.folder.clone()));
    let Some((learnt, folder)) = with_list(cluster, unsaved) else {
        return;
    };
    match learnt.save(&folder) {
        Ok(()) => with_list(cluster, |list| list.saved = learnt),
        Err(error) => tracing::warn!(
            %error,
            folder = %folder.display(),
            "cannot save the revoked certificates and removed nodes; after a restart they are accepted until the \
             cluster answers. Make the directory writable, or copy the file `revoked` to this machine"
        ),
    }
}

/// Whether a cache node of this name has been removed.
pub fn is_removed_cache(cluster: &Cluster, name: &str) -> bool {
    with_list(cluster, |list| list.learnt.removed_caches.contains_key(name))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::config::topology::CacheEntry;

    fn set(items: &[&str]) -> BTreeSet<String> {
        items.iter().map(|item| (*item).to_owned()).collect()
    }

    #[test]
    fn topology_that_has_lost_a_revocation_does_not_undo_it() {
        let mut learnt = Learnt::default();
        learnt.learn(&Topology {
            version: 5,
            revoked: set(&["0a"]),
            ..Topology::default()
        });
        learnt.learn(&Topology {
            version: 6,
            revoked: set(&["0b"]),
            ..Topology::default()
        });
        assert_eq!(
            learnt.denied().serials,
            ["0a", "0b"].map(|serial| serial.parse().unwrap()).into()
        );
    }

    #[test]
    fn only_a_later_topology_admits_a_removed_cache_node_again() {
        let cache = CacheEntry {
            name: "c1".into(),
            region: "us".into(),
            address: "a:1".into(),
            weight: 1,
        };
        let listed = |version| Topology {
            version,
            caches: vec![cache.clone()],
            ..Topology::default()
        };
        let mut learnt = Learnt::default();
        learnt.learn(&Topology {
            version: 5,
            removed_caches: set(&["c1"]),
            ..Topology::default()
        });
        for topology in [
            listed(4),
            Topology {
                version: 9,
                ..Topology::default()
            },
        ] {
            learnt.learn(&topology);
            assert_eq!(learnt.denied().nodes, set(&["c1"]));
        }
        learnt.learn(&listed(6));
        assert_eq!(learnt.denied().nodes, set(&[]));
    }

    #[test]
    fn saved_list_holds_only_for_its_own_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let learnt = Learnt {
            cluster: "one".into(),
            removed_nodes: set(&["us-1"]),
            ..Learnt::default()
        };
        learnt.save(folder.path()).unwrap();
        assert_eq!(Learnt::load(folder.path(), "one"), Some(learnt));
        assert_eq!(Learnt::load(folder.path(), "another"), None);
        fs::write(folder.path().join(FILE_NAME), "damaged").unwrap();
        assert_eq!(Learnt::load(folder.path(), "one"), None);
    }
}
