//! Manages certificates while the cluster runs.
//!
//! All state is in the certificate directory: `ca.crt` (the trusted authorities), `revoked`, `ROLE.NAME.crt` and
//! `.key`, and `replaced/`, which keeps old certificates because they stay valid until revoked. Running nodes and
//! mounts reload their files when these change. Revocations also travel in the topology; see
//! [`cluster::config::denied`].
//!
//! A cluster of `globalfs setup` (whose machines have an `enrolment`) also has a *roster* in its topology: the list of
//! the machines that it accepts. It refuses any certificate that is not on that list.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use cluster::config::Cluster;
use cluster::config::roster::{Kind, Machine};
use cluster::config::topology::Topology;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use cluster::progress::Progress;
use fs_client::connect::{self, ClientOptions, topology};
use net::pki::describe;
use net::{CertificateInfo, CertificateStatus, ClusterCa, Fingerprint, PeerName, PrivateKey, Role, Serial, Trust};
use serde_json::{Value, json};

use crate::revocation;

const REPLACED: &str = "replaced";
const LIST_IS_FULL: &str = "the cluster's list of revoked certificates is full";
/// An argument with fewer digits is a name, not a serial number: authorities draw long serial numbers.
const SERIAL_DIGITS_MIN: usize = 16;
/// Limit for each step of publishing a revocation.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// A member's certificate in the certificate directory.
pub struct Certificate {
    /// The holder.
    pub peer: PeerName,
    /// Serial number and expiry.
    pub facts: CertificateInfo,
    /// Whether the certificate is accepted.
    pub standing: CertificateStatus,
    /// A renewal has replaced the certificate.
    pub is_replaced: bool,
}

/// The authorities and certificates on this machine.
pub struct Inventory {
    /// The trusted authorities, the newest last.
    pub authorities: Vec<(Fingerprint, CertificateInfo)>,
    /// The current certificates, then the replaced ones.
    pub certificates: Vec<Certificate>,
}

impl Inventory {
    /// Whether all current certificates are valid.
    pub fn is_valid(&self) -> bool {
        self.certificates
            .iter()
            .all(|found| found.is_replaced || found.standing == CertificateStatus::Valid)
    }
}

/// A certificate that was just written.
#[derive(Debug)]
pub struct Issued {
    /// The holder, such as `client.eu`.
    pub member: String,
    /// The certificate's file.
    pub certificate: PathBuf,
    /// The key's file.
    pub key: PathBuf,
    /// The certificate's serial number.
    pub serial: Serial,
}

/// The result of [`revoke`].
#[derive(Debug)]
pub struct Revocation {
    /// Each serial number with its holder, which is empty if unknown.
    pub revoked: Vec<(Serial, String)>,
    /// The file that lists them on this machine.
    pub file: PathBuf,
    /// The cluster's topology lists them too.
    pub is_published: bool,
    /// The regions that do not show the published revocation yet.
    pub uninformed: Vec<String>,
}

/// Reads the certificate directory.
pub fn list(cluster: &Cluster) -> Result<Inventory> {
    let trust = trust(cluster)?;
    Ok(Inventory {
        authorities: trust.authorities().or_kind(ErrorKind::Config)?,
        certificates: found(cluster, &trust)?,
    })
}

fn trust(cluster: &Cluster) -> Result<Trust> {
    Trust::load(&cluster.authority_file()).or_kind(ErrorKind::Config)
}

/// The authority that issues certificates.
pub fn authority(cluster: &Cluster) -> Result<ClusterCa> {
    let ca = ClusterCa::load(&cluster.authority_file(), &cluster.tls.join("ca.key"));
    ca.or_kind_with(
        ErrorKind::Config,
        || "issuing certificates requires ca.key: run this on the machine that has it",
    )
}

/// All certificates in the directory, current ones before replaced ones.
fn found(cluster: &Cluster, trust: &Trust) -> Result<Vec<Certificate>> {
    let mut found = Vec::new();
    for (folder, is_replaced) in [(cluster.tls.clone(), false), (cluster.tls.join(REPLACED), true)] {
        for path in certificates(&folder)? {
            let (peer, facts, standing) = describe(&path, trust).or_kind(ErrorKind::Config)?;
            found.push(Certificate {
                peer,
                facts,
                standing,
                is_replaced,
            });
        }
    }
    found.sort_by(|a, b| (a.is_replaced, &a.peer, &a.facts.serial).cmp(&(b.is_replaced, &b.peer, &b.facts.serial)));
    Ok(found)
}

