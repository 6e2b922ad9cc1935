//! Who may send a request.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Result, s3_error};

use super::supported;
use crate::keys::Key;

/// The present keys, by their access keys.
#[derive(Clone, Default)]
pub struct Keys(Arc<RwLock<HashMap<String, Arc<Key>>>>);

/// A request's extension that gets the name of its operation.
#[derive(Clone, Default)]
pub struct OperationName(pub Arc<OnceLock<String>>);

impl Keys {
    pub fn replace(&self, keys: Vec<Key>) {
        *self.0.write() = keys.into_iter().map(|key| (key.access_key.clone(), Arc::new(key))).collect();
    }

    fn get(&self, access_key: &str) -> S3Result<Arc<Key>> {
        let unknown =
            || s3_error!(InvalidAccessKeyId, "the gateway has no such access key: see `globalfs gateway key list`");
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
    /// The key's buckets are checked where one is opened, because a copy has two.
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        let operation = request.s3_op().name().to_owned();
        if let Some(OperationName(name)) = request.extensions_mut().get() {
            name.get_or_init(|| operation.clone());
        }
        let unsigned =
            || s3_error!(AccessDenied, "the request is not signed: give the client an access key and its secret");
        let key = self.get(&request.credentials().ok_or_else(unsigned)?.access_key)?;
        supported::check_signed_headers(request.uri(), request.headers())?;
        supported::check_features(&operation, request.uri(), request.headers())?;
        if key.read_only && !request.method().is_safe() {
            return Err(s3_error!(AccessDenied, "the key {:?} is read-only", key.name));
        }
        request.extensions_mut().insert(key);
        Ok(())
    }
}
