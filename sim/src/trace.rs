//! A run's trace: always a hash of its events, and readable lines on request.
//!
//! Two runs with the same hash had the same events, which shows that a seed is deterministic.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// What has happened. The numbers enter the hash.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EventKind {
    Start = 1,
    Crash = 2,
    ReplicaMessage = 3,
    Timer = 4,
    Flush = 5,
    Request = 6,
    Reply = 7,
    Wipe = 8,
    LogDamage = 9,
    RowDamage = 10,
}

/// The trace of a run.
#[derive(Debug, Default)]
pub struct Trace {
    hash: u64,
    events: u64,
    lines: Option<Vec<String>>,
}

impl Trace {
    /// An empty trace, which keeps lines only if `readable`.
    #[must_use]
    pub fn new(readable: bool) -> Trace {
        Trace {
            hash: 0,
            events: 0,
            lines: readable.then(Vec::new),
        }
    }

    /// Mixes an event into the hash. `number` says whom it concerns, such as a client, and `bytes` is its message, if
    /// any.
    pub(crate) fn event(&mut self, at_ns: u64, kind: EventKind, number: u64, bytes: &[u8]) {
        self.events += 1;
        let mut head = [0_u8; 24];
        head[..8].copy_from_slice(&at_ns.to_le_bytes());
        head[8..16].copy_from_slice(&(kind as u64).to_le_bytes());
        head[16..].copy_from_slice(&number.to_le_bytes());
        self.hash = xxh3_64_with_seed(&head, self.hash);
        if !bytes.is_empty() {
            self.hash = xxh3_64_with_seed(bytes, self.hash);
        }
    }

    /// Adds a line; `words` is called only for a readable trace.
    pub fn line(&mut self, at_ns: u64, words: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{:>12.3} ms  {}", at_ns as f64 / 1e6, words()));
        }
    }

    /// The hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// How many events there were.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.events
    }

    /// The lines.
    #[must_use]
    pub fn into_lines(self) -> Vec<String> {
        self.lines.unwrap_or_default()
    }
}
