//! The recovery file: all that a restore needs besides the buckets, namely the settings, the regions and the secrets.
//!
//! After the loss of all servers, nothing else could find the buckets or decrypt the backup. So each server keeps a
//! current file, and the operator saves a copy elsewhere. The file's *edition* is a number that changes with each
//! secret and bucket that a restore needs, and so shows whether a saved copy is outdated.
//!
//! A *secret* is a versioned file of keys. The *roster* is the cluster's stored list of its machines and tokens.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use admin::backup::{self, Findings};
use admin::{packed, roster};
use cluster::config::Cluster;
use cluster::config::home::{self, AUTHORITY_KEY, Home, Secret};
use cluster::config::roster::{Kind, Versions};
use cluster::config::topology::{RegionEntry, Topology};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use fs_client::connect::{enrolment, topology};
use serde::{Deserialize, Serialize};

use crate::candidate::Candidate;
use crate::recovery_keys::Supplied;
use crate::{DEADLINE, Site, as_operator, checks, files};

const FILE_NAME: &str = "recovery";
/// The beginning of the encoded contents.
const PREFIX: &str = "gfr1-";
/// The contents are wrapped at this length, because a terminal drops what follows the first 4,095 bytes of a pasted
/// line.
const LINE_BYTES: usize = 100;
const HEADING: &str =
    "# GlobalFS recovery file. It opens all files: keep it safe, and away from the servers and buckets.";

/// The contents of the file.
#[derive(Serialize, Deserialize)]
pub struct Recovery {
    /// The value of `Cluster::recovery_edition` when the file was written.
    edition: u64,
    /// The sections of `cluster.toml` that all machines share.
    settings: String,
    regions: Vec<RegionEntry>,
    /// All of a server's secrets except the key of the certificate authority.
    secrets: Vec<Secret>,
    /// The keys that the operator has passed with `--keys-of`. They are not part of the file.
    #[serde(skip)]
    pub(crate) supplied: Vec<Supplied>,
}

/// Where each server keeps the current file.
pub fn path(cluster: &Cluster) -> PathBuf {
    cluster.home().0.join(FILE_NAME)
}

/// Brings this server's file up to date. `cluster` must have the topology applied.
pub async fn update(cluster: &Cluster) -> Result {
    let is_wrapped =
        fs::read_to_string(path(cluster)).is_ok_and(|text| text.lines().skip(1).all(|line| line.len() <= LINE_BYTES));
    if is_wrapped && Recovery::load(&path(cluster)).is_ok_and(|old| old.edition == cluster.recovery_edition()) {
        return Ok(());
    }

    let topology = as_operator(cluster, async |client| {
        topology::newest(client, cluster, DEADLINE).await
    })
    .await?;
    let cluster = &cluster.clone().with_topology(&topology);
    // Fetch the secrets that this server lacks. Against no known versions, `secrets` then returns all of them.
    enrolment::refresh(cluster).await?;
    let mut secrets = cluster.home().secrets(Kind::Server, &Versions::new())?;
    secrets.retain(|secret| secret.path != AUTHORITY_KEY);

    let recovery = Recovery {
        edition: cluster.recovery_edition(),
        settings: files::settings(cluster)?,
        regions: topology.regions,
        secrets,
        supplied: Vec::new(),
    };
    let packed = packed::pack(PREFIX, &recovery)?;
    let lines = Vec::from_iter(packed.as_bytes().chunks(LINE_BYTES).map(String::from_utf8_lossy));
    cluster
        .home()
        .write(FILE_NAME, format!("{HEADING}\n{}\n", lines.join("\n")))
}

/// Checks the recovery file `saved` by running all steps of a restore that change nothing. On a server of the `running`
/// cluster it also checks the edition, and records in the roster that a complete copy is saved.
pub async fn verify(
    saved: &Path,
    running: Option<&Cluster>,
    plan: &backup::Plan,
    progress: &Progress,
) -> Result<Findings> {
    let recovery = Recovery::load(saved)?;
    let scratch = tempfile::tempdir()?;
    // No server starts from this configuration, so its address is a placeholder.
    let draft = recovery.unpack(&Home(scratch.path().into()), None, ["127.0.0.1:1"; 2])?;
    crate::recovery_keys::warn_of_lacking(&draft, progress).await;

    let Some(cluster) = running.filter(|cluster| cluster.is_server() && !cluster.is_topology_unknown) else {
        return backup::verify(&draft, plan, progress).await;
    };

    let mut findings = backup::verify_beside(cluster, &draft, plan, progress).await?;
    findings.losses.extend(recovery.missing_keys());
    if recovery.edition != cluster.recovery_edition() {
        update(cluster).await?;
        findings.losses.push(format!(
            "{} lacks a newer key or bucket, or is another cluster's: save {} again",
            saved.display(),
            path(cluster).display()
        ));
    } else if fs::canonicalize(saved).is_ok_and(|saved| saved.starts_with(cluster.home().0)) {
        progress.warn("this is the server's own recovery file, which would be lost with it: verify the saved copy too");
    } else if findings.losses.is_empty() {
        as_operator(cluster, async |client| {
            roster::note(client, cluster, |roster| roster.verified = recovery.edition).await
        })
        .await?;
    }
    Ok(findings)
}

