//! Keeps a group from counting what went to a bucket that has been replaced.
//!
//! A process that has not heard of a change of bucket goes on uploading to the old one, which the operator may delete
//! once the change is complete. No wait can rule that out, because the process may be cut off for any time.
//!
//! So each change begins a new *bucket generation*, and a blob's name or a copy's report says which one its sender knew
//! before the upload. Once a group has logged the change, it refuses those of an earlier generation for that region.
//! The command then copies all that the groups have accepted before.

use multicast::levels::BUCKET_GENERATION_LEVEL;
use multicast::safeguard::Safeguard;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::{self, copies, keys};
use crate::wire::outcome::Done;
use crate::wire::types::{Attr, BlobRef};

impl Namespace<'_> {
    /// Records that a region has had its bucket since this generation.
    pub(super) fn note_new_bucket(&mut self, region: u16, generation: u8) -> Result<Done, Error> {
        let mut generations = copies::bucket_generations(self.store)?;
        let recorded = generations.0.entry(region).or_default();
        *recorded = generation.max(*recorded);
        self.put(keys::bucket_generations(), rows::encode(&generations))?;
        Ok(Done::Nothing)
    }

    /// Whether a sender that knew of this bucket generation has used a former bucket of any of the chosen regions.
    pub(super) fn has_missed_new_bucket(&self, generation: u8, is_used: impl Fn(u16) -> bool) -> Result<bool, Error> {
        if self.level < BUCKET_GENERATION_LEVEL || !Safeguard::BucketGenerations.is_on() {
            return Ok(false);
        }
        let mut changes = copies::bucket_generations(self.store)?.0.into_iter();
        Ok(changes.any(|(region, begun)| begun > generation && is_used(region)))
    }

    /// Whether a new blob of `file`, or a copy that its writer has waited for, may be in a former bucket.
    pub(super) fn may_be_in_former_bucket(&self, blob: &BlobRef, file: &Attr) -> Result<bool, Error> {
        // An import uploads nothing.
        if blob.slice().is_some() {
            return Ok(false);
        }
        let awaited_regions = if file.waits_for_copies() {
            self.inode_policy(file)?.regions
        } else {
            Vec::new()
        };
        self.has_missed_new_bucket(blob.id.bucket_generation(), |region| {
            region == blob.id.origin || awaited_regions.contains(&region)
        })
    }
}
