//! Faults that the search finds, and that are not mended yet. Each test expects its failure; with the cure it must
//! expect none. `./x sim cluster` with the same arguments prints the timeline.

use crate::{failures, play};

fn expect_failure(line: &str, kind: &str) {
    let played = play(line);
    let found = failures(&played[0]);
    assert!(found.contains(&kind), "`./x sim cluster {line}` no longer shows that {kind}, but {found:?}");
}

#[test]
fn return_of_a_region_lists_intact_files() {
    expect_failure("--seed 32 --steps 3,9", "`region return` lists a file that the cluster has intact");
}
