//! The files of a machine that has joined a *tenant*: a team or partner whose machines may use only certain subvolumes.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use metadata::wire::access::Secret;

use super::Cluster;
use crate::error::{ErrorKind, Failure, OrKind, Result};

/// The machine's secret, beside the certificates.
pub const SECRET_FILE: &str = "machine.secret";

/// The directory in which this user keeps a tenant's files: below `$GLOBALFS_TENANTS` if that is set, or else below
/// `globalfs/tenants` in the user's configuration directory, which for root is `/etc`.
pub fn directory(name: &str) -> Result<PathBuf> {
    net::pki::check_name(name).or_kind_with(ErrorKind::InvalidInput, || "tenant")?;
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let own = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    let base = own
        .filter(|_| !rustix::process::geteuid().is_root())
        .unwrap_or_else(|| "/etc".into());
    Ok(variable("GLOBALFS_TENANTS")
        .unwrap_or_else(|| base.join("globalfs/tenants"))
        .join(name))
}

/// The configuration file of a tenant that this machine has joined.
pub fn config_file(name: &str) -> Result<PathBuf> {
    let file = directory(name)?.join("cluster.toml");
    let problem = match Cluster::load(&file) {
        Ok(cluster) if cluster.tenant.as_deref() == Some(name) => return Ok(file),
        Ok(_) => format!("{} is not that tenant's", file.display()),
        Err(failure) => failure.message(),
    };
    Err(Failure::new(
        ErrorKind::Config,
        format!("this machine has not joined tenant {name} ({problem}): run `globalfs join`"),
    ))
}

/// Reads a machine's secret.
pub fn load_secret(path: &Path) -> Result<Secret> {
    let mut secret = Secret::default();
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut secret.0));
    read.or_kind_with(ErrorKind::Config, || {
        format!("this machine's secret {}, which `globalfs join` writes", path.display())
    })?;
    Ok(secret)
}
