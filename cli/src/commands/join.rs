//! `globalfs join`.

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use admin::tenant::join::join;
use admin::tenant::token::Invitation;
use clap::Args;
use cluster::error::Result;
use cluster::process;
use cluster::units::TimeSpan;
use serde_json::json;

use crate::exit::Exit;
use crate::output::{say, tell};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs join < token
  globalfs mount --region eu /mnt/vision -o tenant=acme,subvolume=/eu/vision

The token comes from `globalfs tenant token`. It is read from stdin, because other users can see a process's \
arguments. Exit code 7 if it is used up, expired or revoked.")]
pub struct JoinArgs {
    /// This machine's name in the tenant [default: its host name]
    #[arg(long)]
    name: Option<String>,
    /// Where to write the configuration [default: /etc/globalfs/tenants/TENANT for root, else
    /// ~/.config/globalfs/tenants/TENANT]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// How long to wait for nodes
    #[arg(long, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Joins with the token on stdin.
pub fn run(args: JoinArgs) -> Result<Exit> {
    if io::stdin().is_terminal() {
        tell!("paste the token, then press Enter and Ctrl-D");
    }
    let token = Invitation::read(io::stdin())?;
    let machine = args.name.unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned());
    let cluster = process::runtime()?.block_on(join(&token, &machine, args.dir.clone(), args.deadline.0))?;
    let (tenant, regions) = (cluster.tenant.as_deref().unwrap_or_default(), cluster.region_names());
    if args.json {
        say!(
            "{}",
            json!({ "schema": 1, "tenant": tenant, "machine": machine, "config": cluster.file, "regions": regions })
        );
        return Ok(Exit::Done);
    }
    let option =
        if args.dir.is_some() { format!("--config {}", cluster.file.display()) } else { format!("--tenant {tenant}") };
    say!("{machine} has joined tenant {tenant}; the regions are {}", regions.join(", "));
    say!("next: globalfs mount {option} --region REGION MOUNTPOINT");
    Ok(Exit::Done)
}
