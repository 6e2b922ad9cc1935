//! The test bench of the table of promises: a simulated cluster, and the loss of the region `us` that ends it.
//!
//! The *table of promises* tests that no action silently breaks a *promise*, a protection of a directory tree such as
//! copies in a second region. A *cell* is one test: one tree, one kind of promise, and one action. A *part* is the
//! cells that try one action against all kinds of promise. They share one bench, whose cluster has one server in each
//! of `us`, `eu` and `ap`.
//!
//! A host runs a `globalfs` command in one of three ways: `run` accepts any exit code, `must` requires success, and
//! `insist` repeats the command a few times while it fails transiently, and leaves the last code to the caller.

use std::thread::{self, sleep};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use fs_client::Durability;
use parking_lot::Mutex;
use sim_machine::cloud::Contents;

use super::cell::Cell;
use super::s3::Gateway;
use crate::fleet::Fleet;
use crate::host::{Host, eventually};
use crate::mount::Mount;
use crate::report::{self, Checked, Failure, note, require};

pub const US: usize = 0;
pub const EU: usize = 1;
pub const AP: usize = 2;
/// The time in which background work, such as copies and the backup, must catch up.
pub const PATIENCE: Duration = Duration::from_mins(2);
/// The section `timeouts` of `cluster.toml`.
const TIMEOUTS: &str = "election = '2s'\nsession = '15s'\ncollect = '4s'\nstray = '10m'\nlag = '20s'\n";
const CELLS_AT_ONCE: usize = 8;
/// Mounts learn of new rules and borders within this time.
const SETTLING: Duration = Duration::from_secs(7);
/// All replicas apply a committed entry within this time.
const REPLICATION_DELAY: Duration = Duration::from_millis(500);

pub struct Bench {
    pub fleet: Mutex<Fleet>,
    pub operator: Host,
    /// The mount in `us` through which cells work by default.
    pub mount: Mount,
    /// A mount in `us` with `durability=fsync`, whose updates go through a journal.
    pub journal: Mount,
    /// The mount in `ap`, which reads the files after `us` has died.
    pub reader: Mount,
    pub gateway: Gateway,
}

impl Bench {
    /// Founds the cluster with `setup` and `join`, or else with `init`.
    pub fn start(uses_setup: bool) -> Checked<Bench> {
        let mut fleet = if uses_setup {
            Fleet::set_up(&[1, 1, 1], TIMEOUTS, false)?
        } else {
            Fleet::init(3, TIMEOUTS)?
        };
        // The operator's machine must outlive `us`.
        let operator = fleet.authority.as_ref().unwrap_or(&fleet.servers[AP]).clone();
        let bench = Bench {
            operator,
            mount: Mount::start(&fleet.add_client(US)?, Durability::Call)?,
            journal: Mount::start(&fleet.add_client(US)?, Durability::Fsync)?,
            reader: Mount::start(&fleet.add_client(AP)?, Durability::Call)?,
            gateway: Gateway::start(&fleet.add_client(US)?)?,
            fleet: Mutex::new(fleet),
        };
        bench.mount.make_directories("/us")?;
        bench.create_surviving_group("us,eu,ap")?;
        Ok(bench)
    }

    /// Creates the group that `--survive` uses for these regions, so that cells which run at once do not race to
    /// create it.
    pub fn create_surviving_group(&self, regions: &str) -> Checked {
        self.mount.make_directories(&format!("/{regions}"))?;
        self.operator
            .insist(&format!("place set /{regions} --survive {regions}"))?
            .expect(&[0])
            .map(drop)
    }

    /// Gives the cells their trees and promises, and takes the snapshot `before`.
    pub fn prepare<'b>(&self, cells: Vec<Cell<'b>>) -> Checked<Vec<Cell<'b>>> {
        let cells = each(cells, Cell::prepare);
        self.operator.must("data status --wait")?;
        self.operator.must("snapshot create / before")?;
        self.mount.catch_up()?;
        Ok(cells)
    }

    /// The blobs in these regions' buckets.
    pub fn stored(&self, regions: &[usize]) -> Vec<Bytes> {
        regions
            .iter()
            .flat_map(|region| self.fleet.lock().buckets[*region].blobs())
            .collect()
    }

    /// Destroys `us` with its bucket, and checks that each cell's promised files are still readable and in the backup.
    pub fn destroy_and_read(&self, cells: Vec<Cell<'_>>) -> Checked {
        self.operator.must("data status --wait")?;
        let cells = each(cells, Cell::remember_files);
        self.await_backup()?;
        self.reader.catch_up()?;
        // The reader has asked the primaries, and never reads an older state again. History keeps even idle logs
        // growing, so its own region's replicas may still lack the last entry that it has seen.
        sleep(REPLICATION_DELAY);

        note("", "region us dies with its bucket");
        let bucket = self.fleet.lock().buckets[US].clone();
        let servers = self.fleet.lock().servers.clone();
        let hosts = servers
            .iter()
            .chain([&self.mount.host, &self.journal.host, self.gateway.host()]);
        hosts
            .filter(|host| host.region == US)
            .for_each(|host| host.machine.halt());
        bucket.reset_to(&Contents::default());
        let cells = each(cells, |cell| cell.check_after_loss());

        let verified = self.operator.run("backup verify")?;
        for cell in each(cells, |cell| cell.check_backup(&verified)) {
            report::count(if cell.fatal_step.is_some() {
                "interrupted cells"
            } else {
                "whole cells"
            });
        }
        Ok(())
    }

    /// Waits until the cluster says that a restore would bring back all that was acknowledged.
    fn await_backup(&self) -> Checked {
        // The status gives whole seconds, so one second is added as a margin.
        let wanted = SystemTime::now() + Duration::from_secs(1);
        // The backup is polled below and needs no pause. This one lets the mounts catch up before `us` dies.
        sleep(SETTLING);
        eventually(PATIENCE, || {
            let status = self.operator.run("backup status --json")?.json();
            let reached = status["restorable_to"]
                .as_str()
                .map(humantime::parse_rfc3339)
                .transpose()?;
            require(reached > Some(wanted), "the backup does not advance", status)
        })
    }
}

/// Runs `work` on all cells, several at a time. Reports the cells that fail, and returns the others.
pub fn each<'b>(cells: Vec<Cell<'b>>, work: impl Fn(&mut Cell<'b>) -> Checked + Sync) -> Vec<Cell<'b>> {
    let left = Mutex::new(cells.into_iter());
    let next = || left.lock().next();
    let passed = Mutex::new(Vec::new());
    let worker = || {
        while let Some(mut cell) = next() {
            match work(&mut cell) {
                Ok(()) => passed.lock().push(cell),
                Err(Failure { kind, detail }) => report::fail(Failure::new(
                    kind,
                    format!("{cell}: {detail}; the command said: {:?}", cell.said),
                )),
            }
        }
    };

    thread::scope(|scope| (0..CELLS_AT_ONCE).for_each(|_| _ = scope.spawn(worker)));
    passed.into_inner()
}
