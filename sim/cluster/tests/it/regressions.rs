//! Seeds that have shown faults. `./x sim cluster` with the same arguments prints the timeline.

use crate::{failures, play};

fn expect_no_failure(line: &str) {
    assert_eq!(failures(&play(line)[0]), [""; 0], "./x sim cluster {line}");
}

#[test]
fn fsync_fails_for_a_write_that_a_failover_discards() {
    expect_no_failure("--seed 203 --steps 4,5,6,7");
}

#[test]
fn replaced_servers_acknowledge_no_write() {
    expect_no_failure("--seed 65 --steps 6");
}

#[test]
fn restore_leaves_a_running_cluster_its_buckets() {
    expect_no_failure("--seed 0 --steps 2,11,12");
}

#[test]
fn file_that_another_region_moves_in_gets_a_second_copy() {
    expect_no_failure("--seed 73 --steps 0,1,2,3,7");
}

#[test]
fn upload_across_a_new_promise_gets_its_policy() {
    expect_no_failure("--seed 97 --steps 0,1,3,5,6");
}

#[test]
fn two_removals_at_once_leave_a_quorum() {
    expect_no_failure("--seed 53 --steps 2");
}

#[test]
fn two_additions_to_a_policy_both_hold() {
    expect_no_failure("--seed 36 --steps 2");
}

#[test]
fn new_promise_is_not_kept_while_learners_trail() {
    expect_no_failure("--seed 1798841376068923 --steps 0,2,3,4");
}

#[test]
fn doctor_notices_a_bucket_that_was_rolled_back() {
    expect_no_failure("--seed 40 --steps 1,5");
}

#[test]
fn remedies_work_with_two_regions_lost() {
    expect_no_failure("--seed 169 --steps 7,8,12");
}

#[test]
fn return_of_a_region_lists_no_intact_file() {
    expect_no_failure("--seed 32 --steps 3,9");
}
