//! The replicated state as rows of a key-value store: only rows that changed are written.
//!
//! Each part of the ordering state is one row, whose key is a letter followed by the part's id, if it has one. Applying
//! an entry marks the keys that it changes as *dirty*. A *drain* encodes the present value of each dirty key, or
//! deletes the row if that part no longer exists. Stored replies are batched, many to a row; see `reply_rows.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::sessions::{Session, StoredReply};
use super::{OrderState, PreparedCommand, SettledCommand};
use crate::error::Error;
use crate::ids::{CommandId, GroupId, Level, LogIndex, SessionId, Timestamp, VectorClock};
use crate::membership::Membership;

/// Version of the encoding of rows, the first byte of each value.
pub const ROW_VERSION: u8 = 4;

/// Names one row. Its order is that of the encoded keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RowKey {
    /// `b`: the header of the state transfer that this state came with. It differs between replicas, so the digest
    /// leaves it out.
    Copied,
    /// `c`: the members, if they have changed since the founding.
    Members,
    /// `e` and a session: the tombstone of an ended session.
    Ended(SessionId),
    /// `f`: the entry of the last forced membership.
    Forced,
    /// `k`: the skipped entries, if there are any.
    Skipped,
    /// `m`: applied index, clock, dependencies.
    Meta,
    /// `o` and a command id: an executed or refused command, kept while other destinations may ask for this group's
    /// timestamp, contribution or refusal.
    Settled(CommandId),
    /// `p` and a command id: a multi-group command that holds its locks here.
    Prepared(CommandId),
    /// `r` and a log index: the batch of replies that was drained at that applied index.
    Replies(LogIndex),
    /// `s` and a session: the index at which the session was opened, and its *floor*, the sequence below which its
    /// client needs no replies and nothing executes any more.
    Session(SessionId),
    /// `v`: the level, if it is above the first.
    Level,
}

/// The rows changed since the last drain.
#[derive(Clone, Debug, Default)]
pub(super) struct DirtyRows {
    /// The changed keys, possibly with duplicates.
    keys: Vec<RowKey>,
    /// The length of the deduplicated prefix of `keys`.
    known: usize,
    /// [`RowKey::Meta`] has changed. It is tracked apart from `keys` because every entry changes it.
    is_meta: bool,
    /// Tracking is disabled.
    is_off: bool,
}

impl DirtyRows {
    pub(super) fn off() -> DirtyRows {
        DirtyRows {
            is_off: true,
            ..DirtyRows::default()
        }
    }

    pub(super) fn is_off(&self) -> bool {
        self.is_off
    }

    pub(super) fn insert(&mut self, key: RowKey) {
        if self.is_off {
            return;
        }
        if key == RowKey::Meta {
            self.is_meta = true;
            return;
        }
        if self.keys.last() == Some(&key) {
            return;
        }
        self.keys.push(key);
        // Bounds memory even if rows are never drained.
        if self.keys.len() > 2 * self.known + DIRTY_ROOM {
            self.tidy();
        }
    }

    /// Sorts the keys and removes duplicates.
    fn tidy(&mut self) {
        self.keys.sort_unstable();
        self.keys.dedup();
        self.known = self.keys.len();
    }

    /// Takes the changed keys, sorted and deduplicated.
    fn take(&mut self) -> Vec<RowKey> {
        if std::mem::take(&mut self.is_meta) {
            self.keys.push(RowKey::Meta);
        }
        self.tidy();
        self.known = 0;
        let room = Vec::with_capacity(self.keys.len());
        std::mem::replace(&mut self.keys, room)
    }
}

/// Slack, in keys, before duplicates are removed.
const DIRTY_ROOM: usize = 1024;

#[derive(Serialize, Deserialize)]
struct Meta {
    applied: LogIndex,
    clock: Timestamp,
    #[serde(deserialize_with = "crate::record::deserialize_shared")]
    depends_on: Arc<VectorClock>,
}

impl RowKey {
    fn encode(self) -> Vec<u8> {
        let words: &[u64] = match &self {
            RowKey::Settled(id) | RowKey::Prepared(id) => &[id.session.0, id.sequence],
            RowKey::Replies(index) => &[index.0],
            RowKey::Ended(session) | RowKey::Session(session) => &[session.0],
            RowKey::Copied | RowKey::Members | RowKey::Forced | RowKey::Skipped | RowKey::Meta | RowKey::Level => &[],
        };
        let mut key = Vec::with_capacity(1 + 8 * words.len());
        key.push(self.tag());
        words.iter().for_each(|word| key.extend_from_slice(&word.to_be_bytes()));
        key
    }

