//! The simulated network: lines between regions, and connections that behave on them as QUIC's do.
//!
//! A stream loses and reorders nothing. Data that cannot arrive are retransmitted, until their connection has been
//! silent for the idle timeout. A process that dies does not tell its peers, and retransmits nothing.

mod connection;
mod socket;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

pub(crate) use self::socket::bind;
use crate::kernel::{self, Process};

/// The pause before a lost packet is sent again.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// The lines, by the regions of sender and receiver. Each is created at its first use.
static LINES: Mutex<BTreeMap<(usize, usize), Line>> = Mutex::new(BTreeMap::new());

/// One direction between two regions, or the network inside one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Line {
    /// The least time that a packet takes.
    pub delay: Duration,
    /// Nothing passes.
    pub is_cut: bool,
    /// Nothing passes between machines. Requests to buckets pass.
    pub are_machines_parted: bool,
    /// Bulk data between nodes wait, as on a congested line. Votes and requests pass.
    pub is_bulk_stalled: bool,
    /// Requests to buckets wait.
    pub are_buckets_stalled: bool,
}

/// Reads or changes the line from one region to another.
pub fn line<T>(from: usize, to: usize, work: impl FnOnce(&mut Line) -> T) -> T {
    let delay = if from == to {
        Duration::from_micros(200)
    } else {
        Duration::from_millis(1)
    };
    work(LINES.lock().entry((from, to)).or_insert(Line {
        delay,
        ..Line::default()
    }))
}

/// The state of the path from one process to another, at this moment.
struct Route {
    line: Line,
    /// A packet would arrive and be acknowledged.
    is_open: bool,
    /// The receiver gets no stream data, although its connections stay alive.
    is_stalled: bool,
}

fn route(from: Process, to: Process) -> Route {
    let is_local = from.machine() == to.machine();
    let is_alive = to.ending().is_none();
    kernel::with(|kernel| {
        let sender = kernel.machine_of(from);
        let receiver = kernel.machine_of(to);
        let line = line(sender.region, receiver.region, |line| *line);
        let is_cut =
            !is_local && (line.is_cut || line.are_machines_parted || sender.is_isolated || receiver.is_isolated);
        let is_frozen = sender.is_frozen || receiver.is_frozen;
        Route {
            line,
            is_open: is_alive && !is_cut && !is_frozen,
            is_stalled: receiver.is_stalled,
        }
    })
}