fn certificates(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            return Err(error)
                .with_context(|| folder.display().to_string())
                .or_kind(ErrorKind::Other);
        }
    };
    let mut paths = Vec::new();
    for entry in entries {
        let path = entry.with_context(|| folder.display().to_string())?.path();
        let name = path
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        let is_members = name.starts_with("client.") || name.starts_with("node.");
        if is_members && name.ends_with(".crt") {
            paths.push(path);
        }
    }
    Ok(paths)
}

impl Certificate {
    fn is(&self, role: Role, name: &str) -> bool {
        self.peer.role == role && self.peer.name == name
    }

    /// The member's name as on the command line: `client.eu`.
    pub fn member(&self) -> String {
        format!("{}.{}", self.peer.role, self.peer.name)
    }

    /// The certificate as `identity list --json` shows it.
    pub fn as_json(&self) -> Value {
        let state = match self.standing {
            CertificateStatus::Valid => "valid",
            CertificateStatus::Revoked => "revoked",
            CertificateStatus::Expired => "expired",
            CertificateStatus::Unknown => "unknown",
        };
        json!({
            "member": self.member(), "role": self.peer.role.to_string(), "name": self.peer.name,
            "serial": self.facts.serial.to_string(), "expires_unix_s": self.facts.expires_unix_s,
            "state": state, "replaced": self.is_replaced,
        })
    }
}

