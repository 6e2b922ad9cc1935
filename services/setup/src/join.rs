//! The joining machine's side of `globalfs join`: makes it a server or a client of a token's cluster.
//!
//! 1. The machine connects to a server with the token's key, and gets an *offer*: its name, certificates, configuration
//!    and the buckets' keys.
//! 2. It checks its clock, the buckets and the network.
//! 3. It accepts the offer. The server spends the token, and lists the machine's own key on the roster.
//! 4. It fetches the remaining secrets with its own key, and installs all files in its directory.
//!
//! The command may be interrupted, or lose the reply, after the token is spent. So the new files wait in a *pending*
//! directory until the cluster has accepted the machine. The certificates are there before the token is spent, so a
//! repeated command can try them to find out whether that has happened.
//!
//! The *roster* is the cluster's stored list of its machines and tokens. A *secret* is a versioned file of keys. A
//! *draft* is the configuration of a directory that is not complete yet. A bucket's *stamp* is the object that says
//! which cluster and region it belongs to.

use std::fs;
use std::net::Ipv6Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use cluster::config::home::{ENROLMENT, Home, bucket_keys};
use cluster::config::roster::{Kind, Versions};
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Node, contacts, denied};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use datastore::Bucket;
use fs_client::connect::enrolment::{self, Files, Request};

use futures::future::{join_all, select_ok};
use net::{
    Connection, Denied, Denylist, Endpoint, EndpointConfig, Identity, Listed, PeerName, PrivateKey, Role, Succession,
};
use tokio::time::{Instant, sleep};

use crate::admission::{Application, Offer, Stage};
use crate::candidate::Candidate;
use crate::checks::{self, Site};
use crate::files::{self, DRAFT, STARTING};
use crate::token::Invitation;
use crate::{rehearsal, since_epoch};

/// The name of the pending directory, before the token's id.
const PENDING: &str = "joining";
/// A file in the pending directory. Once it exists, the cluster may have accepted the machine. It contains `true` if
/// the region is new, and otherwise `false`.
const ACCEPTING: &str = "accepting";
/// Every server that reaches `global` knows of a change of the roster within this time.
const PROPAGATION: Duration = Duration::from_secs(4);
/// The pause before asking a server again that does not know the token or the machine yet.
const PAUSE: Duration = Duration::from_millis(300);
/// How many offers a machine tries to accept. Machines that join at once compete for names, and each round has a
/// winner.
const ROUNDS_MAX: usize = 100;
/// A client's name is cut to this many characters, which leaves room for a suffix that makes it unique.
const NAME_LEN_MAX: usize = 50;

/// The inputs of a join.
pub struct Plan<'a> {
    /// The machine.
    pub site: &'a Site,
    /// The token.
    pub token: &'a Invitation,
    /// What a client would like to be called, such as its host name.
    pub name: &'a str,
    /// If this machine adds the second writable region, file contents are to be copied between the two.
    pub wants_copies: bool,
    /// A server takes the place of the one that had its address, if there is one.
    pub is_replacement: bool,
    /// Prepares a server's data directory for its first start.
    pub prepare_disk: fn(&Path) -> Result,
    /// Is asked before a new region is added.
    pub progress: &'a Progress,
}

/// The existing cluster if this machine has joined already, or `None` if it must join. A client joins anew if the token
/// is another one, or if the client is locked out. For a server, another token is an error.
pub async fn repeated(site: &Site, token: Option<&Invitation>) -> Result<Option<Cluster>> {
    let Some(cluster) = files::existing(&site.home)? else {
        return Ok(None);
    };
    let own = cluster.enrolment.as_ref().map(|own| &own.machine);
    let is_repetition = match token {
        Some(token) => has_joined_with(&cluster, token) && (cluster.is_server() || !is_locked_out(&cluster).await),
        None => true,
    };
    match token.filter(|_| !is_repetition) {
        Some(token) if token.kind == Kind::Client && !cluster.is_server() => Ok(None),
        Some(_) => {
            let problem = format!(
                "{} belongs to {} already, which `globalfs join </dev/null` starts. To join anew, stop it and move that directory away",
                site.home.0.display(),
                own.map_or("", |own| &own.name)
            );
            Err(Failure::new(ErrorKind::Conflict, problem))
        }
        None => site.check_repetition(&cluster).map(|()| Some(cluster)),
    }
}

