//! Fixed scenarios for races that the search, which plays random faults from a seed, meets too rarely.
//!
//! A seed that has hit a short window of time misses it after the next change of any timing. A scenario waits for the
//! event that opens the window, so it keeps testing the race.
//!
//! A backup's *writer* uploads a group's log as *segments* into the bucket's folder `meta`. While the cluster is idle
//! it *rests*, and uploads only rarely. A failover's *substitute* is the region that keeps copies in place of the lost
//! one.

mod buckets;
mod failovers;
mod histories;
mod policies;
mod returns;

use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use fs_client::Durability;
use serde::{Deserialize, Serialize};
use sim_machine::cloud::Bucket;
use sim_machine::{kernel, network};

use crate::fleet::Fleet;
use crate::mount::Mount;
use crate::report::{Checked, note, require};

/// The longest wait for a backup segment, which is more than a writer's longest rest.
const SEGMENT_TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, ValueEnum, Serialize, Deserialize)]
pub enum Scenario {
    /// All servers die just after a new primary has written to the backup of an idle cluster
    NewPrimaryDuringRest,
    /// A server with its region's only replica of `global` is removed as lost
    RemovalOfSoleReplica,
    /// A failover is repeated, because its substitute was down the first time
    LateSubstitute,
    /// The backup is verified while `global` is silent and another group takes writes
    VerifyWithoutGlobal,
    /// Two regions fail each other over at once
    RivalFailovers,
    /// A group is recovered while its voter is only parted
    RecoveryBesideLivingVoter,
    /// A machine and a token are revoked in a region that is then failed over
    RevocationBeforeFailover,
    /// A region is failed over while its mount runs, and returns on a new server
    RegionOnNewServer,
    /// A file is synced under `--sync 1` while one of two buckets is down
    SyncWithFailingBucket,
    /// A recovery is killed right after its force, while the old voter is only parted
    KilledRecovery,
    /// The voter that a recovery has given up comes back with files that only it has
    ReturnAfterRecovery,
    /// A learner that is ahead of the survivor is down during a failover
    SilentLearnerAhead,
    /// Only the backup in the surviving bucket has a region's last files
    BackupAhead,
    /// A mount that is cut off from the nodes uploads a file while its region gets another bucket
    UploadAcrossNewBucket,
    /// A tree gets `--sync` while the other region's learner trails
    PromiseBesideTrailingLearner,
    /// The only learner with a region's promised files is down during its failover
    SilentMemberWithPromisedFiles,
    /// A mount waits for the copies of a write that a failover discards
    SyncAcrossFailover,
    /// A region returns after the cluster has linked a file that both have
    ReturnAfterLaterChange,
    /// One side of a cut recovers a group, while the other fails that side over
    FailoverAgainstRecovery,
    /// A region is to get another bucket while one of its nodes keeps an old replica
    NewBucketBesideOldReplica,
    /// A file of another group is linked into a promised tree while `global` is down
    LinkWithoutGlobal,
    /// A group is recovered twice, and the first winner is only parted
    SecondRecovery,
    /// An upload to a replaced bucket is committed in a group that was created after the change
    UploadIntoNewGroup,
    /// A recovery file leads only to the bucket that a forced change has left
    RestoreAfterForcedBucket,
    /// The voter that a recovery has given up comes back after the sweep's grace period
    LateReturnAfterRecovery,
    /// A region returns with a group that only it has created
    ReturnWithUnknownGroup,
    /// The side that is then failed over revokes rights, takes snapshots and removes a file
    ChangesOnLostSide,
    /// A group is recovered from a server that was down during a change of bucket
    RecoveryAfterNewBucket,
    /// A group is to be deleted while the voter that its recovery has given up is down
    DeletionBesideOldReplica,
    /// Two operators add a region each to the volume's policy at once
    TwoAdditionsAtOnce,
    /// A mount dies while its last files are only in the log
    LoggedFilesOfDeadMount,
    /// `data set --only` is killed at each of its steps
    KilledOnly,
    /// A `data set` that names a region is repeated after that region's failover
    PolicyRepeatedAfterFailover,
}

