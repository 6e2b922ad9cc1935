//! Seeds and scenarios that have shown faults. `./x sim cluster` with the same arguments prints the timeline.
//!
//! Any change of timing can take a seed off its fault. So a seed stays here only while it fails without its safeguard.

use crate::{failures, play};

/// Leaves a seed's imports and shared caches out unless the line names its steps. They would change the run that has shown the fault.
fn without_later_features(line: &str) -> String {
    if !line.starts_with("--seed") || line.contains("--steps") {
        return line.to_owned();
    }
    let steps = Vec::from_iter((0..30).map(|step| step.to_string()));
    format!("{line} --steps {}", steps.join(","))
}

fn expect_pass(line: &str) {
    let line = without_later_features(line);
    assert_eq!(failures(&play(&line)[0]), [""; 0], "./x sim cluster {line}");
}

/// The seed passes, and has a failure with these words without the safeguard.
fn expect_safeguard(line: &str, safeguard: &str, words: &str) {
    expect_pass(line);

    let line = format!("{} --without {safeguard}", without_later_features(line));
    let played = play(&line);
    let found = failures(&played[0]);
    assert!(
        found.iter().any(|kind| kind.contains(words)),
        "`./x sim cluster {line}` shows {found:?}: search for another seed, and shrink it"
    );
}

#[test]
fn fsync_fails_for_a_write_that_a_failover_discards() {
    expect_safeguard("--scenario sync-across-failover", "Generations", "has discarded");
}

#[test]
fn replaced_servers_acknowledge_no_write() {
    expect_safeguard("--seed 65 --steps 6", "Successors", "after a restore, a file is gone");
}

#[test]
fn restore_leaves_a_running_cluster_its_buckets() {
    expect_safeguard("--seed 0 --steps 2,11,12", "Predecessors", "takes the buckets");
}

#[test]
fn promise_is_not_kept_while_a_linked_file_lacks_its_policy() {
    expect_safeguard("--seed 1798871181022289", "Uncovered", "linked by an older release");
}

#[test]
fn upload_across_a_new_promise_gets_its_policy() {
    expect_safeguard(
        "--seed 97 --steps 0,1,3,5,6",
        "LatePolicies",
        "uploaded while its promise was made",
    );
}

#[test]
fn two_removals_at_once_leave_a_quorum() {
    expect_safeguard("--seed 53 --steps 2", "RemovalQuorums", "without a primary");
}

#[test]
fn two_additions_to_a_policy_both_hold() {
    expect_safeguard(
        "--scenario two-additions-at-once",
        "PolicyCondition",
        "has not done what it said",
    );
}

#[test]
fn nodes_finish_an_interrupted_only() {
    expect_pass("--scenario killed-only");
}

#[test]
fn policy_can_be_repeated_after_a_failover_of_one_of_its_regions() {
    expect_pass("--scenario policy-repeated-after-failover");
}

#[test]
fn new_promise_is_not_kept_while_learners_trail() {
    expect_safeguard(
        "--scenario promise-beside-trailing-learner",
        "SpreadLogs",
        "while learners trail",
    );
}

#[test]
fn doctor_notices_a_bucket_that_was_rolled_back() {
    expect_safeguard("--seed 40 --steps 1,5", "WideSamples", "rollback");
}

#[test]
fn remedies_work_with_two_regions_lost() {
    expect_safeguard("--seed 169 --steps 7,8,12", "WholeRemedies", "a remedy fails");
}

#[test]
fn return_of_a_region_lists_no_intact_file() {
    expect_safeguard("--scenario return-after-later-change", "KnownUpdates", "has intact");
}

#[test]
fn failover_waits_for_a_silent_member() {
    expect_safeguard(
        "--scenario silent-member-with-promised-files",
        "SilentMembers",
        "neither kept nor saved",
    );
}

#[test]
fn file_that_a_dead_mount_has_logged_is_uploaded_to_its_region() {
    expect_safeguard(
        "--scenario logged-files-of-dead-mount",
        "LoggedOrigins",
        "its writer's region",
    );
}

#[test]
fn group_that_rests_is_not_taken_for_stalled_beside_a_new_primary() {
    expect_pass("--scenario new-primary-during-rest");
}

#[test]
fn removal_of_a_lost_server_warns_of_its_regions_only_replica() {
    expect_pass("--scenario removal-of-sole-replica");
}

