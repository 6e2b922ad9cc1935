//! The names of numbered regions and nodes, for reports.

use cluster::config::Cluster;

/// A region's name, or its number if it is unknown.
pub fn region_name(cluster: &Cluster, number: u16) -> String {
    cluster.numbered_region(number).map_or_else(|| format!("number {number}"), |region| region.name.clone())
}

/// The [`region_name`] of each number.
pub fn region_names(cluster: &Cluster, numbers: &[u16]) -> Vec<String> {
    numbers.iter().map(|number| region_name(cluster, *number)).collect()
}

/// A node's name, or its number if it is unknown.
pub fn node_name(cluster: &Cluster, id: u32) -> String {
    let mut nodes = cluster.nodes.iter().chain(&cluster.removed);
    nodes.find(|node| node.id.0 == id).map_or_else(|| format!("r{id}"), |node| node.name.clone())
}
