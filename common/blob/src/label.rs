//! The label that ties inodes and their blobs to a subvolume.
//!
//! A *subvolume* is a directory tree with its own totals and quota. A label has the subvolume's number in its low 23
//! bits, where zero means no subvolume. The next bit is set if the blobs are encrypted.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The number of a subvolume, which is never used again, and whether its blobs are encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Label(pub u32);

impl Label {
    /// The label of all inodes outside subvolumes, unless the whole cluster is encrypted.
    pub const NONE: Label = Label(0);
    /// The largest number.
    pub const MAX: Label = Label((1 << 23) - 1);

    const ENCRYPTED: u32 = 1 << 23;

    /// False outside subvolumes.
    #[must_use]
    pub fn is_subvolume(self) -> bool {
        self.0 & Label::MAX.0 != 0
    }

    /// True if blobs with this label are encrypted.
    #[must_use]
    pub fn is_encrypted(self) -> bool {
        self.0 & Label::ENCRYPTED != 0
    }

    /// The same number, with encryption or without.
    #[must_use]
    pub fn with_encryption(self, is_encrypted: bool) -> Label {
        Label(self.0 & Label::MAX.0 | if is_encrypted { Label::ENCRYPTED } else { 0 })
    }

    /// True if a subvolume can have this label.
    #[must_use]
    pub fn is_valid(self) -> bool {
        self.is_subvolume() && self <= Label::MAX.with_encryption(true)
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
