//! The HTTP server: accepts connections up to a limit, and reloads the keys and the certificate while it runs.
//!
//! `pass_on` takes a request through the steps that precede `s3s`: finding its bucket, CORS, and the limits on its
//! body. `s3s` then authenticates and parses it, and calls the operation. `answer` corrects the response where that
//! differs from S3's, and logs it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster::error::{ErrorKind, OrKind, Result};
use fs_client::{Client, ConnectOptions};
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::header::{
    ACCESS_CONTROL_REQUEST_METHOD, CONNECTION, CONTENT_LENGTH, CONTENT_RANGE, EXPECT, HeaderValue, ORIGIN,
};
use hyper::server::conn::http1;
use hyper::{HeaderMap, Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::RwLock;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{HttpResponse, S3Error, S3Result, s3_error};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::access::{Keys, Trace};
use super::address::{Address, Buckets, HOSTED, Hosts};
use super::body::{BoundedBody, XML_BYTES_MAX};
use super::lenient::Lenient;
use super::meters::Meters;
use super::supported;
use super::tls::{Tls, TlsFiles};
use crate::error::{custom, refuse};
use crate::s3::{Api, Backlog, CALLER};
use crate::store::buckets::{Exports, Lookup, Store};
use crate::store::memory::Memory;
use crate::store::tenants::Stores;
use crate::{cors, keys};

/// A connection's buffer, which also limits the headers of a request.
const BUFFER_BYTES: usize = 128 << 10;
/// This many connections beyond the limit get a 503, if their request arrives within `REFUSAL_TIMEOUT`. Further ones
/// are closed at once.
const REFUSALS_MAX: u64 = 256;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The time that running requests get after a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// What a gateway serves, and to whom.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Where to listen.
    pub address: SocketAddr,
    /// The host names by which clients reach it, in lower case. A name below one of them is a bucket.
    pub domains: Vec<String>,
    /// The file of [`keys`].
    pub keys: PathBuf,
    /// Without these, it serves plain HTTP.
    pub tls: Option<TlsFiles>,
    /// The buckets.
    pub exports: Exports,
    /// Reads may miss the latest writes through other gateways and mounts.
    pub is_causal: bool,
    /// The most connections that are served at once.
    pub connections_max: u32,
    /// A client that neither sends nor receives for so long is disconnected.
    pub stall_timeout: Duration,
    /// The options of the file system clients for keys that act as tenants.
    pub tenant_clients: ConnectOptions,
    /// The memory for all file system clients. Those of the tenants share what the gateway's own leaves.
    pub memory: Memory,
}

/// A gateway that listens, and does not answer yet.
pub struct Server {
    /// The bound address. If the settings ask for port 0, it has the port that the kernel has chosen.
    pub address: SocketAddr,
    listener: TcpListener,
    shared: Arc<Shared>,
}

struct Shared {
    settings: Settings,
    service: S3Service,
    stores: Arc<Stores>,
    keys: Keys,
    tls: RwLock<Option<Tls>>,
    /// The sum of all requests' backlogs: body bytes that have been read and not yet passed on.
    backlogs: Arc<AtomicUsize>,
    meters: Arc<Meters>,
}

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

impl Server {
    /// Checks the files and the directories, and binds the port.
    pub async fn bind(client: Client, settings: Settings) -> Result<Server> {
        let tls = RwLock::new(settings.tls.as_ref().map(TlsFiles::load).transpose()?);
        let address = settings.address;
        let listener = listen(address).or_kind_with(ErrorKind::Config, || {
            format!("cannot listen on {address}; choose another address")
        })?;
        let store = Arc::new(Store::open(client, settings.exports.clone(), settings.is_causal).await?);
        let stores = Arc::new(Stores::new(store, settings.tenant_clients.clone(), settings.memory));
        let keys = Keys::default();
        let service = service(&stores, &keys);
        let shared = Arc::new(Shared {
            settings,
            service,
            stores,
            keys,
            tls,
            backlogs: Arc::default(),
            meters: Arc::default(),
        });
        shared.reload_keys()?;
        Ok(Server {
            address: listener.local_addr()?,
            listener,
            shared,
        })
    }

