//! `globalfs token`: issues, lists and revokes the tokens with which machines join a cluster of `globalfs setup`.

use std::path::Path;

use admin::roster;
use clap::{Args, Subcommand};
use cluster::config::roster::{Kind, Roster, short};
use cluster::error::Result;
use cluster::units::TimeSpan;
use fs_client::bookmark::format_time;
use serde_json::json;
use setup::token::{self, Plan};

use super::history::Common;
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, say, say_all, tell};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs token server --uses 2
  globalfs token client | ssh app globalfs join --mount /mnt/globalfs
  globalfs token list

Run it on any server of `globalfs setup`. Until it is spent, a token opens as much as the machine that it is for.")]
pub struct TokenArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print a token for servers, which get all of the cluster's keys
    #[command(after_help = "Examples:\n  globalfs token server --uses 3\n  globalfs token server --replaces us-1")]
    Server {
        #[command(flatten)]
        terms: Terms,
        /// When the new server joins, lock this one out, and hand its replicas on at once
        #[arg(long, value_name = "SERVER", conflicts_with_all = ["uses", "region"])]
        replaces: Option<String>,
    },
    /// Print a token for machines that mount, which get all files and the buckets' keys
    #[command(after_help = "Examples:
  globalfs token client --region eu --uses 50 --valid 1d
  globalfs token client --uses 5000000 --valid 3650d --expire-after 1h      for a fleet that scales itself")]
    Client {
        #[command(flatten)]
        terms: Terms,
        /// Lock each of these clients out, and free its place, once it has been gone for this long
        #[arg(long, value_name = "TIME")]
        expire_after: Option<TimeSpan>,
    },
    /// Show the tokens, and all machines that the cluster accepts
    #[command(after_help = "Examples:\n  globalfs token list --json | jq .machines")]
    List,
    /// End a token
    #[command(after_help = "Examples:
  globalfs token revoke 5c1e09ab

The machines that have joined with it stay. `globalfs identity revoke NAME` removes a client, and `globalfs node \
remove NAME --lost` a server.")]
    Revoke {
        /// Its id, as `globalfs token list` shows it
        id: String,
    },
}

#[derive(Debug, Args)]
struct Terms {
    /// The machines' region; a server may name another when it joins [default: this server's]
    #[arg(long)]
    region: Option<String>,
    /// How many machines can join with it
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// For how long
    #[arg(long, value_name = "TIME", default_value = "1h")]
    valid: TimeSpan,
}

/// Runs a subcommand, and prints its result.
pub fn run(globals: &Globals, TokenArgs { action, common }: &TokenArgs) -> Result<Exit> {
    let mut uninformed = Vec::new();
    common.with_client(globals, Path::new("/"), async |client, cluster| {
        let (kind, Terms { region, uses, valid }, replaces, absence_max) = match action {
            Action::Server { terms, replaces } => (Kind::Server, terms, replaces.as_deref(), None),
            Action::Client { terms, expire_after } => (Kind::Client, terms, None, expire_after.map(|time| time.0)),
            Action::List => return roster::of(cluster).map(|roster| list(roster, common.json)),
            Action::Revoke { id } => {
                uninformed = token::revoke(client, cluster, id).await?;
                if common.json {
                    say!("{}", json!({ "schema": 1, "revoked": id, "uninformed": uninformed }))
                } else {
                    say!("token {id} is revoked")
                }
                return Ok(());
            }
        };

        let plan = Plan {
            kind,
            region: region.as_deref(),
            replaces,
            valid: valid.0,
            uses: *uses,
            absence_max,
        };
        let (id, line) = token::issue(client, cluster, &plan).await?;
        if common.json {
            say!("{}", json!({ "schema": 1, "id": id, "token": line }));
        } else {
            say!("{line}");
            tell!(
                "token {id} is valid for {valid}: pass it to `globalfs join` on {uses} {kind}{}",
                if *uses > 1 { "s" } else { "" }
            );
        }
        Ok(())
    })?;
    Ok(super::identity::report_uninformed(&uninformed))
}

/// Prints the tokens and machines of the roster, with the servers before the other machines.
fn list(roster: &Roster, json: bool) {
    let mut machines = Vec::from_iter(roster.machines.values());
    machines.sort_by_key(|machine| (machine.kind != Kind::Server, &machine.name));
    if json {
        let tokens = roster.tokens.iter().map(|(id, entry)| {
            json!({
                "id": short(id), "kind": entry.kind, "region": entry.region, "state": token::state(entry),
                "uses_left": entry.uses_left, "attempts": entry.attempts, "expires_unix_s": entry.expires_unix_s,
            })
        });
        return say!(
            "{}",
            json!({ "schema": 1, "tokens": Vec::from_iter(tokens), "machines": machines })
        );
    }

    let mut tokens = Table::new(["token", "for", "region", "state", "uses left", "attempts", "expires"]).right(&[4, 5]);
    for (id, entry) in &roster.tokens {
        let expires = format_time((entry.expires_unix_s as i64).saturating_mul(1_000_000_000));
        tokens.row(vec![
            short(id).into(),
            entry.kind.to_string(),
            entry.region.clone(),
            token::state(entry).into(),
            entry.uses_left.to_string(),
            entry.attempts.to_string(),
            expires,
        ]);
    }

    let mut table = Table::new(["machine", "role", "token"]);
    for machine in machines {
        table.row(vec![
            machine.name.clone(),
            machine.kind.to_string(),
            machine.token.clone().unwrap_or_default(),
        ]);
    }
    say_all(&format!("{}\n{}", tokens.render(), table.render()));
}
