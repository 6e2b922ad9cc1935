//! `globalfs info`: where a path's metadata and blobs are.

use std::path::PathBuf;

use clap::Args;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::text::plain;
use cluster::units::TimeSpan;
use fs_client::Client;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions};
use maintenance::collect;
use metadata::read::{ReadAnswer, ReadOp};
use metadata::types::{Attr, BlobId, Content, FileKind};
use serde::Serialize;
use serde_json::json;

use super::data::region_name;
use super::place::Target;
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, bold, say, say_all};
use crate::tool;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs info /mnt/globalfs/eu/model.bin
  globalfs --config cluster.toml info /eu/model.bin --json | jq -r '.pieces[].object'

An object has the same name in each bucket that has it. Parts of a file that no piece covers are holes. \
`globalfs explain` shows what the path costs from each region.")]
pub struct InfoArgs {
    /// A path in a mount, or with --config a path in the volume
    path: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// How long to wait for nodes
    #[arg(long, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
}

#[derive(Default, Serialize)]
struct Piece {
    offset: u64,
    bytes: u64,
    /// `inline`, `blob` or `zeros`.
    kind: &'static str,
    object: Option<String>,
    stored_in: Vec<String>,
    pending_in: Vec<String>,
    #[serde(skip)]
    blob: Option<BlobId>,
}

/// Prints the inode, its replicas and its pieces.
pub fn run(globals: &Globals, args: &InfoArgs) -> Result<Exit> {
    let target = Target::find(globals, &args.path)?;
    let (cluster, path) = (&target.cluster, &target.path);
    let options = ClientOptions::read_only(cluster, target.region.as_deref(), args.deadline.0)?;
    process::runtime()?.block_on(tool::with_client(cluster, &options, async |client| {
        target.await_seen(client).await;
        let attr = client.stat(path).await.map_err(|error| connect::path_failure(path, error))?;
        let policy = client.policy(path).await.map_err(|error| connect::path_failure(path, error))?;
        let policy: Vec<String> = policy.regions.iter().map(|number| region_name(cluster, *number)).collect();
        let (members, pieces) = (Members::ask(client, cluster).await, pieces(client, cluster, &attr).await?);
        let voters: Vec<&str> = members.voters(attr.home).iter().map(|node| node.name.as_str()).collect();
        let all = members.readable(attr.home);
        let learners: Vec<&str> =
            all.iter().map(|node| node.name.as_str()).filter(|name| !voters.contains(name)).collect();
        let (group, kind) = (cluster.group_name(attr.home), format!("{:?}", attr.kind).to_lowercase());
        if args.json {
            say!(
                "{}",
                json!({
                    "schema": 1, "path": path, "inode": attr.ino.0.to_string(), "kind": kind, "bytes": attr.size,
                    "links": attr.nlink,
                    "group": group, "voters": voters, "learners": learners, "own_policy": policy, "pieces": pieces,
                })
            );
            return Ok(Exit::Done);
        }
        say!("{}  {kind}, inode {}, {} bytes, {} links", bold(&plain(path)), attr.ino.0, attr.size, attr.nlink);
        let learners = if learners.is_empty() { "none".into() } else { learners.join(", ") };
        say!("its metadata are in group {group}; voters: {}; learners: {learners}", voters.join(", "));
        if !policy.is_empty() {
            say!("its own policy keeps contents in {}", policy.join(", "));
        }
        if !pieces.is_empty() {
            say_all(&format!("\n{}", table(pieces).render()));
        }
        Ok(Exit::Done)
    }))
}

fn table(pieces: Vec<Piece>) -> Table {
    let mut table = Table::new(["offset", "bytes", "object", "in the buckets of", "pending for"]).right(&[0, 1]);
    for Piece { offset, bytes, kind, object, stored_in, pending_in, .. } in pieces {
        let object = object.unwrap_or_else(|| format!("({kind})"));
        table.row(vec![offset.to_string(), bytes.to_string(), object, stored_in.join(", "), pending_in.join(", ")]);
    }
    table
}

async fn pieces(client: &Client, cluster: &Cluster, attr: &Attr) -> Result<Vec<Piece>> {
    let (mut all, mut next) = (Vec::new(), (attr.kind == FileKind::File && attr.size > 0).then_some(0));
    while let Some(offset) = next {
        let question = ReadOp::Content { ino: attr.ino, offset, len: attr.size - offset };
        let Ok(ReadAnswer::Content { content, .. }) =
            client.query(attr.home, question).await.map_err(connect::client_failure)?
        else {
            return Err(Failure::new(ErrorKind::Other, "the file was moved or removed meanwhile: try again"));
        };
        let (extents, inline, more) = match content {
            Content::Inline(bytes) => (Vec::new(), vec![(0, bytes)], false),
            Content::Extents { extents, more } => (extents, Vec::new(), more),
            Content::Mixed { extents, inline, more } => (extents, inline, more),
        };
        all.extend(inline.iter().map(|(offset, bytes)| Piece {
            offset: *offset,
            bytes: bytes.len() as u64,
            kind: "inline",
            ..Piece::default()
        }));
        all.extend(extents.iter().map(|extent| {
            let blob = extent.source.map(|range| range.blob);
            let (kind, object) =
                (if blob.is_some() { "blob" } else { "zeros" }, blob.map(|blob| collect::name(blob).object_path()));
            Piece { offset: extent.offset, bytes: extent.len, kind, object, blob, ..Piece::default() }
        }));
        let end = all.iter().map(|piece| piece.offset + piece.bytes).max();
        next = end.filter(|end| more && (offset + 1..attr.size).contains(end));
    }
    all.sort_by_key(|piece| piece.offset);
    let blobs: Vec<BlobId> = all.iter().filter_map(|piece| piece.blob).collect();
    let places = client.places(attr.home, &blobs).await.map_err(connect::client_failure)?;
    for (piece, places) in all.iter_mut().filter(|piece| piece.blob.is_some()).zip(places) {
        let places = places.unwrap_or_default();
        piece.stored_in = places.stored.iter().map(|number| region_name(cluster, *number)).collect();
        piece.pending_in = places.pending.iter().map(|(number, _)| region_name(cluster, *number)).collect();
    }
    Ok(all)
}
