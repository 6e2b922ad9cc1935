//! Starts the node and the mount of a machine that `setup` or `join` has prepared.
//!
//! They run either as the package's systemd units or, with `--dir`, without systemd. Before a server is committed to a
//! cluster, its unit is started once for a *rehearsal*: the unit tries the bucket with its own user, environment and
//! sandbox, and exits.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context;
use cluster::config::Cluster;
use cluster::config::home::Home;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::progress::Progress;
use datastore::BucketConfig;
use fs_fuse::mounts;
use setup::rehearsal;

use crate::cache::sharing::ShareCache;
use crate::node::{self, FirstStart};
use crate::program::{self, Program};

/// The directory that the node's unit may write.
pub const SYSTEM_HOME: &str = "/var/lib/globalfs";
/// Where units and commands look for the configuration.
pub const SYSTEM_FILE: &str = "/etc/globalfs/cluster.toml";
/// How long the unit stays up after a rehearsal. The command stops it long before, unless the command was interrupted.
const REHEARSAL_LINGER: Duration = Duration::from_secs(3);
/// The stack size of the thread that waits for a new server's replicas.
const WAITER_STACK_BYTES: usize = 8 << 20;

/// Who runs a machine's node and mount.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The package's units.
    Systemd,
    /// This process.
    Foreground,
    /// A mount runs in the background.
    Background,
}

/// How to start a machine.
pub struct Launch {
    /// Who runs the machine's node and mount.
    pub mode: Mode,
    /// The absolute path at which to mount the volume, if any.
    pub mount: Option<PathBuf>,
    /// The new default for the machine's mounts, if it is to change.
    pub share_cache: Option<ShareCache>,
    /// For a node that runs in the foreground.
    pub tuning: node::Tuning,
}

impl Launch {
    /// Fails if `start` would fail, so that no token is spent on a machine that cannot start. Also creates the mount
    /// point, and resolves its path.
    pub fn check(&mut self, is_server: bool) -> Result {
        let invalid = |problem| Err(Failure::new(ErrorKind::InvalidInput, problem));
        match (self.mode, is_server, &self.mount) {
            (Mode::Background, true, _) => return invalid("a server with --dir needs --foreground"),
            (Mode::Foreground, true, Some(_)) => {
                return invalid("a server in the foreground cannot --mount: run `globalfs mount` beside it");
            }
            (Mode::Foreground, false, None) => {
                return invalid("a client has nothing to run in the foreground without --mount");
            }
            (Mode::Systemd, ..) => check_system(is_server || self.mount.is_some())?,
            _ => {}
        }

        // systemd refuses a path with `..`, which can be resolved only once its directories exist.
        if let Some(point) = &mut self.mount {
            point
                .parent()
                .map_or(Ok(()), fs::create_dir_all)
                .with_context(|| point.display().to_string())?;
            *point = cluster::paths::absolute(point);
        }

        match &self.mount {
            Some(point) if mounts::ours_at(point).is_err() => {
                fs::create_dir_all(point).with_context(|| point.display().to_string())?;
                Ok(fs_fuse::check_mountpoint(point).map(drop)?)
            }
            _ => Ok(()),
        }
    }

    /// Starts the machine, and calls `on_ready` once it serves. In the foreground this returns only when the machine
    /// stops serving. A client that `is_new` replaces the mount of its former identity.
    pub fn start(
        &self,
        cluster: Cluster,
        is_new: bool,
        program: &Program,
        on_ready: impl FnOnce(&Cluster) + Send + 'static,
    ) -> Result {
        if let Some(setting) = self.share_cache {
            setting.save(&cluster)?;
        }

        let mount = |point: &Path| {
            let mut command = Command::new(program::installed_path());
            command.arg("mount").arg("--config").arg(&cluster.file).arg(point);
            command
        };

        match (self.mode, &self.mount) {
            (Mode::Foreground, None) => return serve(cluster, self.tuning.clone(), program, on_ready),
            (Mode::Foreground, Some(point)) => {
                program
                    .progress
                    .notice(format!("this machine is {}, a client", cluster.own_name()));
                return Err(mount(point).arg("--foreground").exec().into());
            }
            (Mode::Background, Some(point)) if is_new || mounts::ours_at(point).is_err() => {
                drop(run(&mut mount(point))?)
            }
            (Mode::Background, _) => {}
            (Mode::Systemd, _) => self.start_units(&cluster, is_new, &program.progress)?,
        }
        on_ready(&cluster);
        Ok(())
    }

    /// Links `SYSTEM_FILE` to the configuration, then enables and starts the units of the node and the mount.
    fn start_units(&self, cluster: &Cluster, is_new: bool, progress: &Progress) -> Result {
        let link = Path::new(SYSTEM_FILE);
        if !link.is_symlink() {
            link.parent()
                .map_or(Ok(()), fs::create_dir_all)
                .and_then(|()| symlink(&cluster.file, link))
                .context(SYSTEM_FILE)?;
        }

        if let Some(own) = cluster.enrolment.as_ref().filter(|_| cluster.is_server()) {
            give_to_unit(&cluster.region(&own.region)?.bucket)?;
            enable(&format!("globalfs-node@{}", own.machine.name), "start")?;
            await_first_layout(cluster, progress)?;
        }

        let Some(point) = &self.mount else { return Ok(()) };
        let instance = run(Command::new("systemd-escape").arg("--path").arg(point))?;
        enable(
            &format!("globalfs-mount@{}.service", instance.trim()),
            if is_new { "restart" } else { "start" },
        )
    }
}

