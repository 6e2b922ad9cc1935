//! Writes the directory of a cluster's first server: that of a new cluster, or of one that is restored from its
//! buckets.
//!
//! The server is not started here. At its first start it founds the groups, and its autopilot then writes the roster.
//!
//! The configuration is a *draft*, under another file name, until the directory is complete. A bucket's *stamp* is the
//! object that says which cluster and region it belongs to. In a *rehearsal* (`rehearsal::ask`), the node's systemd
//! unit tries the bucket once, because it has another user and environment than this command.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use admin::backup::{self, Findings};
use admin::{identity, init};
use cluster::config::home::{AUTHORITY_KEY, ENROLMENT, Enrolment, MASTER_KEYS, bucket_keys};
use cluster::config::roster::{Kind, Machine};
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Volume};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use datastore::Keyring;
use net::{ClusterCa, PrivateKey};

use crate::candidate::Candidate;
use crate::checks::{self, Site};
use crate::files::{self, STARTING};
use crate::recovery::Recovery;
use crate::{recovery_keys, rehearsal};

/// The name of every cluster of `setup`, and of its certificate authority.
const NAME: &str = "globalfs";
/// An address that is reserved for documentation, and so lies behind the default route. It serves to look up this
/// machine's own address on that route. Nothing is sent to it.
pub(crate) const VIA_DEFAULT_ROUTE: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), 9);

/// The existing cluster if the machine is set up already, or `None` if it is not. Fails if the command contradicts that
/// earlier setup.
pub fn repeated(site: &Site, restores: bool, progress: &Progress) -> Result<Option<Cluster>> {
    let Some(cluster) = files::existing(&site.home)? else {
        return Ok(None);
    };
    let dir = site.home.0.display();
    if !cluster.is_server() || (restores && cluster.volume.restored.is_none()) {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("{dir} belongs to a machine of a cluster already: stop that, and move the directory away"),
        ));
    }

    // The directory may be that of a rehearsal, whose state is older than the backup that is to be restored now.
    if restores && !site.home.0.join(STARTING).exists() {
        let problem = format!(
            "{dir} has the cluster of an earlier restore: to restore again, stop its server and move the directory away; to \
             start it as it is, leave out --restore"
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }

    site.check_repetition(&cluster)?;
    progress.notice(format!("{dir} is set up already; starting its server as it is"));
    Ok(Some(cluster))
}

/// Founds a cluster. The file `tuning` has its `[limits]` and `[timeouts]`.
pub async fn found(site: &Site, tuning: Option<&Path>, encrypts: bool) -> Result<Cluster> {
    let (Some(region), Some(bucket)) = (&site.region, site.bucket()?) else {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "a new cluster needs --region and --bucket",
        ));
    };
    checks::check_region(region)?;
    let master_keys = Keyring::generate();
    let settings = settings(tuning, encrypts.then_some(&master_keys))?;
    let [address, listen] = site.addresses(VIA_DEFAULT_ROUTE)?;
    let candidate = Candidate::read(bucket)?;
    let clock_error = checks::open_unused(&candidate.config)
        .await?
        .clock_error()
        .await
        .or_kind(ErrorKind::Config)?;
    checks::check_clock(clock_error, "the bucket's server")?;

    let home = &site.home;
    let _lock = lock_incomplete(site)?;
    // Split the bucket into the settings that all machines will share and the file of its keys, in generation 0.
    let (bucket, keys) = candidate.shared(bucket_keys(region, 0));
    let mut topology = Topology {
        regions: vec![files::new_region(region, &bucket)],
        ..Topology::default()
    };
    let name = files::add_node(&mut topology, region, &address, &listen);
    rehearsal::ask(site, &name, &candidate)?;

    let draft = files::draft(home, &settings, &topology)?;
    home.write(MASTER_KEYS, master_keys)?;
    home.install(keys.as_slice())?;

    // An interrupted run may have stamped the bucket with its authority, so an existing authority is kept.
    if identity::authority(&draft).is_err() {
        let authority = ClusterCa::create(NAME)?;
        authority.replace_key(&home.0.join(AUTHORITY_KEY))?;
        authority.trust().save_authorities(&draft.authority_file())?;
    }
    checks::stamp(&draft, region).await?;
    complete(&draft)
}