impl Recovery {
    /// Reads a file, also with notes around it, or after a password manager has joined its lines.
    pub fn load(file: &Path) -> Result<Recovery> {
        let text = File::open(file)
            .and_then(packed::read)
            .or_kind_with(ErrorKind::Config, || file.display().to_string())?;
        let mut bodies = packed::bodies(&text, PREFIX);
        let recovery = bodies.next().and_then(packed::unpack);
        if bodies.next().is_some() {
            let problem = format!(
                "{} has several recovery files in it: keep only the newest",
                file.display()
            );
            return Err(Failure::new(ErrorKind::Config, problem));
        }

        recovery.ok_or_else(|| {
            Failure::new(
                ErrorKind::Config,
                format!("{} is not a recovery file, or is damaged or incomplete", file.display()),
            )
        })
    }

    /// A message for each bucket whose key file is not in the recovery file. This machine may have such a key file, but
    /// a new one would not.
    fn missing_keys(&self) -> impl Iterator<Item = String> {
        self.regions
            .iter()
            .filter(|entry| !entry.removed)
            .filter_map(|RegionEntry { name, bucket, .. }| {
                let file = bucket.credentials_file.as_ref()?.display().to_string();
                let is_missing = self.secrets.iter().all(|secret| secret.path != file);
                is_missing.then(|| {
                    format!(
                        "the recovery file lacks {file}: run `globalfs region set {name} --bucket URL --keys {file}`"
                    )
                })
            })
    }

    /// Adds the keys in `file`, which may be newer than the recovery file, to be tried on a region's buckets.
    pub fn supply_keys(&mut self, region: &str, file: &Path) -> Result {
        checks::check_region(region)?;

        // This machine lacks a key file that was outside the old machine's directory. So point the bucket to a path
        // inside the directory, where the supplied keys will go.
        let entry = self.regions.iter_mut().find(|entry| entry.name == region);
        if let Some(known) = entry.and_then(|entry| entry.bucket.credentials_file.as_mut())
            && !home::is_for(Kind::Client, &known.to_string_lossy())
        {
            *known = home::bucket_keys(region, 0).into();
        }

        self.supplied.push(Supplied {
            region: region.into(),
            file: file.into(),
            bytes: files::read_input(file)?,
        });
        Ok(())
    }

    /// If the options have `--region` and `--bucket`, gives that region this bucket and its keys.
    pub fn replace_bucket(&mut self, site: &Site) -> Result {
        let (Some(region), Some(bucket)) = (&site.region, site.bucket()?) else {
            return Ok(());
        };
        // `unpack` refuses an unknown region.
        let Some(entry) = self.regions.iter_mut().find(|entry| entry.name == *region) else {
            return Ok(());
        };

        let (bucket, keys) =
            Candidate::read(bucket)?.shared(home::bucket_keys(region, entry.history.replaced.len() + 1));
        entry.bucket = files::new_region(region, &bucket).bucket;
        self.secrets.extend(keys);
        Ok(())
    }

    /// Writes the file's secrets into `home`, and the draft configuration of a cluster with one node. That node is in
    /// `region`, or by default in the first region that is not lost.
    pub(crate) fn unpack(&self, home: &Home, region: Option<&str>, [address, listen]: [&str; 2]) -> Result<Cluster> {
        let mut topology = Topology {
            regions: Vec::from_iter(self.regions.iter().filter(|entry| !entry.removed).cloned()),
            ..Topology::default()
        };
        let names = Vec::from_iter(
            topology
                .regions
                .iter()
                .filter(|entry| entry.lost.is_none())
                .map(|entry| entry.name.clone()),
        );
        let Some(own) = names.iter().find(|name| region.is_none_or(|region| region == *name)) else {
            return Err(Failure::new(
                ErrorKind::InvalidInput,
                format!("--region: the recovery file has only {}", names.join(", ")),
            ));
        };

        files::add_node(&mut topology, own, address, listen);

        // Overwrite the secrets: an earlier attempt may have left wrong keys with a later version, which `install`
        // would keep.
        for secret in self
            .secrets
            .iter()
            .filter(|secret| home::is_for(Kind::Server, &secret.path))
        {
            home.write(&secret.path, &secret.bytes)?;
        }
        home.install(&self.secrets)?;
        files::draft(home, &self.settings, &topology)
    }
}
