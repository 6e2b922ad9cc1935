//! The HTTP client below `object_store`. It does what that library has no option for: it adds checksums to uploads,
//! signs changed requests again, handles keys that the library cannot represent, and notes the region that S3 reports.
//! For foreign buckets it also applies [amendments](super::amendment), and [slows down](super::throttle).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use futures::TryStreamExt;
use http::header::{ACCEPT_ENCODING, AUTHORIZATION};
use http::{HeaderValue, Method};
use http_body_util::BodyExt;
use md5::{Digest as _, Md5};
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::azure::{AzureAuthorizer, AzureCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, CredentialProvider};
use parking_lot::Mutex;

use super::amendment::{self, ResponseHeaders};
use super::clouds::Contents;
use super::following::VerifyByCrc;
use super::throttle::Throttle;
use super::{description, http_client, odd_keys};
use crate::workers;

/// The header in which S3 reports a bucket's region when it refuses a request.
const REGION_HEADER: &str = "x-amz-bucket-region";

/// The bucket's cloud region, as the server last reported it.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionHint(Arc<Mutex<Option<String>>>);

impl RegionHint {
    pub(super) fn get(&self) -> Option<String> {
        self.0.lock().clone()
    }

    pub(super) fn set(&self, region: &str) {
        *self.0.lock() = Some(region.to_owned());
    }
}

/// Marks a request whose body is replaced after it was signed, to see whether the server notices.
#[derive(Clone, Copy, Debug)]
pub(super) struct DamageInTransit;

/// The CRC32C of a request's body, where the sender knows it already.
#[derive(Clone, Copy, Debug)]
pub(super) struct BodyCrc32c(pub(super) u32);

/// The credentials of a client, known once it is built. Weak, because they use this transport to fetch tokens.
#[derive(Debug)]
pub(super) struct LateCredentials<T>(OnceLock<Weak<dyn CredentialProvider<Credential = T>>>);

impl<T> LateCredentials<T> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(LateCredentials(OnceLock::new()))
    }

    pub(super) fn set(&self, provider: &Arc<dyn CredentialProvider<Credential = T>>) {
        self.0.get_or_init(|| Arc::downgrade(provider));
    }

    async fn get(&self) -> Result<Arc<T>, HttpError> {
        let gone = || {
            failure(std::io::Error::other(
                "the credentials were replaced during the request",
            ))
        };
        self.0
            .get()
            .and_then(Weak::upgrade)
            .ok_or_else(gone)?
            .get_credential()
            .await
            .map_err(failure)
    }
}

/// The kind of server, with what it takes to sign a changed request again.
#[derive(Clone, Debug)]
pub(super) enum Protocol {
    S3 {
        credentials: Arc<LateCredentials<AwsCredential>>,
        region: String,
        region_hint: RegionHint,
    },
    Google,
    Azure {
        credentials: Arc<LateCredentials<AzureCredential>>,
    },
}

/// Makes the HTTP clients of one bucket.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    protocol: Protocol,
    contents: Contents,
    /// The HTTP client that was made most recently.
    last: Arc<Mutex<Option<HttpClient>>>,
    reuses_last: bool,
}

impl Connector {
    pub(super) fn new(protocol: Protocol, contents: Contents) -> Connector {
        Connector {
            protocol,
            contents,
            last: Arc::default(),
            reuses_last: false,
        }
    }

    /// A connector that reuses the most recent HTTP client and its connections.
    pub(super) fn reusing(&self) -> Connector {
        Connector {
            reuses_last: true,
            ..self.clone()
        }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let mut last = self.last.lock();
        if let Some(client) = last.as_ref().filter(|_| self.reuses_last) {
            return Ok(client.clone());
        }
        let inner = http_client::connect(options)?;
        let throttle = match self.contents {
            Contents::Foreign => Some(Throttle::new()),
            Contents::Blobs | Contents::Slices => None,
        };
        let transport = Transport {
            inner,
            protocol: self.protocol.clone(),
            is_foreign: self.contents != Contents::Blobs,
            throttle,
            needs_md5: false.into(),
        };
        Ok(last.insert(HttpClient::new(transport)).clone())
    }
}

#[derive(Debug)]
struct Transport {
    inner: HttpClient,
    protocol: Protocol,
    /// The bucket may have any key: see [`odd_keys`].
    is_foreign: bool,
    /// `None` where the blob store controls the flow.
    throttle: Option<Throttle>,
    /// The server does not know Azure's CRC, as Azurite does not.
    needs_md5: AtomicBool,
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        match &self.throttle {
            Some(throttle) => throttle.send(|| self.attempt(request.clone())).await,
            None => self.attempt(request).await,
        }
    }
}

impl Transport {
    async fn attempt(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let tries_crc = matches!(self.protocol, Protocol::Azure { .. }) && !self.needs_md5.load(Ordering::Relaxed);
        if tries_crc && request.method() == Method::PUT {
            let response = self.send(request.clone()).await?;
            let code = response.headers().get("x-ms-error-code");
            if !code.is_some_and(|code| code == "FeatureNotSupported" || code == "UnsupportedHeader") {
                return Ok(response);
            }
            self.needs_md5.store(true, Ordering::Relaxed);
        }
        self.send(request).await
    }

    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_amended = self.is_foreign && amendment::amend(&mut request)?;
        let is_marker = self.is_foreign && odd_keys::address_marker(&mut request);
        if self.add_checksum(&mut request).await? || is_amended || is_marker {
            self.sign_again(&mut request).await?;
        }
        if request.extensions().get::<DamageInTransit>().is_some() {
            *request.body_mut() = vec![b'?'; request.body().content_length()].into();
        }
        let is_own_listing = amendment::is_listing(&request);
        let is_listing = self.is_foreign && odd_keys::is_listing(&request);
        let is_recursive = odd_keys::is_recursive(&request);
        if self.is_foreign && self.may_be_unpacked(&request) {
            request
                .headers_mut()
                .insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        }

