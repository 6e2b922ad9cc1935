//! Encoding of operations, outcomes and messages: one version byte, then postcard. Channel messages omit the byte,
//! because the hello compares versions. Decoding rejects oversized input and trailing bytes.
//!
//! A *contribution* is what one group tells the other groups of a multi-group command: its refusals, and the facts that
//! they need. It has several versions, because groups may be at different *levels* (feature versions). The encoder
//! picks the lowest version that can hold the value. The fields of the later versions are skipped by serde, and are
//! encoded here beside the struct. Versions 6 and 7 are wrappers: a timed contribution may contain a protected one,
//! which contains a basic one.

use bytes::Bytes;
use multicast::command::Key;
use multicast::ids::Level;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::wire::contribution::{Contribution, Inherited, Protection};
use crate::wire::holders::Decision;
use crate::wire::op::FsOp;
use crate::wire::outcome::Outcome;
use crate::wire::protocol::{Event, ToClient, ToNode};
use crate::wire::subvolume::Label;
use crate::wire::types::TimeNs;

/// Longest encoded operation.
pub const OP_BYTES_MAX: usize = 1 << 20;
/// Longest encoded outcome: a directory's chain of stale ancestors is the worst.
pub const OUTCOME_BYTES_MAX: usize = 1 << 20;
/// Longest message between a client and a node.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Longest contribution of one group to a command's verdict.
pub const CONTRIBUTION_BYTES_MAX: usize = 8 << 20;

/// Initial buffer sizes in bytes. Most messages and values fit, which avoids repeated growth.
const MESSAGE_ROOM: usize = 512;
const VALUE_ROOM: usize = 256;
/// Version of the encoding of operations and messages, its first byte.
pub const VERSION: u8 = 1;
/// Stands for [`VERSION`] in an operation that a node has received from a tenant.
const TENANT_VERSION: u8 = 2;
/// Version of the encoding of outcomes, its first byte.
pub const OUTCOME_VERSION: u8 = 2;
/// Version of the encoding of contributions of groups at the first level, its first byte.
pub const CONTRIBUTION_VERSION: u8 = 2;
/// Version for groups at higher levels, which encode the level, the default ACL, then the contribution.
pub const LEVELLED_CONTRIBUTION_VERSION: u8 = 3;
/// As version 3, with a data policy after the default ACL; only where a new inode inherits one.
pub const POLICY_CONTRIBUTION_VERSION: u8 = 4;
/// As version 4, followed by the labels of the directories; only where a directory is in a subvolume.
pub const LABELLED_CONTRIBUTION_VERSION: u8 = 5;
/// A corrected time, followed by a contribution of any other version.
pub const TIMED_CONTRIBUTION_VERSION: u8 = 6;
/// Policies and pending copies, followed by a contribution of version 3, 4 or 5; only where there are any.
pub const PROTECTED_CONTRIBUTION_VERSION: u8 = 7;

/// Encodes an operation as a command's payload.
#[must_use]
pub fn encode_op(op: &FsOp) -> Bytes {
    encode_versioned(op)
}

/// Decodes an operation from a command's payload.
pub fn decode_op(bytes: &[u8]) -> Result<FsOp, Error> {
    decode_as(
        if is_from_tenant(bytes) { TENANT_VERSION } else { VERSION },
        bytes,
        OP_BYTES_MAX,
    )
}

/// True for a payload that groups execute only within its session's [scope](crate::wire::access::Scope).
#[must_use]
pub fn is_from_tenant(payload: &[u8]) -> bool {
    payload.first() == Some(&TENANT_VERSION)
}

/// Marks a payload as a tenant's by replacing its version byte. The mark is the same on all nodes and for all grants,
/// so a repeated command keeps its *binding*, the hash that ties its id to its content.
pub(crate) fn mark_as_tenants(payload: &[u8]) -> Bytes {
    [&[TENANT_VERSION], payload.get(1..).unwrap_or_default()]
        .concat()
        .into()
}

