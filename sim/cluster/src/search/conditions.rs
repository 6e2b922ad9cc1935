//! Conditions: temporary faults that destroy no data, such as a partition, a frozen server or a wrong clock.
//!
//! A step switches a condition on and returns. A thread switches it off after 3 to 120 s, or earlier if the scenario
//! ends it, so a condition overlaps the steps that follow.
//!
//! A *step* is one random action of a simulated run. The *model* says which files must be readable. The argument of
//! `chance` is in thousandths.

use std::sync::mpsc;
use std::thread::{self, JoinHandle, sleep};
use std::time::Duration;

use sim_engine::rng::Rnd;
use sim_machine::kernel::{self, MachineState};
use sim_machine::network::{self, Line};

use super::world::World;
use crate::fleet::{Fleet, REGIONS};
use crate::host::Host;
use crate::report::{Checked, note};

pub struct Condition {
    /// The virtual time at which the condition ends by itself.
    pub until: Duration,
    /// The affected machine, if the condition concerns a single one.
    host: Option<Host>,
    /// Dropping this sender ends the condition early.
    hold: mpsc::Sender<()>,
    /// The thread that switches the condition off.
    ending: JoinHandle<()>,
}

impl Condition {
    pub fn affects(&self, host: &Host) -> bool {
        self.host.as_ref() == Some(host) && !self.ending.is_finished()
    }

    pub fn end(self) {
        drop(self.hold);
        // A panic has been reported already.
        let _ = self.ending.join();
    }
}

/// Begins a condition of random length. Calls `switch` with true now, and with false at the condition's end.
fn impose(
    world: &mut World,
    random: &mut Rnd,
    host: Option<&Host>,
    what: &str,
    switch: impl Fn(bool) + Send + 'static,
) -> Checked {
    let time = Duration::from_secs(*random.pick(&[3, 15, 30, 60, 120]));
    note(host.map_or("", |host| &host.name), format_args!("{what}, for {time:?}"));
    switch(true);

    let (hold, released) = mpsc::channel();
    let ending = thread::Builder::new().spawn(move || {
        let _ = released.recv_timeout(time);
        switch(false);
    })?;
    world.conditions.push(Condition {
        until: kernel::now() + time,
        host: host.cloned(),
        hold,
        ending,
    });
    Ok(())
}

/// Imposes a condition on the state of one machine.
fn on_machine(
    world: &mut World,
    random: &mut Rnd,
    host: &Host,
    what: &str,
    switch: impl Fn(&mut MachineState, bool) + Send + 'static,
) -> Checked {
    let machine = host.machine;
    impose(world, random, Some(host), what, move |is_on| {
        machine.state(|state| switch(state, is_on))
    })
}

/// Imposes a condition on the network links from one region to all others, or to all but one. With `is_mutual`, it also
/// affects the opposite direction.
fn on_lines(world: &mut World, random: &mut Rnd, what: &str, is_mutual: bool, switch: fn(&mut Line, bool)) -> Checked {
    let region = world.region(random);
    let mut others = Vec::from_iter((0..world.fleet.buckets.len()).filter(|other| *other != region));
    if others.len() > 1 && random.chance(400) {
        others.remove(random.index(others.len()));
    }

    let names = Vec::from_iter(others.iter().map(|other| REGIONS[*other])).join(", ");
    let what = format!(
        "{what} from {} to {names}{}",
        REGIONS[region],
        if is_mutual { " and back" } else { "" }
    );
    impose(world, random, None, &what, move |is_on| {
        for other in &others {
            network::line(region, *other, |line| switch(line, is_on));
            if is_mutual {
                network::line(*other, region, |line| switch(line, is_on));
            }
        }
    })
}

/// Holds back the bulk data that one region's nodes send, so that far replicas lag. Votes and requests pass.
pub fn delay_learners(world: &mut World, random: &mut Rnd) -> Checked {
    on_lines(world, random, "no log entry passes", false, |line, is_on| {
        line.is_bulk_stalled = is_on
    })
}

