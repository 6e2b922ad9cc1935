//! A server's side of the [enrolment channel](fs_client::connect::enrolment). It answers two kinds of peers:
//!
//! - An *applicant* connects with a token's key. It gets an offer, may have the server connect back to it, and then
//!   accepts the offer, which spends the token. `admission` has the rules, and `join` is the applicant's side.
//! - A *member* connects with a key that is on the roster. It fetches secrets and renewed certificates, or sends
//!   heartbeats. Servers also pass on new secrets and addresses, and have each other try buckets.
//!
//! A member's rights follow from the roster's entry for its key, and not from the name in its certificate.
//!
//! The *roster* is the cluster's stored list of its machines and tokens. A *secret* is a versioned file of keys.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin::{identity, roster};
use cluster::config::roster::{Kind, Versions};
use cluster::config::topology::Topology;
use cluster::config::{self, Cluster};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use fs_client::connect::enrolment::{self, Files, Request};
use fs_client::connect::{client_failure, topology};
use fs_client::{Client, GroupId};
use futures::future::join_all;
use futures::{StreamExt, stream};
use health::names::region_names;
use metadata::wire::read::{ReadAnswer, ReadOp};
use net::{Incoming, PublicKey, Role};
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;

use crate::admission::{Admission, Application, Offer, Stage, admit, open_token, predecessor};
use crate::autopilot::directories;
use crate::expiry::LastHeard;
use crate::{agreed_topology, as_operator, checks, files, new_address, rotation, secrets, since_epoch};

const REQUESTS_AT_ONCE: usize = 64;
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// How long to wait for a request to arrive, for a group to report its size, and for this server to learn of a
/// topology.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers tokens' holders, and the machines on the roster.
pub struct Reception {
    present: watch::Receiver<Cluster>,
    /// By machine name: the versions of the secrets that it had at its last fetch from this server.
    holders: RefCell<BTreeMap<String, Versions>>,
    /// The heartbeats of the clients that can expire.
    last_heard: RefCell<LastHeard>,
    /// Serialises this server's changes of the topology. They use compare-and-swap, so concurrent ones would only make
    /// each other start again.
    topology_lock: Mutex<()>,
}

impl Reception {
    /// Serves until the node stops.
    pub async fn run(present: watch::Receiver<Cluster>, mut channels: mpsc::Receiver<Incoming>) {
        let reception = Reception {
            present,
            holders: RefCell::default(),
            last_heard: RefCell::default(),
            topology_lock: Mutex::default(),
        };
        stream::poll_fn(|cx| channels.poll_recv(cx))
            .for_each_concurrent(REQUESTS_AT_ONCE, |incoming| reception.serve(incoming))
            .await;
    }

    async fn serve(
        &self,
        Incoming {
            peer,
            sender,
            mut receiver,
            connection,
            ..
        }: Incoming,
    ) {
        receiver.limit_frames(REQUEST_BYTES_MAX);
        let (Ok(Ok(Some(frame))), Some(key)) = (timeout(SHORT_TIMEOUT, receiver.recv()).await, connection.peer_key())
        else {
            return connection.close("no request");
        };

        // A first server is ready once its roster is committed, and may learn of that roster a moment later.
        let mut present = self.present.clone();
        drop(
            timeout(
                SHORT_TIMEOUT,
                present.wait_for(|cluster| cluster.token_roster().is_some()),
            )
            .await,
        );

        let cluster = &self.present.borrow().clone();
        let reply = match peer.role {
            Role::Joiner => self.answer_applicant(cluster, &key.id().to_string(), &frame).await,
            _ => self.answer_member(cluster, &key, &frame).await,
        };
        let reply = reply.map_err(|failure| (failure.kind, failure.message()));
        if peer.role == Role::Joiner {
            let refusal = reply.as_ref().err().map(|(_, why)| why);
            tracing::info!(token = config::roster::short(&key.id().to_string()), from = %connection.remote_address(), refusal, "a machine has presented a token");
        }

        let _lost = sender.send(json!(reply).to_string().into()).await;
        sender.finish();
    }

