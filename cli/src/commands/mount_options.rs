//! Mount options. Each option with a value is defined once, in [`Settings`], for all its spellings: `--on-cut block`,
//! `GLOBALFS_ON_CUT=block`, and `-o on_cut=block` as in mount(8) and fstab.

use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue};
use clap::{ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use cluster::hint;
use cluster::units::{ByteSize, TimeSpan};

const THREADS_MAX: usize = 64;
const READ_AHEAD_MAX: ByteSize = ByteSize(64 << 20);

/// Behaviour of calls that need an unreachable region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OnCut {
    /// Wait until the region is reachable again, or until Ctrl-C
    Block,
    /// Fail at the deadline; fail at once if the region has already been unreachable for that long
    Error,
}

impl From<OnCut> for fs_client::OnCut {
    fn from(on_cut: OnCut) -> fs_client::OnCut {
        match on_cut {
            OnCut::Block => fs_client::OnCut::Block,
            OnCut::Error => fs_client::OnCut::Error,
        }
    }
}

/// Consistency of reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Consistency {
    /// Reads reflect everything this mount has seen, and its causes
    Causal,
    /// As causal, and open sees every earlier close on any mount, as on NFS
    CloseToOpen,
    /// Reads reflect every update acknowledged on any mount before the call
    Linearizable,
}

impl From<Consistency> for fs_client::Consistency {
    fn from(consistency: Consistency) -> fs_client::Consistency {
        match consistency {
            Consistency::Causal => fs_client::Consistency::Causal,
            Consistency::CloseToOpen => fs_client::Consistency::CloseToOpen,
            Consistency::Linearizable => fs_client::Consistency::Linearizable,
        }
    }
}

/// When a new file opened for writing is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Creation {
    /// Create the file before open returns
    Immediate,
    /// Create the file together with its first content
    Deferred,
}

impl From<Creation> for fs_client::Creation {
    fn from(creation: Creation) -> fs_client::Creation {
        match creation {
            Creation::Immediate => fs_client::Creation::Immediate,
            Creation::Deferred => fs_client::Creation::Deferred,
        }
    }
}

/// When a change is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Durability {
    /// Commit before the call returns, and written data before close returns
    Call,
    /// Weaker than call: commit shortly after the call, and before fsync returns, as on a local disk
    Fsync,
}

impl From<Durability> for fs_client::Durability {
    fn from(durability: Durability) -> fs_client::Durability {
        match durability {
            Durability::Call => fs_client::Durability::Call,
            Durability::Fsync => fs_client::Durability::Fsync,
        }
    }
}

/// The kernel's caching mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KernelCache {
    /// Pages, attributes and, briefly, names
    On,
    /// Pages only
    Off,
    /// Pages, attributes and, for longer, names (Linux 6.16 or newer)
    Names,
    /// Pages and attributes
    Attributes,
}

impl From<KernelCache> for fs_fuse::KernelCache {
    fn from(cache: KernelCache) -> fs_fuse::KernelCache {
        match cache {
            KernelCache::On => fs_fuse::KernelCache::On,
            KernelCache::Attributes => fs_fuse::KernelCache::Attributes,
            KernelCache::Off => fs_fuse::KernelCache::Off,
            KernelCache::Names => fs_fuse::KernelCache::Names,
        }
    }
}

/// Whether the mount reads ahead across the entries of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Prefetch {
    /// Read ahead of programs that walk through directories
    On,
    /// Read each entry when a program asks for it
    Off,
}

/// What the close of a small new file waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFirst {
    /// In a series of such files, only the nodes' log, which is as durable as the bucket
    On,
    /// The file's upload, so that its bytes never reach the nodes
    Off,
}

/// What a program notices when its lock has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LostLocks {
    /// The file's descriptors fail with EIO, and its buffered writes are dropped, as on NFS
    Error,
    /// Nothing: it may overwrite the data of the lock's next holder
    Ignore,
}

/// Whether the mount shows past states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Snapshots {
    /// Every directory has an unlisted .snapshots
    On,
    /// That name is like any other
    Off,
}

