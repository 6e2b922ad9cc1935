//! Opens a tunnel's TCP connection through the HTTP proxy that the environment names, with a `CONNECT` request.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const RESPONSE_BYTES_MAX: usize = 16 << 10;
/// The longest backoff after the proxy has refused the credentials.
const LOGIN_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The longest backoff after any other failure to reach a node. It is short, because the node may be back at any time.
const NODE_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The proxy for a node, by `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
pub(super) fn find(node: SocketAddr) -> Option<Intercept> {
    let proxy = Matcher::from_env().intercept(&format!("https://{node}").parse().ok()?);

    // `Matcher` applies a `*` in `NO_PROXY` only to host names, and `node` is an IP address.
    let exempt = std::env::var("NO_PROXY")
        .or_else(|_| std::env::var("no_proxy"))
        .unwrap_or_default();
    proxy.filter(|_| !node.ip().is_loopback() && exempt.split(',').all(|entry| entry.trim() != "*"))
}

/// The proxy's URL without credentials, for messages. `Matcher` leaves the end of a password that contains `@` in the
/// URL.
pub(super) fn shown(proxy: &Intercept) -> String {
    let uri = proxy.uri();
    let server = uri
        .authority()
        .and_then(|authority| authority.as_str().rsplit('@').next());
    format!(
        "{}://{}/",
        uri.scheme_str().unwrap_or_default(),
        server.unwrap_or_default()
    )
}

/// Backs off after a proxy's refusals, because a proxy may lock an account after many wrong passwords. A refused login
/// pauses the requests for all nodes; any other failure pauses only those for its node.
#[derive(Debug, Default)]
pub(super) struct ProxyBackoff(Mutex<HashMap<Subject, Refusals>>);

/// What a proxy has refused.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Subject {
    Login,
    Node(SocketAddr),
}

/// An unbroken series of refusals of one subject.
#[derive(Debug)]
struct Refusals {
    first: Instant,
    retry_at: Instant,
    /// The text of the last error, which callers get until `retry_at`.
    answer: String,
}

impl ProxyBackoff {
    pub(super) async fn connect(&self, proxy: &Intercept, node: SocketAddr) -> io::Result<TcpStream> {
        let subjects = [Subject::Login, Subject::Node(node)];
        for subject in &subjects {
            if let Some(refusals) = self
                .0
                .lock()
                .get(subject)
                .filter(|refusals| Instant::now() < refusals.retry_at)
            {
                return Err(io::Error::other(refusals.answer.clone()));
            }
        }

        let opened = connect(proxy, node).await;
        let mut all = self.0.lock();
        let [of_login, of_node] = subjects.map(|subject| all.remove(&subject));
        if let Err(error) = &opened {
            let (subject, earlier, pause_max) = match error.kind() {
                io::ErrorKind::PermissionDenied => (Subject::Login, of_login, LOGIN_PAUSE_MAX),
                _ => (Subject::Node(node), of_node, NODE_PAUSE_MAX),
            };
            let first = earlier.map_or_else(Instant::now, |refusals| refusals.first);
            // The pause is as long as the series has lasted, so it doubles with each attempt.
            let retry_at = Instant::now() + first.elapsed().min(pause_max);
            all.insert(
                subject,
                Refusals {
                    first,
                    retry_at,
                    answer: error.to_string(),
                },
            );
        }
        opened
    }
}

async fn connect(proxy: &Intercept, node: SocketAddr) -> io::Result<TcpStream> {
    let uri = proxy.uri();
    let Some(host) = uri.host().filter(|_| uri.scheme_str() == Some("http")) else {
        return Err(io::Error::other("its URL must begin with http://"));
    };

    let mut request = format!("CONNECT {node} HTTP/1.1\r\nHost: {node}\r\n");
    if let Some(credentials) = proxy.basic_auth().and_then(|value| value.to_str().ok()) {
        request += &format!("Proxy-Authorization: {credentials}\r\n");
    }
    let mut stream = TcpStream::connect(format!("{host}:{}", uri.port_u16().unwrap_or(80))).await?;
    stream.write_all(format!("{request}\r\n").as_bytes()).await?;

    // The node is silent until this side speaks, so all that arrives is the proxy's.
    let mut response = Vec::new();
    while !response.windows(4).any(|bytes| bytes == b"\r\n\r\n") {
        if response.len() > RESPONSE_BYTES_MAX || stream.read_buf(&mut response).await? == 0 {
            return Err(io::Error::other("it gave no HTTP response"));
        }
    }

    let response = String::from_utf8_lossy(&response);
    let status = response.lines().next().unwrap_or_default();
    match status.split(' ').nth(1) {
        Some(code) if code.starts_with('2') => Ok(stream),
        Some("401" | "407") => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!("it answered {status:?}"),
        )),
        _ => Err(io::Error::other(format!("it answered {status:?}"))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn refused_login_is_repeated_rarely_and_its_password_is_not_shown() {
        for code in ["407", "503"] {
            check_backoff(code).await;
        }
    }

    async fn check_backoff(code: &str) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let matcher = Matcher::builder()
            .all(format!("http://user:pass@word@{address}"))
            .build_lossy();
        let proxy = matcher.intercept(&"https://node".parse().unwrap()).unwrap();
        assert_eq!(shown(&proxy), format!("http://{address}/"));

        let mut refused = Vec::new();
        let refuse = async {
            while let Ok((mut stream, _)) = listener.accept().await {
                stream
                    .write_all(format!("HTTP/1.1 {code} Denied\r\n\r\n").as_bytes())
                    .await
                    .unwrap();
                refused.push(stream);
            }
        };
        let dial = async {
            let logins = ProxyBackoff::default();
            for _ in 0..200 {
                assert!(
                    logins
                        .connect(&proxy, address)
                        .await
                        .unwrap_err()
                        .to_string()
                        .contains(code)
                );
            }
        };
        tokio::select! {
        () = refuse => unreachable!(),
        () = dial => {}
        }
        assert!((1..30).contains(&refused.len()), "{}", refused.len());
    }
}
