//! `globalfs info`: finds where a path's metadata and blobs are.

use std::collections::BTreeSet;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::members::Members;
use fs_client::{Client, connect};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, BlobId, BlobRef, Content, FileKind};
use serde::Serialize;

use crate::names::region_name;
use crate::policies::InEffect;

/// A range of a file's contents.
#[derive(Default, Serialize)]
pub struct Piece {
    /// The offset in the file.
    pub offset: u64,
    /// The length.
    pub bytes: u64,
    /// `inline`, `blob` or `zeros`.
    pub kind: &'static str,
    /// The blob's name in the buckets.
    pub object: Option<String>,
    /// The regions whose buckets have the blob.
    pub stored_in: Vec<String>,
    /// The regions that wait for a copy.
    pub pending_in: Vec<String>,
    /// If the blob stands for a range of an object that `globalfs import` has made a file of: the name of the outside
    /// bucket (its *source*), a slash, and the object's key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub imported_from: Option<String>,
    #[serde(skip)]
    blob: Option<BlobRef>,
}

/// An inode, its replicas and its contents.
pub struct Info<'a> {
    /// The inode's attributes.
    pub attr: Attr,
    /// Its kind, in lower case.
    pub kind: String,
    /// The name of its home group.
    pub group: String,
    /// The names of that group's voters.
    pub voters: Vec<&'a str>,
    /// The names of that group's learners.
    pub learners: Vec<&'a str>,
    /// The regions of the inode's own data policy, which are to keep a copy of each of its blobs.
    pub policy: Vec<String>,
    /// All regions that are to keep a copy, by any policy.
    pub in_effect: InEffect,
    /// The contents, by offset. Ranges that no piece covers are holes.
    pub pieces: Vec<Piece>,
    /// The bytes of those pieces that are in blobs.
    pub used_bytes: u64,
    /// The whole length of these blobs, in each bucket that has them. Other files may use them, too.
    pub stored_bytes: u64,
}

/// Looks up a path in the volume.
pub async fn of<'a>(client: &Client, cluster: &'a Cluster, path: &str) -> Result<Info<'a>> {
    let attr = client
        .stat(path)
        .await
        .map_err(|error| connect::path_failure(path, error))?;
    let policy = client
        .policy(path)
        .await
        .map_err(|error| connect::path_failure(path, error))?;
    let policy: Vec<String> = policy
        .regions
        .iter()
        .map(|number| region_name(cluster, *number))
        .collect();
    let in_effect = InEffect::at(client, cluster, path)
        .await
        .map_err(|error| connect::path_failure(path, error))?;

    let (members, pieces) = (
        Members::ask(client, cluster).await,
        pieces(client, cluster, &attr).await?,
    );
    let voters: Vec<&str> = members
        .voters(attr.home)
        .iter()
        .map(|node| node.name.as_str())
        .collect();
    let all = members.readable(attr.home);
    let learners: Vec<&str> = all
        .iter()
        .map(|node| node.name.as_str())
        .filter(|name| !voters.contains(name))
        .collect();
    let (group, kind) = (cluster.group_name(attr.home), format!("{:?}", attr.kind).to_lowercase());

    let used_bytes = pieces
        .iter()
        .filter(|piece| piece.blob.is_some())
        .map(|piece| piece.bytes)
        .sum();
    let blobs: BTreeSet<&BlobRef> = pieces.iter().filter_map(|piece| piece.blob.as_ref()).collect();
    let stored_bytes = blobs.iter().map(|blob| u64::from(blob.len_bytes)).sum();
    Ok(Info {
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
    })
}

/// Lists the pieces of a file's contents, each with the regions that have its blob. Empty for other kinds of inode.
async fn pieces(client: &Client, cluster: &Cluster, attr: &Attr) -> Result<Vec<Piece>> {
    // The extents come in pages. `next` is the offset of the next page, and `None` after the last.
    let (mut all, mut next) = (Vec::new(), (attr.kind == FileKind::File && attr.size > 0).then_some(0));
    while let Some(offset) = next {
        let question = ReadOp::Content {
            ino: attr.ino,
            offset,
            len: attr.size - offset,
        };
        let Ok(ReadAnswer::Content { content, .. }) = client
            .query(attr.home, question)
            .await
            .map_err(connect::client_failure)?
        else {
            return Err(Failure::new(
                ErrorKind::Other,
                "the file was moved or removed while it was being read: try again",
            ));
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
            let blob = extent.source.as_ref().map(|range| range.blob.clone());
            let kind = if blob.is_some() { "blob" } else { "zeros" };
            let object = blob.as_ref().map(|blob| blob.id.object_path());
            let slice = blob.as_ref().and_then(BlobRef::slice);
            let imported_from = slice.map(|slice| format!("{}/{}", slice.object.source, slice.object.key));
            Piece {
                offset: extent.offset,
                bytes: extent.len,
                kind,
                object,
                imported_from,
                blob,
                ..Piece::default()
            }
        }));

        // The next page begins after the last piece. The loop ends unless that advances within the file.
        let end = all.iter().map(|piece| piece.offset + piece.bytes).max();
        next = end.filter(|end| more && (offset + 1..attr.size).contains(end));
    }
    all.sort_by_key(|piece| piece.offset);

    let blobs: Vec<BlobId> = all.iter().filter_map(|piece| Some(piece.blob.as_ref()?.id)).collect();
    let places = client
        .places(attr.home, &blobs)
        .await
        .map_err(connect::client_failure)?;
    for (piece, places) in all.iter_mut().filter(|piece| piece.blob.is_some()).zip(places) {
        let places = places.unwrap_or_default();
        piece.stored_in = places
            .stored
            .iter()
            .filter(|number| !cluster.is_removed(**number))
            .map(|number| region_name(cluster, *number))
            .collect();
        piece.pending_in = places
            .pending
            .iter()
            .map(|(number, _)| region_name(cluster, *number))
            .collect();
    }
    Ok(all)
}
