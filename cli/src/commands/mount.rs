//! `globalfs mount`, and `mount.globalfs`, the helper that mount(8) calls.
//!
//! Up to three processes run this command for one mount, and `run` finds out which of them it is in:
//! - The user's process checks the options, starts the keeper in the background (`--detached`), and exits when the
//!   mount answers. With `--foreground` it is the keeper itself.
//! - The *keeper* holds the connection to the kernel. It starts the worker with its own arguments, and replaces it in a
//!   reload or after a crash.
//! - The *worker* serves the file system.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::{Args, FromArgMatches};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use daemons::cache::sharing::ShareCache;
use daemons::mount::{self, Location, Part, Plan, Worker, background, host, keeper, reload};
use daemons::program;
use fs_client::connect::ClientOptions;
use fs_client::handover::Handover;
use fs_fuse::mounts::MountEntry;
use fs_fuse::{MountOptions, mounts};

use super::mount_options::{LogFirst, LostLocks, OptionList, Prefetch, SettingArgs, Settings, Snapshots};
use super::remount;
use super::service::{self, Parent};
use crate::args::{Globals, LogFormat};
use crate::exit::Exit;
use crate::output::tell;
use crate::{find, telemetry};

/// A shorter deadline expires before a distant region can answer.
const DEADLINE_MIN: Duration = Duration::from_millis(100);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs mount --config /etc/globalfs/cluster.toml --region eu /mnt/globalfs
  globalfs mount --region eu /mnt/globalfs -o ro,deadline=10s
  globalfs mount --region eu /mnt/globalfs -o cache_dir=/var/cache/globalfs,cache_size=20GiB
  globalfs mount --region eu /mnt/globalfs -o share_cache=on
  globalfs mount --region eu /mnt/globalfs --on-cut block
  globalfs mount --region eu /mnt/globalfs -o on_cut=error,deadline=5s
  globalfs mount --region eu /mnt/globalfs --consistency close-to-open
  globalfs mount --region eu /mnt/globalfs --foreground
  globalfs mount --region eu /mnt/vision -o tenant=acme,subvolume=/eu/vision,subdir=2026
  globalfs mount /mnt/globalfs -o remount,ro

In /etc/fstab (with a link from /sbin/mount.globalfs to this program):
  eu@/etc/globalfs/cluster.toml  /mnt/globalfs  globalfs  _netdev,nofail  0 0

-o accepts each mount setting above, spelled with `_` (on_cut=block), and overrides the long option and the \
environment. It also accepts config=FILE, ro, noatime, nodev, nosuid, noexec, nosymfollow, sync, dirsync, only_me, \
allow_other, remount, and the generic options of mount(8).

only_me: only the mounting user may access the mount. `private` is a synonym, except in /etc/fstab, where mount(8) \
takes it as its own option. For users other than root it is the default, unless /etc/fuse.conf has user_allow_other.

remount: changes ro, nodev, nosuid, noexec or nosymfollow of a running mount. With ro, all pending changes are \
committed too.

log=FILE: by default a background mount logs to /var/log/globalfs-REGION.log for root, and to \
~/.local/state/globalfs/mount-REGION.log for other users. SIGHUP reopens the file.

on_cut=error (the default): a call that needs an unreachable region fails with ETIMEDOUT at the deadline. Later \
calls fail at once with EHOSTUNREACH until the region answers again. on_cut=block: calls wait for the region; Ctrl-C \
interrupts them.

consistency=close-to-open: opening a file or directory shows everything that was closed earlier on any mount, as on \
NFS, so consecutive jobs can run on different machines. Each open(2) and each failed lookup costs one request to the \
home group. `globalfs sync` catches up once for the whole mount.

consistency=linearizable: a call sees everything that was acknowledged on any mount before it began. Each lookup, \
stat, read and listing goes to a quorum, possibly in another region; neither the mount nor the kernel answers from \
its cache.

create=deferred (the default): a new file opened for writing (`>`, `>>`, fopen) is created together with its first \
content, in one round trip instead of two. Other mounts see it when it is closed or synced, or after 0.1 s. Errors \
(ENOENT, EACCES) are reported by close. create=immediate: the file is created before open returns, as it always is \
with O_EXCL.