    /// Its counters.
    #[must_use]
    pub fn meters(&self) -> Arc<Meters> {
        self.shared.meters.clone()
    }

    /// Serves until `stop` completes. The result is boxed, so that it is compiled with this crate's optimisation.
    pub fn serve(self, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Server { listener, shared, .. } = self;
            let stopping = watch::Sender::new(());
            tokio::select! {
                () = stop => {}
                () = shared.accept(listener, &stopping) => {}
                () = shared.keep_reloading("keys", Shared::reload_keys) => {}
                () = shared.keep_reloading("certificate", Shared::reload_certificate) => {}
                () = shared.stores.own.keep_removing_idle_uploads() => {}
            }

            // Each connection holds a receiver, so the channel closes when the last one has ended.
            stopping.send_replace(());
            let _ = timeout(STOP_TIMEOUT, stopping.closed()).await;
            shared.stores.close().await;
        })
    }
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    // The default listen backlog would drop connections when all workers of a job start at once.
    socket.listen(4096)
}

/// Builds the `s3s` service, with a second one behind it for the requests that `Lenient` rewrites.
#[inline(never)]
fn service(stores: &Arc<Stores>, keys: &Keys) -> S3Service {
    let mut config = S3Config::default();
    config.xml_max_body_size = XML_BYTES_MAX;
    // `receive` limits uploads, with a message that says what to do. They pass through the route `Lenient`, too.
    config.put_object_max_size = None;
    config.custom_route_max_body_size = None;
    // The limits on a body follow from its method and parameters, so `x-id` must not select another operation.
    config.operation_id_routing = false;
    let (api, config) = (
        Api::new(stores.clone()),
        Arc::new(StaticConfigProvider::new(Arc::new(config))),
    );
    let builder = || {
        let mut builder = S3ServiceBuilder::new(api.clone());
        builder.set_config(config.clone());
        builder.set_host(Hosts);
        builder.set_auth(keys.clone());
        builder.set_access(keys.clone());
        builder
    };
    let mut first = builder();
    first.set_route(Lenient(builder().build()));
    first.build()
}

impl Buckets for Lookup<'_> {
    async fn has(&self, name: &str, is_fresh: bool) -> crate::error::Result<bool> {
        Ok(self.root(name, is_fresh).await?.is_some())
    }
}

/// What is found out about a request before its operation begins. The response and the log need it even on failure.
#[derive(Default)]
struct Findings {
    bucket: String,
    cors_headers: HeaderMap,
}

impl Shared {
    /// Calls `reload` periodically. A failure is logged once, not again while it stays the same.
    async fn keep_reloading(&self, what: &str, reload: fn(&Shared) -> Result) {
        let mut reported = None;
        loop {
            sleep(RELOAD_INTERVAL).await;
            let problem = reload(self).err().map(|failure| failure.message());
            if problem.is_some() && problem != reported {
                tracing::warn!(
                    problem,
                    "cannot reload the gateway's {what}; nothing changes until the file is corrected"
                );
            }
            reported = problem;
        }
    }

    fn reload_keys(&self) -> Result {
        let keys = keys::load(&self.settings.keys)?;
        self.stores.admit(&keys);
        self.keys.replace(keys);
        Ok(())
    }

    fn reload_certificate(&self) -> Result {
        let Some(new) = self.settings.tls.as_ref().map(TlsFiles::load).transpose()? else {
            return Ok(());
        };
        // An unchanged certificate keeps its acceptor, because that has the TLS sessions that clients resume.
        if let Some(old) = self.tls.write().as_mut().filter(|old| old.chain != new.chain) {
            *old = new;
        }
        Ok(())
    }