        // A connection that a small request opens may carry blobs later.
        let mut response = workers::with_their_sockets(self.inner.execute(request)).await?;
        if response.status().is_success() {
            if self.is_foreign {
                description::disguise(response.headers_mut());
                let headers = ResponseHeaders(response.headers().clone());
                response.extensions_mut().insert(headers);
            }
            return if is_own_listing {
                amendment::as_object(response).await
            } else if is_listing {
                odd_keys::disguise(response, is_recursive).await
            } else {
                Ok(response)
            };
        }
        let region = response
            .headers()
            .get(REGION_HEADER)
            .and_then(|region| region.to_str().ok());
        if let (Protocol::S3 { region_hint, .. }, Some(region)) = (&self.protocol, region) {
            region_hint.set(region);
        }
        Ok(response)
    }

    /// Google and R2 unpack an object whose encoding is gzip, and then ignore ranges, unless its download accepts gzip.
    /// Other servers must not be told so, because a proxy before them might pack what is plain.
    fn may_be_unpacked(&self, request: &HttpRequest) -> bool {
        let is_r2 = request
            .uri()
            .host()
            .is_some_and(|host| host.ends_with(".r2.cloudflarestorage.com"));
        let is_download = [Method::GET, Method::HEAD].contains(request.method())
            && request
                .uri()
                .query()
                .is_none_or(|query| query.starts_with("generation="));
        is_download && (is_r2 || matches!(self.protocol, Protocol::Google))
    }

    /// A server verifies an upload only against a checksum that it brings, unless that is in S3's signature. True if one
    /// was added.
    async fn add_checksum(&self, request: &mut HttpRequest) -> Result<bool, HttpError> {
        let is_block_list = request
            .uri()
            .query()
            .is_some_and(|query| query.contains("comp=blocklist"));
        if request.method() != Method::PUT || request.body().content_length() == 0 || is_block_list {
            return Ok(false);
        }
        let (name, value) = match self.protocol {
            Protocol::S3 { .. } if is_verified_by_crc(request) => ("x-amz-checksum-crc32c", crc32c_of(request).await?),
            Protocol::S3 { .. } => return Ok(false),
            Protocol::Google => ("x-goog-hash", format!("crc32c={}", crc32c_of(request).await?)),
            Protocol::Azure { .. } if self.needs_md5.load(Ordering::Relaxed) => {
                let digest = pieces_of(request).await?.iter().fold(Md5::new(), Md5::chain_update);
                ("content-md5", BASE64_STANDARD.encode(digest.finalize()))
            }
            Protocol::Azure { .. } => {
                let crc = crc_of(request, CrcAlgorithm::Crc64Nvme).await?;
                ("x-ms-content-crc64", BASE64_STANDARD.encode(crc.to_le_bytes()))
            }
        };
        request
            .headers_mut()
            .insert(name, HeaderValue::try_from(value).map_err(failure)?);
        Ok(true)
    }

    /// Renews the signature of a changed request. A bearer token stays valid, because it does not depend on the
    /// request.
    async fn sign_again(&self, request: &mut HttpRequest) -> Result<(), HttpError> {
        let signature = request
            .headers()
            .get(AUTHORIZATION)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default();
        let account = signature
            .strip_prefix("SharedKey ")
            .and_then(|rest| Some(rest.split_once(':')?.0.to_owned()));
        match (&self.protocol, account) {
            (
                Protocol::S3 {
                    credentials, region, ..
                },
                _,
            ) if !signature.is_empty() => {
                let credential = credentials.get().await?;
                request.headers_mut().remove(AUTHORIZATION);
                AwsAuthorizer::new(&credential, "s3", region)
                    .with_sign_payload(!is_verified_by_crc(request))
                    .try_authorize(request, None)
                    .map_err(failure)
            }
            (Protocol::Azure { credentials }, Some(account)) => {
                let credential = credentials.get().await?;
                request.headers_mut().remove(AUTHORIZATION);
                AzureAuthorizer::new(&credential, &account)
                    .try_authorize(request)
                    .map_err(failure)
            }
            _ => Ok(()),
        }
    }
}

fn is_verified_by_crc(request: &HttpRequest) -> bool {
    request.extensions().get::<VerifyByCrc>().is_some()
}

/// In Base64, as headers have it.
async fn crc32c_of(request: &HttpRequest) -> Result<String, HttpError> {
    let crc = match request.extensions().get() {
        Some(BodyCrc32c(crc)) => *crc,
        None => crc_of(request, CrcAlgorithm::Crc32Iscsi).await? as u32,
    };
    Ok(BASE64_STANDARD.encode(crc.to_be_bytes()))
}

async fn pieces_of(request: &HttpRequest) -> Result<Vec<Bytes>, HttpError> {
    request.body().clone().into_data_stream().try_collect().await
}

async fn crc_of(request: &HttpRequest, algorithm: CrcAlgorithm) -> Result<u64, HttpError> {
    let mut digest = Digest::new(algorithm);
    pieces_of(request)
        .await?
        .iter()
        .for_each(|piece| Digest::update(&mut digest, piece));
    Ok(Digest::finalize(&digest))
}

/// Wraps an error from before the request was sent, as a kind that allows a retry.
fn failure(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Request, error)
}
