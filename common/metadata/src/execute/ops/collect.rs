//! Garbage collection of blobs: how groups make sure that nothing refers to a blob, and never will again, before it is
//! deleted.
//!
//! A blob that was uploaded may be referred to late: a flush without an answer is repeated, perhaps in the group where
//! the file went meanwhile. And references travel between groups. So a collector that wants to delete blobs that are
//! garbage in a group
//!
//! 1. has every *other* group log [`Collected`](crate::wire::op::FsOp::Collected): a group without a reference to the
//!    blob notes its writer and sequence as retired, and refuses fresh references to this and earlier blobs of that
//!    writer from then on (`BlobGone`: the client uploads again, under a new name). The blob's own group refuses them
//!    already, for as long as the garbage's row is there;
//! 2. asks every group for [`BlobsInUse`](crate::wire::read::ReadOp::BlobsInUse). A group without references can only
//!    get one with an inode that moves there;
//! 3. has every group log something, and asks again. Groups add up a mark of each file that departed and of each that
//!    arrived. If those that had departed by the second answers are those that had arrived by the first, then nothing
//!    was under way in between, and what no group referred to is free for ever. (Counts would not suffice: a file can
//!    arrive before its old home hears of it, and of an exchange one file has then arrived, and another departed.)
//!    Deleted and recovered groups leave a constant difference, which the collector measures while nothing moves;
//! 4. deletes the free ones, and then has the garbage's group log `Collected`, which drops its rows.
//!
//! A blob that has moved is garbage in several groups, each with a grace period of its own. The lowest of them deletes
//! it, after the others have only dropped their rows.
//!
//! An interrupted collector leaves the garbage rows in place and starts again.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::OpResult;
use crate::rows::{self, BlobRow, Retired, keys, moves};
use crate::wire::outcome::Done;
use crate::wire::types::{BlobId, InodeId, TimeNs};
use crate::wire::values::Moves;

impl Namespace<'_> {
    /// Retires those of these blobs that nothing here refers to, and removes their rows.
    pub(crate) fn collected(&mut self, blobs: &[BlobId]) -> OpResult<Done> {
        for &blob in blobs {
            let key = keys::blob(blob);
            let row: Option<BlobRow> = self.read(&key)?;
            if row.is_some_and(|row| row.references > 0) {
                continue;
            }
            if let Some(row) = row {
                self.remove(&key)?;
                // Garbage that other groups may refer to is in a list of its own.
                let kind = if row.beyond { keys::DOUBTFUL } else { keys::GARBAGE };
                if let Some(number) = row.garbage {
                    self.remove(&keys::numbered(kind, number))?;
                }
            }
            // If the blob stands for an imported object, it no longer keeps that object's bucket needed.
            self.forget_slice(blob)?;
            self.retire(blob)?;
        }
        Ok(Done::Nothing)
    }

    /// Refuses first references to this blob from now on. There is one watermark per writer, so this also retires the
    /// writer's earlier blobs, which at worst costs another upload.
    fn retire(&mut self, blob: BlobId) -> Result<(), Error> {
        if self.is_retired(blob)? {
            return Ok(());
        }
        self.put(
            keys::retired(blob),
            rows::encode(&Retired {
                sequence: blob.counter(),
            }),
        )
    }

    /// True if a collector may have deleted the blob, so that it must not get a first reference here.
    pub(crate) fn is_retired(&self, blob: BlobId) -> Result<bool, Error> {
        let retired: Option<Retired> = self.read(&keys::retired(blob))?;
        Ok(retired.is_some_and(|retired| blob.counter() <= retired.sequence))
    }

    /// Records the departure of a file with blobs.
    pub(super) fn note_departure(&mut self, ino: InodeId, now: TimeNs) -> Result<(), Error> {
        let moves = moves(self.store)?;
        let departed = moves.departed.wrapping_add(mark(ino, now));
        self.put(keys::moves(), rows::encode(&Moves { departed, ..moves }))
    }

    /// Records the arrival of a file with blobs.
    pub(super) fn note_arrival(&mut self, ino: InodeId, now: TimeNs) -> Result<(), Error> {
        let moves = moves(self.store)?;
        let arrived = moves.arrived.wrapping_add(mark(ino, now));
        self.put(keys::moves(), rows::encode(&Moves { arrived, ..moves }))
    }
}

/// A hash of one move of a file: the same where it departs and where it arrives.
fn mark(ino: InodeId, now: TimeNs) -> u64 {
    xxh3_64_with_seed(&now.0.to_le_bytes(), ino.0)
}
