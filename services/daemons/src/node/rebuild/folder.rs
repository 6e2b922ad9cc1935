//! Resets a node's data directory in crash-safe phases. A file in the directory records the phase, and the next start
//! resumes there: power may fail between phases or within one.
//!
//! 1. The replicas' files move into a subdirectory. This is decided once, before the first file moves. No replica runs
//!    until all have moved, so they stay dispensable.
//! 2. The directory counts as a new disk. It is formatted and the node runs, but knows its groups only from the
//!    configuration until it has asked the other nodes.
//! 3. The phase file is removed. The moved files remain for inspection.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context;
use cluster::error::{ErrorKind, Failure, Result};
use serde::{Deserialize, Serialize};

use super::MARKER;

/// Name of the phase file.
const NAME: &str = "anew";
/// The files to move. The *stamp*, which marks the directory as formatted, goes first: any version refuses data without
/// a stamp, whereas an empty log under the old stamp would be mistaken for a voter that has made no Paxos promise.
const MOVED: [&str; 6] = ["stamp", "log", "state", "replicas", "starts", MARKER];
const ASIDE: &str = "damaged-";

/// The progress of a reset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The files are being moved into this subdirectory.
    SetAside(String),
    /// The disk is new, and the node's membership is not yet known for every group.
    NewDisk,
}

/// The current phase, or `None` if no reset is in progress.
pub fn phase(data: &Path) -> Result<Option<Phase>> {
    let path = data.join(NAME);
    let text = match fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(Failure::from(
                anyhow::Error::from(error).context(path.display().to_string()),
            ));
        }
    };
    let phase: Option<Phase> = serde_json::from_slice(&text).ok();
    let is_sane = |phase: &Phase| match phase {
        Phase::SetAside(into) => into.strip_prefix(ASIDE).is_some_and(|time| time.parse::<u64>().is_ok()),
        Phase::NewDisk => true,
    };
    phase.filter(is_sane).map(Some).ok_or_else(|| {
        let problem = "this file, which records the progress of the node's rebuild, is damaged. Start the node \
            with an empty data directory and --initialise";
        Failure::new(ErrorKind::Damaged, format!("{}: {problem}", path.display()))
    })
}

/// Whether the directory holds no replica data.
pub fn is_empty(data: &Path) -> bool {
    MOVED.iter().all(|name| !data.join(name).exists())
}

/// Durably decides to set the directory's contents aside. Returns the subdirectory's name.
pub fn begin_set_aside(data: &Path) -> Result<String> {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    let into = format!("{ASIDE}{now}");
    save_phase(data, &Phase::SetAside(into.clone()))?;
    Ok(into)
}

/// Moves the remaining files and enters [`Phase::NewDisk`].
pub fn set_aside(data: &Path, into: &str) -> Result<PathBuf> {
    let aside = data.join(into);
    let doing = || format!("moving damaged files to {}", aside.display());
    fs::create_dir_all(&aside).with_context(doing)?;
    for name in MOVED {
        let from = data.join(name);
        if from.exists() {
            fs::rename(from, aside.join(name)).with_context(doing)?;
            sync(&aside).and_then(|()| sync(data)).with_context(doing)?;
        }
    }
    save_phase(data, &Phase::NewDisk)?;
    Ok(aside)
}

/// Marks an empty directory as a new disk.
pub fn prepare(data: &Path) -> Result {
    fs::create_dir_all(data).with_context(|| data.display().to_string())?;
    save_phase(data, &Phase::NewDisk)
}

/// Ends the reset, once the node's membership is known for every group.
pub fn finish(data: &Path) -> Result {
    let path = data.join(NAME);
    fs::remove_file(&path)
        .and_then(|()| sync(data))
        .with_context(|| path.display().to_string())?;
    Ok(())
}

/// Marks the directory as damaged. Durable on return: the next start must know, even after a power loss.
pub fn mark(data: &Path, failure: &str) -> std::io::Result<()> {
    let mut file = File::create(data.join(MARKER))?;
    file.write_all(failure.as_bytes())?;
    file.sync_all()?;
    sync(data)
}

/// Durable on return; a crash leaves the old phase or the new one.
fn save_phase(data: &Path, phase: &Phase) -> Result {
    let path = data.join(NAME);
    let text = serde_json::to_vec(phase).context("encoding the phase of the reset")?;
    net::replace_file(&path, &data.join("anew.new"), &text, None).with_context(|| path.display().to_string())?;
    Ok(())
}

fn sync(folder: &Path) -> std::io::Result<()> {
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn folder(names: &[&str]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for name in names {
            match *name {
                "log" | "state" => fs::create_dir(folder.path().join(name)).unwrap(),
                _ => fs::write(folder.path().join(name), name).unwrap(),
            }
        }
        folder
    }

    #[test]
    fn damaged_files_are_kept_aside_wherever_the_power_went_off() {
        // Before the phase is recorded, all files are in place and the damage is found again.
        let begun = folder(&MOVED);
        fs::write(begun.path().join("anew.new"), b"{").unwrap();
        assert_eq!(phase(begun.path()).unwrap(), None);
        let into = begin_set_aside(begun.path()).unwrap();
        assert_eq!(phase(begun.path()).unwrap(), Some(Phase::SetAside(into)));
        // Afterwards the reset resumes, however many files have moved, even if the subdirectory is missing.
        for moved in 0..=MOVED.len() {
            let folder = folder(&[&MOVED[..], &["lock", "members"]].concat());
            let (data, into) = (folder.path(), begin_set_aside(folder.path()).unwrap());
            for name in &MOVED[..moved] {
                fs::create_dir_all(data.join(&into)).unwrap();
                fs::rename(data.join(name), data.join(&into).join(name)).unwrap();
            }
            let Some(Phase::SetAside(found)) = phase(data).unwrap() else {
                panic!("{moved} have moved")
            };
            let aside = set_aside(data, &found).unwrap();
            assert_eq!(aside, data.join(&into));
            assert!(MOVED.iter().all(|name| aside.join(name).exists()) && is_empty(data));
            assert!(data.join("lock").exists() && data.join("members").exists());
            assert_eq!(phase(data).unwrap(), Some(Phase::NewDisk));
            finish(data).unwrap();
            assert_eq!(phase(data).unwrap(), None);
        }
    }

    #[test]
    fn new_disk_is_one_until_its_groups_have_spoken() {
        let parent = tempfile::tempdir().unwrap();
        let data = parent.path().join("node");
        assert!(is_empty(&data));
        prepare(&data).unwrap();
        assert!(is_empty(&data));
        assert_eq!(phase(&data).unwrap(), Some(Phase::NewDisk));
        fs::write(data.join("stamp"), b"formatted").unwrap();
        assert_eq!(phase(&data).unwrap(), Some(Phase::NewDisk));
        assert!(!is_empty(&data));
    }

    #[test]
    fn file_that_says_anything_else_is_refused() {
        let folder = folder(&MOVED);
        for text in [
            "",
            "\"old_disk\"",
            "{\"set_aside\":\"../x\"}",
            "{\"set_aside\":\"damaged-1/../..\"}",
            "\0\0",
        ] {
            fs::write(folder.path().join(NAME), text).unwrap();
            assert_eq!(phase(folder.path()).unwrap_err().kind, ErrorKind::Damaged, "{text}");
        }
    }
}
