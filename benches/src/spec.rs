//! Experiments: a question, base settings, and the settings to sweep. Each combination of settings is a *point*.
//!
//! An *application* is a simulated program that uses a mount. A region *follows* a group if it has a learner (a
//! non-voting replica) of it. *The talk* is the one that presented the research prototype of GlobalFS.

pub use cluster::config::Follow;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::world::FAULT_AT_MS;

/// The regions of the talk's first figure.
pub const TALK_REGIONS: usize = 3;
/// In the scaling figure, runs in which every region follows every group have at most this many regions, because the
/// time to simulate them grows with the square of that number.
const FOLLOWING_REGIONS_MAX: usize = 9;
const SEEDS_MAX: usize = 100;

/// A `follow` setting in a caption.
pub(crate) fn following(follow: Follow) -> &'static str {
    match follow {
        Follow::Nothing => "without following",
        Follow::All => "following",
        Follow::Auto => "following what is read",
    }
}

/// One application's operation.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    strum::EnumIter,
    strum::EnumString,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Op {
    /// Open and read a small file that this mount has not read before: a lookup, then a read of the content.
    Read,
    /// Read a small file again: the mount answers from its cache.
    Reread,
    /// Look up a name that this mount has not cached.
    Stat,
    /// Create a file, write its content, close it: one update.
    Create,
    /// Overwrite a small file: one update.
    Write,
    /// Make a directory.
    Mkdir,
    /// Change a mode.
    Chmod,
    /// Rename inside a directory.
    Rename,
    /// Remove a file.
    Unlink,
    /// Rename between the own subtree and a remote one: an update of two groups.
    Move,
}

impl Op {
    /// Its name on the command line and in files.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The subtree of an operation, relative to the application's region.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    strum::EnumString,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Scope {
    /// The own region's.
    Local,
    /// Another region's.
    Remote,
    /// The global group's.
    Global,
    /// The own region's and another one's.
    Cross,
}

impl Scope {
    /// The name in options and reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// How commands are ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Ordering {
    /// Only commands that conflict wait for each other.
    ConflictAware,
    /// Classic atomic multicast: the same code, but every command conflicts with every other.
    Classic,
    /// Deterministic merge of a local and a global stream, as Multi-Ring Paxos does: a model of its own
    /// ([`crate::merge`]).
    DeterministicMerge,
}

impl Ordering {
    /// The name in files and reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A fault injected 10 s into the measured time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Fault {
    /// No fault.
    None,
    /// The node of the first region's primary stops for good.
    PrimaryDies,
    /// The last region is cut off for 30 s.
    RegionCut,
    /// The last region stops for good, clients and all.
    RegionDies,
}

impl Fault {
    /// The name in files and reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Settings of one run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Point {
    /// How many regions, each with a subtree and a group of its own.
    pub regions: usize,
    /// Distances: a preset, a file, or one round trip between all regions such as `80ms`.
    pub rtt: String,
    /// Voters of each region's group, all in that region, on as many machines.
    pub voters: usize,
    /// The groups that each region follows: all (`true`, as after `globalfs init`), those that the servers choose
    /// (`"auto"`, the default of clusters), or none (`false`).
    pub follow: Follow,
    /// Applications in each region, each with one operation under way.
    pub clients: usize,
    /// Mounts in each region, each on a machine of its own; applications are spread over them.
    pub mounts: usize,
    /// The operations, picked uniformly at random.
    pub ops: Vec<Op>,
    /// The share of operations in the region's own subtree.
    pub locality: f64,
    /// The scope of the remaining operations.
    pub elsewhere: Scope,
    /// This share of commands moves files between the own subtree and another region's.
    pub multi_group: f64,
    /// How commands are ordered.
    pub ordering: Ordering,
    /// Bytes of a file.
    pub size: usize,
    /// The mean pause between two operations of an application.
    pub think_ms: f64,
    /// Unmeasured time at the start.
    pub warmup_ms: u64,
    /// Measured time.
    pub duration_ms: u64,
    /// The fault to inject.
    pub fault: Fault,
    /// Applications in the last region that read the first region's subtree from a local learner.
    pub far_readers: usize,
    /// All nodes and mounts share one machine, as `globalfs up` has it.
    pub one_machine: bool,
    /// The applications of a region share one directory, which the kernel locks for each change of a name. Otherwise
    /// they run as if each had its own.
    pub one_folder: bool,
}