/// Holds back requests to buckets between regions, so that the copies of blobs lag.
pub fn delay_copies(world: &mut World, random: &mut Rnd) -> Checked {
    on_lines(world, random, "no request to a bucket passes", true, |line, is_on| {
        line.are_buckets_stalled = is_on
    })
}

pub fn cut_regions(world: &mut World, random: &mut Rnd) -> Checked {
    let is_mutual = random.chance(700);
    on_lines(world, random, "nothing passes", is_mutual, |line, is_on| {
        line.is_cut = is_on
    })
}

pub fn delay_mount(world: &mut World, random: &mut Rnd) -> Checked {
    let host = random.pick(&world.mounts).host.clone();
    on_machine(
        world,
        random,
        &host,
        "receives no reply and no invalidation",
        |state, is_on| state.is_stalled = is_on,
    )
}

/// Freezes, isolates or switches off a server that is under no other condition.
pub fn silence_server(world: &mut World, random: &mut Rnd) -> Checked {
    let host = random.pick(&world.fleet.servers).clone();
    if world.conditions.iter().any(|condition| condition.affects(&host)) {
        return Ok(());
    }

    match random.below(3) {
        0 => on_machine(world, random, &host, "is frozen", |state, is_on| {
            state.is_frozen = is_on
        }),
        1 => on_machine(world, random, &host, "has no network", |state, is_on| {
            state.is_isolated = is_on
        }),
        _ => impose(world, random, Some(&host.clone()), "is switched off", move |is_on| {
            if is_on { host.machine.halt() } else { Fleet::boot(&host) }
        }),
    }
}

pub fn slow_disk(world: &mut World, random: &mut Rnd) -> Checked {
    let host = random.pick(&world.fleet.servers).clone();
    let delay = Duration::from_millis(random.range(50, 3000));
    on_machine(
        world,
        random,
        &host,
        &format!("needs {delay:?} more for a flush"),
        move |state, is_on| {
            if is_on {
                state.flush_time += delay
            } else {
                state.flush_time -= delay
            }
        },
    )
}

/// Draws the error of a clock, in seconds. A positive error puts the clock ahead.
pub fn clock_error_s(random: &mut Rnd) -> i64 {
    *random.pick(&[-600, 20, 3600, 3600, 86_400, 86_400])
}

pub fn set_clock(world: &mut World, random: &mut Rnd) -> Checked {
    let hosts = Vec::from_iter(
        world
            .fleet
            .servers
            .iter()
            .chain(world.mounts.iter().map(|mount| &mount.host))
            .cloned(),
    );
    let host = random.pick(&hosts);
    let error_s = clock_error_s(random);
    on_machine(
        world,
        random,
        host,
        &format!("has a clock that is wrong by {error_s:+} s"),
        move |state, is_on| state.clock_error_s = if is_on { error_s } else { 0 },
    )
}

pub fn fail_bucket(world: &mut World, random: &mut Rnd) -> Checked {
    let region = world.region(random);
    let bucket = world.fleet.buckets[region].clone();
    impose(
        world,
        random,
        None,
        &format!("the bucket of {} is down", REGIONS[region]),
        move |is_on| bucket.count_outage(is_on),
    )?;

    world.model.lock().failed_buckets.insert(region);
    Ok(())
}

pub fn expire_keys(world: &mut World, random: &mut Rnd) -> Checked {
    let servers = world.fleet.servers.clone();
    impose(
        world,
        random,
        None,
        "the buckets refuse the servers' keys",
        move |is_on| {
            servers
                .iter()
                .for_each(|host| host.machine.state(|state| state.is_denied = is_on));
        },
    )
}

pub fn let_time_pass(_: &mut World, random: &mut Rnd) -> Checked {
    sleep(Duration::from_secs(*random.pick(&[5, 5, 10, 35])));
    Ok(())
}
