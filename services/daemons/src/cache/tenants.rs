//! Decides on tenants' requests to a cache node, and keeps one tenant from taking all of its memory.
//!
//! A *tenant* is a team whose machines may use only certain directory trees. Each of its requests holds a *turn*, a
//! permit of the tenant's semaphore, while it is served.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datastore::{Region, RelayError};
use fs_client::connect::cache_protocol::TenantRequest;
use metadata::wire::access::Access;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most requests of one tenant that are served at once. Each may hold a blob in memory.
const REQUESTS_MAX: usize = 32;

#[derive(Default)]
pub struct Tenants {
    /// The cluster's record of the tenants, their machines and their rights.
    pub access: RwLock<Access>,
    /// The node's region, while that may be written to.
    pub writable: Mutex<Option<Region>>,
    /// The regions that may get copies.
    pub in_use: Mutex<BTreeSet<Region>>,
    turns: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

impl Tenants {
    /// Waits for one of the tenant's turns, if the request is allowed.
    pub async fn admit(
        &self,
        tenant: &str,
        request: &TenantRequest,
    ) -> Result<Option<OwnedSemaphorePermit>, RelayError> {
        let check = || request.check(&self.access.read(), tenant, *self.writable.lock());
        check()?;
        let turns = self
            .turns
            .lock()
            .entry(tenant.into())
            .or_insert_with(|| Arc::new(Semaphore::new(REQUESTS_MAX)))
            .clone();
        let turn = turns.acquire_owned().await.ok();
        // The machine may have been revoked meanwhile.
        check().map(|()| turn)
    }
}
