//! The owner of a session. The node that opens the session supplies it, so no client can forge it.

use std::collections::BTreeMap;

use bytes::Bytes;
use multicast::ids::SessionId;
use serde::{Deserialize, Serialize};

use super::{Admission, Right};
use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, keys};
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
    /// That of the access document, so that a node with an older one takes nothing back.
    pub(crate) version: u64,
    pub(crate) rights: BTreeMap<Label, Right>,
    /// It may change [privileged](super::is_privileged) files.
    pub(crate) is_root: bool,
    /// What the session's journal has added beyond quotas.
    pub(crate) overdraft: Amount,
}

impl SessionOwner {
    /// For the record that opens the session.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        rows::encode(self).into()
    }

    pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<Option<SessionOwner>, Error> {
        (!value.is_empty()).then(|| rows::decode(key, value)).transpose()
    }
}

/// `None` if the session has ended, or was opened below level 5.
pub fn owner_of(store: &(impl Store + ?Sized), session: SessionId) -> Result<Option<SessionOwner>, Error> {
    let key = keys::session(session);
    SessionOwner::decode(&key, &store.get(&key)?.unwrap_or_default())
}

/// False if a new session would take the client's tenant beyond its limit in this group.
pub fn has_room_for_session(store: &(impl Store + ?Sized), client: &Admission) -> Result<bool, Error> {
    if owner_of(store, client.welcome.session)?.is_some() {
        return Ok(true);
    }
    let mut count = 0;
    for (key, value) in store.scan(&[keys::SESSION], &[], usize::MAX)? {
        let scope = SessionOwner::decode(&key, &value)?.and_then(|owner| owner.scope);
        count += u32::from(scope.is_some_and(|scope| scope.tenant == client.tenant));
    }
    Ok(count < client.welcome.grant.limits.sessions)
}
