//! The options that every command has, and `--json`, which most have.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// Heading of the global options in `--help`.
const COMMON: &str = "Options of every command";

/// Options of every command.
#[derive(Clone, Debug, Args)]
pub struct Globals {
    /// The cluster's configuration file [default: the one of the mount that contains the current directory, else
    /// ./globalfs-data/cluster.toml, else /etc/globalfs/cluster.toml]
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

// No doc comment: clap would take it for the description of a command that has none after it.
#[derive(Clone, Copy, Debug, Args)]
pub struct OutputArgs {
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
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

/// Parses `UID:GID`.
pub fn parse_owner(text: &str) -> Result<(u32, u32), &'static str> {
    text.split_once(':')
        .and_then(|(uid, gid)| uid.parse().ok().zip(gid.parse().ok()))
        .ok_or("write two numbers, such as 1000:1000")
}

/// Parses one item of a list, which may have blanks around its commas.
pub fn list_item(text: &str) -> Result<String, Infallible> {
    Ok(text.trim().into())
}
