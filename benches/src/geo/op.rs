//! The lab's operations as system calls.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::fs::workload::write_small;
use crate::spec::Op;

/// The number of threads that create or remove files outside of the measurement.
pub const MAKERS: usize = 16;

/// True if another mount must create the files, so that this one has not cached them.
pub fn needs_another_author(op: Op) -> bool {
    matches!(op, Op::Read | Op::Stat)
}

/// Performs one operation. `at` is an existing file, and `fresh` the unused path for a create, mkdir or rename.
/// `number` counts the earlier operations.
pub fn perform(op: Op, at: &Path, fresh: &Path, number: usize, bytes: &[u8]) -> io::Result<()> {
    match op {
        Op::Create => write_small(fresh, bytes)?,
        Op::Mkdir => fs::create_dir(fresh)?,
        Op::Read | Op::Reread => {
            let mut content = Vec::with_capacity(bytes.len());
            File::open(at)?.read_to_end(&mut content)?;
            if content.len() != bytes.len() {
                return Err(io::Error::other(format!(
                    "{} bytes instead of {}",
                    content.len(),
                    bytes.len()
                )));
            }
        }
        Op::Stat => {
            fs::symlink_metadata(at)?;
        }
        Op::Write => OpenOptions::new().write(true).open(at)?.write_all(bytes)?,
        Op::Chmod => {
            let mode = if number.is_multiple_of(2) { 0o600 } else { 0o640 };
            fs::set_permissions(at, fs::Permissions::from_mode(mode))?;
        }
        Op::Unlink => fs::remove_file(at)?,
        Op::Rename | Op::Move => fs::rename(at, fresh)?,
    }
    Ok(())
}

/// Runs `work` on each item in its own thread and returns the results in order.
///
/// # Errors
/// The first error in that order, after all threads have ended.
pub fn in_parallel<T: Send, R: Send, E: From<io::Error> + Send>(
    all: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = all.into_iter().map(|one| scope.spawn(move || work(one))).collect();
        let died = |_| Err(io::Error::other("a thread panicked").into());
        let ends: Vec<Result<R, E>> = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(died))
            .collect();
        ends.into_iter().collect()
    })
}

/// Makes files of this size, several at a time.
pub fn make_all(paths: &[PathBuf], size: usize) -> io::Result<()> {
    let bytes = vec![b'x'; size];
    let parts = paths.chunks(paths.len().div_ceil(MAKERS).max(1));
    in_parallel(parts, |paths| {
        paths.iter().try_for_each(|path| write_small(path, &bytes))
    })
    .map(drop)
}
