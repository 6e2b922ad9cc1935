//! A small HTTP server that only answers `GET`, on a thread of its own so that it never delays a file system call.
//!
//! It serves the metrics of a process, and a node's web console.

use std::convert::Infallible;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use cluster::error::{ErrorKind, OrKind, Result};
use cluster::process;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::timeout;

const CONNECTIONS_MAX: usize = 64;
/// The timeout for a handshake, and for a request's headers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is closed after this time. That also limits how long a revoked certificate keeps working.
const CONNECTION_LASTS: Duration = Duration::from_secs(60);
/// The `Content-Security-Policy` of all responses.
const POLICY: &str = "default-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Where to listen: a port on loopback, or an address with its port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address(pub SocketAddr);

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Address, String> {
        let on_loopback = text
            .parse()
            .map(|port| SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port));
        let address = on_loopback.or_else(|_| text.parse());
        address
            .map(Address)
            .map_err(|_| format!("{text:?} is neither a port nor an address such as 0.0.0.0:9400"))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An answer's media type and body.
pub(crate) type Page = (&'static str, Bytes);

/// Gives the identity for the next TLS connection.
pub(crate) type Identities = Box<dyn Fn() -> Result<net::Identity> + Send>;

/// A port that is bound, and not served yet.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) listener: std::net::TcpListener,
    /// The address, with the port that the kernel has chosen for 0.
    pub(crate) address: SocketAddr,
}

impl Server {
    pub(crate) fn new(listener: std::net::TcpListener) -> std::io::Result<Server> {
        listener.set_nonblocking(true)?;
        Ok(Server {
            address: listener.local_addr()?,
            listener,
        })
    }

    /// `option` names the setting in errors.
    pub(crate) fn bind(Address(address): Address, option: &str) -> Result<Server> {
        std::net::TcpListener::bind(address)
            .and_then(Server::new)
            .or_kind_with(ErrorKind::Conflict, || {
                format!("{option}: cannot listen on {address}; choose another address")
            })
    }

    /// Serves `/metrics` until the process ends. `render` may block.
    pub(crate) fn serve_metrics(self, render: impl Fn() -> String + Send + 'static) -> Result {
        let pages = move || {
            async move |path: &str| {
                (path == "/metrics").then(|| ("text/plain; version=0.0.4; charset=utf-8", render().into()))
            }
        };
        self.serve(None, pages)
    }

    /// Serves until the process ends: HTTPS with `identities`, and plain HTTP without. `make` runs on the server's
    /// thread, and gives the function that finds a path's page.
    pub(crate) fn serve<P>(self, identities: Option<Identities>, make: impl FnOnce() -> P + Send + 'static) -> Result
    where
        P: AsyncFn(&str) -> Option<Page> + 'static,
    {
        let runtime = process::runtime()?;
        let listener = {
            let _inside = runtime.enter();
            TcpListener::from_std(self.listener).context("setting up the HTTP listener")?
        };
        let is_local = self.address.ip().is_loopback();
        let accept = async move || {
            let (site, room) = (
                Rc::new(Site {
                    pages: make(),
                    identities,
                    is_local,
                }),
                Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            );
            while let Ok(turn) = room.clone().acquire_owned().await {
                let Ok((stream, _)) = listener.accept().await else {
                    // Out of descriptors, most likely.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                };
                let site = site.clone();
                spawn_local(async move {
                    if let Ok(Err(error)) = timeout(CONNECTION_LASTS, site.accept(stream)).await {
                        tracing::debug!(%error, "an HTTP connection failed");
                    }
                    drop(turn);
                });
            }
        };
        let run = move || LocalSet::new().block_on(&runtime, accept());
        std::thread::Builder::new()
            .name("http".into())
            .spawn(run)
            .context("starting the HTTP server")?;
        Ok(())
    }
}

struct Site<P> {
    pages: P,
    identities: Option<Identities>,
    /// The server listens on a loopback address.
    is_local: bool,
}

impl<P: AsyncFn(&str) -> Option<Page>> Site<P> {
    async fn accept(&self, stream: TcpStream) -> anyhow::Result<()> {
        let Some(identities) = &self.identities else {
            return self.talk(stream).await;
        };
        let identity = identities().map_err(|failure| failure.error)?;
        self.talk(timeout(HEAD_TIMEOUT, net::accept_https(&identity, stream)).await??)
            .await
    }

    async fn talk(&self, stream: impl AsyncRead + AsyncWrite + Unpin) -> anyhow::Result<()> {
        let answer =
            hyper::service::service_fn(|request| async move { Ok::<_, Infallible>(self.answer(&request).await) });
        let mut server = hyper::server::conn::http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
        Ok(server.serve_connection(TokioIo::new(stream), answer).await?)
    }

    async fn answer(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let refusal = |status, text: &'static str| (status, ("text/plain; charset=utf-8", Bytes::from(text)));
        let host = request
            .headers()
            .get(header::HOST)
            .and_then(|host| host.to_str().ok())
            .unwrap_or_default();
        let (status, (kind, body)) = if self.is_local && !is_loopback(host) {
            // This prevents DNS rebinding: any site could point its own name at loopback, and then read the answers in
            // a visitor's browser.
            refusal(
                StatusCode::FORBIDDEN,
                "invalid Host header: use localhost or a loopback address\n",
            )
        } else if ![Method::GET, Method::HEAD].contains(request.method()) {
            refusal(
                StatusCode::METHOD_NOT_ALLOWED,
                "method not allowed: this server is read-only\n",
            )
        } else {
            let page = (self.pages)(request.uri().path()).await;
            page.map_or_else(
                || refusal(StatusCode::NOT_FOUND, "page not found\n"),
                |page| (StatusCode::OK, page),
            )
        };
        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status;
        for (name, value) in [
            (header::CONTENT_TYPE, kind),
            (header::CACHE_CONTROL, "no-store"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CONTENT_SECURITY_POLICY, POLICY),
        ] {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

fn is_loopback(host: &str) -> bool {
    let Ok(authority) = host.parse::<hyper::http::uri::Authority>() else {
        return false;
    };
    let name = authority.host().trim_matches(['[', ']']);
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_port_is_on_loopback_and_only_its_names_pass_for_it() {
        assert_eq!(
            "9400".parse::<Address>().map(|address| address.to_string()),
            Ok("127.0.0.1:9400".into())
        );
        assert!("[::]:1".parse::<Address>().is_ok() && "host".parse::<Address>().is_err());
        assert!(["localhost", "127.0.0.1:80", "[::1]:80"].into_iter().all(is_loopback));
        assert!(
            !["", "localhost.example.org", "127.0.0.1.example.org:80"]
                .into_iter()
                .any(is_loopback)
        );
    }
}
