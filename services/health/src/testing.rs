//! A configuration for unit tests.

use std::path::Path;

use cluster::config::{Cluster, Limits, Volume, template};

/// The regions `us`, `eu` and `ap`, as `init` lays them out.
pub fn cluster(nodes_per_region: u16) -> Cluster {
    let region = |(number, name): (u16, &str)| {
        (
            name.into(),
            (0..nodes_per_region)
                .map(|node| format!("127.0.0.1:{}", 4400 + 10 * number + node))
                .collect(),
        )
    };
    let plan = template::Plan {
        cluster: "test".into(),
        regions: (0..).zip(["us", "eu", "ap"]).map(region).collect(),
        buckets: Vec::new(),
        follow: cluster::config::Follow::All,
        wan_file: None,
        limits: Limits::default(),
        volume: Volume::default(),
    };
    Cluster::parse(Path::new("/c/cluster.toml"), &template::render(&plan)).expect("a valid file")
}
