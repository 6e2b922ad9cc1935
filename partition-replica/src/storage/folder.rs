//! A node's data directory: one process at a time, and only the node to which it belongs.
//!
//! The file `stamp` names the directory's format and owner. A disk that was formatted after the cluster's founding also
//! has a random *incarnation* there, so that its replicas are not mistaken for those of the node's lost disk, whose
//! Paxos promises they do not know.

use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use metadata::wire::{codec, row_codec};
use multicast::ids::{Incarnation, Level, ReplicaId};
use multicast::order;
use multicast::record::RECORD_VERSION;
use rustix::fs::{FlockOperation, flock};

use crate::config::FirstStart;
use crate::error::{Error, Result};
use crate::storage::wal;

/// The oldest format of a data directory that this program opens. The format is in the stamp, which is read first, so
/// that an unknown format is refused as such and not mistaken for damage.
///
/// A directory's format is raised when the first hosted group reaches a level whose log and rows older programs cannot
/// read.
const FORMAT: u32 = 5;
/// The newest format that this program opens.
const FORMAT_MAX: u32 = 13;
const _: () = assert!(
    matches!(
        (
            FORMAT,
            wal::FORMAT,
            RECORD_VERSION,
            order::rows::ROW_VERSION,
            row_codec::ROW_VERSION
        ),
        (5, 2, 2, 4, 1)
    ) && matches!(
        (codec::VERSION, codec::OUTCOME_VERSION, codec::CONTRIBUTION_VERSION),
        (1, 2, 2)
    ),
    "these formats exist on disks and must stay readable: add a new version at a new level instead of changing one"
);
const _: () = assert!(FORMAT_MAX == format_of(Level::NEWEST), "each level has its format");
const TITLE: &str = "globalfs node data\nformat ";
const INCARNATION: &str = "incarnation ";
/// Cluster setup leaves a file of this name in each node's data directory, so that the first start takes part in the
/// founding. That start deletes it, so that a directory emptied later is not mistaken for a founding one.
pub const INITIALISE_MARKER: &str = "initialise";
/// The file that says whose data directory this is. A node writes it at its first start.
pub const STAMP_FILE: &str = "stamp";
/// The file that records which groups have a replica here.
pub const HOSTING: &str = "replicas";
/// The file that caches the groups' memberships.
pub const MEMBERS: &str = "members";

const fn format_of(level: Level) -> u32 {
    FORMAT + level.0 as u32 - Level::FIRST.0 as u32
}

/// Identifies the owner of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The cluster's name.
    pub cluster: String,
    /// Fingerprint of the cluster's authority: two clusters may have the same name.
    pub authority: String,
    /// The node.
    pub node: ReplicaId,
}

impl Stamp {
    /// The stamp file's text. Only a later disk has an incarnation line, so that a program without incarnations refuses
    /// it instead of mistaking it for a founding disk.
    fn text(&self, format: u32, incarnation: Incarnation) -> String {
        let Stamp {
            cluster,
            authority,
            node,
        } = self;
        let mut text = format!(
            "{TITLE}{format}\ncluster {cluster}\nauthority {authority}\nnode {}\n",
            node.0
        );
        if incarnation != Incarnation::GENESIS {
            text.push_str(&format!("{INCARNATION}{:016x}\n", incarnation.0));
        }
        text
    }

    /// Parses the format and incarnation; `None` if `found` does not match this stamp.
    fn read(&self, found: &[u8]) -> Option<(u32, Incarnation)> {
        let found = std::str::from_utf8(found).ok()?;
        let begins = |format: &u32| found.starts_with(&self.text(*format, Incarnation::GENESIS));
        let format = (FORMAT..=FORMAT_MAX).find(begins)?;
        let end = found.strip_prefix(self.text(format, Incarnation::GENESIS).as_str())?;
        if end.is_empty() {
            return Some((format, Incarnation::GENESIS));
        }
        let number = u64::from_str_radix(end.strip_prefix(INCARNATION)?.trim_end(), 16).ok()?;
        let incarnation = Incarnation(number);
        (number != 0 && self.text(format, incarnation) == found).then_some((format, incarnation))
    }

