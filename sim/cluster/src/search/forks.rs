//! The last step of a run: operators begin a new history, while the old one goes on or is ahead.
//!
//! The other steps halt what they give up, when the survivors are nearly up to date. Here both sides of a cut live and
//! write, or the only survivors have been down. The rules are:
//!
//! - No directory takes writes on both sides.
//! - Whatever a side has acknowledged is kept, saved or listed: see [`super::ledger`].
//! - A group goes back to its region, unless the operator has drained all servers there.

use std::thread::{self, sleep};
use std::time::Duration;

use bytes::Bytes;
use fs_client::Durability;
use serde_json::Value;
use sim_engine::rng::Rnd;
use sim_machine::{kernel, network};

use super::checks;
use super::ledger::{Grants, Ledger};
use super::operator::saved_topology;
use super::world::World;
use crate::fleet::{Fleet, REGIONS};
use crate::host::{Done, Host, eventually, items};
use crate::mount::Mount;
use crate::report::{self, Checked, note, require};

/// The time after which a replica no longer counts on a silent primary.
const SILENCE: Duration = Duration::from_secs(5);
/// Nodes look for marks in the buckets every 15 s.
pub const NOTICING: Duration = Duration::from_secs(35);
/// For how long both sides write, from the start of the commands.
const WRITING: Duration = Duration::from_secs(20);
/// The time in which the backup has an update, with a margin.
const BACKING_UP: Duration = Duration::from_secs(15);
/// The time in which groups answer again, and the servers move one.
const PATIENCE: Duration = Duration::from_mins(3);
/// A file of this size is stored in the metadata, and so in the backup.
const INLINE_BYTES: usize = 200;

/// One side of a cut.
pub struct Side {
    /// The server on which this side's operator runs commands.
    pub server: Host,
    pub mount: Mount,
}

impl Side {
    /// Starts a mount beside the first server of a region. `None` if the region has no server.
    pub fn start(fleet: &mut Fleet, region: usize) -> Checked<Option<Side>> {
        let Some(server) = fleet.servers.iter().find(|host| host.region == region).cloned() else {
            return Ok(None);
        };
        let mount = Mount::start(&fleet.add_client(region)?, Durability::Call)?;
        Ok(Some(Side { server, mount }))
    }

    /// The command line with which this side gives `other` up.
    pub fn failover_of(other: &Side) -> String {
        format!(
            "region failover {} --yes --list ~/fork.json",
            REGIONS[other.server.region]
        )
    }
}

/// Parts a region's machines from all others. Every bucket stays in reach.
pub fn part(region: usize) {
    note("", format_args!("{} is parted from the other regions", REGIONS[region]));
    set_parted(region, true);
    sleep(SILENCE);
}

/// Ends [`part`], and waits for as long as the planner would need to reuse the region's nodes.
pub fn reconnect(region: usize) {
    note("", format_args!("{} is connected again", REGIONS[region]));
    set_parted(region, false);
    sleep(NOTICING);
}

fn set_parted(region: usize, is_parted: bool) {
    for other in (0..REGIONS.len()).filter(|other| *other != region) {
        network::line(region, other, |line| line.are_machines_parted = is_parted);
        network::line(other, region, |line| line.are_machines_parted = is_parted);
    }
}

/// Whether a failover or a recovery has continued the cluster, with or without a list of losses.
pub fn has_continued(done: &Done) -> bool {
    matches!(done.code, 0 | 6)
}

/// Gives the nodes the time to notice, and checks that none of `directories` takes writes on both sides.
pub fn expect_one_history(near: &Side, far: &Side, directories: &[String]) -> Checked {
    sleep(NOTICING);
    for directory in directories {
        let path = format!("{directory}/ledger");
        let is_forked = near.mount.create(&path, Bytes::from_static(b"near")).is_ok()
            && far.mount.create(&path, Bytes::from_static(b"far")).is_ok();
        require(!is_forked, "both sides of a cut acknowledge writes to one file", path)?;
    }
    report::count("forks checked");
    Ok(())
}

