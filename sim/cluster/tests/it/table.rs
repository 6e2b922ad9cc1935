//! The table of promises.

use crate::{failures, play};

#[test]
fn every_cell_keeps_its_promise_or_reports_its_end() {
    let played = play(test_tier::pick("--table --sample", "--table"));
    let failed = played.iter().filter(|cluster| !failures(cluster).is_empty());
    let lines =
        Vec::from_iter(failed.map(|cluster| format!("{} # {}", cluster["replay"], cluster["report"]["failures"])));
    assert!(lines.is_empty(), "{}", lines.join("\n"));

    let total = |what: &str| {
        played
            .iter()
            .filter_map(|cluster| cluster["report"]["counts"][what].as_u64())
            .sum::<u64>()
    };
    assert!(total("interrupted cells") > 0);
    assert!(total("files read after a loss") > total("whole cells"));
    for cluster in &played {
        let name = cluster["replay"].as_str().unwrap().split('\'').nth(1).unwrap();
        let (action, _) = name.rsplit_once(", on the ").unwrap();
        assert!(
            total(&format!("accepted: {action}")) > 0,
            "`{action}` is always refused"
        );
    }
}
