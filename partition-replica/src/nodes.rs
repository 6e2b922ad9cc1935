//! The cluster's nodes as this node knows them: the configured ones and those added since.

use multicast::ids::ReplicaId;
use parking_lot::RwLock;

use crate::config::NodeInfo;

/// The directory of known nodes.
#[derive(Debug)]
pub struct Nodes {
    known: RwLock<Vec<NodeInfo>>,
    lost_regions: RwLock<Vec<String>>,
}

impl Nodes {
    /// Creates a directory of `nodes`.
    pub fn new(nodes: Vec<NodeInfo>) -> Nodes {
        Nodes {
            known: RwLock::new(nodes),
            lost_regions: RwLock::default(),
        }
    }

    /// All known nodes.
    pub fn all(&self) -> Vec<NodeInfo> {
        self.known.read().clone()
    }

    /// Sets the regions that a failover has given up.
    pub fn set_lost_regions(&self, regions: Vec<String>) {
        *self.lost_regions.write() = regions;
    }

    /// The region of each known node. Regions that a failover has given up are left out: no command may wait for them.
    pub fn regions(&self) -> multicast::Regions {
        let lost = self.lost_regions.read();
        self.known
            .read()
            .iter()
            .filter(|node| !lost.contains(&node.region))
            .map(|node| (node.number, node.region.clone()))
            .collect()
    }

    /// Looks a node up by number.
    pub fn get(&self, number: ReplicaId) -> Option<NodeInfo> {
        self.known.read().iter().find(|node| node.number == number).cloned()
    }

    /// Looks a node up by name.
    pub fn named(&self, name: &str) -> Option<NodeInfo> {
        self.known.read().iter().find(|node| node.name == name).cloned()
    }

    /// Forgets a node.
    pub fn remove(&self, number: ReplicaId) {
        self.known.write().retain(|node| node.number != number);
    }

    /// Adds a node or changes its address. Returns `None` and changes nothing if its number or name is taken, or if its
    /// address belongs to a node that is newer or still `listed` in the cluster. Otherwise returns `Some` with the
    /// node, if any, whose link is now outdated: the one that has moved, or the former holder of the address.
    pub fn add(&self, node: NodeInfo, listed: &[ReplicaId]) -> Option<Option<ReplicaId>> {
        let mut nodes = self.known.write();
        let has_moved = |known: &&mut NodeInfo| {
            (known.number, &known.name) == (node.number, &node.name) && known.address != node.address
        };
        if let Some(known) = nodes.iter_mut().find(has_moved) {
            *known = node;
            return Some(Some(known.number));
        }
        if nodes
            .iter()
            .any(|known| known.number == node.number || known.name == node.name)
        {
            return None;
        }
        let former = nodes.iter().position(|known| known.address == node.address);
        // Node numbers only grow, so a lower one may come from an outdated configuration.
        if former.is_some_and(|at| nodes[at].number > node.number || listed.contains(&nodes[at].number)) {
            return None;
        }
        let former = former.map(|at| nodes.remove(at).number);
        nodes.push(node);
        Some(former)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u32, address: &str) -> NodeInfo {
        NodeInfo {
            number: ReplicaId(number),
            name: format!("node-{number}"),
            address: address.into(),
            region: "us".into(),
        }
    }

    #[test]
    fn later_node_takes_over_an_address_and_nothing_else() {
        let nodes = Nodes::new(vec![node(1, "a:1"), node(2, "b:1")]);
        assert_eq!(nodes.add(node(3, "c:1"), &[]), Some(None));
        assert_eq!(nodes.add(node(3, "c:1"), &[]), None);
        assert_eq!(nodes.add(node(3, "d:1"), &[]), Some(Some(ReplicaId(3))), "it has moved");
        assert_eq!(
            nodes.add(node(4, "b:1"), &[ReplicaId(2)]),
            None,
            "the node is already known, under another address"
        );
        assert_eq!(
            nodes.add(node(4, "b:1"), &[ReplicaId(1), ReplicaId(4)]),
            Some(Some(ReplicaId(2)))
        );
        assert_eq!(
            nodes.add(node(2, "b:1"), &[ReplicaId(1), ReplicaId(2)]),
            None,
            "an outdated configuration"
        );
        let left: Vec<u32> = nodes.all().iter().map(|node| node.number.0).collect();
        assert_eq!(left, [1, 3, 4]);
    }
}