/// Runs `region return` for each of the fleet's regions that has something to return. Returns the reports.
pub fn return_regions(fleet: &Fleet, operator: &Host) -> Checked<Vec<Value>> {
    let mut reports = Vec::new();
    for region in &REGIONS[..fleet.buckets.len()] {
        // A snapshot cannot be saved, so it must be discarded.
        let line = format!("region return {region} --save ~/saved-{region} --discard --yes --json");
        let done = operator.insist_until(&line, |done| done.json()["returned"] == true)?;
        if !done.stderr.contains("was not given up") {
            require(
                done.json()["returned"] == true,
                "a return fails after a fork",
                done.said(),
            )?;
            reports.push(done.json());
        }
    }
    Ok(reports)
}

/// Starts a mount that sees the cluster as it is now.
pub fn start_reader(host: &Host) -> Checked<Mount> {
    let reader = eventually(PATIENCE, || Mount::start(host, Durability::Call))?;
    eventually(PATIENCE, || Ok(reader.catch_up()?))?;
    Ok(reader)
}

/// Whether the group that is named after a region has its primary there.
fn is_home(fleet: &Fleet, operator: &Host, region: usize) -> Checked<bool> {
    let listed = operator.run("group list --json")?.json();
    let groups = items(&listed["groups"]).filter(|group| group["name"] == REGIONS[region]);
    let mut members = groups.flat_map(|group| items(&group["members"]));
    let primary = members.find(|member| member["state"] == "primary");
    let mut servers = fleet.servers.iter().filter(|server| server.region == region);
    Ok(primary.is_some_and(|primary| servers.any(|server| primary["node"] == server.name)))
}

/// Draws two regions, and one of the ways in which their histories part.
pub fn begin_new_history(world: &mut World, random: &mut Rnd) -> Checked {
    // After `init` only one machine can run commands, and with a lost region the sides may have no bucket in common.
    let is_whole = world.regions.len() == world.fleet.buckets.len();
    if world.fleet.authority.is_some() || !is_whole {
        return Ok(());
    }
    let mut regions = world.regions.clone();
    random.shuffle(&mut regions);
    let Some(near) = Side::start(&mut world.fleet, regions[0])? else {
        return Ok(());
    };
    let Some(far) = Side::start(&mut world.fleet, regions[1])? else {
        return Ok(());
    };

    if random.chance(250) {
        outlive_only_in_backup(&world.fleet, &near, &far)
    } else {
        give_up_living_servers(world, random, &near, &far)
    }
}

/// All other regions are down while the far one writes, and boot only when that has died with its bucket. The failover
/// must keep what the backup in the near bucket has.
pub fn outlive_only_in_backup(fleet: &Fleet, near: &Side, far: &Side) -> Checked {
    let directory = format!("/{}", REGIONS[far.server.region]);
    let near_region = REGIONS[near.server.region];
    let copied = far
        .server
        .run(&format!("data set {directory} --tree --add {near_region}"))?;
    sleep(BACKING_UP);
    if copied.code != 0 || far.server.run("backup verify")?.code != 0 {
        return Ok(());
    }

    let other_servers = Vec::from_iter(fleet.servers.iter().filter(|host| host.region != far.server.region));
    note("", "the servers of all other regions are switched off");
    other_servers.iter().for_each(|host| host.machine.halt());
    let ledger = Ledger::default();
    ledger.write_until(&far.mount, &directory, INLINE_BYTES, kernel::now() + SILENCE);
    sleep(BACKING_UP);

    note(
        "",
        format_args!("{directory} dies with its bucket, and the others boot"),
    );
    let far_servers = fleet.servers.iter().filter(|host| host.region == far.server.region);
    far_servers.for_each(|host| host.machine.halt());
    fleet.buckets[far.server.region].count_outage(true);
    other_servers.into_iter().for_each(Fleet::boot);
    sleep(SILENCE);

    let done = near.server.insist_until(&Side::failover_of(far), has_continued)?;
    if !has_continued(&done) {
        return Ok(());
    }
    report::count("failovers beside a backup");
    ledger.check_files(&start_reader(&near.mount.host)?, &[])
}

