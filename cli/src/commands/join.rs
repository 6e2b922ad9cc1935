//! `globalfs join`: adds this machine to a cluster, with the token on stdin.
//!
//! There are two kinds of token, whose types are both named `Invitation`. That of `globalfs token` makes a server or a
//! client, which this command also starts. That of `globalfs tenant token` makes a tenant's machine, which only gets
//! its files. On a server or client that has joined already, the same token or an empty input starts it again.

use std::io::{self, IsTerminal};

use admin::packed;
use admin::tenant::join::join;
use admin::tenant::token::Invitation;
use clap::Args;
use cluster::config::home::ENROLMENT;
use cluster::config::roster::Kind;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::units::TimeSpan;
use serde_json::json;
use setup::join::Plan;

use super::site::SiteArgs;
use crate::exit::Exit;
use crate::output::{say, tell};
use crate::progress::Consent;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs join < token                                               a further server, or a tenant's machine
  globalfs join --region eu --bucket s3://data-eu --keys eu.keys      the first server of a new region
  globalfs join --mount /mnt/globalfs                                 a client
  globalfs join --mount /mnt/globalfs --share-cache on                one of many that read the same files

The token comes from `globalfs token` or `globalfs tenant token`. It is read from stdin, because other users can see a \
process's arguments. Exit code 7 if it is used up, expired or revoked. Servers and clients check bucket, clock and \
network before they spend it, and the command can be repeated.

A tenant's files go to /etc/globalfs/tenants/TENANT for root, and else to ~/.config/globalfs/tenants/TENANT.")]
pub struct JoinArgs {
    #[command(flatten)]
    pub site: SiteArgs,
    /// A client's name; servers are named after their region [default: its host name]
    #[arg(long)]
    name: Option<String>,
    /// Do not start copies between the first two regions
    #[arg(long, requires = "bucket")]
    no_copies: bool,
    /// If a server of this region had this address, lock it out and take its place, as after the loss of its disk
    #[arg(long)]
    replace: bool,
    /// How long a tenant's machine waits for nodes
    #[arg(long, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
    #[command(flatten)]
    consent: Consent,
}

/// Joins with the token on stdin.
pub fn run(args: JoinArgs) -> Result<Exit> {
    if io::stdin().is_terminal() {
        tell!("paste the token, then press Enter and Ctrl-D");
    }
    let text = packed::read(io::stdin())?;
    let name = &args
        .name
        .clone()
        .unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned());
    // The *site* describes this machine: its directory, region, address and bucket.
    let site = &args.site.site();
    // Only a command without a token may move an existing server to a new `--address`.
    setup::new_address::learn(site, text.is_empty())?;

    // `None` if the input is not a token for a server or client: it may be a tenant's, or empty.
    let token = setup::token::Invitation::parse(&text)?;
    let repeated = |token| process::runtime()?.block_on(setup::join::repeated(site, token));
    // The cluster that this machine has joined before, if the command repeats that join.
    let earlier = match &token {
        Some(token) => repeated(Some(token))?,
        None if text.is_empty() && site.home.0.join(ENROLMENT).exists() => repeated(None)?,
        None => None,
    };
    if let Some(cluster) = earlier {
        // `launch` checks that a server or client can be started here, and `start` does it. `false`: the machine is not
        // new, so a mount that it has stays.
        return args.site.start(&args.site.launch(cluster.is_server())?, cluster, false);
    }
    let Some(token) = &token else {
        return join_tenant(&args, &Invitation::parse(&text)?, name);
    };

    let launch = args.site.launch(token.kind == Kind::Server)?;
    let progress = &args.consent.progress(!args.site.output.json);
    let plan = Plan {
        site,
        token,
        name,
        wants_copies: !args.no_copies,
        is_replacement: args.replace,
        prepare_disk: daemons::node::prepare_new_disk,
        progress,
    };
    let cluster = process::runtime()?.block_on(setup::join::join(&plan))?;
    args.site.start(&launch, cluster, true)
}

fn join_tenant(
    JoinArgs {
        site: args, deadline, ..
    }: &JoinArgs,
    token: &Invitation,
    machine: &str,
) -> Result<Exit> {
    if args.is_beyond_tenants() {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "a tenant's token takes only --name and --dir: run `globalfs mount` afterwards",
        ));
    }

    let cluster = process::runtime()?.block_on(join(token, machine, args.dir.clone(), deadline.0))?;
    let (tenant, regions) = (cluster.tenant.as_deref().unwrap_or_default(), cluster.region_names());
    if args.output.json {
        say!(
            "{}",
            json!({ "schema": 1, "tenant": tenant, "machine": machine, "config": cluster.file, "regions": regions })
        );
        return Ok(Exit::Done);
    }
    let option = if args.dir.is_some() {
        format!("--config {}", cluster.file.display())
    } else {
        format!("--tenant {tenant}")
    };
    say!(
        "{machine} has joined tenant {tenant}; the regions are {}",
        regions.join(", ")
    );
    say!("next: globalfs mount {option} --region REGION MOUNTPOINT");
    Ok(Exit::Done)
}