/// Mount options with a value. Each field is a long option, a name after `-o` and, with `env`, an environment variable.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The region of this machine
    #[arg(long, env = "GLOBALFS_REGION", hide_env_values = true)]
    pub region: Option<String>,
    /// How long a call may wait for nodes or buckets [default: timeouts.deadline of the configuration]
    #[arg(long, value_name = "TIME", env = "GLOBALFS_DEADLINE", hide_env_values = true)]
    pub deadline: Option<TimeSpan>,
    /// How calls behave when they need an unreachable region [default: error]
    #[arg(long, value_enum, env = "GLOBALFS_ON_CUT", hide_env_values = true)]
    pub on_cut: Option<OnCut>,
    /// Consistency of reads [default: causal]
    #[arg(long, value_enum, env = "GLOBALFS_CONSISTENCY", hide_env_values = true)]
    pub consistency: Option<Consistency>,
    /// When new files are created [default: deferred]
    #[arg(long, value_enum, env = "GLOBALFS_CREATE", hide_env_values = true)]
    pub create: Option<Creation>,
    /// When changes are committed [default: call]
    #[arg(long, value_enum, env = "GLOBALFS_DURABILITY", hide_env_values = true)]
    pub durability: Option<Durability>,
    /// Whether a series of new files up to 64 KiB is committed to the nodes first, and uploaded afterwards [default: on]
    #[arg(long, value_enum, env = "GLOBALFS_LOG_FIRST", hide_env_values = true)]
    pub log_first: Option<LogFirst>,
    /// What a program notices when its lock has expired [default: error]
    #[arg(long, value_enum, env = "GLOBALFS_LOST_LOCKS", hide_env_values = true)]
    pub lost_locks: Option<LostLocks>,
    /// Memory for caches and buffers [default: limits.client_memory of the configuration]
    #[arg(long, value_name = "SIZE", env = "GLOBALFS_MEMORY", hide_env_values = true)]
    pub memory: Option<ByteSize>,
    /// Directory for caching blobs on local disk [default: in /var/cache/globalfs for root, else ~/.cache/globalfs]
    #[arg(long, value_name = "DIR", env = "GLOBALFS_CACHE_DIR", hide_env_values = true)]
    pub cache_dir: Option<PathBuf>,
    /// Size of the disk cache; 0 turns it off [default: limits.cache of the configuration, or up to half of its disk]
    #[arg(long, value_name = "SIZE", env = "GLOBALFS_CACHE_SIZE", hide_env_values = true)]
    pub cache_size: Option<ByteSize>,
    /// Share the disk cache with the region's other mounts, which then fetch each blob once for all [default: off]
    #[arg(
        long,
        value_name = "on|off|PORT|IP:PORT",
        env = "GLOBALFS_SHARE_CACHE",
        hide_env_values = true
    )]
    pub share_cache: Option<daemons::cache::sharing::ShareCache>,
    /// Name of the client certificate to use [default: this machine's if it has joined, else the region's name]
    #[arg(long, value_name = "NAME", env = "GLOBALFS_IDENTITY", hide_env_values = true)]
    pub identity: Option<String>,
    /// Log file of a background mount
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Number of FUSE threads, 1 to 64 [default: one per processor, from 2 to 16]
    #[arg(long, value_name = "N", value_parser = thread_count)]
    pub threads: Option<usize>,
    /// What the kernel may cache [default: on]
    #[arg(long, value_enum)]
    pub kernel_cache: Option<KernelCache>,
    /// How far the kernel reads ahead, and around each page fault; needs root [default: 256KiB]
    #[arg(long, value_name = "SIZE", value_parser = read_ahead_size, env = "GLOBALFS_READ_AHEAD", hide_env_values = true)]
    pub read_ahead: Option<ByteSize>,
    /// Whether to prefetch metadata and files for programs that walk through directories [default: on]
    #[arg(long, value_enum, env = "GLOBALFS_PREFETCH", hide_env_values = true)]
    pub prefetch: Option<Prefetch>,
    /// Whether every directory has an unlisted .snapshots while history is on [default: on]
    #[arg(long, value_enum, env = "GLOBALFS_SNAPSHOTS", hide_env_values = true)]
    pub snapshots: Option<Snapshots>,
    /// Mount a directory of a snapshot, or of a time in the history window, read-only: /eu/app@v1
    #[arg(long, value_name = "PATH@NAME", env = "GLOBALFS_SNAPSHOT", hide_env_values = true)]
    pub snapshot: Option<fs_client::bookmark::PastDirectory>,
    /// Mount only the subvolume at this path of the volume
    #[arg(long, value_name = "PATH")]
    pub subvolume: Option<String>,
    /// Mount only this directory of the volume, or of the subvolume
    #[arg(long, value_name = "PATH")]
    pub subdir: Option<String>,
    /// Act as this tenant, with the configuration that `globalfs join` has written
    #[arg(long, value_name = "NAME")]
    pub tenant: Option<String>,
    /// Show the files of a tenant's fixed owner, or of its squashed root, as this local user's
    #[arg(long, value_name = "UID:GID", value_parser = crate::args::parse_owner)]
    pub as_user: Option<(u32, u32)>,
    /// Also copy file contents into this region's bucket, at up to SIZE bytes per second; see `globalfs data`
    #[arg(long, value_name = "SIZE", value_parser = super::replicate::rate)]
    pub replicate: Option<ByteSize>,
    /// Serve Prometheus metrics at /metrics: on this loopback port, or at an address such as 0.0.0.0:9401
    #[arg(long, value_name = "PORT|ADDRESS")]
    pub metrics: Option<daemons::http::Address>,
    /// Append a line of JSON for each request to this file; see `globalfs profile`
    #[arg(long, value_name = "FILE")]
    pub access_log: Option<PathBuf>,
}