kernel_cache=on (the default): the kernel caches attributes, and names for up to a second at a time (Linux 6.5 or \
newer), until the mount invalidates them. attributes: the kernel looks names up every time. off: the kernel caches \
neither. names: the kernel caches names for longer, including missing ones (Linux 6.16 or newer). In that mode a \
removal or rename on any mount drops all cached names, which unmounts any file system mounted on a directory inside \
this mount.")]
pub struct MountArgs {
    /// The mount point: an empty directory
    mountpoint: PathBuf,
    #[command(flatten)]
    settings: SettingArgs,
    /// Comma-separated mount options; see below
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// Stay in the foreground and log to stderr
    #[arg(long, short = 'f')]
    foreground: bool,
    /// Run as the background process of a mount
    #[arg(long, hide = true)]
    detached: bool,
    /// Only check that this program could continue the mount, whose records have this format
    #[arg(long, hide = true, value_name = "FORMAT")]
    check_handover: Option<u32>,
    #[command(flatten)]
    parent: Parent,
}

impl MountArgs {
    /// False in a process that only starts the mount in the background.
    pub fn is_service(&self) -> bool {
        self.foreground || self.detached
    }
}

/// Mounts; without `--foreground` returns when the mount answers.
pub fn run(globals: &Globals, args: &MountArgs) -> Result<Exit> {
    // Before a reload, the new program is asked whether it could take the mount over.
    if let Some(format) = args.check_handover {
        return reload::check(&plan(globals, args)?, format).map(|()| Exit::Done);
    }
    if let Some(worker) = Worker::of_this_process()? {
        return mount::serve(plan(globals, args)?, &worker, args.detached, &service::program()).map(|()| Exit::Done);
    }

    // With the hidden `--die-with`, this process ends when its parent does.
    args.parent.bind()?;
    if args.detached {
        program::leave_terminal()?;
    }

    if all_options(args, OptionList::default())?.remount {
        let entry = mounts::ours_at(&args.mountpoint)?;
        warn_of_fixed_options(&entry, args.settings.as_options().chain(args.options.iter().cloned()));
        return remount::run(&entry, &all_options(args, remount::flags_of(&entry))?);
    }

    if args.is_service() {
        // This is the keeper. It only passes the exit code on, because the worker has reported its own failure.
        return Ok(Exit::from_code(keeper::run(args.detached, &service::program())?).unwrap_or(ErrorKind::Other.into()));
    }

    let plan = plan(globals, args)?;
    fs_fuse::check_mountpoint(&plan.point)?;
    background::start(
        background_command(globals, args, &plan),
        plan.client_options.deadline,
        &service::program(),
    )?;
    Ok(Exit::Done)
}

/// Merges the options. `-o` overrides long options, which override the environment.
fn all_options(args: &MountArgs, flags: OptionList) -> Result<OptionList> {
    // `flags` supplies the initial values of the flags: in a remount, those of the running mount.
    let mut list = OptionList {
        settings: args.settings.parsed.clone(),
        ..flags
    };
    for options in &args.options {
        // `false`: an unknown option is an error.
        list.add(options, false)
            .map_err(|problem| Failure::new(ErrorKind::InvalidInput, problem))?;
    }
    Ok(list)
}

/// The options with which a running mount was started, from its worker's arguments.
fn running_options(entry: &MountEntry) -> Option<OptionList> {
    let line = std::fs::read(format!("/proc/{}/cmdline", reload::process(entry)?.pid)).ok()?;
    let arguments = line
        .strip_suffix(&[0])?
        .split(|byte| *byte == 0)
        .map(|word| OsString::from_vec(word.to_vec()));
    let mount = MountArgs::augment_args(clap::Command::new("mount"));
    let program = Globals::augment_args(clap::Command::new("globalfs")).subcommand(mount);
    let args = MountArgs::from_arg_matches(program.try_get_matches_from(arguments).ok()?.subcommand()?.1).ok()?;
    all_options(&args, OptionList::default()).ok()
}

/// Warns if a remount asks for a change that it cannot make. mount(8) passes on all options from fstab, changed or not.
fn warn_of_fixed_options(entry: &MountEntry, options: impl Iterator<Item = String>) {
    // The options that a remount cannot change. The region is not compared.
    let fixed = |list: &OptionList| {
        (
            Settings {
                region: None,
                ..list.settings.clone()
            },
            list.sync,
            list.dirsync,
            list.only_me,
        )
    };
    let running = running_options(entry).unwrap_or_default();
    let mut wanted = running.clone();
    for list in options {
        // `true` skips unknown options. The remount itself refuses what is invalid.
        let _ = wanted.add(&list, true);
    }
    if fixed(&wanted) != fixed(&running) {
        tell!(
            "globalfs: a remount changes only ro, nodev, nosuid, noexec and nosymfollow; to change other options of {}, \
             unmount it and mount it again",
            entry.point.display()
        );
    }
}

