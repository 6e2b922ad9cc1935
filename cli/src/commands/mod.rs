//! One file per subcommand.

pub mod bench;
pub mod bench_geo;
pub mod bench_multicast;
pub mod cache;
pub mod completion;
mod console;
pub mod csi;
pub mod data;
pub mod debug;
pub mod explain;
pub mod fsck;
pub mod group;
pub mod identity;
pub mod info;
pub mod init;
pub mod man;
pub mod mount;
mod mount_end;
mod mount_host;
pub mod mount_options;
pub mod node;
pub mod node_admin;
mod observe;
pub mod place;
pub mod profile;
pub mod rebuild;
pub mod region;
pub mod remount;
pub mod replicate;
pub mod service;
pub mod status;
pub mod sync;
pub mod top;
pub mod umount;
pub mod up;
pub mod upgrade;
pub mod version;
pub mod wan;
pub mod warmup;

use cluster::error::Result;

use crate::args::{Cli, Command};
use crate::exit::Exit;
use crate::telemetry;

/// Default log levels: services log their activity, tools print their own messages.
const LOG_SERVICE: &str = "info";
const LOG_TOOL: &str = "error,cluster=warn";

/// Runs a command. An error has a code of its own; a command that worked may still have found problems.
pub fn run(cli: Cli) -> Result<Exit> {
    let service = match &cli.command {
        Command::Node(args) => args.is_service(),
        Command::Cache(args) => args.is_service(),
        command => matches!(command, Command::Mount(_) | Command::Replicate(_) | Command::Csi(_)),
    };
    telemetry::init(cli.globals.log_format, if service { LOG_SERVICE } else { LOG_TOOL });
    let globals = &cli.globals;
    match cli.command {
        Command::Up(args) => up::run(globals, args),
        Command::Init(args) => init::run(&args),
        Command::Node(args) => node::run(globals, &args),
        Command::Mount(args) => mount::run(globals, &args),
        Command::Umount(args) => umount::run(&args),
        Command::Sync(args) => sync::run(&args),
        Command::Status(args) => status::run(globals, &args),
        Command::Top(args) => top::run(globals, &args),
        Command::Profile(args) => profile::run(&args),
        Command::Info(args) => info::run(globals, &args),
        Command::Debug(args) => debug::run(globals, &args),
        Command::Place(args) => place::run(globals, &args),
        Command::Data(args) => data::run(globals, &args),
        Command::Replicate(args) => replicate::run(globals, &args),
        Command::Cache(args) => cache::run(globals, &args),
        Command::Warmup(args) => warmup::run(&args),
        Command::Region(args) => region::run(globals, &args),
        Command::Group(args) => group::run(globals, &args),
        Command::Upgrade(args) => upgrade::run(globals, &args),
        Command::Identity(args) => identity::run(globals, &args),
        Command::Explain(args) => explain::run(globals, &args),
        Command::Fsck(args) => fsck::run(globals, &args),
        Command::Wan(args) => wan::run(globals, &args),
        Command::Bench(args) => bench::run(&args),
        Command::Csi(args) => csi::run(&args),
        Command::Man(args) => man::run(&args),
        Command::Completion(args) => completion::run(&args),
        Command::Version(args) => version::run(&args),
    }
}