/// Makes the unit's user the owner of the machine's directory, and of a bucket that is an unused directory.
fn give_to_unit(bucket: &BucketConfig) -> Result {
    run(Command::new("chown").args(["-R", "globalfs:", SYSTEM_HOME]))?;

    let folder = Path::new(bucket.url.trim_start_matches("file://"));
    if bucket.is_folder() && !folder.join("meta").exists() {
        // Not recursive: only what the bucket checks have created, because the directory may have a user's files too.
        let ours = ["", "globalfs-bucket", "probe", ".globalfs-unfinished"].map(|name| folder.join(name));
        run(Command::new("chown")
            .args(["--from=root", "--no-dereference", "globalfs:"])
            .args(ours.iter().filter(|path| path.exists())))?;
    }
    Ok(())
}

/// Runs a node's unit for a [`rehearsal`].
pub fn run_unit_once(node: &str, bucket: &BucketConfig) -> Result {
    give_to_unit(bucket)?;

    let systemctl = |verb: &str| run(Command::new("systemctl").args([verb, &format!("globalfs-node@{node}")]));
    let started = systemctl("start");
    // Otherwise systemd would restart a unit that has failed, and count this start against its limit.
    let _already_unloaded = ["stop", "reset-failed"].map(systemctl);
    started.map(drop)
}

/// The unit's side of [`run_unit_once`]. Returns false if this start is not a rehearsal.
pub fn answer_rehearsal(config: Option<&Path>, program: &Program) -> Result<bool> {
    let is_unconfigured_unit = config.is_some_and(|file| file == Path::new(SYSTEM_FILE) && !file.exists());
    let has_answered = is_unconfigured_unit && rehearsal::answer(&Home(SYSTEM_HOME.into()))?;
    if has_answered {
        // systemd can miss the notification of a process that has ended, and would call the start a failure.
        program.announce(&serde_json::json!({ "rehearsal": true }));
        std::thread::sleep(REHEARSAL_LINGER);
    }
    Ok(has_answered)
}

/// Fails unless this machine can take a system-wide installation.
fn check_system(needs_units: bool) -> Result {
    let has_units = || {
        Path::new("/run/systemd/system").exists()
            && run(Command::new("systemctl").args(["cat", "globalfs-node@.service"])).is_ok()
    };
    let is_ours = fs::read_link(SYSTEM_FILE).map_or(!Path::new(SYSTEM_FILE).exists(), |target| {
        target.starts_with(SYSTEM_HOME)
    });
    let (kind, problem) = if !rustix::process::geteuid().is_root() {
        (
            ErrorKind::NotPermitted,
            format!("only root can write {SYSTEM_HOME} and enable units"),
        )
    } else if !is_ours {
        (
            ErrorKind::Conflict,
            format!("{SYSTEM_FILE} belongs to another installation"),
        )
    } else if needs_units && !has_units() {
        (
            ErrorKind::Config,
            "this machine lacks systemd, or the package with the units".into(),
        )
    } else {
        return Ok(());
    };
    Err(Failure::new(
        kind,
        format!("{problem}; to run in place, pass --dir DIR --foreground"),
    ))
}

/// Enables a unit, then runs `systemctl` on it with `verb`.
fn enable(unit: &str, verb: &str) -> Result {
    ["enable", verb]
        .iter()
        .try_for_each(|verb| run(Command::new("systemctl").args([verb, unit])).map(drop))
}

/// Runs a command, and returns its standard output. Fails if the command does.
fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    if !output.status.success() {
        return Err(Failure::new(
            ErrorKind::Incomplete,
            format!(
                "{command:?} has failed: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            ),
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

/// On a server's first start, waits until the server has its replicas. Later starts must not wait for the cluster,
/// because they may be what brings its quorum back.
fn await_first_layout(cluster: &Cluster, progress: &Progress) -> Result {
    let marker = cluster.home().0.join(setup::STARTING);
    if marker.exists() {
        process::runtime()?.block_on(setup::await_layout(cluster, progress))?;
        fs::remove_file(&marker).with_context(|| marker.display().to_string())?;
    }
    Ok(())
}

/// Runs the node in this process, and holds back its ready line until the node has its replicas.
fn serve(
    cluster: Cluster,
    tuning: node::Tuning,
    program: &Program,
    on_ready: impl FnOnce(&Cluster) + Send + 'static,
) -> Result {
    let (announce, announced) = mpsc::channel::<String>();

    let file = cluster.clone();
    let outer = program.clone();
    let wait = move || {
        let Ok(line) = announced.recv() else { return };
        if let Err(failure) = await_first_layout(&file, &outer.progress) {
            outer.progress.warn(failure.message());
            std::process::exit((outer.exit_code)(failure.kind));
        }
        on_ready(&file);
        (outer.on_ready)(&line);
    };
    std::thread::Builder::new()
        .name("first-start".into())
        .stack_size(WAITER_STACK_BYTES)
        .spawn(wait)?;

    let plan = node::Plan {
        name: cluster.own_name().into(),
        first_start: FirstStart::No,
        accepts_tcp: true,
        listen: None,
        data: None,
        tuning,
    };
    node::run(
        cluster,
        &plan,
        &Program {
            on_ready: Arc::new(move |line| _ = announce.send(line.into())),
            ..program.clone()
        },
    )
}
