//! The `globalfs` command: arguments, tables and exit codes. The work is done by the crates in `services/`.

mod args;
mod command_line;
mod commands;
mod exit;
mod find;
mod help;
mod output;
mod progress;
mod target;
mod telemetry;
mod tool;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use cluster::error::Failure;

use crate::output::tell;
use exit::Exit;

/// The names under which mount(8) calls this program as its helper, depending on the file system type in fstab.
const MOUNT_HELPERS: [&str; 2] = ["mount.globalfs", "mount.fuse.globalfs"];
/// The name under which umount(8) calls this program, after the type in the mount table.
const UMOUNT_HELPER: &str = "umount.fuse.globalfs";

/// Runs a command line, whose first word is the program's name.
pub fn run(arguments: &[OsString]) -> ExitCode {
    let called_as = arguments.first().map(Path::new).and_then(Path::file_name);
    if called_as.is_some_and(|name| MOUNT_HELPERS.iter().any(|helper| name == *helper)) {
        return commands::mount::helper(&arguments[1..]);
    }
    if called_as.is_some_and(|name| name == UMOUNT_HELPER) {
        return commands::umount::helper(arguments);
    }

    let cli = match command_line::parse(arguments) {
        Ok(cli) => cli,
        Err(error) => {
            // clap also returns `--help` and `--version` as errors. They go to stdout, and count as success.
            let exit = if error.use_stderr() { Exit::Usage } else { Exit::Done };
            let _ = error.print();
            return ExitCode::from(exit as u8);
        }
    };

    output::init(cli.globals.no_color);

    // A command has failed if its output could not be written.
    let done = command_line::run(cli).and_then(|exit| match output::write_error() {
        Some(error) => Err(anyhow::Error::from(error).context("stdout").into()),
        None => Ok(exit),
    });
    telemetry::finish();

    match done {
        Ok(exit) => ExitCode::from(exit as u8),
        Err(failure) => {
            report(&failure);
            ExitCode::from(Exit::from(failure.kind) as u8)
        }
    }
}

/// All commands and their options.
pub fn command_tree() -> clap::Command {
    <command_line::Cli as clap::CommandFactory>::command()
}

/// Prints the failure and its causes as one line on stderr.
fn report(failure: &Failure) {
    // A reader that has gone away (`globalfs status | head`) is not worth a message.
    let io_error = failure
        .error
        .chain()
        .find_map(|cause| cause.downcast_ref::<std::io::Error>());
    if io_error.is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe) {
        return;
    }
    tell!("{} {}", output::red("globalfs:"), failure.message());
}
