//! Fixed scenarios in which a failover or a recovery begins a new history, and the old one must neither go on nor be
//! forgotten.

use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use fs_client::{Durability, Errno, Error};
use sim_machine::{kernel, network};

use crate::fleet::Fleet;
use crate::host::{Host, eventually, items};
use crate::mount::{self, Mount};
use crate::report::{Checked, Failure, note, require};
use crate::search::forks::{self, Side};
use crate::search::ledger::Ledger;

/// The time in which a mount hears of a change of the topology, and the servers finish a chore.
pub(super) const PATIENCE: Duration = Duration::from_mins(2);
/// The time after which the others know that a server is down.
pub(super) const SILENCE: Duration = Duration::from_secs(5);

/// Two regions with one server each, and a directory in each.
pub(super) fn two_regions() -> Checked<Fleet> {
    two_regions_with("")
}

/// The same, with further lines of `[timeouts]`.
pub(super) fn two_regions_with(timeouts: &str) -> Checked<Fleet> {
    let mut fleet = Fleet::set_up(&[1, 1], &format!("deadline = '10s'\n{timeouts}"), true)?;
    for (region, directory) in ["/us", "/eu"].into_iter().enumerate() {
        let mount = Mount::start(&fleet.add_client(region)?, Durability::Call)?;
        mount.make_directories(directory)?;
        mount.process.kill();
    }
    sleep(SILENCE);
    Ok(fleet)
}

pub(super) fn side(fleet: &mut Fleet, region: usize) -> Checked<Side> {
    Side::start(fleet, region)?.ok_or_else(|| Failure::new("a region has no server", region))
}

pub(super) fn halt(server: &Host) {
    note(&server.name, "dies");
    server.machine.halt();
    sleep(SILENCE);
}

fn fail_over(operator: &Host, region: &str) -> Checked {
    let line = format!("region failover {region} --yes --list ~/failover.json");
    operator.run(&line)?.expect(&[0, 6]).map(drop)
}

/// Exactly one of two failovers succeeds, and the other side stops, also after a reboot.
pub fn rival_failovers() -> Checked {
    let mut fleet = two_regions()?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    let directories = ["/us".into(), "/eu".into()];
    forks::part(1);

    let by_us = us.server.start(&Side::failover_of(&eu), "");
    let by_eu = eu.server.start(&Side::failover_of(&us), "");
    let results = [by_us.finish()?, by_eu.finish()?];
    let mut codes = [results[0].code, results[1].code];
    codes.sort_unstable();
    let refusal = 9;
    require(
        forks::has_continued(&results[0]) != forks::has_continued(&results[1]) && codes[1] == refusal,
        "two failovers have not exactly one winner",
        format!("{codes:?}"),
    )?;
    forks::expect_one_history(&us, &eu, &directories)?;

    for server in &fleet.servers {
        server.machine.halt();
        Fleet::boot(server);
    }
    forks::expect_one_history(&us, &eu, &directories)
}

/// The failover would force only the other side's group, but relies on replicas that the recovery has given up.
pub fn failover_against_recovery() -> Checked {
    let mut fleet = two_regions()?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    forks::part(1);

    let recovery = eu.server.start("group recover us --from eu-1 --yes", "");
    let deadline = kernel::now() + PATIENCE;
    while fleet.buckets[1].count_objects("globalfs-epochs") == 0 && kernel::now() < deadline {
        sleep(Duration::from_millis(10));
    }
    let failover = us.server.run(&Side::failover_of(&eu))?;
    require(
        forks::has_continued(&recovery.finish()?) != forks::has_continued(&failover),
        "a failover and a recovery have not exactly one winner",
        failover.said(),
    )
}

/// The voter that a recovery gives up is only parted. It stops, also after a reboot without any bucket.
pub fn recovery_beside_living_voter() -> Checked {
    let mut fleet = two_regions()?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    let directories = ["/eu".into()];
    forks::part(1);

    us.server.must("group recover eu --from us-1 --yes")?;
    forks::expect_one_history(&us, &eu, &directories)?;

    eu.server.machine.halt();
    eu.server.machine.state(|machine| machine.is_denied = true);
    Fleet::boot(&eu.server);
    forks::expect_one_history(&us, &eu, &directories)
}

