//! `globalfs data status`: shows the copies of blobs that are still missing. A *data policy* names the regions whose
//! buckets must have a copy.

use admin::data::status::{self, FailedCopy, Plan, Report};
use admin::operator::Operator;
use clap::Args;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use fs_client::connect::ClientOptions;
use indicatif::HumanBytes;
use serde_json::json;

use crate::exit::Exit;
use crate::output::{Table, say, say_all};

/// Failures that the text shows; `--json` has up to a hundred per group, origin and region.
const SHOWN_MAX: usize = 10;

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Wait until no copy is missing, or only failed ones
    #[arg(long)]
    wait: bool,
    /// Do not search for the files of failed copies, which reads the whole namespace
    #[arg(long)]
    no_names: bool,
}

pub async fn run(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    args: &StatusArgs,
    json: bool,
) -> Result<Exit> {
    let report = status::report(
        operator,
        client_options,
        Plan {
            waits: args.wait,
            names_files: !args.no_names,
        },
    )
    .await;
    match json {
        true => {
            let Report {
                rows,
                failures,
                problems,
                ..
            } = &report;
            say!(
                "{}",
                json!({ "schema": 1, "copies": rows, "failures": failures, "problems": problems })
            );
        }
        false => show(&report),
    }
    if !json && !args.no_names && report.failures.iter().any(|failure| failure.files.is_empty()) {
        say!(
            "a blob without a file may be of a removed or changed one that history keeps: see `globalfs history status`"
        );
    }

    if !report.problems.is_empty() {
        return Err(Failure::new(ErrorKind::Unavailable, report.problems.join("; ")));
    }
    Ok(if report.sum(|row| row.failed) > 0 {
        Exit::Problems
    } else {
        Exit::Done
    })
}

fn show(report: &Report) {
    if report.rows.is_empty() {
        if report.problems.is_empty() {
            say!(
                "contents are stored only in the region that wrote them, except in the trees that `globalfs data list` \
                 shows; `globalfs data set` changes that"
            );
        }
        return;
    }

    let mut table = Table::new(["group", "region", "missing blobs", "bytes", "lag", "failed"]).right(&[2, 3, 4, 5]);
    for row in &report.rows {
        let missing = format!("{}{}", if row.scanning { "at least " } else { "" }, row.missing);
        let (bytes, lag) = (HumanBytes(row.missing_bytes).to_string(), format!("{:.0} s", row.lag_s));
        table.row(vec![
            row.group.clone(),
            row.region.clone(),
            missing,
            bytes,
            lag,
            row.failed.to_string(),
        ]);
    }
    say_all(&table.render());

    for FailedCopy {
        blob,
        region,
        files,
        reason,
        ..
    } in report.failures.iter().take(SHOWN_MAX)
    {
        let of = files
            .first()
            .map_or_else(String::new, |file| format!(" of {}", plain(file)));
        say!("{region} lacks blob {blob}{of}: {reason}");
    }
    if report.failures.len() > SHOWN_MAX {
        say!("--json lists more failures");
    }
}