/// Parts the far region, and lets the other side fail it over, with or without a rival, or recover its group. Then the
/// sides meet again.
fn give_up_living_servers(world: &mut World, random: &mut Rnd, near: &Side, far: &Side) -> Checked {
    let far_region = REGIONS[far.server.region];
    let directories = [format!("/{far_region}"), world.trees[0].clone()];
    let mut homes = Vec::new();
    let mut grants = Vec::new();
    for side in [near, far] {
        grants.push(Grants::make(&side.server)?);
        let may_move_back = !world.model.lock().has_pinned_group && !is_drained(&side.server);
        if may_move_back && is_home(&world.fleet, &near.server, side.server.region)? {
            homes.push(side.server.region);
        }
    }
    sleep(SILENCE);
    part(far.server.region);

    let ledger = &Ledger::default();
    let end = kernel::now() + WRITING;
    let winners = thread::scope(|scope| {
        for (side, own_grants) in [near, far].into_iter().zip(&grants) {
            for directory in &directories {
                let size = *random.pick(world.sizes);
                scope.spawn(move || ledger.write_until(&side.mount, directory, size, end));
            }
            let delay = Duration::from_secs(random.below(10));
            scope.spawn(move || {
                sleep(delay);
                ledger.administer(&side.server, own_grants).unwrap_or_else(report::fail);
            });
        }
        give_each_other_up(random, near, far)
    })?;
    require(winners.len() < 2, "two regions fail each other over", far_region)?;
    let Some(winner) = winners.first() else {
        return Ok(());
    };
    expect_one_history(near, far, &directories)?;
    grants[0].add_tenant(&winner.server)?;

    reconnect(far.server.region);
    let returns = return_regions(&world.fleet, &winner.server)?;
    ledger.check_files(&start_reader(&winner.mount.host)?, &returns)?;
    ledger.check_administration(&winner.server, &returns)?;
    for region in homes {
        eventually(PATIENCE, || {
            let is_home = is_home(&world.fleet, &winner.server, region)?;
            require(is_home, "a group does not move back to its region", REGIONS[region])
        })?;
    }
    checks::read_files(world)
}

/// Whether all servers of this one's region are marked as drained. A drain that was killed may have left a group on
/// such a server, but no group moves to one.
fn is_drained(server: &Host) -> bool {
    let Some(topology) = saved_topology(server) else {
        return false;
    };
    let drained = topology.roster.map(|roster| roster.drained).unwrap_or_default();
    let mut nodes = topology.nodes.iter().filter(|node| !node.removed);
    nodes.all(|node| node.region != REGIONS[server.region] || drained.contains(&node.name))
}

/// Runs a recovery, or two rival failovers. Returns the sides whose command has continued the cluster.
fn give_each_other_up<'a>(random: &mut Rnd, near: &'a Side, far: &'a Side) -> Checked<Vec<&'a Side>> {
    let running = if random.chance(400) {
        let line = format!(
            "group recover {} --from {} --yes",
            REGIONS[far.server.region], near.server.name
        );
        vec![near.server.start(&line, "")]
    } else {
        let first = near.server.start(&Side::failover_of(far), "");
        sleep(Duration::from_millis(*random.pick(&[0, 0, 300, 5000])));
        vec![first, far.server.start(&Side::failover_of(near), "")]
    };

    let mut winners = Vec::new();
    for (command, side) in running.into_iter().zip([near, far]) {
        if has_continued(&command.finish()?) {
            winners.push(side);
        }
    }
    Ok(winners)
}