    fn tag(self) -> u8 {
        match self {
            RowKey::Copied => b'b',
            RowKey::Members => b'c',
            RowKey::Ended(_) => b'e',
            RowKey::Forced => b'f',
            RowKey::Skipped => b'k',
            RowKey::Meta => b'm',
            RowKey::Settled(_) => b'o',
            RowKey::Prepared(_) => b'p',
            RowKey::Replies(_) => b'r',
            RowKey::Session(_) => b's',
            RowKey::Level => b'v',
        }
    }

    fn decode(key: &[u8]) -> Result<RowKey, Error> {
        let corrupt = || Error::CorruptRow(format!("key {key:02x?}"));
        let (&tag, rest) = key.split_first().ok_or_else(corrupt)?;
        let word = |at: usize| -> Result<u64, Error> {
            let bytes = rest
                .get(at..at + 8)
                .and_then(|bytes| <[u8; 8]>::try_from(bytes).ok())
                .ok_or_else(corrupt)?;
            Ok(u64::from_be_bytes(bytes))
        };
        let id = || {
            Ok::<_, Error>(CommandId {
                session: SessionId(word(0)?),
                sequence: word(8)?,
            })
        };
        let expect_len = |len: usize| if rest.len() == len { Ok(()) } else { Err(corrupt()) };
        match tag {
            b'e' => expect_len(8)
                .and_then(|()| word(0))
                .map(|session| RowKey::Ended(SessionId(session))),
            b'b' => expect_len(0).map(|()| RowKey::Copied),
            b'c' => expect_len(0).map(|()| RowKey::Members),
            b'f' => expect_len(0).map(|()| RowKey::Forced),
            b'k' => expect_len(0).map(|()| RowKey::Skipped),
            b'm' => expect_len(0).map(|()| RowKey::Meta),
            b'o' => expect_len(16).and_then(|()| id()).map(RowKey::Settled),
            b'p' => expect_len(16).and_then(|()| id()).map(RowKey::Prepared),
            b'r' => expect_len(8)
                .and_then(|()| word(0))
                .map(|index| RowKey::Replies(LogIndex(index))),
            b's' => expect_len(8)
                .and_then(|()| word(0))
                .map(|session| RowKey::Session(SessionId(session))),
            b'v' => expect_len(0).map(|()| RowKey::Level),
            _ => Err(corrupt()),
        }
    }
}

impl OrderState {
    /// The state that [`OrderState::drain_changes`] wrote, from all of its rows in any order.
    ///
    /// # Errors
    /// [`Error::CorruptRow`] for a row that this version did not write.
    pub fn load(group: GroupId, rows: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> Result<Self, Error> {
        let mut state = OrderState::new(group);
        let mut replies: Vec<(LogIndex, Vec<(CommandId, StoredReply)>)> = Vec::new();
        for (key, value) in rows {
            match RowKey::decode(&key)? {
                RowKey::Meta => {
                    let meta: Meta = decode_value(&value)?;
                    (state.applied, state.clock, state.depends_on) = (meta.applied, meta.clock, meta.depends_on);
                }
                RowKey::Copied => state.copied = Some(Arc::new(decode_value(&value)?)),
                RowKey::Members => {
                    let membership: Membership = decode_value(&value)?;
                    if !membership.is_valid() {
                        return Err(Error::CorruptRow("invalid group membership".to_owned()));
                    }
                    state.membership = Some(Arc::new(membership));
                }
                RowKey::Forced => state.forced_at = Some(decode_value(&value)?),
                RowKey::Skipped => state.skipped = decode_value(&value)?,
                RowKey::Level => state.level = decode_value(&value)?,
                RowKey::Session(session) => {
                    let (opened, floor) = decode_value(&value)?;
                    state.sessions.insert(
                        session,
                        Session {
                            opened,
                            floor,
                            replies: BTreeMap::new(),
                        },
                    );
                }
                RowKey::Ended(session) => {
                    state.ended.insert(session, decode_value(&value)?);
                }
                RowKey::Replies(row) => replies.push((row, decode_value(&value)?)),
                RowKey::Settled(id) => {
                    state.settled.insert(id, decode_value(&value)?);
                }
                RowKey::Prepared(id) => {
                    let prepared: PreparedCommand = decode_value(&value)?;
                    // The binding, a hash of the command, is cached in memory and not stored in the row.
                    let binding = prepared.command.binding();
                    state.prepared.insert(id, PreparedCommand { binding, ..prepared });
                }
            }
        }

        // Replies belong to sessions, so they are loaded once all sessions are known.
        for (row, replies) in replies {
            state.load_replies(row, replies)?;
        }

        // Locks have no rows. They are rebuilt in the order of the `Prepare`s, as on a replica that never restarted.
        let mut prepared: Vec<&PreparedCommand> = state.prepared.unsorted().map(|(_, prepared)| prepared).collect();
        prepared.sort_by_key(|prepared| prepared.index);
        for prepared in prepared {
            let footprint = prepared.command.footprint(group).unwrap_or(&[]);
            state.locks.lock(prepared.command.id, prepared.index, footprint);
        }
        Ok(state)
    }

    /// Loads the live replies of the row that was drained at the index `row`. The row may also hold replies that were
    /// dropped since it was written.
    fn load_replies(&mut self, row: LogIndex, replies: Vec<(CommandId, StoredReply)>) -> Result<(), Error> {
        if row > self.applied || replies.iter().any(|(_, stored)| stored.index > row) {
            return Err(Error::CorruptRow(format!(
                "row {row} contains replies to later entries"
            )));
        }

        let mut kept = Vec::new();
        for (id, stored) in replies {
            // A reply is obsolete if it was acknowledged, or belongs to an earlier session with the same id.
            let wants = |session: &&mut Session| id.sequence >= session.floor && stored.index > session.opened;
            let Some(session) = self.sessions.get_mut(&id.session).filter(wants) else {
                continue;
            };
            if session
                .replies
                .insert(
                    id.sequence,
                    StoredReply {
                        row: Some(row),
                        ..stored
                    },
                )
                .is_some()
            {
                return Err(Error::CorruptRow(format!("two replies to {id}")));
            }
            kept.push(id);
        }

        if kept.is_empty() {
            // The row is not registered in memory, so the next drain deletes it.
            self.dirty.insert(RowKey::Replies(row));
        } else {
            self.keep_row(row, kept);
        }
        Ok(())
    }

    /// The rows changed since the last call, by key: the new value, or none for a row that is gone. Write them in the
    /// same batch as the machine's, whose state then has the same applied index.
    pub fn drain_changes(&mut self) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        self.gather_replies();
        let dirty = self.dirty.take();
        dirty.into_iter().map(|key| (key.encode(), self.row(key))).collect()
    }