pub fn play(scenario: Scenario) -> Checked {
    match scenario {
        Scenario::NewPrimaryDuringRest => new_primary_during_rest(),
        Scenario::RemovalOfSoleReplica => removal_of_sole_replica(),
        Scenario::LateSubstitute => late_substitute(),
        Scenario::VerifyWithoutGlobal => verify_without_global(),
        Scenario::RivalFailovers => histories::rival_failovers(),
        Scenario::RecoveryBesideLivingVoter => histories::recovery_beside_living_voter(),
        Scenario::RevocationBeforeFailover => histories::revocation_before_failover(),
        Scenario::RegionOnNewServer => histories::region_on_new_server(),
        Scenario::SyncWithFailingBucket => histories::sync_with_failing_bucket(),
        Scenario::KilledRecovery => histories::killed_recovery(),
        Scenario::ReturnAfterRecovery => histories::return_after_recovery(),
        Scenario::SilentLearnerAhead => histories::silent_learner_ahead(),
        Scenario::BackupAhead => histories::backup_ahead(),
        Scenario::UploadAcrossNewBucket => buckets::upload_across_new_bucket(&[]),
        Scenario::PromiseBesideTrailingLearner => failovers::promise_beside_trailing_learner(),
        Scenario::SilentMemberWithPromisedFiles => failovers::silent_member_with_promised_files(),
        Scenario::SyncAcrossFailover => failovers::sync_across_failover(),
        Scenario::ReturnAfterLaterChange => failovers::return_after_later_change(),
        Scenario::FailoverAgainstRecovery => histories::failover_against_recovery(),
        Scenario::NewBucketBesideOldReplica => buckets::new_bucket_beside_old_replica(),
        Scenario::LinkWithoutGlobal => failovers::link_without_global(),
        Scenario::SecondRecovery => histories::second_recovery(),
        Scenario::UploadIntoNewGroup => {
            buckets::upload_across_new_bucket(&["group create late --on us-1", "place set /work --group late"])
        }
        Scenario::RestoreAfterForcedBucket => buckets::restore_after_forced_bucket(),
        Scenario::LateReturnAfterRecovery => returns::late_return_after_recovery(),
        Scenario::ReturnWithUnknownGroup => returns::return_with_unknown_group(),
        Scenario::ChangesOnLostSide => returns::changes_on_lost_side(),
        Scenario::RecoveryAfterNewBucket => buckets::recovery_after_new_bucket(),
        Scenario::DeletionBesideOldReplica => returns::deletion_beside_old_replica(),
        Scenario::TwoAdditionsAtOnce => policies::two_additions_at_once(),
        Scenario::LoggedFilesOfDeadMount => policies::logged_files_of_dead_mount(),
        Scenario::PolicyRepeatedAfterFailover => failovers::policy_repeated_after_failover(),
        Scenario::KilledOnly => policies::killed_only(),
    }
}

/// The groups whose writers still rest have lost nothing, so the backup must not count as stalled.
fn new_primary_during_rest() -> Checked {
    // Two regions with one server each. The text has the timeouts for `cluster.toml`.
    let fleet = Fleet::init(2, "election = '1s'\nlag = '1m'\n")?;
    let us_bucket = &fleet.buckets[0];
    let eu_bucket = &fleet.buckets[1];
    let eu_server = &fleet.servers[1];

    // Stop well into a rest, when the last segments are much older than a restore may lose.
    sleep(Duration::from_mins(1));
    await_segment(us_bucket)?;
    sleep(Duration::from_secs(15));
    let resting = us_bucket.count_objects("meta");
    sleep(Duration::from_secs(15));

    note(&eu_server.name, "restarts");
    eu_server.machine.halt();
    Fleet::boot(eu_server);
    await_segment(eu_bucket)?;

    note("", "all servers die");
    fleet.servers.iter().for_each(|host| host.machine.halt());
    require(
        us_bucket.count_objects("meta") == resting,
        "the scenario has missed the rest",
        "us",
    )?;
    fleet.operator().must("backup verify").map(drop)
}

