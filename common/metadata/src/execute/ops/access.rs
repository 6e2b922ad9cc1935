//! The [access document](crate::wire::access::Access), in the global group.
//!
//! The document lists the *tenants*, which are clients that may use only certain directory trees. It has each tenant's
//! machines, and the *tokens* with which further machines can join.

use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::{self, keys};
use crate::wire::access::{ACCESS_BYTES_MAX, Access, AccessChange};
use crate::wire::contribution::Rank;
use crate::wire::outcome::{Done, Errno};

impl Namespace<'_> {
    /// `Replace` is a compare-and-swap on the document's version. `Restore` brings back a newer document that a
    /// failover has lost. `Join` spends one use of a token to add a machine.
    pub(crate) fn change_access(&mut self, change: &AccessChange) -> OpResult<Done> {
        let refused = |errno| EarlyExit::errno(Rank::Limit, errno);
        let mut present: Access = self.read(&keys::access())?.unwrap_or_default();
        // The version is at least the current time, because a plain counter would repeat itself after a failover.
        let version = present
            .version
            .saturating_add(1)
            .max(self.now.0.try_into().unwrap_or(0));
        let next = match change {
            AccessChange::Replace { next, .. } if next.version == present.version => Access {
                version,
                ..next.clone()
            },
            AccessChange::Replace { .. } => return Err(refused(Errno::Exists)),
            AccessChange::Restore(saved) if saved.version > present.version => saved.clone(),
            AccessChange::Restore(_) => return Ok(Done::Nothing),
            AccessChange::Join {
                tenant,
                token,
                name,
                machine,
            } => {
                let tenant = present.tenants.get_mut(tenant).ok_or(refused(Errno::NotFound))?;
                match tenant.tokens.get_mut(token) {
                    // The machine has joined already. A repeated request succeeds, and spends no further use.
                    _ if tenant.machines.contains_key(machine) => return Ok(Done::Nothing),
                    None => return Err(refused(Errno::NotFound)),
                    Some(token) if token.expires <= self.now => return Err(refused(Errno::OutOfRange)),
                    Some(token) => token.uses = token.uses.checked_sub(1).ok_or(refused(Errno::NoSpace))?,
                }
                if tenant.machines.values().any(|known| known == name) {
                    return Err(refused(Errno::Exists));
                }
                tenant.machines.insert(*machine, name.clone());
                Access { version, ..present }
            }
        };
        let row = Some(rows::encode(&next)).filter(|row| row.len() <= ACCESS_BYTES_MAX);
        self.put(keys::access(), row.ok_or(refused(Errno::TooBig))?)?;
        Ok(Done::Nothing)
    }
}
