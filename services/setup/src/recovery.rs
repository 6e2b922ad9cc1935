//! The recovery file: all that a restore needs besides the buckets.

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
const PREFIX: &str = "gfr1-";
/// A terminal drops what follows the first 4,095 bytes of a pasted line.
const LINE_BYTES: usize = 100;
const HEADING: &str =
    "# GlobalFS recovery file. It opens all files: keep it safe, and away from the servers and buckets.";

/// The contents of the file.
#[derive(Serialize, Deserialize)]
pub struct Recovery {
    edition: u64,
    settings: String,
    regions: Vec<RegionEntry>,
    secrets: Vec<Secret>,
    #[serde(skip)]
    pub(crate) supplied: Vec<Supplied>,
}

/// Where each server keeps the current file.
pub fn path(cluster: &Cluster) -> PathBuf {
    cluster.home().0.join(FILE_NAME)
}

/// Brings this server's file up to date. `cluster` has the topology.
pub async fn update(cluster: &Cluster) -> Result {
    let is_wrapped =
        fs::read_to_string(path(cluster)).is_ok_and(|text| text.lines().skip(1).all(|line| line.len() <= LINE_BYTES));
    if is_wrapped && Recovery::load(&path(cluster)).is_ok_and(|old| old.edition == cluster.recovery_edition()) {
        return Ok(());
    }

    let topology = as_operator(cluster, async |client| topology::newest(client, cluster, DEADLINE).await).await?;
    let cluster = &cluster.clone().with_topology(&topology);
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
    cluster.home().write(FILE_NAME, format!("{HEADING}\n{}\n", lines.join("\n")))
}

/// Does all of a restore from this file that changes nothing. On a server, records that the file is saved.
pub async fn verify(
    saved: &Path,
    running: Option<&Cluster>,
    plan: &backup::Plan,
    progress: &Progress,
) -> Result<Findings> {
    let recovery = Recovery::load(saved)?;
    let scratch = tempfile::tempdir()?;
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
        let text =
            File::open(file).and_then(packed::read).or_kind_with(ErrorKind::Config, || file.display().to_string())?;
        let mut bodies = packed::bodies(&text, PREFIX);
        let recovery = bodies.next().and_then(packed::unpack);
        if bodies.next().is_some() {
            let problem = format!("{} has several recovery files in it: keep only the newest", file.display());
            return Err(Failure::new(ErrorKind::Config, problem));
        }

        recovery.ok_or_else(|| {
            Failure::new(
                ErrorKind::Config,
                format!("{} is not a recovery file, or is damaged or incomplete", file.display()),
            )
        })
    }

    /// The key files that this machine may have, but a new one would not.
    fn missing_keys(&self) -> impl Iterator<Item = String> {
        self.regions.iter().filter(|entry| !entry.removed).filter_map(|RegionEntry { name, bucket, .. }| {
            let file = bucket.credentials_file.as_ref()?.display().to_string();
            let is_missing = self.secrets.iter().all(|secret| secret.path != file);
            is_missing.then(|| {
                format!("the recovery file lacks {file}: run `globalfs region set {name} --bucket URL --keys {file}`")
            })
        })
    }

    /// Offers the keys in `file` to a region's buckets, which may be newer than the recovery file.
    pub fn supply_keys(&mut self, region: &str, file: &Path) -> Result {
        checks::check_region(region)?;

        // This machine lacks a file that was outside the old one's directory.
        let entry = self.regions.iter_mut().find(|entry| entry.name == region);
        if let Some(known) = entry.and_then(|entry| entry.bucket.credentials_file.as_mut())
            && !home::is_for(Kind::Client, &known.to_string_lossy())
        {
            *known = home::bucket_keys(region, 0).into();
        }

        self.supplied.push(Supplied { region: region.into(), file: file.into(), bytes: files::read_input(file)? });
        Ok(())
    }

    /// Gives the site's region the bucket of its options, if they have one.
    pub fn replace_bucket(&mut self, site: &Site) -> Result {
        let (Some(region), Some(bucket)) = (&site.region, site.bucket()?) else { return Ok(()) };
        // `unpack` refuses an unknown region.
        let Some(entry) = self.regions.iter_mut().find(|entry| entry.name == *region) else { return Ok(()) };

        let (bucket, keys) =
            Candidate::read(bucket)?.shared(home::bucket_keys(region, entry.history.replaced.len() + 1));
        entry.bucket = files::new_region(region, &bucket).bucket;
        self.secrets.extend(keys);
        Ok(())
    }

    /// Writes its secrets, and the draft of a cluster with one node.
    pub(crate) fn unpack(&self, home: &Home, region: Option<&str>, [address, listen]: [&str; 2]) -> Result<Cluster> {
        let mut topology = Topology {
            regions: Vec::from_iter(self.regions.iter().filter(|entry| !entry.removed).cloned()),
            ..Topology::default()
        };
        let names = Vec::from_iter(
            topology.regions.iter().filter(|entry| entry.lost.is_none()).map(|entry| entry.name.clone()),
        );
        let Some(own) = names.iter().find(|name| region.is_none_or(|region| region == *name)) else {
            return Err(Failure::new(
                ErrorKind::InvalidInput,
                format!("--region: the recovery file has only {}", names.join(", ")),
            ));
        };

        files::add_node(&mut topology, own, address, listen);
        // An earlier attempt may have left wrong keys with a later version.
        for secret in self.secrets.iter().filter(|secret| home::is_for(Kind::Server, &secret.path)) {
            home.write(&secret.path, &secret.bytes)?;
        }
        home.install(&self.secrets)?;
        files::draft(home, &self.settings, &topology)
    }
}