// Validates the options, finds the cluster and the region, and applies the defaults.
fn plan(globals: &Globals, args: &MountArgs) -> Result<Plan> {
    let list = all_options(args, OptionList::default())?;
    let settings = list.settings;
    // A tenant's configuration takes precedence over `-o config=`, and that over `--config`.
    let joined = settings
        .tenant
        .as_deref()
        .map(cluster::config::tenant::config_file)
        .transpose()?;
    let config = joined.or(list.config.clone()).or_else(|| globals.config.clone());
    if settings.snapshot.is_some() && (settings.subvolume.is_some() || settings.subdir.is_some()) {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "snapshot= has a path of its own, as in /eu/app@v1: leave out subvolume= and subdir=",
        ));
    }

    let file = find::cluster(config.as_deref(), None)?;
    let Some(region) = settings.region.or_else(|| mount::only_region(&file)) else {
        let regions = file.region_names().join(", ");
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("--region is missing; the regions are {regions}"),
        ));
    };
    telemetry::set_region(&region);
    // `is_mirror` is set in a region whose mounts may only read.
    let Location { cluster, is_mirror } = mount::locate(&file, &region, args.is_service())?;

    let read_only = list.read_only || is_mirror || settings.snapshot.is_some();
    let point = cluster::paths::absolute(&args.mountpoint);
    let cache_size = settings.cache_size.or(cluster.limits.cache);
    let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let deadline = settings.deadline.map_or(cluster.timeouts.deadline, |span| span.0);
    if deadline < DEADLINE_MIN {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("the deadline must be at least {DEADLINE_MIN:?}"),
        ));
    }
    let durability = settings.durability.map(Into::into).unwrap_or_default();
    let consistency = settings.consistency.map(Into::into).unwrap_or_default();
    let waits_always = list.sync || list.dirsync || consistency == fs_client::Consistency::Linearizable;
    if durability == fs_client::Durability::Fsync && waits_always {
        let problem = "durability=fsync acknowledges changes before they are committed, which sync, dirsync and \
                       consistency=linearizable forbid: leave out one of the two options";
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }

    let client_settings = fs_client::ClientSettings {
        on_cut: settings.on_cut.map(Into::into).unwrap_or_default(),
        consistency,
        durability,
        creation: match settings.create {
            Some(create) => create.into(),
            // On a synchronous mount a new file must exist when open(2) returns.
            None if list.sync || list.dirsync => fs_client::Creation::Immediate,
            None => fs_client::Creation::default(),
        },
        access_times: !list.no_atime,
        prefetch: settings.prefetch != Some(Prefetch::Off),
        log_first: settings.log_first != Some(LogFirst::Off),
        ignores_lost_locks: settings.lost_locks == Some(LostLocks::Ignore),
        snapshots: settings.snapshots != Some(Snapshots::Off),
        root: settings.snapshot,
        as_user: settings.as_user,
        is_mirror,
    };
    let share_cache = settings.share_cache.map_or_else(|| ShareCache::of_machine(&file), Ok)?;
    let client_options = ClientOptions {
        role: net::Role::Client,
        identity: settings.identity.unwrap_or_else(|| file.mount_identity(&region)),
        label: format!("{host_name}:{} pid {}", point.display(), std::process::id()),
        deadline,
        settings: client_settings,
        handover: Handover::default(),
        memory: share_cache.client_memory(settings.memory.unwrap_or(cluster.limits.client_memory)),
        cache: settings.cache_dir.map(|folder| (folder, cache_size)),
        // The disk cache to use without `cache_dir`. There is none if its size is 0, or if it would be inside this
        // mount.
        default_cache: fs_client::connect::default_cache::place(&cluster.name, &region)
            .filter(|place| cache_size.is_none_or(|size| size.0 > 0) && !place.starts_with(&point))
            .map(|place| (place, cache_size)),
        region,
        emulated: true,
    };

    let default = MountOptions::default();
    let is_private_by_default = !list.only_me && !list.allow_other && !host::may_allow_other();
    let options = MountOptions {
        source: mounts::source(&client_options.region, &cluster.file),
        allow_other: !list.only_me && !is_private_by_default,
        read_only,
        dev: !list.no_dev,
        suid: !list.no_suid,
        exec: !list.no_exec,
        symlinks: !list.no_symlinks,
        synchronous: list.sync,
        threads: settings.threads.unwrap_or(default.threads),
        kernel_cache: settings.kernel_cache.map_or(default.kernel_cache, Into::into),
        read_ahead_bytes: settings.read_ahead.map(|size| size.0),
        // An eighth of the mount's memory, and at least 1 MiB.
        inode_bytes_max: usize::try_from((client_options.memory.0 / 8).max(1 << 20)).unwrap_or(usize::MAX),
    };

    let Settings {
        log,
        replicate,
        metrics,
        access_log,
        ..
    } = settings;
    let access_log = access_log.as_deref().map(cluster::paths::absolute);
    if access_log.as_ref().is_some_and(|log| log.starts_with(&point)) {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "the access log must be outside the mount, or it would log its own writes",
        ));
    }

    Ok(Plan {
        file,
        cluster,
        client_options,
        options,
        point,
        log,
        replicate,
        share_cache,
        metrics,
        access_log,
        is_private_by_default,
        part: Part {
            subvolume: settings.subvolume,
            subdir: settings.subdir,
        },
    })
}

