//! New data in the encodings of old data, so that older releases ignore them.
//!
//! An older release closes the connection on a message that it does not know, and cannot execute a new kind of row.
//! New messages and rows therefore normally wait for a level or a dialect. The data here cannot wait: they are needed
//! at every level, or before the peer's dialect is known. Each is encoded as something that every release accepts, but
//! for a region or a group that cannot exist, so that an older release does nothing with it.
//!
//! Released versions read these encodings, so they can never change.

pub mod founding_id;
pub(crate) mod peer_messages;
