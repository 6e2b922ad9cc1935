//! Log lines, on stderr.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

use crate::args::LogFormat;
use crate::output;

/// Starts logging with the filter of `RUST_LOG`, or else `default`.
pub fn init(format: LogFormat, default: &str) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default));
    // An unwritable log (a full disk) must not stop a node, and the library panics when it reports such an error.
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).log_internal_errors(false);
    // Log each enabled span's duration when it closes.
    let builder = builder.with_span_events(FmtSpan::CLOSE);
    // A second start (never in the binary) keeps the first.
    let _ = match format {
        LogFormat::Text => builder.with_ansi(output::colored() && std::io::stderr().is_terminal()).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
}