/// The command dies before it can mark its force in a bucket, so the new primary must do that.
pub fn killed_recovery() -> Checked {
    let mut fleet = two_regions()?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    forks::part(1);

    let command = us.server.start("group recover eu --from us-1 --yes", "");
    let deadline = kernel::now() + PATIENCE;
    while fleet.buckets[1].count_objects("globalfs-epochs") == 0 && kernel::now() < deadline {
        sleep(Duration::from_millis(1));
    }
    // The claim is written. From now on nothing reaches a bucket, until the force is done and the command is dead.
    fleet.buckets.iter().for_each(|bucket| bucket.count_outage(true));
    eventually(PATIENCE, || {
        Ok(us.mount.create("/eu/first", Bytes::from_static(b"first"))?)
    })?;
    command.process.kill();
    fleet.buckets.iter().for_each(|bucket| bucket.count_outage(false));

    sleep(Duration::from_secs(15));
    forks::expect_one_history(&us, &eu, &["/eu".into()])
}

/// The planner must not reuse the old voter before the return has saved its files.
pub fn return_after_recovery() -> Checked {
    let mut fleet = two_regions()?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    forks::part(1);

    let ledger = Ledger::default();
    ledger.write_until(&eu.mount, "/eu", 6000, kernel::now() + SILENCE);
    us.server.must("group recover eu --from us-1 --yes --ignore-backup")?;
    forks::reconnect(1);
    sleep(PATIENCE);

    let returns = forks::return_regions(&fleet, &us.server)?;
    ledger.check_files(&forks::start_reader(&us.mount.host)?, &returns)?;
    eventually(PATIENCE, || us.server.must("doctor").map(drop))
}

/// The second survivor has not seen the first recovery in a bucket. Its own must still stop the first winner.
pub fn second_recovery() -> Checked {
    let mut fleet = Fleet::init(3, "deadline = '10s'\n")?;
    let eu = side(&mut fleet, 1)?;
    let ap = side(&mut fleet, 2)?;
    let directories = ["/us".into()];
    for side in [&eu, &ap] {
        side.mount.create(&format!("/us/{}", side.server.name), Bytes::new())?;
    }
    sleep(SILENCE);
    ap.server.machine.state(|machine| machine.is_denied = true);
    halt(&fleet.servers[0]);
    forks::part(2);

    let operator = fleet.operator();
    for (region, options) in [(1, "--from eu-1"), (2, "--from ap-1 --give-up eu-1")] {
        operator.machine.state(|machine| machine.region = region);
        let line = format!("group recover us {options} --yes --ignore-backup");
        operator.run(&line)?.expect(&[0, 6])?;
    }
    ap.server.machine.state(|machine| machine.is_denied = false);
    forks::expect_one_history(&eu, &ap, &directories)
}

/// The learner stays a member, and must take no state transfer before the return has saved its files.
pub fn silent_learner_ahead() -> Checked {
    let mut fleet = Fleet::init(3, "deadline = '10s'\n")?;
    let writer = Mount::start(&fleet.add_client(0)?, Durability::Call)?;
    let reader_host = fleet.add_client(1)?;
    writer.make_directories("/us")?;
    sleep(SILENCE);

    network::line(0, 1, |line| line.is_bulk_stalled = true);
    let ledger = Ledger::default();
    ledger.write_until(&writer, "/us", 200, kernel::now() + SILENCE);
    // The learner hears that the last file is committed.
    sleep(SILENCE);
    halt(&fleet.servers[2]);
    halt(&fleet.servers[0]);
    let line = "group recover global --from eu-1 --yes --ignore-backup";
    fleet.operator().run(line)?.expect(&[0, 6])?;
    let line = "region failover us --yes --list ~/failover.json --ignore-backup";
    fleet.operator().run(line)?.expect(&[0, 6])?;

    Fleet::boot(&fleet.servers[2]);
    sleep(Duration::from_mins(1));
    let line = "region return ap --save ~/saved --yes --json";
    let report = fleet.operator().insist(line)?.json();
    ledger.check_files(&forks::start_reader(&reader_host)?, &[report])?;
    eventually(PATIENCE, || {
        let status = fleet.operator().run("status")?.said();
        let is_repaired = !status.contains("quarantined") && !status.contains("region return ap");
        require(is_repaired, "a learner stays out of service after its return", status)
    })
}