#[test]
fn repeated_failover_gives_its_substitute_the_missing_learners() {
    expect_pass("--scenario late-substitute");
}

#[test]
fn backup_does_not_pass_while_groups_run_without_global() {
    expect_pass("--scenario verify-without-global");
}

#[test]
fn one_of_two_rival_failovers_is_refused() {
    expect_safeguard("--scenario rival-failovers", "Claims", "not exactly one winner");
}

#[test]
fn voter_that_a_recovery_has_given_up_acknowledges_no_write() {
    expect_safeguard("--scenario recovery-beside-living-voter", "ForceMarks", "both sides");
}

#[test]
fn revocation_names_a_silent_region_and_comes_back_with_its_own() {
    expect_safeguard(
        "--scenario revocation-before-failover",
        "Revocations",
        "hides that a region lacks it",
    );
}

#[test]
fn mount_and_group_wait_for_a_region_that_returns_on_a_new_server() {
    expect_pass("--scenario region-on-new-server");
}

#[test]
fn fsync_fails_while_too_few_buckets_work() {
    expect_safeguard(
        "--scenario sync-with-failing-bucket",
        "DivertedCopies",
        "too few copies",
    );
}

#[test]
fn new_primary_marks_the_force_of_a_killed_recovery() {
    expect_safeguard("--scenario killed-recovery", "ForceMarks", "both sides");
}

#[test]
fn voter_that_a_recovery_has_given_up_keeps_its_files_for_the_return() {
    expect_safeguard(
        "--scenario return-after-recovery",
        "OldReplicas",
        "neither kept nor saved",
    );
}

#[test]
fn learner_that_was_ahead_of_the_survivor_keeps_its_files_for_the_return() {
    expect_safeguard(
        "--scenario silent-learner-ahead",
        "OldReplicas",
        "neither kept nor saved",
    );
}

#[test]
fn failover_keeps_what_only_the_backup_has() {
    expect_safeguard("--scenario backup-ahead", "BackupAsReplica", "neither kept nor saved");
}

#[test]
fn upload_to_a_replaced_bucket_is_repeated() {
    expect_safeguard(
        "--scenario upload-across-new-bucket",
        "BucketGenerations",
        "only in a replaced bucket",
    );
}

#[test]
fn failover_is_refused_beside_a_recovery_on_the_other_side() {
    expect_safeguard(
        "--scenario failover-against-recovery",
        "Claims",
        "not exactly one winner",
    );
}

#[test]
fn region_keeps_its_bucket_for_the_files_of_an_old_replica() {
    expect_pass("--scenario new-bucket-beside-old-replica");
}

#[test]
fn judge_learns_of_a_group_that_enters_a_tree_while_global_is_down() {
    expect_safeguard("--scenario link-without-global", "Unregistered", "overlooks the group");
}

#[test]
fn second_recovery_stops_the_winner_of_the_first() {
    expect_safeguard("--scenario second-recovery", "ForceNumbers", "both sides");
}

#[test]
fn new_group_refuses_an_upload_to_a_replaced_bucket() {
    expect_safeguard(
        "--scenario upload-into-new-group",
        "BucketGenerations",
        "only in a replaced bucket",
    );
}

#[test]
fn restore_asks_before_it_takes_an_old_backup() {
    expect_safeguard(
        "--scenario restore-after-forced-bucket",
        "OldBackups",
        "without a question",
    );
}

#[test]
fn sweep_keeps_the_blobs_of_an_old_replica() {
    expect_safeguard(
        "--scenario late-return-after-recovery",
        "OldReplicaBlobs",
        "neither kept nor saved",
    );
}

#[test]
fn return_names_a_group_that_only_the_region_has() {
    expect_pass("--scenario return-with-unknown-group");
}

#[test]
fn changes_of_the_lost_side_are_merged_or_listed() {
    expect_safeguard("--scenario changes-on-lost-side", "TenantRevocations", "its token back");
}

#[test]
fn recovery_finds_the_backup_in_a_bucket_that_the_survivor_has_not_heard_of() {
    expect_safeguard(
        "--scenario recovery-after-new-bucket",
        "BucketRecords",
        "neither kept nor saved",
    );
}

#[test]
fn forced_group_is_not_deleted_while_a_node_is_silent() {
    expect_pass("--scenario deletion-beside-old-replica");
}
