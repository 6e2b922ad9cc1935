//! The cost table: the time that each kind of work takes on one machine. The simulation of `bench geo` charges these
//! times to its virtual CPUs, disks and links.
//!
//! An *application* is a simulated program that uses a mount. The *WAN emulation* delays packets, so that a real
//! cluster on one machine behaves as if its regions were far apart.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::spec::Op;

/// The upper bound of [`Machine::ahead`].
const AHEAD_MAX: f64 = 0.9;

/// The number of applications per mount from which [`Weight::among`] applies in full.
const AMONG: usize = 16;
/// Weights lie between this and its inverse.
const WEIGHT_MAX: f64 = 4.0;

/// The costs of a machine. All are in microseconds of one CPU, unless the name says otherwise.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Calibration {
    /// Where the figures come from.
    pub machine: Machine,
    /// CPU times.
    pub cpu_us: Cpu,
    /// The disk of the log.
    pub disk: Disk,
    /// The network between machines.
    pub network: Network,
}

/// The machine on which the costs were measured.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "MachineSection", into = "MachineSection")]
pub struct Machine {
    /// Processor, system, memory.
    pub name: String,
    /// The time of the measurement, in UTC.
    pub date: String,
    /// CPUs of each machine, as many as the measured one had.
    pub cpus: usize,
    /// The share of a job's CPU time that a thread spends after it has handed on the result.
    pub ahead: f64,
}

/// [`Machine`] in files and reports. The last four fields are part of the released format but not of the model: they
/// are ignored when read, and written with the values that mean "no effect".
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MachineSection {
    name: String,
    date: String,
    cpus: usize,
    #[serde(default)]
    ahead: f64,
    #[serde(default)]
    packs: f64,
    #[serde(default)]
    pace: f64,
    beside: Option<Weight>,
    beside_replicas: Option<Weight>,
}

impl From<Machine> for MachineSection {
    fn from(
        Machine {
            name,
            date,
            cpus,
            ahead,
        }: Machine,
    ) -> MachineSection {
        let one = Some(Weight { alone: 1.0, among: 1.0 });
        MachineSection {
            name,
            date,
            cpus,
            ahead,
            packs: 0.0,
            pace: 0.0,
            beside: one,
            beside_replicas: one,
        }
    }
}

impl From<MachineSection> for Machine {
    fn from(
        MachineSection {
            name,
            date,
            cpus,
            ahead,
            ..
        }: MachineSection,
    ) -> Machine {
        Machine {
            name,
            date,
            cpus,
            ahead,
        }
    }
}

/// CPU time per piece of work.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cpu {
    /// Waking a thread on an idle CPU.
    pub wake: f64,
    /// Waking a thread on a busy CPU.
    pub switch: f64,
    /// Sending a batch of frames to one peer, or receiving one while asleep: system calls, packet, cryptography.
    pub packet: f64,
    /// Each further frame of a batch, at each end.
    pub frame: f64,
    /// Decoding a client's request or encoding a reply.
    pub request: f64,
    /// The fixed part of a replica's turn (one pass of its thread over its inputs): queues, timers, the log's thread.
    pub turn: f64,
    /// The ordering core, for each message between replicas.
    pub message: f64,
    /// The ordering core at the primary, for each command.
    pub order: f64,
    /// Execution of an update by the namespace, on each replica.
    pub execute: f64,
    /// A write of the state store.
    pub store_batch: f64,
    /// Each update in a write of the store, unless [`Cpu::store_updates`] lists its kind.
    pub store_update: f64,
    /// Answering a read from the state.
    pub read: f64,
    /// The log's thread writes a batch.
    pub log_batch: f64,
    /// A FUSE request answered from the mount's cache, including the application's part.
    pub fuse: f64,
    /// Added to `fuse` while a CPU is idle.
    pub fuse_idle: f64,
    /// Added to `fuse` while all CPUs are busy and the FUSE thread has just slept.
    #[serde(default)]
    pub fuse_cold: f64,
    /// A FUSE request that needs a node, including the application's part.
    pub fuse_call: f64,
    /// The mount's own work for a request to a node, without that of the network.
    pub mount_call: f64,
    /// An invalidation of the kernel's cache.
    pub lent: f64,
    /// The WAN emulation delays a packet. Applies only if all processes share one machine.
    pub hold: f64,
    /// The backup, for each entry of a group that the node leads.
    #[serde(default)]
    pub backup: f64,
    /// Overrides of `store_update`, by operation.
    #[serde(default)]
    pub store_updates: BTreeMap<Op, f64>,
    /// Factors on the kernel's and the mount's time, by operation.
    #[serde(default)]
    pub weights: BTreeMap<Op, Weight>,
}

