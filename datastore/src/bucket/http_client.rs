//! The HTTP client for buckets. It is like that of `object_store`, except on slow lines: it reports the [progress] of
//! uploads, and its timeout does not end a transfer whose bytes still move.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http_body_util::{BodyExt, StreamBody};
use hyper_util::client::legacy::connect::{Connection, HttpInfo};
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rand::seq::SliceRandom;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::time::error::Elapsed;
use tower::util::MapResponseLayer;

use super::send_queues::SendQueues;
use crate::progress;

/// Builds a client. It obeys only those `options` that this crate sets. Proxies and certificate authorities come from
/// the environment.
pub(super) fn connect(options: &ClientOptions) -> object_store::Result<HttpClient> {
    let option = |key| options.get_config_value(&key);
    let duration = |key| humantime::parse_duration(&option(key)?).ok();
    let idle_max = option(ClientConfigKey::PoolMaxIdlePerHost).and_then(|count| count.parse().ok());

    let queues = Arc::<SendQueues>::default();
    let registry = queues.clone();
    let mut builder = reqwest::Client::builder()
        .user_agent(concat!("globalfs/", env!("CARGO_PKG_VERSION")))
        .https_only(option(ClientConfigKey::AllowHttp).as_deref() != Some("true"))
        .http1_only()
        .pool_max_idle_per_host(idle_max.unwrap_or(usize::MAX))
        // Objects must arrive as they are stored, whichever features a program that uses the library enables.
        .no_gzip()
        .no_brotli()
        .no_zstd()
        .no_deflate()
        .dns_resolver(Arc::new(ShufflingResolver))
        .connector_layer(MapResponseLayer::new(move |connection| register(&registry, connection)));
    if let Some(timeout) = duration(ClientConfigKey::ConnectTimeout) {
        builder = builder.connect_timeout(timeout);
    }

    let inner = builder.build().map_err(|error| object_store::Error::Generic {
        store: "HTTP client",
        source: error.into(),
    })?;
    Ok(HttpClient::new(Client {
        inner,
        queues,
        timeout: duration(ClientConfigKey::Timeout),
    }))
}

/// Tells `queues` the addresses of a new connection, so that its send queue can be found.
fn register<C: Connection>(queues: &SendQueues, connection: C) -> C {
    let mut extras = http::Extensions::new();
    connection.connected().get_extras(&mut extras);
    if let Some(ends) = extras.get::<HttpInfo>() {
        queues.add(ends.local_addr(), ends.remote_addr());
    }
    connection
}

/// Spreads the connections over a store's servers.
struct ShufflingResolver;

impl Resolve for ShufflingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let mut addresses: Vec<_> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            addresses.shuffle(&mut rand::rng());
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

#[derive(Debug)]
struct Client {
    inner: reqwest::Client,
    queues: Arc<SendQueues>,
    timeout: Option<Duration>,
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_upload = request.body().content_length() > 0;
        let mut exchange = self.inner.call(request);
        if is_upload {
            exchange = Box::pin(self.queues.watch(exchange));
        }

        let Some(timeout) = self.timeout else {
            return exchange.await;
        };
        let response = progress::timeout(timeout, exchange).await.map_err(timed_out)??;
        Ok(response.map(|body| with_stall_timeout(body, timeout)))
    }
}

/// Applies `timeout` to each frame of a response's body, and not to the whole download.
fn with_stall_timeout(body: HttpResponseBody, timeout: Duration) -> HttpResponseBody {
    let frames = futures::stream::try_unfold(body, move |mut body| async move {
        let frame = tokio::time::timeout(timeout, body.frame()).await.map_err(timed_out)?;
        Ok(frame.transpose()?.map(|frame| (frame, body)))
    });
    HttpResponseBody::new(StreamBody::new(frames))
}

fn timed_out(elapsed: Elapsed) -> HttpError {
    HttpError::new(HttpErrorKind::Timeout, std::io::Error::from(elapsed))
}
