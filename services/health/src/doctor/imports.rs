//! The part of `doctor` about imported files: which cannot be read, and which depend on their *source*, the outside
//! bucket that has their objects. Neither snapshots nor the backup protect against the loss of those.
//!
//! The groups know only of the lost objects that a reader or a check has met. A direct *comparison* with the sources
//! finds the others, but may not end in time.

use std::collections::{BTreeMap, BTreeSet};

use cluster::config::Cluster;
use cluster::text::plain;
use cluster::units::ByteSize;
use metadata::wire::types::SourceObject;

use super::{Point, Severity};
use crate::promises::{Remedy, some_of};
use crate::sources::{Dependence, SourceReport};

const UNREADABLE_TOPIC: &str = "Imported files";
const NEED_TOPIC: &str = "If a source changes";

/// The result of a comparison. The default stands for none.
#[derive(Debug, Default)]
pub struct Comparison {
    /// The first objects that files need, and that have changed or are gone.
    pub lost: BTreeSet<SourceObject>,
    /// The answers of the sources that deny access or lack their bucket, by their names.
    pub refusals: BTreeMap<String, String>,
    /// What keeps objects that are still there from being read, by the name of their source.
    pub hindrances: BTreeMap<String, Hindrances>,
    /// All imported files were compared.
    pub is_complete: bool,
    /// Why a comparison was begun and not completed.
    pub doubt: Option<String>,
}

/// Why objects that files need, and that their source lists, cannot be read.
#[derive(Debug, Default)]
pub struct Hindrances {
    /// The key of an object whose read was denied, and the source's answer. Only a few objects are tried.
    pub denial: Option<String>,
    /// The number of archived objects.
    pub archived: u64,
}

impl Hindrances {
    /// A sentence for each, which goes on from "imported files".
    #[must_use]
    pub fn describe(&self, source: &str) -> Vec<String> {
        let source = plain(source);
        let mut sentences = Vec::new();
        if let Some(denial) = &self.denial {
            sentences.push(format!("cannot be read, because source {source} denies {denial}"));
        }
        if self.archived > 0 {
            let objects = cluster::text::counted(self.archived, "archived object");
            sentences.push(format!(
                "need {objects} of source {source}, which can be read only while restored"
            ));
        }
        sentences
    }
}

/// The points on unreadable files, and then those on what each source is needed for.
pub(super) fn points(cluster: &Cluster, dependence: &Dependence, comparison: &Comparison) -> Vec<Point> {
    let sources = dependence.reports(cluster);
    let mut points = Vec::from_iter(
        sources
            .iter()
            .filter_map(|source| of_unreadable(source, dependence, comparison)),
    );
    for (source, hindrances) in &comparison.hindrances {
        for sentence in hindrances.describe(source) {
            points.push(problem(
                format!("some {sentence}"),
                "Make the objects readable at their cloud, or remove their files.",
            ));
        }
    }
    if let Some(doubt) = &comparison.doubt
        && comparison.refusals.is_empty()
        && sources.iter().any(SourceReport::is_needed)
    {
        let what = format!("not all were compared with their sources: {}", plain(doubt));
        points.push(Point::warning(
            UNREADABLE_TOPIC,
            what,
            Remedy::advice("`globalfs fsck --online` compares all of them."),
        ));
    }
    points.extend(sources.iter().filter_map(|source| of_need(source, dependence)));
    points
}

fn of_unreadable(source: &SourceReport, dependence: &Dependence, comparison: &Comparison) -> Option<Point> {
    let name = plain(&source.name);
    let size = ByteSize(source.bytes);
    if source.url.is_none() {
        let what = format!("{size} cannot be read, because the cluster has lost source {name}");
        return Some(problem(what, "Repeat its `globalfs import`."));
    }
    if let Some(refusal) = comparison.refusals.get(&source.name) {
        let what = format!(
            "{size} may be unreadable, because source {name} refuses this machine: {}",
            plain(refusal)
        );
        return Some(problem(
            what,
            "Check the bucket, or give it new keys with `globalfs import --replace-keys`.",
        ));
    }

    let mut lost = Vec::from_iter(&comparison.lost);
    // An object may have come back since it was reported.
    if !comparison.is_complete {
        lost.extend(dependence.unreadable_objects());
    }
    lost.retain(|object| object.source == source.name);
    if lost.is_empty() {
        return None;
    }
    let keys = BTreeSet::from_iter(lost.iter().map(|object| plain(&object.key)));
    let what = format!(
        "some cannot be read, because objects of source {name} have changed or are gone: {}",
        some_of(keys)
    );
    Some(problem(
        what,
        "`globalfs fsck --online` names the files. Repeat their `globalfs import`, or remove them.",
    ))
}

fn problem(what: String, advice: &str) -> Point {
    Point {
        severity: Severity::Problem,
        ..Point::warning(UNREADABLE_TOPIC, what, Remedy::advice(advice))
    }
}

fn of_need(source: &SourceReport, dependence: &Dependence) -> Option<Point> {
    let url = plain(source.url.as_deref()?);
    if source.is_needed() {
        let what = format!(
            "{} of imported files and their snapshots need {url}",
            ByteSize(source.bytes)
        );
        return Some(Point::warning(
            NEED_TOPIC,
            what,
            Remedy::command(&["source", "adopt", &source.name]),
        ));
    }
    if !dependence.silent_groups.is_empty() {
        let what = format!(
            "it is unknown whether group {} needs {url}",
            some_of(dependence.silent_groups.clone())
        );
        return Some(Point::warning(
            NEED_TOPIC,
            what,
            Remedy::advice("Start the nodes that are down."),
        ));
    }
    // Another source may be the same bucket, and only `source adopt` proves that the objects can be deleted.
    Some(Point::good(
        NEED_TOPIC,
        format!(
            "the files of source {} have copies in the cluster's buckets",
            plain(&source.name)
        ),
    ))
}
