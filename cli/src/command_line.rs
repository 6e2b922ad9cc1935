//! The command line, and the dispatch to one module of `commands` for each subcommand.

use std::ffi::OsString;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use cluster::error::Result;

use crate::args::Globals;
use crate::exit::{EXIT_CODES, Exit};
use crate::{commands, help, telemetry};

/// One POSIX file system over many regions.
#[derive(Debug, Parser)]
#[command(
    name = "globalfs",
    version,
    long_about = "One POSIX file system over many regions: every region mounts the same tree, updates are strongly \
                  consistent, and a subtree is fast where it is placed.\n\nTo try it on this machine, run \
                  `globalfs up`. A real cluster begins with `globalfs setup`.",
    after_help = format!("Start here:\n  globalfs up                       three regions on this machine, \
                          mounted\n  globalfs up --wan geo3-fast       the same with emulated latency between \
                          the regions\n  globalfs help COMMAND             a command's options and examples\n\n\
                          {EXIT_CODES}"),
    max_term_width = 110,
    subcommand_required = true,
    arg_required_else_help = true
)]
pub struct Cli {
    /// Options of every command.
    #[command(flatten)]
    pub globals: Globals,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands. Each needs a place in the groups of [`help`].
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a cluster on this machine and mount it
    Up(commands::up::UpArgs),
    /// Found a cluster on this server, or bring a lost one back
    Setup(commands::setup::SetupArgs),
    /// Make, list and revoke the tokens with which machines join
    Token(commands::token::TokenArgs),
    /// Write a new cluster's configuration and certificates
    Init(commands::init::InitArgs),
    /// Run a node, or add, drain and remove nodes
    Node(commands::node::NodeArgs),
    /// Mount the volume
    Mount(commands::mount::MountArgs),
    /// Unmount the volume
    Umount(commands::umount::UmountArgs),
    /// Switch running mounts to the installed program, without unmounting
    Reload(commands::reload::ReloadArgs),
    /// Commit a mount's writes and catch up with all other mounts
    Sync(commands::sync::SyncArgs),
    /// Pass what one mount has written and seen on to another
    Clock(commands::clock::ClockArgs),
    /// Back the metadata up into the buckets, and restore a lost cluster
    Backup(commands::backup::BackupArgs),
    /// Print the changes of a directory tree as they happen, in any region
    Watch(commands::watch::WatchArgs),
    /// Keep every second of the recent past readable
    History(commands::history::HistoryArgs),
    /// Take, list, compare, delete and schedule snapshots
    Snapshot(commands::snapshot::SnapshotArgs),
    /// List what was removed lately
    Trash(commands::trash::TrashArgs),
    /// Bring back a file or directory from a snapshot or an earlier time
    Restore(commands::clone::RestoreArgs),
    /// Copy a file or directory without copying its contents
    Clone(commands::clone::CloneArgs),
    /// Show nodes, groups and unfinished multi-group commands
    Status(commands::status::StatusArgs),
    /// Say whether the data are safe, what each loss would cost, and what mends it
    Doctor(commands::doctor::DoctorArgs),
    /// Show a live view of regions, groups and this machine's mounts
    Top(commands::top::TopArgs),
    /// Show which operations, paths and processes take the most time on a mount
    Profile(commands::profile::ProfileArgs),
    /// Show where a path's metadata and blobs are
    Info(commands::info::InfoArgs),
    /// Write an archive for a bug report, without secrets
    Debug(commands::debug::DebugArgs),
    /// Show or change the placement of subtrees
    Place(commands::place::PlaceArgs),
    /// Create, list and delete subvolumes: trees with their own totals and quotas
    Subvolume(commands::subvolume::SubvolumeArgs),
    /// Give teams and partners access to only some subvolumes
    Tenant(commands::tenant::TenantArgs),
    /// Make this machine a server or a client, with a token
    Join(commands::join::JoinArgs),
    /// Rotate the master key of encrypted files
    Key(commands::key::KeyArgs),
    /// Limit the bytes and inodes of a subvolume
    Quota(commands::quota::QuotaArgs),
    /// Show or change in which regions file contents are kept
    Data(commands::data::DataArgs),
    /// Run an additional replicator, which copies file contents into a region's bucket
    Replicate(commands::replicate::ReplicateArgs),
    /// Run a cache node, or add, list and remove cache nodes
    Cache(commands::cache::CacheArgs),
    /// Serve directories as S3 buckets, or manage the keys for that
    Gateway(commands::gateway::GatewayArgs),
    /// Copy a tree between a local directory, a foreign bucket and the volume, without a mount
    Copy(commands::copy::CopyArgs),
    /// Give the objects of an existing bucket their names in the volume, without copying them
    Import(commands::import::ImportArgs),
    /// List, adopt and remove the buckets from which files were imported
    Source(commands::source::SourceArgs),
    /// Load files into the cache before they are read
    Warmup(commands::warmup::WarmupArgs),
    /// Rewrite files that are fragmented or waste space in the buckets
    Compact(commands::compact::CompactArgs),
    /// Erase what was deleted, such as a secret, from the nodes' files and the buckets' blobs
    Purge(commands::purge::PurgeArgs),
    /// Show, add or remove regions; create mirrors; fail over from a lost region
    Region(commands::region::RegionArgs),
    /// Create or delete replica groups, show or change their members
    Group(commands::group::GroupArgs),
    /// Show or finish a rolling upgrade
    Upgrade(commands::upgrade::UpgradeArgs),
    /// List, issue, renew and revoke certificates, and replace the certificate authority
    Identity(commands::identity::IdentityArgs),
    /// Show what reads and updates of a path cost, and what still works when a region is lost
    Explain(commands::explain::ExplainArgs),
    /// Check the namespace, link counts, blobs and replica digests
    Fsck(commands::fsck::FsckArgs),
    /// Show or change the emulated network between regions
    Wan(commands::wan::WanArgs),
    /// Run benchmarks
    Bench(commands::bench::BenchArgs),
    /// Run the storage driver for Kubernetes
    Csi(commands::csi::CsiArgs),
    /// Write the manual pages
    Man(commands::man::ManArgs),
    /// Write a completion script for a shell
    Completion(commands::completion::CompletionArgs),
    /// Show the version
    Version(commands::version::VersionArgs),
}

