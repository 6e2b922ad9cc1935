//! Finds the imported files of a restored state that could not be read.
//!
//! A backup has the names of imported files, but their bytes may be only in their *source*, an outside bucket. So the
//! source must still have them, and the new cluster needs its keys. Only the lack of those holds a restore up: the
//! objects of a lake in use change all the time, and no other backup would bring them back.

use std::collections::{BTreeMap, BTreeSet};

use cluster::error::Result;
use cluster::progress::Progress;
use cluster::text::plain;
use health::promises::some_of;

use super::rebuild::Findings;
use crate::source::comparison::{PARTS, Sought, Troubles, Unlisted};

/// The keys of further lost objects of one source are not kept.
const KEYS_MAX: usize = 1000;

/// Reports what the sources cannot supply of `uncopied`, the slices of files and snapshots that no bucket has.
pub(super) async fn check(uncopied: Sought<'_>, findings: &mut Findings, progress: &Progress) -> Result {
    let sources_of_files = uncopied.sources_of_files();
    let mut troubles = Troubles::default();
    let missing = uncopied.missing(progress, &mut troubles).await?;
    for Unlisted { source, error } in troubles.unlisted {
        let problem = format!(
            "the imported files of source {} cannot be read without its bucket and its keys: {}",
            plain(&source),
            plain(&error.to_string())
        );
        if sources_of_files.contains(&source) {
            findings.losses.push(problem);
        } else {
            progress.warn(format!("in snapshots, {problem}"));
        }
    }
    for (source, hindrances) in troubles.hindrances {
        for sentence in hindrances.describe(&source) {
            findings.damage.push(format!("imported files {sentence}"));
        }
    }

    let mut of_files: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut of_snapshots = BTreeMap::new();
    for part in 0..PARTS {
        for held in missing.part(part)? {
            let Some(slice) = held.blob.slice() else { continue };
            let by_source = if held.is_past { &mut of_snapshots } else { &mut of_files };
            let keys = by_source.entry(plain(&slice.object.source)).or_default();
            if keys.len() < KEYS_MAX {
                keys.insert(plain(&slice.object.key));
            }
        }
    }
    for (source, keys) in of_files {
        findings.damage.push(format!(
            "imported files cannot be read until their `globalfs import` is repeated, because objects of source {source} \
             have changed or are gone: {}",
            some_of(keys)
        ));
    }
    for (source, keys) in of_snapshots {
        progress.warn(format!(
            "snapshots have imported files that cannot be read, because objects of source {source} have changed or are \
             gone: {}",
            some_of(keys)
        ));
    }
    Ok(())
}
