//! Sources: buckets of others, whose objects were imported as files without being copied.
//!
//! An imported file has ordinary extents. Its blobs are [slices](crate::wire::types::Slice), which their origin's bucket
//! does not have at first. To *adopt* a slice is to copy it there; from then on it needs its source no more. Each group
//! counts the slices that it does not know to be adopted, and so can tell whether a source is still needed.

use serde::{Deserialize, Serialize};

/// Most sources of a cluster, with the removed ones.
pub const SOURCES_MAX: usize = 256;

/// How far a source is on its way out of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SourceState {
    /// Its slices are copied only where a data policy asks for that.
    #[default]
    Open,
    /// All its slices are adopted, also those of later imports.
    Adopting,
    /// As `Adopting`, and imports are refused.
    Closed,
    /// All its slices were adopted, so a group does not count those that arrive from another.
    Removed,
}

/// Tells a group a source's state, which the topology has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceChange {
    /// The source's name.
    pub source: String,
    /// Its state. A group refuses `Removed` with `EBUSY` while it counts any of the source's slices.
    pub state: SourceState,
    /// The epoch and version of the sender's topology. A group refuses an older one than it knows with `EEXIST`.
    pub topology: (u64, u64),
}

/// What a group knows of one source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceUse {
    /// From the latest [`SourceChange`].
    pub state: SourceState,
    /// Likewise.
    pub topology: (u64, u64),
    /// The unadopted slices that files or their past versions refer to.
    pub slices: u64,
    /// The bytes of their contents.
    pub bytes: u64,
    /// The unadopted slices that this group no longer refers to, but another may. They count until the collector has
    /// settled them, because a file may be on its way between groups while those are asked.
    pub departed: u64,
}

impl SourceUse {
    /// True while the group cannot do without the source.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        self.slices > 0 || self.departed > 0
    }
}
