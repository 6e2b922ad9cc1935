//! Lists the differences between two states, and the trash.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use fs_client::connect::{client_failure, path_failure};
use fs_client::{Bytes, Change, Client, Errno, Error, FileKind, GroupId, Removal};
use metadata::wire::history::Bookmark;
use metadata::wire::outcome::{self, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use multicast::Moment;

use super::{of_group, snapshots};

/// Removals below a directory count as part of its own if no longer pause lies between them.
const PAUSE_SECONDS_MAX: u32 = 10;
/// The window slides while the trash is read, so further attempts leave out this much of its beginning.
const MARGINS_SECONDS: [u64; 4] = [0, 5, 60, 1800];

/// The changes of a path from one state to another, or to the present.
pub async fn diff(
    client: &Client,
    cluster: &Cluster,
    path: &str,
    (from, to): (&Bookmark, Option<&Bookmark>),
    progress: &Progress,
) -> Result<Vec<Change>> {
    let from = moment_of(client, from).await?;
    let to = match to {
        Some(to) => moment_of(client, to).await?,
        None => snapshots::present(client, cluster, progress).await?.0,
    };
    if from > to {
        return Err(Failure::new(ErrorKind::InvalidInput, "the first state is the later one: swap the two"));
    }
    let counter = progress.count("reads");
    match client.changes(path, (from, to), &|| counter.advance(1)).await {
        Err(Error::Posix(Errno::ESTALE)) => {
            Err(Failure::new(ErrorKind::Conflict, "one of the states is no longer kept: see `globalfs snapshot list`"))
        }
        Ok(none) if none.is_empty() && matches!(client.stat(path).await, Err(Error::Posix(Errno::ENOENT))) => {
            progress.warn(format!("{} has no changes, but does not exist now: check the path", plain(path)));
            Ok(none)
        }
        found => found.map_err(|error| path_failure(path, error)),
    }
}

async fn moment_of(client: &Client, bookmark: &Bookmark) -> Result<Moment> {
    match bookmark {
        Bookmark::Second(second) => snapshots::resolve(client, *second).await,
        Bookmark::Snapshot(name) => {
            of_group(client, GroupId::GLOBAL).await?;
            resolve(client, bookmark.clone()).await?.map_err(|_| snapshots::missing(name))
        }
    }
}

async fn resolve(client: &Client, bookmark: Bookmark) -> Result<std::result::Result<Moment, OpError>> {
    Ok(match client.query(GroupId::GLOBAL, ReadOp::Resolve(bookmark)).await.map_err(client_failure)? {
        Ok(ReadAnswer::Moment(moment)) => Ok(moment),
        other => Err(other.err().unwrap_or(OpError::Errno(outcome::Errno::Malformed))),
    })
}

/// A file, or a directory with all that was removed together with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trashed {
    /// Its path from the volume's root.
    pub path: Bytes,
    /// Its type.
    pub file_kind: FileKind,
    /// The last Unix second at whose beginning it was whole.
    pub second: u32,
    /// The number of removed names, its own included.
    pub entries: u64,
    /// The bytes of the files among them.
    pub bytes: u64,
}

