//! Lists the differences between two states, and the trash.
//!
//! The *trash* is not stored. It is computed from the removals within the *window*, the recent time of which history
//! keeps every *moment* (a consistent state of all groups). The removals of one `rm -r` are folded into one item, with
//! a second from which the whole tree can be restored.

use std::collections::{BTreeMap, BTreeSet};

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::{Counter, Progress};
use cluster::text::plain;
use fs_client::connect::{client_failure, path_failure};
use fs_client::{Bytes, Change, ChangeKind, Client, Errno, Error, FileKind, GroupId, Removal};
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::history::Bookmark;
use metadata::wire::outcome::{self, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use multicast::Moment;

use super::past::Past;
use super::{of_group, snapshots};

/// Removals below a directory count as part of the directory's removal while the pauses between them are at most this
/// long.
const PAUSE_SECONDS_MAX: u32 = 10;
/// The window slides while the trash is read, so further attempts leave out this much of its beginning.
const MARGINS_SECONDS: [u64; 4] = [0, 5, 60, 1800];
const READS_AT_ONCE: usize = 128;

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
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "the first state is the later one: swap the two",
        ));
    }
    let counter = progress.count("reads");
    match client
        .changes(path.as_bytes(), (from, to), &[], &|| counter.advance(1))
        .await
    {
        Err(Error::Posix(Errno::ESTALE)) => Err(Failure::new(
            ErrorKind::Conflict,
            "one of the states is no longer kept: see `globalfs snapshot list`",
        )),
        Ok(none) if none.is_empty() && matches!(client.stat(path).await, Err(Error::Posix(Errno::ENOENT))) => {
            progress.warn(format!(
                "{} has no changes, but does not exist now: check the path",
                plain(path)
            ));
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
            resolve(client, bookmark.clone())
                .await?
                .map_err(|_| snapshots::missing(name))
        }
    }
}

async fn resolve(client: &Client, bookmark: Bookmark) -> Result<std::result::Result<Moment, OpError>> {
    Ok(
        match client
            .query(GroupId::GLOBAL, ReadOp::Resolve(bookmark))
            .await
            .map_err(client_failure)?
        {
            Ok(ReadAnswer::Moment(moment)) => Ok(moment),
            other => Err(other.err().unwrap_or(OpError::Errno(outcome::Errno::Malformed))),
        },
    )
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
    let ((to, mut silent), counter) = (
        snapshots::present(client, cluster, progress).await?,
        progress.count("reads"),
    );
    // No path is known without the global group, so the reads wait for that.
    silent.retain(|name| *name != cluster.group_name(GroupId::GLOBAL));
    let without = Vec::from_iter(
        cluster
            .groups
            .iter()
            .filter(|one| silent.contains(&one.name))
            .map(|one| one.id),
    );

    // `ESTALE` means that `from` has left the window during the read.
    for margin in MARGINS_SECONDS {
        // The horizon is the last moment before the window.
        let horizon = of_group(client, GroupId::GLOBAL).await?.retention.horizon;
        let from = horizon.next().after_seconds(margin).max(wanted).min(to);
        let removals = match client
            .removals(path, (from, to), &without, &|| counter.advance(1))
            .await
        {
            Err(Error::Posix(Errno::ESTALE)) => continue,
            found => found.map_err(|error| path_failure(path, error))?,
        };
        let moments = BTreeSet::from_iter(removals.iter().map(|removal| removal.moment));
        let seconds: BTreeMap<Moment, u32> = stream::iter(moments)
            .map(|moment| async move { Result::<_>::Ok((moment, second_before(client, moment).await?)) })
            .buffer_unordered(READS_AT_ONCE)
            .try_collect()
            .await?;
        let timed = Vec::from_iter(removals.into_iter().map(|removal| (seconds[&removal.moment], removal)));
        let is_continued =
            async |dir: &Bytes, seconds| has_only_lost_names(client, dir, seconds, &without, &counter).await;
        return Ok((fold(timed, is_continued).await?, silent));
    }
    Err(Failure::new(
        ErrorKind::TimedOut,
        "the window slides faster than its trash can be read: shorten --since",
    ))
}

/// The last second that begins before a moment. That is the moment's own, unless clocks were wrong.
async fn second_before(client: &Client, moment: Moment) -> Result<u32> {
    let is_before = async |second: u32| {
        Ok::<_, Failure>(match resolve(client, Bookmark::Second(second)).await? {
            Ok(state) => state < moment,
            // `StaleHandle` means that the second lies before the window.
            Err(error) => error == OpError::Errno(outcome::Errno::StaleHandle),
        })
    };

    // Try the moment's own second, then search by bisection.
    let (mut first, mut last) = (0, u32::try_from(moment.second()).unwrap_or(u32::MAX));
    if is_before(last).await? {
        return Ok(last);
    }
    while last - first > 1 {
        let middle = first.midpoint(last);
        if is_before(middle).await? {
            first = middle
        } else {
            last = middle
        }
    }
    Ok(first)
}

