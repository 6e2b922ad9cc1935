//! The audit trail: a file with one JSON object per line. Every replica writes the updates that it executes, so a
//! client cannot hide one by disconnecting.

pub(crate) mod dropped;
mod updates;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat};
use metadata::Store;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::protocol::Reply;
use metadata::wire::read::ReadOp;
use multicast::ids::{GroupId, LogIndex};
use parking_lot::Mutex;
use replica::AppliedBatch;
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::server::access::EXPENSIVE_REQUEST;
use crate::server::client::Client;

/// The settings of a node's audit trail.
#[derive(Clone, Debug)]
pub struct AuditConfig {
    /// The file, which is opened again after it has been moved away.
    pub path: PathBuf,
    /// Also record requests for contents and listings.
    pub has_reads: bool,
}

/// A node's audit trail. It does nothing without a configuration.
#[derive(Debug)]
pub struct Audit(Option<(AuditConfig, Mutex<Trail>)>);

#[derive(Debug)]
struct Trail {
    file: Arc<File>,
    /// No line was appended since the last sync.
    is_synced: bool,
    /// The number of lines lost since the last successful write, and the error. The next write begins with a notice.
    gap: Option<(usize, String)>,
}

fn open(path: &Path) -> io::Result<Arc<File>> {
    let file = File::options()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    cut_torn_line(&file)?;
    Ok(Arc::new(file))
}

/// Removes the beginning of a line that a crash or a full disk has left.
fn cut_torn_line(file: &File) -> io::Result<()> {
    const LINE_BYTES_MAX: u64 = 64 << 10;
    let len = file.metadata()?.len();
    let mut tail = vec![0; len.min(LINE_BYTES_MAX) as usize];
    file.read_exact_at(&mut tail, len.saturating_sub(LINE_BYTES_MAX))?;

    // Look at what follows the last newline, and cut it only if it can be a torn line: the file may be another one.
    match tail.rsplit(|byte| *byte == b'\n').next().unwrap_or_default() {
        [] => Ok(()),
        torn @ [b'{' | 0, ..] => file.set_len(len - torn.len() as u64),
        _ => Err(io::Error::other("it has other contents than an audit trail")),
    }
}

fn now() -> String {
    let nanos = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_nanos();
    DateTime::from_timestamp_nanos(nanos.try_into().unwrap_or(i64::MAX)).to_rfc3339_opts(SecondsFormat::Millis, true)
}

fn line(mut event: Value) -> Vec<u8> {
    event["time"] = now().into();
    format!("{event}\n").into()
}

impl Trail {
    /// Appends whole lines. A failure does not stop the node: other replicas have the same updates.
    fn append(&mut self, lines: &[u8]) {
        let gap = self.gap.take();
        let notice = gap
            .as_ref()
            .map(|(lost, why)| line(json!({ "event": "gap", "lines": lost, "why": why })));
        self.is_synced = false;
        if let Err(error) = self
            .file
            .write_all(&notice.unwrap_or_default())
            .and_then(|()| self.file.write_all(lines))
        {
            let _ = cut_torn_line(&self.file);
            if gap.is_none() {
                tracing::error!(%error, "cannot write the audit trail; check its disk");
            }
            let lost = gap.map_or(0, |(lost, _)| lost) + lines.iter().filter(|byte| **byte == b'\n').count();
            self.gap = Some((lost, error.to_string()));
        }
    }
}

impl Audit {
    pub fn open(config: Option<AuditConfig>) -> Result<Audit> {
        let Some(config) = config else { return Ok(Audit(None)) };
        let failed = |error| {
            Error::Config(format!(
                "cannot write the audit trail to {}: {error}",
                config.path.display()
            ))
        };
        let trail = Trail {
            file: open(&config.path).map_err(failed)?,
            is_synced: true,
            gap: None,
        };
        Ok(Audit(Some((config, Mutex::new(trail)))))
    }

    /// Writes an object, with the time.
    pub fn note(&self, event: impl FnOnce() -> Value) {
        if let Some((_, trail)) = &self.0 {
            trail.lock().append(&line(event()));
        }
    }