/// The command that runs this program again as the mount's background process.
fn background_command(globals: &Globals, args: &MountArgs, plan: &Plan) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("globalfs")
        .args(["mount", "--detached"])
        .args(program::child_options());
    command
        .arg("--config")
        .arg(&plan.cluster.file)
        .arg("--region")
        .arg(&plan.client_options.region);
    command.args(&args.settings.verbatim);
    if globals.log_format == LogFormat::Json {
        command.args(["--log-format", "json"]);
    }
    for options in &args.options {
        command.arg("-o").arg(options);
    }
    command.arg(&plan.point);

    // The background process would read these variables, which a mount from fstab must ignore; it does inherit the
    // others. `globalfs mount` loses nothing by this, because it has passed all its settings on as arguments.
    command
        .env_remove("GLOBALFS_DEADLINE")
        .env_remove("GLOBALFS_MEMORY")
        .env_remove("GLOBALFS_IDENTITY");
    if plan.client_options.cache.is_some() {
        command
            .env_remove("GLOBALFS_CACHE_DIR")
            .env_remove("GLOBALFS_CACHE_SIZE");
    }
    command
}

/// mount(8)'s own exit codes.
pub(super) mod helper_code {
    pub const USAGE: u8 = 1;
    pub const SYSTEM: u8 = 2;
    pub const INTERRUPTED: u8 = 8;
    pub const MOUNT: u8 = 32;
}

const HELPER_USAGE: &str = "usage: mount.globalfs REGION@CONFIG DIR [-sfnv] [-o OPTIONS]";

/// The arguments that mount(8) passes to its helper.
#[derive(Debug, Default, PartialEq, Eq)]
struct HelperCall {
    // The first field of fstab: `REGION@CONFIG`, or only `CONFIG`.
    spec: String,
    dir: PathBuf,
    options: Vec<String>,
    // `-s`: ignore unknown options.
    sloppy: bool,
    // `-f`: check the options, but do not mount.
    fake: bool,
}

/// Entry point as `mount.globalfs SPEC DIR -o …`.
pub fn helper(arguments: &[OsString]) -> ExitCode {
    telemetry::init(LogFormat::Text, "warn");
    let call = match parse_helper(arguments) {
        Ok(call) => call,
        Err(problem) => {
            tell!("mount.globalfs: {problem}\n{HELPER_USAGE}");
            return ExitCode::from(helper_code::USAGE);
        }
    };
    match mount_for_helper(&call) {
        Ok(_) => ExitCode::SUCCESS,
        Err(failure) => {
            tell!("mount.globalfs: {}", failure.message());
            ExitCode::from(match failure.kind {
                ErrorKind::InvalidInput => helper_code::USAGE,
                ErrorKind::Interrupted => helper_code::INTERRUPTED,
                ErrorKind::Other => helper_code::SYSTEM,
                _ => helper_code::MOUNT,
            })
        }
    }
}

fn parse_helper(arguments: &[OsString]) -> std::result::Result<HelperCall, String> {
    let mut call = HelperCall::default();
    let mut positional = Vec::new();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let text = argument.to_str().ok_or_else(|| format!("{argument:?} is not UTF-8"))?;
        match text {
            "-N" => return Err("-N is not supported: run mount inside that namespace, with nsenter --mount".into()),
            "-o" | "-t" => {
                let value = rest
                    .next()
                    .and_then(|value| value.to_str())
                    .ok_or_else(|| format!("{text} needs a value"))?;
                if text == "-o" {
                    call.options.push(value.into());
                }
            }
            flags if flags.starts_with('-') && flags.len() > 1 => {
                for flag in flags[1..].chars() {
                    match flag {
                        's' => call.sloppy = true,
                        'f' => call.fake = true,
                        // "No mtab" and "verbose" have no effect here.
                        'n' | 'v' => {}
                        _ => return Err(format!("unknown flag -{flag}")),
                    }
                }
            }
            _ => positional.push(text.to_owned()),
        }
    }

    let [spec, dir] = positional
        .try_into()
        .map_err(|_| "a source and a directory are required".to_owned())?;
    Ok(HelperCall {
        spec,
        dir: dir.into(),
        ..call
    })
}