/// True if nothing but removals happened below `dir` between two seconds, so that the earlier state has all that the
/// later one has. `without` lists the groups that do not answer.
async fn has_only_lost_names(
    client: &Client,
    dir: &Bytes,
    (earlier, later): (u32, u32),
    without: &[GroupId],
    counter: &Counter,
) -> Result<bool> {
    let moments = (
        resolve(client, Bookmark::Second(earlier)).await?,
        resolve(client, Bookmark::Second(later)).await?,
    );
    let (Ok(from), Ok(to)) = moments else { return Ok(false) };
    let dir = [b"/", &dir[..]].concat();
    let compared = async {
        let changes = client
            .changes(&dir, (from, to), without, &|| counter.advance(1))
            .await?;
        let mut touched = Vec::new();
        for change in changes {
            match (change.kind, change.file_kind) {
                (ChangeKind::Removed, _) => {}
                (ChangeKind::Attributes, FileKind::Directory) => touched.push([&dir[..], b"/", &change.path].concat()),
                _ => return Ok(false),
            }
        }

        // A removal changes its directory's time, so compare the other attributes. Reading them could need a group that
        // does not answer, so they count as unchanged if there is such a group.
        if !without.is_empty() {
            return Ok(true);
        }
        let has_same_settings = |path: Vec<u8>| async move {
            let (before, after) = tokio::try_join!(settings(client, &path, from), settings(client, &path, to))?;
            Ok(before == after)
        };
        stream::iter(touched)
            .map(has_same_settings)
            .buffer_unordered(READS_AT_ONCE)
            .try_all(std::future::ready)
            .await
    };
    match compared.await {
        Err(Error::Posix(Errno::ESTALE)) => Ok(false),
        compared => compared.map_err(client_failure),
    }
}

/// A directory's mode, owner and extended attributes.
async fn settings(client: &Client, path: &[u8], moment: Moment) -> fs_client::Result<impl PartialEq> {
    let past = Past { client, moment };
    let Some(dir) = past.find(path).await? else {
        return Ok(None);
    };
    let mut xattrs = BTreeMap::new();
    for name in past.xattr_names(&dir).await? {
        xattrs.insert(name.clone(), past.xattr(&dir, name).await?);
    }
    Ok(Some((dir.mode, dir.uid, dir.gid, xattrs)))
}

/// Folds the removals of each `rm -r` into one `Trashed` item. `removals` is sorted newest first, so a directory comes
/// before the names that were removed from it.
///
/// A directory's item absorbs a removal of an earlier second, and then takes that second, only if the pause is short
/// and `is_continued` confirms that nothing but removals happened in between. Otherwise a restore from the earlier
/// second would lack the work done since.
async fn fold(
    removals: Vec<(u32, Removal)>,
    is_continued: impl AsyncFn(&Bytes, (u32, u32)) -> Result<bool>,
) -> Result<Vec<Trashed>> {
    // `dirs` maps each removed directory that can still absorb removals to the index of its item in `all`.
    let (mut all, mut dirs) = (Vec::<Trashed>::new(), BTreeMap::<Bytes, usize>::new());
    for (
        second,
        Removal {
            path, file_kind, bytes, ..
        },
    ) in removals
    {
        let mut whole = None;
        for ancestor in path
            .iter()
            .enumerate()
            .filter(|(_, byte)| **byte == b'/')
            .map(|(end, _)| &path[..end])
        {
            let Some(&at) = dirs.get(ancestor) else { continue };
            let dir = &all[at];
            if second >= dir.second
                || (dir.second - second <= PAUSE_SECONDS_MAX && is_continued(&dir.path, (second, dir.second)).await?)
            {
                whole = Some(at);
                break;
            }
            dirs.remove(ancestor);
        }
        match whole {
            Some(at) => {
                let dir = &mut all[at];
                (dir.second, dir.entries, dir.bytes) = (second, dir.entries + 1, dir.bytes.saturating_add(bytes));
            }
            None => {
                if file_kind == FileKind::Directory {
                    dirs.insert(path.clone(), all.len());
                }
                all.push(Trashed {
                    path,
                    file_kind,
                    second,
                    entries: 1,
                    bytes,
                });
            }
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tree_is_one_entry_with_the_time_before_its_first_removal() {
        let removal = |(second, path): (u32, &'static str)| {
            let file_kind = if path.ends_with(".txt") {
                FileKind::File
            } else {
                FileKind::Directory
            };
            (
                second,
                Removal {
                    moment: Moment::ZERO,
                    path: path.into(),
                    file_kind,
                    bytes: path.len() as u64,
                },
            )
        };
        let removals = [
            (100, "a"),
            (100, "ab.txt"),
            (95, "a/b"),
            (86, "a/b/c.txt"),
            (60, "a/earlier.txt"),
        ];
        let brief = async |written: u32| {
            let is_continued = async |_: &Bytes, (from, to)| Ok(!(from..to).contains(&written));
            let folded = fold(removals.map(removal).into(), is_continued)
                .await
                .unwrap_or_default();
            Vec::from_iter(
                folded
                    .iter()
                    .map(|one| format!("{:?} {} {} {}", one.path, one.second, one.entries, one.bytes)),
            )
        };
        assert_eq!(
            brief(0).await,
            [r#"b"a" 86 3 13"#, r#"b"ab.txt" 100 1 6"#, r#"b"a/earlier.txt" 60 1 13"#]
        );
        assert_eq!(
            brief(90).await[..3],
            [r#"b"a" 95 2 4"#, r#"b"ab.txt" 100 1 6"#, r#"b"a/b/c.txt" 86 1 9"#]
        );
    }
}
