//! `globalfs info`: where a path's metadata and blobs are. A *piece* is a range of a file that is stored in one place:
//! in a blob, inline in the metadata, or in a *source*, the bucket from which the file was imported.

use std::path::PathBuf;

use clap::Args;
use cluster::error::Result;
use cluster::process;
use cluster::text::{counted, plain};
use cluster::units::TimeSpan;
use fs_client::connect::ClientOptions;
use health::info::{self, Info, Piece};
use serde_json::json;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{Table, bold, say, say_all};
use crate::target::Target;
use crate::tool;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs info /mnt/globalfs/eu/model.bin
  globalfs --config cluster.toml info /eu/model.bin --json | jq -r '.pieces[].object'

An object has the same name in each bucket that has it. Parts of a file that no piece covers are holes. \
`globalfs explain` shows what the path costs from each region.")]
pub struct InfoArgs {
    /// A path in a mount, or an absolute path in the volume
    path: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
    /// How long to wait for nodes
    #[arg(long, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
}

/// Prints the inode, its replicas and its pieces.
pub fn run(globals: &Globals, args: &InfoArgs) -> Result<Exit> {
    let target = Target::find(globals, &args.path)?;
    let (cluster, path) = (&target.cluster, &target.path);
    let options = ClientOptions::read_only(cluster, target.region.as_deref(), args.deadline.0)?;
    process::runtime()?.block_on(tool::with_client(cluster, &options, async |client| {
        // Waits until this client's replica has the path, which the mount may just have created.
        target.await_seen(client).await;
        let Info {
            attr,
            kind,
            group,
            voters,
            learners,
            policy,
            in_effect,
            pieces,
            used_bytes,
            stored_bytes,
        } = info::of(client, cluster, path).await?;
        if args.output.json {
            say!(
                "{}",
                json!({
                    "schema": 1, "path": path, "inode": attr.ino.0.to_string(), "kind": kind, "bytes": attr.size,
                    "links": attr.nlink,
                    "group": group, "voters": voters, "learners": learners, "own_policy": policy, "pieces": pieces,
                    "used_bytes": used_bytes, "stored_bytes": stored_bytes, "in_effect": in_effect,
                })
            );
            return Ok(Exit::Done);
        }

        say!(
            "{}  {kind}, inode {}, {} bytes, {} links",
            bold(&plain(path)),
            attr.ino.0,
            attr.size,
            attr.nlink
        );
        let learners = if learners.is_empty() {
            "none".into()
        } else {
            learners.join(", ")
        };
        say!(
            "metadata: group {group}; voters: {}; learners: {learners}",
            voters.join(", ")
        );
        say!("policy: contents are kept in {in_effect}");
        if stored_bytes > 0 {
            say!(
                "contents: {}; {used_bytes} bytes used of {stored_bytes} stored in blobs",
                counted(pieces.len(), "piece")
            );
        }
        if !pieces.is_empty() {
            say_all(&format!("\n{}", table(pieces).render()));
        }
        Ok(Exit::Done)
    }))
}

fn table(pieces: Vec<Piece>) -> Table {
    let mut table = Table::new(["offset", "bytes", "object", "in the buckets of", "pending for"]).right(&[0, 1]);
    for Piece {
        offset,
        bytes,
        kind,
        object,
        mut stored_in,
        pending_in,
        imported_from,
        ..
    } in pieces
    {
        stored_in.extend(
            imported_from
                .filter(|_| stored_in.is_empty())
                .map(|key| format!("(source {})", plain(&key))),
        );
        let object = object.unwrap_or_else(|| format!("({kind})"));
        table.row(vec![
            offset.to_string(),
            bytes.to_string(),
            object,
            stored_in.join(", "),
            pending_in.join(", "),
        ]);
    }
    table
}
