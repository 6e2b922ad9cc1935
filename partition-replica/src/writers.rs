//! The last day of clients' reports on [who updates what](metadata::wire::writers). They are only in memory.
//!
//! A report has *rows*, each with the number of updates for one directory, writing region and group. Reports are summed
//! in time *slots*. A slot with too many rows adds its smallest rows to those of their parent directories, which bounds
//! the memory.

use std::collections::VecDeque;

use metadata::wire::writers::{KEPT_SECONDS, REPORTED_ROWS_MAX, Writers};

/// The length of a slot, in seconds.
const SLOT_S: u64 = 600;
/// Most rows of a slot that has ended. A row takes at most 300 bytes.
const SLOT_ROWS_MAX: usize = 64;
/// Most rows of the current slot, and of each history's part of an answer.
const ROWS_MAX: usize = 512;

/// Tenants have a history of their own, so that they cannot crowd out the rows of others.
#[derive(Debug, Default)]
pub(crate) struct WriterHistory {
    of_members: Slots,
    of_tenants: Slots,
}

/// Each slot with the time of its first report, in seconds; the newest is last.
#[derive(Debug, Default)]
struct Slots(VecDeque<(u64, Writers)>);

impl WriterHistory {
    /// Adds a client's report, unless it is oversized. `is_tenant`: the client is a tenant.
    pub(crate) fn add(&mut self, now_s: u64, report: &Writers, is_tenant: bool) {
        let Slots(slots) = if is_tenant {
            &mut self.of_tenants
        } else {
            &mut self.of_members
        };
        if report.rows().len() > REPORTED_ROWS_MAX {
            return;
        }
        if slots.back().is_none_or(|(began, _)| now_s >= began + SLOT_S) {
            slots.retain(|(began, _)| now_s < began + KEPT_SECONDS);
            slots
                .back_mut()
                .into_iter()
                .for_each(|(_, ended)| ended.shrink(SLOT_ROWS_MAX));
            slots.push_back((now_s, Writers::default()));
        }
        let Some((_, current)) = slots.back_mut() else { return };
        current.merge(report);
        if current.rows().len() > ROWS_MAX {
            // Well below the limit, so that not every report causes another shrink.
            current.shrink(ROWS_MAX / 2);
        }
    }

    /// The sum of the slots that lie at least half within the last `seconds`.
    pub(crate) fn sum(&self, now_s: u64, seconds: u64) -> Writers {
        let mut all = Writers::default();
        for Slots(slots) in [&self.of_members, &self.of_tenants] {
            let mut part = Writers::default();
            let recent = slots
                .iter()
                .filter(|(began, _)| now_s.saturating_sub(began + SLOT_S / 2) <= seconds);
            recent.for_each(|(_, slot)| part.merge(slot));
            part.shrink(ROWS_MAX);
            all.merge(&part);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use metadata::wire::types::InodeId;
    use metadata::wire::writers::Site;
    use multicast::ids::GroupId;

    use super::*;

    fn report(top: u64, first: u64, updates: u64) -> Writers {
        let mut report = Writers::default();
        for leaf in first..first + REPORTED_ROWS_MAX as u64 {
            let directories = vec![InodeId(top), InodeId(leaf)];
            report.add(
                Site {
                    directories,
                    region: "ap".into(),
                    group: GroupId(1),
                    confined_to: None,
                },
                updates,
            );
        }
        report
    }

    #[test]
    fn a_day_of_reports_keeps_its_sums_in_bounded_rows_whatever_tenants_send() {
        let mut history = WriterHistory::default();
        for minute in 0..36 * 60 {
            history.add(60 * minute, &report(2, 100 * minute, 1), false);
            history.add(60 * minute, &report(100 + minute, 0, u64::MAX), true);
        }
        let below_top = |seconds| -> u64 {
            let sum = history.sum(36 * 3600, seconds);
            assert!(sum.rows().len() <= 2 * ROWS_MAX);
            sum.rows()
                .filter(|(site, _)| site.directories.first() == Some(&InodeId(2)))
                .map(|(_, count)| count)
                .sum()
        };
        assert_eq!((below_top(3600), below_top(u64::MAX)), (60 * 64, 24 * 60 * 64));
        let rows: usize = history.of_tenants.0.iter().map(|(_, slot)| slot.rows().len()).sum();
        assert!(rows <= 144 * SLOT_ROWS_MAX + ROWS_MAX, "{rows}");
    }
}
