//! A cell of the table: one directory tree with one promise, and the checks that the promise still holds.
//!
//! A cell named `c001` has the promised tree `/c001/tree`, with the parent `/c001` and the child `/c001/tree/child`. A
//! command may end the promise only if its `ended_promises` name the path or the cell's group. The path is then
//! *released*, and the checks skip it. A killed command prints no report, so its warnings count instead.
//!
//! A *promise* is a protection of the tree, such as copies in a second region. The *action* is the command, or the
//! calls, that the cell tests against it. A command's *steps* are the points at which it can be interrupted. The
//! *bench* is the simulated cluster, which in the end loses the region `us`.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use fs_client::{Errno, Error, FileKind, OpenOptions};
use serde::{Deserialize, Serialize};

use super::bench::{AP, Bench, EU, US};
use crate::host::{Done, items, with_json};
use crate::mount::{self, Mount};
use crate::report::{self, Checked, Failure, require};
use crate::steps;

const QUOTA_BYTES: u64 = 1 << 20;
/// The size of a cell's files, each of which becomes one blob.
const FILE_BYTES: usize = 8000;
/// The words by which a message says that a promise ends.
const WARNINGS: [&str; 5] = ["ends", "breaks", "will not", "inherit their", "deleted"];
/// The exit codes of a command that declines, as opposed to one that finds the cluster unwell: failed, wrong usage,
/// partly done, not permitted, and in conflict.
const REFUSALS: [u8; 5] = [1, 2, 6, 7, 9];

/// The kinds of promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `data set --regions`: copies in a second region, made in the background.
    Copies,
    /// `data set --sync 1`: the second copy exists before a write is acknowledged.
    Sync,
    /// `place set --survive`: the tree stays readable and writable after the loss of a region.
    Survive,
    /// `data set --only` on a tree that has a group of its own.
    Only,
    /// A rule of `place auto`.
    PlacementRule,
    /// An encrypted subvolume.
    Encryption,
    /// A subvolume with a limit of `QUOTA_BYTES`.
    Quota,
}

impl Kind {
    pub const ALL: [Kind; 7] = [
        Kind::Copies,
        Kind::Sync,
        Kind::Survive,
        Kind::Only,
        Kind::PlacementRule,
        Kind::Encryption,
        Kind::Quota,
    ];

    pub fn waits_for_copies(self) -> bool {
        matches!(self, Kind::Sync | Kind::Survive)
    }
}

/// The directory that an action names, relative to the promised tree. That directory is the cell's *target*.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Place {
    Tree,
    Parent,
    Child,
}

impl Place {
    pub const ALL: [Place; 3] = [Place::Tree, Place::Parent, Place::Child];

    pub fn name(self) -> &'static str {
        self.into()
    }
}

pub struct Cell<'b> {
    pub bench: &'b Bench,
    pub kind: Kind,
    pub place: Place,
    /// The command is killed after this many steps.
    pub fatal_step: Option<usize>,
    /// The cell's name. No other cell's name contains it, so a search for it in a command line finds only this cell.
    pub name: String,
    /// The current path of the promised tree.
    pub tree: String,
    /// All that the cell's commands have printed.
    pub said: String,
    /// The paths and groups whose promises those commands have ended.
    pub ended: BTreeSet<String>,
    /// How many steps the last command has taken.
    pub steps: usize,
    /// Whether the action was declined. A killed command does not count as declined.
    pub is_refused: bool,
    /// The contents that were written into the tree. If it is encrypted, no bucket may have them in plain text.
    pub secrets: Vec<Bytes>,
    /// The paths and contents of the files that must survive the loss of `us`. Set by `remember_files`.
    promised: Vec<(String, Bytes)>,
}

impl fmt::Display for Cell<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:?})", self.name, self.kind)?;
        self.fatal_step
            .map_or(Ok(()), |step| write!(f, ", killed at step {step}"))
    }
}

