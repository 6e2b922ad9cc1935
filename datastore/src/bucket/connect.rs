//! From a bucket's configuration to a store: URLs, folders, TLS.

use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use url::Url;

use super::clouds::{self, CloudBucket, Contents, ServerTraits};
use super::folder::FolderStore;
use super::following::{Clients, ReloadingStore};
use super::simulated;
use super::transport::RegionHint;
use crate::{Bucket, BucketConfig, Error, Result};

/// See [`Bucket::configure`].
pub(crate) fn connect(config: &BucketConfig) -> Result<Bucket> {
    if config.url.is_empty() {
        return Err(invalid(
            "(none)",
            "the URL is empty; specify a directory, s3://, gs:// or az://",
        ));
    }
    if config.url == BucketConfig::UNCHOSEN {
        let example = r#"{ url = "s3://my-bucket/us", region = "us-east-1" }"#;
        return Err(invalid(
            &config.url,
            format!("no bucket is chosen yet; specify one that every machine can reach, such as {example}"),
        ));
    }
    if !config.url.contains("://") {
        return folder(config, PathBuf::from(&config.url), &config.url);
    }
    let (url, shown) = parse(config)?;
    if url.scheme() == "file" {
        let path = url
            .to_file_path()
            .map_err(|()| invalid(&shown, "a file:// URL needs an absolute path"))?;
        return folder(config, path, &shown);
    }
    let (store, traits) = cloud(config, &url, shown.clone(), Contents::Blobs)?;
    Ok(Bucket::from_store(&shown, store, traits).with_new_allowed(config.create))
}

/// The store behind a [`crate::ForeignBucket`]: a bucket outside the cluster, such as one that `globalfs copy` reads.
pub(super) fn foreign(config: &BucketConfig) -> Result<Arc<dyn ObjectStore>> {
    let (url, shown) = parse(config)?;
    Ok(cloud(config, &url, shown, Contents::Foreign)?.0)
}

/// A *source*: an outside bucket whose objects were imported as files. A blob store reads ranges of them (*slices*).
pub(super) fn source(config: &BucketConfig) -> Result<Bucket> {
    let (url, shown) = parse(config)?;
    let (store, traits) = cloud(config, &url, shown.clone(), Contents::Slices)?;
    Ok(Bucket::from_store(&shown, store, traits))
}

/// The bucket's URL, and its form for messages, which has no secrets.
pub(super) fn parse(config: &BucketConfig) -> Result<(Url, String)> {
    let Ok(url) = Url::parse(&config.url) else {
        return Err(invalid(
            "(unreadable URL)",
            "not a URL; specify a directory, s3://, gs:// or az://",
        ));
    };
    let shown = format!(
        "{}://{}{}",
        url.scheme(),
        url.host_str().unwrap_or_default(),
        url.path()
    );
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() || url.fragment().is_some() {
        return Err(invalid(
            &shown,
            "the URL must not contain credentials or options; use the environment or `credentials_file`",
        ));
    }
    Ok((url, shown))
}

/// The store for an `s3://`, `gs://` or `az://` URL.
fn cloud(
    config: &BucketConfig,
    url: &Url,
    shown: String,
    contents: Contents,
) -> Result<(Arc<dyn ObjectStore>, ServerTraits)> {
    let Some(host) = url.host_str().filter(|host| !host.is_empty()) else {
        return Err(invalid(&shown, "the bucket's name is missing"));
    };
    check_endpoint(config, &shown)?;
    let make = match url.scheme() {
        "s3" => clouds::s3,
        "gs" => clouds::gs,
        "az" => clouds::az,
        other => {
            let reason = format!("`{other}://` is not supported; specify a directory, s3://, gs:// or az://");
            return Err(invalid(&shown, reason));
        }
    };
    if config.credentials.is_some() && (config.anonymous || config.credentials_file.is_some()) {
        return Err(invalid(
            &shown,
            "`credentials` cannot be combined with `anonymous` or `credentials_file`: remove it",
        ));
    }

    install_tls_provider();
    let region_hint = RegionHint::default();
    let cloud = CloudBucket {
        config: config.clone(),
        shown: shown.clone(),
        name: host.to_owned(),
        contents,
        region_hint: region_hint.clone(),
    };
    let traits = cloud.traits();
    let file = config.credentials_file.as_deref();
    // The store calls the closure again when the credentials file changes, or the server reports another cloud region.
    // `simulated::CLOUDS` is set only in a simulation.
    let store = ReloadingStore::new(&shown, file, region_hint, move |region| match simulated::CLOUDS.get() {
        None => make(&cloud, region),
        Some(open) => Ok(Clients::only(open(&cloud.name))),
    })?;
    let store: Arc<dyn ObjectStore> = Arc::new(store);
    let prefix = Path::from_url_path(url.path()).map_err(|error| invalid(&shown, error.to_string()))?;
    let store = if prefix.as_ref().is_empty() {
        store
    } else {
        Arc::new(PrefixStore::new(store, prefix))
    };
    Ok((store, traits))
}

fn folder(config: &BucketConfig, path: PathBuf, shown: &str) -> Result<Bucket> {
    let cannot = |step: &str, error: std::io::Error| invalid(shown, format!("cannot {step} the directory: {error}"));
    if config.create {
        // Owner only: blobs hold file contents, regardless of those files' permissions.
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&path);
        made.map_err(|error| cannot("create", error))?;
    }
    let metadata = match std::fs::metadata(&path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(invalid(
                shown,
                "the directory does not exist; create it (or mount its disk)",
            ));
        }
        Err(error) => return Err(cannot("open", error)),
    };
    if !metadata.is_dir() {
        return Err(invalid(shown, "the path is not a directory"));
    }
    let store = FolderStore::open(&path).map_err(|error| cannot("open", error))?;
    Ok(Bucket::from_folder(shown, Arc::new(store), &path).with_new_allowed(config.create))
}

fn check_endpoint(config: &BucketConfig, shown: &str) -> Result<()> {
    if config.endpoint.is_none()
        && !config.allow_http
        && config.endpoint_in_use().is_some_and(|url| url.starts_with("http:"))
    {
        let problem = "the endpoint in the credentials file uses http://, which is not encrypted; if that is intended, set \
                       `allow_http = true` in the bucket's table or, with --bucket, as a line in the file of --keys";
        return Err(invalid(shown, problem));
    }

    let Some(endpoint) = &config.endpoint else {
        return Ok(());
    };
    let Ok(url) = Url::parse(endpoint) else {
        return Err(invalid(shown, "`endpoint` is not a URL such as https://host:9000"));
    };
    if !url.username().is_empty() || url.password().is_some() {
        return Err(invalid(shown, "`endpoint` must not contain credentials"));
    }
    match url.scheme() {
        "https" => Ok(()),
        "http" if config.allow_http => Ok(()),
        "http" => Err(invalid(
            shown,
            "`endpoint` uses http://, which is not encrypted; if that is intended, set `allow_http = true`",
        )),
        _ => Err(invalid(shown, "`endpoint` must begin with https:// or http://")),
    }
}

/// The HTTP client wants a default provider; another one that the process has chosen already is just as good.
#[expect(deprecated, reason = "one provider for all connections: see `net`")]
pub fn install_tls_provider() {
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        let _ = rustls::crypto::ring::default_provider().install_default();
    }
}

pub(crate) fn invalid(shown: &str, reason: impl Into<String>) -> Error {
    Error::Config {
        url: shown.to_owned(),
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests;