    async fn answer_member(&self, cluster: &Cluster, key: &PublicKey, frame: &[u8]) -> Result<Value> {
        let forbidden = || {
            Failure::new(
                ErrorKind::NotPermitted,
                "the roster does not give this machine that right",
            )
        };
        let machine = roster::of(cluster)?
            .machines
            .get(&key.id().to_string())
            .ok_or_else(forbidden)?;
        match (serde_json::from_slice(frame)?, machine.kind) {
            (Request::Fetch { mut has, renews }, Kind::Server | Kind::Client) => {
                let renewed = renews
                    .then(|| files::certify(&identity::authority(cluster)?, machine, key))
                    .transpose()?;
                let secrets = cluster.home().secrets(machine.kind, &has)?;

                // Record only known secrets and listed machines, so that `holders` stays bounded.
                let known = cluster.home().versions();
                has.retain(|path, _| known.contains_key(path));
                let names = BTreeSet::from_iter(roster::of(cluster)?.machines.values().map(|machine| &machine.name));
                self.holders.borrow_mut().retain(|name, _| names.contains(name));
                self.holders.borrow_mut().insert(machine.name.clone(), has);
                Ok(json!(Files {
                    secrets,
                    ..renewed.unwrap_or_default()
                }))
            }
            (
                Request::Store {
                    secrets,
                    topology_version,
                },
                Kind::Server,
            ) => {
                // With an older topology than the sender's, this server might pass the secrets to a removed machine.
                let mut present = self.present.clone();
                let learning = timeout(
                    SHORT_TIMEOUT,
                    present.wait_for(|cluster| cluster.topology_version >= topology_version),
                );
                drop(
                    learning
                        .await
                        .or_kind_with(ErrorKind::Unavailable, || "its topology is behind")??,
                );
                cluster.home().install(&secrets).map(|()| Value::Null)
            }
            (Request::Holders, Kind::Server) => Ok(json!(*self.holders.borrow())),
            (
                Request::Try {
                    region,
                    candidate,
                    is_same_bucket,
                },
                Kind::Server,
            ) => Ok(json!(
                rotation::objection(cluster, cluster.region(&region)?, *candidate, is_same_bucket).await?
            )),
            (Request::Moved { address }, Kind::Server) => new_address::adopt_address(cluster, &machine.name, address)
                .await
                .map(|()| Value::Null),
            (Request::Heartbeat, Kind::Client) => {
                self.last_heard.borrow_mut().note(key.id().to_string());
                Ok(Value::Null)
            }
            (Request::Silences, Kind::Server) => Ok(json!(self.last_heard.borrow_mut().silences(roster::of(cluster)?))),
            _ => Err(forbidden()),
        }
    }

    async fn answer_applicant(&self, cluster: &Cluster, token: &str, frame: &[u8]) -> Result<Value> {
        let (stage, application): (Stage, Application) = serde_json::from_slice(frame)?;
        // An expired token must cause no work.
        let known = roster::of(cluster)?.tokens.get(token);
        if let Some(why) = known.and_then(|token| token.refusal(since_epoch().as_secs())) {
            return Err(Failure::new(ErrorKind::NotPermitted, why));
        }

        as_operator(cluster, async |client| {
            let applicant = Applicant {
                client,
                file: &Cluster::load(&cluster.file)?,
                token,
                application: &application,
                topology_lock: &self.topology_lock,
            };
            match stage {
                Stage::Apply => Ok(json!(applicant.offer().await?)),
                Stage::CallBack(offered) => applicant.call_back(&offered).await.map(|()| Value::Null),
                Stage::Accept(offered) => applicant.accept(&offered).await.map(Value::from),
            }
        })
        .await
    }
}

/// The context of one request of an applicant.
struct Applicant<'a> {
    client: &'a Client,
    file: &'a Cluster,
    /// The id of the token's key.
    token: &'a str,
    application: &'a Application,
    topology_lock: &'a Mutex<()>,
}

