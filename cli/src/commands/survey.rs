//! Reads a [survey](metadata::survey) of a replica from its node.

use std::time::Duration;

use cluster::config::{Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use indicatif::{ProgressBar, ProgressStyle};
use metadata::check::ScanFact;
use metadata::survey::Survey;
use net::Endpoint;
use partition_replica::inspect;

/// A node that accepts no connection within this time counts as down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A bar that counts `unit`s, on a terminal and if it is wanted.
pub fn bar(is_shown: bool, unit: &str) -> ProgressBar {
    let style =
        ProgressStyle::with_template(&format!("{{spinner}} {{msg}} {{bar:30}} {{pos}}/{{len}} {unit}, {{eta}} left"));
    let bar = if is_shown { ProgressBar::new(0) } else { ProgressBar::hidden() };
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Passes the facts of a node's replica to `see`. The bar counts rows.
pub async fn ask(
    endpoint: &Endpoint,
    (group, node): (&Group, &Node),
    asked: Survey,
    bar: &ProgressBar,
    mut see: impl FnMut(ScanFact) -> std::result::Result<(), metadata::Error>,
) -> Result {
    let unread = |why: &dyn std::fmt::Display| {
        Failure::new(ErrorKind::Unavailable, format!("group {} cannot be read on {}: {why}", group.name, node.name))
    };
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect(node.resolve()?, &node.name)).await;
    let connection = connecting.map_err(|_| unread(&"no answer"))?.map_err(|error| unread(&error))?;
    bar.set_message(format!("group {}", group.name));
    bar.set_position(0);
    let mut count = |fact| match fact {
        ScanFact::Rows(rows) => {
            bar.inc(rows);
            Ok(())
        }
        fact => see(fact),
    };
    let surveyed =
        inspect::survey(&connection, (group.id, asked), &mut count, |state| bar.set_length(state.rows)).await;
    surveyed.map(drop).map_err(|failed| unread(&failed))
}
