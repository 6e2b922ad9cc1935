//! State transfers: the header that accompanies a replica's rows when they are copied to another replica.
//!
//! The driver transfers the rows itself: all rows of the state machine and of the ordering state, as they are at the
//! entry that [`crate::Core::transfer_header`] names. The receiver then:
//!
//! 1. loads the ordering state from the rows, and gives it the header ([`crate::OrderState::begin_at`]);
//! 2. writes the row that results from this beside the others;
//! 3. replaces its own state atomically;
//! 4. calls [`crate::Core::install_transfer`].
//!
//! After a crash between the last two steps, [`crate::Core::new`] sees from the state where the log must begin. An
//! interrupted transfer can be restarted.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::error::Error;
use crate::ids::{Ballot, LogIndex};
use crate::record::{Entry, RECORD_BYTES_MAX, Record, decode_versioned};

/// Version of the encoding of [`TransferHeader`], its first byte.
const HEADER_VERSION: u8 = 1;

/// The log position of a copied state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferHeader {
    /// The sender knew in this ballot that the entry is committed: the receiver rejects lower ballots from then on.
    pub ballot: Ballot,
    /// The last entry that the state has applied: the receiver's log begins with it.
    pub entry: Entry,
}

/// Why a state transfer was not installed. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum InstallRefused {
    /// The local state is at least as new.
    #[error("the local state is at index {applied}, but the transferred state is at {copy}")]
    Stale {
        /// The local applied index.
        applied: LogIndex,
        /// The index of the transferred state.
        copy: LogIndex,
    },
    /// This replica is primary, so its log is complete.
    #[error("this replica is the group's primary")]
    Primary,
    /// The state is of another group, or does not say where in the log it stands, or contradicts itself.
    #[error("the transferred state has no valid log position")]
    Unfit,
}

impl TransferHeader {
    /// Encodes the header for the wire.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let buffer = postcard::serialize_with_flavor(self, vec![HEADER_VERSION])
            .expect("encoding a transfer header cannot fail");
        Bytes::from(buffer)
    }

    /// Decodes and validates a header.
    ///
    /// # Errors
    /// If the bytes are not a valid transfer header of this version.
    pub fn decode(bytes: &[u8]) -> Result<TransferHeader, Error> {
        let transfer: TransferHeader =
            decode_versioned("transfer header", HEADER_VERSION, 2 * RECORD_BYTES_MAX, bytes)?;
        Record::decode(&transfer.entry.record)?;
        if !transfer.is_plausible() {
            let reason = "the entry's index is out of range, or its ballot is later than the header's".to_owned();
            return Err(Error::Malformed {
                what: "transfer header",
                len_bytes: bytes.len(),
                reason,
            });
        }
        Ok(transfer)
    }

    pub(crate) fn is_plausible(&self) -> bool {
        let index = self.entry.index;
        index > LogIndex::ZERO
            && index.0 <= u64::MAX / 2
            && self.entry.ballot <= self.ballot
            && self.ballot.round <= crate::log::ROUND_MAX
    }
}
