//! Reads at a past moment. Their answers never change, so they are cached without subscriptions.

use std::sync::Arc;

use bytes::Bytes;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::Content;
use multicast::Moment;
use multicast::ids::GroupId;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::error::Result;
use crate::session::Engine;

/// A file's map is fetched from a multiple of this, so that a reader's successive requests share an answer.
const MAP_ALIGNMENT: u64 = 64 << 20;

/// The key of a cached answer: the group, and the fields of a [`ReadOp::At`].
type Question = (GroupId, Moment, Bytes);

/// The cached answers, weighed in entries of the metadata cache.
pub(super) struct Answers(Cache<Question, Arc<ReadAnswer>, Entries>);

#[derive(Clone)]
struct Entries;

impl Weighter<Question, Arc<ReadAnswer>> for Entries {
    fn weight(&self, _: &Question, answer: &Arc<ReadAnswer>) -> u64 {
        const ENTRY_BYTES: usize = 300;
        let more = match &**answer {
            ReadAnswer::Entries { entries, .. } => entries.len(),
            ReadAnswer::Xattrs(names) => names.len(),
            ReadAnswer::Xattr(bytes) | ReadAnswer::Target(bytes) => bytes.len() / ENTRY_BYTES,
            ReadAnswer::Content { content, .. } => match content {
                Content::Inline(bytes) => bytes.len() / ENTRY_BYTES,
                Content::Extents { extents, .. } => extents.len() / 4,
                Content::Mixed { extents, inline, .. } => {
                    extents.len() / 4
                        + inline
                            .iter()
                            .map(|(_, bytes)| 1 + bytes.len() / ENTRY_BYTES)
                            .sum::<usize>()
                }
            },
            _ => 0,
        };
        1 + more as u64
    }
}

impl Answers {
    pub(super) fn new(entries_max: usize) -> Answers {
        Answers(Cache::with_weighter(1024, entries_max as u64, Entries))
    }

    fn insert(&self, group: GroupId, moment: Moment, op: &ReadOp, answer: ReadAnswer) {
        self.0.insert(question(group, moment, op), Arc::new(answer));
    }

    /// Caches an answer, and the answers that it implies: a listing answers lookups, and a lookup gives attributes.
    fn learn(&self, group: GroupId, moment: Moment, op: &ReadOp, answer: &ReadAnswer) {
        match (op, answer) {
            (ReadOp::ReadDir { dir, .. }, ReadAnswer::Entries { entries, .. }) => {
                for entry in entries.iter().filter(|entry| entry.attr.is_some()) {
                    let found = ReadAnswer::Lookup(Some((entry.dirent, entry.attr.clone())));
                    self.learn(
                        group,
                        moment,
                        &ReadOp::Lookup {
                            parent: *dir,
                            name: entry.name.clone(),
                        },
                        &found,
                    );
                }
            }
            (_, ReadAnswer::Lookup(Some((_, Some(attr))))) => {
                self.insert(
                    group,
                    moment,
                    &ReadOp::GetAttr { ino: attr.ino },
                    ReadAnswer::Attr(attr.clone()),
                );
            }
            // Pages of sorted listings are large and read once, so they are not cached.
            (ReadOp::Sorted { .. }, _) => return,
            _ => {}
        }
        self.insert(group, moment, op, answer.clone());
    }
}

fn question(group: GroupId, moment: Moment, op: &ReadOp) -> Question {
    let ReadOp::At { op, .. } = op.at(moment) else {
        unreachable!("`at` makes this variant")
    };
    (group, moment, op)
}

impl Engine {
    /// Reads a real inode as it was at a moment. `ESTALE` if the moment is no longer kept.
    pub(super) async fn read_then(&self, group: GroupId, moment: Moment, op: &ReadOp) -> Result<ReadResult> {
        let &ReadOp::Content { ino, offset, len } = op else {
            return self.read_cached(group, moment, op).await;
        };

        // Ask for the file's map from an aligned offset, and then drop the pieces that end before the wanted offset.
        let lead = offset % MAP_ALIGNMENT;
        let aligned = ReadOp::Content {
            ino,
            offset: offset - lead,
            len: len.saturating_add(MAP_ALIGNMENT),
        };
        let mut result = self.read_cached(group, moment, &aligned).await?;
        let Ok(ReadAnswer::Content { content, .. }) = &mut result else {
            return Ok(result);
        };
        let (extents, inline, more) = match content {
            Content::Inline(_) => return Ok(result),
            Content::Extents { extents, more } => (extents, &mut Vec::new(), *more),
            Content::Mixed { extents, inline, more } => (extents, inline, *more),
        };
        extents.retain(|extent| extent.offset + extent.len > offset);
        inline.retain(|(start, bytes)| start + bytes.len() as u64 > offset);

        // The aligned answer was cut off before the wanted offset.
        if more && extents.is_empty() && inline.is_empty() {
            return self.read_cached(group, moment, op).await;
        }
        Ok(result)
    }

    async fn read_cached(&self, group: GroupId, moment: Moment, op: &ReadOp) -> Result<ReadResult> {
        if let Some(answer) = self.past.answers.0.get(&question(group, moment, op))
            && self.has_vouchers(&answer)
        {
            return Ok(Ok(ReadAnswer::clone(&answer)));
        }
        Ok(match self.read_behind(group, op.at(moment), None).await? {
            Err(OpError::Errno(Errno::OutOfRange)) => Err(OpError::Errno(Errno::StaleHandle)),
            result => result.inspect(|answer| self.past.answers.learn(group, moment, op, answer)),
        })
    }

    /// False if a tenant lacks the voucher, the proof of its right, for a blob of this answer. The read must then be
    /// sent again, so that the node sends the voucher again.
    fn has_vouchers(&self, answer: &ReadAnswer) -> bool {
        let (ReadAnswer::Content { content, .. }, Some(tenancy)) = (answer, &self.config.tenancy) else {
            return true;
        };
        content.blobs().all(|blob| tenancy.can_fetch(blob))
    }
}