impl Settings {
    /// A parser for single `-o` settings. It ignores the environment, which would overwrite the other fields. For the
    /// same reason no field may have a clap default: `plan` in `mount.rs` applies the defaults.
    fn command() -> Command {
        let command = Command::new("mount").no_binary_name(true).disable_help_flag(true);
        Settings::augment_args(command).mut_args(|setting| setting.env(None))
    }

    /// The settings' names, as spelled after `-o`.
    fn names() -> Vec<String> {
        Settings::command()
            .get_arguments()
            .map(|setting| setting.get_id().to_string())
            .collect()
    }

    // Sets one field from `-o name=value`, by having clap parse it as the long option.
    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let option = long_option(name, value.as_ref());
        let matches = Settings::command()
            .try_get_matches_from([option])
            .map_err(|error| describe(&error))?;
        self.update_from_arg_matches(&matches).map_err(|error| describe(&error))
    }
}

fn read_ahead_size(text: &str) -> Result<ByteSize, String> {
    let size = text.parse::<ByteSize>().map_err(|error| error.to_string())?;
    if size.0 <= READ_AHEAD_MAX.0 {
        Ok(size)
    } else {
        Err(format!("must be at most {READ_AHEAD_MAX}"))
    }
}

fn thread_count(text: &str) -> Result<usize, String> {
    let threads = text.parse().ok().filter(|threads| (1..=THREADS_MAX).contains(threads));
    threads.ok_or_else(|| format!("must be from 1 to {THREADS_MAX}"))
}

/// The [`Settings`] of the command line and the environment, both parsed and verbatim.
#[derive(Debug, Default)]
pub struct SettingArgs {
    /// The parsed values.
    pub parsed: Settings,
    /// One `--name=value` per given setting, for the background process. Formatting `parsed` instead would round sizes
    /// and times. Omits the region, which is passed on once it is resolved.
    pub verbatim: Vec<OsString>,
}

impl SettingArgs {
    /// The given settings as they are spelled after `-o`.
    pub fn as_options(&self) -> impl Iterator<Item = String> {
        self.verbatim.iter().filter_map(|option| {
            let (name, value) = option.to_str()?.strip_prefix("--")?.split_once('=')?;
            Some(format!("{}={value}", name.replace('-', "_")))
        })
    }
}

