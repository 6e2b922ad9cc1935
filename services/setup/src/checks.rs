//! The options that describe a new machine, and the checks of its address, clock and bucket that come before any
//! change.
//!
//! A bucket must belong to only one region of one cluster. Its *stamp*, the object `globalfs-bucket`, names that owner.
//! A *founder* is the first server of a cluster or region, which writes the stamp.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::config::home::{Home, Secret};
use cluster::config::topology::Topology;
use cluster::config::{self, Cluster};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::paths::absolute;
use datastore::{Bucket, BucketConfig};
use multicast::node_clocks::SKEW_MS_MAX;
use tokio::time::{Instant, sleep};

use crate::since_epoch;

/// A server's default port.
const PORT: u16 = 4400;
/// How much longer than this founder a concurrent one may need to stamp the same bucket.
const RIVAL_MARGIN: Duration = Duration::from_secs(1);

/// Runs the systemd unit of the node with this name, which is to use this bucket, until it is ready or has failed.
pub type RunUnit = fn(&str, &BucketConfig) -> Result;

/// The options that `setup` and `join` share.
#[derive(Clone)]
pub struct Site {
    /// The machine's directory, absolute.
    pub home: Home,
    /// The machine's region.
    pub region: Option<String>,
    /// The bucket of a new region: a URL, a directory, or a table as in `cluster.toml`.
    pub bucket: Option<String>,
    /// The file with that bucket's keys.
    pub keys: Option<PathBuf>,
    /// `HOST` or `HOST:PORT`, at which others reach a server.
    pub address: Option<String>,
    /// What the server binds.
    pub listen: Option<SocketAddr>,
    /// Set if systemd is to run the server.
    pub run_unit: Option<RunUnit>,
}

impl Site {
    /// The bucket of the options, if any. Its `credentials_file` is still the user's file.
    pub(crate) fn bucket(&self) -> Result<Option<BucketConfig>> {
        let Some(text) = &self.bucket else { return Ok(None) };
        let invalid = |problem: &str| Failure::new(ErrorKind::InvalidInput, format!("--bucket: {problem}"));
        let mut bucket = config::bucket_option(text)?;
        bucket.credentials_file = self.keys.clone().or(bucket.credentials_file);

        let bucket = config::located(&absolute(Path::new(".")), bucket).map_err(invalid)?;
        if bucket.is_folder() && absolute(Path::new(&bucket.url)).starts_with(&self.home.0) {
            return Err(invalid("it must not be inside the machine's own directory"));
        }
        if !bucket.is_folder() && bucket.credentials_file.is_none() && bucket.credentials.is_none() && !bucket.anonymous
        {
            return Err(invalid(
                "other machines do not have this shell's environment: pass --keys FILE, or a table with credentials = \"machine\"",
            ));
        }
        Ok(Some(bucket))
    }

    /// A server's public address, and the address that it binds, which must be free. By default the public address has
    /// the IP address from which this machine would send to `peer`.
    pub(crate) fn addresses(&self, peer: SocketAddr) -> Result<[String; 2]> {
        let (address, listen) = self.resolve_address(peer)?;
        let bound = UdpSocket::bind(listen).and_then(|_| TcpListener::bind(listen));
        bound.or_kind_with(ErrorKind::Conflict, || {
            format!("cannot listen on {listen}; choose another port with --address")
        })?;
        Ok([address, listen.to_string()])
    }

    /// Like `addresses`, but does not check that the port is free, because the server may be running.
    pub(crate) fn resolve_address(&self, peer: SocketAddr) -> Result<(String, SocketAddr)> {
        let port = self.listen.map_or(PORT, |listen| listen.port());
        let address = match &self.address {
            Some(whole) if config::check_address(whole).is_ok() => whole.clone(),
            Some(host) => host
                .parse::<IpAddr>()
                .map_or(format!("{host}:{port}"), |ip| SocketAddr::new(ip, port).to_string()),
            None => {
                let bound = self.listen.map(|listen| listen.ip()).filter(|ip| !ip.is_unspecified());
                SocketAddr::new(bound.map_or_else(|| own_ip(peer), Ok)?, port).to_string()
            }
        };
        let resolved = config::resolve(&address).or_kind_with(ErrorKind::InvalidInput, || "--address")?;
        if resolved.ip().is_unspecified() {
            return Err(Failure::new(
                ErrorKind::InvalidInput,
                format!("--address: other machines cannot reach {address}; did you mean --listen?"),
            ));
        }

        // Only a literal loopback address is bound as it is. A host name that resolves to one does not count, because
        // Debian resolves a machine's own name to a loopback address.
        let is_loopback = address
            .parse::<SocketAddr>()
            .is_ok_and(|literal| literal.ip().is_loopback());
        let listen = self.listen.unwrap_or(if is_loopback {
            resolved
        } else {
            SocketAddr::new(any_ip(resolved), resolved.port())
        });
        Ok((address, listen))
    }

    /// For a repeated command: fails if the options contradict the machine's existing region, bucket or address.
    pub(crate) fn check_repetition(&self, cluster: &Cluster) -> Result {
        // `cluster.toml` has the original address and bucket, and the node's saved topology has the present ones. The
        // options may match either.
        let saved = cluster
            .node(cluster.own_name())
            .map(|node| Topology::load(&node.data))
            .unwrap_or_default();
        self.compare(cluster)
            .or_else(|_| self.compare(&cluster.clone().with_topology(&saved)))
    }