/// Encodes a decision as a primary's instruction.
#[must_use]
pub fn encode_decision(decision: &Decision) -> Bytes {
    encode_versioned(decision)
}

/// Decodes a primary's instruction.
pub fn decode_decision(bytes: &[u8]) -> Result<Decision, Error> {
    decode_versioned(bytes, MESSAGE_BYTES_MAX)
}

/// Encodes a command's outcome.
#[must_use]
pub fn encode_outcome(outcome: &Outcome) -> Bytes {
    encode_as(OUTCOME_VERSION, outcome)
}

/// Decodes a command's outcome.
pub fn decode_outcome(bytes: &[u8]) -> Result<Outcome, Error> {
    decode_as(OUTCOME_VERSION, bytes, OUTCOME_BYTES_MAX)
}

/// Encodes a client's message.
#[must_use]
pub fn encode_to_node(message: &ToNode) -> Bytes {
    let room = Vec::with_capacity(MESSAGE_ROOM);
    Bytes::from(postcard::serialize_with_flavor(message, room).expect("encoding a message in memory cannot fail"))
}

/// Decodes a client's message.
pub fn decode_to_node(bytes: &[u8]) -> Result<ToNode, Error> {
    decode_plain(bytes, MESSAGE_BYTES_MAX)
}

/// Encodes a node's message to a client.
#[must_use]
pub fn encode_to_client(message: &ToClient) -> Bytes {
    let room = Vec::with_capacity(MESSAGE_ROOM);
    let encoded = match message {
        // Released clients know no such field, and never get an event that has it.
        ToClient::Event(event) if !event.same_content.is_empty() => {
            postcard::serialize_with_flavor(&(message, &event.same_content), room)
        }
        _ => postcard::serialize_with_flavor(message, room),
    };
    Bytes::from(encoded.expect("encoding a message in memory cannot fail"))
}

/// Decodes a node's message to a client.
pub fn decode_to_client(bytes: &[u8]) -> Result<ToClient, Error> {
    let undecodable = Error::Undecodable { bytes: bytes.len() };
    match decode_first(bytes, MESSAGE_BYTES_MAX)? {
        (message, []) => Ok(message),
        (ToClient::Event(event), rest) => {
            let same_content: Vec<Key> = decode_plain(rest, MESSAGE_BYTES_MAX)?;
            (!same_content.is_empty())
                .then(|| ToClient::Event(Event { same_content, ..event }))
                .ok_or(undecodable)
        }
        _ => Err(undecodable),
    }
}

pub(crate) fn encode_contribution(contribution: &Contribution) -> Bytes {
    let mut untimed = encode_basic(contribution);
    if contribution.protection != Protection::default() {
        untimed = encode_as(PROTECTED_CONTRIBUTION_VERSION, &(&contribution.protection, untimed));
    }
    match contribution.time {
        Some(time) => encode_as(TIMED_CONTRIBUTION_VERSION, &(time, untimed)),
        None => untimed,
    }
}

fn encode_basic(contribution: &Contribution) -> Bytes {
    let Inherited { default_acl, policy } = &contribution.inherited;
    let labels = || contribution.facts.parents.iter().map(|parent| parent.label);
    match (contribution.level, policy) {
        (level, _) if labels().any(|label| label != Label::NONE) => encode_as(
            LABELLED_CONTRIBUTION_VERSION,
            &(level, default_acl, policy, contribution, Vec::from_iter(labels())),
        ),
        (Level::FIRST, _) => encode_as(CONTRIBUTION_VERSION, contribution),
        (level, None) => encode_as(LEVELLED_CONTRIBUTION_VERSION, &(level, default_acl, contribution)),
        (level, Some(_)) => encode_as(POLICY_CONTRIBUTION_VERSION, &(level, default_acl, policy, contribution)),
    }
}

