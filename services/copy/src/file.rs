//! Brings one file or symbolic link of the target up to date.
//!
//! Hard links are preserved, except in a bucket. Of a source file with several names, one name is copied, or is found
//! to be up to date. That is its *first name*, and the other names become hard links to it.

use std::io;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use crate::compare::{self, Need};
use crate::state::{Action, FirstName, State, split};
use crate::tree::{Dir, Entry, Identity, Kind, Opened, PIECE_BYTES, Writer, descend};

/// An entry of the source, and its place in the target. `job` also keeps subdirectories in this form.
pub struct FileCopy {
    /// The source directory that contains `entry`.
    pub from: Dir,
    pub entry: Entry,
    /// The target directory. `None` if a dry run would have to create it.
    pub into: Option<Dir>,
    /// The path of the copy, relative to the target's top directory.
    pub path: Bytes,
    /// What the target has at `path` now. When a tree is copied, this is a directory only if `entry` is one.
    pub old: Option<Entry>,
    need: Need,
}

impl FileCopy {
    /// Compares `entry` with `old`, unless they are directories.
    pub async fn new(from: Dir, entry: Entry, into: Option<Dir>, path: Bytes, old: Option<Entry>) -> FileCopy {
        let need = match (&into, &old, entry.kind) {
            // Boxed, because most files of a first run have nothing to be compared with.
            (Some(into), Some(old), Kind::File | Kind::Symlink) => {
                Box::pin(compare::need((&from, &entry), (into, old))).await
            }
            _ => Need::Content,
        };
        FileCopy {
            from,
            entry,
            into,
            path,
            old,
            need,
        }
    }

    /// Returns true if the file needs no work, and then counts it in the report as ignored or unchanged.
    pub fn count_if_done(&mut self, state: &State) -> bool {
        if state.leaves_out(self.entry.kind) {
            let what = if self.entry.kind == Kind::Special {
                "a device, pipe or socket"
            } else {
                "a symbolic link"
            };
            state.progress.warn(format_args!(
                "{:?} is {what}, and is left out",
                String::from_utf8_lossy(&self.path)
            ));
            state.report.lock().ignored += 1;
            return true;
        }

        // Names that are separate files in the source must not stay hard links of one file in the target.
        if self.need == Need::Nothing && self.kept().is_some_and(|copy| !state.claim(copy, self.entry.shared)) {
            self.need = Need::Content;
        }

        // A file with several names is done only if this name becomes its first name, or is already linked to that.
        let is_linked = |identity| {
            let first = state.first_name(identity);
            first.set(self.as_first()).is_ok() || first.get().is_some_and(|first| self.is_linked_to(first))
        };
        let is_settled = self.need == Need::Nothing && self.shared(state).is_none_or(is_linked);
        state.report.lock().unchanged += u64::from(is_settled);
        is_settled
    }

    /// The identity of the source file, if it has several names and the target supports hard links.
    fn shared(&self, state: &State) -> Option<Identity> {
        self.entry.shared.filter(|_| state.is_posix)
    }

    /// The identity of the target's file, if that is up to date and has several names.
    fn kept(&self) -> Option<Identity> {
        self.old.as_ref().filter(|_| self.need == Need::Nothing)?.shared
    }

    fn as_first(&self) -> FirstName {
        FirstName {
            path: self.path.clone(),
            kept: self.kept(),
        }
    }

    /// True if this path and `first` already name the same up-to-date file of the target.
    fn is_linked_to(&self, first: &FirstName) -> bool {
        first.kept.is_some() && first.kept == self.old.as_ref().and_then(|old| old.shared)
    }

    pub fn bytes_to_copy(&self) -> u64 {
        if self.entry.kind == Kind::File && self.need == Need::Content {
            self.entry.size
        } else {
            0
        }
    }

    /// Does the work and counts it in the report. True if it has changed anything, or would have in a dry run.
    pub async fn run(&self, state: &State) -> io::Result<bool> {
        let met = match self.shared(state) {
            Some(identity) => self.write_or_link(state, identity).await?,
            None => self.write(state).await?,
        };
        if met == Need::Nothing {
            state.report.lock().unchanged += 1;
            return Ok(false);
        }
        state.did(
            if met == Need::Content {
                Action::Copy
            } else {
                Action::Update
            },
            &self.path,
        );
        let mut report = state.report.lock();
        report.bytes = report.bytes.saturating_add(self.bytes_to_copy());
        Ok(true)
    }