fn has_joined_with(cluster: &Cluster, token: &Invitation) -> bool {
    cluster
        .enrolment
        .as_ref()
        .is_some_and(|own| own.machine.token.as_ref() == Some(&token.id))
}

/// Whether the servers refuse this machine's key. Only they know if it has expired, because a clone of this machine may
/// have kept the identity alive. While no server answers, the key counts as valid.
async fn is_locked_out(file: &Cluster) -> bool {
    let known = contacts::with_saved(file);
    let Ok(endpoint) = enrolment::endpoint(&known) else {
        return true;
    };
    let request = Request::Fetch {
        has: file.home().versions(),
        renews: false,
    };
    let answers = join_all(
        known
            .nodes
            .iter()
            .map(|node| enrolment::call::<Files>(&endpoint, node, &request)),
    )
    .await;

    let mut failures = answers.iter().filter_map(|answer| answer.as_ref().err());
    answers.iter().all(Result::is_err) && failures.any(|failure| failure.kind == ErrorKind::NotPermitted)
}

/// Joins, or finishes an interrupted join, and returns the machine's configuration.
pub async fn join(plan: &Plan<'_>) -> Result<Cluster> {
    let home = &plan.site.home;
    let _lock = files::lock_directory(home)?;
    if let Some(cluster) = repeated(plan.site, Some(plan.token)).await? {
        return Ok(cluster);
    }

    let pending = Home(home.0.join(format!("{PENDING}-{}", plan.token.id)));
    let mut listed = fetch_if_listed(&pending).await?;
    if listed.is_none() {
        remove(&pending.0)?;
        fs::create_dir(&pending.0).with_context(|| pending.0.display().to_string())?;

        // Spending the token may close its connection before the reply is out. So a failure counts only if the machine
        // is not on the roster afterwards.
        let applied = apply(plan, &pending).await;
        listed = fetch_if_listed(&pending).await?;
        if listed.is_none() && !pending.0.join(ACCEPTING).exists() {
            remove(&pending.0)?;
        }
        applied.or_else(|failure| listed.as_ref().map(drop).ok_or(failure))?;
    }

    let draft = listed.ok_or_else(|| {
        Failure::new(
            ErrorKind::Unavailable,
            "no server knows this machine yet: run the command again",
        )
    })?;
    let cluster = install_pending(plan, &draft).await?;
    remove(&pending.0)?;
    Ok(cluster)
}

fn remove(folder: &Path) -> Result {
    Ok(if folder.exists() {
        fs::remove_dir_all(folder)
    } else {
        Ok(())
    }
    .with_context(|| folder.display().to_string())?)
}

/// A socket for both families of addresses, if the kernel has them.
pub(crate) fn dialler(identity: Identity) -> Result<Endpoint> {
    let config = EndpointConfig::client(identity);
    Ok(Endpoint::bind(EndpointConfig {
        bind: (Ipv6Addr::UNSPECIFIED, 0).into(),
        ..config.clone()
    })
    .or_else(|_| Endpoint::bind(config))?)
}

/// A socket with the token's identity, which accepts the token's servers only with the keys that the token names.
fn token_endpoint(token: &Invitation, pending: &Home) -> Result<Endpoint> {
    let parts = [
        ("token.crt", &token.certificate),
        ("token.key", &token.key),
        ("tls/ca.crt", &token.authority),
    ];
    parts.iter().try_for_each(|(path, text)| pending.write(path, text))?;
    let [certificate, key, authority] = parts.map(|(path, _)| pending.0.join(path));
    let identity = Identity::load(&certificate, &key, &authority).or_kind_with(
        ErrorKind::Config,
        || "the token is not valid here; check this machine's date",
    )?;

    let keys = token
        .servers
        .iter()
        .map(|server| (PeerName::node(&server.name), server.key.parse().into_iter().collect()));
    let list = Denylist::default();
    list.set(Denied {
        unless_listed: Some(Listed {
            keys: keys.collect(),
            ..Listed::default()
        }),
        ..Denied::default()
    });
    dialler(identity.with_denylist(list))
}

