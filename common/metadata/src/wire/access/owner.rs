//! The owner of a session. The node that opens the session supplies it, so no client can forge it.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Right;
use crate::error::Error;
use crate::wire::row_codec;
use crate::wire::subvolume::{Amount, Label};

/// The value of a session's row, unless that is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionOwner {
    /// For the audit trail, such as `client.eu` or `tenant.acme/gpu-7`.
    pub identity: String,
    /// Only for tenants.
    pub scope: Option<Scope>,
}

/// What a group knows of a tenant's grant. The default allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    pub(crate) tenant: String,
    /// The version of the access document, so that a node with an older document takes no right back.
    pub(crate) version: u64,
    pub(crate) rights: BTreeMap<Label, Right>,
    /// The tenant may change [privileged](super::is_privileged) files.
    pub(crate) is_root: bool,
    /// What the session's journal has added beyond quotas.
    pub(crate) overdraft: Amount,
}

impl SessionOwner {
    /// For the record that opens the session.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        row_codec::encode(self).into()
    }

    pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<Option<SessionOwner>, Error> {
        (!value.is_empty()).then(|| row_codec::decode(key, value)).transpose()
    }
}
