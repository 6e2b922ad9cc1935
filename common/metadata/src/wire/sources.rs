//! Sources: buckets of others, whose objects were imported as files without being copied.
//!
//! An imported file has ordinary extents. Its blobs are [slices](crate::wire::types::Slice): each stands for a range of
//! a source's object. At first a slice is not in the bucket of its *origin*, the region in its id. To *adopt* a slice
//! is to copy it there; from then on it needs its source no more. Each group counts the slices that it does not know to
//! be adopted, and so can tell whether a source is still needed.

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

/// Tells a group a source's state. The state comes from the *topology*, the cluster's own record of its configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceChange {
    /// The source's name.
    pub source: String,
    /// Its state. A group refuses `Removed` with `EBUSY` while it counts any of the source's slices.
    pub state: SourceState,
    /// The epoch (the number of failovers so far) and version of the sender's topology. A group refuses an older
    /// topology than it knows with `EEXIST`.
    pub topology: (u64, u64),
}

/// What a group knows of one source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceUse {
    /// From the latest [`SourceChange`].
    pub state: SourceState,
    /// The epoch and version of the topology in the latest `SourceChange`.
    pub topology: (u64, u64),
    /// The unadopted slices that files or their past versions refer to, except past ones whose objects are gone.
    pub slices: u64,
    /// The bytes of their contents.
    pub bytes: u64,
    /// The unadopted slices that this group no longer refers to, but another may. They count until the collector of
    /// unused blobs has settled them. Below level 9 they keep the source from being removed.
    pub departed: u64,
}

impl SourceUse {
    /// True while the group cannot do without the source.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        self.slices > 0
    }
}