    async fn accept(self: &Arc<Self>, listener: TcpListener, stopping: &watch::Sender<()>) {
        let limit = u64::from(self.settings.connections_max);
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                // Out of descriptors, most likely.
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let (shared, stopping) = (self.clone(), stopping.subscribe());
            let others = self.meters.connections.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                if others < limit {
                    shared.converse(stream, true, stopping).await;
                } else if others < limit + REFUSALS_MAX {
                    let _ = timeout(REFUSAL_TIMEOUT, shared.converse(stream, false, stopping)).await;
                }
                shared.meters.connections.fetch_sub(1, Ordering::Relaxed);
            });
        }
    }

    /// Serves one connection. Without `has_room` it is beyond the limit, and its one request is refused. Returns `None`
    /// if the connection fails, which is not reported.
    async fn converse(
        self: &Arc<Self>,
        stream: TcpStream,
        has_room: bool,
        mut stopping: watch::Receiver<()>,
    ) -> Option<()> {
        let patience = self.settings.stall_timeout;
        stream.set_nodelay(true).ok()?;
        // The kernel then also ends a connection whose client does not read.
        rustix::net::sockopt::set_tcp_user_timeout(&stream, patience.as_millis().min(i32::MAX as u128) as u32).ok()?;
        let tls = self.tls.read().clone();
        let transport: Box<dyn Transport> = match tls {
            Some(tls) => Box::new(timeout(patience, tls.acceptor.accept(stream)).await.ok()?.ok()?),
            None => Box::new(stream),
        };

        let service = hyper::service::service_fn(|request| {
            // The request runs in a task of its own, so that a disconnect does not cancel it between two updates.
            // Through `CALLER` it can see whether `caller` has been dropped, and so whether the client has gone.
            let (caller, meters) = (Arc::new(()), self.meters.clone());
            let answer = tokio::spawn(CALLER.scope(Arc::downgrade(&caller), self.clone().answer(request, has_room)));
            let count = move |frame: hyper::body::Frame<Bytes>| {
                meters.sent_bytes.fetch_add(
                    frame.data_ref().map_or(0, |bytes| bytes.len() as u64),
                    Ordering::Relaxed,
                );
                frame
            };
            async {
                // `hyper` drops this future when the connection ends.
                let _caller = caller;
                Ok::<_, S3Error>(
                    answer
                        .await
                        .map_err(S3Error::internal_error)??
                        .map(|body| body.map_frame(count)),
                )
            }
        });

        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(patience)
            .max_buf_size(BUFFER_BYTES)
            .keep_alive(has_room);
        let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(transport), service));
        tokio::select! {
            ended = &mut connection => return ended.ok(),
            _ = stopping.changed() => connection.as_mut().graceful_shutdown(),
        }
        connection.await.ok()
    }

    /// Answers one request, corrects the response, and records it in the log and the meters.
    async fn answer(self: Arc<Self>, mut request: Request<Incoming>, has_room: bool) -> S3Result<HttpResponse> {
        let (began, uri, trace) = (Instant::now(), request.uri().clone(), Arc::<Trace>::default());
        request.extensions_mut().insert(trace.clone());
        let gets_no_continue = request.headers().contains_key(EXPECT) && request.body().is_end_stream();
        let mut findings = Findings::default();
        let answered = self.pass_on(request, has_room, &trace, &mut findings).await;
        let mut response = answered.or_else(|error| S3Error::from(error).to_http_response())?;
        let operation = trace.operation.get().map_or("Unknown", String::as_str);

        if gets_no_continue {
            // `hyper` sends no `100 Continue` for an empty body. After that, botocore misreads the connection's next reply.
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response.headers_mut().extend(findings.cors_headers);
        let request_id = format!("{:016X}", rand::random::<u64>());
        response.headers_mut().insert(
            "x-amz-request-id",
            HeaderValue::from_str(&request_id).map_err(S3Error::internal_error)?,
        );
        if response.status() == StatusCode::NOT_FOUND && matches!(operation, "GetObject" | "HeadObject") {
            // Without versions, no missing object is hidden behind a marker.
            response
                .headers_mut()
                .insert("x-amz-delete-marker", HeaderValue::from_static("false"));
        }
        // A read of a range sets only the header, and not the status.
        if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }

        // The content of an object is always a stream, so a body that is in memory is XML.
        if let Some(xml) = response
            .body()
            .bytes()
            .filter(|xml| !xml.is_empty())
            .map(escape_controls)
        {
            let xml = identify_error(xml, &request_id);
            response.headers_mut().insert(CONTENT_LENGTH, xml.len().into());
            *response.body_mut() = xml.into();
        }

        // The query is not logged, because it may hold a presigned URL's signature.
        let (bucket, path, status) = (findings.bucket.as_str(), uri.path(), response.status().as_u16());
        let (access_key, took) = (trace.access_key.get().map(String::as_str), began.elapsed());
        match status {
            500 => tracing::warn!(
                request_id,
                operation,
                bucket,
                path,
                access_key,
                "a request has failed; see the messages before this one"
            ),
            _ => {
                tracing::debug!(
                    request_id,
                    operation,
                    bucket,
                    path,
                    access_key,
                    status,
                    ?took,
                    "answered a request"
                )
            }
        }
        self.meters.record(operation, status, took);
        Ok(response)
    }

    /// Does the checks that precede `s3s`, and then calls it. Preflights are answered here.
    async fn pass_on(
        &self,
        request: Request<Incoming>,
        has_room: bool,
        trace: &Trace,
        findings: &mut Findings,
    ) -> crate::error::Result<HttpResponse> {
        let ((mut head, body), backlog) = (request.into_parts(), Backlog::new(self.backlogs.clone()));
        let mut body = BoundedBody::new(
            &head,
            body,
            self.settings.stall_timeout,
            backlog.clone(),
            self.meters.clone(),
        );
        if !has_room {
            refuse!(
                SlowDown,
                "the gateway has its {} connections: use fewer, or raise --connections",
                self.settings.connections_max
            );
        }

        let lookup = self.stores.own.lookup(head.method.is_safe());
        let address = Address::of(&head, &self.settings.domains, &lookup).await?;
        findings.bucket.clone_from(&address.bucket);
        if head.headers.contains_key(ORIGIN) {
            let rules = lookup.cors_rules(&address.bucket).await?;
            findings.cors_headers = cors::grant(&rules, &head.method, &head.headers).unwrap_or_default();
        }
        if head.method == Method::OPTIONS {
            trace.operation.get_or_init(|| "Preflight".into());
            return preflight(&head.headers, findings);
        }

        supported::check_authentication(&head.method, &head.uri, &head.headers)?;
        body.expect_xml(&head, address.has_key)?;
        head.extensions.insert(backlog);
        let refusal = body.refusal.clone();
        let call = self.service.call(Request::from_parts(head, s3s::Body::http_body(body)));
        let answered = HOSTED.scope(address.is_in_host.then_some(address.bucket), call).await;
        // If the body was cut off, the reason for that replaces the response of `s3s`.
        refusal.lock().take().map_or(Ok(()), Err)?;
        Ok(answered.map_err(|error| s3_error!(InternalError, "cannot encode the response: {error:?}"))?)
    }
}

