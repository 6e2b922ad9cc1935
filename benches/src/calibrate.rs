//! Measures the costs that the simulation of `bench geo` charges, as far as one process can: the cores (the state
//! machines that order and execute commands), the codecs, messages over QUIC, log flushes, and waking a thread.
//!
//! The other costs (kernel, mount, store) show only in a whole cluster. They come from the built-in table, with CPU
//! times scaled by the speed of the cores on this machine.
//!
//! CPU is counted as the process's own CPU time, so that other work on the machine matters less.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use metadata::wire::codec;
use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::protocol::{Request, ToNode};
use metadata::wire::read::ReadOp;
use multicast::command::Command;
use multicast::ids::{CommandId, GroupId, ReplicaId, SessionId, VectorClock};
use multicast::{Config, Time};
use net::{ChannelKind, ClusterCa, Endpoint, EndpointConfig, Role};
use partition_replica::{Disk, RealDisk};
use rustix::thread::{CpuSet, sched_getcpu as getcpu, sched_setaffinity};
use serde::{Deserialize, Serialize};

use crate::costs::Calibration;
use crate::error::{Error, Result};
use crate::pace::{process_cpu_us as cpu_us, thread_cpu_us};
use crate::stats::median;
use crate::world::{Input, Link, Member, Ticket, root};

/// The number of commands with which the cores are measured.
const COMMANDS: u64 = 20_000;
/// Commands per batch, as on a busy node.
const BATCH: u64 = 32;
/// The number of round trips between two threads.
const WAKES: usize = 20_000;
const FRAME_LEN: usize = 200;
/// The number of round trips with a single frame in flight.
const ROUND_TRIPS: usize = 5_000;
/// The number of frames in flight when frames are measured in bulk.
const PIPELINE: usize = 256;
const FLUSHES: usize = 300;
const FLUSH_LEN: usize = 4096;
const KIND: ChannelKind = ChannelKind::new(200, 1);

/// One round of measurements. Field names are part of `measured.json`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Sample {
    cores: Cores,
    messages: Messages,
    /// Microseconds to wake a thread: on an idle CPU, and on a busy one.
    wake: (f64, f64),
    flushes: Flushes,
}

/// CPU time of the cores per item, in microseconds.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Cores {
    /// Ordering, at a primary.
    order: f64,
    /// A message between replicas: codec and core.
    message: f64,
    /// Execution.
    execute: f64,
    /// An answer from the state.
    read: f64,
    /// Codecs of a request and its reply.
    request: f64,
}

/// Messages over the transport.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Messages {
    /// CPU time at one end for a frame that travels alone.
    lone_us: f64,
    /// CPU time at one end for a frame among many.
    frame_us: f64,
    /// Half of the round-trip time of a frame that travels alone.
    one_way_us: f64,
}

/// Flush times in microseconds, excluding the log thread's CPU time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Flushes {
    /// The minimum.
    least_us: f64,
    /// The mean time above the minimum.
    tail_us: f64,
}

impl Sample {
    /// Measures everything once; flushes are those of logs in `folder`.
    ///
    /// # Errors
    /// If the cores do not work, there is no loopback, or nothing can be written to the folder.
    pub fn take(folder: &Path) -> Result<Sample> {
        Ok(Sample {
            cores: cores()?,
            messages: messages()?,
            wake: wake()?,
            flushes: flushes(folder)?,
        })
    }

