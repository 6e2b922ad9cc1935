//! Brings one file or link up to date.

use std::io;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use crate::state::{Action, State};
use crate::tree::{Dir, Entry, Kind, Opened, Writer, descend};

const PIECE_BYTES: u64 = 4 << 20;

pub struct FileCopy {
    pub from: Dir,
    pub entry: Entry,
    /// `None` if a dry run would have to create it.
    pub into: Option<Dir>,
    /// From the target's top.
    pub path: Bytes,
    /// What has that path now; no directory.
    pub old: Option<Entry>,
}

/// A path's directory and its last name.
fn split(path: &Bytes) -> (Bytes, Bytes) {
    let start = path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
    (path.slice(..start), path.slice(start..))
}

impl FileCopy {
    /// Forgets a file in the target that only looks current in its listing.
    pub async fn without_other_version(mut self) -> FileCopy {
        if let Some((into, old)) = self.current().filter(|_| self.entry.kind == Kind::File)
            && !into.is_of_version(old, &self.entry).await
        {
            self.old = None;
        }
        self
    }

    /// Counts the file if its listings show that there is nothing to do.
    pub fn is_settled(&self, state: &State) -> bool {
        let kind = self.entry.kind;
        if kind == Kind::Special || (kind == Kind::Symlink && !state.is_posix) {
            let what = if kind == Kind::Special { "a device, pipe or socket" } else { "a symbolic link" };
            state.progress.warn(format_args!("{:?} is {what}, and is left out", String::from_utf8_lossy(&self.path)));
            state.report.lock().ignored += 1;
            return true;
        }
        let Some((into, old)) = self.current() else { return false };
        if let Some(identity) = self.entry.shared {
            let _ = state.linked.lock().entry(identity).or_default().set(self.path.clone());
        }
        let is_settled = kind == Kind::File && into.has_attributes(old, &self.entry);
        state.report.lock().unchanged += u64::from(is_settled);
        is_settled
    }

    /// The target's file, if it has the source's content.
    fn current(&self) -> Option<(&Dir, &Entry)> {
        let is_current = |(into, old): &(&Dir, &Entry)| {
            (old.kind, old.size) == (self.entry.kind, self.entry.size) && into.is_as_new(old, &self.entry)
        };
        self.into.as_ref().zip(self.old.as_ref()).filter(is_current)
    }

    pub fn bytes_to_copy(&self) -> u64 {
        if self.entry.kind == Kind::File && self.current().is_none() { self.entry.size } else { 0 }
    }

    /// True if it has changed anything.
    pub async fn run(&self, state: &State) -> io::Result<bool> {
        let mut current = self.current();
        if let (Some((into, old)), Kind::Symlink) = (current, self.entry.kind) {
            if into.read_link(old).await? == self.from.read_link(&self.entry).await?
                && into.has_attributes(old, &self.entry)
            {
                state.report.lock().unchanged += 1;
                return Ok(false);
            }
            current = None;
        }
        match (&self.into, current) {
            (None, _) => {}
            _ if state.options.dry_run => {}
            (_, Some((into, old))) => {
                into.set_attributes(old, &self.entry, self.from.xattrs(&self.entry).await?).await?
            }
            (Some(into), None) => self.replace(state, into).await?,
        }
        state.did(if current.is_some() { Action::Update } else { Action::Copy }, &self.path);
        let mut report = state.report.lock();
        report.bytes = report.bytes.saturating_add(self.bytes_to_copy());
        Ok(true)
    }

    async fn replace(&self, state: &State, into: &Dir) -> io::Result<()> {
        let (_, name) = split(&self.path);
        if self.entry.kind == Kind::Symlink {
            return into.symlink(&name, self.from.read_link(&self.entry).await?, &self.entry).await;
        }
        let (Some(identity), Some(top), true) = (self.entry.shared, &state.top, state.is_posix) else {
            return self.copy_content(state, into, &name).await;
        };
        let first = state.linked.lock().entry(identity).or_default().clone();
        let copy = || async { self.copy_content(state, into, &name).await.map(|()| self.path.clone()) };
        let first = first.get_or_try_init(copy).await?;
        if *first == self.path {
            return Ok(());
        }
        let (directory, first_name) = split(first);
        match into.link(&name, &*descend(top, &directory).await?, &first_name).await {
            // The names are in different subvolumes or local file systems.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => self.copy_content(state, into, &name).await,
            linked => linked.map(|()| state.counter.advance(self.entry.size)),
        }
    }

    /// Tries once more if the source changes meanwhile.
    async fn copy_content(&self, state: &State, into: &Dir, name: &Bytes) -> io::Result<()> {
        let mut entry = self.entry.clone();
        for _ in 0..2 {
            let copied = async {
                let mut source = self.from.open(&entry).await?;
                let mut writer = into.create(name, &source.entry, std::mem::take(&mut source.xattrs)).await?;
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
            entry = self
                .from
                .lookup(&entry.name)
                .await?
                .filter(|now| now.kind == Kind::File)
                .ok_or(io::ErrorKind::NotFound)?;
        }
        Err(io::Error::other("the file keeps changing while it is read: copy it later, or from a snapshot"))
    }
}

async fn pour(state: &State, source: &Opened, writer: &mut dyn Writer) -> io::Result<()> {
    let mut done = 0;
    if !writer.share(source).await? {
        let ranges = source.data.clone().into_iter().flat_map(|range| {
            range.clone().step_by(PIECE_BYTES as usize).map(move |start| start..range.end.min(start + PIECE_BYTES))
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
    writer.finish().await.map(|()| state.counter.advance(source.entry.size.saturating_sub(done)))
}
