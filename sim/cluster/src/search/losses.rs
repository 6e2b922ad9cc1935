//! Disasters: steps that destroy regions, buckets or disks, and then recover as the manual says.
//!
//! They often run `doctor` just before the loss, so that the loss tests its verdict: the files of a promise that it has
//! called kept must survive. A *failover* makes the cluster continue without a region, which may later *return*.
//!
//! The *model* says which files must be readable. A *condition* is a temporary fault, and `world.heal()` ends all of
//! them. `fleet.authority` is set in a cluster of `init`, and `None` in one of `setup`. The argument of `chance` is in
//! thousandths. `expect` takes the allowed exit codes, of which 6 means partly done.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use sim_engine::rng::Rnd;
use sim_machine::cloud::Contents;
use sim_machine::kernel;

use super::world::World;
use super::{checks, conditions, operator, work};
use crate::fleet::{Fleet, REGIONS};
use crate::host::{Done, Host, eventually, items};
use crate::report::{Checked, note, require};

/// The time in which a repeated failover, return or start of a mount must succeed.
const PATIENCE: Duration = Duration::from_mins(1);
/// The exit codes of a completed failover: done, and done with a list of lost files.
const FAILED_OVER: [u8; 2] = [0, 6];

/// One region or two die with their buckets, are failed over, and may return.
pub fn lose_regions(world: &mut World, random: &mut Rnd) -> Checked {
    let mut lost_regions = vec![world.region(random)];
    if random.chance(500) && world.regions.len() > 3 {
        lost_regions.extend(
            random.choose(
                world
                    .regions
                    .iter()
                    .copied()
                    .filter(|region| *region != lost_regions[0]),
            ),
        );
    }
    if world
        .fleet
        .servers
        .iter()
        .all(|host| lost_regions.contains(&host.region))
    {
        return Ok(());
    }

    let was_kept = random.chance(700) && checks::doctor(world)?["verdict"] == "kept";
    let is_first_loss = world.model.lock().losses.is_empty();

    let servers = Vec::from_iter(lost_regions.iter().map(|region| destroy_region(world, *region)));
    // A further fault may come before the operator reacts.
    if random.chance(350) {
        conditions::silence_server(world, random)?;
    }
    sleep(Duration::from_secs(random.range(2, 8)));
    let has_shrunk_global = world.model.lock().has_shrunk_global;
    match fail_over(world, random, &lost_regions, &servers.concat()) {
        // An operator has left `global` without a surviving replica, so only the backup has the root directory.
        Err(failure) if has_shrunk_global && failure.detail.contains("replica of group global answers") => {
            world.is_over = true;
            return Ok(());
        }
        result => result?,
    }

    world.heal();
    checks::quorums(world, "region failover")?;
    world.await_calls();
    world.model.lock().end_losses();
    checks::read_files(world)?;
    if world.is_over {
        return Ok(());
    }
    checks::read_through_old_mounts(world)?;
    // A learner that was silent during the failover may have been ahead of the survivor.
    checks::return_old_replicas(world)?;
    expect_writes(world)?;

    if random.chance(700) {
        if world.drops_lost_regions {
            checks::drop_lost_regions(world)?;
        }
        checks::follow_doctor(world)?;
    }
    if random.chance(400) {
        lost_regions
            .iter()
            .zip(servers)
            .try_for_each(|(region, servers)| bring_back(world, *region, servers))?;
        if was_kept && is_first_loss {
            checks::heals_alone(world)?;
        }
    }
    Ok(())
}

/// Every promised tree must take writes without a further command, unless the failover has said otherwise. Then
/// `doctor`'s remedy must suffice. That may be needed only where no planner adds a learner which was down during the
/// failover: in a group whose members an operator has chosen.
fn expect_writes(world: &mut World) -> Checked {
    let written = work::write_promised_trees(world);
    let lacks_planner = world.model.lock().has_pinned_group;
    let may_need_remedy = lacks_planner && world.model.lock().was_warned_of_failing_writes;
    if written.is_ok() || !may_need_remedy {
        return written;
    }

    checks::follow_doctor(world)?;
    work::write_promised_trees(world)
}

