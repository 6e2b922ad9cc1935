//! Enters sources, and the imports that the nodes are to repeat, into the *topology*, the cluster's configuration.

use std::cell::Cell;
use std::time::Duration;

use cluster::config::Cluster;
use cluster::config::sources::{FOLLOWS_MAX, FollowedImport, SourceEntry};
use cluster::config::topology::{Topology, portable};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::path_failure;
use metadata::wire::sources::{SOURCES_MAX, SourceState};

use super::Prepared;
use crate::operator::Operator;
use crate::source;

/// Adds a source, brings a removed one back, or gives one other settings or another folder. Returns the cluster with
/// that change.
pub(super) async fn register(operator: &Operator<'_>, prepared: &Prepared) -> Result<Cluster> {
    let Prepared { name, folder, .. } = prepared;
    let cluster = operator.cluster;
    let base = cluster.file.parent().unwrap_or(&cluster.file);
    let wanted = portable(base, &prepared.bucket);
    // The caller has compared its settings with these.
    let checked = cluster.sources.get(name).map(|entry| portable(base, &entry.bucket));

    source::change(operator, |next: &mut Topology| {
        let source_count = next.sources.len();
        let Some(entry) = next.sources.get_mut(name) else {
            if source_count >= SOURCES_MAX {
                let problem =
                    format!("the cluster has had {SOURCES_MAX} sources, which is its limit: use `globalfs copy`");
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
            next.sources
                .insert(name.clone(), SourceEntry::new(wanted.clone(), folder));
            return Ok(());
        };
        if entry.bucket.url != wanted.url {
            return Err(source::name_taken(name, entry));
        }
        if entry.bucket != wanted && Some(&entry.bucket) != checked.as_ref() {
            return Err(source::changed_meanwhile(name));
        }
        match entry.state {
            SourceState::Closed => return Err(source::being_removed(name)),
            // The objects of its earlier files may have been deleted, so the source must never be `Open` again, in which
            // state it counts as holding them.
            SourceState::Removed => {
                *entry = SourceEntry::new(wanted.clone(), folder);
                entry.state = SourceState::Adopting;
                entry.is_adopted = true;
            }
            SourceState::Open | SourceState::Adopting => {
                entry.bucket = wanted.clone();
                entry.include(folder);
            }
        }
        Ok(())
    })
    .await
}

/// Lets the nodes repeat an import into `target`. It replaces an earlier one of the same folder into the same directory.
pub(super) async fn follow(operator: &Operator<'_>, prepared: &Prepared, target: &str, interval: Duration) -> Result {
    let directory = operator
        .client
        .stat(target)
        .await
        .map_err(|error| path_failure(target, error))?;
    let followed = FollowedImport {
        folder: prepared.folder.clone(),
        directory: directory.ino.0,
        home: directory.home.0,
        region: prepared.region.clone(),
        interval_s: interval.as_secs(),
        options: prepared.options,
    };
    let name = &prepared.name;
    let changed = source::change(operator, |next: &mut Topology| {
        let entry = next.sources.get_mut(name);
        let Some(entry) = entry.filter(|entry| entry.state < SourceState::Closed) else {
            return Err(source::being_removed(name));
        };
        entry
            .follows
            .retain(|other| other.folder != followed.folder || other.directory != followed.directory);
        if entry.follows.len() >= FOLLOWS_MAX {
            let problem = format!(
                "the nodes follow {FOLLOWS_MAX} imports of source {name}, which is the limit: follow a folder above them \
                 after `globalfs source unfollow {name}`"
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        entry.follows.push(followed.clone());
        Ok(())
    });
    changed.await.map(drop)
}

/// Ends all followed imports of a source, and returns their number. The files stay.
pub async fn unfollow(operator: &Operator<'_>, name: &str) -> Result<usize> {
    source::find(operator.cluster, name)?;
    let ended_count = Cell::new(0);
    source::change(operator, |next: &mut Topology| {
        if let Some(entry) = next.sources.get_mut(name) {
            // A repetition of this edit may find it done.
            ended_count.set(ended_count.get().max(entry.follows.len()));
            entry.follows.clear();
        }
        Ok(())
    })
    .await?;
    Ok(ended_count.get())
}
