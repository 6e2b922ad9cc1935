//! Caches for a second whether history is on, which moment a bookmark (a snapshot or a time) names, and the modes of
//! past directories. The kernel resolves a path through `.snapshots` anew for each system call, which would otherwise
//! cost two requests every time.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use metadata::wire::history::Bookmark;
use metadata::wire::types::InodeId;
use multicast::Moment;
use multicast::ids::LogIndex;

/// For how long an answer is used.
const LIFETIME: Duration = Duration::from_secs(1);
/// Most bookmarks that are remembered.
const BOOKMARKS_MAX: usize = 16;
/// Most modes that are remembered. A full table is cleared.
const MODES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Recent {
    /// When history was last found to be on.
    pub(super) seen_on: Option<Instant>,
    /// The resolved bookmarks, the oldest first. Each has the client's index of the global group from before the
    /// request, and the time of the answer.
    moments: Vec<(Bookmark, Moment, LogIndex, Instant)>,
    /// The modes with which past directories are shown.
    modes: HashMap<(InodeId, Moment), (u16, Instant)>,
}

impl Recent {
    pub(super) fn is_on(&self) -> bool {
        self.seen_on.is_some_and(|seen| seen.elapsed() < LIFETIME)
    }

    /// An answer holds only while the client has seen nothing newer of the global group: the name may have been reused.
    pub(super) fn moment(&self, wanted: &Bookmark, seen: LogIndex) -> Option<Moment> {
        let (_, moment, index, asked) = self.moments.iter().rfind(|(bookmark, ..)| bookmark == wanted)?;
        (*index == seen && asked.elapsed() < LIFETIME).then_some(*moment)
    }

    pub(super) fn mode(&self, dir: InodeId, moment: Moment) -> Option<u16> {
        self.modes
            .get(&(dir, moment))
            .filter(|(_, found)| found.elapsed() < LIFETIME)
            .map(|(mode, _)| *mode)
    }

    pub(super) fn note_mode(&mut self, dir: InodeId, moment: Moment, mode: u16) {
        if self.modes.len() >= MODES_MAX {
            self.modes.clear();
        }
        self.modes.insert((dir, moment), (mode, Instant::now()));
    }

    pub(super) fn note(&mut self, bookmark: Bookmark, moment: Moment, seen: LogIndex) {
        self.moments
            .drain(..self.moments.len().saturating_sub(BOOKMARKS_MAX - 1));
        self.moments.push((bookmark, moment, seen, Instant::now()));
    }
}
