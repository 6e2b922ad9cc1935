//! Decides whether a past row that lasted through a kept moment can also be seen there.
//!
//! The row's own span does not tell. An xattr has no stamp, so it seems as old as the volume, and the contents of a
//! removed file stay until every mount has reported that it is closed. Both are seen only while their inode has a name.
//!
//! A *past row* is a version of a row that history has saved. It was valid from its *stamp*, the moment (logical time)
//! of its writing, until it was replaced. The kept moments are the snapshots and the *window*: all after the *horizon*.

use multicast::Moment;

use super::past::{self, Version};
use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, keys};
use crate::wire::history::Retention;
use crate::wire::types::InodeId;
use crate::wire::values::InodeRow;

/// Whether a version is still needed. It was valid from `earliest` on, and the caller has checked that it spans a kept
/// moment.
pub(crate) fn is_seen(
    store: &dyn Store,
    retention: &Retention,
    version: &Version,
    earliest: Moment,
) -> Result<bool, Error> {
    let (key, until) = (&version.key, version.until);

    // Only extents and xattrs that ended before the window are examined; all other versions stay.
    if until.previous() > retention.horizon || !matches!(key[0], keys::EXTENT | keys::XATTR) {
        return Ok(true);
    }
    if version.row.value.is_none() && !has_value_after(store, key, until)? {
        return Ok(false);
    }

    // Look for a snapshot within the version's span at which its inode has a name.
    let mut from = earliest;
    while let Some(snapshot) = retention.first_snapshot(from).filter(|snapshot| *snapshot < until) {
        // An earlier version of the xattr may cover this snapshot, and then hides this version.
        if key[0] == keys::XATTR
            && let Some(earlier) = past::first_after(store, key, snapshot)?.filter(|found| found.until < until)
        {
            from = earlier.until;
            continue;
        }
        match inode_from(store, version.ino(), snapshot)? {
            None => break,
            Some(inode) if inode.since > snapshot => from = inode.since,
            Some(inode) if inode.has_name => return Ok(true),
            Some(inode) => from = inode.until,
        }
    }
    Ok(false)
}

/// Whether the xattr's next version after `moment` has a value. The record that an xattr did not exist is needed only
/// to hide such a value.
fn has_value_after(store: &dyn Store, key: &[u8], moment: Moment) -> Result<bool, Error> {
    Ok(match past::first_after(store, key, moment)? {
        Some(next) => next.row.value.is_some(),
        None => store.get(key)?.is_some(),
    })
}

/// One version of an inode's row, past or live.
struct InodeVersion {
    since: Moment,
    until: Moment,
    has_name: bool,
}

/// The inode's version at a moment, or else its next one.
fn inode_from(store: &dyn Store, ino: InodeId, moment: Moment) -> Result<Option<InodeVersion>, Error> {
    let key = keys::inode(ino);
    let found = match past::first_after(store, &key, moment)? {
        Some(Version { until, row, .. }) => row.value.map(|value| (row.since, until, value.to_vec())),
        None => store
            .get(&key)?
            .map(|value| (past::since(&key, &value), Moment::MAX, value)),
    };
    let Some((since, until, value)) = found else {
        return Ok(None);
    };
    Ok(Some(InodeVersion {
        since,
        until,
        has_name: rows::decode::<InodeRow>(&key, &value)?.attr.nlink > 0,
    }))
}
