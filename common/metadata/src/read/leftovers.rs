//! Lists what a group has removed and not deleted yet, for which a purge must wait.
//!
//! A *purge* rewrites a node's files so that they hold no deleted data. The listing has inodes on its first page. Its
//! blobs come from two lists: first the group's garbage, then the *doubtful* blobs, which this group no longer refers
//! to but another may.

use crate::error::Error;
use crate::read::answer::numbered_garbage;
use crate::rows::keys;
use crate::rows::store::Store;
use crate::wire::operate::{GarbagePosition, Leftovers};

/// Most blobs of a page.
const BLOBS_MAX: usize = 2048;
/// Most inodes of each of the three kinds. A listing with this many may be incomplete.
pub const INODES_MAX: usize = 16_384;

/// Reads one page.
pub fn leftovers(store: &dyn Store, from: GarbagePosition) -> Result<Leftovers, Error> {
    let mut inodes = Vec::new();
    if from == GarbagePosition::default() {
        // Removed inodes that a session may have open, those that sessions hold, and inodes whose rows are being
        // deleted in steps.
        for kind in [keys::UNDECIDED, keys::ORPHAN, keys::DEFERRED_DELETE] {
            for (key, _) in store.scan(&[kind], &[], INODES_MAX)? {
                inodes.push(keys::inode_of(&key)?);
            }
        }
    }
    let page = numbered_garbage(store, from.is_doubtful, from.after, BLOBS_MAX)?;
    // A full page continues in the same list. Otherwise the doubtful list follows, or the listing is complete.
    let next = match page.last().filter(|_| page.len() == BLOBS_MAX) {
        Some(&(after, _)) => Some(GarbagePosition { after, ..from }),
        None => (!from.is_doubtful).then_some(GarbagePosition {
            is_doubtful: true,
            after: 0,
        }),
    };
    Ok(Leftovers {
        inodes,
        blobs: page.into_iter().map(|(_, blob)| blob).collect(),
        next,
    })
}
