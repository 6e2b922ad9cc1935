//! Reads the owners of sessions.
//!
//! A *session* is a client's identity in a group's log, and its *owner* says who has opened it. A *tenant* is a client
//! that may use only certain directory trees. Its machines together may have a limited number of sessions in each
//! group.

use multicast::ids::SessionId;

use crate::error::Error;
use crate::rows::keys;
use crate::rows::store::Store;
use crate::wire::access::{Admission, SessionOwner};

/// `None` if the session has ended, or was opened below feature level 5, where groups record no owners.
pub fn owner_of(store: &dyn Store, session: SessionId) -> Result<Option<SessionOwner>, Error> {
    let key = keys::session(session);
    SessionOwner::decode(&key, &store.get(&key)?.unwrap_or_default())
}

/// False if a new session would take the client's tenant beyond its limit in this group.
pub fn has_room_for_session(store: &dyn Store, client: &Admission) -> Result<bool, Error> {
    // A session that is open already needs no further room.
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