/// Answers a CORS preflight. Browsers send it without a signature, so it does not go through `s3s`.
fn preflight(sent: &HeaderMap, Findings { bucket, cors_headers }: &Findings) -> crate::error::Result<HttpResponse> {
    if !sent.contains_key(ORIGIN) || !sent.contains_key(ACCESS_CONTROL_REQUEST_METHOD) {
        refuse!(
            InvalidRequest,
            "OPTIONS needs the headers Origin and Access-Control-Request-Method"
        );
    }
    if cors_headers.is_empty() {
        let message = format!(
            "no CORS rule of the bucket {bucket:?} allows this origin, method and headers: add one with PutBucketCors"
        );
        return Err(custom(StatusCode::FORBIDDEN, "AccessForbidden", message).into());
    }
    Ok(HttpResponse::new(s3s::Body::empty()))
}

/// Adds the request id to the XML of an error. This edits the text, because `s3s` encodes most errors itself.
fn identify_error(xml: Bytes, request_id: &str) -> Bytes {
    let Some(start) = xml.strip_suffix(b"</Error>") else {
        return xml;
    };
    [start, b"<RequestId>", request_id.as_bytes(), b"</RequestId></Error>"]
        .concat()
        .into()
}

/// Writes control characters as references, as S3 does. A parser would turn a bare carriage return into a line feed.
fn escape_controls(xml: Bytes) -> Bytes {
    let is_control = |byte: &u8| *byte < b' ' && *byte != b'\n';
    if !xml.iter().any(is_control) {
        return xml;
    }
    xml.iter()
        .flat_map(|byte| {
            if is_control(byte) {
                format!("&#x{byte:x};").into_bytes()
            } else {
                vec![*byte]
            }
        })
        .collect()
}
