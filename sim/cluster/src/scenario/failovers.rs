//! Fixed scenarios in which a region is lost, or a promise is made, while the learners in other regions trail.
//!
//! A *stalled* line delivers no log entries to learners. The backup could have those entries too, so the failovers here
//! ignore it.

use std::thread::{self, sleep};
use std::time::Duration;

use bytes::Bytes;
use fs_client::{Durability, OpenOptions};
use sim_machine::{kernel, network};

use super::histories::{SILENCE, halt, two_regions};
use crate::fleet::Fleet;
use crate::host::items;
use crate::mount::Mount;
use crate::report::{Checked, require};
use crate::search::forks;
use crate::search::ledger::Ledger;

const FAILOVER: &str = "region failover us --yes --list ~/failover.json --ignore-backup";
const CONTENT: Bytes = Bytes::from_static(b"content");

fn stall(from: usize, to: usize) {
    network::line(from, to, |line| line.is_bulk_stalled = true);
}

/// A small file is only in the log, so a new promise of `sync` does not hold before the learners have that.
pub fn promise_beside_trailing_learner() -> Checked {
    let mut fleet = two_regions()?;
    let mount = Mount::start(&fleet.add_client(0)?, Durability::Call)?;
    stall(0, 1);
    mount.make_directories("/us/tree")?;
    mount.create("/us/tree/file", CONTENT)?;

    let done = fleet
        .operator()
        .run("data set /us/tree --tree --regions us,eu --sync 1")?;
    require(done.code != 0, "a promise is made while learners trail", done.said())?;
    done.expect(&[6]).map(drop)
}

/// The only learner that has the promised files is down, so the failover must wait for it.
pub fn silent_member_with_promised_files() -> Checked {
    let mut fleet = Fleet::init(3, "deadline = '10s'\n")?;
    let writer = Mount::start(&fleet.add_client(0)?, Durability::Call)?;
    let reader_host = fleet.add_client(1)?;
    fleet.operator().must("data set /us --regions us,eu,ap --sync 1")?;
    writer.catch_up()?;

    stall(0, 1);
    let ledger = Ledger::default();
    ledger.write_until(&writer, "/us", CONTENT.len(), kernel::now() + SILENCE);
    halt(&fleet.servers[2]);
    halt(&fleet.servers[0]);
    let recovery = "group recover global --from eu-1 --yes --ignore-backup";
    fleet.operator().run(recovery)?.expect(&[0, 6])?;
    fleet.operator().run(FAILOVER)?;

    Fleet::boot(&fleet.servers[2]);
    sleep(SILENCE);
    let repetition = fleet.operator().insist_until(FAILOVER, forks::has_continued)?;
    repetition.expect(&[0, 6])?;
    ledger.check_files(&forks::start_reader(&reader_host)?, &[])
}

/// A mount outside the region waits for the learners to get its update, which the failover discards.
pub fn sync_across_failover() -> Checked {
    let mut fleet = Fleet::init(3, "deadline = '2m'\nsession = '3m'\n")?;
    let writer = Mount::start(&fleet.add_client(1)?, Durability::Call)?;
    let reader_host = fleet.add_client(2)?;
    fleet.operator().must("data set /us --regions us,eu,ap --sync 1")?;
    writer.catch_up()?;
    writer.create("/us/file", Bytes::from_static(b"earlier"))?;

    stall(0, 1);
    stall(0, 2);
    let overwritten = thread::scope(|scope| {
        let writing = scope.spawn(|| writer.write("/us/file", OpenOptions::write_only(), CONTENT));
        sleep(Duration::from_secs(1));
        halt(&fleet.servers[0]);
        fleet.operator().run(FAILOVER)?.expect(&[0, 6])?;
        Checked::Ok(writing.join().expect("a writer only waits for its mount"))
    })?;

    let read = forks::start_reader(&reader_host)?.read("/us/file")?;
    require(read != CONTENT, "the scenario has missed the loss", "/us/file")?;
    require(
        overwritten.is_err(),
        "`fsync` succeeds for a write that a failover has discarded",
        "/us/file",
    )
}

/// The cluster has got the file before the loss, and has changed its inode since.
pub fn return_after_later_change() -> Checked {
    let mut fleet = two_regions()?;
    let writer = Mount::start(&fleet.add_client(0)?, Durability::Call)?;
    writer.create("/us/file", CONTENT)?;
    sleep(SILENCE);
    // The return reads only an old replica that is ahead.
    stall(0, 1);
    writer.create("/us/later", CONTENT)?;
    writer.process.kill();
    halt(&fleet.servers[0]);
    let operator = fleet.servers[1].clone();
    operator.run(FAILOVER)?.expect(&[0, 6])?;
    forks::start_reader(&fleet.add_client(1)?)?.link("/us/file", "/us/link")?;

    network::line(0, 1, |line| line.is_bulk_stalled = false);
    Fleet::boot(&fleet.servers[0]);
    sleep(SILENCE);
    for report in forks::return_regions(&fleet, &operator)? {
        let is_listed = items(&report["updates"]).any(|update| update["path"] == "/us/file");
        require(
            !is_listed,
            "`region return` lists a file that the cluster has intact",
            "/us/file",
        )?;
    }
    Ok(())
}

/// The linked file stays in a group whose learner in `eu` trails. The judge must learn of that group, although the
/// registry is out of reach during the link.
pub fn link_without_global() -> Checked {
    let mut fleet = Fleet::init(3, "lag = '10s'\n")?;
    let mount = Mount::start(&fleet.add_client(0)?, Durability::Call)?;
    mount.make_directories("/eu/tree")?;
    let operator = fleet.operator();
    operator.must("group move global --to ap")?;
    operator.must("data set /eu/tree --tree --regions eu,ap")?;
    mount.catch_up()?;
    sleep(SILENCE);
    stall(0, 1);
    mount.create("/us/file", CONTENT)?;

    halt(&fleet.servers[2]);
    mount.link("/us/file", "/eu/tree/file")?;
    Fleet::boot(&fleet.servers[2]);
    sleep(Duration::from_secs(20));

    let report = operator.run("doctor --json")?.json();
    let promise = items(&report["promises"]).find(|promise| promise["subject"] == "/eu/tree");
    require(
        promise.is_some_and(|promise| promise["verdict"] != "kept"),
        "`doctor` overlooks the group of a linked file",
        &report["promises"],
    )
}

/// `doctor` may ask to repeat a command that was interrupted before a failover, and that names the lost region.
pub fn policy_repeated_after_failover() -> Checked {
    let mut fleet = two_regions()?;
    let mount = Mount::start(&fleet.add_client(1)?, Durability::Call)?;
    mount.make_directories("/eu/tree")?;
    mount.make_directories("/eu/other")?;
    let repeated = "data set /eu/tree --only us,eu --sync 1";
    fleet.operator().must(repeated)?;

    halt(&fleet.servers[0]);
    let operator = fleet.operator();
    operator.run(FAILOVER)?.expect(&[0, 6])?;
    operator.run(repeated)?.expect(&[0])?;
    // No new promise may rest on the lost region.
    operator
        .run("data set /eu/other --only us,eu --sync 1")?
        .expect(&[9])
        .map(drop)
}