    /// The error for a directory with a different stamp.
    fn refused(&self, path: &Path, found: &[u8]) -> Error {
        let found = String::from_utf8_lossy(found);
        let path = path.into();
        let format = found
            .strip_prefix(TITLE)
            .and_then(|rest| rest.lines().next()?.parse().ok());
        match format {
            Some(format) if !(FORMAT..=FORMAT_MAX).contains(&format) => Error::OtherFormat {
                path,
                found: format,
                spoken: FORMAT_MAX,
            },
            _ => {
                let expected = self.text(format.unwrap_or(FORMAT), Incarnation::GENESIS);
                let problem = format!(
                    "the stamp says \"{}\", but this node is \"{}\"",
                    shown(&found),
                    shown(&expected)
                );
                Error::ForeignData { path, problem }
            }
        }
    }
}

/// A locked data directory.
#[derive(Debug)]
pub struct DataFolder {
    path: PathBuf,
    stamp: Stamp,
    format: AtomicU32,
    incarnation: Incarnation,
    _lock: FolderLock,
}

/// An exclusive lock on a data directory.
#[derive(Debug)]
pub struct FolderLock(File);

impl FolderLock {
    /// Locks an existing directory; fails if another process holds the lock.
    pub fn take(path: &Path) -> Result<FolderLock> {
        let lock_path = path.join("lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path);
        let lock = lock.map_err(Error::file(&lock_path))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(FolderLock(lock)),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::Locked { path: path.into() }),
            Err(error) => Err(Error::File {
                path: lock_path,
                source: error.into(),
            }),
        }
    }
}

impl Drop for FolderLock {
    /// Unlocks explicitly: closing is not enough while a forked child that has not called exec shares the file.
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

impl DataFolder {
    /// Locks the directory and checks its stamp. An empty directory is stamped if `first_start` or the marker file
    /// allows it; otherwise it is refused, because the node's disk may have been lost.
    pub fn open(path: &Path, stamp: &Stamp, first_start: FirstStart) -> Result<DataFolder> {
        if first_start != FirstStart::No {
            fs::create_dir_all(path).map_err(Error::file(path))?;
        } else if !path.exists() {
            return Err(Error::NotInitialised { path: path.into() });
        }
        let lock = FolderLock::take(path)?;
        let (format, incarnation) = (AtomicU32::new(FORMAT), Incarnation::GENESIS);
        let mut folder = DataFolder {
            path: path.into(),
            stamp: stamp.clone(),
            format,
            incarnation,
            _lock: lock,
        };
        let (format, incarnation) = folder.check_stamp(stamp, first_start)?;
        (folder.format, folder.incarnation) = (AtomicU32::new(format), incarnation);
        // Only now is the directory known to be ours. Reading the log would bypass the volume's file permissions.
        if let Err(error) = fs::set_permissions(path, fs::Permissions::from_mode(0o700)) {
            tracing::warn!(
                path = %path.display(), %error,
                "other local users may be able to read the data directory; set its mode to 0700"
            );
        }
        Ok(folder)
    }

    /// Reads the disk's incarnation from the stamp, without locking or changing anything.
    pub fn disk_of(path: &Path, stamp: &Stamp) -> Result<Incarnation> {
        let file = path.join(STAMP_FILE);
        let found = fs::read(&file).map_err(Error::file(&file))?;
        let (_, incarnation) = stamp.read(&found).ok_or_else(|| stamp.refused(path, &found))?;
        Ok(incarnation)
    }

    /// Raises the stamp's format for a hosted group's level, so that an older program refuses the directory instead of
    /// reporting damage.
    pub fn note_level(&self, level: Level) -> Result<()> {
        let format = format_of(level);
        if format <= self.format.load(Ordering::Relaxed) {
            return Ok(());
        }
        let path = self.path.join(STAMP_FILE);
        self.write_stamp(&path, &self.stamp.text(format, self.incarnation))
            .map_err(Error::file(&path))?;
        self.format.store(format, Ordering::Relaxed);
        tracing::info!(format, %level, "data format raised; older versions can no longer open this directory");
        Ok(())
    }

    /// The incarnation assigned when the disk was formatted.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The log's directory.
    pub fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    /// The state store's directory.
    pub fn state(&self) -> PathBuf {
        self.path.join("state")
    }

    /// The path of the [`HOSTING`] file.
    pub fn hosting(&self) -> PathBuf {
        self.path.join(HOSTING)
    }

    /// The path of the [`MEMBERS`] file.
    pub fn directory(&self) -> PathBuf {
        self.path.join(MEMBERS)
    }