/// A factor on an operation's time in the kernel and the mount. The model charges every FUSE request the same, although
/// real ones differ in work and cache warmth.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Weight {
    /// The factor with one application per mount.
    pub alone: f64,
    /// The factor with 16 or more applications in one directory.
    pub among: f64,
}

impl Weight {
    /// An average operation.
    pub const ONE: Weight = Weight { alone: 1.0, among: 1.0 };

    /// Interpolates between `alone` and `among`, logarithmically in the number of applications.
    #[must_use]
    pub fn of(self, applications: usize) -> f64 {
        let share = (applications.max(1) as f64).log2() / (AMONG as f64).log2();
        self.alone + (self.among - self.alone) * share.min(1.0)
    }
}

impl Cpu {
    /// The cost of this kind of update in a write of the state store.
    #[must_use]
    pub fn store_update_of(&self, op: Op) -> f64 {
        self.store_updates.get(&op).copied().unwrap_or(self.store_update)
    }

    /// The weight of an operation on a mount with this many applications.
    #[must_use]
    pub fn weight_of(&self, op: Op, applications: usize) -> f64 {
        self.weights.get(&op).copied().unwrap_or(Weight::ONE).of(applications)
    }

    /// Applies `change` to every time; the weights are left alone.
    pub(crate) fn each_mut(&mut self, mut change: impl FnMut(&mut f64)) {
        let all = [
            &mut self.wake,
            &mut self.switch,
            &mut self.packet,
            &mut self.frame,
            &mut self.request,
            &mut self.turn,
            &mut self.message,
            &mut self.order,
            &mut self.execute,
            &mut self.store_batch,
            &mut self.store_update,
            &mut self.read,
            &mut self.log_batch,
            &mut self.fuse,
            &mut self.fuse_idle,
            &mut self.fuse_cold,
            &mut self.fuse_call,
            &mut self.mount_call,
            &mut self.lent,
            &mut self.hold,
            &mut self.backup,
        ];
        for cost in all.into_iter().chain(self.store_updates.values_mut()) {
            change(cost);
        }
    }
}

/// The disk of the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Disk {
    /// The minimum time of a flush.
    pub flush_us: f64,
    /// The mean of an exponentially distributed addition.
    pub flush_tail_us: f64,
    /// Added if the kernel's clock has ticked since the last flush, because the file's mtime is written too.
    #[serde(default)]
    pub flush_stamp_us: f64,
    /// Added for each concurrent flush on the same disk.
    #[serde(default)]
    pub flush_beside_us: f64,
    /// Write bandwidth.
    pub mib_per_s: f64,
}

/// The network between machines.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Network {
    /// One-way latency in addition to distance and CPU time.
    pub path_us: f64,
    /// How late the WAN emulation releases a packet.
    pub hold_late_us: f64,
    /// A machine's outgoing bandwidth.
    pub mbit_per_s: f64,
}

impl Calibration {
    /// The built-in table, `benches/calibration.toml`.
    ///
    /// # Panics
    /// Never: a test reads it.
    #[must_use]
    pub fn checked_in() -> Calibration {
        toml::from_str(include_str!("../calibration.toml")).expect("the built-in calibration is valid")
    }

    /// Reads and validates a table.
    ///
    /// # Errors
    /// If the file is unreadable or malformed, or a value is out of range.
    pub fn load(path: &Path) -> Result<Calibration> {
        let bad = |problem: String| Error::File {
            path: path.into(),
            problem,
        };
        let text = std::fs::read_to_string(path).map_err(|error| bad(error.to_string()))?;
        let costs: Calibration = toml::from_str(&text).map_err(|error| bad(error.to_string()))?;
        costs.check().map_err(bad)?;
        Ok(costs)
    }