/// Default log levels: services log their activity, tools print their own messages.
const LOG_SERVICE: &str = "info";
/// The messages of `setup` and `join` must not drown in those of their node.
const LOG_IN_PLACE: &str = "warn,setup=info,net::tunnel=info";
const LOG_TOOL: &str = "error";

/// Parses the program's arguments. A request for help or for the version is an error too.
pub fn parse(arguments: &[OsString]) -> std::result::Result<Cli, clap::Error> {
    let mut command = help::with_groups(Cli::command());
    let mut matches = command.try_get_matches_from_mut(arguments)?;
    Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

/// Runs a command. An error has a code of its own; a command that worked may still have found problems.
pub fn run(cli: Cli) -> Result<Exit> {
    // A service runs until it is stopped. Any other command is a tool, which logs less by default.
    let service = match &cli.command {
        Command::Node(args) => args.is_service(),
        Command::Cache(args) => args.is_service(),
        Command::Gateway(args) => args.is_service(),
        Command::Mount(args) => args.is_service(),

        command => matches!(command, Command::Replicate(_) | Command::Csi(_)),
    };
    let filter = match &cli.command {
        Command::Setup(args) if args.site.foreground => LOG_IN_PLACE,
        Command::Join(args) if args.site.foreground => LOG_IN_PLACE,
        _ if service => LOG_SERVICE,
        _ => LOG_TOOL,
    };
    telemetry::init(cli.globals.log_format, filter);

    let globals = &cli.globals;
    match cli.command {
        Command::Up(args) => commands::up::run(globals, args),
        Command::Setup(args) => commands::setup::run(&args),
        Command::Token(args) => commands::token::run(globals, &args),
        Command::Init(args) => commands::init::run(&args),
        Command::Node(args) => commands::node::run(globals, &args),
        Command::Mount(args) => commands::mount::run(globals, &args),
        Command::Umount(args) => commands::umount::run(&args),
        Command::Reload(args) => commands::reload::run(&args),
        Command::Sync(args) => commands::sync::run(&args),
        Command::Clock(args) => commands::clock::run(&args),
        Command::Backup(args) => commands::backup::run(globals, &args),
        Command::Watch(args) => commands::watch::run(globals, &args),
        Command::Trash(args) => commands::trash::run(globals, &args),
        Command::History(args) => commands::history::run(globals, &args),
        Command::Snapshot(args) => commands::snapshot::run(globals, &args),
        Command::Restore(args) => commands::clone::restore(globals, &args),
        Command::Clone(args) => commands::clone::run(globals, &args),
        Command::Status(args) => commands::status::run(globals, &args),
        Command::Doctor(args) => commands::doctor::run(globals, &args),
        Command::Top(args) => commands::top::run(globals, &args),
        Command::Profile(args) => commands::profile::run(&args),
        Command::Info(args) => commands::info::run(globals, &args),
        Command::Debug(args) => commands::debug::run(globals, &args),
        Command::Place(args) => commands::place::run(globals, &args),
        Command::Subvolume(args) => commands::subvolume::run(globals, &args),
        Command::Tenant(args) => commands::tenant::run(globals, &args),
        Command::Join(args) => commands::join::run(args),
        Command::Key(args) => commands::key::run(globals, &args),
        Command::Quota(args) => commands::quota::run(globals, &args),
        Command::Data(args) => commands::data::run(globals, &args),
        Command::Replicate(args) => commands::replicate::run(globals, &args),
        Command::Cache(args) => commands::cache::run(globals, &args),
        Command::Gateway(args) => commands::gateway::run(globals, args),
        Command::Copy(args) => commands::copy::run(globals, args),
        Command::Import(args) => commands::import::run(globals, args),
        Command::Source(args) => commands::source::run(globals, &args),
        Command::Warmup(args) => commands::warmup::run(&args),
        Command::Compact(args) => commands::compact::run(globals, &args),
        Command::Purge(args) => commands::purge::run(globals, &args),
        Command::Region(args) => commands::region::run(globals, &args),
        Command::Group(args) => commands::group::run(globals, &args),
        Command::Upgrade(args) => commands::upgrade::run(globals, &args),
        Command::Identity(args) => commands::identity::run(globals, &args),
        Command::Explain(args) => commands::explain::run(globals, &args),
        Command::Fsck(args) => commands::fsck::run(globals, &args),
        Command::Wan(args) => commands::wan::run(globals, &args),
        Command::Bench(args) => commands::bench::run(globals, &args),
        Command::Csi(args) => commands::csi::run(&args),
        Command::Man(args) => commands::man::run(&args, Cli::command()),
        Command::Completion(args) => commands::completion::run(&args, Cli::command()),
        Command::Version(args) => commands::version::run(&args),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::{Arg, CommandFactory};

    use super::{Cli, parse};

    /// `tests/released/record.py` explains the lines.
    const RELEASED: &str = include_str!("../tests/released/options.txt");

    #[test]
    fn help_lists_every_command_in_one_group() {
        let help = parse(&["globalfs".into(), "--help".into()]).unwrap_err().to_string();
        let groups = &help[help.find("\nStart:\n").unwrap()..help.find("\nOptions:\n").unwrap()];
        let rows = groups
            .lines()
            .filter_map(|line| line.strip_prefix("  ")?.split_once(' '));
        let mut listed: Vec<_> = rows.map(|(name, about)| format!("{name}: {}", about.trim())).collect();
        let row = |command: &clap::Command| format!("{}: {}", command.get_name(), command.get_about().unwrap());
        let mut all: Vec<_> = Cli::command().get_subcommands().map(row).collect();
        listed.sort();
        all.sort();
        assert_eq!(listed, all);
    }

    #[test]
    fn released_commands_and_options_are_still_understood() {
        let mut cli = Cli::command();
        // Building propagates global options to subcommands.
        cli.build();
        for line in RELEASED.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let is_name = |word: &&str| word.starts_with(|first: char| first.is_ascii_lowercase());
            let (path, fact) = words.split_at(words.iter().copied().take_while(is_name).count());
            let command = path
                .iter()
                .try_fold(&cli, |command, name| command.find_subcommand(name));
            let command = command.unwrap_or_else(|| panic!("there is no command for {line:?}"));
            match fact {
                ["COMMAND"] => check_required_options(command, &path.join(" ")),
                ["ARGUMENTS", least, most] => {
                    let required = command.get_positionals().filter(|arg| arg.is_required_set()).count();
                    assert!(required <= least.parse().unwrap(), "{line:?} needs {required} now");
                    let takes_many = command
                        .get_positionals()
                        .any(|arg| arg.get_num_args().unwrap().max_values() > 1);
                    let has_room = most
                        .parse()
                        .is_ok_and(|most: usize| command.get_positionals().count() >= most);
                    assert!(takes_many || has_room, "{line:?} takes fewer now");
                }
                [name, fact @ ..] => {
                    let option = command.get_arguments().find(|arg| is_spelled(arg, name));
                    assert!(
                        option.is_some_and(|option| holds(option, fact)),
                        "{line:?} is no longer true"
                    );
                }
                [] => panic!("{line:?}"),
            }
        }
    }

    fn check_required_options(command: &clap::Command, path: &str) {
        for long in command
            .get_arguments()
            .filter(|arg| arg.is_required_set())
            .filter_map(Arg::get_long)
        {
            let line = format!("{path} --{long} REQUIRED");
            assert!(
                RELEASED.lines().any(|known| known == line),
                "`{path}` has worked without --{long}"
            );
        }
    }

    fn is_spelled(option: &Arg, name: &str) -> bool {
        match name.strip_prefix("--") {
            Some(long) => option.get_long() == Some(long),
            None => option.get_short() == name.chars().nth(1),
        }
    }

    fn holds(option: &Arg, fact: &[&str]) -> bool {
        match *fact {
            // It may have a value after `=`, but must not take the next word.
            [] if option.is_require_equals_set() => option.get_num_args().is_some_and(|count| count.min_values() == 0),
            [] => !option.get_action().takes_values(),
            ["VALUE"] => option.get_action().takes_values(),
            ["=", value] => option
                .get_possible_values()
                .iter()
                .any(|known| known.matches(value, false)),
            ["ENV", variable] => option.get_env().is_some_and(|known| known == variable),
            // It may become optional.
            ["REQUIRED"] => true,
            _ => false,
        }
    }
}