impl Default for Point {
    fn default() -> Self {
        Point {
            regions: 3,
            rtt: "geo3".into(),
            voters: 3,
            follow: Follow::All,
            clients: 64,
            mounts: 4,
            ops: vec![Op::Create],
            locality: 1.0,
            elsewhere: Scope::Remote,
            multi_group: 0.0,
            ordering: Ordering::ConflictAware,
            size: 1024,
            think_ms: 0.0,
            warmup_ms: 500,
            duration_ms: 1_000,
            fault: Fault::None,
            far_readers: 0,
            one_machine: false,
            one_folder: false,
        }
    }
}

impl Point {
    /// Validates the settings.
    ///
    /// # Errors
    /// The first setting that is out of range.
    pub fn check(&self) -> Result<()> {
        let fail = |problem: String| Err(Error::Invalid(problem));
        if !(1..=32).contains(&self.regions) {
            return fail(format!("{} regions: the number must be 1 to 32", self.regions));
        }
        if !matches!(self.voters, 1 | 3 | 5) {
            return fail(format!("{} voters: the number must be 1, 3 or 5", self.voters));
        }
        if self.clients > 100_000 || self.mounts == 0 || self.mounts > 1_000 {
            return fail("a region must have at most 100000 applications, and 1 to 1000 mounts".into());
        }
        if ![self.locality, self.multi_group]
            .iter()
            .all(|share| (0.0..=1.0).contains(share))
        {
            return fail("shares must be from 0 to 1".into());
        }
        if self.ops.is_empty() || self.size == 0 || self.size > 4096 {
            return fail(
                "at least one operation is required, and files must have 1 to 4096 bytes (the limit for inline data)"
                    .into(),
            );
        }
        if self.duration_ms == 0 || self.duration_ms + self.warmup_ms > 3_600_000 {
            return fail("durations must be above zero and at most one hour".into());
        }
        if self.fault != Fault::None && self.duration_ms <= FAULT_AT_MS {
            return fail(format!(
                "a fault is injected after {FAULT_AT_MS} ms, so duration_ms must be above that"
            ));
        }
        if !self.think_ms.is_finite() || self.think_ms < 0.0 {
            return fail("pauses must not be negative".into());
        }
        if self.far_readers > 0 && self.regions < 2 {
            return fail("far readers need at least two regions".into());
        }
        Ok(())
    }

    /// The point in a few words.
    #[must_use]
    pub fn label(&self) -> String {
        let ops: Vec<&str> = self.ops.iter().map(|op| op.name()).collect();
        let mut words = vec![format!("{} regions", self.regions), self.rtt.clone(), ops.join("+")];
        if self.locality < 1.0 {
            words.push(format!(
                "{} % local, else {}",
                percent(self.locality),
                self.elsewhere.name()
            ));
        }
        if self.follow != Follow::All {
            words.push(following(self.follow).into());
        }
        if self.multi_group > 0.0 {
            words.push(format!("{} % multi-group", percent(self.multi_group)));
        }
        if self.ordering != Ordering::ConflictAware {
            words.push(self.ordering.name().into());
        }
        if self.fault != Fault::None {
            words.push(self.fault.name().into());
        }
        if self.far_readers > 0 {
            words.push(format!("{} far readers, {} writers", self.far_readers, self.clients));
        }
        words.join(", ")
    }
}

/// A share as a number of percent.
#[must_use]
pub fn percent(share: f64) -> f64 {
    (share * 10_000.0).round() / 100.0
}

/// How the results are drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Figure {
    /// Bars of throughput.
    Bars,
    /// Lines of throughput per region, relative to that of the smallest cluster.
    Normalised,
    /// A table of medians by distance, shaded.
    Heat,
    /// Latency against the share of multi-group commands.
    Convoy,
    /// Throughput and latency over time.
    Timeline,
    /// Lag and reads in a far region.
    Lag,
    /// Traffic between regions.
    Cost,
    /// The two figures of the GlobalFS talk: throughput in three regions, and per region as regions are added.
    Talk,
    /// Bars of throughput per region, one region being 100 %, as medians over the seeds.
    Scaling,
}

/// Settings that are run in all combinations.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Sweep {
    /// See [`Point::regions`].
    pub regions: Vec<usize>,
    /// See [`Point::rtt`].
    pub rtt: Vec<String>,
    /// One operation each, see [`Point::ops`].
    pub ops: Vec<Op>,
    /// See [`Point::locality`].
    pub locality: Vec<f64>,
    /// One scope for all operations: sets [`Point::locality`] and [`Point::elsewhere`].
    pub scope: Vec<Scope>,
    /// See [`Point::multi_group`].
    pub multi_group: Vec<f64>,
    /// See [`Point::ordering`].
    pub ordering: Vec<Ordering>,
    /// See [`Point::fault`].
    pub fault: Vec<Fault>,
    /// See [`Point::clients`].
    pub clients: Vec<usize>,
    /// See [`Point::follow`].
    pub follow: Vec<Follow>,
}

