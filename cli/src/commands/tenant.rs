//! `globalfs tenant`: manages tenants, which are teams or partners whose machines may use only certain subvolumes.

use std::path::Path;

use admin::tenant::{self, Changed, GrantChange, Listed, token};
use clap::{ArgGroup, Args, Subcommand, value_parser};
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use cluster::units::TimeSpan;
use metadata::wire::access::{Owners, Right};
use serde_json::json;

use super::history::Common;
use crate::args::{Globals, parse_owner};
use crate::exit::Exit;
use crate::output::{Table, say, say_all, tell};
use crate::target::Target;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs tenant create acme --write /eu/vision --read /us/models
  globalfs tenant token acme | ssh gpu-7 sudo globalfs join
  globalfs tenant revoke acme --machine gpu-7

Exit code 6 if a right was taken away, but a node or cache node has not confirmed that.")]
pub struct TenantArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a tenant
    #[command(after_help = "Examples:
  globalfs tenant create acme --write /eu/vision --read /us/models --owner 1500:1500")]
    Create {
        /// Its name: lower-case letters, digits and hyphens
        name: String,
        #[command(flatten)]
        grant: GrantArgs,
    },
    /// Change a tenant's rights or limits, and look up the paths of its subvolumes again
    #[command(after_help = "Examples:
  globalfs tenant set acme --read /ap/samples --sessions 300
  globalfs tenant set acme --remove /us/models

Taking a right away, or changing the owner, ends the tenant's running mounts.")]
    Set {
        /// The tenant
        name: String,
        #[command(flatten)]
        grant: GrantArgs,
        /// A subvolume that it loses
        #[arg(long, value_name = "PATH|ID")]
        remove: Vec<String>,
    },
    /// List the tenants with their rights and machines
    #[command(after_help = "Examples:
  globalfs tenant list --json | jq '.tenants[].machines'")]
    List,
    /// Print a token with which machines join; needs ca.key
    #[command(after_help = "Examples:
  globalfs tenant token acme --valid 2h --uses 20 > token")]
    Token {
        /// The tenant
        name: String,
        /// How long the token can be used
        #[arg(long, value_name = "TIME", default_value = "1h")]
        valid: TimeSpan,
        /// How many machines can join with it
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=1000))]
        uses: u32,
    },
    /// Lock machines out, and void the tenant's tokens
    #[command(group(ArgGroup::new("which").required(true)), after_help = "Examples:
  globalfs tenant revoke acme --machine gpu-7
  globalfs tenant revoke acme --tokens")]
    Revoke {
        /// The tenant
        name: String,
        /// A machine, as `globalfs tenant list` names it
        #[arg(long, value_name = "NAME", group = "which")]
        machine: Vec<String>,
        /// All its machines
        #[arg(long, group = "which")]
        all: bool,
        /// Only its tokens
        #[arg(long, group = "which")]
        tokens: bool,
    },
    /// Delete a tenant and lock out its machines; its subvolumes stay
    #[command(after_help = "Examples:
  globalfs tenant delete acme")]
    Delete {
        /// The tenant
        name: String,
    },
}

#[derive(Debug, Args)]
struct GrantArgs {
    /// A subvolume that it may change, in a mount or in the volume
    #[arg(long, value_name = "PATH")]
    write: Vec<String>,
    /// A subvolume that it may only read
    #[arg(long, value_name = "PATH")]
    read: Vec<String>,
    /// Store root's files as those of user 65534; the default for a new tenant
    #[arg(long, group = "owners")]
    squash: bool,
    /// Give all its files this owner
    #[arg(long, value_name = "UID:GID", value_parser = parse_owner, group = "owners")]
    owner: Option<(u32, u32)>,
    /// Allow root's files, set-id files, devices, and all extended attributes
    #[arg(long, group = "owners")]
    root: bool,
    /// The most mounts and programs at once [default: 128]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=400))]
    sessions: Option<u32>,
    /// The most requests per second to each node [default: 20000]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(100..))]
    requests: Option<u32>,
}

impl GrantArgs {
    /// Also returns the first path, which may lead to the cluster.
    fn change(&self, globals: &Globals, remove: &[String]) -> Result<(GrantChange, Option<Target>)> {
        let owners = self
            .owner
            .map(|(uid, gid)| Owners::Fixed(uid, gid))
            .or(self.root.then_some(Owners::Any))
            .or(self.squash.then_some(Owners::Squashed));

        // A right of `None` takes the subvolume away. `first` is the first path, whose cluster all others must share.
        let (mut rights, mut first) = (Vec::new(), None);
        for (paths, right) in [
            (&self.write[..], Some(Right::Write)),
            (&self.read, Some(Right::Read)),
            (remove, None),
        ] {
            for path in paths {
                // `--remove` also accepts a subvolume's id, which is not resolved as a path.
                if right.is_none() && path.parse::<u32>().is_ok() {
                    rights.push((path.clone(), right));
                    continue;
                }
                let target = Target::find(globals, Path::new(path))?;
                rights.push((target.path.clone(), right));
                if target.cluster.file.clone() != first.get_or_insert(target).cluster.file {
                    return Err(Failure::new(
                        ErrorKind::InvalidInput,
                        format!("{} is in another cluster than the paths before it", plain(path)),
                    ));
                }
            }
        }
        Ok((
            GrantChange {
                rights,
                owners,
                sessions: self.sessions,
                requests: self.requests,
            },
            first,
        ))
    }
}

