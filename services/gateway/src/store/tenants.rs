//! Keeps a file system client for each tenant that an access key acts as. The key's requests go through that client, so
//! the nodes enforce the tenant's rights. Keys without a tenant use the gateway's own client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fs_client::{Client, ConnectOptions, Error, ErrorClass};
use parking_lot::Mutex;

use super::buckets::Store;
use super::memory::{Memory, tenants_of};
use crate::error::{Result, refuse};
use crate::keys::Key;

/// After a failed attempt to connect, requests fail at once for so long.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The outcome of connecting as a tenant: its client and store, or the error and when it happened.
type Attempt = std::result::Result<(Client, Arc<Store>), (Error, Instant)>;

pub struct Stores {
    /// The store of the gateway's own client.
    pub own: Arc<Store>,
    options: ConnectOptions,
    memory: Memory,
    tenants: Mutex<Tenants>,
}

/// The tenants that the keys name.
#[derive(Default)]
struct Tenants {
    /// The memory of each client, in bytes.
    share: u64,
    /// By tenant, the latest attempt to connect; `None` before the first. The lock is held while connecting, so that
    /// concurrent requests share one attempt.
    latest: BTreeMap<String, Arc<tokio::sync::Mutex<Option<Attempt>>>>,
}

impl Stores {
    pub fn new(own: Arc<Store>, options: ConnectOptions, memory: Memory) -> Stores {
        Stores {
            own,
            options,
            memory,
            tenants: Mutex::default(),
        }
    }

    /// Updates the set of tenants to those that `keys` name. A client that is dropped here ends with its last request.
    pub fn admit(&self, keys: &[Key]) {
        let (names, mut tenants) = (tenants_of(keys), self.tenants.lock());
        if names.iter().copied().eq(tenants.latest.keys()) {
            return;
        }
        self.memory.warn_if_short(names.len());
        let (share, mut old) = (self.memory.share(names.len()), std::mem::take(&mut *tenants));
        // A client's memory cannot shrink, so a smaller share needs new clients.
        if share < old.share {
            old.latest.clear();
        }
        let latest = names
            .into_iter()
            .map(|name| (name.into(), old.latest.remove(name).unwrap_or_default()))
            .collect();
        *tenants = Tenants { share, latest };
    }

    /// The store for a key's requests. Connects at a tenant's first request, and again after it has lost a right.
    pub async fn of(&self, key: &Key) -> Result<Arc<Store>> {
        let Some(tenant) = &key.tenant else {
            return Ok(self.own.clone());
        };
        let (latest, share) = {
            let tenants = self.tenants.lock();
            (tenants.latest.get(tenant).cloned(), tenants.share)
        };
        let Some(latest) = latest else {
            refuse!(AccessDenied, "the key {:?} has just been removed", key.name)
        };

        let mut latest = latest.lock().await;
        let attempt = match latest.take() {
            Some(Ok((client, store))) if !client.fs().is_locked_out() => Ok((client, store)),
            Some(Err((error, at))) if at.elapsed() < RETRY_PAUSE => Err((error, at)),
            _ => Box::pin(self.connect(tenant, share)).await,
        };
        match latest.insert(attempt) {
            Ok((_, store)) => Ok(store.clone()),
            Err((error, _)) if error.class() == ErrorClass::Retry => refuse!(ServiceUnavailable, "{error}"),
            Err(_) => refuse!(
                AccessDenied,
                "the gateway cannot act as tenant {tenant}; its log says why"
            ),
        }
    }

    async fn connect(&self, tenant: &str, memory: u64) -> Attempt {
        tracing::debug!(tenant, memory, "connecting as a key's tenant");
        let options = self.options.clone().memory(memory);
        let client = async { Client::from_config(Client::tenant_config(tenant)?, options).await }.await;
        let client = client.inspect_err(|error| tracing::warn!(tenant, %error, "cannot act as a key's tenant"));
        client
            .map(|client| (client.clone(), Arc::new(self.own.with_client(client))))
            .map_err(|error| (error, Instant::now()))
    }

    /// Ends the tenants' sessions.
    pub async fn close(&self) {
        let all = std::mem::take(&mut *self.tenants.lock());
        for latest in all.latest.into_values() {
            if let Some(Ok((client, _))) = latest.try_lock().ok().and_then(|mut latest| latest.take()) {
                let _expires_otherwise = client.close().await;
            }
        }
    }
}
