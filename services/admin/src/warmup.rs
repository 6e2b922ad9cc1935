//! Makes a mount load files into its region's cache nodes, or else into its own disk cache.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use datastore::Warm;
use fs_client::{WARMED_BYTES_MAX, Warmed};
use fs_fuse::mounts;
use parking_lot::Mutex;
use rustix::io::Errno;

/// The maximum number of problems that are recorded.
const PROBLEMS_MAX: usize = 100;
const LIST_BYTES_MAX: u64 = 1 << 30;

/// The result of one pass over the files.
#[derive(Default)]
struct Tally {
    bytes: u64,
    cached: u64,
    problems: Vec<String>,
}

impl Tally {
    fn note(&mut self, path: &Path, problem: impl std::fmt::Display) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(format!("{}: {problem}", path.display()));
        }
    }
}

/// The result of [`run`].
pub struct Report {
    /// The number of regular files.
    pub files: usize,
    /// The size of their blobs.
    pub bytes: u64,
    /// The bytes that are cached, or that were evicted.
    pub cached: u64,
    /// The first problems, each with its path.
    pub problems: Vec<String>,
}

/// Walks the paths and acts on their files. After loading it checks again, because a small cache evicts the first ones.
pub fn run(paths: &[PathBuf], action: Warm, threads: u16, progress: &Progress) -> Result<Report> {
    let mut walked = Tally::default();
    let files = walk(paths, &mut walked)?;
    let Tally {
        bytes,
        mut cached,
        mut problems,
    } = pass(&files, action, threads, progress);
    if action == Warm::Load {
        cached = pass(&files, Warm::Check, threads, progress).cached;
    }
    problems.append(&mut walked.problems);
    Ok(Report {
        files: files.len(),
        bytes,
        cached,
        problems,
    })
}

/// Reads a list of paths from a file, or from the standard input if the name is `-`.
pub fn read_list(list: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let reader: Box<dyn Read> = if list == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(fs::File::open(list)?)
    };
    let mut bytes = Vec::new();
    reader.take(LIST_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    anyhow::ensure!(
        bytes.len() as u64 <= LIST_BYTES_MAX,
        "the list exceeds the size limit: name directories instead"
    );
    parse_list(&bytes)
}

/// Paths end with a line break, or with a zero byte as `find -print0` writes them.
fn parse_list(bytes: &[u8]) -> anyhow::Result<Vec<PathBuf>> {
    anyhow::ensure!(
        !bytes.starts_with(b"\xff\xfe") && !bytes.starts_with(b"\xfe\xff"),
        "the list is encoded as UTF-16: save it as UTF-8"
    );
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let ends: &[u8] = if bytes.contains(&0) { b"\0" } else { b"\r\n" };
    let lines = bytes
        .split(|byte| ends.contains(byte))
        .filter(|line| !line.trim_ascii().is_empty());
    Ok(lines.map(|line| OsStr::from_bytes(line).into()).collect())
}

/// The regular files with their lengths. Follows symbolic links only among `paths`, and stays in their mounts.
fn walk(paths: &[PathBuf], tally: &mut Tally) -> Result<Vec<(PathBuf, u64)>> {
    let (mut files, mut devices, mut seen) = (Vec::new(), Vec::new(), std::collections::BTreeSet::new());
    for top in paths {
        let found = match fs::metadata(top) {
            Ok(found) => found,
            Err(error) => {
                tally.note(top, error);
                continue;
            }
        };
        if !devices.contains(&found.dev()) {
            let real = fs::canonicalize(top).or_kind_with(ErrorKind::InvalidInput, || top.display().to_string())?;
            mounts::holding(&real)?.ok_or_else(|| {
                Failure::new(
                    ErrorKind::InvalidInput,
                    format!("{} is not in a GlobalFS mount", top.display()),
                )
            })?;
            devices.push(found.dev());
        }
        let (device, mut waiting) = (found.dev(), vec![(top.clone(), found)]);
        while let Some((path, found)) = waiting.pop() {
            if found.dev() != device || !seen.insert((device, found.ino())) {
                continue;
            }
            if found.is_file() {
                files.push((path, found.len()));
            } else if found.is_dir() {
                let entries = fs::read_dir(&path).map_or_else(|error| vec![Err(error)], Iterator::collect);
                for entry in entries {
                    match entry.and_then(|entry| Ok((entry.path(), entry.metadata()?))) {
                        Ok(entry) => waiting.push(entry),
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        Err(error) => tally.note(&path, error),
                    }
                }
            }
        }
    }
    Ok(files)
}

/// Applies `action` to all files. Each thread takes one file at a time, and works through it in steps.
fn pass(files: &[(PathBuf, u64)], action: Warm, threads: u16, progress: &Progress) -> Tally {
    let total = files.iter().map(|(_, len)| *len).fold(0, u64::saturating_add);
    let counter = progress.count("bytes");
    counter.set_total(total);
    counter.set_subject(match action {
        Warm::Load => "loading",
        Warm::Check => "checking",
        Warm::Evict => "evicting",
    });
    let (tally, next) = (Mutex::new(Tally::default()), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some((path, len)) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let mut offset = Some(0);
                    while let Some(from) = offset {
                        let warmed = step(path, action, from).unwrap_or_else(|why| Warmed {
                            problem: Some(why),
                            ..Warmed::default()
                        });
                        counter.advance(warmed.next.unwrap_or(*len).saturating_sub(from));
                        let mut tally = tally.lock();
                        (tally.bytes, tally.cached, offset) =
                            (tally.bytes + warmed.bytes, tally.cached + warmed.cached, warmed.next);
                        if let Some(problem) = warmed.problem {
                            tally.note(path, problem);
                        }
                    }
                }
            });
        }
    });
    tally.into_inner()
}

/// Has the mount apply `action` to a file from `offset` on, by reading a special extended attribute. The reply has the
/// offset of the next step, if there is one.
fn step(path: &Path, action: Warm, offset: u64) -> std::result::Result<Warmed, String> {
    let mut value = [0; WARMED_BYTES_MAX];
    match rustix::fs::getxattr(path, Warmed::attribute(action, offset), &mut value[..]) {
        Ok(len) => Warmed::decode(&value[..len]).ok_or_else(|| "the mount sent an invalid reply".into()),
        // The file was removed meanwhile.
        Err(Errno::NOENT | Errno::STALE) => Ok(Warmed::default()),
        Err(errno) => Err(errno.to_string()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn lists_are_read_as_editors_and_find_write_them() {
        for list in [
            &b"/a b\n/c\n"[..],
            b"\xef\xbb\xbf/a b\r\n\r\n/c",
            b"/a b\r/c\r",
            b"/a b\0/c\0",
        ] {
            assert_eq!(parse_list(list).unwrap(), ["/a b", "/c"].map(PathBuf::from), "{list:?}");
        }
        assert!(
            parse_list(b"\xff\xfe/\0a\0")
                .unwrap_err()
                .to_string()
                .contains("UTF-16")
        );
    }
}
