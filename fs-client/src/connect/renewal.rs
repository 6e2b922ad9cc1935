//! Reloads certificates that change while a service runs.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use cluster::config::Cluster;
use cluster::error::Result;
use net::{Endpoint, Identity, Role};

/// The interval between checks once a change of the files has been seen.
const INTERVAL: Duration = Duration::from_millis(500);
/// The interval while the files have not changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Modification time and length of each file.
pub type Stamps = [Option<(SystemTime, u64)>; 4];

/// Watches a member's certificate and key, the authorities and the revocation list.
pub struct CertificateWatcher {
    cluster: Cluster,
    role: Role,
    name: String,
    files: [PathBuf; 4],
    /// The files' state when they were last loaded.
    used: Stamps,
    /// The files' state at the last check that found them changed.
    latest: Stamps,
}

impl CertificateWatcher {
    /// Starts from the files' current state.
    pub fn watch(cluster: &Cluster, role: Role, name: &str) -> CertificateWatcher {
        let (certificate, key) = cluster.identity_files(role, name);
        let authorities = cluster.authority_file();
        let files = [certificate, key, authorities.with_file_name("revoked"), authorities];
        let used = stamps(&files);
        CertificateWatcher {
            cluster: cluster.clone(),
            role,
            name: name.into(),
            files,
            used,
            latest: used,
        }
    }

    /// The state of the files that are in use.
    pub fn stamps(&self) -> Stamps {
        self.used
    }

    /// Returns the new identity once the files have changed and then stayed the same for two calls: they may be copied
    /// one by one.
    pub fn changed(&mut self) -> Option<Identity> {
        let now = stamps(&self.files);
        if now == self.used || std::mem::replace(&mut self.latest, now) != now {
            return None;
        }
        self.used = now;
        match self.cluster.identity(self.role, &self.name) {
            Ok(identity) => Some(identity),
            Err(failure) => {
                let problem = failure.message();
                tracing::warn!(
                    problem,
                    "cannot load the changed certificates; keeping the old ones. Check `globalfs identity list`"
                );
                None
            }
        }
    }

    /// Keeps an endpoint's certificates up to date for the life of the process.
    pub fn follow(mut self, endpoint: Endpoint) -> Result {
        let follow = move || {
            loop {
                std::thread::sleep(if self.latest == self.used {
                    IDLE_INTERVAL
                } else {
                    INTERVAL
                });
                if let Some(identity) = self.changed() {
                    note(endpoint.renew(&identity));
                }
            }
        };
        std::thread::Builder::new()
            .name("certificates".into())
            .spawn(follow)
            .context("watching the certificates")?;
        Ok(())
    }

    /// As [`CertificateWatcher::follow`], for as long as the future is polled.
    pub(crate) async fn poll(&mut self, endpoint: &Endpoint) {
        loop {
            tokio::time::sleep(IDLE_INTERVAL).await;
            if let Some(identity) = self.changed() {
                note(endpoint.renew(&identity));
            }
        }
    }
}

/// Logs the result of a reload.
pub fn note<E: std::fmt::Display>(renewed: std::result::Result<(), E>) {
    match renewed {
        Ok(()) => tracing::info!("reloaded the certificates and the revocation list"),
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot use the new certificates; keeping the old ones. Check `globalfs identity list`"
            )
        }
    }
}

fn stamps(files: &[PathBuf; 4]) -> Stamps {
    let stamp = |file: &Path| {
        let metadata = std::fs::metadata(file).ok()?;
        Some((metadata.modified().ok()?, metadata.len()))
    };
    std::array::from_fn(|at| stamp(&files[at]))
}
