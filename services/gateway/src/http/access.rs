//! Authentication and authorization: gives `s3s` the secrets with which it verifies signatures, and then checks that
//! the key may send the request.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Error, S3Result, s3_error};

use super::supported;
use crate::keys::Key;

/// The present keys, by their access keys.
#[derive(Clone, Default)]
pub struct Keys(Arc<RwLock<HashMap<String, Arc<Key>>>>);

/// A request extension that collects what the log and the meters report about the request.
#[derive(Default)]
pub struct Trace {
    pub operation: OnceLock<String>,
    /// Set only once the signature has been verified.
    pub access_key: OnceLock<String>,
}

/// A request extension with the access key whose signature was verified. `lenient` adds it, because it removes the
/// signature when it rewrites a request.
#[derive(Clone)]
pub struct Verified(pub String);

pub fn unsigned() -> S3Error {
    s3_error!(
        AccessDenied,
        "the request is not signed: give the client an access key and its secret"
    )
}

impl Keys {
    pub fn replace(&self, keys: Vec<Key>) {
        *self.0.write() = keys
            .into_iter()
            .map(|key| (key.access_key.clone(), Arc::new(key)))
            .collect();
    }

    fn get(&self, access_key: &str) -> S3Result<Arc<Key>> {
        let unknown = || {
            s3_error!(
                InvalidAccessKeyId,
                "the gateway has no such access key: see `globalfs gateway key list`"
            )
        };
        self.0.read().get(access_key).cloned().ok_or_else(unknown)
    }
}

#[async_trait::async_trait]
impl S3Auth for Keys {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(self.get(access_key)?.secret_key.as_str().into())
    }
}

#[async_trait::async_trait]
impl S3Access for Keys {
    /// Admits a request, and adds its key to the extensions. Whether the key may use a bucket is checked where the
    /// bucket is opened, because a copy has two.
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        let operation = request.s3_op().name().to_owned();
        let trace: Arc<Trace> = request.extensions_mut().get().cloned().unwrap_or_default();
        trace.operation.get_or_init(|| operation.clone());

        let access_key = match request.extensions_mut().remove() {
            Some(Verified(access_key)) => access_key,
            None => request.credentials().ok_or_else(unsigned)?.access_key.clone(),
        };
        let key = self.get(trace.access_key.get_or_init(|| access_key))?;

        supported::check_features(&operation, request.uri(), request.headers())?;
        if key.read_only && !request.method().is_safe() {
            return Err(s3_error!(AccessDenied, "the key {:?} is read-only", key.name));
        }
        request.extensions_mut().insert(key);
        Ok(())
    }
}