    pub fn note_refusal(&self, client: &Client, request: &str, why: &str) {
        self.note(|| json!({ "event": "refusal", "identity": client.identity(), "request": request, "why": why }));
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Notes a read that is about to be answered: always if it is forbidden, and with `has_reads` if it delivers
    /// contents or a listing.
    pub fn note_read(&self, client: &Client, group: GroupId, op: &ReadOp, reply: &Reply) {
        // A read of a past state is recorded as the read that it wraps.
        let past = op.past();
        let op = past.as_ref().map_or(op, |(_, op)| op);
        if matches!(
            reply,
            Reply::Read {
                result: Err(OpError::Errno(Errno::Forbidden)),
                ..
            }
        ) {
            let name = if let ReadOp::Lookup { name, .. } = op {
                Some(String::from_utf8_lossy(name))
            } else {
                None
            };
            let (why, inodes) = (
                "it is outside the tenant's subvolumes",
                Vec::from_iter(op.subject().map(|ino| ino.0)),
            );
            // Each refusal adds a line, so it counts heavily against the tenant's rate of requests.
            client.spend(EXPENSIVE_REQUEST);
            return self.note(|| {
                json!({
                    "event": "refusal", "identity": client.identity(), "request": "read", "why": why, "group": group.0,
                    "inodes": inodes, "name": name,
                })
            });
        }

        let has_reads = self.0.as_ref().is_some_and(|(config, _)| config.has_reads);
        if !has_reads || !matches!(reply, Reply::Read { result: Ok(_), .. }) {
            return;
        }
        let (op, ino) = match op {
            ReadOp::Content { ino, .. } | ReadOp::Layout { ino, .. } => ("read", ino.0),
            ReadOp::ReadDir { dir, .. } | ReadOp::Sorted { dir, .. } => ("list", dir.0),
            _ => return,
        };
        self.note(
            || json!({ "event": "read", "identity": client.identity(), "group": group.0, "op": op, "inodes": [ino] }),
        );
    }

    /// Notes that the updates up to `index` may be missing here, because a state transfer has skipped them.
    pub fn note_transfer(&self, group: GroupId, index: LogIndex) {
        let why = "the replica got a state transfer; other replicas have the updates up to this index";
        self.note(|| json!({ "event": "gap", "group": group.0, "index": index.0, "why": why }));
    }

    /// Notes the updates of a batch. `before` is the state without the batch.
    pub fn note_batch(&self, group: GroupId, batch: &AppliedBatch, before: &impl Store) {
        let Some((_, trail)) = &self.0 else { return };
        let lines = updates::lines(&now(), group, batch, before);
        if !lines.is_empty() {
            trail.lock().append(&lines);
        }
    }

    /// Makes the lines so far durable, and follows a rotation of the file.
    pub fn sync(&self) {
        let Some((config, trail)) = &self.0 else { return };
        let id = |found: fs::Metadata| (found.dev(), found.ino());
        let file = trail.lock().file.clone();
        let mut result = Ok(());
        // The file was rotated if the path no longer leads to it. `file` stays the old one, which is synced below.
        let is_rotated = fs::metadata(&config.path).map(id).ok() != file.metadata().map(id).ok();
        if is_rotated {
            result = open(&config.path).map(|new| trail.lock().file = new);
        }

        // After a rotation, unsynced lines may be in either file, so the flag is left for the new one. The sync runs
        // without the lock, so that the groups do not wait for the disk.
        if is_rotated || !std::mem::replace(&mut trail.lock().is_synced, true) {
            result = result.and(file.sync_data());
        }
        if let Err(error) = result {
            trail.lock().gap.get_or_insert((0, error.to_string()));
        }
    }

    /// Why the last lines are missing, if they are.
    pub fn problem(&self) -> Option<String> {
        let (config, trail) = self.0.as_ref()?;
        trail
            .lock()
            .gap
            .as_ref()
            .map(|(lost, why)| format!("{}: {why}; {lost} lines are missing", config.path.display()))
    }
}
