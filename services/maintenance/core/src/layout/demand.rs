//! Classifies a region's reads of a group, so that the planner can decide whether the region needs a replica of it.
//!
//! A short burst of reads should not create a replica, and a short pause should not remove one. So a region gets a
//! replica only after steady reads, and may lose it only after a long time without any.

use std::collections::BTreeMap;

use multicast::ids::GroupId;

/// Reads are steady once they have gone on for this long. A longer pause than this ends a series of reads.
const STEADY_MS: u64 = 20_000;
/// A steady series also has at least this many reads.
const STEADY_READS_MIN: u64 = 10;

/// A region's use of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// The region's replica has not been read for long, and may be removed.
    Idle,
    /// The region keeps a replica that it has, but gets no new one.
    Occasional,
    /// The region gets a replica.
    Steady,
}

/// One planner's memory of the reads. A planner that takes over starts without it, which can only delay the removal of
/// a replica.
#[derive(Debug)]
pub struct Readers {
    /// A replica is idle after this long without a read.
    idle_ms: u64,
    /// By group and region number.
    records: BTreeMap<(GroupId, u16), Record>,
}

#[derive(Debug)]
struct Record {
    /// When the latest series of reads was first observed.
    first_ms: u64,
    /// When that series was last observed.
    last_ms: u64,
    /// The number of reads in that series.
    reads: u64,
    /// The last time at which the region read the group, or had no replica of it. So a new replica is not idle.
    idle_since_ms: u64,
}

impl Readers {
    /// A replica is idle after `idle_ms` without a read.
    #[must_use]
    pub fn new(idle_ms: u64) -> Readers {
        Readers {
            idle_ms,
            records: BTreeMap::new(),
        }
    }

    /// Notes a region's reads of a group since the last call. `has_replica` says whether a replica in the region
    /// answers.
    pub fn observe(&mut self, group: GroupId, region: u16, reads: u64, has_replica: bool, now_ms: u64) -> Demand {
        let fresh = Record {
            first_ms: now_ms,
            last_ms: now_ms,
            reads: 0,
            idle_since_ms: now_ms,
        };
        let record = self.records.entry((group, region)).or_insert(fresh);
        if record.reads == 0 || now_ms - record.last_ms > STEADY_MS {
            *record = Record {
                first_ms: now_ms,
                last_ms: now_ms,
                reads: 0,
                ..*record
            };
        }

        if reads > 0 {
            record.reads = record.reads.saturating_add(reads);
            record.last_ms = now_ms;
        }
        if reads > 0 || !has_replica {
            record.idle_since_ms = now_ms;
        }

        if record.reads >= STEADY_READS_MIN && record.last_ms - record.first_ms >= STEADY_MS {
            Demand::Steady
        } else if now_ms - record.idle_since_ms >= self.idle_ms {
            Demand::Idle
        } else {
            Demand::Occasional
        }
    }
}
