//! Builds the clients for S3, Google Cloud Storage and Azure: endpoint, credentials, region. `cluster.toml` takes
//! precedence. The endpoint never comes from the environment, which may differ between processes.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3Key, Checksum};
use object_store::azure::{AzureConfigKey as AzureKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey as GoogleKey};
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig};
use url::{Host, Url};

use super::connect::invalid;
use super::credentials::{self, Pairs};
use super::failure::explain;
use super::following::Clients;
use super::transport::{Connector, LateCredentials, Protocol, RegionHint};
use crate::{BucketConfig, Credentials, Result};

/// How long a server may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request that the library repeats may take. Many parts of 8 MiB may share a slow link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Idle connections kept to one server: as many as there are requests at once.
const IDLE_CONNECTIONS_MAX: usize = 64;

/// Domains of the clouds that give each machine an identity.
const OF_AMAZON: [&str; 2] = ["amazonaws.com", "amazonaws.com.cn"];
const OF_GOOGLE: [&str; 1] = ["googleapis.com"];
const OF_MICROSOFT: [&str; 3] = ["core.windows.net", "core.chinacloudapi.cn", "core.usgovcloudapi.net"];
/// Domains of other stores that are known to verify uploads.
const OF_OTHERS: [&str; 4] = [
    "r2.cloudflarestorage.com",
    "backblazeb2.com",
    "wasabisys.com",
    "digitaloceanspaces.com",
];
/// Domains of stores that refuse a bucket's name in the path.
const WITHOUT_PATH_STYLE: [&str; 2] = ["aliyuncs.com", "myqcloud.com"];
/// Subdomains of `WITHOUT_PATH_STYLE` that do need the bucket's name in the path.
const ONLY_PATH_STYLE: [&str; 1] = ["privatelink.aliyuncs.com"];

/// What a bucket is used for. Any but the cluster's own may have odd keys and headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    /// The cluster's blobs. The blob store repeats failed requests.
    Blobs,
    /// Objects that were imported as files. The blob store reads ranges of them (*slices*), and repeats failed
    /// requests.
    Slices,
    /// Objects that are listed or copied. The client library repeats failed requests.
    Foreign,
}

/// What the configuration tells about a server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerTraits {
    /// Whether the server acknowledges only uploads that it has stored whole. `None` if that must be tried, because the
    /// server is of an unknown kind.
    pub(crate) checks_uploads: Option<bool>,
    /// Whether a CRC can take the place of an S3 upload's SHA-256. `None` if that must be tried.
    pub(crate) checks_crc: Option<bool>,
    /// Each deletion is a request.
    pub(crate) deletes_singly: bool,
}

/// A bucket of a cloud, as configured.
pub(crate) struct CloudBucket {
    pub(crate) config: BucketConfig,
    /// Its URL for messages.
    pub(crate) shown: String,
    /// The bucket's or container's own name.
    pub(crate) name: String,
    pub(crate) contents: Contents,
    pub(crate) region_hint: RegionHint,
}

impl CloudBucket {
    pub(crate) fn traits(&self) -> ServerTraits {
        let endpoint = self.config.endpoint_in_use();
        let is_at = |domains: &[&str]| endpoint.as_deref().is_none_or(|url| is_of(url, domains));
        let is_s3 = self.shown.starts_with("s3:");
        let is_known = [&OF_AMAZON[..], &OF_GOOGLE, &OF_MICROSOFT, &OF_OTHERS]
            .into_iter()
            .any(is_at);
        ServerTraits {
            checks_uploads: is_known.then_some(true),
            // A CRC is worth trying only for S3 over TLS. For all other buckets the answer is known to be no.
            checks_crc: (!is_s3 || !self.is_encrypted()).then_some(false),
            deletes_singly: self.shown.starts_with("gs:"),
        }
    }

    /// Whether requests use TLS. Without TLS, only the signed SHA-256 keeps a forger from replacing an upload.
    fn is_encrypted(&self) -> bool {
        !self.config.allow_http
            || self
                .config
                .endpoint
                .as_deref()
                .is_some_and(|url| url.starts_with("https:"))
    }

    fn uses_environment(&self) -> bool {
        !self.config.anonymous && self.config.credentials_file.is_none()
    }

    /// Rejects an endpoint set only in the environment: processes with that variable would store blobs elsewhere.
    fn refuse_endpoint_of_environment(&self, found: Option<String>, variable: &str) -> Result<()> {
        if found.is_none() || self.config.endpoint.is_some() {
            return Ok(());
        }
        Err(self.refused(format!(
            "the environment sets {variable}, but all processes must use the same endpoint: set `endpoint` in \
             cluster.toml instead, or unset the variable"
        )))
    }

