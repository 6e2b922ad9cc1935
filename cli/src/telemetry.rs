//! Log lines on stderr, and traces by OTLP if the environment asks for them.

use std::io::IsTerminal;
use std::sync::OnceLock;
use std::time::Duration;

use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use crate::args::LogFormat;
use crate::output::{self, tell};

const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"];
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static TRACES: OnceLock<SdkTracerProvider> = OnceLock::new();

/// Starts logging with the filter of `RUST_LOG`, or else `default`.
pub fn init(format: LogFormat, default: &str) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default));
    // An unwritable log (a full disk) must not stop a node, and the library panics when it reports such an error.
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).log_internal_errors(false);
    // Log each enabled span's duration when it closes.
    let lines = lines.with_span_events(FmtSpan::CLOSE);
    let lines = match format {
        LogFormat::Text => lines.with_ansi(output::colored() && std::io::stderr().is_terminal()).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    let registry = tracing_subscriber::registry().with(lines.with_filter(filter));
    // A second start (never in the binary) keeps the first.
    let _ = match tracer() {
        None => registry.try_init(),
        Some(tracer) => {
            let ours = filter_fn(|what| what.is_span() && what.target().starts_with("fs_client"));
            registry.with(tracing_opentelemetry::layer().with_tracer(tracer).with_filter(ours)).try_init()
        }
    };
}

fn tracer() -> Option<SdkTracer> {
    ENDPOINTS.into_iter().find(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()))?;
    datastore::install_tls_provider();
    let exporter = opentelemetry_otlp::SpanExporter::builder().with_http().build();
    let exporter =
        exporter.inspect_err(|error| tell!("globalfs: no traces are sent; check {}: {error}", ENDPOINTS[0])).ok()?;
    let name = std::env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "globalfs".into());
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(Resource::builder().with_service_name(name).build());
    Some(TRACES.get_or_init(|| provider.build()).tracer("globalfs"))
}

/// Sends the last traces.
pub fn finish() {
    let _ = TRACES.get().map(|traces| traces.shutdown_with_timeout(FLUSH_TIMEOUT));
}
