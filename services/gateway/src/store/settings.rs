//! A bucket's settings: CORS rules, tags and location. Each is JSON in an extended attribute of the bucket's directory.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use fs_client::{Attr, Client, Errno};
use metadata::wire::op::XattrCondition;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::buckets::Bucket;
use crate::cors::Rule;
use crate::error::{Result, refuse};

pub const CORS: Setting<Vec<Rule>> = Setting::new("user.s3.cors", "CORS rules");
pub const TAGS: Setting<BTreeMap<String, String>> = Setting::new("user.s3.tags", "tags");
/// The name of the S3 region that the bucket was created with. It does not affect where anything is stored.
pub const LOCATION: Setting<String> = Setting::new("user.s3.location", "location");
const BYTES_MAX: usize = 32 << 10;

pub struct Setting<T> {
    xattr: &'static str,
    /// For messages.
    name: &'static str,
    value: PhantomData<fn() -> T>,
}

impl<T: Default + Serialize + DeserializeOwned> Setting<T> {
    const fn new(xattr: &'static str, name: &'static str) -> Self {
        Setting {
            xattr,
            name,
            value: PhantomData,
        }
    }

    /// Users of mounts can write anything into the attribute. What does not parse counts as absent.
    pub(super) async fn read(&self, client: &Client, root: &Attr) -> Result<T> {
        match client.fs().attrs().xattr(root.node(), self.xattr.into()).await {
            Ok(json) => Ok(serde_json::from_slice(&json).unwrap_or_default()),
            Err(Errno::ENODATA | Errno::ENOENT | Errno::ESTALE) => Ok(T::default()),
            Err(errno) => Err(errno.into()),
        }
    }

    pub async fn get(&self, bucket: &Bucket) -> Result<T> {
        self.read(bucket.view.client(), &bucket.root).await
    }

    pub async fn set(&self, bucket: &Bucket, value: &T) -> Result {
        let json = serde_json::to_vec(value).map_err(s3s::S3Error::internal_error)?;
        if json.len() > BYTES_MAX {
            refuse!(
                InvalidRequest,
                "a bucket's {} may have {} KiB together",
                self.name,
                BYTES_MAX >> 10
            );
        }
        let attrs = bucket.view.client().fs().attrs();
        Ok(attrs
            .set_xattr(bucket.root.node(), self.xattr.into(), json.into(), XattrCondition::Any)
            .await?)
    }

    pub async fn remove(&self, bucket: &Bucket) -> Result {
        match bucket
            .view
            .client()
            .fs()
            .attrs()
            .remove_xattr(bucket.root.node(), self.xattr.into())
            .await
        {
            Ok(()) | Err(Errno::ENODATA) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}
