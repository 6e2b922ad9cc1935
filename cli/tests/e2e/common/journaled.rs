//! Work on a mount with `durability=fsync`, and the check of what that mode promises: a successful `fsync` keeps
//! the changes of its inode and all before them, and of the later ones only the latest are lost.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::files::{Random, StopAtEnd, exists, names};

const CHANGES_PER_SERIES: u64 = 24;
/// Without it these workers, which hardly wait, would take the processors from everything else.
const PAUSE: Duration = Duration::from_millis(10);

type Files = BTreeMap<String, Arc<[u8]>>;

/// Changes in a new directory, up to the first failure.
struct Series {
    /// The directory, below the mount.
    path: String,
    /// The states that it may be in: the last one that was synced, and each one since. `None` is no directory.
    possible: Vec<Option<Files>>,
}

/// The only user of its mount: a loss is reported once per login, so another thread could take the report.
pub struct JournalWorker {
    name: String,
    mount: PathBuf,
    /// The directories in which it makes its own, below the mount.
    parents: Vec<String>,
    random: Random,
    /// The errors that it may get.
    allowed: Vec<i32>,
    unchecked: Vec<Series>,
    begun: u64,
    /// Successful calls of `fsync`.
    pub synced: u64,
}

impl JournalWorker {
    pub fn new(name: &str, mount: &Path, parents: Vec<String>, random: Random, allowed: Vec<i32>) -> JournalWorker {
        let (name, mount) = (name.to_owned(), mount.to_owned());
        JournalWorker {
            name,
            mount,
            parents,
            random,
            allowed,
            unchecked: Vec::new(),
            begun: 0,
            synced: 0,
        }
    }

    fn run_series(&mut self) {
        self.begun += 1;
        let parent = &self.parents[self.random.below(self.parents.len() as u64) as usize];
        let mut series = Series {
            path: format!("{parent}/{}-{}", self.name, self.begun),
            possible: vec![None],
        };
        if let Err(error) = self.change(&mut series) {
            let is_allowed = error.raw_os_error().is_some_and(|errno| self.allowed.contains(&errno));
            assert!(is_allowed, "{}: a change in {} failed: {error}", self.name, series.path);
            thread::sleep(10 * PAUSE);
        }
        self.unchecked.push(series);
    }

    /// Records each state before the call that leads to it, because a call that fails may still take effect.
    fn change(&mut self, Series { path, possible }: &mut Series) -> io::Result<()> {
        let mut files = Files::new();
        possible.push(Some(files.clone()));
        fs::create_dir(self.mount.join(&path))?;
        let directory = File::open(self.mount.join(&path))?;
        // Through the descriptor, so that a series ends with its mount and does not continue on the next one.
        let at = |name: &str| format!("/proc/self/fd/{}/{name}", directory.as_raw_fd());
        for number in 1..=CHANGES_PER_SERIES {
            let (new, kind) = (format!("file-{number}"), self.random.below(6));
            let mut existing = || {
                files
                    .keys()
                    .nth(self.random.below(files.len().max(1) as u64) as usize)
                    .cloned()
            };
            let mut written = None;
            match (kind, existing(), existing()) {
                (0, Some(name), _) => {
                    files.remove(&name);
                    possible.push(Some(files.clone()));
                    fs::remove_file(at(&name))?;
                }
                (1 | 2, Some(from), Some(other)) => {
                    let to = if kind == 1 && other != from { other } else { new };
                    let content = files.remove(&from).unwrap();
                    files.insert(to.clone(), content);
                    possible.push(Some(files.clone()));
                    fs::rename(at(&from), at(&to))?;
                }
                _ => {
                    let content: Arc<[u8]> = self.random.bytes(if kind == 3 { 20_000 } else { 30 }).into();
                    for content in [Arc::default(), content.clone()] {
                        files.insert(new.clone(), content);
                        possible.push(Some(files.clone()));
                    }
                    write_and_close(&at(&new), &content)?;
                    written = Some(at(&new));
                }
            }
            if number == CHANGES_PER_SERIES || self.random.below(8) == 0 {
                directory.sync_all()?;
                // A file's content comes after the last change of its directory.
                written.map(|path| File::open(path)?.sync_all()).transpose()?;
                possible.drain(..possible.len() - 1);
                self.synced += 1;
            }
            thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// Compares the series since the last check with what another mount shows, which must have caught up.
    pub fn check(&mut self, mount: &Path) {
        let (count, mut cut_short) = (self.unchecked.len(), 0);
        for Series { path, possible } in self.unchecked.drain(..) {
            let directory = mount.join(&path);
            let read = |name: String| (name.clone(), fs::read(directory.join(name)).unwrap().into());
            let found: Option<Files> = exists(&directory).then(|| names(&directory).into_iter().map(read).collect());
            assert!(
                possible.contains(&found),
                "{path} has {:?}; since its last fsync it had {:#?}",
                lengths(&found),
                possible
                    .iter()
                    .map(|state| format!("{:?}", lengths(state)))
                    .collect::<Vec<_>>()
            );
            cut_short += usize::from(possible.len() > 1);
        }
        eprintln!(
            "{}: checked {count} series, of which {cut_short} ended with an error",
            self.name
        );
    }
}

fn lengths(state: &Option<Files>) -> Option<BTreeMap<&String, usize>> {
    state
        .as_ref()
        .map(|files| files.iter().map(|(name, content)| (name, content.len())).collect())
}

/// Unlike dropping a file, this returns the error of `close`, which can report a loss.
#[allow(unsafe_code)]
fn write_and_close(path: &str, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    // SAFETY: `into_raw_fd` has given up the descriptor, so nothing else uses or closes it.
    if unsafe { libc::close(file.into_raw_fd()) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Lets the workers work during `disturb`, which must start no process itself: that would close their files.
pub fn journal_while(workers: &mut [JournalWorker], disturb: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopAtEnd(&stop);
        for worker in workers {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    worker.run_series();
                }
            });
        }
        disturb();
    });
}