    /// Checks that all values are in range.
    pub(crate) fn check(&self) -> std::result::Result<(), String> {
        let mut cpu = self.cpu_us.clone();
        let others = [
            self.disk.flush_us,
            self.disk.flush_tail_us,
            self.disk.flush_stamp_us,
            self.disk.flush_beside_us,
            self.network.path_us,
            self.network.hold_late_us,
        ];
        let is_off = |cost: f64| !cost.is_finite() || !(0.0..=1e7).contains(&cost);
        let mut any_off = others.into_iter().any(is_off);
        cpu.each_mut(|cost| any_off |= is_off(*cost));
        if any_off {
            return Err("a cost is negative or exceeds ten seconds".into());
        }
        if !(0.0..=AHEAD_MAX).contains(&self.machine.ahead) {
            return Err(format!("`ahead` must be a fraction from 0 to {AHEAD_MAX}"));
        }
        let mut weights = cpu.weights.values().flat_map(|weight| [weight.alone, weight.among]);
        if !weights.all(|weight| (1.0 / WEIGHT_MAX..=WEIGHT_MAX).contains(&weight)) {
            return Err(format!("weights must be from {} to {WEIGHT_MAX}", 1.0 / WEIGHT_MAX));
        }
        let rates = [self.disk.mib_per_s, self.network.mbit_per_s];
        if rates.iter().any(|rate| !rate.is_finite() || *rate <= 0.0) || !(1..=1024).contains(&self.machine.cpus) {
            return Err("rates must be positive, and the number of CPUs must be 1 to 1024".into());
        }
        Ok(())
    }

    /// Rounds all times to two decimals.
    pub(crate) fn round(&mut self) {
        let rounded = |value: f64| (value * 100.0).round() / 100.0;
        let (cpu, disk, network) = (&mut self.cpu_us, &mut self.disk, &mut self.network);
        let others = [
            &mut disk.flush_us,
            &mut disk.flush_tail_us,
            &mut disk.flush_stamp_us,
            &mut disk.flush_beside_us,
            &mut network.path_us,
            &mut network.hold_late_us,
        ];
        for value in others {
            *value = rounded(*value);
        }
        cpu.each_mut(|value| *value = rounded(*value));
    }

    /// The table as TOML, with a header that names the units.
    ///
    /// # Errors
    /// If it cannot be written as text.
    pub fn to_text(&self) -> Result<String> {
        let body = toml::to_string(self).map_err(|error| Error::Invalid(error.to_string()))?;
        Ok(format!(
            "# What work costs on this machine.\n\
             # CPU and flushes in microseconds, bandwidths as named. Used by `globalfs bench geo --calibration \
             FILE`.\n\n{body}"
        ))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn checked_in_calibration_makes_sense_and_survives_a_round_trip() {
        let costs = Calibration::checked_in();
        costs.check().unwrap();
        assert_eq!(toml::from_str::<Calibration>(&costs.to_text().unwrap()).unwrap(), costs);
    }

    #[test]
    fn weight_goes_from_alone_to_among_with_each_doubling() {
        let weight = Weight { alone: 1.0, among: 2.0 };
        assert_eq!(
            [1, 4, 16, 64].map(|applications| weight.of(applications)),
            [1.0, 1.5, 2.0, 2.0]
        );
        assert_eq!(
            Cpu {
                weights: BTreeMap::new(),
                ..Calibration::checked_in().cpu_us
            }
            .weight_of(Op::Stat, 3),
            1.0
        );
    }

    #[test]
    fn file_of_an_older_version_is_read() {
        let text = Calibration::checked_in().to_text().unwrap();
        let older = text
            .replace("packs = 0.0", "packs = 0.9")
            .replace("pace = 0.0", "pace = 136.42");
        assert_ne!(older, text);
        assert!(toml::from_str::<Calibration>(&text.replace("ahead", "ahed")).is_err());
        assert_eq!(
            toml::from_str::<Calibration>(&older).unwrap(),
            Calibration::checked_in()
        );
    }
}