/// The corrected time of a contribution that has one, and the rest of it.
pub(crate) fn split_time(bytes: &[u8]) -> Option<(TimeNs, Bytes)> {
    decode_as(TIMED_CONTRIBUTION_VERSION, bytes, CONTRIBUTION_BYTES_MAX).ok()
}

pub(crate) fn decode_contribution(bytes: &[u8]) -> Result<Contribution, Error> {
    match split_time(bytes) {
        Some((time, rest)) => Ok(Contribution {
            time: Some(time),
            ..decode_untimed(&rest)?
        }),
        None => decode_untimed(bytes),
    }
}

fn decode_untimed(bytes: &[u8]) -> Result<Contribution, Error> {
    match decode_as::<(Protection, Bytes)>(PROTECTED_CONTRIBUTION_VERSION, bytes, CONTRIBUTION_BYTES_MAX) {
        Ok((protection, rest)) => Ok(Contribution {
            protection,
            ..decode_basic(&rest)?
        }),
        Err(_) => decode_basic(bytes),
    }
}

fn decode_basic(bytes: &[u8]) -> Result<Contribution, Error> {
    let (level, default_acl, policy, contribution) = match bytes.first() {
        Some(&version @ LABELLED_CONTRIBUTION_VERSION) => {
            let (level, default_acl, policy, mut contribution, labels): (_, _, _, Contribution, Vec<Label>) =
                decode_as(version, bytes, CONTRIBUTION_BYTES_MAX)?;
            contribution
                .facts
                .parents
                .iter_mut()
                .zip(labels)
                .for_each(|(parent, label)| parent.label = label);
            (level, default_acl, policy, contribution)
        }
        Some(&version @ POLICY_CONTRIBUTION_VERSION) => decode_as(version, bytes, CONTRIBUTION_BYTES_MAX)?,
        Some(&version @ LEVELLED_CONTRIBUTION_VERSION) => {
            let (level, default_acl, contribution) = decode_as(version, bytes, CONTRIBUTION_BYTES_MAX)?;
            (level, default_acl, None, contribution)
        }
        _ => return decode_as(CONTRIBUTION_VERSION, bytes, CONTRIBUTION_BYTES_MAX),
    };
    Ok(Contribution {
        level,
        inherited: Inherited { default_acl, policy },
        ..contribution
    })
}

pub(crate) fn encode_versioned<T: Serialize>(value: &T) -> Bytes {
    encode_as(VERSION, value)
}

fn encode_as<T: Serialize>(version: u8, value: &T) -> Bytes {
    let mut room = Vec::with_capacity(VALUE_ROOM);
    room.push(version);
    Bytes::from(postcard::serialize_with_flavor(value, room).expect("encoding a value in memory cannot fail"))
}

pub(crate) fn decode_versioned<T: DeserializeOwned>(bytes: &[u8], bytes_max: usize) -> Result<T, Error> {
    decode_as(VERSION, bytes, bytes_max)
}

fn decode_as<T: DeserializeOwned>(version: u8, bytes: &[u8], bytes_max: usize) -> Result<T, Error> {
    match bytes.split_first() {
        Some((&found, body)) if found == version => decode_plain(body, bytes_max),
        _ => Err(Error::Undecodable { bytes: bytes.len() }),
    }
}

fn decode_plain<T: DeserializeOwned>(bytes: &[u8], bytes_max: usize) -> Result<T, Error> {
    match decode_first(bytes, bytes_max)? {
        (value, []) => Ok(value),
        _ => Err(Error::Undecodable { bytes: bytes.len() }),
    }
}

/// Returns the first value, and the bytes that follow it.
fn decode_first<T: DeserializeOwned>(bytes: &[u8], bytes_max: usize) -> Result<(T, &[u8]), Error> {
    if bytes.len() > bytes_max {
        return Err(Error::TooLong {
            bytes: bytes.len(),
            bytes_max,
        });
    }
    postcard::take_from_bytes(bytes).map_err(|_| Error::Undecodable { bytes: bytes.len() })
}