/// What was removed or replaced at or below a path, in the window or since a Unix second. The newest come first. Also
/// returns the groups that did not answer, and whose removals are therefore missing.
pub async fn trash(
    client: &Client,
    cluster: &Cluster,
    path: &str,
    since: Option<u32>,
    progress: &Progress,
) -> Result<(Vec<Trashed>, Vec<String>)> {
    if !of_group(client, GroupId::GLOBAL).await?.catalog.is_complete {
        let problem = "there is no trash, because history is off: `globalfs history on` keeps later removals";
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let wanted = match resolve(client, Bookmark::Second(since.unwrap_or(0))).await? {
        // That second has not come.
        Err(OpError::Errno(outcome::Errno::OutOfRange)) => Moment::MAX,
        found => found.unwrap_or_default(),
    };
    let ((to, mut silent), counter) = (snapshots::present(client, cluster, progress).await?, progress.count("reads"));
    // No path is known without the global group, so the reads wait for that.
    silent.retain(|name| *name != cluster.group_name(GroupId::GLOBAL));
    let without = Vec::from_iter(cluster.groups.iter().filter(|one| silent.contains(&one.name)).map(|one| one.id));
    for margin in MARGINS_SECONDS {
        let horizon = of_group(client, GroupId::GLOBAL).await?.retention.horizon;
        let from = horizon.next().after_seconds(margin).max(wanted).min(to);
        let removals = match client.removals(path, (from, to), &without, &|| counter.advance(1)).await {
            Err(Error::Posix(Errno::ESTALE)) => continue,
            found => found.map_err(|error| path_failure(path, error))?,
        };
        let (mut seconds, mut timed) = (BTreeMap::new(), Vec::new());
        for removal in removals {
            let second = match seconds.entry(removal.moment) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => *new.insert(second_before(client, removal.moment).await?),
            };
            timed.push((second, removal));
        }
        return Ok((fold(timed), silent));
    }
    Err(Failure::new(ErrorKind::TimedOut, "the window slides faster than its trash can be read: shorten --since"))
}

/// The last second that begins before a moment. That is the moment's own, unless clocks were wrong.
async fn second_before(client: &Client, moment: Moment) -> Result<u32> {
    let is_before = async |second: u32| {
        Ok::<_, Failure>(match resolve(client, Bookmark::Second(second)).await? {
            Ok(state) => state < moment,
            Err(error) => error == OpError::Errno(outcome::Errno::StaleHandle),
        })
    };
    let (mut first, mut last) = (0, u32::try_from(moment.second()).unwrap_or(u32::MAX));
    if is_before(last).await? {
        return Ok(last);
    }
    while last - first > 1 {
        let middle = first.midpoint(last);
        if is_before(middle).await? { first = middle } else { last = middle }
    }
    Ok(first)
}

/// Makes one entry of each `rm -r`. The removals are the newest first, and a directory goes after its entries.
fn fold(removals: Vec<(u32, Removal)>) -> Vec<Trashed> {
    let (mut all, mut dirs) = (Vec::<Trashed>::new(), BTreeMap::<Bytes, usize>::new());
    for (second, Removal { path, file_kind, bytes, .. }) in removals {
        let ancestors = path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(end, _)| &path[..end]);
        let mut removed = ancestors.filter_map(|ancestor| dirs.get(ancestor).copied());
        match removed.find(|at| all[*at].second.saturating_sub(second) <= PAUSE_SECONDS_MAX) {
            Some(at) => {
                let dir = &mut all[at];
                (dir.second, dir.entries, dir.bytes) = (second, dir.entries + 1, dir.bytes.saturating_add(bytes));
            }
            None => {
                if file_kind == FileKind::Directory {
                    dirs.insert(path.clone(), all.len());
                }
                all.push(Trashed { path, file_kind, second, entries: 1, bytes });
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_is_one_entry_with_the_time_before_its_first_removal() {
        let removal = |(second, path): (u32, &'static str)| {
            let file_kind = if path.ends_with(".txt") { FileKind::File } else { FileKind::Directory };
            (second, Removal { moment: Moment::ZERO, path: path.into(), file_kind, bytes: path.len() as u64 })
        };
        let removals = [(100, "a"), (100, "ab.txt"), (95, "a/b"), (86, "a/b/c.txt"), (60, "a/earlier.txt")];
        let folded = fold(removals.map(removal).into());
        let brief: Vec<_> = folded.iter().map(|one| (&one.path[..], one.second, one.entries, one.bytes)).collect();
        assert_eq!(brief, [(&b"a"[..], 86, 3, 13), (b"ab.txt", 100, 1, 6), (b"a/earlier.txt", 60, 1, 13)]);
    }
}