/// The failover keeps the files that only the backup has.
pub fn backup_ahead() -> Checked {
    let mut fleet = two_regions()?;
    let us = side(&mut fleet, 0)?;
    let eu = side(&mut fleet, 1)?;
    forks::outlive_only_in_backup(&fleet, &eu, &us)
}

/// Revocations that only one region has are reported, and come back with that region.
pub fn revocation_before_failover() -> Checked {
    let mut fleet = two_regions()?;
    let stolen = fleet.add_client(1)?;
    let us = &fleet.servers[0];
    let eu = &fleet.servers[1];
    let token = us.must("token client --json")?.json();
    let token_id = token["id"].as_str().unwrap_or_default();
    sleep(SILENCE);

    halt(eu);
    let revocations = [
        format!("identity revoke {} --json", stolen.name),
        format!("token revoke {token_id} --json"),
    ];
    for line in &revocations {
        let done = us.run(line)?;
        let is_reported = done.code == 6 && done.json()["uninformed"][0] == "eu";
        require(is_reported, "a revocation hides that a region lacks it", done.said())?;
    }

    halt(us);
    Fleet::boot(eu);
    sleep(SILENCE);
    fail_over(eu, "us")?;
    Fleet::boot(us);
    sleep(SILENCE);
    eu.insist("region return us --yes")?.expect(&[0])?;

    let listed = eu.must("token list --json")?.json();
    let is_token_revoked = items(&listed["tokens"]).any(|token| token["id"] == token_id && token["state"] == "revoked");
    let is_machine_listed = items(&listed["machines"]).any(|machine| machine["name"] == stolen.name);
    require(
        is_token_revoked && !is_machine_listed,
        "a return leaves a revocation undone",
        listed,
    )
}

/// The region returns on a new server. Its old mount refuses changes until then, and its group moves back.
pub fn region_on_new_server() -> Checked {
    let mut fleet = two_regions()?;
    let mount = Mount::start(&fleet.add_client(1)?, Durability::Call)?;
    let content = Bytes::from_static(b"content");
    let us = fleet.servers[0].clone();
    halt(&fleet.servers.remove(1));

    fail_over(&us, "eu")?;
    eventually(PATIENCE, || {
        let created = mount.create("/eu/file", content.clone());
        let is_refused = matches!(created, Err(Error::Posix(Errno::EROFS)));
        require(
            is_refused,
            "the mount of a lost region does not refuse changes",
            format!("{created:?}"),
        )
    })?;

    us.must("node remove eu-1 --lost")?;
    // The return cannot give the region its learners yet.
    us.run("region return eu --yes")?.expect(&[0, 6])?;
    sleep(Duration::from_secs(30));
    let advice = us.run("doctor")?.said();
    require(
        advice.contains("moving group eu back to eu"),
        "`doctor` hides that a group is away",
        advice,
    )?;

    let new = fleet.add_server(1)?;
    eventually(PATIENCE, || {
        let listed = us.must("group list --json")?.json();
        let groups = items(&listed["groups"]).filter(|group| group["name"] == "eu");
        let mut members = groups.flat_map(|group| items(&group["members"]));
        let is_home = members.any(|member| member["node"] == new.name && member["state"] == "primary");
        require(is_home, "a group does not move back to its region", &listed)
    })?;
    eventually(PATIENCE, || Ok(mount.create("/eu/file", content.clone())?))
}

/// While one of two buckets is down, a file cannot have the two copies of `--sync 1`.
pub fn sync_with_failing_bucket() -> Checked {
    let mut fleet = two_regions()?;
    let mount = Mount::start(&fleet.add_client(0)?, Durability::Call)?;
    let content = mount::content("orders", 300_000);
    fleet.operator().must("data set /us --regions us,eu --sync 1")?;
    mount.catch_up()?;

    fleet.buckets[0].count_outage(true);
    let created = mount.create("/us/during", content.clone());
    require(created.is_err(), "`fsync` acknowledges too few copies", "/us/during")?;

    fleet.buckets[0].count_outage(false);
    eventually(PATIENCE, || Ok(mount.create("/us/after", content.clone())?))
}