impl Args for SettingArgs {
    fn augment_args(command: Command) -> Command {
        Settings::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Settings::augment_args_for_update(command)
    }
}

impl FromArgMatches for SettingArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let names = Settings::names().into_iter().filter(|name| name != "region");
        let verbatim = names.filter_map(|name| Some(long_option(&name, matches.get_raw(&name)?.next()?)));
        Ok(SettingArgs {
            parsed: Settings::from_arg_matches(matches)?,
            verbatim: verbatim.collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = SettingArgs::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Spells `on_cut` and `block` as `--on-cut=block`.
fn long_option(name: &str, value: &OsStr) -> OsString {
    let mut option = OsString::from(format!("--{}=", name.replace('_', "-")));
    option.push(value);
    option
}

/// A parse error in one line, without the long option, which the user did not type.
fn describe(error: &clap::Error) -> String {
    match (error.get(ContextKind::ValidValue), error.source()) {
        (Some(ContextValue::Strings(possible)), _) if !possible.is_empty() => {
            let (last, others) = possible.split_last().unwrap_or((&possible[0], &[]));
            format!("the possible values are {} and {last}", others.join(", "))
        }
        (_, Some(source)) => source.to_string(),
        _ => error.kind().to_string(),
    }
}

/// All options that `-o` accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OptionList {
    /// The options with a value.
    pub settings: Settings,
    /// `config=FILE`: overrides the global `--config`.
    pub config: Option<PathBuf>,
    /// `ro`.
    pub read_only: bool,
    /// `nodev`.
    pub no_dev: bool,
    /// `nosuid`.
    pub no_suid: bool,
    /// `noexec`.
    pub no_exec: bool,
    /// `nosymfollow`.
    pub no_symlinks: bool,
    /// `sync`: writes are committed before the call returns.
    pub sync: bool,
    /// `dirsync`: the same for directory updates.
    pub dirsync: bool,
    /// `only_me`: only the mounting user has access. The synonym `private` never arrives from mount(8), which has an
    /// option of that name.
    pub only_me: bool,
    /// `allow_other`: all users must have access, even if that makes the mount fail.
    pub allow_other: bool,
    /// `remount`: changes the existing mount.
    pub remount: bool,
    /// `noatime`: reads do not update access times.
    pub no_atime: bool,
}

/// Options without a value.
const FLAGS: [&str; 18] = [
    "remount",
    "ro",
    "rw",
    "dev",
    "nodev",
    "suid",
    "nosuid",
    "exec",
    "noexec",
    "symfollow",
    "nosymfollow",
    "async",
    "sync",
    "dirsync",
    "allow_other",
    "only_me",
    "private",
    "defaults",
];
/// Meant for mount(8), systemd or other file systems; harmless here.
const IGNORED: [&str; 16] = [
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "owner",
    "group",
    "_netdev",
    "nofail",
    "norelatime",
    "lazytime",
    "nolazytime",
    "silent",
    "loud",
    "diratime",
    "nodiratime",
];

/// The kernel shows these in the mount table, from which mount(8) passes them on to a remount.
const SHOWN: [&str; 5] = ["user_id", "group_id", "default_permissions", "max_read", "seclabel"];

impl OptionList {
    /// Adds a list such as `ro,deadline=10s`. With `sloppy`, unknown options are ignored.
    pub fn add(&mut self, list: &str, sloppy: bool) -> Result<(), String> {
        // Looked for first, because it also permits the `SHOWN` options that precede it in the list.
        self.remount |= list.split(',').any(|option| option == "remount");
        for option in list.split(',').map(str::trim).filter(|option| !option.is_empty()) {
            let (key, value) = match option.split_once('=') {
                Some((key, value)) => (key, Some(value)),
                None => (option, None),
            };
            self.set(key, value, sloppy)
                .map_err(|problem| format!("option {option:?}: {problem}"))?;
        }
        Ok(())
    }

    fn set(&mut self, key: &str, value: Option<&str>, sloppy: bool) -> Result<(), String> {
        let mut valued = Settings::names();
        valued.push("config".into());
        if valued.iter().any(|name| name == key) {
            let value = value.filter(|value| !value.is_empty()).ok_or("a value is missing")?;
            if key == "config" {
                self.config = Some(value.into());
                return Ok(());
            }
            return self.settings.set(key, value);
        }

        if FLAGS.contains(&key) && value.is_none() {
            self.set_flag(key);
            return Ok(());
        }
        if matches!(key, "noatime" | "atime" | "relatime" | "strictatime") && value.is_none() {
            self.no_atime = key == "noatime";
            return Ok(());
        }

        if IGNORED.contains(&key)
            || (self.remount && SHOWN.contains(&key))
            || key.starts_with("x-")
            || key == "comment"
            || sloppy
        {
            return Ok(());
        }
        Err(format!(
            "unknown option{}",
            hint::suggestion(key, valued.iter().map(String::as_str).chain(FLAGS))
        ))
    }

    /// Of conflicting flags the last one wins, as usual in fstab.
    fn set_flag(&mut self, key: &str) {
        match key {
            "ro" => self.read_only = true,
            "rw" => self.read_only = false,
            "nodev" => self.no_dev = true,
            "dev" => self.no_dev = false,
            "nosuid" => self.no_suid = true,
            "suid" => self.no_suid = false,
            "noexec" => self.no_exec = true,
            "exec" => self.no_exec = false,
            "nosymfollow" => self.no_symlinks = true,
            "symfollow" => self.no_symlinks = false,
            "sync" => self.sync = true,
            "async" => (self.sync, self.dirsync) = (false, false),
            "dirsync" => self.dirsync = true,
            "only_me" | "private" => (self.only_me, self.allow_other) = (true, false),
            "allow_other" => (self.only_me, self.allow_other) = (false, true),
            "remount" => self.remount = true,
            _ => {
                // `defaults`, the only one of `FLAGS` that is left.
                (self.read_only, self.no_dev, self.no_suid, self.no_exec) = (false, false, false, false);
                (self.no_symlinks, self.sync, self.dirsync) = (false, false, false);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse(list: &str) -> Result<OptionList, String> {
        let mut options = OptionList::default();
        options.add(list, false).map(|()| options)
    }

    #[test]
    fn fstab_options_are_read_or_ignored() {
        let options =
            parse("rw,_netdev,nofail,x-systemd.requires=net,region=eu,deadline=10s,nosuid,cache_size=2GiB").unwrap();
        assert_eq!(options.settings.region.as_deref(), Some("eu"));
        assert_eq!(options.settings.deadline.unwrap().to_string(), "10s");
        assert_eq!(options.settings.cache_size, Some(ByteSize(2 << 30)));
        assert!(options.no_suid && !options.read_only);
        assert_eq!(
            parse("kernel_cache=names").unwrap().settings.kernel_cache,
            Some(KernelCache::Names)
        );
        let options = parse("on_cut=block,consistency=linearizable").unwrap().settings;
        assert_eq!(
            (options.on_cut, options.consistency),
            (Some(OnCut::Block), Some(Consistency::Linearizable))
        );
        assert_eq!(
            parse("consistency=close-to-open").unwrap().settings.consistency,
            Some(Consistency::CloseToOpen)
        );
        assert!(parse("noatime").unwrap().no_atime && !parse("noatime,relatime").unwrap().no_atime);
        assert_eq!(
            parse("create=deferred").unwrap().settings.create,
            Some(Creation::Deferred)
        );
        assert!(parse("create=late").unwrap_err().contains("immediate and deferred"));
        assert!(parse("on_cut=wait").unwrap_err().contains("block and error"));
        assert!(
            parse("consistency=strong")
                .unwrap_err()
                .contains("close-to-open and linearizable")
        );
        assert!(
            parse("kernel_cache=yes")
                .unwrap_err()
                .contains("on, off, names and attributes")
        );
        assert_eq!(parse("prefetch=off").unwrap().settings.prefetch, Some(Prefetch::Off));
        assert_eq!(
            parse("durability=fsync").unwrap().settings.durability,
            Some(Durability::Fsync)
        );
        assert!(parse("prefetch=no").unwrap_err().contains("on and off"));
    }

    /// Lines of fstab that were written for a release.
    #[test]
    fn released_options_are_still_understood() {
        let valued =
            "region=eu,config=/c,identity=eu,deadline=1s,on_cut=error,consistency=causal,create=deferred,memory=1MiB";
        let more = "cache_dir=/d,cache_size=1GiB,log=/l,threads=2,kernel_cache=on";
        let flags = "ro,rw,dev,nodev,suid,nosuid,exec,noexec,allow_other,private,defaults";
        let ignored = "auto,noauto,user,nouser,users,owner,group,_netdev,nofail,async,sync,dirsync,atime,noatime,\
                       relatime,norelatime,strictatime,lazytime,nolazytime,silent,loud,diratime,nodiratime,\
                       x-systemd.automount";
        let later = "durability=fsync,prefetch=off,replicate=1MiB,metrics=9400,metrics=0.0.0.0:9400,access_log=/a,\
                     snapshots=off,snapshot=/eu/app@v1,snapshot=/eu/app@2027-01-05T11:59:00Z,subvolume=/eu/team,\
                     subdir=/app,tenant=acme,as_user=7:8,only_me,symfollow,nosymfollow,remount,comment=any";
        let spellings = "memory=1G,cache_size=1.5Gi,replicate=10mb,deadline=1m30s";
        let locks = "lost_locks=error,lost_locks=ignore";
        let sixth_release = "log_first=on,log_first=off,read_ahead=1MiB,share_cache=on,share_cache=off,\
                             share_cache=4500,share_cache=10.0.0.1:4500";
        let lists = [valued, more, flags, ignored, later, spellings, locks, sixth_release];
        for option in lists.into_iter().flat_map(|list| list.split(',')) {
            parse(option).unwrap_or_else(|problem| panic!("{option}: {problem}"));
        }
        parse("remount,user_id=0,group_id=0,default_permissions,max_read=1,seclabel").unwrap();
    }

    #[test]
    fn options_have_the_variables_that_the_reference_promises() {
        let reference = include_str!("../../../docs/reference.md");
        let (_, rule) = reference.split_once("An option with a value is also a flag").unwrap();
        let (exceptions, _) = rule.split_once("environment variable").unwrap();

        for setting in Settings::augment_args(Command::new("mount")).get_arguments() {
            let name = setting.get_id().as_str();
            let variable = OsString::from(format!("GLOBALFS_{}", name.to_uppercase()));
            let is_promised = !exceptions.contains(&format!("`{name}`"));
            assert_eq!(setting.get_env(), is_promised.then_some(&*variable), "{name}");
        }
    }

    #[test]
    fn last_flag_of_a_kind_counts() {
        let only_me = |list| parse(list).unwrap().only_me;
        assert!(only_me("only_me") && only_me("allow_other,private") && !only_me("only_me,allow_other"));
        let options = parse("sync,dirsync,nosymfollow").unwrap();
        assert!(options.sync && options.dirsync && options.no_symlinks);
        assert_eq!(
            parse("sync,dirsync,nosymfollow,noexec,defaults").unwrap(),
            OptionList::default()
        );
        assert_eq!(
            parse("sync,async,nosymfollow,symfollow").unwrap(),
            OptionList::default()
        );
    }

    #[test]
    fn wrong_options_are_named_with_a_hint() {
        assert!(parse("dealine=10s").unwrap_err().contains("did you mean \"deadline\"?"));
        assert!(parse("deadline=10").unwrap_err().contains("no unit"));
        assert!(parse("deadline").unwrap_err().contains("a value is missing"));
        assert!(parse("ro,user_id=0,remount").unwrap().remount && parse("ro,user_id=0").is_err());
        assert!(parse("threads=0").unwrap_err().contains("1 to 64"));
        let mut options = OptionList::default();
        options.add("whatever=1", true).unwrap();
        assert_eq!(options, OptionList::default());
    }
}
