//! Detects whether uploads make progress, so that their timeouts can tell a slow line from a dead one.
//!
//! Writes to a socket do not show that: the kernel accepts megabytes at once, which a slow line then takes half a
//! minute to carry. Only the socket's *send queue*, its unacknowledged bytes, shows it. The HTTP client hides its
//! sockets, so the queues are read from `/proc`. Which connection carries which upload is unknown, so an upload counts
//! as moving while any queue changes that may be its own.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::progress;

/// Reading the kernel's tables takes milliseconds, so it is done only for uploads that are at least this old, and at
/// most once in this time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// An upload's queue appears within this time, even on a new connection. A later queue belongs to another upload.
const START_MAX: Duration = Duration::from_secs(8);
const TABLES: [&str; 2] = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];
/// The code of that TCP state in the tables.
const ESTABLISHED: &str = "01";

/// The send queues of one HTTP client's connections.
#[derive(Debug, Default)]
pub(super) struct SendQueues(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The remote address of each connection that the client has opened, by local port.
    peers: HashMap<u16, SocketAddr>,
    /// The queues that were not empty in the last sample, by local port.
    queues: HashMap<u16, Queue>,
    sampled: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Queue {
    bytes: u32,
    /// The time of the first of the consecutive samples in which the queue was not empty.
    appeared: Instant,
    /// The time of the last sample in which `bytes` had changed.
    moved: Option<Instant>,
}

impl SendQueues {
    pub(super) fn add(&self, local: SocketAddr, peer: SocketAddr) {
        self.0.lock().peers.insert(local.port(), peer);
    }

    /// Runs an upload, and credits the time in which a queue moves that may be its own.
    pub(super) fn watch<F: Future>(self: &Arc<Self>, upload: F) -> impl Future<Output = F::Output> {
        let began = Instant::now();
        progress::watch(move || self.last_move(began), upload)
    }

    /// The last change since `began` of a queue that may belong to the upload which began then. Starts a new sample in
    /// the background if one is due.
    fn last_move(self: &Arc<Self>, began: Instant) -> Option<Instant> {
        if began.elapsed() < SAMPLE_INTERVAL {
            return None;
        }

        let mut state = self.0.lock();
        if state.sampled.is_none_or(|sampled| sampled.elapsed() >= SAMPLE_INTERVAL) {
            state.sampled = Some(Instant::now());
            let queues = self.clone();
            tokio::task::spawn_blocking(move || queues.sample());
        }

        let candidates = state.queues.values().filter(|queue| queue.appeared < began + START_MAX);
        candidates
            .filter_map(|queue| queue.moved)
            .max()
            .filter(|moved| *moved > began)
    }

    fn sample(&self) {
        let tables = TABLES.map(|table| std::fs::read_to_string(table).unwrap_or_default());
        let rows: Vec<_> = tables
            .iter()
            .flat_map(|table| table.lines())
            .filter_map(parse_row)
            .collect();
        let now = Instant::now();

        let mut state = self.0.lock();
        let before = std::mem::take(&mut state.queues);
        for (port, peer, bytes) in rows {
            if state.peers.get(&port).is_none_or(|known| as_in_table(*known) != peer) {
                continue;
            }

            let queue = match before.get(&port) {
                Some(queue) if queue.bytes == bytes => *queue,
                Some(queue) => Queue {
                    bytes,
                    moved: Some(now),
                    ..*queue
                },
                None => Queue {
                    bytes,
                    appeared: now,
                    moved: None,
                },
            };
            state.queues.insert(port, queue);
        }
    }
}

/// The local port, the peer and the unacknowledged bytes of an open connection that has some.
fn parse_row(row: &str) -> Option<(u16, &str, u32)> {
    let mut fields = row.split_whitespace().skip(1);
    let port = u16::from_str_radix(fields.next()?.split_once(':')?.1, 16).ok()?;
    let peer = fields.next()?;
    let state = fields.next()?;
    let bytes = u32::from_str_radix(fields.next()?.split_once(':')?.0, 16).ok()?;

    (state == ESTABLISHED && bytes > 0).then_some((port, peer, bytes))
}

/// The kernel prints an address as 32-bit words in the machine's byte order.
fn as_in_table(address: SocketAddr) -> String {
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words: Vec<_> = octets
        .as_chunks()
        .0
        .iter()
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)))
        .collect();

    format!("{}:{:04X}", words.concat(), address.port())
}