    /// Writes what the copy lacks, except in a dry run. Returns the need that it has met.
    async fn write(&self, state: &State) -> io::Result<Need> {
        let Some(into) = self.into.as_ref().filter(|_| !state.options.dry_run) else {
            return Ok(self.need);
        };
        let (_, name) = split(&self.path);
        match (self.need, &self.old) {
            (Need::Nothing, _) => {}
            (Need::Attributes, Some(old)) => {
                into.set_attributes(old, &self.entry, self.from.xattrs(&self.entry).await?)
                    .await?
            }
            _ if self.entry.kind == Kind::Symlink => {
                into.symlink(&name, self.from.read_link(&self.entry).await?, &self.entry)
                    .await?
            }
            _ => {
                self.copy_content(state, into, &name).await?;
                state.note_written(&self.path);
            }
        }
        Ok(self.need)
    }

    /// Like `write`, for a source file with several names. The first name is written; the others wait for that, and are
    /// then linked to it.
    async fn write_or_link(&self, state: &State, identity: Identity) -> io::Result<Need> {
        let first = state.first_name(identity);
        let first = first
            .get_or_try_init(|| async { self.write(state).await.map(|_| self.as_first()) })
            .await?;
        if first.path == self.path {
            return Ok(self.need);
        }
        if self.is_linked_to(first) {
            return Ok(Need::Nothing);
        }

        let (Some(top), Some(into), false) = (&state.top, &self.into, state.options.dry_run) else {
            return Ok(Need::Content);
        };
        let ((_, name), (directory, first_name)) = (split(&self.path), split(&first.path));
        match into.link(&name, &*descend(top, &directory).await?, &first_name).await {
            // The names are in different subvolumes or local file systems.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => self.write(state).await,
            linked => linked
                .map(|()| state.counter.advance(self.bytes_to_copy()))
                .map(|()| Need::Content),
        }
    }

    /// Copies the content into a new file. Tries once more if the source changes while it is read.
    async fn copy_content(&self, state: &State, into: &Dir, name: &Bytes) -> io::Result<()> {
        let mut entry = self.entry.clone();
        for _ in 0..2 {
            let copied = async {
                let source = self.from.open(&entry).await?;
                let mut writer = into.create(name, &source).await?;
                let copied = pour(state, &source, &mut *writer).await;
                if copied.is_err() {
                    writer.abort().await;
                }
                copied
            };
            match copied.await {
                Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => {}
                copied => return copied,
            }

            // The source has changed, so the next attempt needs its new attributes.
            entry = self
                .from
                .lookup(&entry.name)
                .await?
                .filter(|now| now.kind == Kind::File)
                .ok_or(io::ErrorKind::NotFound)?;
        }
        Err(io::Error::other(
            "the file keeps changing while it is read: copy it later, or from a snapshot",
        ))
    }
}

/// Transfers the content of `source` to `writer`, and finishes the new file.
pub async fn pour(state: &State, source: &Opened, writer: &mut dyn Writer) -> io::Result<()> {
    // The offset up to which the progress counter has been advanced. Holes count as progress too.
    let mut done = 0;
    if !writer.share(source).await? {
        let ranges = source.data.clone().into_iter().flat_map(|range| {
            range
                .clone()
                .step_by(PIECE_BYTES as usize)
                .map(move |start| start..range.end.min(start + PIECE_BYTES))
        });
        let reads = ranges.map(|range| async move { io::Result::Ok((range.start, source.reader.read(range).await?)) });
        let mut pieces = stream::iter(reads).buffered(source.reader.reads_at_once()).boxed();
        while let Some((offset, bytes)) = pieces.try_next().await? {
            state.check_running()?;
            let end = offset + bytes.len() as u64;
            writer.write(offset, bytes).await?;
            state.counter.advance(end - std::mem::replace(&mut done, end));
        }
    }
    writer
        .finish()
        .await
        .map(|()| state.counter.advance(source.entry.size.saturating_sub(done)))
}
