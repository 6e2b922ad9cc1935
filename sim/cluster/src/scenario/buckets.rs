//! Fixed scenarios in which a region gets another bucket, and something still depends on the old one.

use std::fs;
use std::thread::{self, sleep};
use std::time::Duration;

use bytes::Bytes;
use fs_client::{Durability, OpenOptions};
use sim_machine::cloud::Bucket;
use sim_machine::kernel;

use super::histories::{SILENCE, halt, side, two_regions};
use crate::fleet::{self, Fleet};
use crate::host::Host;
use crate::mount::{self, Mount};
use crate::report::{Checked, require};
use crate::search::forks;
use crate::search::ledger::Ledger;

/// The files that only the old voter has need the old bucket, so the region must keep that.
pub fn new_bucket_beside_old_replica() -> Checked {
    let mut fleet = two_regions()?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    forks::part(1);
    eu.mount.create("/eu/late", mount::content("late", 300_000))?;
    us.server.must("group recover eu --from us-1 --yes --ignore-backup")?;
    forks::reconnect(1);

    let (_new_bucket, options) = fleet.new_bucket(&us.server, 1)?;
    let done = us.server.run(&format!("region set eu {options}"))?;
    require(
        done.code == 9 && done.stderr.contains("region return eu"),
        "a change of bucket ignores an old replica",
        done.said(),
    )
}

/// The file is uploaded to the old bucket, and committed when the command has ended. It must be in the new one.
/// `further_commands` follow the change.
pub fn upload_across_new_bucket(further_commands: &[&str]) -> Checked {
    let mut fleet = Fleet::set_up(&[1], "deadline = '2m'\nsession = '3m'\n", true)?;
    let server = fleet.servers[0].clone();
    let mount = Mount::start(&fleet.add_client(0)?, Durability::Call)?;
    let content = mount::content("late", 300_000);
    mount.make_directories("/work")?;
    mount.create("/work/late", Bytes::new())?;
    let (_new_bucket, options) = fleet.new_bucket(&server, 0)?;

    // The mount has its own region for the network, so that it can be parted from the server but not from the bucket.
    mount.host.machine.state(|machine| machine.region = 1);
    let file = mount.call(|client| client.open("/work/late", OpenOptions::write_only()))?;
    let late_content = content.clone();
    forks::part(1);
    thread::scope(|scope| {
        let writing = scope.spawn(|| {
            mount.call(|_| async move {
                file.write_at(0, &late_content).await?;
                file.sync().await?;
                file.close().await
            })
        });
        server.must(&format!("region set us {options}"))?;
        for line in further_commands {
            server.must(line)?;
        }
        forks::reconnect(1);
        Checked::Ok(writing.join().expect("a writer only waits for its mount")?)
    })?;

    fleet.buckets[0].delete_blobs();
    let read = forks::start_reader(&fleet.add_client(0)?)?.read("/work/late");
    let is_right = read.as_ref().is_ok_and(|read| *read == content);
    require(
        is_right,
        "a synced file is only in a replaced bucket",
        format!("{:?}", read.err()),
    )
}

/// The old bucket cannot hear of the change, and so looks as after the loss of all servers.
pub fn restore_after_forced_bucket() -> Checked {
    let mut fleet = Fleet::set_up(&[1], "", true)?;
    let server = fleet.servers[0].clone();
    server.must("backup verify")?;
    let spare = Host::new("spare", 0)?;
    fs::copy(server.path("globalfs/recovery"), spare.path("recovery"))?;

    let (_new_bucket, options) = fleet.new_bucket(&server, 0)?;
    fleet.buckets[0].count_outage(true);
    server.run(&format!("region set us {options} --force"))?.expect(&[6])?;
    sleep(Duration::from_secs(10));
    halt(&server);
    fleet.buckets[0].count_outage(false);

    let restore = spare.start(&format!("setup --restore ~/recovery {}", fleet::site(&spare)), "");
    require(
        !restore.becomes_ready()?,
        "a restore takes an earlier state without a question",
        &spare.name,
    )?;
    let refusal = restore.finish()?.expect(&[9])?;
    require(
        refusal.stderr.contains("the backup ends at"),
        "a restore is refused for another reason",
        refusal.said(),
    )
}

/// The survivor knows only the old bucket, while the later files are in the backup in the new one.
pub fn recovery_after_new_bucket() -> Checked {
    let mut fleet = Fleet::set_up(&[2], "", true)?;
    let first = fleet.servers[0].clone();
    let second = fleet.servers[1].clone();
    let mount = Mount::start(&fleet.add_client(0)?, Durability::Call)?;
    sleep(3 * SILENCE);
    halt(&second);

    // The region keeps its keys, so the survivor can open the new bucket.
    let _new_bucket = Bucket::create("next", 0);
    first
        .run("region set us --bucket s3://next --keys ~/keys")?
        .expect(&[6])?;
    let ledger = Ledger::default();
    ledger.write_until(&mount, "", 200, kernel::now() + SILENCE);
    sleep(3 * SILENCE);
    halt(&first);

    Fleet::boot(&second);
    sleep(SILENCE);
    for group in ["global", "us"] {
        let line = format!("group recover {group} --from us-2 --yes");
        second.insist_until(&line, forks::has_continued)?.expect(&[0, 6])?;
    }
    ledger.check_files(&forks::start_reader(&second)?, &[])
}
