//! Storage and decoding errors: never an answer to a client, always a reason to stop or to drop a message.

/// The environment failed, or bytes are not what they should be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The medium below the store failed.
    #[error("the state store failed: {0}")]
    StoreFailed(String),
    /// The medium below the store has found its own data damaged.
    #[error("the state store is damaged: {0}")]
    StoreCorrupt(String),
    /// A row of the store cannot be decoded.
    #[error("the row with the key {key:02x?} is corrupt")]
    CorruptRow {
        /// Its key.
        key: Vec<u8>,
    },
    /// The store has no volume row: it was never initialised.
    #[error("the state store contains no volume")]
    NoVolume,
    /// The store belongs to another group.
    #[error("the state store belongs to group {found}, not to group {expected}")]
    OtherGroup {
        /// The group recorded in the store.
        found: multicast::ids::GroupId,
        /// The group that tried to open it.
        expected: multicast::ids::GroupId,
    },
    /// Bytes of a message cannot be decoded.
    #[error("cannot decode a message of {bytes} bytes")]
    Undecodable {
        /// Its length.
        bytes: usize,
    },
    /// A message is longer than its kind may be.
    #[error("a message of {bytes} bytes exceeds the limit of {bytes_max}")]
    TooLong {
        /// Its length.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
}
