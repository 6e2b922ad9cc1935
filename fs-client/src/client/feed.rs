//! The change feed, and the comparisons of past states that tools make.
//!
//! A *moment* is a logical time that names one consistent state of all groups. While history is on, a new moment begins
//! each second, and the groups keep those after the *horizon*. Nodes store nothing for a feed: the client computes each
//! batch by comparing a tree at two moments, so a cursor is enough to resume it.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use client_core::changes::{self, Change, Failure, Removal, Source};
use cluster::config::topology::Topology;
use futures::future::BoxFuture;
use metadata::wire::read::{ReadOp, ReadResult};
use multicast::Moment;
use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::Client;
use super::paths::names_of;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::session::volume::Volume;
use crate::token::{ClockToken, read_text, write_text};

const CURSOR_PREFIX: &str = "gfc1-";
/// The pause between looks for a new moment.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause while a group indexes its names.
const INDEX_PAUSE: Duration = Duration::from_secs(1);
/// The next batch of a feed that is behind spans this many seconds. The span doubles after each batch without changes.
const SPAN_SECONDS: u64 = 4;

/// A place in a [`Feed`], from which it can be resumed. Its text consists of letters, digits and a hyphen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// A hash of the cluster's fingerprint and the path.
    feed: u64,
    /// All changes up to this moment are consumed.
    moment: Moment,
    /// If the next batch is partly consumed: the moment at which it ends, and the number of its consumed changes.
    begun: Option<(Moment, usize)>,
}

/// A text is not a [`Cursor`], or was changed or cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a complete cursor of a change feed: pass one that `globalfs watch` has given")]
pub struct InvalidCursor;

/// The changes of a directory tree, in all regions. See [`Client::watch`].
#[derive(Debug)]
pub struct Feed {
    client: Client,
    path: Vec<Bytes>,
    cursor: Cursor,
    /// Most seconds that the next batch spans; see `SPAN_SECONDS`.
    span_seconds: u64,
}

/// The net changes that lead from one consistent state to the next.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ChangeBatch {
    /// Removals from the leaves up, renames, creations from the root down, and then changes of contents and attributes.
    pub changes: Vec<Change>,
    /// Resumes the feed after this batch.
    pub cursor: Cursor,
    /// A client that has waited for this token sees these changes, or later ones.
    pub token: ClockToken,
    /// The feed's cursor before this batch.
    before: Cursor,
}

impl ChangeBatch {
    /// Resumes the feed after the first `count` of the changes.
    #[must_use]
    pub fn cursor_after(&self, count: usize) -> Cursor {
        let consumed = self
            .before
            .begun
            .map_or(0, |(_, consumed)| consumed)
            .saturating_add(count);
        let begun = Some((self.cursor.moment, consumed));
        if count < self.changes.len() {
            Cursor { begun, ..self.before }
        } else {
            self.cursor
        }
    }
}

impl Feed {
    /// The place that the feed has reached.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// Waits for the next batch. There is about one per second, and it is empty if nothing has changed.
    ///
    /// Fails with `ESTALE` if the feed has fallen behind the window of history. After any other error, such as a timeout
    /// while a region is cut off, or if the future is dropped, the next call continues without a gap.
    pub async fn next(&mut self) -> Result<ChangeBatch> {
        let (before, from) = (self.cursor, self.cursor.moment);
        // A partly consumed batch is computed again between the same moments, so that its count still applies.
        let (to, consumed) = match before.begun {
            Some(begun) => begun,
            None => (
                self.client
                    .moment_after(from)
                    .await?
                    .min(from.after_seconds(self.span_seconds)),
                0,
            ),
        };
        let mut changes = self.client.compare(&self.path, from, to, &|| {}).await?;
        changes.drain(..consumed.min(changes.len()));

        self.span_seconds = if changes.is_empty() {
            self.span_seconds.saturating_mul(2)
        } else {
            SPAN_SECONDS
        };
        // The feed has caught up.
        if to.after_seconds(1) >= self.client.clock().moment() {
            self.span_seconds = SPAN_SECONDS;
        }
        self.cursor = Cursor {
            moment: to,
            begun: None,
            ..before
        };
        Ok(ChangeBatch {
            changes,
            cursor: self.cursor,
            token: self.client.engine.clock_token(),
            before,
        })
    }
}