    /// Fails if an option differs from what `cluster` says about this machine.
    fn compare(&self, cluster: &Cluster) -> Result {
        let Some(own) = &cluster.enrolment else { return Ok(()) };
        let name = &own.machine.name;
        let bucket = &cluster.region(&own.region)?.bucket;
        let is_other_address = |given: &String| {
            cluster
                .node(name)
                .is_ok_and(|node| !is_same_address(given, &node.address))
        };
        let differences = [
            (
                self.region.as_ref().is_some_and(|region| *region != own.region),
                "region",
            ),
            (
                self.bucket()?.is_some_and(|given| {
                    config::place_of(&BucketConfig::new(given.url)).0 != config::place_of(bucket).0
                }),
                "bucket, which `globalfs region set` changes",
            ),
            (
                self.address.as_ref().is_some_and(is_other_address),
                "address, which `globalfs node set` changes",
            ),
        ];

        match differences.into_iter().find(|(differs, _)| *differs) {
            Some((_, what)) => Err(Failure::new(
                ErrorKind::Conflict,
                format!(
                    "{} belongs to {name} already, with another {what}; nothing was changed",
                    self.home.0.display()
                ),
            )),
            None => Ok(()),
        }
    }
}

/// Whether the option `given`, which may lack the port, names `address`.
pub(crate) fn is_same_address(given: &str, address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    [address, host, host.trim_matches(['[', ']'])].contains(&given)
}

/// The wildcard address of the same family as `like`.
fn any_ip(like: SocketAddr) -> IpAddr {
    if like.is_ipv6() {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

/// This machine's IP address on the route to `peer`. Connecting a UDP socket only asks the routing table: nothing is
/// sent.
fn own_ip(peer: SocketAddr) -> Result<IpAddr> {
    let route =
        UdpSocket::bind((any_ip(peer), 0)).and_then(|socket| socket.connect(peer).and_then(|()| socket.local_addr()));
    Ok(route
        .or_kind_with(
            ErrorKind::InvalidInput,
            || "cannot guess this machine's address; pass --address",
        )?
        .ip())
}

/// Checks a region's name. It also names the region's group and, with a number appended, its servers.
pub(crate) fn check_region(name: &str) -> Result {
    let names = [name, &format!("{name}-9999")].map(net::pki::check_name);
    names
        .into_iter()
        .collect::<net::Result<()>>()
        .or_kind_with(ErrorKind::InvalidInput, || "--region")?;
    if ["global", config::TOOL_CLIENT].contains(&name) {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("--region: the name {name} is reserved"),
        ));
    }
    Ok(())
}

/// Fails if `error`, the difference between this machine's clock and that of `other`, is too large.
pub(crate) fn check_clock(error: Duration, other: &str) -> Result {
    if error > Duration::from_millis(SKEW_MS_MAX) {
        let problem = format!(
            "this machine's clock differs from that of {other} by {} s: synchronise both, for example with `timedatectl set-ntp true`",
            error.as_secs()
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }
    Ok(())
}

/// Opens a bucket that works, and has neither blobs nor a backup. It may have a stamp.
pub(crate) async fn open_unused(config: &BucketConfig) -> Result<Bucket> {
    let bucket = Bucket::open(config).await.or_kind(ErrorKind::Config)?;
    bucket.check_missing_object().await.or_kind(ErrorKind::Config)?;

    let has_backup = bucket
        .has_named(maintenance::backup::names::FOLDER)
        .await
        .or_kind(ErrorKind::Config)?;
    if has_backup || bucket.has_blobs().await.or_kind(ErrorKind::Config)? {
        return Err(bucket_taken(config));
    }
    Ok(bucket)
}

/// The error for a bucket that belongs to a cluster already.
pub(crate) fn bucket_taken(bucket: &BucketConfig) -> Failure {
    let problem = format!(
        "the bucket {} belongs to a cluster already. To add this machine to its region, run `globalfs token server` on one of \
         its servers, and `globalfs join` here. If all of them are lost, run `globalfs setup --restore FILE`. A new \
         cluster or region needs an empty bucket",
        bucket.url
    );
    Failure::new(ErrorKind::Conflict, problem)
}

/// A new secret. Its version is the time in milliseconds, so that it also exceeds versions that a failover or an
/// interruption has kept out of the roster.
pub(crate) fn secret(path: String, bytes: Vec<u8>) -> Secret {
    Secret {
        path,
        version: since_epoch().as_millis() as u64,
        bytes,
    }
}

/// Stamps a region's bucket, unless it has this cluster's stamp.
pub(crate) async fn stamp(cluster: &Cluster, region: &str) -> Result {
    let region = cluster.region(region)?;
    let owner = cluster.owner_of_bucket(region)?;
    let bucket = Bucket::configure(&BucketConfig {
        create: true,
        ..region.bucket.clone()
    })
    .or_kind(ErrorKind::Config)?;
    let start = Instant::now();
    let checked = bucket.clone().owned_by(owner.clone()).check().await;

    // In a store without conditional puts, a concurrent founder that has also found no stamp can overwrite this one. So
    // wait until its write would have arrived.
    if checked.is_ok() && !region.bucket.is_folder() {
        sleep(start.elapsed() + RIVAL_MARGIN).await;
    }

    // Read the stamp back: of two founders only one finds its own.
    match bucket.stamp_id(&owner).await {
        Ok(Some(_)) => checked.or_kind(ErrorKind::Config),
        Err(_) if matches!(bucket.stamp().await, Ok(Some(_))) => Err(bucket_taken(&region.bucket)),
        read => {
            checked.and(read).or_kind(ErrorKind::Config)?;
            Err(Failure::new(
                ErrorKind::Config,
                format!(
                    "cannot write the object `globalfs-bucket` in {}: check the keys' permissions",
                    bucket.url()
                ),
            ))
        }
    }
}