/// The first of the token's servers to answer, other than those that have `failed`.
async fn contact(endpoint: &Endpoint, token: &Invitation, failed: &[String]) -> Result<Connection> {
    let servers = Vec::from_iter(token.servers.iter().filter(|server| !failed.contains(&server.name)));
    let addresses = Vec::from_iter(servers.iter().map(|server| server.address.as_str())).join(", ");
    let problem =
        format!("no server answers at {addresses}; check that they run, and that UDP or TCP reaches them from here");
    if servers.is_empty() {
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }

    let dials = servers
        .iter()
        .map(|server| Box::pin(endpoint.dial(&server.address, &server.name)));
    Ok(select_ok(dials)
        .await
        .or_kind_with(ErrorKind::Unavailable, || problem)?
        .0)
}

/// Gets an offer from one of the token's servers, and checks this machine's clock against that server's.
///
/// A server that refuses the connection may not know the token yet, so refusals are retried for `PROPAGATION`. A server
/// that is unavailable may be cut off from the others, so the next one is asked.
async fn get_offer(endpoint: &Endpoint, token: &Invitation, application: &Application) -> Result<(Connection, Offer)> {
    let until = Instant::now() + PROPAGATION;
    let mut failed = Vec::new();
    let mut server = contact(endpoint, token, &failed).await?;
    loop {
        let asked = since_epoch();
        let failure = match enrolment::ask::<Offer>(&server, &(Stage::Apply, application)).await {
            Ok(offer) => {
                // The server read its clock between `asked` and now. Only a time outside that interval shows an error.
                let theirs = Duration::from_millis(offer.time_ms);
                checks::check_clock(
                    asked.saturating_sub(theirs).max(theirs.saturating_sub(since_epoch())),
                    &server.peer().name,
                )?;
                return Ok((server, offer));
            }
            Err(failure) => failure,
        };

        match (server.refusal(), failure.kind) {
            (Some(_), _) if Instant::now() < until => sleep(PAUSE).await,
            (Some(_), _) | (_, ErrorKind::Unavailable) => failed.push(server.peer().name.clone()),
            _ => return Err(failure),
        }
        server = contact(endpoint, token, &failed).await.map_err(|_| failure)?;
    }
}

/// A host name as a name for a certificate.
fn certificate_name(host: &str) -> String {
    let first = host.split('.').next().unwrap_or_default().chars().take(NAME_LEN_MAX);
    let label = String::from_iter(first.map(|c| {
        if c.is_ascii_alphanumeric() {
            c.to_ascii_lowercase()
        } else {
            '-'
        }
    }));
    Some(label.trim_matches('-'))
        .filter(|label| !label.is_empty())
        .unwrap_or("client")
        .into()
}

/// The key with which this machine has joined before.
fn former_key(home: &Home) -> Option<PrivateKey> {
    let cluster = files::existing(home).ok()??;
    PrivateKey::load(&cluster.identity_files(Role::Client, cluster.own_name()).1).ok()
}