/// Runs a subcommand, and prints its result.
pub fn run(globals: &Globals, TenantArgs { action, common }: &TenantArgs) -> Result<Exit> {
    let (change, target) = match action {
        Action::Create { grant, .. } => grant.change(globals, &[])?,
        Action::Set { grant, remove, .. } => grant.change(globals, remove)?,
        _ => Default::default(),
    };
    let target = target.map_or_else(|| Target::find(globals, Path::new("/")), Ok)?;
    fs_client::connect::refuse_tenant(&target.cluster)?;

    common.with_target(&target, async |client, cluster| {
        for warning in tenant::warnings(client, &change).await {
            tell!("globalfs: {warning}");
        }

        let (name, verb, changed) = match action {
            Action::Create { name, .. } => (
                name,
                "created",
                tenant::create(client, cluster, name, &change)
                    .await
                    .inspect(|_| warn_without_caches(cluster))?,
            ),
            Action::Set { name, .. } => (name, "changed", tenant::set(client, cluster, name, &change).await?),
            Action::Revoke {
                name,
                machine,
                all,
                tokens,
            } => {
                let verb = if *tokens {
                    "revoked the tokens of"
                } else {
                    "revoked those machines and all tokens of"
                };
                // `None` locks out all machines. With `--tokens` the list is empty, so only the tokens go.
                (
                    name,
                    verb,
                    tenant::revoke(client, cluster, name, (!all).then_some(machine)).await?,
                )
            }
            Action::Delete { name } => (name, "deleted", tenant::delete(client, cluster, name).await?),
            Action::Token { name, valid, uses } => {
                let token = token::issue(client, cluster, name, valid.0, *uses).await?;
                if common.json {
                    say!("{}", json!({ "schema": 1, "token": token }))
                } else {
                    say!("{token}")
                }
                return Ok(());
            }
            Action::List => {
                let all = tenant::list(client, cluster).await?;
                if common.json {
                    say!("{}", json!({ "schema": 1, "tenants": all }))
                } else {
                    say_all(&table(&all))
                }
                return Ok(());
            }
        };

        let Changed {
            ends_clients,
            unconfirmed,
        } = changed;
        match common.json {
            true => say!(
                "{}",
                json!({ "schema": 1, "tenant": name, "ends_clients": ends_clients, "unconfirmed": unconfirmed })
            ),
            false if ends_clients && matches!(action, Action::Set { .. }) => {
                say!("{verb} tenant {name}; its machines must mount again")
            }
            false => say!("{verb} tenant {name}"),
        }

        // A missing confirmation is an error only if clients or tokens were to lose their access. Otherwise it is a
        // warning.
        let takes_rights = ends_clients || matches!(action, Action::Revoke { .. } | Action::Delete { .. });
        match confirmed(&unconfirmed) {
            Err(failure) if !takes_rights => tell!("globalfs: {}", failure.message()),
            result => result?,
        }
        Ok(())
    })
}

/// Fails if some processes have not confirmed a change of tenants or keys.
pub fn confirmed(late: &[String]) -> Result {
    let problem = format!(
        "the change is stored, but these nodes have not confirmed it: {}. They use the earlier rights and keys \
         until they reach group global; see `globalfs status`",
        late.join(", ")
    );
    if late.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(ErrorKind::Incomplete, problem))
    }
}

fn warn_without_caches(cluster: &Cluster) {
    if cluster.caches.is_empty() {
        tell!("globalfs: tenants need a cache node in their region for file contents: see `globalfs cache add --help`");
    }
}

fn table(all: &[Listed]) -> String {
    if all.is_empty() {
        return "no tenants\n".into();
    }
    let mut table = Table::new(["NAME", "WRITE", "READ", "OWNERS", "TOKENS", "MACHINES"]).right(&[4]);
    let joined = |names: &[String]| {
        if names.is_empty() {
            "none".into()
        } else {
            plain(&names.join(", ")).to_string()
        }
    };
    for one in all {
        let machines = Vec::from_iter(one.machines.clone());
        table.row(vec![
            one.name.clone(),
            joined(&one.write),
            joined(&one.read),
            one.owners.clone(),
            one.tokens.len().to_string(),
            joined(&machines),
        ]);
    }
    table.render()
}