/// Halts a region's servers and mounts, and takes its bucket down. Returns the halted servers.
fn destroy_region(world: &mut World, region: usize) -> Vec<Host> {
    note("", format_args!("region {} dies with its bucket", REGIONS[region]));
    world.regions.retain(|other| *other != region);
    world.fleet.buckets[region].count_outage(true);
    world
        .mounts
        .extract_if(.., |mount| mount.host.region == region)
        .for_each(|mount| mount.host.machine.halt());
    world.model.lock().begin_loss("a failover");
    world.model.lock().unavailable_until.insert(region, Duration::MAX);

    // The operator's machine survives, in a living region.
    if let Some(authority) = &world.fleet.authority {
        authority.machine.state(|machine| machine.region = world.regions[0]);
    }
    world.halt_servers(|host| host.region == region)
}

/// Fails over from `regions`, whose servers are `dead`. The first attempt may be interrupted, or be refused while
/// conditions last. Once those have ended, the failover must succeed.
fn fail_over(world: &mut World, random: &mut Rnd, regions: &[usize], dead: &[Host]) -> Checked {
    let substitute = world
        .fleet
        .servers
        .last()
        .map(|host| host.region)
        .filter(|_| world.names_substitute);
    let option = substitute
        .map(|region| format!("--substitute {}", REGIONS[region]))
        .unwrap_or_default();
    let mut refused = Vec::new();
    world.model.lock().was_warned_of_failing_writes = false;
    for region in regions {
        let line = format!(
            "region failover {} --yes --list ~/failover.json {option}",
            REGIONS[*region]
        );
        let done = operator::attempt(&world.operator(), random, &line)?;
        let has_warned = [&done.stdout, &done.stderr]
            .iter()
            .any(|text| text.contains("can fail, because they need"));
        world.model.lock().was_warned_of_failing_writes |= has_warned;
        if !FAILED_OVER.contains(&done.code) || done.stderr.contains("repeat the failover") {
            refused.push(line);
        }
    }

    let mut given_up = BTreeSet::from_iter(dead.iter().filter(|_| regions.len() > 1).map(|host| host.name.clone()));
    for line in refused {
        world.heal();
        eventually(PATIENCE, || {
            let names = Vec::from_iter(given_up.iter().map(String::as_str)).join(",");
            let option = if names.is_empty() {
                String::new()
            } else {
                format!("--give-up {names}")
            };
            let mut done = world.operator().run(&format!("{line} {option}"))?;

            // Replicas that lag may not know of a server's removal. The operator does, and cannot start it again.
            let is_removed = |name: &&str| world.fleet.servers.iter().all(|host| host.name != *name);
            given_up.extend(silent_nodes(&done.stderr).filter(is_removed).map(str::to_owned));

            // Two regions may have had the quorum together. The operator then accepts the losses of a recovery.
            if regions.len() > 1
                && let Some(recovery) = advised_recovery(&done.stderr)
            {
                world.model.lock().begin_loss("a recovery");
                world.operator().run(&format!("{recovery} --yes"))?;
                // The two commands may have used up the patience, so the failover is repeated at once.
                done = world.operator().run(&format!("{line} {option}"))?;
            }
            done.expect(&FAILED_OVER)
        })?;
    }
    world
        .model
        .lock()
        .substitutes
        .extend(regions.iter().filter_map(|lost| Some((*lost, substitute?))));
    Ok(())
}

/// The nodes that a refused failover asks the operator to start or to give up.
fn silent_nodes(message: &str) -> impl Iterator<Item = &str> {
    let names = message
        .split_once("`--give-up ")
        .and_then(|(_, advice)| advice.split('`').next());
    names.into_iter().flat_map(|names| names.split(','))
}

/// The command that a failover advises if `global` has lost its quorum with another region.
fn advised_recovery(message: &str) -> Option<&str> {
    let (_, advice) = message.split_once(" needs voters elsewhere")?;
    advice.split('`').nth(1)?.strip_prefix("globalfs ")
}

