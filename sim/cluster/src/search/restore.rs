//! The disaster step that restores the backup on new machines.
//!
//! A restore beside a running cluster must be refused, even on a machine with a wrong clock. A restore after all
//! servers have died must bring back every file of the verified backup, even if the old servers boot again later.
//!
//! `fleet.authority` is set in a cluster of `init`, and `None` in one of `setup`. `world.heal()` ends all *conditions*,
//! the temporary faults. The *model* says which files must be readable. The argument of `chance` is in thousandths.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use sim_engine::rng::Rnd;
use sim_machine::kernel;

use super::world::World;
use super::{checks, conditions, work};
use crate::fleet::{self, Fleet};
use crate::host::Host;
use crate::report::{self, Checked, note, require};

/// What a restore may lose after `backup verify` has passed, according to the manual.
const LOSS_MAX: Duration = Duration::from_secs(10);
/// The time that the backup is given to catch up.
const CATCH_UP: Duration = Duration::from_secs(25);

pub fn restore(world: &mut World, random: &mut Rnd) -> Checked {
    // Usually let the backup catch up, so that the restore must bring back the files written so far.
    if random.chance(800) {
        world.await_calls();
        sleep(CATCH_UP);
    }
    let mut used_spare = None;
    if random.chance(800) {
        let spare = new_spare(world)?;
        try_beside_cluster(world, random, &spare)?;
        spare.machine.state(|machine| machine.clock_error_s = 0);
        used_spare = Some(spare);
    }
    if random.chance(500) {
        let spare = match used_spare {
            Some(spare) if random.chance(500) => spare,
            _ => new_spare(world)?,
        };
        replace_cluster(world, random, spare)?;
    }
    Ok(())
}

/// A new machine that is no part of the cluster.
fn new_spare(world: &mut World) -> Checked<Host> {
    Host::new(&world.fleet.fresh("spare-"), world.regions[0])
}

/// Restores from the backup: with `backup restore` on `holder` in a cluster of `init`, or else with `setup --restore`
/// on `spare`. `holder` has the files that the manual says to save. Returns whether the restore has taken place.
fn run(world: &World, holder: &Host, spare: &Host, option: &str) -> Checked<bool> {
    if world.fleet.authority.is_some() {
        return Ok(holder.run(&format!("backup restore --yes {option}"))?.code == 0);
    }
    set_up_from(&fs::read(holder.path("globalfs/recovery"))?, spare, option)
}

/// Runs `setup --restore` with this recovery file. Returns whether the restore has taken place.
fn set_up_from(recovery: &[u8], spare: &Host, option: &str) -> Checked<bool> {
    fs::write(spare.path("recovery"), recovery)?;
    let line = format!("setup --restore ~/recovery --yes {} {option}", fleet::site(spare));
    spare.start(&line, "").becomes_ready()
}

/// Tries a restore while the cluster runs, and checks that it is refused.
fn try_beside_cluster(world: &World, random: &mut Rnd, spare: &Host) -> Checked {
    // Nobody could tell a cluster without a reachable server from a dead one.
    let is_reachable =
        |host: &Host| host.region == spare.region && world.conditions.iter().all(|condition| !condition.affects(host));
    if !world.fleet.servers.iter().any(is_reachable) {
        return Ok(());
    }
    if random.chance(900) {
        let error_s = conditions::clock_error_s(random);
        note(&spare.name, format_args!("has a clock that is wrong by {error_s:+} s"));
        spare.machine.state(|machine| machine.clock_error_s = error_s);
    }
    require(
        !run(
            world,
            &world.operator(),
            spare,
            if random.chance(500) { "--accept-loss" } else { "" },
        )?,
        "a restore takes the buckets of a running cluster",
        &spare.name,
    )
}

/// Halts all servers, restores the backup on new ones, and reads the expected files. Does nothing more if
/// `backup verify` fails.
fn replace_cluster(world: &mut World, random: &mut Rnd, spare: Host) -> Checked {
    world.heal();
    let holder = world.operator();
    let asked = kernel::now();
    if holder.run("backup verify")?.code != 0 {
        return Ok(());
    }

    work::create(world, random)?;
    sleep(Duration::from_millis(random.below(500)));
    note("", "all servers die");
    let old = world.halt_servers(|_| true);
    world.model.lock().rely_on_backup(asked.saturating_sub(LOSS_MAX));
    world.model.lock().begin_loss("a restore");

    // In a cluster of `init`, each node keeps its name and moves to a new machine, so its address changes in the file.
    if world.fleet.authority.is_some() {
        for host in &old {
            let new = Host::new(&host.name, host.region)?;
            let prefix = |host: &Host| format!("{}:", host.machine.address());
            fs::write(
                holder.config(),
                fs::read_to_string(holder.config())?.replace(&prefix(host), &prefix(&new)),
            )?;
            world.fleet.servers.push(new);
        }
    }
    // The file of the first day may be refused. If it is taken, it must bring back as much as the present one.
    let mut is_restored = false;
    if let Some(recovery) = world.first_recovery.take()
        && random.chance(400)
    {
        is_restored = set_up_from(&recovery, &spare, "")?;
        report::count(format!("old recovery files taken: {is_restored}"));
    }
    require(
        is_restored || run(world, &holder, &spare, "")?,
        "a restore fails after `backup verify` has passed",
        &holder.name,
    )?;
    if world.fleet.authority.is_some() {
        world.fleet.found_nodes()?
    } else {
        drop(world.fleet.adopt(spare)?)
    }
    world.model.lock().end_losses();
    // A bucket that was rolled back to before the restore would be the old cluster's again, which all processes rightly
    // refuse.
    world.earlier_contents = world.fleet.buckets.iter().map(|bucket| bucket.contents()).collect();

    if random.chance(500) {
        old.iter().for_each(Fleet::boot);
        sleep(Duration::from_secs(random.range(3, 20)));
    }
    // Nobody has told the applications, so they go on writing through the old cluster's mounts.
    work::create(world, random)?;
    world.await_calls();

    old.iter().for_each(|host| host.machine.halt());
    for mount in &mut world.mounts {
        mount.host.machine.halt();
        *mount = mount.start_again(&world.fleet.add_client(mount.host.region)?)?;
    }
    checks::read_files(world)
}
