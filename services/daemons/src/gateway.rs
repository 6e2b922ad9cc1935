//! The process of an S3 gateway.

use std::path::PathBuf;

use cluster::error::Result;
use cluster::process;
use fs_client::connect::{self, client_failure};
use fs_client::{Client, ConnectOptions};
use gateway::{Report, Server, Settings};
use health::metrics::{Sample, put, put_histogram};
use serde_json::json;

use crate::http::{self, Address};
use crate::program::Program;

/// The settings of a gateway's process.
pub struct Plan {
    /// The cluster's configuration file.
    pub config: PathBuf,
    /// The region, certificate and caches of the gateway's client of the cluster.
    pub client: ConnectOptions,
    /// What the gateway serves.
    pub settings: Settings,
    /// Where to serve `/metrics`.
    pub metrics: Option<Address>,
}

/// Serves until a signal arrives.
pub fn run(plan: Plan, program: &Program) -> Result {
    let Plan {
        config,
        client,
        settings,
        metrics,
    } = plan;
    let metrics = metrics
        .map(|address| http::Server::bind(address, "--metrics"))
        .transpose()?;
    let scheme = if settings.tls.is_some() { "https" } else { "http" };
    process::parallel_runtime()?.block_on(async {
        let client = Client::from_config(&config, client).await.map_err(client_failure)?;
        let served = async {
            let (server, mut signals) = (Server::bind(client.clone(), settings).await?, process::signals()?);
            let (meters, metrics_address) = (server.meters(), metrics.as_ref().map(|metrics| metrics.address));
            if let Some(metrics) = metrics {
                metrics.serve_metrics(move || render(&meters.report()))?;
            }
            let endpoint = format!("{scheme}://{}", server.address);
            program.announce(&json!({ "endpoint": endpoint, "metrics": metrics_address, "pid": std::process::id() }));
            server.serve(Box::pin(async move { _ = signals.recv().await })).await;
            Ok(())
        };
        connect::finish(&client, served.await).await
    })
}

/// The gateway's metrics in the text format of Prometheus.
fn render(report: &Report) -> String {
    let mut all = String::new();
    let (text, plain) = (&mut all, |value: u64| [Sample::new(&[], value as f64)]);
    put_histogram(
        text,
        "gateway_request_seconds",
        "Time from a request's headers to its response's",
        &report.latencies,
    );
    let responses = report
        .responses
        .iter()
        .map(|(op, status, count)| Sample::new(&[("op", op), ("status", &status.to_string())], *count as f64));
    put(
        text,
        "gateway_responses_total",
        "Responses by operation and HTTP status",
        responses,
    );
    put(
        text,
        "gateway_received_bytes_total",
        "Bytes in the bodies of requests",
        plain(report.received_bytes),
    );
    put(
        text,
        "gateway_sent_bytes_total",
        "Bytes in the bodies of responses",
        plain(report.sent_bytes),
    );
    put(
        text,
        "gateway_connections",
        "Open connections",
        plain(report.connections),
    );
    all
}
