//! `globalfs key`: rotates the master key of encrypted files, in two steps. `add` writes a new key into this machine's
//! key file. Once all nodes have that key, `activate` makes new contents use it.

use std::path::Path;

use admin::access::keys;
use clap::{Args, Subcommand};
use cluster::error::Result;
use serde_json::json;

use super::history::Common;
use super::tenant::confirmed;
use crate::args::Globals;
use crate::exit::Exit;
use crate::find;
use crate::output::{say, tell};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs key add
  globalfs key activate --key-saved

Existing files keep their keys, so never remove a line from content.keys. For the access keys of S3 clients, see \
`globalfs gateway key`.")]
pub struct KeyArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add a master key to this machine's content.keys
    #[command(after_help = "Examples:
  globalfs key add --config cluster.toml")]
    Add,
    /// Encrypt new contents under the file's newest master key, which all nodes must have
    #[command(after_help = "Examples:
  globalfs key activate --config cluster.toml --key-saved")]
    Activate {
        /// Confirm that the new content.keys has a copy away from the nodes and buckets
        #[arg(long)]
        key_saved: bool,
    },
}

/// Runs a subcommand, and prints its result.
pub fn run(globals: &Globals, KeyArgs { action, common }: &KeyArgs) -> Result<Exit> {
    let report = |verb: &str, key: String| match common.json {
        true => say!("{}", json!({ "schema": 1, "key": key })),
        false => say!("{verb} master key {key}"),
    };
    let Action::Activate { key_saved } = *action else {
        // `key add`. On a server of `globalfs setup`, this also sends the key to the other servers.
        let cluster = find::cluster(globals.config.as_deref(), None)?;
        report("added", keys::add(&cluster)?.to_string());
        if cluster.is_server() {
            let progress = &crate::progress::on_terminal(!common.json);
            common.with_client(globals, Path::new("/"), async |client, cluster| {
                setup::secrets::share_master_keys(client, cluster, progress)
                    .await
                    .map(drop)
            })?;
        }
        tell!(
            "globalfs: {}; then run `globalfs key activate --key-saved`",
            keys::warning(&cluster)
        );
        return Ok(Exit::Done);
    };

    common.with_client(globals, Path::new("/"), async |client, cluster| {
        // `late` names the nodes that have not confirmed the change.
        let (key, late) = keys::activate(client, cluster, key_saved).await?;
        report("activated", key.to_string());
        confirmed(&late)
    })
}