/// Writes a new client's certificate and key.
pub fn issue(cluster: &Cluster, name: &str) -> Result<Issued> {
    let (certificate, key) = cluster.identity_files(Role::Client, name);
    if certificate.exists() || key.exists() {
        let problem = format!(
            "{} exists already; `globalfs identity renew client.{name}` replaces it",
            certificate.display()
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let identity = authority(cluster)?
        .issue(Role::Client, name)
        .or_kind(ErrorKind::InvalidInput)?;
    identity.save(&certificate, &key).or_kind(ErrorKind::Other)?;
    enlist(cluster, &PeerName::client(name)).inspect_err(|_| {
        [&certificate, &key]
            .into_iter()
            .for_each(|file| _ = fs::remove_file(file))
    })?;
    Ok(Issued {
        member: format!("client.{name}"),
        certificate,
        key,
        serial: identity.facts().or_kind(ErrorKind::Other)?.serial,
    })
}

/// Puts a new certificate on the roster, without which a cluster of `setup` refuses it.
fn enlist(file: &Cluster, peer: &PeerName) -> Result {
    if file.enrolment.is_none() {
        return Ok(());
    }

    let cluster = topology::current(file.clone());
    let options = ClientOptions::tool(&cluster, None, PUBLISH_TIMEOUT)?;
    let list = |next: &mut Topology, _| crate::roster::list_issued(next, file, peer.role, &peer.name);
    process::runtime()?.block_on(connect::with_client(&cluster, &options, async |client| {
        topology::change(client, file, list).await.map(drop)
    }))
}

/// Parses `client.eu` or `node.eu-1`; a bare name means a client.
fn member(text: &str) -> Result<(Role, String)> {
    let (role, name) = match text.split_once('.') {
        Some(("client", name)) => (Role::Client, name),
        Some(("node", name)) => (Role::Node, name),
        Some(_) => {
            return Err(Failure::new(
                ErrorKind::InvalidInput,
                format!("{text:?} is not a member name: use client.NAME or node.NAME"),
            ));
        }
        None => (Role::Client, text),
    };
    net::pki::check_name(name).or_kind(ErrorKind::InvalidInput)?;
    Ok((role, name.to_owned()))
}

/// Replaces the certificates of `members`, or of `all`. Calls `on_issued` for each at once, because a later one may
/// fail.
pub fn renew(cluster: &Cluster, members: &[String], all: bool, on_issued: impl Fn(&Issued)) -> Result<Vec<Issued>> {
    let ca = authority(cluster)?;
    let present: Vec<Certificate> = found(cluster, ca.trust())?
        .into_iter()
        .filter(|found| !found.is_replaced)
        .collect();
    let wanted = members.iter().map(|text| member(text)).collect::<Result<Vec<_>>>()?;
    if let Some((role, name)) = wanted
        .iter()
        .find(|(role, name)| !present.iter().any(|found| found.is(*role, name)))
    {
        let (certificate, _) = cluster.identity_files(*role, name);
        return Err(Failure::new(
            ErrorKind::Config,
            format!("certificate {} does not exist", certificate.display()),
        ));
    }
    let mut made = Vec::new();
    for found in present
        .iter()
        .filter(|found| all || wanted.iter().any(|(role, name)| found.is(*role, name)))
    {
        let (certificate, key) = cluster.identity_files(found.peer.role, &found.peer.name);
        let serial = if cluster
            .enrolment
            .as_ref()
            .is_some_and(|own| own.machine.peers().contains(&found.peer))
        {
            // A server keeps the key by which the roster knows it.
            let public = PrivateKey::load(&key)?.public();
            cluster.home().write(&certificate, ca.certify(&found.peer, &public)?)?;
            public.id()
        } else {
            let serial = replace(cluster, &ca, found)?;
            enlist(cluster, &found.peer).map(|()| serial)?
        };
        let issued = Issued {
            member: found.member(),
            certificate,
            key,
            serial,
        };
        on_issued(&issued);
        made.push(issued);
    }
    Ok(made)
}

/// Issues a certificate in place of a current one, and returns its serial number.
fn replace(cluster: &Cluster, ca: &ClusterCa, old: &Certificate) -> Result<Serial> {
    let (certificate, key) = cluster.identity_files(old.peer.role, &old.peer.name);
    // Keep the old certificate first: without its serial number it could never be revoked.
    let replaced = cluster.tls.join(REPLACED);
    fs::create_dir_all(&replaced).with_context(|| replaced.display().to_string())?;
    let kept = replaced.join(format!("{}.{}.crt", old.member(), old.facts.serial));
    fs::copy(&certificate, &kept).with_context(|| kept.display().to_string())?;
    let identity = ca.issue(old.peer.role, &old.peer.name).or_kind(ErrorKind::Other)?;
    identity.save(&certificate, &key).or_kind(ErrorKind::Other)?;
    Ok(identity.facts().or_kind(ErrorKind::Other)?.serial)
}

/// Makes the name of a removed cache node usable again: issues a new certificate, and revokes the earlier ones in
/// `topology`, because the removed machine may still have them.
pub fn readmit(cluster: &Cluster, ca: &ClusterCa, name: &str, topology: &mut Topology) -> Result {
    let mut earlier = found(cluster, ca.trust())?;
    earlier.retain(|found| found.is(Role::Node, name));
    let Some(last) = earlier.iter().find(|found| !found.is_replaced) else {
        let (certificate, _) = cluster.identity_files(Role::Node, name);
        let problem = format!(
            "{name:?} is the name of a removed cache node, whose certificate cannot be revoked because {} is \
             missing: choose another name",
            certificate.display()
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    };
    if !topology.revoke(earlier.iter().map(|found| &found.facts.serial)) {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("{LIST_IS_FULL}: choose a name other than {name:?}"),
        ));
    }
    topology.removed_caches.remove(name);
    replace(cluster, ca, last).map(drop)
}

/// The serial numbers that the arguments of `revoke` name, each with its holder.
fn select(cluster: &Cluster, what: &[String], only_replaced: bool) -> Result<Vec<(Serial, String)>> {
    let found = found(cluster, &trust(cluster)?)?;
    let mut revoked = Vec::new();
    if what.is_empty() {
        let replaced = found
            .iter()
            .filter(|found| found.is_replaced && found.standing != CertificateStatus::Revoked);
        revoked.extend(replaced.map(|found| (found.facts.serial.clone(), found.member())));
    }
    for text in what {
        let is_name = text.len() < SERIAL_DIGITS_MIN || found.iter().any(|found| found.peer.name == *text);
        let by_number = text.parse::<Serial>().ok().filter(|_| !is_name);
        if let Some(serial) = by_number {
            let whose = found
                .iter()
                .find(|found| found.facts.serial == serial)
                .map(Certificate::member)
                .unwrap_or_default();
            revoked.push((serial, whose));
            continue;
        }
        let (role, name) = member(text)?;
        let of_it = found
            .iter()
            .filter(|found| found.is(role, &name) && (found.is_replaced || !only_replaced));
        let before = revoked.len();
        revoked.extend(of_it.map(|found| (found.facts.serial.clone(), found.member())));
        let joined = cluster
            .roster
            .iter()
            .flat_map(|roster| &roster.machines)
            .filter(|(id, _)| !only_replaced && revoked.iter().all(|(serial, _)| serial.to_string() != **id));
        let joined = Vec::from_iter(joined.filter(|(_, machine)| {
            machine.peers().contains(&PeerName {
                role,
                name: name.clone(),
            })
        }));
        revoked.extend(
            joined
                .into_iter()
                .filter_map(|(id, _)| Some((id.parse().ok()?, format!("{role}.{name}")))),
        );
        if revoked.len() == before {
            let problem = format!(
                "no matching certificate of {role}.{name} is on this machine: give its serial number. Only \
                 `globalfs token revoke` keeps an expired client from joining again"
            );
            return Err(Failure::new(ErrorKind::Config, problem));
        }
    }
    Ok(revoked)
}

/// Adds certificates to this machine's file `revoked`, and returns its path.
fn record(cluster: &Cluster, revoked: &[(Serial, String)]) -> Result<PathBuf> {
    let mut trust = trust(cluster)?;
    for (serial, whose) in revoked {
        trust.revoke(serial.clone(), whose);
    }
    trust.save_revoked(&cluster.authority_file()).or_kind(ErrorKind::Other)
}

/// Adds a member's replaced certificates to this machine's file `revoked`.
pub fn record_replaced(cluster: &Cluster, member: String) -> Result {
    record(cluster, &select(cluster, &[member], true)?).map(drop)
}

/// The result of [`publish`].
struct Published {
    /// False if the topology's list was full, and the certificates were only taken off the roster.
    has_room: bool,
    /// See [`Revocation::uninformed`].
    uninformed: Vec<String>,
}

/// Adds certificates, and those of this machine's file `revoked`, to the topology.
fn publish(file: &Cluster, revoked: &[(Serial, String)], progress: &Progress) -> Result<Published> {
    let trust = trust(file)?;
    let serials: BTreeSet<&Serial> = revoked
        .iter()
        .map(|(serial, _)| serial)
        .chain(trust.revoked())
        .collect();
    let mut has_room = true;
    let add = |next: &mut Topology, _| {
        has_room = next.revoke(serials.iter().copied());

        // A key that is off the roster opens nothing, however many others were revoked.
        let is_locked_out = |(serial, _): &(Serial, String)| {
            let id = serial.to_string();
            next.roster
                .as_mut()
                .is_some_and(|roster| roster.machines.remove(&id).is_some() || next.revoked.contains(&id))
        };
        match has_room || (!revoked.is_empty() && revoked.iter().all(is_locked_out)) {
            true => Ok(()),
            false => Err(Failure::new(ErrorKind::Other, LIST_IS_FULL)),
        }
    };
    let cluster = topology::current(file.clone());
    let client_options = ClientOptions {
        emulated: false,
        ..ClientOptions::tool(&cluster, None, PUBLISH_TIMEOUT)?
    };
    let publishing = connect::with_client(&cluster, &client_options, async |client| {
        let changed = topology::change(client, file, add).await?;
        Ok(revocation::uninformed_regions(client, &file.clone().with_topology(&changed)).await)
    });
    let uninformed = process::runtime()?.block_on(publishing)?;
    if cluster.is_topology_unknown {
        progress.warn(topology::unknown(&cluster));
    }
    Ok(Published { has_room, uninformed })
}

/// Revokes certificates, given by member or serial number, here and in the cluster. Only warns if it cannot publish.
pub fn revoke(cluster: &Cluster, what: &[String], only_replaced: bool, progress: &Progress) -> Result<Revocation> {
    let known = if cluster.enrolment.is_some() {
        topology::required(cluster)?
    } else {
        cluster.clone()
    };
    let revoked = select(&known, what, only_replaced)?;
    let mut holders = revoked
        .iter()
        .filter_map(|(serial, _)| known.roster.as_ref()?.machines.get(&serial.to_string()));
    if let Some(Machine { name, .. }) = holders.find(|machine| machine.kind == Kind::Server) {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("that is the key of server {name}: `globalfs node remove {name} --lost` locks it out"),
        ));
    }

    // Publish first: the certificate that does so may be among the revoked ones.
    let published = match publish(cluster, &revoked, progress) {
        Err(failure) if cluster.enrolment.is_some() => return Err(failure),
        published => published,
    };
    let is_only_unlisted = published.as_ref().is_ok_and(|published| !published.has_room);
    if is_only_unlisted {
        progress.warn(format!(
            "{LIST_IS_FULL}, so only the roster locks these machines out: after a failover, check `globalfs token list`"
        ));
    }
    warn_of_namesakes(&known, &revoked, progress);
    for token in open_tokens(&known, &revoked) {
        let problem =
            format!("the machine's token still admits whoever has it: `globalfs token revoke {token}` ends that");
        // A machine that is only off the roster looks like an expired one, so it would join again with its token at its
        // next boot.
        if is_only_unlisted {
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        progress.warn(problem);
    }

    let file = record(cluster, if is_only_unlisted { &[] } else { &revoked })?;
    if let Err(failure) = &published {
        progress.warn(format!(
            "the revocation is not published, and applies only on this machine ({}). Repeat the command later, or \
             copy {} to every machine",
            failure.message(),
            file.display()
        ));
    }
    Ok(Revocation {
        revoked,
        file,
        is_published: published.is_ok(),
        uninformed: published.map(|published| published.uninformed).unwrap_or_default(),
    })
}