/// The removal does not wait for a successor, so it must warn, but only if no neighbour has the group's log.
fn removal_of_sole_replica() -> Checked {
    const WARNING: &str = "has the only replica of group global";
    // Two regions with three servers each, default timeouts, and copies between the regions.
    let fleet = Fleet::set_up(&[3, 3], "", true)?;

    let of_voter = fleet.operator().must("node remove us-3 --lost")?;
    require(
        !of_voter.said().contains(WARNING),
        "a warning of a replica that has neighbours",
        of_voter.said(),
    )?;

    note("eu-2", "becomes a learner, but gets no log entry");
    // The line from `us` to `eu`.
    network::line(0, 1, |line| line.is_bulk_stalled = true);
    fleet.operator().start("group add-learner global eu-2", "");
    sleep(Duration::from_secs(3));

    let of_learner = fleet.operator().must("node remove eu-1 --lost")?;
    require(
        of_learner.said().contains(WARNING),
        "no warning of a region's only replica",
        of_learner.said(),
    )
}

/// A repetition may report that the tree takes writes only if it has given the substitute the learners that it lacked.
fn late_substitute() -> Checked {
    const FAILOVER: &str = "region failover ap --yes --list ~/failover.json --substitute sa";
    // Four regions with one server each and default timeouts. The further regions join with `--no-copies`.
    let mut fleet = Fleet::set_up(&[1, 1, 1, 1], "", false)?;
    let mount = Mount::start(&fleet.add_client(0)?, Durability::Call)?;
    let operator = fleet.operator();
    let ap_server = &fleet.servers[2];
    let sa_server = &fleet.servers[3];

    // The operator's choice of voters pins the group, so the planner leaves it alone.
    mount.make_directories("/ap/tree")?;
    operator.must("data set /ap/tree --tree --regions ap,us,eu --sync 2")?;
    operator.must("group promote ap us-1")?;
    operator.must("group promote ap eu-1")?;

    note("", "ap dies, and sa is down");
    ap_server.machine.halt();
    sa_server.machine.halt();
    sleep(Duration::from_secs(5));
    // Exit code 6 means that only a part of the work was done.
    operator.run(FAILOVER)?.expect(&[0, 6])?;

    note(
        "",
        "sa answers for the plan, and is down again before it gets its learners",
    );
    Fleet::boot(sa_server);
    sleep(Duration::from_secs(10));
    let running = operator.start(&format!("{FAILOVER} --json"), "");
    sleep(Duration::from_secs(15));
    sa_server.machine.halt();
    let done = running.finish()?.expect(&[0, 6])?;
    require(
        done.stderr.contains("/ap/tree takes writes"),
        "the scenario has missed the plan",
        done.said(),
    )?;
    let is_admitted = done.json()["promises"][0]["takes_writes"] == false;
    require(
        is_admitted,
        "a failover promises writes without its substitute",
        done.said(),
    )?;

    Fleet::boot(sa_server);
    sleep(Duration::from_secs(10));
    operator.run(FAILOVER)?.expect(&[0, 6])?;

    let created = mount.create("/ap/tree/file", Bytes::from_static(b"content"));
    require(
        created.is_ok(),
        "a tree takes no writes after a failover",
        format!("{created:?}"),
    )
}

/// Only `global` could say that the backup is off. A restore would lose what the other groups commit meanwhile.
fn verify_without_global() -> Checked {
    let fleet = Fleet::init(2, "")?;
    fleet.operator().must("group remove-learner global eu-1")?;

    note("", "the backup is switched off, but its objects stay");
    let saved = Vec::from_iter(fleet.buckets.iter().map(Bucket::contents));
    fleet.operator().must("backup off --yes")?;
    fleet
        .buckets
        .iter()
        .zip(&saved)
        .for_each(|(bucket, contents)| bucket.reset_to(contents));

    note("us-1", "dies with the only replica of global");
    fleet.servers[0].machine.halt();
    sleep(Duration::from_secs(30));
    // Exit code 5 means that the command has worked and found problems.
    fleet.operator().run("backup verify")?.expect(&[5]).map(drop)
}

/// Waits until the backup in `bucket` gets another object.
fn await_segment(bucket: &Bucket) -> Checked {
    let before = bucket.count_objects("meta");
    let deadline = kernel::now() + SEGMENT_TIMEOUT;
    while bucket.count_objects("meta") == before {
        require(kernel::now() < deadline, "the backup does not advance", before)?;
        sleep(POLL_INTERVAL);
    }
    Ok(())
}
