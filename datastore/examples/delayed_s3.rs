//! An S3 server with a cloud's delays, for `./x peers contents`: `delayed_s3 DIRECTORY ADDRESS [CERTIFICATE KEY]`.
//!
//! Each subdirectory is a bucket. The keys are in `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`. `GET /_totals`
//! returns the requests and bytes so far, as JSON.

use std::error::Error;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use tokio::net::TcpListener;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep_until};
use tokio_rustls::TlsAcceptor;

const LATENCY: Duration = Duration::from_millis(20);
/// The rate of each request. Concurrent requests do not share it.
const BYTES_PER_SECOND: f64 = 100e6;

struct Server {
    s3: S3Service,
    directory: PathBuf,
    totals: Mutex<Totals>,
}

#[derive(Default)]
struct Totals {
    requests: u64,
    bytes: u64,
}

impl Server {
    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<s3s::Body>, s3s::HttpError> {
        if request.uri().path() == "/_totals" {
            let totals = self.totals.lock();
            let json = serde_json::json!({ "requests": totals.requests, "bytes": totals.bytes });
            return Ok(Response::new(json.to_string().into()));
        }
        let (began, method, uploaded) = (
            Instant::now(),
            request.method().clone(),
            content_length(request.headers()),
        );
        let object = self.directory.join(request.uri().path().trim_start_matches('/'));
        let is_get = method == Method::GET && request.uri().query().is_none_or(|query| query == "x-id=GetObject");
        let mut response = Service::call(&self.s3, request).await?;
        // s3s-fs keeps an object whose checksum it refuses, and clients would then not rely on checksums.
        if method == Method::PUT && response.status() == StatusCode::BAD_REQUEST {
            let _ = std::fs::remove_file(&object);
        }
        // s3s-fs would stream the file in pieces of 4 KiB, each through another thread, and limit every reader.
        if is_get
            && response.status().is_success()
            && let Ok(body) = block_in_place(|| read_body(&object, response.headers()))
        {
            *response.body_mut() = body.into();
        }
        let bytes = uploaded
            + if method == Method::HEAD {
                0
            } else {
                content_length(response.headers())
            };
        // Clouds do not charge for deletions.
        if method != Method::DELETE {
            let mut totals = self.totals.lock();
            totals.requests += 1;
            totals.bytes += bytes;
        }
        sleep_until(began + LATENCY + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
        Ok(response)
    }
}

/// The part of an object that a response's headers announce.
fn read_body(object: &Path, headers: &HeaderMap) -> io::Result<Vec<u8>> {
    let range = headers
        .get(CONTENT_RANGE)
        .and_then(|value| value.to_str().ok()?.strip_prefix("bytes "));
    let start = range
        .and_then(|range| range.split_once('-')?.0.parse().ok())
        .unwrap_or(0);
    let mut body = vec![0; content_length(headers) as usize];
    File::open(object)?.read_exact_at(&mut body, start)?;
    Ok(body)
}

fn content_length(headers: &HeaderMap) -> u64 {
    headers
        .get(CONTENT_LENGTH)
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .unwrap_or(0)
}

fn acceptor(certificate: &str, key: &str) -> Result<TlsAcceptor, Box<dyn Error>> {
    #[expect(deprecated, reason = "the provider of the product, whose cost is measured")]
    let builder = rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let (chain, key) = (
        vec![CertificateDer::from_pem_file(certificate)?],
        PrivateKeyDer::from_pem_file(key)?,
    );
    Ok(Arc::new(
        builder
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?,
    )
    .into())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (directory, address, tls) = match &arguments[..] {
        [directory, address] => (directory, address, None),
        [directory, address, certificate, key] => (directory, address, Some(acceptor(certificate, key)?)),
        _ => return Err("usage: delayed_s3 DIRECTORY ADDRESS [CERTIFICATE KEY]".into()),
    };
    let variable = |name| std::env::var(name).map_err(|_| format!("set {name}"));
    let buckets = s3s_fs::FileSystem::new(directory).map_err(|error| format!("cannot open {directory}: {error:?}"))?;
    let mut s3 = S3ServiceBuilder::new(buckets);
    s3.set_auth(SimpleAuth::from_single(
        variable("AWS_ACCESS_KEY_ID")?,
        variable("AWS_SECRET_ACCESS_KEY")?,
    ));
    let server = Arc::new(Server {
        s3: s3.build(),
        directory: directory.into(),
        totals: Mutex::default(),
    });
    let listener = TcpListener::bind(address).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let server = server.clone();
        let service = service_fn(move |request| server.clone().answer(request));
        let (http, tls) = (http1::Builder::new(), tls.clone());
        tokio::spawn(async move {
            match tls {
                Some(tls) => http
                    .serve_connection(TokioIo::new(tls.accept(stream).await.ok()?), service)
                    .await
                    .ok(),
                None => http.serve_connection(TokioIo::new(stream), service).await.ok(),
            }
        });
    }
}
