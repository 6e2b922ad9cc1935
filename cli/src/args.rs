//! The command line: one subcommand, one file below `commands`.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::commands;
use crate::exit::EXIT_CODES;

/// Heading of the global options in `--help`.
const COMMON: &str = "Options of every command";

/// One POSIX file system over many regions.
#[derive(Debug, Parser)]
#[command(
    name = "globalfs",
    version,
    about,
    long_about = "One POSIX file system over many regions: every region mounts the same tree, updates are strongly \
                  consistent, and a subtree is fast where it is placed.",
    after_help = format!("Start here:\n  globalfs up                       an embedded cluster of three regions, \
                          mounted\n  globalfs up --wan geo3-fast       the same with distances between the \
                          regions\n\n{EXIT_CODES}"),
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

/// Options of every command.
#[derive(Clone, Debug, Args)]
pub struct Globals {
    /// The cluster's configuration file [default: that of the mount containing the current directory, else
    /// ./globalfs-data/cluster.toml]
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "GLOBALFS_CONFIG",
        hide_env_values = true,
        help_heading = COMMON
    )]
    pub config: Option<PathBuf>,
    /// Disable colours, as NO_COLOR does
    #[arg(long, global = true, help_heading = COMMON)]
    pub no_color: bool,
    /// Format of log lines; RUST_LOG sets the level
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t,
        env = "GLOBALFS_LOG_FORMAT",
        hide_env_values = true,
        help_heading = COMMON
    )]
    pub log_format: LogFormat,
}

/// How log lines are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// Print one JSON object per line.
    Json,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start an embedded cluster on this machine and mount it
    Up(commands::up::UpArgs),
    /// Write a new cluster's configuration and certificates
    Init(commands::init::InitArgs),
    /// Run a node, or add, drain and remove nodes
    Node(commands::node::NodeArgs),
    /// Mount the volume
    Mount(commands::mount::MountArgs),
    /// Unmount the volume
    Umount(commands::umount::UmountArgs),
    /// Commit a mount's writes and catch up with all other mounts
    Sync(commands::sync::SyncArgs),
    /// Show nodes, groups and unfinished multi-group commands
    Status(commands::status::StatusArgs),
    /// Show regions, groups and this machine's mounts, live
    Top(commands::top::TopArgs),
    /// Show which operations, paths and processes cost a mount's time
    Profile(commands::profile::ProfileArgs),
    /// Show where a path's metadata and blobs are
    Info(commands::info::InfoArgs),
    /// Write an archive for a bug report, without secrets
    Debug(commands::debug::DebugArgs),
    /// Show or change where subtrees live
    Place(commands::place::PlaceArgs),
    /// Show or change in which regions file contents are kept
    Data(commands::data::DataArgs),
    /// Copy file contents into a region's bucket, beside its nodes
    Replicate(commands::replicate::ReplicateArgs),
    /// Run a cache node, or add, list and remove them
    Cache(commands::cache::CacheArgs),
    /// Load files into the cache before they are read
    Warmup(commands::warmup::WarmupArgs),
    /// Show, add or remove regions; make mirrors; go on without a lost region
    Region(commands::region::RegionArgs),
    /// Create or delete replica groups, show or change their members
    Group(commands::group::GroupArgs),
    /// Show or finish a rolling upgrade
    Upgrade(commands::upgrade::UpgradeArgs),
    /// List, issue, renew and revoke certificates, and replace the authority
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
    #[command(alias = "completions")]
    Completion(commands::completion::CompletionArgs),
    /// Show the version
    Version(commands::version::VersionArgs),
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::CommandFactory;

    use super::Cli;

    /// Lines such as `group list COMMAND`, `mount --region VALUE`, `status --json`, `mount --on-cut = block`.
    const RELEASED: &str = include_str!("../tests/released/options.txt");

    #[test]
    fn released_commands_and_options_are_still_understood() {
        let mut cli = Cli::command();
        // Building propagates global options to subcommands.
        cli.build();
        for line in RELEASED.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let option = words.iter().position(|word| word.starts_with('-'));
            let path = &words[..option.unwrap_or(words.len() - 1)];
            let command = path.iter().try_fold(&cli, |command, name| command.find_subcommand(name));
            let command = command.unwrap_or_else(|| panic!("there is no command for {line:?}"));
            let Some(name) = option.map(|at| words[at]) else { continue };
            let is_it = |arg: &&clap::Arg| match name.strip_prefix("--") {
                Some(long) => {
                    arg.get_long() == Some(long) || arg.get_all_aliases().is_some_and(|names| names.contains(&long))
                }
                None => arg.get_short() == name.chars().nth(1),
            };
            let arg = command.get_arguments().find(is_it).unwrap_or_else(|| panic!("there is no option for {line:?}"));
            match words[option.unwrap() + 1..] {
                [] => assert!(!arg.get_action().takes_values(), "{line:?} wants a value now"),
                ["VALUE"] => assert!(arg.get_action().takes_values(), "{line:?} takes none any more"),
                ["=", value] => {
                    let possible = arg.get_possible_values();
                    assert!(
                        possible.iter().any(|known| known.matches(value, false)),
                        "{line:?} is not possible any more"
                    );
                }
                _ => panic!("{line:?}"),
            }
        }
    }
}