/// Gets an offer, writes its files into `pending`, runs the checks, and accepts it. Starts again with a new offer if
/// another machine has taken the offered name or number.
async fn apply(plan: &Plan<'_>, pending: &Home) -> Result {
    let Plan { site, token, .. } = plan;
    let region = site.region.as_ref().unwrap_or(&token.region);
    checks::check_region(region)?;
    let candidate = site.bucket()?.map(Candidate::read).transpose()?;
    let bucket = candidate
        .as_ref()
        .map(|candidate| candidate.shared(bucket_keys(region, 0)));

    let endpoint = token_endpoint(token, pending)?;
    let peer = contact(&endpoint, token, &[]).await?.remote_address();
    let addresses = (token.kind == Kind::Server)
        .then(|| site.addresses((peer.ip().to_canonical(), peer.port()).into()))
        .transpose()?;
    let key = PrivateKey::generate()?;
    let application = Application {
        key: key.public(),
        name: certificate_name(plan.name),
        region: region.clone(),
        addresses,
        bucket,
        wants_copies: plan.wants_copies,
        is_replacement: plan.is_replacement,
        sends_heartbeats: true,
        reuses_token: files::existing(&site.home)?.is_some_and(|cluster| has_joined_with(&cluster, token)),
        succession: former_key(&site.home)
            .map(|old| Succession::sign(&old, &key.public()))
            .transpose()?,
    };

    for round in 0..ROUNDS_MAX {
        let (server, offer) = get_offer(&endpoint, token, &application).await?;
        let draft = files::draft(pending, &offer.settings, &offer.topology)?;
        let draft = files::enrol(&draft, &offer.admission.own, &key, &offer.files)?.with_topology(&offer.topology);
        offer.topology.save(&pending.0)?;
        // Make the connections below refuse the peers that the cluster has revoked or removed.
        denied::learn(&draft, &offer.topology);
        denied::save(&draft);

        if round == 0 {
            check_buckets(plan, &draft, &offer, candidate.as_ref()).await?;
            check_network(plan, &endpoint, &draft, &offer).await?;
            check_call_back(&server, &draft, &offer, &application).await?;
            plan.progress.confirm(offer.consequences).await?;
        }

        pending.write(ACCEPTING, offer.admission.new_region.is_some().to_string())?;
        // The reply is false if the offer is outdated.
        if enrolment::ask(&server, &(Stage::Accept(offer.admission), &application)).await? {
            return Ok(());
        }
    }
    Err(Failure::new(
        ErrorKind::Conflict,
        "too many machines are joining at once: run the command again",
    ))
}

/// Tries all regions' buckets. That of the machine's own region must work, for a server also in its systemd unit.
/// Another region's may be down, which only causes a warning. `given` is the bucket of the options.
async fn check_buckets(
    plan: &Plan<'_>,
    draft: &Cluster,
    Offer { admission, .. }: &Offer,
    given: Option<&Candidate>,
) -> Result {
    let new = given.filter(|_| admission.new_region.is_some());
    let check = async |region: &cluster::config::Region| {
        let owner = draft.owner_of_bucket(region)?;
        if let Some(Candidate { config: new, .. }) = new.filter(|_| region.name == admission.own.region) {
            draft.refuse_imported(new)?;
            // A new region's bucket must be unused, or have this region's stamp: the region's other servers may be
            // joining with the same options.
            let opened = checks::open_unused(new).await;
            return match Bucket::configure(new)
                .or_kind(ErrorKind::Config)?
                .stamp_id(&owner)
                .await
            {
                Ok(Some(_)) => Ok(()),
                Ok(None) => opened.map(drop),
                Err(_) => opened.and(Err(checks::bucket_taken(new))),
            };
        }

        let bucket = Bucket::configure(&region.bucket).or_kind(ErrorKind::Config)?;
        bucket.owned_by(owner).check().await.or_kind(ErrorKind::Config)
    };

    let regions = Vec::from_iter(draft.regions.iter().filter(|region| region.is_in_use()));
    for (region, checked) in regions.iter().zip(join_all(regions.iter().copied().map(check)).await) {
        match checked {
            Err(failure) if region.name == admission.own.region => return Err(failure),
            Err(failure) => plan.progress.warn(format!(
                "this machine cannot use the bucket of {}: {}",
                region.name,
                failure.message()
            )),
            Ok(()) => {}
        }
    }

    let own = &admission.own;
    match new {
        _ if !draft.is_server() => Ok(()),
        Some(new) => rehearsal::ask(plan.site, &own.machine.name, new),
        None => rehearsal::ask(
            plan.site,
            &own.machine.name,
            &Candidate::read(draft.region(&own.region)?.bucket.clone())?,
        ),
    }
}

/// Dials all nodes that run. A server must reach them all, and a client only gets a warning.
async fn check_network(plan: &Plan<'_>, endpoint: &Endpoint, draft: &Cluster, offer: &Offer) -> Result {
    let live = draft.nodes.iter().filter(|node| offer.live.contains(&node.name));
    let dials = join_all(live.map(|node| endpoint.dial(&node.address, &node.name))).await;
    let Some(error) = dials.into_iter().find_map(net::Result::err) else {
        return Ok(());
    };

    let problem = format!("a server that runs cannot be reached from here; open its port for this machine: {error}");
    if draft.is_server() {
        return Err(Failure::new(ErrorKind::Config, problem));
    }
    plan.progress.warn(problem);
    Ok(())
}

