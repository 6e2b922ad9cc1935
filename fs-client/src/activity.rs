//! Reports on a mount's activity: totals, which are always kept, and single requests, which are recorded only while a
//! tool reads them.
//!
//! Tools read both as extended attributes of the mount point, so a mount needs no socket for them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use net::latency::Reading;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The attribute whose value is a [`MountReport`] in JSON.
pub const REPORT_ATTRIBUTE: &str = "system.globalfs.report";
/// With a number appended, the attribute whose value is the next [`Access`]es, one JSON object per line. Only root and
/// the mount's owner may read it.
pub const ACCESSES_ATTRIBUTE: &str = "system.globalfs.accesses.";
/// The kernel's limit for the value of an attribute.
pub const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Most bytes of accesses that wait for their readers. Beyond this limit the oldest are dropped.
const KEPT_BYTES_MAX: usize = 16 << 20;
/// Recording ends when nobody has asked for this long, unless it is [permanent](AccessLog::record_always).
pub const WATCH_LASTS: Duration = Duration::from_secs(5);

/// A mount's totals since its start.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MountReport {
    /// The mount's process.
    pub pid: u32,
    /// The kernel's requests, by kind.
    pub operations: BTreeMap<String, Reading>,
    /// The answers of nodes, by kind.
    pub answers: BTreeMap<String, u64>,
    /// The nodes that it is connected to.
    pub nodes: Vec<NodeReport>,
    /// The buckets, by region.
    pub buckets: Vec<BucketReport>,
    /// The disk cache, if it has one.
    pub cache: Option<CacheReport>,
    /// Bytes of blobs that are not in a bucket yet.
    pub uploading_bytes: u64,
    /// Bytes that were read from and written to buckets in other regions.
    pub cross_region_bytes: u64,
    /// Bytes that were fetched, and that no program has read.
    pub unread_bytes: u64,
    /// Files that are open.
    pub open_files: u64,
    /// How often the mount's process was replaced, by a reload or after a crash.
    pub restarts: u64,
}

/// A mount's connection to a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node's name.
    pub name: String,
    /// Its region.
    pub region: String,
    /// The present round trip.
    pub rtt_seconds: f64,
}

/// A mount's use of a bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BucketReport {
    /// The bucket's region.
    pub region: String,
    /// False while requests to it pause after failures.
    pub is_up: bool,
    /// The totals.
    pub traffic: datastore::Traffic,
}

/// A mount's disk cache.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheReport {
    /// Its size.
    pub bytes: u64,
    /// Reads that it has answered.
    pub hits: u64,
    /// Reads that the cache could not answer.
    pub misses: u64,
}

/// One request of the kernel. What the kernel answers from its own caches never reaches the mount.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Access {
    /// Counts from 1. A gap means that a reader was too slow, or that nobody watched.
    pub number: u64,
    /// When it began, in seconds since 1970.
    pub time: f64,
    /// Its kind.
    pub op: String,
    /// The names by which the kernel last found the inode. Bytes that are not UTF-8 are replaced.
    pub path: String,
    /// The calling thread; 0 for the kernel's own requests.
    pub pid: u32,
    /// That thread's name.
    pub process: String,
    /// Its duration.
    pub seconds: f64,
    /// The bytes that were read or written.
    pub bytes: u64,
    /// Its error number, or 0.
    pub errno: i32,
}

/// The latest accesses.
#[derive(Debug, Default)]
pub struct AccessLog {
    is_watched: AtomicBool,
    is_permanent: AtomicBool,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    /// One line of JSON per access, oldest first. Their numbers are consecutive, and end at `last_number`.
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    last_number: u64,
    /// When a reader last called `read`.
    asked: Option<Instant>,
}

impl AccessLog {
    pub fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    /// Makes the recording permanent: it goes on even while its reader stalls.
    pub fn record_always(&self) {
        self.is_permanent.store(true, Ordering::Relaxed);
    }

    /// Numbers and records an access. If the readers have left, ends the recording and frees the lines instead.
    pub fn push(&self, access: Access) {
        let mut kept = self.kept.lock();
        kept.last_number += 1;
        if !self.is_permanent.load(Ordering::Relaxed) && kept.asked.is_none_or(|asked| asked.elapsed() > WATCH_LASTS) {
            self.is_watched.store(false, Ordering::Relaxed);
            *kept = Kept {
                last_number: kept.last_number,
                ..Kept::default()
            };
            return;
        }

        let mut line = serde_json::to_vec(&Access {
            number: kept.last_number,
            ..access
        })
        .unwrap_or_default();
        line.push(b'\n');
        kept.bytes += line.len();
        kept.lines.push_back(line);
        while kept.bytes > KEPT_BYTES_MAX {
            kept.bytes -= kept.lines.pop_front().map_or(0, |line| line.len());
        }
    }

    /// Keeps the recording on, and returns the lines after the number `after`, with the last one's number. Without a
    /// number the lines begin now.
    pub fn read(&self, after: Option<u64>) -> (Vec<u8>, u64) {
        let mut kept = self.kept.lock();
        kept.asked = Some(Instant::now());
        self.is_watched.store(true, Ordering::Relaxed);
        let unread = after
            .map_or(0, |after| kept.last_number.saturating_sub(after))
            .min(kept.lines.len() as u64);
        let (mut text, mut last) = (Vec::new(), kept.last_number - unread);
        for line in kept.lines.range(kept.lines.len() - unread as usize..) {
            // The rest of the attribute is for the number.
            if text.len() + line.len() > ATTRIBUTE_BYTES_MAX - 32 {
                break;
            }
            text.extend(line);
            last += 1;
        }
        (text, last)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_stalled_reader_ends_the_recording_unless_that_is_permanent() {
        for is_permanent in [false, true] {
            let log = AccessLog::default();
            if is_permanent {
                log.record_always();
            }
            let (_, after) = log.read(None);
            log.kept.lock().asked = Instant::now().checked_sub(2 * WATCH_LASTS);
            log.push(Access::default());
            assert_eq!(log.is_watched(), is_permanent);
            let (lines, last) = log.read(Some(after));
            assert_eq!((!lines.is_empty(), last), (is_permanent, 1));
        }
    }

    #[test]
    fn a_reader_gets_each_access_once_and_a_slow_one_sees_a_gap() {
        let log = AccessLog::default();
        assert!(!log.is_watched());
        let (_, mut after) = log.read(None);
        // However long the accesses take, the reader has not left.
        log.kept.lock().asked = Some(Instant::now() + test_tier::HANG);
        (0..10_000).for_each(|_| {
            log.push(Access {
                path: "x".repeat(2000),
                ..Access::default()
            })
        });
        let mut numbers = Vec::new();
        while after < 10_000 {
            let (text, last) = log.read(Some(after));
            numbers.extend(
                serde_json::Deserializer::from_slice(&text)
                    .into_iter::<Access>()
                    .map(|one| one.unwrap().number),
            );
            after = last;
        }
        assert!(numbers[0] > 1 && numbers == (numbers[0]..=10_000).collect::<Vec<_>>());
        assert_eq!(log.read(Some(u64::MAX)), (Vec::new(), 10_000));
    }
}
