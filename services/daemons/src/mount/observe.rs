//! A mount's metrics and access log, and the queries with which tools read its reports.
//!
//! A tool asks a running mount by reading a special extended attribute of its mount point.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use cluster::error::{ErrorKind, OrKind, Result};
use fs_client::activity::{ATTRIBUTE_BYTES_MAX, BucketReport, MountReport, REPORT_ATTRIBUTE};
use fs_fuse::Observer;
use fs_fuse::mounts::{self, MountEntry};
use health::metrics::{Sample, put, put_histogram};
use rustix::io::Errno;

/// How often new accesses are fetched.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A mount answers from memory, so one that takes longer hangs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A mount's metrics in the text format of Prometheus.
pub(super) fn metrics(report: &MountReport) -> String {
    let mut all = String::new();
    let (text, plain) = (&mut all, |value: u64| Sample::new(&[], value as f64));
    put_histogram(
        text,
        "mount_operation_seconds",
        "Latency of FUSE requests, from arrival to reply",
        &report.operations,
    );
    let moved = report
        .operations
        .iter()
        .filter(|(op, _)| ["read", "write"].contains(&op.as_str()));
    let moved = moved.map(|(op, reading)| Sample::new(&[("op", op)], reading.bytes as f64));
    put(
        text,
        "mount_bytes_total",
        "Bytes read and written through the mount",
        moved,
    );
    put(
        text,
        "mount_open_files",
        "Files open on the mount",
        [plain(report.open_files)],
    );
    put(
        text,
        "mount_restarts_total",
        "Replacements of the mount's process, by a reload or after a crash",
        [plain(report.restarts)],
    );
    let answers = report
        .answers
        .iter()
        .map(|(kind, count)| Sample::new(&[("kind", kind)], *count as f64));
    put(
        text,
        "mount_answers_total",
        "Replies received from nodes; each cost one round trip",
        answers,
    );
    let rtt = report
        .nodes
        .iter()
        .map(|node| Sample::new(&[("node", &node.name), ("region", &node.region)], node.rtt_seconds));
    put(
        text,
        "mount_rtt_seconds",
        "Round-trip time from the mount to a node",
        rtt,
    );
    let cache = || report.cache.iter();
    put(
        text,
        "mount_cache_bytes",
        "Bytes in the mount's disk cache",
        cache().map(|cache| plain(cache.bytes)),
    );
    put(
        text,
        "mount_cache_hits_total",
        "Reads served from the disk cache",
        cache().map(|cache| plain(cache.hits)),
    );
    put(
        text,
        "mount_cache_misses_total",
        "Reads that missed the disk cache",
        cache().map(|cache| plain(cache.misses)),
    );
    put(
        text,
        "mount_uploading_bytes",
        "Bytes of blobs waiting to be uploaded to a bucket",
        [plain(report.uploading_bytes)],
    );
    let cross_region = [plain(report.cross_region_bytes)];
    put(
        text,
        "mount_cross_region_bytes_total",
        "Bytes exchanged with buckets in other regions",
        cross_region,
    );
    put(
        text,
        "mount_unread_bytes",
        "Bytes that were fetched and not read",
        [plain(report.unread_bytes)],
    );
    let mut of_buckets = |name, help, value: fn(&BucketReport) -> f64| {
        put(
            text,
            name,
            help,
            report
                .buckets
                .iter()
                .map(|one| Sample::new(&[("region", &one.region)], value(one))),
        );
    };
    of_buckets(
        "mount_bucket_up",
        "1 if the bucket is in use, 0 while requests to it are paused after failures",
        |one| u8::from(one.is_up).into(),
    );
    of_buckets("mount_bucket_requests_total", "Requests sent to the bucket", |one| {
        one.traffic.requests as f64
    });
    of_buckets(
        "mount_bucket_failures_total",
        "Bucket requests that failed or found no object",
        |one| one.traffic.failures as f64,
    );
    of_buckets(
        "mount_bucket_seconds_total",
        "Total duration of bucket requests",
        |one| one.traffic.microseconds as f64 / 1e6,
    );
    of_buckets(
        "mount_bucket_read_bytes_total",
        "Bytes downloaded from the bucket",
        |one| one.traffic.read_bytes as f64,
    );
    of_buckets(
        "mount_bucket_written_bytes_total",
        "Bytes uploaded to the bucket",
        |one| one.traffic.written_bytes as f64,
    );
    all
}

