//! Adds and activates master keys, and gives subvolumes new keys. Nothing here removes a key or rewrites a blob.
//!
//! The *master keys* are in a key file on each node. An encrypted subvolume's key is derived from a master key and the
//! subvolume's *generation*, a number that `rekey` replaces. The *access document* in the global group lists the
//! generations and the ids of the master keys in use.
//!
//! Losing a master key loses the files that depend on it. So a key is activated only if all nodes have it, and the
//! operator has declared with `--key-saved` (`is_key_saved`) that it is in a safe place.

use std::fs;

use anyhow::Context;
use cluster::config::{self, Cluster};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use datastore::KeyId;
use fs_client::Client;
use fs_client::connect::path_failure;

use super::{change, late_nodes, read};
use crate::init;

/// What every command says before contents depend on a key.
pub fn warning(cluster: &Cluster) -> String {
    // A machine of `globalfs setup` or `join` has an enrolment. Such a cluster's keys are saved in its recovery file.
    if cluster.enrolment.is_some() {
        return "encrypted files are lost for good without the current recovery file. Keep it away from the servers and buckets".into();
    }

    format!(
        "encrypted files are lost for good without {}. Copy it to a safe place away from the nodes and buckets, and \
         into the `tls` directory of every node",
        cluster.key_file().display()
    )
}

/// Adds a master key to this machine's key file. Nothing uses it yet.
pub fn add(cluster: &Cluster) -> Result<KeyId> {
    let file = cluster.key_file();
    let line = config::load_keys(&file)?.generate_next();
    let old = fs::read(&file).with_context(|| file.display().to_string())?;
    init::write_secret(&file, &[old.trim_ascii_end(), b"\n", line.as_bytes()].concat())?;
    Ok(config::load_keys(&file)?.newest())
}

async fn in_use(client: &Client, cluster: &Cluster) -> Result<Vec<KeyId>> {
    Ok(cluster
        .volume
        .key
        .into_iter()
        .chain(read(client).await?.masters.into_iter().map(KeyId))
        .collect())
}

/// Activates a master key unless one is in use.
pub async fn ensure_active(client: &Client, cluster: &Cluster, is_key_saved: bool) -> Result {
    if !in_use(client, cluster).await?.is_empty() {
        return Ok(());
    }
    let is_new = cluster.backup_key.is_none() && !cluster.key_file().exists();
    if is_new {
        init::create_key_file(&cluster.tls)?;
    }
    // The operator cannot have saved a key file that was created just now.
    activate(client, cluster, is_key_saved && !is_new).await.map(drop)
}

/// Makes new blobs use the key file's newest key, if all nodes have it. Returns that key's id, and the nodes that have
/// not confirmed the change.
pub async fn activate(client: &Client, cluster: &Cluster, is_key_saved: bool) -> Result<(KeyId, Vec<String>)> {
    let (file, mut needed) = (cluster.key_file(), in_use(client, cluster).await?);
    let keys = config::load_keys(&file)?;
    if let Some(missing) = needed.iter().find(|needed| keys.ids().all(|id| id != **needed)) {
        let problem = format!(
            "{} is old or from another cluster: it lacks the key {missing}, which is in use. Restore the \
             current file; nothing was changed",
            file.display()
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }
    if !is_key_saved {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("{}; then run this command with --key-saved", warning(cluster)),
        ));
    }
    let newest = keys.newest();
    needed.push(newest);
    let lacking = late_nodes(client, cluster, &|status| {
        needed.iter().all(|id| status.backup.keys.contains(&id.to_string()))
    })
    .await;
    if !lacking.is_empty() {
        let problem = format!(
            "these nodes are down, or lack a master key: {}. Start them, and copy {} into their `tls` directories; \
             nothing was changed",
            lacking.join(", "),
            file.display()
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }
    let late = change(
        client,
        cluster,
        &format!("activate master key {newest}"),
        &mut |access| {
            // The last key of the list encrypts new blobs.
            access.masters.retain(|id| *id != newest.0);
            access.masters.push(newest.0);
            Ok(())
        },
    )
    .await?;
    Ok((newest, late))
}

/// Gives a new key to the subvolume that holds `path`. Returns the nodes that have not confirmed it.
pub async fn rekey(client: &Client, cluster: &Cluster, path: &str) -> Result<Vec<String>> {
    let label = client
        .stat(path)
        .await
        .map_err(|error| path_failure(path, error))?
        .label();
    if !label.is_encrypted() {
        let problem = format!(
            "{} is not encrypted: copy its files into a subvolume that was created with --encrypt",
            plain(path)
        );
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    change(client, cluster, &format!("rekey subvolume {label}"), &mut |access| {
        access.generations.insert(label, rand::random());
        Ok(())
    })
    .await
}
