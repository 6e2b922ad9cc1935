//! How a bucket is configured.

use std::path::PathBuf;

use object_store::aws::AmazonS3ConfigKey;
use object_store::azure::AzureConfigKey;
use serde::{Deserialize, Serialize};

use super::clouds;
use super::credentials::Pairs;

/// A region's bucket, as it stands in a configuration file. Secrets are never part of it: they come from the
/// environment or from `credentials_file`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BucketConfig {
    /// A folder (a path or `file:///path`), `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`.
    pub url: String,
    /// Server to talk to instead of the cloud's own, for example `http://127.0.0.1:9000`.
    pub endpoint: Option<String>,
    /// The cloud's name of the region, for example `eu-central-1`. Only `s3://` uses it.
    pub region: Option<String>,
    /// Name the bucket in the path of requests and not in the host name. Default: yes with an `endpoint` other than
    /// Alibaba's public ones and Tencent's, no without.
    pub path_style: Option<bool>,
    /// Allow `http://` endpoints. Default: no.
    pub allow_http: bool,
    /// File with the credentials instead of the environment: `key = value` lines, as in `~/.aws/credentials`
    /// (`aws_access_key_id`, `aws_secret_access_key`, `azure_storage_account_name`, …), or for `gs://` the JSON key of
    /// a service account.
    pub credentials_file: Option<PathBuf>,
    /// Section of the credentials file. Default: `default`, or what stands before the first section.
    pub profile: Option<String>,
    /// Send requests without a signature (public buckets).
    pub anonymous: bool,
    /// Credentials to use if neither the environment nor a file has any. Default: the machine's for the clouds' own
    /// endpoints, none for a custom `endpoint`.
    pub credentials: Option<Credentials>,
    /// Allow a new bucket, and create a missing folder. Default: no, because a missing or empty folder often means that
    /// a disk is not mounted.
    pub create: bool,
}

/// See [`BucketConfig::credentials`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Credentials {
    /// The role or identity that the cloud has given this machine.
    Machine,
}

impl BucketConfig {
    /// Placeholder URL for a bucket that is yet to be chosen. Opening it fails with an explanation.
    pub const UNCHOSEN: &str = "none://";

    /// The bucket at `url` with everything else as by default.
    #[must_use]
    pub fn new(url: impl Into<String>) -> BucketConfig {
        BucketConfig {
            url: url.into(),
            ..BucketConfig::default()
        }
    }

    /// Whether it is a directory, where requests cost nothing.
    #[must_use]
    pub fn is_folder(&self) -> bool {
        !self.url.contains("://") || self.url.starts_with("file:")
    }

    /// What tells apart two buckets of the same URL: the endpoint, also from the credentials file, or else the account.
    #[must_use]
    pub fn server(&self) -> Option<String> {
        let of_file = || clouds::server_at(&self.endpoint_in_use()?);
        self.endpoint.clone().or_else(of_file).or_else(|| self.account())
    }

    /// Azure's account, within which containers are named. If the credentials file does not give it here, the file's
    /// path stands for the account.
    #[must_use]
    pub fn account(&self) -> Option<String> {
        let file = self
            .credentials_file
            .as_deref()
            .filter(|_| self.url.starts_with("az://"))?;
        let name = self
            .pairs()
            .and_then(|pairs| pairs.ok()?.value(AzureConfigKey::AccountName));
        name.or_else(|| Some(file.display().to_string()))
    }

    /// True if only a credentials file that cannot be read here would tell whether the two buckets are on one server.
    #[must_use]
    pub fn is_server_in_doubt(&self, other: &BucketConfig) -> bool {
        let is_unknown = |config: &BucketConfig| config.endpoint.is_none() && matches!(config.pairs(), Some(Err(_)));
        let is_alike = self.endpoint == other.endpoint
            && self.credentials_file == other.credentials_file
            && self.profile == other.profile;
        !is_alike && (is_unknown(self) || is_unknown(other))
    }

    /// True unless the two are known to have different servers. Credentials files may spell one server in two ways.
    #[must_use]
    pub fn may_share_server(&self, other: &BucketConfig) -> bool {
        let is_left_to_files = self.endpoint.is_none() && other.endpoint.is_none() && self.account() == other.account();
        is_left_to_files || self.server() == other.server() || self.is_server_in_doubt(other)
    }

    /// True if the two surely have one server, however they spell it.
    #[must_use]
    pub fn is_at_server_of(&self, other: &BucketConfig) -> bool {
        !self.is_server_in_doubt(other) && self.canonical_server() == other.canonical_server()
    }

    /// As [`BucketConfig::is_at_server_of`], but a doubt counts as a yes.
    #[must_use]
    pub fn may_be_at_server_of(&self, other: &BucketConfig) -> bool {
        self.is_at_server_of(other)
            || self.lacks_account()
            || other.lacks_account()
            || self.may_share_server(other)
            || self.may_be_other_address_of(other)
    }

    fn lacks_account(&self) -> bool {
        self.url.starts_with("az://") && self.canonical_server().is_none()
    }

    /// As [`BucketConfig::server`], but all endpoints of a cloud itself are one, and Azure's account may come from the
    /// environment.
    fn canonical_server(&self) -> Option<String> {
        let Some(server) = self.server() else {
            if self.url.starts_with("az://") {
                return std::env::var("AZURE_STORAGE_ACCOUNT_NAME").ok();
            }
            return None;
        };

        let address = server.split_once("://").map_or(&*server, |(_, address)| address);
        let host = address.split(['/', ':']).next().unwrap_or_default();
        if host.ends_with(".amazonaws.com") || host.ends_with(".googleapis.com") {
            return None;
        }
        if host.ends_with(".core.windows.net") {
            return host.split('.').next().map(str::to_owned);
        }
        Some(server.trim_end_matches('/').to_owned())
    }

    /// Whether both name a server of their own, by hosts that may be two names of one machine, and by the same port.
    fn may_be_other_address_of(&self, other: &BucketConfig) -> bool {
        self.port().is_some() && self.port() == other.port()
    }

    /// `None` for the cloud's own server.
    fn port(&self) -> Option<u16> {
        url::Url::parse(&self.server()?).ok()?.port_or_known_default()
    }

    /// The endpoint from the configuration, or else from the credentials file. `None` stands for the cloud's own.
    pub(super) fn endpoint_in_use(&self) -> Option<String> {
        self.endpoint.clone().or_else(|| {
            let pairs = self.pairs()?.ok()?;
            match self.url.starts_with("az://") {
                true => pairs.value(AzureConfigKey::Endpoint),
                false => pairs
                    .value(AmazonS3ConfigKey::S3Endpoint)
                    .or_else(|| pairs.value(AmazonS3ConfigKey::Endpoint)),
            }
        })
    }

    /// `None` without a credentials file of `key = value` lines.
    fn pairs(&self) -> Option<crate::Result<Pairs<'_>>> {
        let has_pairs = self.url.starts_with("s3://") || self.url.starts_with("az://");
        let file = self.credentials_file.as_deref().filter(|_| has_pairs)?;
        Some(Pairs::read(&self.url, file, self))
    }
}
