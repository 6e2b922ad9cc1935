//! Opens a TCP connection through the HTTP proxy that the environment names.

use std::io;
use std::net::SocketAddr;

use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// The proxy for a node, by `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
pub(super) fn find(node: SocketAddr) -> Option<Intercept> {
    let proxy = Matcher::from_env().intercept(&format!("https://{node}").parse().ok()?);
    proxy.filter(|_| !node.ip().is_loopback())
}

pub(super) async fn connect(proxy: &Intercept, node: SocketAddr) -> io::Result<TcpStream> {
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
        _ => Err(io::Error::other(format!("it answered {status:?}"))),
    }
}