    /// Requires keys for a custom endpoint. Such a server knows no machine roles, and looking for a role is slow on a
    /// machine that has none. `own` has the domains of the cloud itself, and `how` names the variables to suggest.
    fn require_keys(&self, endpoint: Option<&str>, own: &[&str], has_keys: bool, how: &str) -> Result<()> {
        let is_own_server = endpoint.is_some_and(|endpoint| !is_of(endpoint, own));
        if has_keys || !is_own_server || self.config.anonymous || self.config.credentials == Some(Credentials::Machine)
        {
            return Ok(());
        }
        Err(self.refused(format!(
            "no credentials found: set {how} in the environment, or specify a `credentials_file`; to use this \
             machine's role, add `credentials = \"machine\"`"
        )))
    }

    /// Refuses a setting from the environment or the configuration that has a stray character. The values of a
    /// credentials file were checked when it was parsed.
    fn check_value(&self, key: impl AsRef<str>, value: Option<String>) -> Result<()> {
        let flaw = value.and_then(|value| credentials::flaw_of(key.as_ref(), &value));
        flaw.map_or(Ok(()), |flaw| Err(self.refused(flaw)))
    }

    /// Refuses an endpoint that gives no valid URL, because the client library would panic when it signs the request.
    fn check_url(&self, endpoint: &str) -> Result<()> {
        let url = format!("{endpoint}/{}", self.name);
        if Url::parse(&url).is_ok() && http::Uri::from_str(&url).is_ok() {
            return Ok(());
        }
        Err(self
            .refused("the endpoint and region give no URL such as https://host:9000: check them for pasted characters"))
    }

    fn refused(&self, reason: impl Into<String>) -> crate::Error {
        invalid(&self.shown, reason)
    }

    fn built<T>(&self, built: object_store::Result<T>) -> Result<T> {
        built.map_err(|error| self.refused(explain(&error.to_string())))
    }

    fn retry(&self) -> RetryConfig {
        if self.contents == Contents::Foreign {
            RetryConfig {
                retry_timeout: 2 * REQUEST_TIMEOUT,
                ..RetryConfig::default()
            }
        } else {
            no_retries()
        }
    }

    fn client_options(&self) -> ClientOptions {
        let options = ClientOptions::new()
            .with_allow_http(self.config.allow_http)
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_pool_max_idle_per_host(IDLE_CONNECTIONS_MAX);
        if self.contents == Contents::Foreign {
            options.with_timeout(REQUEST_TIMEOUT)
        } else {
            options.with_timeout_disabled()
        }
    }
}

