//! `globalfs version`.

use clap::Args;
use cluster::error::Result;
use serde_json::json;

use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::say;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  globalfs version\n  globalfs version --json")]
pub struct VersionArgs {
    #[command(flatten)]
    output: OutputArgs,
}

/// Prints versions.
pub fn run(args: &VersionArgs) -> Result<Exit> {
    let version = env!("CARGO_PKG_VERSION");
    let client_protocol = metadata::wire::protocol::CLIENT_PROTOCOL_VERSION;
    if args.output.json {
        let wire = net::WIRE_VERSION;
        say!(
            "{}",
            json!({ "version": version, "wire": wire, "client_protocol": client_protocol })
        );
    } else {
        say!(
            "globalfs {version} (wire version {}, client protocol {client_protocol})",
            net::WIRE_VERSION
        );
    }
    Ok(Exit::Done)
}