impl Client {
    /// Follows the changes of whatever has `path`, from a cursor or else from now on. It needs history, and no mount or
    /// node keeps anything for it.
    ///
    /// Fails with `EOPNOTSUPP` if history is off, `ESTALE` if the cursor has left its window, `EINVAL` if the cursor is
    /// from another path or cluster, and `EPERM` for other users than root, because the feed shows all names.
    pub async fn watch(&self, path: &str, cursor: Option<Cursor>) -> Result<Feed> {
        if !self.user.is_root() {
            return Err(Errno::EPERM.into());
        }
        let names = names_of(path.as_bytes())?;
        let status = self.history(GroupId::GLOBAL).await?;
        if !status.catalog.is_complete {
            return Err(Errno::EOPNOTSUPP.into());
        }
        let horizon = status.retention.horizon;
        let feed = xxh3_64(&[&self.engine.clock_token().cluster[..], &names.join(&b'/')].concat());
        let cursor = match cursor {
            Some(cursor) if cursor.feed != feed => return Err(Errno::EINVAL.into()),
            Some(cursor) if cursor.moment <= horizon => return Err(Errno::ESTALE.into()),
            Some(cursor) => cursor,
            None => {
                self.walk(path).await?;
                let moment = self.moment_after(horizon).await?;
                // Once all groups have closed the moment, no later change can fall into it.
                self.compare(&names, moment, moment, &|| {}).await?;
                Cursor {
                    feed,
                    moment,
                    begun: None,
                }
            }
        };
        Ok(Feed {
            client: self.clone(),
            path: names,
            cursor,
            span_seconds: SPAN_SECONDS,
        })
    }

    /// The net changes of a path between two moments; `ESTALE` unless both are kept. The groups in `without` are
    /// treated as if they had no inodes. Calls `progress` for each read.
    #[doc(hidden)]
    pub async fn changes(
        &self,
        path: &[u8],
        (from, to): (Moment, Moment),
        without: &[GroupId],
        progress: &(dyn Fn() + Sync),
    ) -> Result<Vec<Change>> {
        let (source, path) = (
            Reader {
                client: self,
                without,
                progress,
            },
            names_of(path)?,
        );
        once_indexed(|| changes::between(&source, &path, from, to)).await
    }

    /// As [`Client::changes`], for all removals at or below a path.
    #[doc(hidden)]
    pub async fn removals(
        &self,
        path: &str,
        (from, to): (Moment, Moment),
        without: &[GroupId],
        progress: &(dyn Fn() + Sync),
    ) -> Result<Vec<Removal>> {
        let (source, path) = (
            Reader {
                client: self,
                without,
                progress,
            },
            names_of(path.as_bytes())?,
        );
        once_indexed(|| changes::removals(&source, &path, from, to)).await
    }

    async fn compare(
        &self,
        path: &[Bytes],
        from: Moment,
        to: Moment,
        progress: &(dyn Fn() + Sync),
    ) -> Result<Vec<Change>> {
        let source = Reader {
            client: self,
            without: &[],
            progress,
        };
        once_indexed(|| changes::between(&source, path, from, to)).await
    }

    /// Waits until a later moment than `known` is over in some group, and returns the latest.
    async fn moment_after(&self, known: Moment) -> Result<Moment> {
        loop {
            // The answer advances this client's clock. It also shows whether `known` is still kept: with history off no
            // new moment begins, and the wait must end.
            let op = ReadOp::Touched {
                from: known,
                to: known,
                position: Bytes::new(),
            };
            let is_kept = self.query(GroupId::GLOBAL, op).await?.is_ok();
            let latest = self.clock().moment().previous();
            if latest > known {
                return Ok(latest);
            }
            if !is_kept && !self.history(GroupId::GLOBAL).await?.retention.is_on {
                return Err(Errno::ESTALE.into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Repeats a comparison for as long as some group is still indexing its names.
async fn once_indexed<T, F>(attempt: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = std::result::Result<T, Failure<Error>>>,
{
    loop {
        match attempt().await {
            Ok(found) => return Ok(found),
            Err(Failure::Indexing) => {}
            Err(Failure::Source(error)) => return Err(error),
            Err(Failure::NotKept) => return Err(Errno::ESTALE.into()),
            Err(Failure::WrongAnswer) => return Err(Errno::EIO.into()),
        }
        tokio::time::sleep(INDEX_PAUSE).await;
    }
}

/// Makes the reads of a comparison through a client.
struct Reader<'a> {
    client: &'a Client,
    /// Groups that are treated as if they had no inodes.
    without: &'a [GroupId],
    progress: &'a (dyn Fn() + Sync),
}

impl Source<Error> for Reader<'_> {
    fn read(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult>> {
        (self.progress)();
        Box::pin(self.client.query(group, op))
    }

    fn groups(&self) -> BoxFuture<'_, Result<Vec<GroupId>>> {
        Box::pin(async {
            let mut all = match self.client.topology(0).await? {
                Some(row) => {
                    let groups = (0..).zip(Topology::parse(&row).map_err(Error::Config)?.groups);
                    groups
                        .filter(|(_, group)| !group.removed)
                        .map(|(id, _)| GroupId(id))
                        .collect()
                }
                None => self.client.engine.groups(),
            };
            all.retain(|group| !self.without.contains(group));
            Ok(all)
        })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_text(f, CURSOR_PREFIX, self)
    }
}

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> std::result::Result<Cursor, InvalidCursor> {
        read_text(text, CURSOR_PREFIX).ok_or(InvalidCursor)
    }
}
