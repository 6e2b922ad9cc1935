//! The options and the report of a copy, and the state that its tasks share: limits on memory, the record of hard
//! links, and the count of failures.
//!
//! Paths are relative to the *top*, the directory at which the copy starts.

use std::collections::{BTreeMap, BTreeSet, HashMap, hash_map};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use cluster::progress::{Counter, Progress};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};

use crate::filter::Filter;
use crate::tree::{Dir, Entry, Identity, Kind};

const FAILURES_LISTED_MAX: usize = 1000;
/// After so many failures without a success between them, a side is probably full or unreachable.
const FAILURES_IN_A_ROW_MAX: u64 = 1000;
/// Directories whose listings are in memory at once, not counting small ones.
const LISTINGS_MAX: usize = 32;
/// Entries that are being removed at once, over all directories.
pub const REMOVALS_MAX: usize = 256;
/// The most memory that a file is charged for its size. A larger file holds only the pieces that are being read, or the
/// parts that are being sent.
const FILE_KIB_MAX: u64 = 32 << 10;

/// How to copy.
#[derive(Clone)]
pub struct Options {
    /// The paths to copy.
    pub filter: Filter,
    /// Deletes what the source lacks.
    pub delete: bool,
    /// Only reports what would be done.
    pub dry_run: bool,
    /// The most files that are copied at once.
    pub parallel: u16,
    /// In bytes. Half is for the files under way, and half for the cluster's client.
    pub memory: u64,
    /// Called for each change of the target.
    pub on_action: Option<OnAction>,
}

/// Gets an action and its path from the top.
pub type OnAction = Arc<dyn Fn(Action, &str) + Send + Sync>;

/// A change of the target.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// A file or a link is written.
    Copy,
    /// A directory is created.
    Create,
    /// A file gets another mode or other extended attributes.
    Update,
    /// A file or a directory is deleted.
    Delete,
}

/// What a copy has done, or would do.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// Files and links that were written.
    pub copied: u64,
    /// The size of those files.
    pub bytes: u64,
    /// New directories.
    pub directories: u64,
    /// Files that only got another mode or other extended attributes.
    pub updated: u64,
    /// Files that the target had already.
    pub unchanged: u64,
    /// Files that are unchanged since their import, and whose objects have changed or are gone. They are not sent.
    pub outdated: u64,
    /// Files and directories that were deleted.
    pub deleted: u64,
    /// Special files, and symbolic links that a bucket cannot hold.
    pub ignored: u64,
    /// The number of paths that have failed.
    pub failed: u64,
    /// Those of them that have left the source since they were listed.
    pub vanished: u64,
    /// Those of them whose objects in an imported folder have other contents, which must not be overwritten.
    pub conflicts: u64,
    /// The first paths that have failed.
    pub failures: Vec<FailedPath>,
    /// A signal has ended the copy early.
    pub interrupted: bool,
}

/// A file or directory that was not copied or deleted.
#[derive(Clone, Debug, Serialize)]
pub struct FailedPath {
    /// Relative to the top directory of the copy.
    pub path: String,
    /// The cause.
    pub error: String,
}

pub(crate) struct State {
    pub options: Options,
    pub progress: Progress,
    /// The progress, in bytes.
    pub counter: Counter,
    pub report: Mutex<Report>,
    /// The target's top, unless a dry run would have to create it.
    pub top: Option<Dir>,
    /// The target has links, modes and directories: it is not a bucket.
    pub is_posix: bool,
    /// The mount points below the target. `--delete` does not empty them.
    pub mount_points: Vec<Bytes>,
    /// One permit for each directory that is being listed, whose large listing is in memory, or that is being emptied beside
    /// a sibling.
    pub listings: Semaphore,
    /// One permit for each entry that is being removed.
    pub removals: Semaphore,
    /// By directory, the names with a backslash that were written to a bucket. Some stores turn it into a slash.
    pub doubtful: Mutex<BTreeMap<Bytes, BTreeSet<Bytes>>>,
    /// For each source file with several names, the name in the target to which the others are linked.
    linked: Mutex<HashMap<Identity, Arc<OnceCell<FirstName>>>>,
    /// The target's files with several names that are up to date. The value is the identity of the source file that
    /// each is a copy of, or `None` if that has only one name.
    claimed: Mutex<HashMap<Identity, Option<Identity>>>,
    /// The memory for the files under way, one permit per KiB. Closed when the copy stops.
    memory: Arc<Semaphore>,
    /// The bytes that have been found to need copying so far: the total for `counter`.
    found_bytes: AtomicU64,
    failures_in_a_row: AtomicU64,
    is_stopped: AtomicBool,
}