/// Builds the clients for S3 and compatible servers. `region`, as reported by the server, overrides the configured one.
pub(crate) fn s3(cloud: &CloudBucket, region: Option<&str>) -> Result<Clients> {
    let config = &cloud.config;
    let mut builder = if cloud.uses_environment() {
        AmazonS3Builder::from_env()
    } else {
        AmazonS3Builder::new()
    };
    if cloud.uses_environment() {
        let found = builder
            .get_config_value(&S3Key::S3Endpoint)
            .or_else(|| builder.get_config_value(&S3Key::Endpoint));
        cloud.refuse_endpoint_of_environment(found, "AWS_ENDPOINT_URL")?;
    }
    if let Some(file) = &config.credentials_file {
        let pairs = Pairs::read(&cloud.shown, file, config)?;
        pairs.require_for_s3()?;
        for pair in pairs.into_pairs() {
            if let Ok(key) = S3Key::from_str(&pair.key) {
                builder = builder.with_config(key, pair.value);
            }
        }
    }

    let endpoint = match &config.endpoint {
        Some(endpoint) => Some(endpoint.clone()),
        None => builder
            .get_config_value(&S3Key::S3Endpoint)
            .or_else(|| builder.get_config_value(&S3Key::Endpoint)),
    };
    let has = |key: S3Key| builder.get_config_value(&key).is_some();
    let has_keys = has(S3Key::AccessKeyId)
        || has(S3Key::SecretAccessKey)
        || has(S3Key::WebIdentityTokenFile) && has(S3Key::RoleArn);
    let has_checksum = has(S3Key::Checksum);
    let how = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
    cloud.require_keys(endpoint.as_deref(), &OF_AMAZON, has_keys, how)?;

    // By default the bucket is named in the path at a custom endpoint, unless the store refuses that. If the endpoint's
    // host has the bucket's name already, even such a store has accepted the path, as the beginning of each key; the
    // path must then stay. Without an endpoint, only a name with dots goes in the path, because the server's
    // certificate does not cover a host name made from it.
    let needs_path = |endpoint: &str| {
        !is_of(endpoint, &WITHOUT_PATH_STYLE)
            || is_of(endpoint, &ONLY_PATH_STYLE)
            || endpoint.contains(&format!("://{}.", cloud.name))
    };
    let path_style = config
        .path_style
        .unwrap_or(endpoint.as_deref().map_or(cloud.name.contains('.'), needs_path));
    if let Some(endpoint) = &endpoint {
        let endpoint = if path_style {
            endpoint.clone()
        } else {
            with_bucket_in_host(cloud, endpoint)?
        };
        builder = builder.with_config(S3Key::S3Endpoint, endpoint);
    }

    // Buckets with Object Lock require a checksum.
    let needs_checksum = endpoint.is_none_or(|endpoint| is_of(&endpoint, &OF_AMAZON)) && !has_checksum;
    // If no region is configured, the first response reports it.
    let configured = config
        .region
        .clone()
        .or_else(|| builder.get_config_value(&S3Key::Region));
    let region = region
        .map(str::to_owned)
        .or(configured)
        .unwrap_or_else(|| "us-east-1".to_owned());
    let (credentials, region_hint) = (LateCredentials::new(), cloud.region_hint.clone());
    let protocol = Protocol::S3 {
        credentials: credentials.clone(),
        region: region.clone(),
        region_hint,
    };
    let connector = Connector::new(protocol, cloud.contents);
    builder = builder
        .with_bucket_name(&cloud.name)
        .with_region(&region)
        .with_virtual_hosted_style_request(!path_style)
        .with_allow_http(config.allow_http)
        .with_retry(cloud.retry())
        .with_client_options(cloud.client_options())
        .with_skip_signature(config.anonymous)
        .with_http_connector(connector.clone());

    for key in credentials::SENT_TO_S3 {
        cloud.check_value(key, builder.get_config_value(&key))?;
    }
    let endpoint = builder.get_config_value(&S3Key::S3Endpoint);
    cloud.check_url(&endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com")))?;

    let by_crc = builder.clone().with_unsigned_payload(true);
    if needs_checksum {
        // SHA-256 is computed anyway, for the signature.
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    let store = cloud.built(builder.clone().build())?;
    credentials.set(store.credentials());

    // The variants of the client share the first one's credentials and connections. `single` deletes one object per
    // request. `by_crc` puts without the slow SHA-256, and the transport adds a CRC.
    let variant = |builder: AmazonS3Builder| {
        let sharing = builder
            .with_credentials(Arc::clone(store.credentials()))
            .with_http_connector(connector.reusing());
        Ok(Arc::new(cloud.built(sharing.build())?) as Arc<dyn ObjectStore>)
    };
    Ok(Clients {
        single: Some(variant(builder.with_disable_bulk_delete(true))?),
        by_crc: (!has_checksum).then(|| variant(by_crc)).transpose()?,
        region: Some(region),
        ..Clients::only(store)
    })
}

pub(crate) fn gs(cloud: &CloudBucket, _: Option<&str>) -> Result<Clients> {
    let config = &cloud.config;
    let mut builder = if cloud.uses_environment() {
        GoogleCloudStorageBuilder::from_env()
    } else {
        GoogleCloudStorageBuilder::new()
    };
    cloud.refuse_endpoint_of_environment(builder.get_config_value(&GoogleKey::BaseUrl), "GOOGLE_BASE_URL")?;
    if let Some(file) = &config.credentials_file {
        // Read here, so that a missing file is our clear error and not a later one.
        let key = credentials::read(&cloud.shown, file)?;
        credentials::check_google_key(&cloud.shown, file, &key)?;
        builder = builder.with_service_account_key(key);
    }
    let keys = [
        GoogleKey::ServiceAccount,
        GoogleKey::ServiceAccountKey,
        GoogleKey::ApplicationCredentials,
    ];
    let has_keys = keys.iter().any(|key| builder.get_config_value(key).is_some());
    cloud.require_keys(
        config.endpoint.as_deref(),
        &OF_GOOGLE,
        has_keys,
        "GOOGLE_APPLICATION_CREDENTIALS",
    )?;
    if let Some(endpoint) = &config.endpoint {
        builder = builder.with_base_url(endpoint);
    }
    builder = builder
        .with_bucket_name(&cloud.name)
        .with_retry(cloud.retry())
        .with_client_options(cloud.client_options())
        .with_skip_signature(config.anonymous)
        // Google's bulk delete is part of its JSON API. An endpoint may serve only the XML API, which all else uses.
        .with_disable_bulk_delete(true)
        .with_http_connector(Connector::new(Protocol::Google, cloud.contents));
    cloud.built(builder.build()).map(Clients::only)
}

pub(crate) fn az(cloud: &CloudBucket, _: Option<&str>) -> Result<Clients> {
    let config = &cloud.config;
    let mut builder = if cloud.uses_environment() {
        MicrosoftAzureBuilder::from_env()
    } else {
        MicrosoftAzureBuilder::new()
    };
    cloud.refuse_endpoint_of_environment(builder.get_config_value(&AzureKey::Endpoint), "AZURE_STORAGE_ENDPOINT")?;
    if let Some(file) = &config.credentials_file {
        let pairs = Pairs::read(&cloud.shown, file, config)?;
        pairs.require(&["azure_storage_account_name"])?;
        for pair in pairs.into_pairs() {
            if let Ok(key) = AzureKey::from_str(&pair.key) {
                builder = builder.with_config(key, pair.value);
            }
        }
    }
    for key in credentials::SENT_TO_AZURE {
        cloud.check_value(key, builder.get_config_value(&key))?;
    }
    let keys = [
        AzureKey::AccessKey,
        AzureKey::SasKey,
        AzureKey::Token,
        AzureKey::ClientSecret,
        AzureKey::FederatedTokenFile,
        AzureKey::UseAzureCli,
    ];
    let has_keys = keys
        .iter()
        .any(|key| builder.get_config_value(key).is_some_and(|value| value != "false"));
    let how = "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY";
    cloud.require_keys(config.endpoint.as_deref(), &OF_MICROSOFT, has_keys, how)?;
    let has_account = builder.get_config_value(&AzureKey::AccountName).is_some();
    match &config.endpoint {
        Some(endpoint) if has_account || has_keys => builder = builder.with_endpoint(endpoint.clone()),
        // The library wants an account, but uses it only to sign with a key, and for the endpoint.
        Some(endpoint) => builder = builder.with_endpoint(endpoint.clone()).with_account("unnamed"),
        None if has_account || has_keys => {}
        None => {
            return Err(cloud.refused(
                "the storage account is unknown: give the endpoint, as in --endpoint https://ACCOUNT.blob.core.windows.net",
            ));
        }
    }
    let credentials = LateCredentials::new();
    builder = builder
        .with_container_name(&cloud.name)
        .with_allow_http(config.allow_http)
        .with_retry(cloud.retry())
        .with_client_options(cloud.client_options())
        .with_skip_signature(config.anonymous)
        .with_http_connector(Connector::new(
            Protocol::Azure {
                credentials: credentials.clone(),
            },
            cloud.contents,
        ));
    let store = cloud.built(builder.build())?;
    credentials.set(store.credentials());
    Ok(Clients::only(store))
}

/// One attempt is one request: retries, deadlines and back-off are in one place, the blob store.
fn no_retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig::default(),
        max_retries: 0,
        retry_timeout: Duration::from_secs(60),
    }
}

