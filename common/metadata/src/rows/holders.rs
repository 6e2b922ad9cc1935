//! Finds the removed inodes whose [holders](crate::wire::holders) are not known yet.
//!
//! A *holder* is a session that may still have a removed inode open, so the inode cannot be deleted yet. A removed
//! inode is *undecided* until the primary has logged who its holders are.

use multicast::ids::LogIndex;

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, Undecided, keys};
use crate::wire::types::InodeId;

/// All undecided inodes, each with the log index at which it became undecided. An undecodable row is left out: that
/// only keeps a removed file's space, while an error would stop every node that becomes primary.
pub fn undecided(store: &dyn Store) -> Result<Vec<(LogIndex, InodeId)>, Error> {
    let decode = |(key, value): (Vec<u8>, Vec<u8>)| {
        let Undecided { since, .. } = rows::decode(&key, &value).ok()?;
        Some((since, InodeId(keys::number_at(&key, 1)?)))
    };
    Ok(store
        .scan(&[keys::UNDECIDED], &[], usize::MAX)?
        .into_iter()
        .filter_map(decode)
        .collect())
}