/// An experiment as a file has it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Experiment {
    /// A short identifier.
    pub name: String,
    /// The heading in the report.
    pub title: String,
    /// The question that the experiment answers.
    pub question: String,
    /// The limits of its figures.
    #[serde(default)]
    pub caveat: String,
    /// The kind of plot.
    pub figure: Figure,
    /// How many consecutive seeds each point is run with.
    #[serde(default = "one_seed")]
    pub seeds: usize,
    /// Settings common to all points.
    #[serde(default)]
    pub base: Point,
    /// Settings that vary.
    #[serde(default)]
    pub sweep: Sweep,
}

fn one_seed() -> usize {
    1
}

impl Experiment {
    /// Parses an experiment from TOML.
    ///
    /// # Errors
    /// If the text or one of its points is invalid.
    pub fn parse(text: &str) -> Result<Experiment> {
        let experiment: Experiment = toml::from_str(text).map_err(|error| Error::Invalid(error.to_string()))?;
        experiment.points()?;
        Ok(experiment)
    }

    /// All combinations of the swept settings, except impossible ones such as remote operations with a single region.
    ///
    /// # Errors
    /// If the number of seeds or a point's setting is out of range.
    pub fn points(&self) -> Result<Vec<Point>> {
        if !(1..=SEEDS_MAX).contains(&self.seeds) {
            return Err(Error::Invalid(format!(
                "{} seeds: the number must be 1 to {SEEDS_MAX}",
                self.seeds
            )));
        }

        let sweep = &self.sweep;
        let mut points = vec![self.base.clone()];
        points = each(points, &sweep.follow, |point, &follow| point.follow = follow);
        points = each(points, &sweep.fault, |point, &fault| point.fault = fault);
        points = each(points, &sweep.ordering, |point, &ordering| point.ordering = ordering);
        points = each(points, &sweep.multi_group, |point, &share| point.multi_group = share);
        points = each(points, &sweep.ops, |point, &op| point.ops = vec![op]);
        points = each(points, &sweep.locality, |point, &share| point.locality = share);
        if sweep.scope.is_empty() {
            // Moves are between subtrees, wherever the other operations are.
            for point in points.iter_mut().filter(|point| point.ops == [Op::Move]) {
                (point.elsewhere, point.locality) = (Scope::Cross, 0.0);
            }
            points.dedup();
        }
        points = each(points, &sweep.scope, |point, &scope| {
            point.elsewhere = scope;
            point.locality = if scope == Scope::Local { 1.0 } else { 0.0 };
        });
        points = each(points, &sweep.rtt, |point, rtt| point.rtt.clone_from(rtt));
        points = each(points, &sweep.clients, |point, &clients| point.clients = clients);
        points = each(points, &sweep.regions, |point, &regions| point.regions = regions);

        points.retain(Point::is_possible);
        if self.figure == Figure::Talk {
            points.retain(|point| point.locality >= 1.0 || point.regions == TALK_REGIONS);
        }
        if self.figure == Figure::Scaling {
            points.retain(|point| point.follow != Follow::All || point.regions <= FOLLOWING_REGIONS_MAX);
        }
        points.dedup();
        points.iter().try_for_each(Point::check)?;
        Ok(points)
    }
}

impl Point {
    /// False if the settings contradict each other. The cross scope and a workload of only moves require each other,
    /// and a single region can have neither moves nor a purely remote workload.
    fn is_possible(&self) -> bool {
        let cross = self.elsewhere == Scope::Cross && self.locality < 1.0;
        let moves = self.ops == [Op::Move];
        let alone = self.regions == 1 && (moves || self.multi_group > 0.0);
        let remote_alone = self.regions == 1 && self.locality == 0.0 && self.elsewhere != Scope::Global;
        cross == moves && !alone && !remote_alone
    }
}

/// Replaces each point by one copy per value, changed by `set`. Without values the points stay as they are.
fn each<T>(points: Vec<Point>, values: &[T], set: impl Fn(&mut Point, &T)) -> Vec<Point> {
    if values.is_empty() {
        return points;
    }
    let with = |point: &Point| {
        let changed = values.iter().map(|value| {
            let mut point = point.clone();
            set(&mut point, value);
            point
        });
        changed.collect::<Vec<_>>()
    };
    points.iter().flat_map(with).collect()
}