impl Applicant<'_> {
    fn admit(&self, topology: &mut Topology) -> Result<Admission> {
        admit(topology, self.token, self.application, since_epoch().as_secs())
    }

    /// Computes what the applicant would become. The stored topology only counts the attempt: the token is not spent.
    async fn offer(&self) -> Result<Offer> {
        // The offer contains the buckets' keys, so the attempt is first counted in the roster. That leaves a trace, and
        // a server that is cut off cannot write it and so makes no offer.
        let count = |next: &mut Topology, _| {
            self.admit(&mut next.clone())?;
            let token = open_token(next, self.token, since_epoch().as_secs())?;
            token.attempts = token.attempts.saturating_add(1);
            Ok(())
        };
        let guard = self.topology_lock.lock().await;
        let mut topology = topology::change(self.client, self.file, count).await?;
        drop(guard);

        let cluster = &self.file.clone().with_topology(&topology);
        let admission = self.admit(&mut topology)?;
        // Update this server's own secrets before passing them on. An applicant gets only those of a client.
        enrolment::refresh(cluster).await?;
        let mut files = files::certify(
            &identity::authority(cluster)?,
            &admission.own.machine,
            &self.application.key,
        )?;
        files.secrets = cluster.home().secrets(Kind::Client, &Versions::new())?;

        // Ask each node about its groups, only to learn which nodes answer.
        let answers = directories(self.client, cluster).await;
        Ok(Offer {
            live: cluster
                .nodes
                .iter()
                .filter(|node| answers.contains_key(&node.id))
                .map(|node| node.name.clone())
                .collect(),
            consequences: if admission.new_region.is_some() {
                self.consequences(cluster, &admission).await?
            } else {
                Vec::new()
            },
            settings: files::settings(cluster)?,
            time_ms: since_epoch().as_millis() as u64,
            admission,
            topology,
            files,
        })
    }

    /// What a new region will cause to be copied, for the user to confirm. Fails if the applicant declines copies that
    /// the root's data policy would make anyway.
    async fn consequences(&self, cluster: &Cluster, Admission { own, copies, .. }: &Admission) -> Result<Vec<String>> {
        let region = &own.region;
        let mut all = vec![format!(
            "{region} and the other regions will keep replicas of each other's names, attributes and small files"
        )];

        let policy = self
            .client
            .copies(GroupId::GLOBAL)
            .await
            .map_err(client_failure)?
            .policy;
        let targets = region_names(cluster, &policy.unwrap_or_default().regions).join(" and ");
        // `copies` has two regions if the join starts copies between the existing region and the new one.
        if let ([first, _], Some((bucket, _))) = (&copies[..], &self.application.bucket) {
            let sizes = join_all(
                cluster
                    .groups
                    .iter()
                    .map(|group| timeout(SHORT_TIMEOUT, self.client.query(group.id, ReadOp::Usage))),
            )
            .await;
            let bytes: Option<u64> = sizes
                .into_iter()
                .map(|size| {
                    if let ReadAnswer::Usage { bytes, .. } = size.ok()?.ok()?.ok()? {
                        Some(bytes)
                    } else {
                        None
                    }
                })
                .sum();
            let amount = bytes.map_or("of an unknown size".into(), |bytes| {
                format!("now {:.2} GiB", bytes as f64 / f64::from(1 << 30))
            });
            all.push(format!("all contents, {amount}, will be copied from {first} to {}, and new ones both ways; --no-copies declines that", bucket.url));
        } else if !targets.is_empty() {
            let copied = format!("the root's data policy copies what is written in {region} to {targets}");
            if !self.application.wants_copies {
                return Err(Failure::new(
                    ErrorKind::Conflict,
                    format!("--no-copies: {copied}; change that with `globalfs data set`"),
                ));
            }
            all.push(copied);
        }
        Ok(all)
    }

    /// Connects to a new server at its address, to prove that the cluster can reach it there.
    async fn call_back(&self, offered: &Admission) -> Result {
        self.admit(&mut agreed_topology(self.client).await?)?;
        let Some([address, _]) = &self.application.addresses else {
            return Ok(());
        };

        // Dial without the roster's list of keys: another applicant may have got the offered name meanwhile.
        let options = fs_client::connect::ClientOptions::tool(self.file, None, SHORT_TIMEOUT)?;
        let identity = self
            .file
            .identity(options.role, &options.identity)?
            .with_denylist(Default::default());
        let endpoint = crate::join::dialler(identity)?;
        let called = endpoint.dial(address, &offered.own.machine.name).await;
        called.map(drop).or_kind_with(ErrorKind::Config, || format!("the cluster cannot reach this machine at {address}; open that port for UDP, or correct it with --address"))
    }

    /// Spends the token and lists the applicant. Returns false if the result would no longer be the `offered` one.
    async fn accept(&self, offered: &Admission) -> Result<bool> {
        let _guard = self.topology_lock.lock().await;

        let mut topology = agreed_topology(self.client).await?;
        let cluster = &self.file.clone().with_topology(&topology);
        let token = open_token(&mut topology, self.token, since_epoch().as_secs())?.clone();
        let replaced = predecessor(&topology, &token, self.application);
        if self.admit(&mut topology)? != *offered {
            return Ok(false);
        }

        // Each group must keep a quorum without the server that is replaced. `true` also refuses if the server votes in
        // a group whose members an operator has chosen, because the planner could not replace it there.
        let quorums = match replaced.and_then(|name| cluster.node(&name).ok()) {
            Some(old) => roster::check_dispensable(self.client, cluster, old, true).await?,
            None => roster::Quorums::default(),
        };

        // The servers must have a new region's keys before the topology names its bucket.
        if let Some((bucket, keys)) = self
            .application
            .bucket
            .as_ref()
            .filter(|_| offered.new_region.is_some())
        {
            secrets::spread(self.client, cluster, keys.as_slice()).await?;
            let bucket =
                config::located(&cluster.home().0, files::new_region("", bucket).bucket).map_err(anyhow::Error::msg)?;
            cluster.refuse_imported(&bucket)?;
            let opened = checks::open_unused(&bucket).await;
            opened.map_err(|failure| {
                Failure::new(
                    failure.kind,
                    format!("the other regions must reach the new bucket too: {}", failure.message()),
                )
            })?;
        }

        // Other servers may have changed the topology meanwhile, so the update itself repeats the checks.
        let mut is_accepted = false;
        let enter = |next: &mut Topology, _| {
            let mut after = next.clone();
            is_accepted = self.admit(&mut after)? == *offered;
            if is_accepted {
                quorums.check(&after)?;
                *next = after;
            }
            Ok(())
        };
        topology::change(self.client, self.file, enter).await?;
        Ok(is_accepted)
    }
}