/// Appends a mount's accesses to a file until it is dropped.
pub(super) struct AccessFile {
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

fn append_to(path: &Path) -> std::io::Result<File> {
    File::options().create(true).append(true).mode(0o600).open(path)
}

impl AccessFile {
    /// Fails if the file cannot be written.
    pub fn check(path: &Path) -> Result {
        append_to(path)
            .map(drop)
            .or_kind_with(ErrorKind::InvalidInput, || format!("access_log={}", path.display()))
    }

    /// The file is opened for each batch, so it can be rotated by a rename.
    pub fn start(path: PathBuf, observer: Observer) -> Result<AccessFile> {
        observer.accesses().record_always();
        // Lines are numbered, and `after` is the last one handled. `read(None)` gives the present number, so the file
        // begins with the next access.
        let ((stop, stopped), (_, mut after)) = (mpsc::channel(), observer.accesses().read(None));
        let write = move || {
            // A stop is followed by one last batch. `has_failed` limits a series of failures to one warning.
            let (mut goes_on, mut has_failed) = (true, false);
            while goes_on {
                goes_on = stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout);
                while let (lines, last) = observer.accesses().read(Some(after))
                    && !lines.is_empty()
                {
                    after = last;
                    let written = append_to(&path).and_then(|mut file| file.write_all(&lines));
                    if let Err(error) = &written
                        && !has_failed
                    {
                        let path = path.display();
                        tracing::warn!(%error, %path, "cannot write the access log; entries are lost. Check the disk");
                    }
                    has_failed = written.is_err();
                }
            }
        };
        let thread = std::thread::Builder::new()
            .name("access-log".into())
            .spawn(write)
            .context("starting the access log")?;
        Ok(AccessFile {
            stop,
            thread: Some(thread),
        })
    }
}

impl Drop for AccessFile {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Reads one of a mount's special extended attributes. Another thread makes the call, because a mount that hangs would
/// block it for ever.
pub fn attribute(point: &Path, name: &str) -> anyhow::Result<Vec<u8>> {
    let (path, name, (answer, answered)) = (point.to_owned(), name.to_owned(), mpsc::channel());
    std::thread::spawn(move || {
        let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
        let _ = answer.send(rustix::fs::getxattr(&path, &name, &mut value[..]).map(|len| value[..len].to_vec()));
    });
    match answered.recv_timeout(ANSWER_TIMEOUT) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(Errno::NODATA)) => Err(anyhow!(
            "the mount runs an older version of globalfs: unmount it and mount it again"
        )),
        Ok(Err(Errno::ACCESS)) => Err(anyhow!("only root and the mount's owner may inspect the mount")),
        Ok(Err(errno)) => Err(errno.into()),
        Err(_) => Err(anyhow!("the mount's process does not answer")),
    }
}

/// This machine's mounts of a configuration, each process once, with their totals.
pub fn local_mounts(config: &Path) -> anyhow::Result<Vec<(MountEntry, anyhow::Result<MountReport>)>> {
    let (mut all, config) = (mounts::table()?, std::fs::canonicalize(config).ok());
    let mut seen = std::collections::BTreeSet::new();
    // Bind mounts of one mount have the same minor device number.
    all.retain(|entry| {
        entry
            .origin()
            .is_some_and(|(_, own)| std::fs::canonicalize(own).ok() == config)
            && seen.insert(entry.minor)
    });
    let report = |entry: &MountEntry| Ok(serde_json::from_slice(&attribute(&entry.point, REPORT_ATTRIBUTE)?)?);
    Ok(all.into_iter().map(|entry| (entry.clone(), report(&entry))).collect())
}
