//! Log lines on stderr, and traces by OTLP if the environment asks for them.

mod repeats;

use std::io::IsTerminal;
use std::sync::OnceLock;
use std::time::Duration;

use opentelemetry::trace::{Span as _, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, Span, SpanData, SpanProcessor};
use tracing::subscriber::set_global_default;
use tracing_subscriber::filter::{FilterExt, filter_fn};
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{EnvFilter, Layer};

use self::repeats::RepeatLimit;
use crate::args::LogFormat;
use crate::output::{self, tell};

/// Traces are exported if one of these environment variables is set and not empty.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"];
/// How long the end of a command waits for the last traces to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static TRACES: OnceLock<SdkTracerProvider> = OnceLock::new();
static REGION: OnceLock<String> = OnceLock::new();

/// Starts logging with the filter of `RUST_LOG`, or else `default`.
pub fn init(format: LogFormat, default: &str) {
    let chosen = std::env::var(EnvFilter::DEFAULT_ENV)
        .ok()
        .filter(|chosen| EnvFilter::try_new(chosen).is_ok());
    // The chosen filter comes last, so it can override two defaults. `cluster=warn` shows warnings about the
    // configuration, such as a key that others can read. `s3s=off` silences the S3 library, which would log every 404
    // as an error, and signatures at lower levels.
    let filter = EnvFilter::new(format!("cluster=warn,s3s=off,{}", chosen.as_deref().unwrap_or(default)));

    // An unwritable log (a full disk) must not stop a node, and the library panics when it reports such an error.
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .log_internal_errors(false);
    // Log each enabled span's duration when it closes.
    let lines = lines.with_span_events(FmtSpan::CLOSE);
    let lines = match format {
        LogFormat::Text => lines
            .with_ansi(output::colored() && std::io::stderr().is_terminal())
            .boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };

    let registry = tracing_subscriber::registry().with(lines.with_filter(filter.and(RepeatLimit::new())));
    // A second call, which only tests make, leaves the first subscriber in place. `try_init` would also
    // pass on the `log` records of libraries, but only with a feature that the tests' dependencies switch on.
    let _ = match tracer() {
        None => set_global_default(registry),
        Some(tracer) => {
            let ours = filter_fn(|what| what.is_span() && what.target().starts_with("fs_client"));
            set_global_default(registry.with(tracing_opentelemetry::layer().with_tracer(tracer).with_filter(ours)))
        }
    };
}

/// Starts the export of traces. `None` if no endpoint is configured, or if the exporter cannot be built.
fn tracer() -> Option<SdkTracer> {
    ENDPOINTS
        .into_iter()
        .find(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()))?;
    datastore::install_tls_provider();
    let exporter = opentelemetry_otlp::SpanExporter::builder().with_http().build();
    let exporter = exporter
        .inspect_err(|error| tell!("globalfs: cannot export traces; check {}: {error}", ENDPOINTS[0]))
        .ok()?;
    let provider = SdkTracerProvider::builder()
        .with_span_processor(AddRegion)
        .with_batch_exporter(exporter)
        .with_resource(resource());
    Some(TRACES.get_or_init(|| provider.build()).tracer("globalfs"))
}

/// Identifies this process. `OTEL_RESOURCE_ATTRIBUTES` overrides the host and the instance.
fn resource() -> Resource {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let instance = format!("{host}:{}", std::process::id());
    Resource::builder()
        .with_attributes([
            KeyValue::new("host.name", host),
            KeyValue::new("service.instance.id", instance),
        ])
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_service_name(std::env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "globalfs".into()))
        .build()
}

/// Names the process's region in all later spans.
pub fn set_region(region: &str) {
    REGION.get_or_init(|| region.to_owned());
}

/// Adds the region to each span. It cannot be part of the resource, which is fixed before the configuration is read.
#[derive(Debug)]
struct AddRegion;

impl SpanProcessor for AddRegion {
    fn on_start(&self, span: &mut Span, _: &Context) {
        if let Some(region) = REGION.get() {
            span.set_attribute(KeyValue::new("globalfs.region", region.as_str()));
        }
    }

    fn on_end(&self, _: SpanData) {}

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

/// Sends the last traces.
pub fn finish() {
    let _ = TRACES.get().map(|traces| traces.shutdown_with_timeout(FLUSH_TIMEOUT));
}
