//! Reads a [survey](metadata::check::survey) of a replica from its node.
//!
//! A survey lists a group's names and file contents, as a stream of *facts*.

use std::time::{Duration, Instant};

use cluster::config::{Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Counter;
use metadata::check::ScanFact;
use metadata::check::survey::Survey;
use net::Endpoint;
use partition_replica::inspect;

/// A node that accepts no connection within this time counts as down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The reason with which nodes close the connection, before any fact, if they have no room for a survey.
const BUSY: &str = "too many inspections";
const BUSY_PAUSE: Duration = Duration::from_millis(250);
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);

/// Passes the facts of a node's replica to `see`. `asked` selects the kinds of fact, and `counter` shows the progress
/// in rows. A busy node is asked again for up to `BUSY_TIMEOUT`.
pub async fn ask(
    endpoint: &Endpoint,
    group: &Group,
    node: &Node,
    asked: Survey,
    counter: &Counter,
    mut see: impl FnMut(ScanFact) -> std::result::Result<(), metadata::Error>,
) -> Result {
    let unread = |why: &dyn std::fmt::Display| {
        Failure::new(
            ErrorKind::Unavailable,
            format!("cannot read group {} on {}: {why}", group.name, node.name),
        )
    };
    let addresses = node.resolve()?;
    counter.set_subject(format!("group {}", group.name));
    counter.set_done(0);
    let mut count = |fact| match fact {
        ScanFact::Rows(rows) => {
            counter.advance(rows);
            Ok(())
        }
        fact => see(fact),
    };

    let began = Instant::now();
    loop {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect_any(&addresses, &node.name)).await;
        let connection = connecting
            .map_err(|_| unread(&"no answer"))?
            .map_err(|error| unread(&error))?;
        match inspect::survey(&connection, group.id, asked, &mut count, |state| {
            counter.set_total(state.rows)
        })
        .await
        {
            Err(failed) if failed.to_string().contains(BUSY) && began.elapsed() < BUSY_TIMEOUT => {
                tokio::time::sleep(BUSY_PAUSE).await
            }
            surveyed => return surveyed.map(drop).map_err(|failed| unread(&failed)),
        }
    }
}