/// For a new server: listens at its address, and has the offering server connect to it.
async fn check_call_back(server: &Connection, draft: &Cluster, offer: &Offer, application: &Application) -> Result {
    let Some([_, listen]) = &application.addresses else {
        return Ok(());
    };
    let identity = draft.identity(Role::Node, &offer.admission.own.machine.name)?;
    let endpoint = Endpoint::bind(EndpointConfig::node(listen.parse()?, identity))?;
    endpoint.listen_tcp()?;
    enrolment::ask(server, &(Stage::CallBack(offer.admission.clone()), application)).await
}

/// Finds out whether the cluster has accepted the machine, by using the key in `pending`. If so, waits until all
/// servers that answer know it, fetches its secrets, and returns its draft configuration. Returns `None` if the machine
/// is not on the roster, and fails if no server can tell or supply the secrets.
async fn fetch_if_listed(pending: &Home) -> Result<Option<Cluster>> {
    if !pending.0.join(ACCEPTING).exists() {
        return Ok(None);
    }
    let draft = Cluster::load(&pending.0.join(DRAFT))?.with_topology(&Topology::load(&pending.0));
    // A run that had lost its name to another machine may have stopped while it wrote the next offer's files.
    let Ok(endpoint) = enrolment::endpoint(&draft) else {
        return Ok(None);
    };

    let until = Instant::now() + PROPAGATION;
    let fetch = async |server: &Node| loop {
        match enrolment::call::<Files>(
            &endpoint,
            server,
            &Request::Fetch {
                has: Versions::new(),
                renews: false,
            },
        )
        .await
        {
            Err(failure) if failure.kind == ErrorKind::NotPermitted && Instant::now() < until => sleep(PAUSE).await,
            fetched => break fetched,
        }
    };
    let others = enrolment::servers(&draft)
        .into_iter()
        .filter(|server| server.name != draft.own_name());
    let answers = join_all(others.map(fetch)).await;

    answers.iter().flatten().try_for_each(|files| files.install(&draft))?;
    match answers.iter().any(Result::is_ok) {
        true if !enrolment::lacks_secrets(&draft) => Ok(Some(draft)),
        false
            if answers.iter().any(|answer| {
                answer
                    .as_ref()
                    .is_err_and(|failure| failure.kind == ErrorKind::NotPermitted)
            }) =>
        {
            Ok(None)
        }
        _ => Err(Failure::new(
            ErrorKind::Unavailable,
            "no server with the cluster's keys answers: run the command again, with the same token",
        )),
    }
}

/// Installs the pending files in the machine's directory, and completes it. For a server, first stamps a new region's
/// bucket and prepares the disk. The files are copied and not moved, so that this can be repeated.
async fn install_pending(plan: &Plan<'_>, draft: &Cluster) -> Result<Cluster> {
    let home = &plan.site.home;
    let pending = draft.home();
    if let Ok(node) = draft.node(draft.own_name()) {
        if pending.read(ACCEPTING)? == Some(true) {
            checks::stamp(draft, &node.region).await?;
        }
        (plan.prepare_disk)(&home.0.join(&node.name))?;
        home.write(STARTING, "")?;
    }

    // Old files are those of this client's earlier identity, or of a `setup` that lost its bucket to another founder.
    let _absent = fs::remove_file(home.0.join(admin::init::FILE_NAME));
    ["tls", "keys"].iter().try_for_each(|name| remove(&home.0.join(name)))?;

    home.install(&pending.secrets(Kind::Server, &Versions::new())?)?;
    let certificates = fs::read_dir(&draft.tls)?
        .flatten()
        .map(|entry| Path::new("tls").join(entry.file_name()));
    for path in certificates.chain([ENROLMENT.into(), DRAFT.into()]) {
        home.write(&path, fs::read(pending.0.join(&path))?)?;
    }

    files::complete(home)
}