    /// A hash of the whole state, the same on all replicas that have applied the same prefix. Costs a walk over all
    /// rows.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let sessions = self.sessions.keys().map(|&session| RowKey::Session(session));
        // Hash replies, not their rows: the assignment to rows differs between replicas.
        let replies = self.sessions.iter().flat_map(|(&session, state)| {
            state
                .replies
                .iter()
                .map(move |(&sequence, stored)| encode_value(&(session, sequence, stored)))
        });
        let prepared = self.prepared.ids().into_iter().map(RowKey::Prepared);
        let settled = self.settled.ids().into_iter().map(RowKey::Settled);
        let ended = self.ended.keys().map(|&session| RowKey::Ended(session));
        let members = self.membership.iter().map(|_| RowKey::Members);
        let level = (self.level > Level::FIRST).then_some(RowKey::Level);
        let skipped = (!self.skipped.is_empty()).then_some(RowKey::Skipped);
        let forced = self.forced_at.map(|_| RowKey::Forced);
        let single = members.chain(level).chain(forced).chain(skipped).chain([RowKey::Meta]);
        let keys = single.chain(ended).chain(sessions).chain(prepared).chain(settled);
        let rows = keys.flat_map(|key| [key.encode(), self.row(key).unwrap_or_default()]);
        rows.chain(replies)
            .fold(0, |hash, bytes| xxh3_64_with_seed(&bytes, hash))
    }

    /// The encoded value of a row; `None` if the row does not exist in this state.
    fn row(&self, key: RowKey) -> Option<Vec<u8>> {
        match key {
            RowKey::Copied => self.copied.as_deref().map(encode_value),
            RowKey::Members => self.membership.as_deref().map(encode_value),
            RowKey::Level => (self.level > Level::FIRST).then(|| encode_value(&self.level)),
            RowKey::Forced => self.forced_at.as_ref().map(encode_value),
            RowKey::Skipped => (!self.skipped.is_empty()).then(|| encode_value(&self.skipped)),
            RowKey::Meta => Some(encode_value(&Meta {
                applied: self.applied,
                clock: self.clock,
                depends_on: Arc::clone(&self.depends_on),
            })),
            RowKey::Session(session) => self
                .sessions
                .get(&session)
                .map(|session| encode_value(&(session.opened, session.floor))),
            RowKey::Ended(session) => self.ended.get(&session).map(encode_value),
            RowKey::Replies(row) => self.replies_of_row(row).as_ref().map(encode_value),
            RowKey::Settled(id) => self.settled.get(id).map(encode_value::<SettledCommand>),
            RowKey::Prepared(id) => self.prepared.get(id).map(encode_value::<PreparedCommand>),
        }
    }
}

fn encode_value<T: Serialize>(value: &T) -> Vec<u8> {
    // The number is only the initial capacity, in bytes.
    let mut row = crate::record::room_for(ROW_VERSION, 160);
    crate::record::encode_behind(value, &mut row);
    row
}

fn decode_value<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<T, Error> {
    crate::record::decode_versioned("order row", ROW_VERSION, usize::MAX, bytes)
        .map_err(|error| Error::CorruptRow(error.to_string()))
}
