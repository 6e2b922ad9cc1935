//! `globalfs source list`: what depends on each source, and how current its followed imports are.

use std::time::Duration;

use admin::operator::Operator;
use cluster::text::{counted, plain};
use cluster::units::TimeSpan;
use health::status::imports::{ListedFollow, ListedSource, SourceList, follow_alarm};
use indicatif::HumanBytes;
use partition_replica::status::SourceRequests;
use serde_json::json;

use crate::exit::Exit;
use crate::output::{Table, say, say_all, tell};

pub(super) async fn run(operator: &Operator<'_>, json: bool) -> Exit {
    let list = SourceList::ask(operator.client, operator.cluster, operator.timeout).await;
    if json {
        let mut document = json!(list);
        document["schema"] = json!(1);
        say!("{document}");
    } else if list.sources.is_empty() {
        say!("there are no sources: `globalfs import` adds one");
    } else {
        print_sources(&list.sources);
        print_follows(&list.sources);
        list.sources.iter().for_each(tell_troubles);
    }

    for group in &list.silent_groups {
        tell!("globalfs: group {group} does not answer, so its files are not counted: see `globalfs status`");
    }
    if list.silent_groups.is_empty() {
        Exit::Done
    } else {
        Exit::Problems
    }
}

fn print_sources(sources: &[ListedSource]) {
    let mut table = Table::new(["source", "bucket", "state", "not adopted", "in groups"]).right(&[3]);
    for ListedSource { report, .. } in sources {
        let url = report.url.as_deref().map_or("unknown".into(), plain);
        let state = format!("{:?}", report.state).to_lowercase();
        let bytes = HumanBytes(report.bytes).to_string();
        table.row(vec![plain(&report.name), url, state, bytes, report.groups.join(", ")]);
    }
    say_all(&table.render());
}

fn print_follows(sources: &[ListedSource]) {
    if sources.iter().all(|source| source.follows.is_empty()) {
        return;
    }
    let heads = [
        "followed",
        "every",
        "age",
        "requests per pass",
        "requests per day",
        "kept",
        "failed",
    ];
    let mut table = Table::new(heads).right(&[5, 6]);
    for source in sources {
        for follow in &source.follows {
            table.row(follow_row(&source.report.name, follow));
        }
    }
    say!("");
    say_all(&table.render());
}

fn follow_row(source: &str, follow: &ListedFollow) -> Vec<String> {
    let status = &follow.status;
    let place = format!("{source}/{}", status.folder);
    let mut row = vec![
        plain(place.trim_end_matches('/')),
        seconds(status.effective_interval_seconds),
    ];
    if status.current_as_of_unix_s.is_none() {
        row.extend(["unknown", "-", "-", "-", "-"].map(String::from));
        return row;
    }
    row.extend([
        seconds(status.age_seconds),
        describe_requests(status.requests_per_pass),
        describe_requests(status.requests_per_day),
        status.conflicts.to_string(),
        status.failed.to_string(),
    ]);
    row
}

fn seconds(count: u64) -> String {
    TimeSpan(Duration::from_secs(count)).to_string()
}

fn describe_requests(requests: SourceRequests) -> String {
    let listings = counted(requests.listings, "listing");
    if requests.reads == 0 {
        return listings;
    }
    format!("{listings}, {}", counted(requests.reads, "read"))
}

fn tell_troubles(source: &ListedSource) {
    let name = &source.report.name;
    if source.report.unreadable_slices > 0 {
        tell!(
            "globalfs: files of source {} cannot be read: see `globalfs status`",
            plain(name)
        );
    }
    for follow in &source.follows {
        if let Some(alarm) = follow_alarm(name, &follow.status) {
            tell!("globalfs: {}", alarm.what);
        }
    }
}