/// Founds the successor of a lost cluster, with all groups on this server. Unless it `accepts_loss`, fails if a bucket
/// lacks working keys.
pub async fn restore(
    site: &Site,
    recovery: &Recovery,
    plan: &backup::Plan,
    accepts_loss: bool,
    progress: &Progress,
) -> Result<(Cluster, Findings)> {
    let [address, listen] = site.addresses(VIA_DEFAULT_ROUTE)?;
    let _lock = lock_incomplete(site)?;
    let _of_an_interrupted_run = fs::remove_file(site.home.0.join(ENROLMENT));
    let draft = recovery.unpack(&site.home, site.region.as_deref(), [&address, &listen])?;

    let known = recovery_keys::install(&draft, &recovery.supplied, progress).await?;
    if !accepts_loss {
        recovery_keys::require(&draft, known.as_ref()).await?;
    }

    // Rehearse only with a bucket that works for this command. One that fails here too is lost, and the restore itself
    // judges that loss.
    let node = &draft.nodes[0];
    if site.run_unit.is_some()
        && let Ok(region) = known.as_ref().unwrap_or(&draft).region(&node.region)
        && let Ok(candidate) = Candidate::read(region.bucket.clone())
        && candidate.check(None).await.is_ok()
    {
        rehearsal::ask(site, &node.name, &candidate)?;
    }

    let restored = backup::restore(&draft, plan, accepts_loss, progress).await?;
    restored.old_tls.map(fs::remove_dir_all).transpose()?;
    Ok((complete(&Cluster::load(&draft.file)?)?, restored.findings))
}

/// Locks the machine's directory. Fails if another command has completed it during the checks.
fn lock_incomplete(site: &Site) -> Result<fs::File> {
    let lock = files::lock_directory(&site.home)?;
    match files::existing(&site.home)? {
        Some(_) => Err(Failure::new(
            ErrorKind::Conflict,
            format!("another command has set up {}", site.home.0.display()),
        )),
        None => Ok(lock),
    }
}

/// The shared sections of a new `cluster.toml`. `encrypting` has the master keys if contents are to be encrypted.
fn settings(tuning: Option<&Path>, encrypting: Option<&String>) -> Result<String> {
    let Volume {
        created_unix_s,
        uid,
        gid,
        level,
        ..
    } = init::new_volume();
    let mut text = format!(
        "cluster = {NAME:?}\n\n[volume]\ncreated_unix_s = {created_unix_s}\nuid = {uid}\ngid = {gid}\nlevel = {level}\n"
    );
    if let Some(keys) = encrypting {
        text += &format!(
            "key = \"{}\"\n",
            Keyring::parse(keys).map_err(anyhow::Error::msg)?.newest()
        );
    }

    let Some(file) = tuning else { return Ok(text) };
    let table: toml::Table =
        toml::from_slice(&files::read_input(file)?).or_kind_with(ErrorKind::Config, || file.display().to_string())?;
    if let Some(other) = table.keys().find(|key| !["limits", "timeouts"].contains(&key.as_str())) {
        return Err(Failure::new(
            ErrorKind::Config,
            format!(
                "{} has `{other}`, but may have only [limits] and [timeouts]",
                file.display()
            ),
        ));
    }
    Ok(format!("{text}\n{}", toml::to_string(&table)?))
}

/// Gives the draft's only node a server's identity, allows it to found its groups once, and completes the directory.
fn complete(draft: &Cluster) -> Result<Cluster> {
    let home = draft.home();
    let node = &draft.nodes[0];
    let own = Enrolment {
        machine: Machine {
            name: node.name.clone(),
            kind: Kind::Server,
            token: None,
            absence_max_s: None,
            region: Some(node.region.clone()),
        },
        region: node.region.clone(),
    };

    let key = PrivateKey::generate()?;
    let mut issued = files::certify(&identity::authority(draft)?, &own.machine, &key.public())?;
    for path in [AUTHORITY_KEY, MASTER_KEYS] {
        issued
            .secrets
            .push(checks::secret(path.into(), files::read_input(&home.0.join(path))?));
    }
    files::enrol(draft, &own, &key, &issued)?;

    home.write(node.data.join(partition_replica::INITIALISE_MARKER), "")?;
    home.write(STARTING, "")?;
    files::complete(&home)
}
