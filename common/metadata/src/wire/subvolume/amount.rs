//! Amounts and limits of the two things that quotas count: bytes and inodes.

use std::iter::Sum;
use std::ops::{Add, Neg, Sub};

use serde::{Deserialize, Serialize};

use crate::wire::types::Attr;

/// Bytes and inodes. Arithmetic treats the two separately, and saturates. The counts have 128 bits because one
/// preallocated file can fill 63.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    /// Allocated bytes.
    pub bytes: i128,
    /// Inodes of all kinds.
    pub inodes: i128,
}

impl Amount {
    /// Nothing.
    pub const ZERO: Amount = Amount::new(0, 0);
    /// An empty inode.
    pub const INODE: Amount = Amount::new(0, 1);

    /// This many bytes and inodes.
    #[must_use]
    pub const fn new(bytes: i128, inodes: i128) -> Amount {
        Amount { bytes, inodes }
    }

    /// An inode with its content.
    pub(crate) fn of(attr: &Attr) -> Amount {
        Amount::new(attr.allocated.into(), 1)
    }

    /// True if `self` is at least `need`, in bytes and in inodes. A negative count in `self` is taken as zero.
    #[must_use]
    pub fn covers(self, need: Amount) -> bool {
        (self.max(Amount::ZERO) - need).deficit() == Amount::ZERO
    }

    /// Bytes and inodes, clamped to the range of `u64`, for display.
    #[must_use]
    pub fn clamped(self) -> (u64, u64) {
        [self.bytes, self.inodes]
            .map(|count| u64::try_from(count.max(0)).unwrap_or(u64::MAX))
            .into()
    }

    /// How far each count is below zero.
    #[must_use]
    pub fn deficit(self) -> Amount {
        (-self).max(Amount::ZERO)
    }

    pub(crate) fn max(self, other: Amount) -> Amount {
        self.zip(other, i128::max)
    }

    pub(crate) fn min(self, other: Amount) -> Amount {
        self.zip(other, i128::min)
    }

    pub(crate) fn zip(self, other: Amount, join: impl Fn(i128, i128) -> i128) -> Amount {
        Amount::new(join(self.bytes, other.bytes), join(self.inodes, other.inodes))
    }
}

impl Add for Amount {
    type Output = Amount;

    fn add(self, other: Amount) -> Amount {
        self.zip(other, i128::saturating_add)
    }
}

impl Sub for Amount {
    type Output = Amount;

    fn sub(self, other: Amount) -> Amount {
        self.zip(other, i128::saturating_sub)
    }
}

impl Neg for Amount {
    type Output = Amount;

    fn neg(self) -> Amount {
        Amount::ZERO - self
    }
}

impl Sum for Amount {
    fn sum<I: Iterator<Item = Amount>>(all: I) -> Amount {
        all.fold(Amount::ZERO, Add::add)
    }
}

/// The limits of a subvolume; `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The limit on allocated bytes.
    pub bytes: Option<u64>,
    /// The limit on inodes, including the root.
    pub inodes: Option<u64>,
}

impl Quota {
    /// The amount, with zero where there is no limit.
    #[must_use]
    pub fn limited(self, amount: Amount) -> Amount {
        Amount::new(
            self.bytes.map_or(0, |_| amount.bytes),
            self.inodes.map_or(0, |_| amount.inodes),
        )
    }

    /// The limits less `taken`; zero where there is no limit.
    #[must_use]
    pub fn left(self, taken: Amount) -> Amount {
        self.limited(Amount::new(self.bytes.unwrap_or(0).into(), self.inodes.unwrap_or(0).into()) - taken)
    }
}
