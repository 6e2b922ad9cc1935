//! Makes this machine one of a tenant's.
//!
//! A *tenant* is a team whose machines may use only certain subvolumes. The operator gives it a *token* (`Invitation`)
//! with a configuration, a certificate and a secret. The machine draws a secret of its own, and uses the token's secret
//! to register the hash of its own secret with the cluster.
//!
//! The new files wait in a directory of their own until the cluster has accepted the machine. A refused token therefore
//! leaves an earlier membership alone, and an interrupted command finds its secret again.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use cluster::config::Cluster;
use cluster::config::tenant::{self, SECRET_FILE, load_secret};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::connect::{self, ClientOptions, client_failure};
use metadata::wire::access::{AccessChange, Denial, MACHINE_NAME_BYTES_MAX, is_machine_name};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};

use super::token::Invitation;
use crate::init::{FILE_NAME, write_secret};

/// Joins under the name `machine`, and returns the new configuration.
pub async fn join(
    token: &Invitation,
    machine: &str,
    directory: Option<PathBuf>,
    deadline: Duration,
) -> Result<Cluster> {
    if !is_machine_name(machine) {
        let problem = format!(
            "{machine:?} cannot name a machine: pass --name with up to {MACHINE_NAME_BYTES_MAX} letters, digits, \
             dots, hyphens or underscores"
        );
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    let directory = directory.unwrap_or(tenant::directory(&token.tenant)?);
    let file = directory.join(FILE_NAME);
    let new = Cluster::parse(&file, &token.config)?;
    if file.exists() && !Cluster::load(&file).is_ok_and(|old| (old.name, old.tenant) == (new.name, new.tenant)) {
        let problem = format!(
            "{} belongs to another cluster or tenant: choose another directory with --dir",
            file.display()
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let hash = token.secret.hash().0;
    // The name follows from the token, so a repeated command finds the same directory.
    let pending = directory.join(format!(
        ".joining-{:08x}",
        u32::from_be_bytes(std::array::from_fn(|at| hash[at]))
    ));
    let secret =
        load_secret(&pending.join("tls").join(SECRET_FILE)).map_or_else(|_| rand::random(), |earlier| earlier.0);
    let verdict = register(token, machine, &write_files(token, &secret, &pending)?, deadline).await;
    let joined = match verdict {
        Ok(()) => Ok(write_files(token, &secret, &directory)?),
        Err(failure) if matches!(failure.kind, ErrorKind::NotPermitted | ErrorKind::Conflict) => Err(failure),
        // The cluster may have accepted the machine, so its secret stays for the next attempt.
        Err(failure) => return Err(failure),
    };
    fs::remove_dir_all(&pending).with_context(|| pending.display().to_string())?;
    joined
}

fn write_files(token: &Invitation, secret: &[u8; 32], directory: &Path) -> Result<Cluster> {
    let (tls, name) = (directory.join("tls"), &token.tenant);
    let made = fs::create_dir_all(directory).and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(&tls));
    made.and_then(|()| File::open(directory.join(".."))?.sync_all())
        .with_context(|| tls.display().to_string())?;
    write_secret(&tls.join(SECRET_FILE), secret)?;
    write_secret(&tls.join("ca.crt"), token.authority.as_bytes())?;
    write_secret(&tls.join(format!("tenant.{name}.key")), token.key.as_bytes())?;
    write_secret(&tls.join(format!("tenant.{name}.crt")), token.certificate.as_bytes())?;
    write_secret(&directory.join(FILE_NAME), token.config.as_bytes())?;
    Cluster::load(&directory.join(FILE_NAME))
}

/// Asks the cluster to accept the machine, whose files `cluster` was loaded from, under `name`.
async fn register(token: &Invitation, name: &str, cluster: &Cluster, deadline: Duration) -> Result {
    let options = ClientOptions::tool(cluster, None, deadline)?;
    let (endpoint, _) = connect::endpoint(cluster, &options)?;
    let config = connect::tenant::admitted(
        cluster,
        connect::client_config(cluster, &options),
        &endpoint,
        Some(token.secret),
    )
    .await?;
    let client = Client::connect(config, endpoint, None).map_err(client_failure)?;
    let machine = load_secret(&cluster.tls.join(SECRET_FILE))?.hash();
    let change = AccessChange::Join {
        tenant: token.tenant.clone(),
        token: token.secret.hash(),
        name: name.into(),
        machine,
    };
    let sent = client
        .update(FsOp::Access(Box::new(change)))
        .await
        .map_err(client_failure);
    let (kind, problem) = match connect::finish(&client, sent).await? {
        Ok(_) => return Ok(()),
        Err(OpError::Errno(Errno::Exists)) => (
            ErrorKind::Conflict,
            format!("a machine {name:?} has joined already: pass another --name, or have that one revoked"),
        ),
        Err(OpError::Errno(Errno::TooBig)) => (
            ErrorKind::Conflict,
            "the cluster has too many machines; ask its operator".into(),
        ),
        Err(OpError::Errno(Errno::NoSpace)) => (
            ErrorKind::NotPermitted,
            "the token is used up; ask the cluster's operator for a new one".into(),
        ),
        Err(OpError::Errno(Errno::OutOfRange)) => (ErrorKind::NotPermitted, Denial::Expired.to_string()),
        Err(_) => (ErrorKind::NotPermitted, Denial::Revoked.to_string()),
    };
    Err(Failure::new(kind, format!("tenant {}: {problem}", token.tenant)))
}
