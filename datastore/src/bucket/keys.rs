//! Extracts the access keys of one bucket from a user's credentials file.
//!
//! That file may also have other profiles, other services' secrets, and old keys in comments. Only the lines that the
//! bucket needs are passed to other machines.

use std::path::Path;
use std::str::FromStr;

use object_store::aws::AmazonS3ConfigKey as S3Key;
use object_store::azure::AzureConfigKey as AzureKey;

use super::connect::{self, invalid};
use super::credentials::{Pair, Pairs, check_google_key};
use super::key_formats;
use crate::{BucketConfig, Result};

/// The keys of one bucket. It has no `Debug`, so that no log shows them.
#[derive(Default)]
pub struct BucketKeys {
    /// A credentials file that every release can read.
    pub text: String,
    /// Whether the user's file has `allow_http = true`. That setting is left out of `text`.
    pub allows_http: bool,
    /// The value that tells these keys from others: the access key id for S3, and the secret itself for Google and
    /// Azure.
    identity: Option<String>,
    /// For S3, the lines that give the endpoint and the region, each with its setting.
    location: Vec<(S3Key, String)>,
}

impl BucketKeys {
    /// Takes the keys for `bucket` from `bytes`, the contents of `file`. The path is only for messages.
    pub fn extract(bucket: &BucketConfig, file: &Path, bytes: &[u8]) -> Result<BucketKeys> {
        if bucket.is_folder() {
            return Ok(BucketKeys::default());
        }

        let (url, shown) = connect::parse(bucket)?;
        let unreadable = |problem| {
            invalid(
                &shown,
                format!("cannot read credentials file {}: {problem}", file.display()),
            )
        };
        let text = key_formats::decode(bytes).map_err(unreadable)?;
        if text.trim().is_empty() {
            return Err(unreadable("it is empty"));
        }

        if url.scheme() == "gs" {
            check_google_key(&shown, file, &text)?;
            let key: serde_json::Value =
                serde_json::from_str(&text).map_err(|_| unreadable("it is not the JSON key of a service account"))?;
            return Ok(BucketKeys {
                text,
                identity: key["private_key"].as_str().map(str::to_owned),
                ..BucketKeys::default()
            });
        }

        let pairs = Pairs::parse(&shown, file, &text, bucket)?;
        if url.scheme() == "az" {
            pairs.require(&["azure_storage_account_name"])?;
            let secrets = [
                AzureKey::Token,
                AzureKey::AccessKey,
                AzureKey::ClientSecret,
                AzureKey::SasKey,
            ];
            let identity = secrets.into_iter().find_map(|key| pairs.value(key));
            return Ok(BucketKeys::of::<AzureKey>(bucket, pairs, identity));
        }

        pairs.require_for_s3()?;
        let identity = pairs.value(S3Key::AccessKeyId);
        let line = |key: S3Key| Some((key, format!("{} = {}\n", key.as_ref(), pairs.value(key)?)));
        let location = [S3Key::Endpoint, S3Key::Region].into_iter().filter_map(line).collect();
        Ok(BucketKeys {
            location,
            ..BucketKeys::of::<S3Key>(bucket, pairs, identity)
        })
    }

    /// Keeps the last line of each setting that `K`, the store's type of configuration keys, knows.
    fn of<K: FromStr>(bucket: &BucketConfig, pairs: Pairs<'_>, identity: Option<String>) -> BucketKeys {
        let text = bucket
            .profile
            .as_ref()
            .map(|profile| format!("[{profile}]\n"))
            .unwrap_or_default();
        let mut keys = BucketKeys {
            text,
            identity,
            ..BucketKeys::default()
        };
        let pairs = pairs.into_pairs();
        for (index, Pair { key, value, line }) in pairs.iter().enumerate() {
            let is_overridden = pairs[index + 1..].iter().any(|later| later.key == *key);
            if ["allow_http", "aws_allow_http", "azure_allow_http"].contains(&key.as_str()) {
                keys.allows_http = value.eq_ignore_ascii_case("true");
            } else if K::from_str(key).is_ok() && !is_overridden {
                keys.text.extend([line, "\n"]);
            }
        }
        keys
    }

    /// Adds the endpoint and region of `old`, the keys that these replace, where these have none. Without an endpoint,
    /// requests would go to Amazon.
    pub fn inherit_location(&mut self, old: &BucketKeys) {
        let lacking = old
            .location
            .iter()
            .filter(|(key, _)| self.location.iter().all(|(own, _)| own != key));
        self.text.extend(lacking.map(|(_, line)| line.as_str()));
    }

    /// A checksum of the keys' identity: it is equal for keys that the store can only delete together. It is far too
    /// short to give a generated secret away.
    #[must_use]
    pub fn checksum(&self) -> Option<u32> {
        self.identity
            .as_ref()
            .map(|identity| checksum::crc32c(identity.as_bytes()))
    }
}
