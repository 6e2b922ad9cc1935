//! Fixed scenarios about what only a given-up server has, and that must last until `region return` has dealt with it.

use std::thread::sleep;

use bytes::Bytes;
use sim_machine::kernel;

use super::histories::{PATIENCE, SILENCE, halt, side, two_regions, two_regions_with};
use crate::fleet::Fleet;
use crate::host::eventually;
use crate::report::{Checked, require};
use crate::search::forks::{self, Side};
use crate::search::ledger::{Grants, Ledger};

/// No living group knows the blobs of the old voter's last files. The sweep must keep them all the same.
pub fn late_return_after_recovery() -> Checked {
    let mut fleet = two_regions_with("session = '15s'\ncollect = '4s'\nstray = '1m'\n")?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    forks::part(1);

    let ledger = Ledger::default();
    ledger.write_until(&eu.mount, "/eu", 300_000, kernel::now() + SILENCE);
    eu.mount.process.kill();
    us.server.must("group recover eu --from us-1 --yes --ignore-backup")?;
    forks::reconnect(1);
    sleep(2 * PATIENCE);

    let report = us.server.run("region return eu --save ~/saved --json")?.json();
    ledger.check_files(&forks::start_reader(&us.mount.host)?, &[report])
}

/// The return cannot read a group that the cluster does not know, so it must not go on as if all were saved.
pub fn return_with_unknown_group() -> Checked {
    let mut fleet = two_regions()?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    fleet.buckets[1].count_outage(true);
    forks::part(1);
    us.server.run("group create late --on us-1")?;
    halt(&us.server);
    fleet.buckets[1].count_outage(false);

    let line = format!("{} --ignore-backup", Side::failover_of(&us));
    eu.server.run(&line)?.expect(&[0, 6])?;
    Fleet::boot(&us.server);
    forks::reconnect(1);
    let done = eu.server.insist("region return us --save ~/saved --yes")?;
    require(
        done.code == 9 && done.said().contains("has group late"),
        "a return drops a group that only the region has",
        done.said(),
    )
}

/// The revocations must come back, the snapshots must be listed, and the old mount must read the file again.
pub fn changes_on_lost_side() -> Checked {
    let mut fleet = two_regions()?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    let content = Bytes::from_static(b"content");
    us.mount.create("/us/file", content.clone())?;
    let grants = Grants::make(&us.server)?;
    sleep(SILENCE);
    forks::part(1);

    let ledger = Ledger::default();
    ledger.administer(&us.server, &grants)?;
    us.mount.remove_all("/us/file")?;
    let line = format!("{} --ignore-backup", Side::failover_of(&us));
    eu.server.run(&line)?.expect(&[0, 6])?;
    grants.add_tenant(&eu.server)?;

    forks::reconnect(1);
    let returns = forks::return_regions(&fleet, &eu.server)?;
    ledger.check_administration(&eu.server, &returns)?;
    eventually(PATIENCE, || {
        let read = us.mount.read("/us/file");
        require(
            read.as_ref().is_ok_and(|read| *read == content),
            "a mount cannot read a file whose removal was dropped",
            format!("{read:?}"),
        )
    })
}

/// A node deletes its replica of a deleted group at its next start, so the deletion must wait for it.
pub fn deletion_beside_old_replica() -> Checked {
    let fleet = Fleet::init(3, "")?;
    let operator = fleet.operator();
    operator.must("group create project --on ap-1")?;
    sleep(SILENCE);

    halt(&fleet.servers[2]);
    operator
        .run("group recover project --from us-1 --yes")?
        .expect(&[0, 6])?;
    let done = operator.run("group delete project")?;
    require(
        done.code == 9 && done.stderr.contains("ap-1 does not answer"),
        "a group is deleted although a silent node may have its last files",
        done.said(),
    )
}
