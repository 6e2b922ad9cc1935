//! Says which regions keep a path's contents, and which policy names each of them.
//!
//! The rule: a file is kept where it was written, in the volume's regions, and in those of its own policy, which it has
//! from the nearest directory with one. A policy that was set with `--only` leaves the volume's regions out.

use std::collections::BTreeMap;
use std::fmt;

use cluster::config::Cluster;
use cluster::text::plain;
use fs_client::{Attr, Client, FileKind, GroupId, InodePolicy};
use metadata::wire::registry::{Registry, Subject};
use multicast::levels::VOLUME_POLICY_LEVEL;
use serde::Serialize;

use crate::names::region_name;

/// Stands for the volume's policy among the paths of other policies.
const VOLUME: &str = "volume";

/// The regions that keep some contents, besides the one in which they were written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct InEffect {
    /// The regions, in the order of their numbers.
    pub regions: Vec<KeptIn>,
    /// The volume's regions are left out.
    pub only: bool,
}

/// One region in effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct KeptIn {
    /// The region's name.
    pub region: String,
    /// The policies that name it: `volume`, or the path of a directory or file.
    pub from: Vec<String>,
}

impl InEffect {
    /// Combines the volume's regions with an inode's `own` policy. `path_of` says where each of its regions was asked for.
    pub fn new(cluster: &Cluster, volume: &[u16], own: &InodePolicy, path_of: impl Fn(u16) -> String) -> InEffect {
        let mut sources: BTreeMap<u16, Vec<String>> = BTreeMap::new();
        if !own.skips_volume {
            for region in volume {
                sources.entry(*region).or_default().push(VOLUME.to_owned());
            }
        }
        for region in &own.regions {
            sources.entry(*region).or_default().push(path_of(*region));
        }

        let regions = sources.into_iter().map(|(number, from)| KeptIn {
            region: region_name(cluster, number),
            from,
        });
        InEffect {
            regions: regions.collect(),
            only: own.skips_volume,
        }
    }

    /// The regions in effect at a path that exists.
    pub async fn at(client: &Client, cluster: &Cluster, path: &str) -> fs_client::Result<InEffect> {
        let trees = client.fs().trees();
        let found = trees.resolve(path.as_bytes()).await?;
        let own = client.fs().writes().inode_policy(found.attr.node()).await?;
        let status = client.copies(group_of_contents(&found.attr)).await?;
        let volume = status.policy.unwrap_or_default().regions;

        // An inode keeps the regions that it has brought along from an earlier place. No directory above it names those.
        let registry = trees.registry().await?;
        let governing = found.governing(&registry);
        Ok(InEffect::new(cluster, &volume, &own, |region| match governing {
            Some(intent) if intent.policy.regions.contains(&region) => intent.path.clone(),
            _ => path.to_owned(),
        }))
    }
}

impl fmt::Display for InEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.only {
            write!(f, "only ")?;
        }
        write!(f, "the writer's region")?;
        for KeptIn { region, from } in &self.regions {
            write!(f, ", {region} ({})", plain(&from.join(" and ")))?;
        }
        Ok(())
    }
}

/// The group that holds a file's contents, or that gets the new contents of a directory.
pub fn group_of_contents(attr: &Attr) -> GroupId {
    if attr.kind == FileKind::Directory {
        attr.placement
    } else {
        attr.home
    }
}

/// Whether all groups are meant to have the volume's policy. Up to level 8, each could have its own.
pub fn is_unified(cluster: &Cluster, registry: &Registry) -> bool {
    let founded = cluster.groups[0].founded;
    let level = founded.map_or(cluster.volume.level, |founded| founded.level);
    level >= VOLUME_POLICY_LEVEL || registry.entries.contains_key(&Subject::Unification)
}