    fn check_stamp(&self, stamp: &Stamp, first_start: FirstStart) -> Result<(u32, Incarnation)> {
        let path = self.path.join(STAMP_FILE);
        let marker = self.path.join(INITIALISE_MARKER);
        let found = match fs::read(&path) {
            Ok(found) => stamp.read(&found).ok_or_else(|| stamp.refused(&self.path, &found))?,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if self.log().exists() || self.state().exists() {
                    let problem = "the directory contains data, but no stamp that identifies its owner".into();
                    return Err(Error::ForeignData {
                        path: self.path.clone(),
                        problem,
                    });
                }
                // `NewDisk` overrides the marker, which may have been copied back.
                let incarnation = match first_start {
                    FirstStart::NewDisk => draw_incarnation(),
                    FirstStart::Founding => Incarnation::GENESIS,
                    FirstStart::No if marker.exists() => Incarnation::GENESIS,
                    FirstStart::No => {
                        return Err(Error::NotInitialised {
                            path: self.path.clone(),
                        });
                    }
                };
                self.write_stamp(&path, &stamp.text(FORMAT, incarnation))
                    .map_err(Error::file(&path))?;
                (FORMAT, incarnation)
            }
            Err(source) => return Err(Error::File { path, source }),
        };
        match fs::remove_file(&marker) {
            Ok(()) => File::open(&self.path)
                .and_then(|folder| folder.sync_all())
                .map_err(Error::file(&marker))?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(source) => return Err(Error::File { path: marker, source }),
        }
        Ok(found)
    }

    /// Replaces the stamp durably, and syncs the directory's own name too.
    fn write_stamp(&self, path: &Path, stamp: &str) -> std::io::Result<()> {
        net::replace_file(path, &self.path.join("stamp.new"), stamp.as_bytes(), None)?;
        match self.path.canonicalize()?.parent() {
            Some(parent) => File::open(parent)?.sync_all(),
            None => Ok(()),
        }
    }
}

/// A random incarnation other than the founding one.
fn draw_incarnation() -> Incarnation {
    Incarnation(crate::random_u64().max(1))
}