/// The short ids of the tokens that these machines have joined with, and that are still valid.
fn open_tokens<'a>(cluster: &'a Cluster, revoked: &[(Serial, String)]) -> BTreeSet<&'a String> {
    let Some(roster) = &cluster.roster else {
        return BTreeSet::new();
    };
    let used = revoked
        .iter()
        .filter_map(|(serial, _)| roster.machines.get(&serial.to_string())?.token.as_ref());
    let now_s = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();

    used.filter(|short| {
        roster
            .tokens
            .iter()
            .any(|(id, token)| id.starts_with(*short) && token.end(now_s).is_none())
    })
    .collect()
}

/// A client whose name was taken has joined as `NAME-c2`, and may be the machine that the operator means.
fn warn_of_namesakes(cluster: &Cluster, revoked: &[(Serial, String)], progress: &Progress) {
    for (id, Machine { name, .. }) in cluster.roster.iter().flat_map(|roster| &roster.machines) {
        let Some((wish, _)) = name
            .rsplit_once("-c")
            .filter(|(_, number)| number.parse::<u32>().is_ok())
        else {
            continue;
        };
        let is_namesake = revoked
            .iter()
            .any(|(_, holder)| holder.strip_prefix("client.") == Some(wish));
        if is_namesake && revoked.iter().all(|(serial, _)| serial.to_string() != *id) {
            progress.warn(format!(
                "{name} is still accepted; if that is the same machine as {wish}, run `globalfs identity revoke {name}`"
            ));
        }
    }
}

