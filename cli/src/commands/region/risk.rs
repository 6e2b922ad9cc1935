//! Prints the files and groups that would be lost with a region.

use admin::region::risk::Risk;
use cluster::config::Region;

use crate::output::{Table, say, tell};

/// Prints the paths to stdout, so that they can be piped, and the rest to stderr.
pub fn show(risk: &Risk<'_>, region: &Region) {
    for path in &risk.paths {
        say!("{path}");
    }

    // What becomes of each group. `outside` has its replicas in other regions, the most advanced first. `has_quorum`
    // says that a quorum of its voters is in other regions, and `has_live_quorum` that such a quorum answers.
    let mut table = Table::new([
        "group",
        "without the region",
        "best replica elsewhere",
        "log index",
        "log entries behind",
    ])
    .right(&[3, 4]);
    for one in &risk.standings {
        let (fate, node, index) = match one.outside.first() {
            None => ("is lost", "none".to_owned(), "-".to_owned()),
            Some((node, replica)) => (
                match (one.has_live_quorum, one.has_quorum) {
                    (true, _) => "continues",
                    (false, true) => "needs voters that are down",
                    (false, false) => "needs a failover",
                },
                node.name.clone(),
                replica.applied_index.to_string(),
            ),
        };
        let behind = one
            .behind()
            .map_or_else(|| "unknown".into(), |behind| behind.to_string());
        table.row(vec![one.group.name.clone(), fate.into(), node, index, behind]);
    }

    let (count, bytes) = (risk.paths.len(), indicatif::HumanBytes(risk.bytes()));
    // A horizon is the point up to which other regions know a group that cannot continue without this one.
    let (name, (horizons, is_complete)) = (&region.name, risk.horizons(region));
    let verb = if is_complete { "are" } else { "are known to be" };
    tell!(
        "{}{count} files and directories {verb} only in {name}, with {bytes} in its bucket",
        table.render()
    );
    // `past` counts the blobs that only past versions of files need.
    if risk.past.blobs > 0 {
        tell!("only {name} has {}", risk.past.describe());
    }
    for horizon in horizons {
        tell!("{}", horizon.describe(name));
    }
    for promise in &risk.promises {
        tell!("{promise}");
    }
    for problem in &risk.problems {
        tell!("globalfs: {problem}");
    }
}
