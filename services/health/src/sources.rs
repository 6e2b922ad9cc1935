//! Reports what still depends on each *source*, a bucket of others from which files were imported.
//!
//! Imported files refer to *slices*: ranges of up to 4 MiB of the source's objects. To *adopt* a slice is to copy it
//! into one of the cluster's own buckets, after which it needs the source no more. The topology lists the sources, and
//! each group counts the slices that only a source is known to have.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::config::Cluster;
use cluster::text::counted;
use cluster::units::ByteSize;
use fs_client::{Client, GroupId};
use futures::future::join_all;
use metadata::wire::sources::{SourceState, SourceUse};
use metadata::wire::types::{BlobRef, SourceObject};
use serde::Serialize;
use tokio::time::timeout;

/// One source, and what the groups that have answered need of it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SourceReport {
    /// Its name.
    pub name: String,
    /// Its bucket; `None` if the topology has lost it in a failover.
    pub url: Option<String>,
    /// Its state in the topology.
    pub state: SourceState,
    /// The slices of files and their past versions that are not adopted.
    pub slices: u64,
    /// The bytes of those slices.
    pub bytes: u64,
    /// The unadopted slices that a group no longer refers to, but another may, because files move between groups. They
    /// are no need of their own: the group that has the file counts them too.
    pub departed_slices: u64,
    /// The slices of files whose objects were reported as changed or gone. Each group tells of at most
    /// [`ITEMS_MAX`](metadata::wire::imports::ITEMS_MAX).
    pub unreadable_slices: u64,
    /// The names of the groups that need the source.
    pub groups: Vec<String>,
}

impl SourceReport {
    /// True if deleting the source could lose contents.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        !self.groups.is_empty()
    }

    /// How much depends on the source, as a text for people.
    #[must_use]
    pub fn describe_need(&self) -> String {
        format!("{} in {}", ByteSize(self.bytes), counted(self.slices, "slice"))
    }
}

/// The groups' answers.
#[derive(Debug, Default)]
pub struct Dependence {
    /// What each group that has answered knows, by the name of the source.
    pub by_group: BTreeMap<GroupId, BTreeMap<String, SourceUse>>,
    /// The first slices of each group's files whose objects were reported as changed or gone.
    pub unreadable: BTreeMap<GroupId, Vec<BlobRef>>,
    /// The names of the other groups. They may depend on any source.
    pub silent_groups: Vec<String>,
}

impl Dependence {
    /// Asks all groups at once, and waits up to `patience` for each. With `is_strict`, an answer includes all that its
    /// group has committed.
    pub async fn ask(client: &Client, cluster: &Cluster, patience: Duration, is_strict: bool) -> Dependence {
        let asking = cluster
            .groups
            .iter()
            .map(|group| timeout(patience, ask_group(client, group.id, is_strict)));
        let answers = join_all(asking).await;

        let mut dependence = Dependence::default();
        for (group, answer) in cluster.groups.iter().zip(answers) {
            if let Ok(Ok(GroupAnswer { sources, unreadable })) = answer {
                dependence.by_group.insert(group.id, sources);
                dependence.unreadable.insert(group.id, unreadable);
            } else {
                dependence.silent_groups.push(group.name.clone());
            }
        }
        dependence
    }

    /// The groups that need any source.
    #[must_use]
    pub fn needy_groups(&self) -> BTreeSet<GroupId> {
        let needy = self
            .by_group
            .iter()
            .filter(|(_, sources)| sources.values().any(SourceUse::is_needed));
        needy.map(|(group, _)| *group).collect()
    }

    /// The object of each unreadable slice.
    pub fn unreadable_objects(&self) -> impl Iterator<Item = &SourceObject> {
        let slices = self.unreadable.values().flatten().filter_map(BlobRef::slice);
        slices.map(|slice| &slice.object)
    }

    /// The report on the source with this name.
    #[must_use]
    pub fn of(&self, cluster: &Cluster, name: &str) -> SourceReport {
        let mut report = SourceReport {
            name: name.to_owned(),
            ..SourceReport::default()
        };
        if let Some(entry) = cluster.sources.get(name) {
            report.url = Some(entry.bucket.url.clone());
            report.state = entry.state;
        }

        for (group, sources) in &self.by_group {
            let Some(counts) = sources.get(name) else { continue };
            report.slices += counts.slices;
            report.bytes += counts.bytes;
            report.departed_slices += counts.departed;
            if counts.is_needed() {
                report.groups.push(cluster.group_name(*group));
            }
        }
        report.unreadable_slices = self.unreadable_objects().filter(|object| object.source == name).count() as u64;
        report
    }

    /// The reports on all sources that are listed or needed, by name.
    #[must_use]
    pub fn reports(&self, cluster: &Cluster) -> Vec<SourceReport> {
        let known_to_groups = self.by_group.values().flat_map(BTreeMap::keys);
        let names = BTreeSet::from_iter(cluster.sources.keys().chain(known_to_groups));
        let is_listed = |report: &SourceReport| report.url.is_some() && report.state != SourceState::Removed;
        let reports = names.into_iter().map(|name| self.of(cluster, name));
        reports
            .filter(|report| report.is_needed() || is_listed(report))
            .collect()
    }
}

struct GroupAnswer {
    sources: BTreeMap<String, SourceUse>,
    unreadable: Vec<BlobRef>,
}

async fn ask_group(client: &Client, group: GroupId, is_strict: bool) -> fs_client::Result<GroupAnswer> {
    if is_strict {
        client.catch_up_with(group).await?;
    }
    let sources = client.sources(group).await?;
    let mut unreadable = Vec::new();
    if sources.values().any(SourceUse::is_needed) {
        unreadable = client.unreadable_slices(group).await?;
    }
    Ok(GroupAnswer { sources, unreadable })
}