    /// Builds a cost table from the medians of the samples. The caller fills in the machine.
    ///
    /// # Errors
    /// If a cost is out of range, as samples from a file may be.
    pub fn costs(samples: &[Sample]) -> Result<Calibration> {
        let of = |what: fn(&Sample) -> f64| median(samples.iter().map(what));
        let mut costs = Calibration::checked_in();
        let cpu = &mut costs.cpu_us;
        // Scale all CPU times by this machine's speed relative to the built-in table's, then set the measured ones.
        let there = cpu.order + cpu.execute + cpu.read;
        let here = of(|one| one.cores.order) + of(|one| one.cores.execute) + of(|one| one.cores.read);
        cpu.each_mut(|cost| *cost *= here / there);
        cpu.order = of(|one| one.cores.order);
        cpu.message = of(|one| one.cores.message);
        cpu.execute = of(|one| one.cores.execute);
        cpu.read = of(|one| one.cores.read);
        cpu.wake = of(|one| one.wake.0);
        cpu.switch = of(|one| one.wake.1).min(cpu.wake);
        cpu.frame = of(|one| one.messages.frame_us);
        // Inside a node these two cost several times what they do in a tight loop, which only gives a lower bound.
        cpu.request = cpu.request.max(of(|one| one.cores.request));
        cpu.packet = cpu.packet.max(of(|one| one.messages.lone_us - one.messages.frame_us));
        // A lone frame's one-way time, less the CPU time of both ends and the receiver's wake-up.
        costs.network.path_us = of(|one| (one.messages.one_way_us - 2.0 * one.messages.lone_us - one.wake.0).max(0.0));
        costs.disk.flush_us = of(|one| one.flushes.least_us);
        costs.disk.flush_tail_us = of(|one| one.flushes.tail_us);
        costs.round();
        costs.check().map_err(Error::Invalid)?;
        Ok(costs)
    }
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Invalid(error.to_string())
}

/// Measures the cores and codecs on a group with a single replica, in this thread.
fn cores() -> Result<Cores> {
    let group = GroupId::GLOBAL;
    let groups = BTreeMap::from([(group, vec![ReplicaId(1)])]);
    let mut now = Time(sim_engine::EPOCH_NS);
    let mut member = Member::new(
        now,
        Config {
            founding_level: multicast::Level::NEWEST,
            ..Config::new(group, ReplicaId(1), groups)
        },
    )?;
    let mut found = Cores::default();
    // Runs the replica until it has nothing left to do. Log writes count as durable at once.
    // `Member` is the simulation's replica: `take` gives it an input, `outputs` runs the ordering core, and `apply`
    // executes committed entries.
    let settle = |member: &mut Member, now: Time, found: &mut Cores| -> Result<()> {
        loop {
            let begun = cpu_us();
            let round = member.outputs(now)?;
            if let Some((token, _)) = round.persist {
                member.take(now, Input::Persisted(token));
            }
            let ordered = cpu_us();
            let applied = member.apply(now)?;
            found.order += ordered - begun;
            found.execute += cpu_us() - ordered;
            if round.is_empty() && applied.entries == 0 {
                return Ok(());
            }
        }
    };

    // Let the replica become primary and open a session. These costs are discarded.
    for _ in 0..50 {
        now = now.after_ms(100);
        member.begin_turn(now)?;
        settle(&mut member, now, &mut found)?;
    }
    let session = SessionId(7);
    let open = Request::OpenSession {
        group,
        session,
        label: String::new(),
    };
    member.take(
        now,
        Input::Request(
            Ticket {
                mount: Link(0),
                request: 0,
            },
            open,
        ),
    );
    settle(&mut member, now, &mut found)?;
    found = Cores::default();

    // Updates.
    let mut codecs = 0.0;
    for sequence in 1..=COMMANDS {
        let op = FsOp::Create {
            parent: root(),
            name: format!("file-{sequence}").into(),
            node: NewNode::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            home: group,
        };
        let command = Command {
            id: CommandId { session, sequence },
            acknowledged_below: sequence.saturating_sub(BATCH),
            clock: VectorClock::new(),
            destinations: op.destinations(),
            payload: codec::encode_op(&op),
        };
        let begun = cpu_us();
        let bytes = codec::encode_to_node(&ToNode {
            request: sequence,
            body: Request::Update { group, command },
        });
        let request = codec::decode_to_node(&bytes).map_err(failed)?;
        let decoded = cpu_us();
        codecs += decoded - begun;
        member.take(
            now,
            Input::Request(
                Ticket {
                    mount: Link(0),
                    request: sequence,
                },
                request.body,
            ),
        );
        found.order += cpu_us() - decoded;
        if sequence.is_multiple_of(BATCH) {
            now = now.after_ms(1);
            settle(&mut member, now, &mut found)?;
            member.housekeep();
        }
    }
    let count = COMMANDS as f64;
    found.order /= count;
    found.execute /= count;

    // Reads, of the names just created.
    let begun = cpu_us();
    for number in 1..=COMMANDS {
        let op = ReadOp::Lookup {
            parent: root().ino,
            name: format!("file-{number}").into(),
        };
        let ticket = Ticket {
            mount: Link(0),
            request: number,
        };
        let answer = member.read(now, ticket, session, &VectorClock::new(), op)?;
        let [message] = answer.as_slice() else {
            return Err(Error::Broken("a read was not answered immediately".into()));
        };
        let bytes = codec::encode_to_client(message);
        codec::decode_to_client(&bytes).map_err(failed)?;
    }
    found.read = (cpu_us() - begun) / count;

    found.request = codecs / count;
    // A message carries an entry, is encoded once and decoded once, and the core takes as long as for a command.
    found.message = found.order + found.request / 2.0;
    Ok(found)
}

