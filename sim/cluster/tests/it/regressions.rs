//! Seeds that have shown faults. `./x sim cluster` with the same arguments prints the timeline.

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
    expect_safeguard(
        "--seed 1798841376069027 --steps 3,4,5,7,8",
        "Generations",
        "under a promise during the loss",
    );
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
    expect_safeguard("--seed 36 --steps 2", "PolicyCondition", "has not done what it said");
}

#[test]
fn new_promise_is_not_kept_while_learners_trail() {
    expect_safeguard(
        "--seed 1798841376068923 --steps 0,2,3,4",
        "SpreadLogs",
        "before `doctor` said kept",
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
    expect_safeguard("--seed 1798871181022326", "KnownUpdates", "has intact");
}

#[test]
fn failover_waits_for_a_silent_member() {
    expect_safeguard("--seed 731502 --steps 0,1,9,10", "SilentMembers", "under a promise");
}

#[test]
fn file_that_a_dead_mount_has_logged_is_uploaded_to_its_region() {
    expect_safeguard(
        "--seed 1798971199970774 --steps 1,2",
        "LoggedOrigins",
        "its writer's region",
    );
}

#[test]
fn learner_that_is_silent_during_a_failover_follows_again() {
    expect_pass("--seed 1798857086200321");
}

#[test]
fn bucket_that_is_replaced_before_its_first_record_is_adopted() {
    expect_pass("--seed 1798860690230325");
}

#[test]
fn suspension_reaches_the_groups_without_their_founder() {
    expect_pass("--seed 1798860690230328");
}

#[test]
fn policy_that_has_not_left_its_region_is_no_success() {
    expect_pass("--seed 1798860690230373");
}

#[test]
fn remedy_works_beside_a_suspended_region() {
    expect_pass("--seed 1798860690230403");
}

#[test]
fn remedy_adds_the_learners_that_its_policy_needs() {
    expect_pass("--seed 1798864912973273");
}

#[test]
fn node_that_another_drain_makes_a_voter_is_not_removed() {
    expect_pass("--seed 1798864912973322");
}

#[test]
fn failover_with_a_substitute_needs_no_group_of_a_second_lost_region() {
    expect_pass("--seed 1798872745956707");
}

#[test]
fn group_whose_only_learner_never_got_its_log_is_lost_with_its_region() {
    expect_pass("--seed 1798880544410827");
}

#[test]
fn region_returns_after_a_failover_has_discarded_the_removal_of_its_server() {
    expect_pass("--seed 1798884013820789");
}

#[test]
fn tree_with_its_parents_policy_needs_no_line_in_the_listing() {
    expect_pass("--seed 1798888618055628");
}

#[test]
fn voter_that_was_chosen_by_hand_is_replaced_after_group_auto() {
    expect_pass("--seed 1798893836037664");
}

#[test]
fn failover_does_not_wait_for_a_voter_that_has_left_during_a_cut() {
    expect_pass("--seed 1798907583699646");
}

#[test]
fn failover_names_a_node_from_which_global_can_be_recovered() {
    expect_pass("--seed 1798934643719094");
}

#[test]
fn two_regions_without_servers_are_failed_over() {
    expect_pass("--seed 1798937576491241");
}

#[test]
fn global_is_lost_with_its_region_after_a_drain_has_warned_of_its_last_learner() {
    expect_pass("--seed 1798960698790558");
}

#[test]
fn policy_of_a_group_does_not_mend_a_broken_promise_of_its_tree() {
    expect_pass("--seed 1798973449713465");
}

#[test]
fn interrupted_change_of_the_only_voters_address_says_how_to_go_on() {
    expect_pass("--seed 1798982113187414");
}

#[test]
fn failover_that_was_planned_on_an_old_topology_leaves_out_no_group() {
    expect_pass("--seed 1798984842117043");
}

#[test]
fn doctor_restores_the_writes_that_need_a_learner_which_was_down_during_the_failover() {
    expect_pass("--seed 1799025355902872");
}

#[test]
fn running_mounts_learn_the_new_address_of_the_only_node() {
    expect_pass("--seed 1799037451638661");
}

#[test]
fn remedy_for_a_surviving_tree_allows_for_a_link_from_outside() {
    expect_pass("--seed 1799039033676454");
}

#[test]
fn group_that_rests_is_not_taken_for_stalled_beside_a_new_primary() {
    expect_pass("--scenario new-primary-during-rest");
}

#[test]
fn file_that_was_written_while_a_bucket_was_down_survives_one_loss_fewer() {
    expect_pass("--seed 1799051394645142");
}

#[test]
fn removal_of_a_lost_server_warns_of_its_regions_only_replica() {
    expect_pass("--scenario removal-of-sole-replica");
    expect_pass("--seed 1799051394645199");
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
fn failover_gives_up_a_removed_server_that_a_lagging_replica_still_knows() {
    expect_pass("--seed 1799054598302123");
}

#[test]
fn region_returns_although_its_old_primary_has_no_peer_to_depose_it() {
    expect_pass("--seed 1799054943112853");
}

#[test]
fn scrub_of_an_emptied_bucket_ends_in_time_among_many_far_groups() {
    expect_pass("--seed 1799057522549845");
}

#[test]
fn remedy_works_although_an_interrupted_change_has_left_a_suspended_region_on_the_top() {
    expect_pass("--seed 1799060040601073");
}

#[test]
fn one_of_two_rival_failovers_is_refused() {
    expect_safeguard("--scenario rival-failovers", "Claims", "not exactly one winner");
}

#[test]
fn voter_that_a_recovery_has_given_up_acknowledges_no_write() {
    expect_safeguard("--scenario recovery-beside-living-voter", "RecoveryMarks", "both sides");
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