impl Options {
    /// Half of `memory`, in KiB. It is at least enough for one large file, and for 1 KiB per parallel file.
    fn files_kib(&self) -> u64 {
        (self.memory >> 11).clamp(FILE_KIB_MAX.max(self.parallel.into()), u32::MAX.into())
    }
}

impl State {
    pub fn new(
        options: Options,
        progress: &Progress,
        top: Option<Dir>,
        is_posix: bool,
        mount_points: Vec<Bytes>,
    ) -> State {
        State {
            memory: Arc::new(Semaphore::new(options.files_kib() as usize)),
            options,
            progress: progress.clone(),
            counter: progress.count("bytes"),
            report: Mutex::default(),
            top,
            is_posix,
            mount_points,
            listings: Semaphore::new(LISTINGS_MAX),
            removals: Semaphore::new(REMOVALS_MAX),
            doubtful: Mutex::default(),
            linked: Mutex::default(),
            claimed: Mutex::default(),
            found_bytes: AtomicU64::new(0),
            failures_in_a_row: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Waits until there is memory for a file of this size. Each file is charged at least an equal share for `parallel`
    /// files, so the same semaphore also limits their number.
    pub async fn turn(&self, size: u64) -> io::Result<OwnedSemaphorePermit> {
        self.turn_for_whole(size.min(FILE_KIB_MAX << 10)).await
    }

    /// As [`State::turn`], for a file that is in memory all at once.
    pub async fn turn_for_whole(&self, size: u64) -> io::Result<OwnedSemaphorePermit> {
        let all_kib = self.options.files_kib();
        let kib = (size >> 10).clamp(all_kib / u64::from(self.options.parallel.max(1)), all_kib);
        self.memory
            .clone()
            .acquire_many_owned(kib as u32)
            .await
            .map_err(|_| io::ErrorKind::Interrupted.into())
    }

    /// True if the memory for files has room for all of a file of this size.
    pub fn can_hold_whole(&self, size: u64) -> bool {
        size >> 10 <= self.options.files_kib()
    }

    /// True if the target cannot be given this kind.
    pub fn leaves_out(&self, kind: Kind) -> bool {
        kind == Kind::Special || (kind == Kind::Symlink && !self.is_posix)
    }

    /// The cell for the name to which the other names of this source file are linked. Empty until one is up to date.
    pub fn first_name(&self, original: Identity) -> Arc<OnceCell<FirstName>> {
        self.linked.lock().entry(original).or_default().clone()
    }

    /// Records that the target's file `copy`, which has several names, is kept as the copy of the source's file
    /// `original` (`None` if that has one name). False if it is already kept for another source file.
    pub fn claim(&self, copy: Identity, original: Option<Identity>) -> bool {
        match self.claimed.lock().entry(copy) {
            hash_map::Entry::Occupied(claim) => original.is_some() && *claim.get() == original,
            hash_map::Entry::Vacant(free) => {
                free.insert(original);
                true
            }
        }
    }

    /// If the target is a bucket, adds the path's first component with a backslash to `doubtful`.
    pub fn note_written(&self, path: &Bytes) {
        let Some(at) = path.iter().position(|byte| *byte == b'\\').filter(|_| !self.is_posix) else {
            return;
        };
        let end = path[at..]
            .iter()
            .position(|byte| *byte == b'/')
            .map_or(path.len(), |len| at + len);
        let (directory, name) = split(&path.slice(..end));
        self.doubtful.lock().entry(directory).or_default().insert(name);
    }

    pub fn warn_of_plain_text(&self, path: &[u8]) {
        self.progress.warn(format_args!(
            "{:?} is encrypted in the source, but its copy is stored in plain text: to keep it encrypted, copy it into \
             an encrypted subvolume",
            shown(path)
        ));
    }

    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.memory.close();
    }

    pub fn check_running(&self) -> io::Result<()> {
        if self.is_stopped.load(Ordering::Relaxed) {
            Err(io::ErrorKind::Interrupted.into())
        } else {
            Ok(())
        }
    }

    pub fn expect_bytes(&self, bytes: u64) {
        self.counter.set_total(
            self.found_bytes
                .fetch_add(bytes, Ordering::Relaxed)
                .saturating_add(bytes),
        );
    }

    /// Counts an action in the report, and passes it to the callback.
    pub fn did(&self, action: Action, path: &[u8]) {
        self.failures_in_a_row.store(0, Ordering::Relaxed);
        let mut report = self.report.lock();
        *match action {
            Action::Copy => &mut report.copied,
            Action::Create => &mut report.directories,
            Action::Update => &mut report.updated,
            Action::Delete => &mut report.deleted,
        } += 1;
        if let Some(on_action) = &self.options.on_action {
            on_action(action, &String::from_utf8_lossy(path));
        }
    }

    /// As [`State::check`], for work on an entry of the source, which may have vanished since it was listed.
    pub async fn check_entry<T>(&self, path: &[u8], (from, entry): (&Dir, &Entry), result: io::Result<T>) -> Option<T> {
        let is_gone = |error: &io::Error| {
            matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle
            )
        };
        if result.as_ref().is_err_and(is_gone)
            && from
                .lookup(&entry.name)
                .await
                .map_or_else(|error| is_gone(&error), |found| found.is_none())
            && self.check_running().is_ok()
        {
            self.report.lock().vanished += 1;
            return self.check(
                path,
                Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    "it has vanished from the source",
                )),
            );
        }
        self.check(path, result)
    }

    /// Returns the value, or records the error as a failure of `path`. Errors after a stop are not recorded. Too many
    /// failures in a row stop the copy.
    pub fn check<T>(&self, path: &[u8], result: io::Result<T>) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(_) if self.check_running().is_err() => return None,
            Err(error) => error,
        };

        // These errors concern a single file, and a tree may have any number of such files. They do not count towards
        // the failures in a row.
        let is_own = matches!(
            error.kind(),
            io::ErrorKind::PermissionDenied
                | io::ErrorKind::NotFound
                | io::ErrorKind::InvalidFilename
                | io::ErrorKind::AlreadyExists
                | io::ErrorKind::FileTooLarge
        );
        let path = shown(path);
        self.progress.warn(format_args!("{path:?}: {error}"));
        let mut report = self.report.lock();
        report.failed += 1;
        if report.failures.len() < FAILURES_LISTED_MAX {
            report.failures.push(FailedPath {
                path,
                error: error.to_string(),
            });
        }
        if !is_own && self.failures_in_a_row.fetch_add(1, Ordering::Relaxed) + 1 == FAILURES_IN_A_ROW_MAX {
            self.progress
                .warn(format_args!("stopping after {FAILURES_IN_A_ROW_MAX} failures in a row"));
            self.stop();
        }
        None
    }
}

/// The name in the target to which the other names of a source's file are linked.
pub(crate) struct FirstName {
    pub path: Bytes,
    /// The identity of the target's file, if that was up to date already and had several names.
    pub kept: Option<Identity>,
}

/// The path of an entry of the directory at `path`.
pub(crate) fn join(path: &[u8], name: &Bytes) -> Bytes {
    if path.is_empty() {
        name.clone()
    } else {
        [path, name].join(&b'/').into()
    }
}

/// Splits a path into its directory, which is empty or ends in a slash, and its last name.
pub(crate) fn split(path: &Bytes) -> (Bytes, Bytes) {
    let start = path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
    (path.slice(..start), path.slice(start..))
}

fn shown(path: &[u8]) -> String {
    String::from_utf8_lossy(if path.is_empty() { b"." } else { path }).into_owned()
}