/// How long it takes until a sleeping thread runs, in microseconds: with idle CPUs, and if both threads share one.
fn wake() -> Result<(f64, f64)> {
    let on = |shared: bool| {
        let both = std::thread::spawn(move || {
            if shared {
                let mut one = CpuSet::new();
                one.set(getcpu());
                sched_setaffinity(None, &one).map_err(failed)?;
            }
            ping_pong()
        });
        both.join()
            .map_err(|_| Error::Broken("a calibration thread panicked".into()))?
    };
    Ok((on(false)?, on(true)?))
}

/// The median of half a round trip between two threads, in microseconds.
fn ping_pong() -> Result<f64> {
    let (there, back) = (mpsc::sync_channel::<()>(1), mpsc::sync_channel::<()>(1));
    let other = std::thread::spawn(move || {
        while there.1.recv().is_ok() {
            if back.0.send(()).is_err() {
                return;
            }
        }
    });
    let mut each = Vec::with_capacity(WAKES);
    for _ in 0..WAKES {
        let begun = Instant::now();
        there.0.send(()).map_err(failed)?;
        back.1.recv().map_err(failed)?;
        each.push(begun.elapsed().as_secs_f64() * 1e6 / 2.0);
    }
    drop(there.0);
    other
        .join()
        .map_err(|_| Error::Broken("a calibration thread panicked".into()))?;
    Ok(median(each))
}

/// Measures frames over QUIC, against an echo server on loopback.
fn messages() -> Result<Messages> {
    let authority = ClusterCa::create("calibration").map_err(failed)?;
    let node = authority.issue(Role::Node, "node").map_err(failed)?;
    let client = authority.issue(Role::Client, "client").map_err(failed)?;
    let serving = net::runtime("node").map_err(failed)?;
    let asking = net::runtime("client").map_err(failed)?;
    let server = serving.block_on(async { Endpoint::bind(EndpointConfig::node(([127, 0, 0, 1], 0).into(), node)) });
    let server = server.map_err(failed)?;
    let address = server.local_addr();
    serving.spawn(async move {
        let Some(mut incoming) = server.accept().await else {
            return;
        };
        while let Ok(Some(frame)) = incoming.receiver.recv().await {
            if incoming.sender.send(frame).await.is_err() {
                return;
            }
        }
    });

    let found = asking.block_on(async {
        let endpoint = Endpoint::bind(EndpointConfig::client(client)).map_err(failed)?;
        let connection = endpoint.connect(address, "node").await.map_err(failed)?;
        let (sender, mut receiver) = connection.open(KIND).await.map_err(failed)?;
        let frame = Bytes::from(vec![7; FRAME_LEN]);
        let mut each = Vec::with_capacity(ROUND_TRIPS);
        let begun = cpu_us();
        for _ in 0..ROUND_TRIPS {
            let asked = Instant::now();
            sender.send(frame.clone()).await.map_err(failed)?;
            receiver.recv().await.map_err(failed)?;
            each.push(asked.elapsed().as_secs_f64() * 1e6);
        }
        // In a round trip the frame is sent twice and received twice, all in this process.
        let lone_us = (cpu_us() - begun) / ROUND_TRIPS as f64 / 4.0;

        let (begun, batches) = (cpu_us(), 4 * ROUND_TRIPS / PIPELINE);
        for _ in 0..batches {
            for _ in 0..PIPELINE {
                sender.send(frame.clone()).await.map_err(failed)?;
            }
            for _ in 0..PIPELINE {
                receiver.recv().await.map_err(failed)?;
            }
        }
        let frame_us = (cpu_us() - begun) / (batches * PIPELINE) as f64 / 4.0;
        Ok(Messages {
            lone_us,
            frame_us,
            one_way_us: median(each) / 2.0,
        })
    });

    asking.shutdown_timeout(Duration::from_millis(200));
    serving.shutdown_timeout(Duration::from_millis(200));
    found
}

