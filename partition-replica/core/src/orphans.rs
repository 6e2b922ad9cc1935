//! The primary's part in deciding who holds removed inodes; [`metadata::wire::holders`] has the protocol.
//!
//! An open asks no group, so a removed inode is *undecided* until the primary knows who has it open. Each session sends
//! *holdings*: its open inodes, and the log index up to which it has seen the group's removals. When all holdings have
//! passed a removal, the primary logs a *decision*. It names the inode's *holders*, which must release it; an inode
//! without holders is deleted. A session whose holding does not pass the removal in time counts as a holder.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use metadata::wire::holders::Decision;
use metadata::wire::protocol::Holding;
use metadata::wire::types::InodeId;
use multicast::Time;
use multicast::ids::{GroupId, LogIndex, SessionId};

/// How long a removal waits for the sessions' holdings. Then the silent sessions become holders.
pub const HOLDING_PATIENCE_MS: u64 = 10_000;
/// Most inodes in one decision.
const INODES_MAX: usize = 1024;
/// A decision takes no further inode when it would write this many holders.
const HOLDERS_MAX: usize = 1 << 16;

/// The undecided inodes of a group, on its primary.
#[derive(Debug, Default)]
pub(crate) struct Undecided {
    /// The inodes, by the index since which they are undecided. An inode is dropped from here once its decision is
    /// made. If that decision's entry is lost, so is this primary's ballot, and the next primary loads the inode again.
    waiting: BTreeSet<(LogIndex, InodeId)>,
    /// The applied index at each recent round, to tell the age of a removal.
    rounds: VecDeque<(Time, LogIndex)>,
    /// Removals up to here have waited for [`HOLDING_PATIENCE_MS`].
    overdue: LogIndex,
    /// The decisions to be logged. They are appended one at a time, so that updates come in between.
    decisions: VecDeque<Decision>,
}

impl Undecided {
    /// Leaves out the inodes from before the last `skipped` entry. That entry may have been the decision on them, and
    /// repeating it would halt the group again.
    pub fn new(inodes: Vec<(LogIndex, InodeId)>, skipped: Option<LogIndex>) -> Undecided {
        Undecided {
            waiting: inodes.into_iter().filter(|(since, _)| Some(*since) > skipped).collect(),
            ..Undecided::default()
        }
    }

    pub fn extend(&mut self, inodes: impl IntoIterator<Item = (LogIndex, InodeId)>) {
        self.waiting.extend(inodes);
    }

    /// Decides on all inodes that the holdings of `sessions` have passed, or that are overdue. An inode that
    /// `is_locked` waits for a later round.
    pub fn decide<'h>(
        &mut self,
        (now, group, applied): (Time, GroupId, LogIndex),
        sessions: impl Iterator<Item = (SessionId, Option<&'h Arc<Holding>>)>,
        is_locked: impl Fn(InodeId) -> bool,
    ) {
        let Some(&(oldest, _)) = self.waiting.first() else {
            return self.rounds.clear();
        };
        self.rounds.push_back((now, applied));
        while let Some(&(_, index)) = self
            .rounds
            .front()
            .filter(|(at, _)| now.ms_since(*at) >= HOLDING_PATIENCE_MS)
        {
            self.overdue = index;
            self.rounds.pop_front();
        }

        // Removals are due up to the lowest position of any session, or as far as they are overdue.
        let position = |holding: Option<&Arc<Holding>>| {
            let through = holding.and_then(|holding| holding.through.iter().find(|(of, _)| *of == group));
            through.map_or(LogIndex::ZERO, |(_, index)| *index)
        };
        let sessions: Vec<_> = sessions
            .map(|(session, holding)| (session, position(holding), holding))
            .collect();
        let reported = sessions
            .iter()
            .map(|(_, position, _)| *position)
            .min()
            .unwrap_or(applied);
        let through = reported.min(applied).max(self.overdue);
        if through < oldest {
            return;
        }

        let mut due: BTreeMap<InodeId, Vec<SessionId>> = BTreeMap::new();
        let mut newest = oldest;
        self.waiting.retain(|&(since, ino)| {
            let is_due = since <= through && !is_locked(ino);
            if is_due {
                due.insert(ino, Vec::new());
                newest = since;
            }
            !is_due
        });

        // A holding from before the newest of these removals proves nothing, so its session holds all the inodes.
        let mut silent = Vec::new();
        for (session, position, holding) in sessions {
            match holding.filter(|_| position >= newest) {
                Some(holding) => {
                    for ino in &holding.open {
                        due.entry(*ino).and_modify(|holders| holders.push(session));
                    }
                }
                None => silent.push(session),
            }
        }

        // Split the inodes into decisions of bounded size.
        let mut due = due.into_iter().peekable();
        while due.peek().is_some() {
            let mut decision = Decision {
                through: newest,
                silent: silent.clone(),
                inodes: Vec::new(),
            };
            let mut holders = 0;
            while decision.inodes.len() < INODES_MAX
                && holders < HOLDERS_MAX
                && let Some((ino, open)) = due.next()
            {
                holders += silent.len() + open.len();
                decision.inodes.push((ino, open));
            }
            self.decisions.push_back(decision);
        }
    }