fn mount_for_helper(call: &HelperCall) -> Result<Exit> {
    let mut list = OptionList::default();
    for options in &call.options {
        list.add(options, call.sloppy)
            .map_err(|problem| Failure::new(ErrorKind::InvalidInput, problem))?;
    }
    let (region, config) = match mounts::parse_source(&call.spec) {
        Some((region, config)) => (Some(region), config),
        // The source is only a configuration file, so the region must come from the options.
        None => (None, PathBuf::from(&call.spec)),
    };

    if call.fake {
        return Ok(Exit::Done);
    }
    if list.remount {
        // mount(8) has merged the present flags into the options.
        let entry = mounts::ours_at(&call.dir)?;
        warn_of_fixed_options(&entry, call.options.iter().cloned());
        return remount::run(&entry, &list);
    }

    let globals = Globals {
        config: Some(config),
        no_color: true,
        log_format: LogFormat::Text,
    };
    let known = call.options.iter().map(|options| only_known(options)).collect();
    let args = MountArgs {
        mountpoint: call.dir.clone(),
        settings: SettingArgs {
            parsed: Settings {
                region,
                ..Settings::default()
            },
            verbatim: Vec::new(),
        },
        options: known,
        foreground: false,
        detached: false,
        check_handover: None,
        parent: Parent::default(),
    };
    run(&globals, &args).or_else(|failure| Err(failure.error).or_kind(failure.kind))
}

/// Drops the unknown options that a sloppy call (`-s`) may contain.
fn only_known(options: &str) -> String {
    let known = options
        .split(',')
        .filter(|option| OptionList::default().add(option, false).is_ok());
    known.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;

    use clap::Parser;

    use super::*;
    use admin::init;
    use cluster::units::ByteSize;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        globals: Globals,
        #[command(flatten)]
        args: MountArgs,
    }

    /// The first word, `mount`, stands in for the program's name.
    fn parse<'a>(words: impl Iterator<Item = &'a OsStr>) -> (Globals, MountArgs) {
        let line = Line::try_parse_from(words).unwrap();
        (line.globals, line.args)
    }

    #[test]
    fn background_process_gets_exact_values_and_the_same_precedence() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = init::create(
            folder.path(),
            &init::plan_of_one_machine(&["eu".into()], 1).unwrap(),
            false,
        )
        .unwrap();
        let cache = OsStr::from_bytes(b"/not-utf-8-\xff");
        let line = "mount /mnt --deadline 61s --memory 1100MiB --cache-size 1GiB -o region=eu,cache_size=20GB,ro";
        let paths = [
            OsStr::new("--cache-dir"),
            cache,
            OsStr::new("--config"),
            cluster.file.as_os_str(),
        ];
        let (globals, args) = parse(line.split(' ').map(OsStr::new).chain(paths));
        let command = background_command(&globals, &args, &plan(&globals, &args).unwrap());

        let (globals, args) = parse(command.get_args());
        let child = plan(&globals, &args).unwrap();
        assert!(args.detached && child.options.read_only);
        assert_eq!(args.settings.parsed.region.as_deref(), Some("eu"));
        assert_eq!(child.client_options.deadline, Duration::from_secs(61));
        assert_eq!(child.client_options.memory, ByteSize(1100 << 20));
        assert_eq!(
            child.client_options.cache,
            Some((cache.into(), Some(ByteSize(20_000_000_000))))
        );
    }

    fn call(words: &[&str]) -> std::result::Result<HelperCall, String> {
        parse_helper(&words.iter().map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn helper_reads_mounts_arguments() {
        let parsed = call(&["eu@/c.toml", "/mnt", "-sn", "-o", "rw,_netdev"]).unwrap();
        assert_eq!(parsed.spec, "eu@/c.toml");
        assert_eq!(parsed.dir, Path::new("/mnt"));
        assert_eq!(parsed.options, ["rw,_netdev"]);
        assert!(parsed.sloppy && !parsed.fake);
        assert!(call(&["only-one"]).is_err());
        assert!(call(&["a", "b", "-x"]).is_err());
        assert!(call(&["a", "b", "-o"]).is_err());
        assert!(call(&["a", "b", "-N", "/proc/1/ns/mnt"]).is_err());
    }

    #[test]
    fn sloppy_options_are_left_out() {
        assert_eq!(only_known("ro,wild=1,deadline=5s"), "ro,deadline=5s");
    }
}
