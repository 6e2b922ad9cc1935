//! Refuses a copy that would write into its source, delete it, or harm a place that the cluster depends on.
//!
//! Comparing the paths of source and target (the two *ends*) is not enough, because a directory of the volume has many
//! paths: `globalfs:/PATH`, and one in each mount. So each end is also translated into *views*, the directories of
//! volumes that are visible at or below it, and those are compared.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cluster::config::dependencies::User;
use cluster::error::Result;
use cluster::progress::Progress;
use fs_client::connect::topology;
use fs_fuse::mounts::{self, MountEntry};

use crate::location::{Location, key_of, names_of, way_in_volume};
use crate::plan::{Plan, invalid};

/// A directory of a volume that is visible at or below one end of the copy.
struct View {
    /// The path from the end to the directory. Empty if it is the end itself.
    way: Vec<Bytes>,
    /// The canonical path of the cluster's configuration file, which identifies the volume.
    volume: PathBuf,
    /// The path from the volume's root to the directory.
    names: Vec<Bytes>,
}

/// Refuses a harmful plan. Otherwise returns the mount points below the target, as paths relative to it.
pub fn check(plan: &Plan, progress: &Progress) -> Result<Vec<Bytes>> {
    let Plan {
        source,
        target,
        options,
        ..
    } = plan;
    // A container may lack /proc.
    let table = mounts::table().unwrap_or_default();
    let (of_source, of_target) = (views(plan, source, &table), views(plan, target, &table));

    if source.contains(target) || reaches(plan, &of_source, &of_target) {
        return Err(invalid(format!(
            "{target} is inside {source}, or is the same: choose a target outside the source"
        )));
    }
    if options.delete && target.contains(source) {
        return Err(invalid(format!(
            "--delete would delete the source, because {source} is inside {target}"
        )));
    }
    if options.delete && reaches(plan, &of_target, &of_source) {
        return Err(invalid(format!(
            "--delete would delete the source, because a mount shows {source} inside {target}: choose another target"
        )));
    }
    check_buckets(plan, progress)?;

    Ok(mounts_below(target, &table)
        .map(|(way, _)| way.join(&b'/').into())
        .collect())
}

/// Refuses an end that is inside a region's bucket. Also refuses one that contains such a bucket, if it is the source
/// or if `--delete` applies to it. An imported folder can be read and written, but `--delete` must not apply to it.
fn check_buckets(plan: &Plan, progress: &Progress) -> Result {
    let Plan {
        source,
        target,
        options,
        ..
    } = plan;
    let Some(cluster) = &plan.cluster else { return Ok(()) };
    for dependency in cluster.dependencies() {
        let User::Region(_) = dependency.user else { continue };
        // Any server counts, because one can have many addresses.
        let Ok(own) = Location::parse(dependency.url.as_ref()) else {
            continue;
        };
        let is_read = own.contains(source) || source.contains(&own);
        let is_written = own.contains(target) || (options.delete && target.contains(&own));
        if is_read || is_written {
            return Err(invalid(format!(
                "the copy would touch {dependency}: choose other paths, and name the cluster's files as globalfs:/PATH"
            )));
        }
    }

    if options.delete
        && let Some(folder) = plan.imports().overlapping(&key_of(&target.names))
    {
        return Err(invalid(format!(
            "--delete would delete objects in {target} that the files of source {} need, or that others have written: \
             leave out --delete",
            folder.source
        )));
    }

    if cluster.is_topology_unknown && options.delete && !target.is_in_volume() {
        progress.warn(format!(
            "--delete spares only the buckets that are known: {}",
            topology::unknown(cluster)
        ));
    }
    Ok(())
}

/// True if walking the end with the views `walked` leads to the other end, through directories that the filter admits.
fn reaches(plan: &Plan, walked: &[View], other: &[View]) -> bool {
    let Some(top) = other.iter().find(|view| view.way.is_empty()) else {
        return false;
    };
    walked.iter().filter(|view| view.volume == top.volume).any(|view| {
        way_in_volume(&view.names, &top.names).is_some_and(|rest| {
            let way = [&view.way[..], rest].concat();
            (1..=way.len()).all(|len| plan.options.filter.admits(&way[..len].join(&b'/'), true))
        })
    })
}

/// The views of one end: its own if it is in a volume, and one for each mount of a volume below it.
fn views(plan: &Plan, end: &Location, table: &[MountEntry]) -> Vec<View> {
    let Some(top) = end.local_path() else {
        let cluster = plan.cluster.as_ref().filter(|_| end.is_in_volume());
        let volume = cluster.and_then(|cluster| cluster.file.canonicalize().ok());
        return Vec::from_iter(volume.map(|volume| View {
            way: Vec::new(),
            volume,
            names: end.names.clone(),
        }));
    };

    // A mount that cannot tell what it shows is dead, and the copy fails there.
    let view = |way, mount: &MountEntry, path: &Path| {
        // A mounted snapshot is left out, because no copy can change it.
        let volume = mount.origin().filter(|_| !mount.is_snapshot())?.1.canonicalize().ok()?;
        Some(View {
            way,
            volume,
            names: names_of(mounts::volume_path(mount, path).ok()?.as_bytes()),
        })
    };
    let own = mounts::holding_resolved(&top)
        .ok()
        .flatten()
        .and_then(|mount| view(Vec::new(), &mount, &top));
    own.into_iter()
        .chain(mounts_below(end, table).filter_map(|(way, mount)| view(way, mount, &mount.point)))
        .collect()
}

/// The mounts strictly below a local end, each with the path from the end to its mount point.
fn mounts_below<'a>(end: &Location, table: &'a [MountEntry]) -> impl Iterator<Item = (Vec<Bytes>, &'a MountEntry)> {
    let top = end.local_path();
    table.iter().filter_map(move |mount| {
        let way = names_of(mount.point.strip_prefix(top.as_ref()?).ok()?.as_os_str().as_bytes());
        (!way.is_empty()).then_some((way, mount))
    })
}