    pub fn has_decisions(&self) -> bool {
        !self.decisions.is_empty()
    }

    pub fn poll_decision(&mut self) -> Option<Decision> {
        self.decisions.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);
    const FILE: InodeId = InodeId(7);

    fn holding(session: u64, through: u64, open: &[InodeId]) -> (SessionId, Option<Arc<Holding>>) {
        let (session, through) = (
            SessionId(session),
            vec![(GroupId(0), LogIndex(99)), (GROUP, LogIndex(through))],
        );
        (
            session,
            Some(Arc::new(Holding {
                session,
                through,
                open: open.to_vec(),
            })),
        )
    }

    fn round(undecided: &mut Undecided, ms: u64, sessions: &[(SessionId, Option<Arc<Holding>>)]) -> Vec<Decision> {
        let sessions = sessions.iter().map(|(session, holding)| (*session, holding.as_ref()));
        undecided.decide((Time(1).after_ms(ms), GROUP, LogIndex(20)), sessions, |_| false);
        std::iter::from_fn(|| undecided.poll_decision()).collect()
    }

    #[test]
    fn removal_waits_for_every_holding_and_is_held_by_those_that_list_it() {
        let mut undecided = Undecided::default();
        undecided.extend([
            (LogIndex(10), FILE),
            (LogIndex(11), InodeId(8)),
            (LogIndex(15), InodeId(9)),
        ]);
        assert_eq!(
            round(&mut undecided, 0, &[holding(1, 20, &[FILE]), holding(2, 9, &[])]),
            []
        );
        let sessions = [holding(1, 20, &[FILE, InodeId(3)]), holding(2, 14, &[])];
        let inodes = vec![(FILE, vec![SessionId(1)]), (InodeId(8), vec![])];
        assert_eq!(
            round(&mut undecided, 1000, &sessions),
            [Decision {
                through: LogIndex(11),
                silent: vec![],
                inodes
            }]
        );
        assert_eq!(round(&mut undecided, 2000, &sessions), []);
    }

    #[test]
    fn silent_and_lagging_sessions_become_holders_when_the_patience_ends() {
        let mut undecided = Undecided::default();
        undecided.extend([(LogIndex(10), FILE)]);
        let sessions = [holding(1, 10, &[]), holding(2, 9, &[]), (SessionId(3), None)];
        assert_eq!(round(&mut undecided, 0, &sessions), []);
        assert_eq!(round(&mut undecided, HOLDING_PATIENCE_MS - 1, &sessions), []);
        let silent = vec![SessionId(2), SessionId(3)];
        let decision = Decision {
            through: LogIndex(10),
            silent,
            inodes: vec![(FILE, vec![])],
        };
        assert_eq!(round(&mut undecided, HOLDING_PATIENCE_MS, &sessions), [decision]);
    }

    #[test]
    fn locked_inode_costs_no_entry_until_it_is_unlocked() {
        let mut undecided = Undecided::default();
        undecided.extend([(LogIndex(10), FILE)]);
        undecided.decide((Time(1), GROUP, LogIndex(20)), std::iter::empty(), |_| true);
        assert!(!undecided.has_decisions());
        assert_eq!(round(&mut undecided, 1000, &[]).len(), 1);
    }

    #[test]
    fn entries_do_not_grow_with_sessions_that_have_nothing_open() {
        let mut undecided = Undecided::default();
        undecided.extend((0..2000).map(|ino| (LogIndex(10), InodeId(ino))));
        let sessions: Vec<_> = (0..300).map(|session| holding(session, 10, &[])).collect();
        let decisions = round(&mut undecided, 0, &sessions);
        assert_eq!(
            decisions
                .iter()
                .map(|decision| decision.inodes.len())
                .collect::<Vec<_>>(),
            [1024, 976]
        );
        assert!(decisions.iter().all(|decision| decision.silent.is_empty()));
    }

    #[test]
    fn decision_from_before_a_skip_is_not_repeated() {
        let inodes = vec![(LogIndex(3), FILE), (LogIndex(5), InodeId(8))];
        let decisions = round(&mut Undecided::new(inodes, Some(LogIndex(4))), 0, &[]);
        assert_eq!(decisions[0].inodes, [(InodeId(8), Vec::new())]);
    }
}