/// Restarts a failed-over region, and runs `region return`, which may list only updates that the cluster lacks.
fn bring_back(world: &mut World, region: usize, servers: Vec<Host>) -> Checked {
    let name = REGIONS[region];
    note(
        "",
        format_args!("region {name} comes back with its disks and its bucket"),
    );
    world.fleet.buckets[region].count_outage(false);
    servers.iter().for_each(Fleet::boot);
    sleep(Duration::from_secs(5));

    let line = format!("region return {name} --discard --yes --json");
    let saving_line = format!("{line} --save ~/{}", world.fleet.fresh("saved-"));
    let has_returned = |done: &Done| done.json()["returned"] == true;
    let mut saving = world.operator().insist_until(&saving_line, has_returned)?;
    // The failover may have discarded the removal of a server. The operator then repeats it, as the message says.
    while let Some(node) = silent_node(&saving.stderr).filter(|node| servers.iter().all(|host| host.name != *node)) {
        world
            .operator()
            .insist_until(&format!("node remove {node} --lost"), |done| done.code == 6)?
            .expect(&[0, 6])?;
        let removed = node.to_owned();
        saving = world.operator().insist_until(&saving_line, has_returned)?;
        require(
            silent_node(&saving.stderr) != Some(&removed),
            "`region return` waits for a removed server",
            removed,
        )?;
    }

    // If that was the last server of another region, the return cannot add that region's learners, and says so.
    let has_no_server = |other: &&usize| world.fleet.servers.iter().all(|host| host.region != **other);
    let is_reported = |other: &usize| {
        saving
            .stderr
            .contains(&format!("no node of region {} answers", REGIONS[*other]))
    };
    let is_incomplete = world.regions.iter().filter(has_no_server).any(is_reported);
    let codes: &[u8] = if is_incomplete && has_returned(&saving) {
        &[0, 6]
    } else {
        &[0]
    };

    // A file cannot be saved if its blobs were lost with another bucket.
    let done = saving
        .expect(codes)
        .or_else(|_| eventually(PATIENCE, || world.operator().run(&line)?.expect(&[0])))?;
    let report = done.json();
    for path in items(&report["updates"]).filter_map(|update| update["path"].as_str()) {
        let is_intact = world
            .model
            .lock()
            .files
            .get(path)
            .is_some_and(|file| file.contents.len() == 1 && !file.may_be_repeated);
        require(
            !is_intact,
            "`region return` lists a file that the cluster has intact",
            path,
        )?;
    }

    world.fleet.servers.splice(0..0, servers);
    world.regions.push(region);
    world.model.lock().substitutes.remove(&region);
    world.model.lock().unavailable_until.insert(region, kernel::now());
    let host = world.fleet.add_client(region)?;
    world
        .mounts
        .push(eventually(PATIENCE, || world.mounts[0].start_again(&host))?);
    Ok(())
}

/// The node that a refused `region return` advises to give up.
fn silent_node(message: &str) -> Option<&str> {
    let (_, command) = message.split_once("give up its last updates with `globalfs node remove ")?;
    command.split(' ').next()
}

/// A bucket silently loses contents, and usually a second one follows. Whatever `doctor` still calls kept after the
/// first loss must survive the second.
pub fn damage_bucket(world: &mut World, random: &mut Rnd) -> Checked {
    if random.chance(600) {
        world.heal();
        world.await_calls();
        // Create many files, and save the buckets partway through, so that a rollback has blobs to lose.
        work::import(world, random);
    }

    let mut regions = world.regions.clone();
    random.shuffle(&mut regions);
    for (region, is_first) in regions.into_iter().zip([true, false]) {
        checks::doctor(world)?;
        let bucket = &world.fleet.buckets[region];
        let kind = match random.below(if is_first { 5 } else { 2 }) {
            0 => {
                bucket.delete_blobs();
                "a bucket's emptying"
            }
            1 => {
                bucket.reset_to(&Contents::default());
                "a bucket's replacement"
            }
            _ => {
                bucket.reset_to(&world.earlier_contents[region]);
                "a bucket's rollback"
            }
        };
        note("", format_args!("{kind} in {}", REGIONS[region]));
        world.model.lock().damage_bucket(kind);
        if random.chance(150) {
            break;
        }
        sleep(Duration::from_secs(*random.pick(&[0, 0, 5, 30])));
    }

    world.heal();
    checks::doctor(world)?;
    checks::read_files(world)
}

/// Destroys and replaces a server's disk, but only if `doctor` calls that harmless. So every file stays expected.
pub fn lose_disk(world: &mut World, random: &mut Rnd) -> Checked {
    let report = checks::doctor(world)?;
    let is_good =
        |topic: &&str| items(&report["points"]).any(|point| point["topic"] == *topic && point["severity"] == "good");
    if !["If a server dies", "If its disk dies"].iter().all(is_good) {
        return Ok(());
    }

    let host = random.pick(&world.fleet.servers).clone();
    note(&host.name, "dies with its disk");
    world.halt_servers(|other| *other == host);
    world.heal();
    checks::read_files(world)?;
    world.fleet.replace_disk(host).map(drop)
}
