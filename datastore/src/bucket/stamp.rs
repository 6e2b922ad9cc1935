//! The stamp: a small object that names a bucket's owner, which is one region of one cluster.
//!
//! A wrong bucket in the configuration would lose data: other processes would not find the blobs that were put there,
//! and a cluster deletes the blobs that it does not know. So the stamp is written when the bucket is first used, and
//! checked before anything is written or deleted.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Region;

/// The object's name, beside the folder of the blobs.
pub(crate) const STAMP: &str = "globalfs-bucket";
/// Longest stamp that is read.
pub(crate) const STAMP_LEN_MAX: u64 = 4096;
/// Version of the bucket layout. Increment it with every change, so that older programs refuse the bucket.
const LAYOUT: u32 = 1;
/// A stamp lists at most this many predecessors.
const PREDECESSORS_MAX: usize = 32;

/// The region that a bucket is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The cluster's name.
    pub cluster: String,
    /// The fingerprint of the cluster's certificate authority, which distinguishes clusters of the same name.
    pub authority: String,
    /// The region.
    pub region: Region,
    /// The region's name, for messages.
    pub region_name: String,
    /// Regions that are configured with the same bucket.
    pub shared_with: Vec<Region>,
    /// Regions that may have the same bucket, as far as this machine can tell. Their stamp is accepted, but a blob in
    /// this bucket does not count as their copy.
    pub perhaps_shared_with: Vec<Region>,
}

/// The content of the stamp object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    layout: u32,
    cluster: String,
    authority: String,
    region: Region,
    region_name: String,
    /// A random id that distinguishes this bucket from all others, even of the same region.
    id: String,
    /// The authorities of the clusters from which restores have taken the bucket, the latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    predecessors: Vec<String>,
}

/// The part that every layout has.
#[derive(Deserialize)]
struct Head {
    layout: u32,
}

impl Owner {
    /// Whether blobs of this origin belong into the bucket.
    pub(crate) fn is_home_of(&self, origin: Region) -> bool {
        self.region == origin || self.shared_with.contains(&origin)
    }

    /// The reason why the encoded stamp does not match this owner; `None` if it does.
    pub(crate) fn objection(&self, bytes: &[u8]) -> Option<String> {
        let stamp = match Stamp::decode(bytes) {
            Ok(stamp) => stamp,
            Err(problem) => return Some(problem),
        };
        if (&stamp.cluster, &stamp.authority) != (&self.cluster, &self.authority) {
            let (theirs, ours) = (short(&stamp.authority), short(&self.authority));
            let cluster = format!("{} of cluster {:?} (authority {theirs})", stamp.whose(), stamp.cluster);
            return Some(format!(
                "{cluster}, not to cluster {:?} (authority {ours})",
                self.cluster
            ));
        }
        self.objection_to_region(bytes)
    }

    /// As [`Owner::objection`], whichever cluster the stamp names.
    pub(crate) fn objection_to_region(&self, bytes: &[u8]) -> Option<String> {
        match Stamp::decode(bytes) {
            Ok(stamp) if self.is_home_of(stamp.region) => None,
            Ok(stamp) if self.perhaps_shared_with.contains(&stamp.region) => {
                tracing::warn!(
                    "regions {:?} and {:?} share a bucket, which this machine counts as two: give it the credentials \
                     files of both, with the same endpoint",
                    stamp.region_name,
                    self.region_name
                );
                None
            }
            Ok(stamp) => Some(format!("{}, not to region {:?}", stamp.whose(), self.region_name)),
            Err(problem) => Some(problem),
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "region {:?} of cluster {:?}", self.region_name, self.cluster)
    }
}

impl Stamp {
    /// A stamp with a fresh id, for a new bucket or one from a release without stamps.
    pub(crate) fn new(owner: &Owner) -> Stamp {
        Stamp {
            layout: LAYOUT,
            cluster: owner.cluster.clone(),
            authority: owner.authority.clone(),
            region: owner.region,
            region_name: owner.region_name.clone(),
            id: format!("{:032x}", rand::random::<u128>()),
            predecessors: Vec::new(),
        }
    }

    /// The stamp of a restored cluster, in place of the encoded one.
    pub(crate) fn succeeding(old: Option<&[u8]>, successor: &Owner) -> Stamp {
        let old = old.and_then(|bytes| Stamp::decode(bytes).ok());
        let earlier = old
            .into_iter()
            .flat_map(|old| std::iter::once(old.authority).chain(old.predecessors));
        let predecessors = earlier
            .filter(|authority| *authority != successor.authority)
            .take(PREDECESSORS_MAX);
        Stamp {
            predecessors: predecessors.collect(),
            ..Stamp::new(successor)
        }
    }

    /// Whether an encoded stamp is that of a successor of this owner's cluster.
    pub(crate) fn succeeds(bytes: &[u8], owner: &Owner) -> bool {
        Stamp::decode(bytes).is_ok_and(|stamp| stamp.predecessors.contains(&owner.authority))
    }

    /// The random id in an encoded stamp.
    pub(crate) fn id_of(bytes: &[u8]) -> Option<String> {
        Stamp::decode(bytes).ok().map(|stamp| stamp.id)
    }

    /// Whether two encoded stamps differ only in their ids: one bucket is the other's successor.
    pub(crate) fn have_one_owner(one: &[u8], other: &[u8]) -> bool {
        let owner = |bytes| {
            Stamp::decode(bytes).ok().map(|stamp| Stamp {
                id: String::new(),
                predecessors: Vec::new(),
                ..stamp
            })
        };
        owner(one).is_some_and(|one| Some(one) == owner(other))
    }

    fn whose(&self) -> String {
        format!("the bucket belongs to region {:?}", self.region_name)
    }

    /// One line of JSON, then a line with its checksum.
    pub(crate) fn encode(&self) -> serde_json::Result<String> {
        let line = serde_json::to_string(self)?;
        let crc32c = checksum::crc32c(line.as_bytes());
        Ok(format!("{line}\ncrc32c {crc32c:08x}\n"))
    }

    fn decode(bytes: &[u8]) -> Result<Stamp, String> {
        let damaged = || {
            format!("the bucket's owner stamp `{STAMP}` is damaged; if this is the right bucket, remove that object")
        };
        let text = std::str::from_utf8(bytes).map_err(|_| damaged())?;
        let (line, checksum) = text.split_once('\n').ok_or_else(damaged)?;
        if checksum.trim_end() != format!("crc32c {:08x}", checksum::crc32c(line.as_bytes())) {
            return Err(damaged());
        }
        let head: Head = serde_json::from_str(line).map_err(|_| damaged())?;
        if head.layout != LAYOUT {
            let layout = head.layout;
            return Err(format!(
                "the bucket has layout {layout}, but this version of GlobalFS supports layout {LAYOUT}"
            ));
        }
        serde_json::from_str(line).map_err(|_| damaged())
    }
}

/// Enough of a fingerprint to tell two apart.
fn short(fingerprint: &str) -> &str {
    fingerprint.get(..12).unwrap_or(fingerprint)
}

#[cfg(test)]
mod tests;