/// Whether a URL's host is one of these domains or below one.
fn is_of(url: &str, domains: &[&str]) -> bool {
    let Some(host) = Url::parse(url)
        .ok()
        .and_then(|url| url.host_str().map(str::to_lowercase))
    else {
        return false;
    };
    domains.iter().any(|domain| {
        host.strip_suffix(domain)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    })
}

/// A canonical spelling of an endpoint's server. `None` for Amazon's and Microsoft's servers, which have many endpoints
/// for each bucket.
pub(super) fn server_at(endpoint: &str) -> Option<String> {
    if is_of(endpoint, &["amazonaws.com", "core.windows.net"]) {
        return None;
    }

    let url = Url::parse(endpoint).ok()?;
    Some(url.origin().ascii_serialization() + url.path().trim_end_matches('/'))
}

/// The endpoint for requests that do not name the bucket in their path.
fn with_bucket_in_host(cloud: &CloudBucket, endpoint: &str) -> Result<String> {
    let mut url = Url::parse(endpoint).map_err(|error| cloud.refused(format!("`endpoint`: {error}")))?;
    let Some(Host::Domain(host)) = url.host() else {
        return Err(cloud.refused(
            "`path_style = false` needs an `endpoint` with a host name, because the bucket's name becomes its prefix",
        ));
    };
    // The configured endpoint may already include the bucket's name.
    if !host.starts_with(&format!("{}.", cloud.name)) {
        let host = format!("{}.{host}", cloud.name);
        url.set_host(Some(&host))
            .map_err(|error| cloud.refused(format!("{host} is not a valid host name: {error}")))?;
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests;