/// Shortens a stamp to one line for an error message; the file may hold anything.
fn shown(stamp: &str) -> String {
    stamp.trim().chars().take(300).collect::<String>().replace('\n', ", ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    fn stamp(cluster: &str, authority: &str, node: u32) -> Stamp {
        Stamp {
            cluster: cluster.into(),
            authority: authority.into(),
            node: ReplicaId(node),
        }
    }

    #[test]
    fn closed_directory_is_unlocked_despite_a_forked_child() {
        let folder = tempfile::tempdir().unwrap();
        let lock = FolderLock::take(folder.path()).unwrap();
        // As a child has it until it begins its program.
        let _inherited = lock.0.try_clone().unwrap();
        assert!(FolderLock::take(folder.path()).is_err());
        drop(lock);
        FolderLock::take(folder.path()).unwrap();
    }

    #[test]
    fn folder_in_use_or_of_another_node_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let open = |cluster, authority, node| {
            DataFolder::open(folder.path(), &stamp(cluster, authority, node), FirstStart::Founding)
        };
        let held = open("c", "a", 1).unwrap();
        assert!(matches!(open("c", "a", 1), Err(Error::Locked { .. })));
        drop(held);
        assert!(matches!(open("c", "a", 2), Err(Error::ForeignData { .. })));
        assert!(matches!(open("d", "a", 1), Err(Error::ForeignData { .. })));
        assert!(
            matches!(open("c", "b", 1), Err(Error::ForeignData { .. })),
            "same name, another authority"
        );
        assert!(open("c", "a", 1).is_ok());
        fs::create_dir(folder.path().join("log")).unwrap();
        fs::remove_file(folder.path().join(STAMP_FILE)).unwrap();
        assert!(matches!(open("c", "a", 1), Err(Error::ForeignData { .. })));
    }

    #[test]
    fn folder_without_data_is_initialised_once_and_on_demand_only() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("node");
        let open = |first| DataFolder::open(&folder, &stamp("c", "a", 1), first).map(|folder| folder.incarnation());
        let refused = open(FirstStart::No).unwrap_err();
        assert!(matches!(refused, Error::NotInitialised { .. }));
        assert!(refused.to_string().contains("--initialise"), "{refused}");
        assert!(!folder.exists());
        fs::create_dir(&folder).unwrap();
        assert!(matches!(open(FirstStart::No), Err(Error::NotInitialised { .. })));
        fs::write(folder.join(INITIALISE_MARKER), b"").unwrap();
        assert_eq!(open(FirstStart::No).unwrap(), Incarnation::GENESIS);
        assert!(!folder.join(INITIALISE_MARKER).exists());
        open(FirstStart::No).unwrap();
        // The disk is lost.
        fs::remove_dir_all(&folder).unwrap();
        fs::create_dir(&folder).unwrap();
        assert!(matches!(open(FirstStart::No), Err(Error::NotInitialised { .. })));
        let first = open(FirstStart::NewDisk).unwrap();
        assert_ne!(
            first,
            Incarnation::GENESIS,
            "a disk formatted later is not one of the founding"
        );
        assert_eq!(open(FirstStart::No).unwrap(), first);
        assert_eq!(
            open(FirstStart::NewDisk).unwrap(),
            first,
            "the directory is formatted once"
        );
        assert_eq!(
            open(FirstStart::Founding).unwrap(),
            first,
            "nor does it become one later"
        );
        // Lost again, and a backup of the marker with it: the operator says that the disk is new.
        fs::remove_dir_all(&folder).unwrap();
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join(INITIALISE_MARKER), b"").unwrap();
        let second = open(FirstStart::NewDisk).unwrap();
        assert!(second != Incarnation::GENESIS && second != first);
        assert!(!folder.join(INITIALISE_MARKER).exists());
    }

    #[test]
    fn data_of_another_format_are_named_so_and_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let open = || DataFolder::open(folder.path(), &stamp("c", "a", 1), FirstStart::NewDisk);
        drop(open().unwrap());
        let path = folder.path().join(STAMP_FILE);
        let now = fs::read_to_string(&path).unwrap();
        for format in [FORMAT - 1, FORMAT_MAX + 1] {
            let other = now.replace(&format!("format {FORMAT}\n"), &format!("format {format}\n"));
            assert_ne!(other, now);
            fs::write(&path, &other).unwrap();
            let refused = open().unwrap_err();
            assert!(
                matches!(refused, Error::OtherFormat { found, spoken: FORMAT_MAX, .. } if found == format),
                "{refused}"
            );
            assert_eq!(
                refused.class(),
                crate::ErrorClass::Caller,
                "nothing is damaged, so nothing may be set aside"
            );
            assert_eq!(fs::read_to_string(&path).unwrap(), other);
        }
    }

    #[test]
    fn level_raises_the_format_for_good() {
        let folder = tempfile::tempdir().unwrap();
        let open = |first| DataFolder::open(folder.path(), &stamp("c", "a", 1), first).unwrap();
        let written = || fs::read_to_string(folder.path().join(STAMP_FILE)).unwrap();
        let opened = open(FirstStart::NewDisk);
        opened.note_level(Level::FIRST).unwrap();
        assert!(
            written().contains("\nformat 5\n"),
            "the first release can open the format: {}",
            written()
        );
        opened.note_level(Level::NEWEST).unwrap();
        let raised = written();
        assert!(raised.contains(&format!("\nformat {FORMAT_MAX}\n")), "{raised}");
        let incarnation = opened.incarnation();
        drop(opened);
        let opened = open(FirstStart::No);
        assert_eq!(opened.incarnation(), incarnation);
        opened.note_level(Level::FIRST).unwrap();
        assert_eq!(written(), raised);
    }

    #[test]
    fn stamp_with_a_damaged_incarnation_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let open = || DataFolder::open(folder.path(), &stamp("c", "a", 1), FirstStart::NewDisk);
        drop(open().unwrap());
        let path = folder.path().join(STAMP_FILE);
        let good = fs::read_to_string(&path).unwrap();
        for end in [
            "incarnation 0000000000000000\n",
            "incarnation 12\n",
            "incarnation \n",
            "incarnation",
            "x",
        ] {
            let start = stamp("c", "a", 1).text(FORMAT, Incarnation::GENESIS);
            fs::write(&path, format!("{start}{end}")).unwrap();
            assert!(matches!(open(), Err(Error::ForeignData { .. })), "{end}");
        }
        fs::write(&path, good).unwrap();
        assert!(open().is_ok());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn folder_with_any_bytes_as_its_stamp_is_refused(bytes in proptest::collection::vec(any::<u8>(), 0..500)) {
            let folder = tempfile::tempdir().unwrap();
            fs::write(folder.path().join(STAMP_FILE), bytes).unwrap();
            let opened = DataFolder::open(folder.path(), &stamp("c", "a", 1), FirstStart::NewDisk);
            let refused = matches!(opened, Err(Error::ForeignData { .. }));
            prop_assert!(refused);
        }
    }
}