impl<'b> Cell<'b> {
    pub fn new(bench: &'b Bench, kind: Kind, place: Place, fatal_step: Option<usize>) -> Cell<'b> {
        let name = format!("c{:0>3}", bench.fleet.lock().fresh(""));
        Cell {
            bench,
            kind,
            place,
            fatal_step,
            tree: format!("/{name}/tree"),
            name,
            said: String::new(),
            ended: BTreeSet::new(),
            steps: 0,
            is_refused: false,
            secrets: Vec::new(),
            promised: Vec::new(),
        }
    }

    fn parent(&self) -> String {
        format!("/{}", self.name)
    }

    pub fn child(&self) -> String {
        format!("{}/child", self.tree)
    }

    pub fn target(&self) -> String {
        match self.place {
            Place::Tree => self.tree.clone(),
            Place::Parent => self.parent(),
            Place::Child => self.child(),
        }
    }

    /// Fills in the placeholders of a command line or path:
    ///
    /// - `{name}`, `{tree}`, `{target}`: the cell's name, its promised tree, and the directory that its action names.
    /// - `{source}`: an unprotected directory that has the shape of the parent.
    /// - `{counterpart}`: the directory in `{source}` that corresponds to the target.
    /// - `{foreign}`: the only file in `{source}`.
    pub fn expand(&self, text: &str) -> String {
        text.replace("{foreign}", "{source}/tree/child/foreign")
            .replace("{source}", "/us/{name}")
            .replace("{counterpart}", "/us{target}")
            .replace("{target}", &self.target())
            .replace("{tree}", &self.tree)
            .replace("{name}", &self.name)
    }

    /// Creates the source and the tree, each with one file, and makes the cell's promise.
    pub fn prepare(&mut self) -> Checked {
        let bench = self.bench;
        self.write(&bench.mount, &self.expand("{foreign}"))?;
        bench.mount.make_directories(&self.parent())?;
        let options = match self.kind {
            Kind::Encryption => Some("--encrypt --key-saved".to_owned()),
            Kind::Quota => Some(format!("--bytes {QUOTA_BYTES}B")),
            _ => None,
        };
        if let Some(options) = options {
            bench
                .operator
                .insist(&format!("subvolume create {} {options}", self.tree))?
                .expect(&[0])?;
        }

        // The gateway removes only the directories that it has made.
        let old = format!("{}/old", self.child());
        bench.gateway.put(&old, self.content(&old))?;
        bench.mount.catch_up()?;

        let lines: &[&str] = match self.kind {
            Kind::Copies => &["place set /{name} --group us", "data set {tree} --tree --regions us,eu"],
            Kind::Sync => &[
                "place set /{name} --group us",
                "data set {tree} --tree --regions us,eu --sync 1",
            ],
            // The way to the tree must outlive the writer's region too.
            Kind::Survive => &[
                "place set /{name} --group global",
                "place set {tree} --survive us,eu,ap",
            ],
            Kind::Only => &[
                "group create {name} --on ap-1",
                "place set {tree} --group {name}",
                "data set {tree} --only eu",
            ],
            Kind::PlacementRule => &["place auto {tree}"],
            Kind::Encryption | Kind::Quota => &[],
        };
        lines
            .iter()
            .try_for_each(|line| bench.operator.must(&self.expand(line)).map(drop))
    }

    /// The content for a file at `path`, which is added to `secrets` if the path is in the tree.
    pub fn content(&mut self, path: &str) -> Bytes {
        let content = mount::content(path, FILE_BYTES);
        if is_within(path, &self.tree) {
            self.secrets.push(content.clone());
        }
        content
    }

    pub fn write(&mut self, mount: &Mount, path: &str) -> Checked {
        let written = mount
            .make_directories(mount::split(path).0)
            .and_then(|()| mount.create(path, self.content(path)));
        written.map_err(|error| Failure::new("a write fails", format!("{path}: {error}")))
    }

    /// Runs the cell's command, and kills it at `fatal_step`, if set. A refusal is no failure.
    pub fn run(&mut self, line: &str) -> Checked {
        let command = self.bench.operator.start(&with_json(&self.expand(line)), "");
        self.steps = steps::follow(&command, self.fatal_step);
        let done = command.finish()?;
        self.hear(&done);
        self.is_refused = done.code != 0 && !done.is_killed;

        require(
            self.steps > 0 || self.fatal_step.is_none(),
            "a command shows no step at which to interrupt it",
            line,
        )?;
        if self.is_refused {
            done.expect(&REFUSALS).map(drop)
        } else {
            Ok(())
        }
    }

    /// Notes the result of the cell's calls, which may be refused.
    pub fn attempt(&mut self, result: fs_client::Result<()>) -> Checked {
        self.is_refused = result.is_err();
        match result {
            Err(Error::Posix(Errno::EXDEV | Errno::EPERM | Errno::EBUSY)) => Ok(()),
            other => Ok(other?),
        }
    }

    /// The lines of the unfinished commands that mention `subject`.
    fn unfinished(&self, subject: &str) -> Checked<Vec<String>> {
        let status = self.bench.operator.run("status --json")?.json();
        let lines = items(&status["unfinished_commands"]).filter_map(|command| command["line"].as_str());
        Ok(lines.filter(|line| line.contains(subject)).map(String::from).collect())
    }

    /// Runs each unfinished command that mentions `subject`, by the line that `status` prints. That line must finish
    /// the command, or be refused as the command would have been.
    pub fn repeat(&mut self, subject: &str) -> Checked {
        for line in self.unfinished(subject)? {
            let done = self.bench.operator.run(&with_json(&line))?.expect(&[0, 2, 9])?;
            self.hear(&done);
            require(
                done.code != 0 || self.unfinished(subject)?.is_empty(),
                "a repeated command leaves its record",
                line,
            )?;
        }
        Ok(())
    }

    /// Notes which promises a command has ended.
    fn hear(&mut self, done: &Done) {
        self.said += &done.said();
        let report = done.json();
        let reported = items(&report["ended_promises"]).filter_map(|subject| subject.as_str());
        self.ended.extend(reported.map(String::from));
        if !done.is_killed {
            return;
        }

        let group = format!("group {}", self.name);
        for line in done.stderr.lines() {
            if !WARNINGS.iter().any(|words| has_words(line, words)) {
                continue;
            }
            if line.contains(&format!("{group} has")) || line.contains(&format!("{group} have")) {
                self.ended.insert(group.clone());
            }
            let words = line.split(|c: char| !c.is_alphanumeric() && !"/-_".contains(c));
            self.ended
                .extend(words.filter(|word| word.starts_with('/')).map(String::from));
        }
    }

    /// Whether a command has said that `path` loses its promise. A command on the parent cannot release a promise of
    /// `--survive`.
    fn is_released(&self, path: &str) -> bool {
        if self.kind == Kind::Survive && self.place == Place::Parent {
            return false;
        }
        let group = format!("group {}", self.name);
        self.ended
            .iter()
            .any(|subject| *subject == group || is_within(path, subject))
    }

    /// The files that are still promised.
    fn files(&self) -> Checked<Vec<(String, Bytes)>> {
        let all = match self.bench.mount.walk(&self.tree) {
            Err(Error::Posix(Errno::ENOENT)) => Vec::new(),
            all => all?,
        };
        let promised = all
            .iter()
            .filter(|(path, kind)| *kind == FileKind::File && !path.contains(".globalfs-") && !self.is_released(path));
        promised
            .map(|(path, _)| Ok((path.clone(), self.bench.mount.read(path)?)))
            .collect()
    }

    /// Checks that a synchronous promise has a copy of each file outside `us`. The copies must exist as soon as the
    /// action has ended.
    pub fn check_second_copies(&self) -> Checked {
        if !self.kind.waits_for_copies() {
            return Ok(());
        }
        let stored = self.bench.stored(&[EU, AP]);
        self.bench.mount.catch_up()?;
        self.files()?
            .iter()
            .try_for_each(|(path, content)| require(stored.contains(content), "a file has no second copy", path))
    }

    /// Writes new files into the tree, which the later checks of copies cover too. Also checks the promises that are
    /// not about copies: encryption, the quota and the placement rule.
    pub fn check_new_files(&mut self) -> Checked {
        let bench = self.bench;
        bench.mount.catch_up()?;
        if self.is_released(&self.tree) {
            return Ok(());
        }
        for directory in [self.tree.clone(), self.child()] {
            self.write(&bench.mount, &format!("{directory}/new-{}", self.secrets.len()))?;
        }

        match self.kind {
            Kind::Encryption => {
                let is_hidden = bench
                    .stored(&[US, EU, AP])
                    .iter()
                    .all(|blob| !self.secrets.contains(blob));
                require(is_hidden, "a bucket has plain contents", &self.tree)
            }
            Kind::Quota if self.fatal_step.is_none() || self.unfinished(&self.name)?.is_empty() => self.check_quota(),
            Kind::PlacementRule => {
                let listed = bench.operator.must("place list --json")?.json();
                require(
                    items(&listed["rules"]).any(|rule| rule["path"] == self.tree),
                    "a rule is gone",
                    &self.tree,
                )
            }
            _ => Ok(()),
        }
    }

    /// Checks that a file cannot grow beyond the quota.
    fn check_quota(&self) -> Checked {
        let large = format!("{}/large", self.child());
        let grown = self.bench.mount.at(&large, |client, path| async move {
            let file = client.open(&path, OpenOptions::write_only().create(0o644)).await?;
            let open = client.fs().table().file(file.stat().await?.ino).ok_or(Errno::EBADF)?;
            client
                .fs()
                .writes()
                .allocate(&open, 0, QUOTA_BYTES + 1, 0, false)
                .await?;
            file.sync().await
        });
        require(
            matches!(grown, Err(Error::Posix(Errno::EDQUOT))),
            "a quota is gone",
            format!("{grown:?}"),
        )?;
        Ok(self.bench.mount.remove_all(&large)?)
    }

    /// Records the files that must survive the loss of `us`, if the cell's promise is about copies.
    pub fn remember_files(&mut self) -> Checked {
        if matches!(self.kind, Kind::Copies | Kind::Sync | Kind::Survive | Kind::Only) {
            self.promised = self.files()?;
        }
        Ok(())
    }

    /// Reads the promised files after the loss of `us`. Under `--survive`, the tree must also take a write.
    pub fn check_after_loss(&mut self) -> Checked {
        for (path, content) in &self.promised {
            let read = self
                .bench
                .reader
                .read(path)
                .map_err(|error| Failure::new("a promised file is lost", format!("{path}: {error}")))?;
            require(read == content, "a promised file has other bytes", path)?;
            report::count("files read after a loss");
        }
        if self.kind == Kind::Survive && !self.is_released(&self.child()) {
            self.write(&self.bench.reader, &format!("{}/afterwards", self.child()))?;
        }
        Ok(())
    }

    /// Checks that the backup has the promised files. `verified` is the run of `backup verify`, which lists what a
    /// restore would lack.
    pub fn check_backup(&self, verified: &Done) -> Checked {
        if self.promised.is_empty() {
            return Ok(());
        }
        // Exit code 5 says that problems were found. They may concern other cells.
        require(matches!(verified.code, 0 | 5), &verified.outcome, &verified.stderr)?;
        let mut paths = self
            .promised
            .iter()
            .map(|(path, _)| path.clone())
            .chain([self.tree.clone(), self.parent()]);
        paths.try_for_each(|path| {
            require(
                verified.stdout.split([':', ' ', '\n']).all(|word| word != path),
                "the backup lacks a promised file",
                &path,
            )
        })
    }
}

/// Whether the line has these whole words: "sends" does not count as "ends".
fn has_words(line: &str, words: &str) -> bool {
    let spaced = line.replace(|c: char| !c.is_alphanumeric(), " ");
    format!(" {spaced} ").contains(&format!(" {words} "))
}

fn is_within(path: &str, top: &str) -> bool {
    path.strip_prefix(top)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