/// Creates an authority that issues all further certificates. The old ones stay trusted.
pub fn new_authority(cluster: &Cluster) -> Result {
    if cluster.enrolment.is_some() {
        let problem = "a cluster of `globalfs setup` accepts only the keys on its roster, so it needs no new authority: see `globalfs token list`";
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }

    let file = cluster.authority_file();
    let ca = ClusterCa::succeed(trust(cluster)?).or_kind(ErrorKind::Other)?;
    // Save the authorities first: the new key could issue nothing without its certificate.
    ca.trust().save_authorities(&file).or_kind(ErrorKind::Other)?;
    ca.replace_key(&cluster.tls.join("ca.key")).or_kind(ErrorKind::Other)?;
    Ok(())
}

/// Stops trusting all authorities but the newest, and returns that one.
pub fn drop_authority(cluster: &Cluster) -> Result<Fingerprint> {
    let (file, mut trust) = (cluster.authority_file(), trust(cluster)?);
    let authorities = trust.authorities().or_kind(ErrorKind::Config)?;
    let Some(((newest, _), old)) = authorities.split_last().filter(|(_, old)| !old.is_empty()) else {
        let problem = format!(
            "{} has only one authority: create another with `globalfs identity authority new`",
            file.display()
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    };
    for (hash, _) in old {
        trust.drop_authority(*hash).or_kind(ErrorKind::Other)?;
    }
    let is_left_out = |found: &Certificate| !found.is_replaced && found.standing == CertificateStatus::Unknown;
    let left_out: Vec<String> = found(cluster, &trust)?
        .iter()
        .filter(|found| is_left_out(found))
        .map(Certificate::member)
        .collect();
    if !left_out.is_empty() {
        let problem = format!(
            "{} would no longer be trusted: first run `globalfs identity renew --all` and copy the new certificates; \
             nothing was changed",
            left_out.join(", ")
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    trust.save_authorities(&file).or_kind(ErrorKind::Other)?;
    Ok(*newest)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::init;

    fn states(cluster: &Cluster, name: &str) -> Vec<(CertificateStatus, bool)> {
        let found = found(cluster, &trust(cluster).unwrap()).unwrap();
        found
            .iter()
            .filter(|found| found.peer.name == name)
            .map(|found| (found.standing, found.is_replaced))
            .collect()
    }

    #[test]
    fn certificates_and_authority_can_be_rotated() {
        let folder = tempfile::tempdir().unwrap();
        let plan = init::plan_of_one_machine(&["us".to_owned(), "eu".to_owned()], 1).unwrap();
        let cluster = init::create(folder.path(), &plan, false).unwrap();
        let before = cluster.identity(Role::Node, "us-1").unwrap().fingerprint();
        issue(&cluster, "laptop").unwrap();
        assert_eq!(issue(&cluster, "laptop").unwrap_err().kind, ErrorKind::Conflict);
        cluster.identity(Role::Client, "laptop").unwrap();

        renew(&cluster, &["client.laptop".into()], false, |_| ()).unwrap();
        assert_eq!(
            states(&cluster, "laptop"),
            [(CertificateStatus::Valid, false), (CertificateStatus::Valid, true)]
        );
        record_replaced(&cluster, "client.laptop".into()).unwrap();
        assert_eq!(
            states(&cluster, "laptop"),
            [(CertificateStatus::Valid, false), (CertificateStatus::Revoked, true)]
        );
        cluster.identity(Role::Client, "laptop").unwrap();
        record(&cluster, &select(&cluster, &["laptop".into()], false).unwrap()).unwrap();
        assert!(!list(&cluster).unwrap().is_valid());
        assert!(
            cluster
                .identity(Role::Client, "laptop")
                .unwrap_err()
                .message()
                .contains("revoked")
        );
        renew(&cluster, &["laptop".into()], false, |_| ()).unwrap();
        assert!(list(&cluster).unwrap().is_valid());

        assert_eq!(
            drop_authority(&cluster).unwrap_err().kind,
            ErrorKind::Conflict,
            "there is no other one"
        );
        new_authority(&cluster).unwrap();
        assert_eq!(
            drop_authority(&cluster).unwrap_err().kind,
            ErrorKind::Conflict,
            "members have only certificates of the old one"
        );
        renew(&cluster, &[], true, |_| ()).unwrap();
        drop_authority(&cluster).unwrap();
        for (role, name) in [(Role::Node, "us-1"), (Role::Client, "laptop"), (Role::Client, "eu")] {
            assert_eq!(
                cluster.identity(role, name).unwrap().fingerprint(),
                before,
                "{name}: the cluster stays what it was"
            );
        }
        assert_eq!(
            states(&cluster, "us-1"),
            [(CertificateStatus::Valid, false), (CertificateStatus::Unknown, true)]
        );
        assert_eq!(
            renew(&cluster, &["client.nobody".into()], false, |_| ())
                .unwrap_err()
                .kind,
            ErrorKind::Config
        );
        assert_eq!(
            revoke(&cluster, &["phone".into()], false, &Progress::default())
                .unwrap_err()
                .kind,
            ErrorKind::Config
        );
    }

    #[test]
    fn read_only_tools_use_any_client_certificate() {
        let folder = tempfile::tempdir().unwrap();
        let plan = init::plan_of_one_machine(&["us".to_owned(), "eu".to_owned()], 1).unwrap();
        let cluster = init::create(folder.path(), &plan, false).unwrap();
        let take_away = |name: &str| fs::remove_file(cluster.identity_files(Role::Client, name).1).unwrap();
        assert_eq!(cluster.read_only_identity("us"), "admin");
        take_away("admin");
        assert_eq!(cluster.read_only_identity("us"), "us");
        take_away("us");
        assert_eq!(cluster.read_only_identity("us"), "eu");
        take_away("eu");
        assert_eq!(cluster.read_only_identity("us"), "admin", "whose absence is then told");
    }
}
