//! Adds up a mount's accesses by operation, path and process.

use std::collections::BTreeMap;
use std::io::{BufRead, Read};
use std::time::Duration;

use fs_client::activity::{ATTRIBUTE_BYTES_MAX, Access, WATCH_LASTS};
use serde::Serialize;

/// The most paths or processes that are counted separately. Further ones are counted together.
const KEYS_MAX: usize = 200_000;

/// The operations that wait for a directory's group, as the access log names them.
const NAME_CHANGES: [&str; 5] = ["create", "make", "remove", "rename", "link"];
/// A change within a region takes a few milliseconds, and hardly two regions are closer than this.
const FAR_SECONDS_MIN: f64 = 0.02;
/// Fewer changes may have met a pause.
const FAR_CHANGES_MIN: u64 = 10;

/// The totals of one operation, path or process.
#[derive(Clone, Default, Serialize)]
pub struct Cost {
    /// The operation, path or process.
    pub name: String,
    /// The number of requests.
    pub count: u64,
    /// Their total duration.
    pub seconds: f64,
    /// The longest duration.
    pub seconds_max: f64,
    /// Bytes read or written.
    pub bytes: u64,
    /// Requests that failed.
    pub errors: u64,
}

/// The totals of a series of accesses.
#[derive(Default)]
pub struct Profile {
    /// By operation, path and process.
    costs: [BTreeMap<String, Cost>; 3],
    last_number: Option<u64>,
    /// Accesses that the mount dropped before they were read.
    pub missed: u64,
    /// How often the watcher paused for so long that the mount stopped recording.
    pub pauses: u64,
    /// Lines that are not access records.
    pub unreadable: u64,
}

impl Profile {
    /// Counts the lines of an access log. With a `depth`, paths are cut after that many names.
    pub fn add_lines(&mut self, mut lines: impl BufRead, depth: Option<usize>) -> anyhow::Result<()> {
        let mut line = Vec::new();
        while (&mut lines)
            .take(ATTRIBUTE_BYTES_MAX as u64)
            .read_until(b'\n', &mut line)?
            > 0
        {
            let text = line.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&line).trim_ascii();
            match serde_json::from_slice(text) {
                Ok(access) => self.add(&access, depth),
                Err(_) => self.unreadable += u64::from(!text.is_empty()),
            }
            line.clear();
        }
        Ok(())
    }

    /// Fails if a log had lines and none of them was an access.
    pub fn check_log(&self) -> anyhow::Result<()> {
        let problem = "the file contains no access records: it must be uncompressed UTF-8, as written by a mount with \
             access_log=";
        anyhow::ensure!(self.last_number.is_some() || self.unreadable == 0, problem);
        Ok(())
    }

    /// Counts one answer of a watched mount, given `interval` after the last one. Returns where the next one begins.
    pub fn add_batch(&mut self, answer: &[u8], interval: Duration, depth: Option<usize>) -> anyhow::Result<String> {
        self.pauses += u64::from(interval > WATCH_LASTS);
        let (number, lines) = answer.split_at(answer.iter().position(|byte| *byte == b'\n').unwrap_or(0));
        self.add_lines(lines, depth)?;
        Ok(String::from_utf8_lossy(number).into_owned())
    }

    fn add(&mut self, access: &Access, depth: Option<usize>) {
        // A new mount begins at 1 again.
        let gap = self
            .last_number
            .replace(access.number)
            .map_or(0, |last| access.number.saturating_sub(last).saturating_sub(1));
        self.missed = self.missed.saturating_add(gap);
        let end = depth
            .and_then(|depth| access.path.match_indices('/').nth(depth))
            .map_or(access.path.len(), |(at, _)| at.max(1));
        let process = if access.process.is_empty() {
            "(kernel)"
        } else {
            &access.process
        };
        for (costs, key) in self
            .costs
            .iter_mut()
            .zip([access.op.as_str(), &access.path[..end], process])
        {
            let key = if costs.len() < KEYS_MAX || costs.contains_key(key) {
                key
            } else {
                "(others)"
            };
            let cost = costs.entry(key.into()).or_default();
            cost.count += 1;
            cost.seconds += access.seconds;
            cost.seconds_max = cost.seconds_max.max(access.seconds);
            cost.bytes = cost.bytes.saturating_add(access.bytes);
            cost.errors += u64::from(access.errno != 0);
        }
    }

    /// The mean duration of the changes of names, in seconds, if that suggests that they wait for another region.
    pub fn far_change_seconds(&self) -> Option<f64> {
        let [by_operation, ..] = &self.costs;
        let changes = Vec::from_iter(NAME_CHANGES.iter().filter_map(|name| by_operation.get(*name)));
        let count: u64 = changes.iter().map(|cost| cost.count).sum();
        let seconds: f64 = changes.iter().map(|cost| cost.seconds).sum();
        if count < FAR_CHANGES_MIN {
            return None;
        }
        Some(seconds / count as f64).filter(|mean| *mean >= FAR_SECONDS_MIN)
    }

    /// The operations, paths and processes that took the most time.
    pub fn costliest(&self, rows: usize) -> [Vec<Cost>; 3] {
        self.costs.each_ref().map(|costs| {
            let mut all: Vec<_> = costs.iter().collect();
            all.sort_by(|one, other| other.1.seconds.total_cmp(&one.1.seconds));
            all.into_iter()
                .take(rows)
                .map(|(name, cost)| Cost {
                    name: name.clone(),
                    ..cost.clone()
                })
                .collect()
        })
    }
}
