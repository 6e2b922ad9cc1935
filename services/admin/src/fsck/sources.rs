//! Reports the imported files whose objects have changed or are gone.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more. Until then, the slice is lost if its object changes or is deleted.

use std::collections::BTreeSet;

use cluster::error::Result;
use cluster::text::{counted, plain};
use fs_client::connect::ClientOptions;
use health::promises::some_of;

use super::report::{Problem, Report};
use crate::operator::Operator;
use crate::source::{self, LostSlice};
use crate::usage;

/// Adds a problem for each such file, and notes the sources that cannot be listed.
pub(super) async fn check(operator: &Operator<'_>, client_options: &ClientOptions, report: &mut Report) -> Result {
    // `None` checks the slices of all origins.
    let checked = source::check(operator, client_options, None).await?;
    let blobs = BTreeSet::from_iter(checked.named.iter().map(|lost| lost.blob));
    let files = usage::files_of(operator, client_options, &blobs).await;

    for LostSlice { blob, object } in &checked.named {
        let what = format!(
            "object {} of source {} has changed or is gone, and was not adopted; repeat `globalfs import`",
            object.key, object.source
        );
        let path = files.get(blob).and_then(|paths| paths.first().cloned());
        let problem = Problem {
            path,
            ..Problem::new(what)
        };
        // A large object has many slices, but is reported only once.
        if !report.problems.contains(&problem) {
            report.problems.push(problem);
        }
    }

    let unnamed = checked.lost - checked.named.len() as u64;
    if unnamed > 0 {
        report.problems.push(Problem::new(format!(
            "{} of imported files are lost too",
            counted(unnamed, "more slice")
        )));
    }
    if !checked.gone_past.is_empty() {
        let keys = some_of(checked.gone_past.iter().map(|object| plain(&object.key)));
        operator.progress.warn(format!(
            "past versions of imported files cannot be read, because their objects are gone: {keys}"
        ));
    }
    report.missing.extend(checked.unchecked);
    Ok(())
}
