//! The last step of a run: operators give up servers that are only cut off, and still reach the buckets.
//!
//! The other steps halt what they give up. Here both sides live, so a command that succeeds begins a second history.
//! The rule is that no directory then takes writes on both sides.

use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use fs_client::Durability;
use sim_engine::rng::Rnd;
use sim_machine::network;

use super::world::World;
use crate::fleet::{Fleet, REGIONS};
use crate::host::{Done, Host};
use crate::mount::Mount;
use crate::report::{self, Checked, note, require};

/// The time after which a replica no longer counts on a silent primary.
const SILENCE: Duration = Duration::from_secs(5);
/// Nodes look for marks in the buckets every 15 s.
const NOTICING: Duration = Duration::from_secs(35);

/// One side of a cut.
pub struct Side {
    /// The server on which this side's operator runs commands.
    pub server: Host,
    mount: Mount,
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
    for other in (0..REGIONS.len()).filter(|other| *other != region) {
        network::line(region, other, |line| line.are_machines_parted = true);
        network::line(other, region, |line| line.are_machines_parted = true);
    }
    sleep(SILENCE);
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

/// Parts a region, and lets the other side fail it over, with or without a rival, or recover its group.
pub fn give_up_living_servers(world: &mut World, random: &mut Rnd) -> Checked {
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
    part(far.server.region);

    let far_region = REGIONS[far.server.region];
    let running = if random.chance(300) {
        let line = format!("group recover {far_region} --from {} --yes", near.server.name);
        vec![near.server.start(&line, "")]
    } else {
        let first = near.server.start(&Side::failover_of(&far), "");
        sleep(Duration::from_millis(*random.pick(&[0, 0, 300, 5000])));
        vec![first, far.server.start(&Side::failover_of(&near), "")]
    };

    let mut successes = 0;
    for command in running {
        successes += usize::from(has_continued(&command.finish()?));
    }
    require(successes < 2, "two regions fail each other over", far_region)?;
    if successes == 0 {
        return Ok(());
    }
    expect_one_history(&near, &far, &[format!("/{far_region}"), world.trees[0].clone()])
}