/// Flushes of a log in this folder.
fn flushes(folder: &Path) -> Result<Flushes> {
    let path = folder.join(format!("globalfs-calibration-{}", std::process::id()));
    let measured = measure_flushes(&path);
    // The directory may not exist.
    let _ = std::fs::remove_dir_all(&path);
    measured.map_err(|error| Error::File {
        path,
        problem: error.to_string(),
    })
}

fn measure_flushes(path: &Path) -> io::Result<Flushes> {
    let log = RealDisk::open(path.into())?.create("log", &[], (FLUSHES * FLUSH_LEN) as u64)?;
    let block = vec![9; FLUSH_LEN];
    let flush = |number: usize| {
        let (begun, used) = (Instant::now(), thread_cpu_us());
        log.write_durably((number * FLUSH_LEN) as u64, &block)?;
        // The cost table charges the thread's CPU time separately.
        Ok(begun.elapsed().as_secs_f64() * 1e6 - (thread_cpu_us() - used))
    };
    let mut each = (0..FLUSHES).map(flush).collect::<io::Result<Vec<f64>>>()?;
    each.sort_by(f64::total_cmp);
    // Fit a minimum plus an exponential tail, whose quantile `p` is `least - tail * ln(1 - p)`. Using the 10th and 50th
    // percentiles excludes the stalls of a shared disk.
    let (tenth, middle) = (each[FLUSHES / 10], each[FLUSHES / 2]);
    let tail_us = (middle - tenth) / (0.9 / 0.5_f64).ln();
    Ok(Flushes {
        least_us: (tenth + tail_us * 0.9_f64.ln()).max(0.0),
        tail_us,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn measured_costs_make_a_table_that_can_be_read() {
        let folder = tempfile::tempdir().unwrap();
        let samples = [Sample::take(folder.path()).unwrap()];
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
        let costs = Sample::costs(&samples).unwrap();
        let cpu = &costs.cpu_us;
        let measured = [
            cpu.order,
            cpu.execute,
            cpu.read,
            cpu.request,
            cpu.wake,
            cpu.switch,
            cpu.frame,
            cpu.packet,
        ];
        assert!(measured.iter().all(|&cost| cost > 0.0), "{cpu:?}");
        let (here, there) = (cpu.execute + cpu.order + cpu.read, Calibration::checked_in().cpu_us);
        let ratio = here / (there.execute + there.order + there.read);
        assert!(
            (cpu.fuse / there.fuse - ratio).abs() < 0.05 * ratio,
            "unmeasured costs are scaled"
        );
        let file = folder.path().join("costs.toml");
        std::fs::write(&file, costs.to_text().unwrap()).unwrap();
        assert_eq!(Calibration::load(&file).unwrap(), costs);
    }
}
