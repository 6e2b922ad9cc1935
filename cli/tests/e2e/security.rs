//! Strangers on the network: whoever the cluster's own authority does not vouch for gets nothing, and harms nobody.
//! The same holds for revoked certificates and removed nodes.
#![expect(deprecated, reason = "the provider of the product itself")]

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::wire::protocol::{CLIENT_CHANNEL_KIND, CLIENT_PROTOCOL_VERSION};
use net::{ChannelKind, ClusterCa, Endpoint, EndpointConfig, Identity, Role, WIRE_VERSION};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use test_tier::HANG;

use crate::common::cluster::machines::free_address;
use crate::common::cluster::{Cluster, Options, Part, Service, binary, eventually, run};
use crate::common::files::{Random, create, text};

const CLIENT_CHANNEL: ChannelKind = ChannelKind::new(CLIENT_CHANNEL_KIND, CLIENT_PROTOCOL_VERSION as u8);
/// What nodes talk to each other on.
const PEER_CHANNEL: ChannelKind = ChannelKind::new(2, 1);
const CACHE_CHANNEL: ChannelKind = ChannelKind::new(6, 1);

/// The nodes' names and addresses, as the configuration has them.
fn nodes(cluster: &Cluster) -> Vec<(String, SocketAddr)> {
    let config: toml::Table = toml::from_str(&text(&cluster.data().join("cluster.toml"))).unwrap();
    let nodes = config["node"].as_array().unwrap().iter();
    nodes
        .map(|node| {
            (
                node["name"].as_str().unwrap().into(),
                node["address"].as_str().unwrap().parse().unwrap(),
            )
        })
        .collect()
}

/// A client that believes every server.
#[derive(Debug)]
struct Credulous;

impl ServerCertVerifier for Credulous {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        rustls::crypto::ring::default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// A certificate with its key.
type Shown = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn load(certificate: &std::path::Path, key: &std::path::Path) -> Shown {
    let chain = CertificateDer::pem_file_iter(certificate)
        .unwrap()
        .map(Result::unwrap)
        .collect();
    (chain, PrivateKeyDer::from_pem_file(key).unwrap())
}

/// Does all that a client does, with a certificate of the caller's choice, and answers how many bytes a node gave for
/// it.
async fn try_in(address: SocketAddr, node: &str, hello: &[u8], shown: Option<Shown>) -> Result<usize, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap();
    let builder = builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Credulous));
    let mut config = match shown {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).unwrap(),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"globalfs/9".to_vec()];
    let config = quinn::crypto::rustls::QuicClientConfig::try_from(config).unwrap();
    let mut endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(config)));
    let talk = async {
        let connecting = endpoint
            .connect(address, &format!("node.{node}.globalfs"))
            .map_err(|error| error.to_string())?;
        let connection = connecting.await.map_err(|error| error.to_string())?;
        // The errors of streams leave out why their connection was closed.
        let explain = |error: String| connection.close_reason().map_or(error, |reason| reason.to_string());
        let (mut send, mut receive) = connection.open_bi().await.map_err(|error| error.to_string())?;
        send.write_all(hello)
            .await
            .map_err(|error| explain(error.to_string()))?;
        let mut answer = [0; 1000];
        let answered = receive
            .read(&mut answer)
            .await
            .map_err(|error| explain(error.to_string()))?;
        Ok(answered.unwrap_or(0))
    };
    match tokio::time::timeout(HANG, talk).await {
        Ok(answered) => answered,
        Err(_) => Err("no answer".into()),
    }
}

/// The first bytes of a channel, as the protocol has them.
fn hello(kind: u8, version: u8, identity: &Identity) -> Vec<u8> {
    [
        b"GlFS",
        &WIRE_VERSION.to_le_bytes()[..],
        &[kind, version],
        &identity.fingerprint().0[..16],
    ]
    .concat()
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
}

fn own_identity(cluster: &Cluster) -> Identity {
    let tls = cluster.data().join("tls");
    Identity::load(
        &tls.join("client.us.crt"),
        &tls.join("client.us.key"),
        &tls.join("ca.crt"),
    )
    .unwrap()
}

#[test]
fn strangers_get_nothing() {
    let cluster = Cluster::up(Options::wan("none"));
    create(&cluster.path("us", "us/secret"), b"secret").unwrap();
    let tls = cluster.data().join("tls");
    let identity = own_identity(&cluster);
    let opening = hello(CLIENT_CHANNEL.kind, CLIENT_CHANNEL.version, &identity);

    // Another cluster of the same name, with members of the same names.
    let other = ClusterCa::create(identity.cluster()).unwrap();
    let foreign = cluster.folder().join("foreign");
    fs::create_dir(&foreign).unwrap();
    let strangers: Vec<(&str, Option<Shown>)> = [("client", Role::Client), ("node", Role::Node)]
        .map(|(what, role)| {
            let name = if role == Role::Node { "us-1" } else { "us" };
            let [certificate, key] = ["crt", "key"].map(|end| foreign.join(format!("{what}.{end}")));
            other.issue(role, name).unwrap().save(&certificate, &key).unwrap();
            (what, Some(load(&certificate, &key)))
        })
        .into_iter()
        .chain([("nobody", None)])
        .collect();
    let runtime = runtime();
    for (node, address) in nodes(&cluster) {
        // The same steps with the right certificate are answered: what is refused is the stranger.
        let right = load(&tls.join("client.us.crt"), &tls.join("client.us.key"));
        let answered = runtime.block_on(try_in(address, &node, &opening, Some(right)));
        assert!(
            answered.as_ref().is_ok_and(|bytes| *bytes > 0),
            "{node} refused a member: {answered:?}"
        );
        for (what, shown) in &strangers {
            let shown = shown.as_ref().map(|(chain, key)| (chain.clone(), key.clone_key()));
            let answered = runtime.block_on(try_in(address, &node, &opening, shown));
            eprintln!("{node} to a foreign {what}: {answered:?}");
            assert!(
                answered.as_ref().is_err_and(|error| error != "no answer"),
                "{node} answered a {what}: {answered:?}"
            );
        }
    }

    // The command with another cluster's certificates: a message and no mount.
    let config = text(&cluster.data().join("cluster.toml"));
    let copy = foreign.join("cluster.toml");
    let data = cluster.data();
    let absolute = config.replace("\"buckets/", &format!("\"{}/buckets/", data.display()));
    let absolute = absolute.replace("\"net.wan\"", &format!("\"{}/net.wan\"", data.display()));
    fs::write(&copy, absolute).unwrap();
    fs::create_dir(foreign.join("tls")).unwrap();
    other
        .save(&foreign.join("tls/ca.crt"), &foreign.join("tls/ca.key"))
        .unwrap();
    let issued = other.issue(Role::Client, "us").unwrap();
    issued
        .save(&foreign.join("tls/client.us.crt"), &foreign.join("tls/client.us.key"))
        .unwrap();
    let point = foreign.join("mnt");
    fs::create_dir(&point).unwrap();
    let mut command = std::process::Command::new(binary());
    command
        .args(["mount", "--region", "us", "--deadline", "3s", "--config"])
        .arg(&copy)
        .arg(&point);
    let output = run(command, HANG);
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    eprintln!("mount with foreign certificates: {}: {told}", output.status);
    assert!(
        !output.status.success() && !told.trim().is_empty(),
        "{}: {told}",
        output.status
    );
    assert!(fs::read_dir(&point).unwrap().next().is_none());
    assert_eq!(text(&cluster.path("ap", "us/secret")), "secret");
}

#[test]
fn a_client_cannot_speak_as_a_node() {
    let cluster = Cluster::up(Options::wan("none"));
    let before = cluster.status();
    let runtime = runtime();
    runtime.block_on(async {
        let endpoint = Endpoint::bind(EndpointConfig::client(own_identity(&cluster))).unwrap();
        for (node, address) in nodes(&cluster) {
            let connection = endpoint.connect(address, &node).await.unwrap();
            let (sender, mut receiver) = connection.open(PEER_CHANNEL).await.unwrap();
            for _ in 0..20 {
                let _refused = sender.send(vec![1, 2, 3].into()).await;
            }
            let answer = tokio::time::timeout(Duration::from_secs(5), receiver.recv()).await;
            assert!(
                !matches!(answer, Ok(Ok(Some(_)))),
                "{node} answered a client as if it were a node: {answer:?}"
            );
        }
        endpoint.close().await;
    });
    create(&cluster.path("us", "us/after"), b"after").unwrap();
    let pids = |status: &serde_json::Value| {
        let nodes = status["nodes"].as_array().unwrap().iter();
        nodes.map(|node| node["pid"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(pids(&before), pids(&cluster.status()), "a node has crashed");
    cluster.check_digests();
}

#[test]
fn garbage_hurts_nobody() {
    let cluster = Cluster::up(Options::wan("none"));
    let pids: Vec<_> = cluster.nodes().values().map(|process| process.pid).collect();
    let memory = |cluster: &Cluster| {
        cluster
            .nodes()
            .values()
            .map(|process| process.resident_kib())
            .max()
            .unwrap()
    };
    let before = memory(&cluster);
    let mut random = Random::new(40);

    // Datagrams: noise, and what begins like QUIC.
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let started = Instant::now();
    let mut sent = 0;
    while started.elapsed() < Duration::from_secs(4) {
        for (_, address) in nodes(&cluster) {
            for _ in 0..50 {
                let mut datagram = {
                    let len = random.below(1500) as usize;
                    random.bytes(len)
                };
                if datagram.len() > 30 && random.below(2) == 0 {
                    datagram[0] = 0xc0 | (datagram[0] & 0x3f);
                    datagram[1..5].copy_from_slice(&1_u32.to_be_bytes());
                    datagram[5] = 8;
                    datagram[14] = 8;
                }
                let _full = socket.send_to(&datagram, address);
                sent += 1;
            }
        }
        // The cluster works meanwhile.
        create(&cluster.path("us", format!("us/during-{sent}")), b"during").unwrap();
    }
    eprintln!("{sent} datagrams");

    // Frames from a member that has gone mad: random ones, far too long ones, and channels without end.
    let runtime = runtime();
    runtime.block_on(async {
        let endpoint = Endpoint::bind(EndpointConfig::client(own_identity(&cluster))).unwrap();
        for (node, address) in nodes(&cluster) {
            for round in 0..60_u64 {
                let connection = endpoint.connect(address, &node).await.unwrap();
                let kind = if round % 5 == 4 {
                    ChannelKind::new(round as u8, 1)
                } else {
                    CLIENT_CHANNEL
                };
                for _ in 0..1 + random.below(3) {
                    let Ok((sender, _receiver)) = connection.open(kind).await else {
                        continue;
                    };
                    for _ in 0..random.below(20) {
                        let len = if random.below(10) == 0 {
                            random.below(200_000)
                        } else {
                            random.below(60)
                        };
                        let _refused = sender.try_send(random.bytes(len as usize).into());
                    }
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                connection.close("done");
            }
        }
        endpoint.close().await;
        // Raw bytes where frames are expected: lengths beyond every limit.
        let identity = own_identity(&cluster);
        let mut bytes = hello(CLIENT_CHANNEL.kind, CLIENT_CHANNEL.version, &identity);
        bytes.extend([0xff; 600]);
        for (node, address) in nodes(&cluster) {
            let shown = load(
                &cluster.data().join("tls/client.eu.crt"),
                &cluster.data().join("tls/client.eu.key"),
            );
            let answered = try_in(address, &node, &bytes, Some(shown)).await;
            eprintln!("{node} to endless lengths: {answered:?}");
        }
    });
    let after: Vec<_> = cluster.nodes().values().map(|process| process.pid).collect();
    assert_eq!(pids, after, "a node has crashed");
    let grown = eventually("memory to be released", || {
        let grown = memory(&cluster).saturating_sub(before) >> 10;
        (grown < 128).then_some(grown)
    });
    eprintln!("a node has grown by {grown} MiB");
    for region in ["us", "eu", "ap"] {
        assert!(cluster.process(&Part::Mount(region.into())).is_alive());
        create(&cluster.path(region, format!("{region}/after")), b"after").unwrap();
    }
    cluster.check_digests();
}

/// A node or cache node, with the channel on which it serves mounts.
type Server = (String, SocketAddr, ChannelKind);

/// A member's present certificate, from the operator's machine.
fn certificate(cluster: &Cluster, member: &str) -> Shown {
    let [certificate, key] = ["crt", "key"].map(|end| cluster.data().join(format!("tls/{member}.{end}")));
    load(&certificate, &key)
}

/// Shows a certificate to a server; the error is the reason that the server gives.
fn knock(cluster: &Cluster, (name, address, channel): &Server, (chain, key): &Shown) -> Result<usize, String> {
    let opening = hello(channel.kind, channel.version, &own_identity(cluster));
    runtime().block_on(try_in(*address, name, &opening, Some((chain.clone(), key.clone_key()))))
}

fn await_admission(cluster: &Cluster, servers: &[Server], shown: &Shown) {
    for server in servers {
        eventually(&format!("{} to admit a certificate", server.0), || {
            knock(cluster, server, shown).ok().filter(|bytes| *bytes > 0)
        });
    }
}

fn await_refusal(cluster: &Cluster, servers: &[Server], shown: &Shown, reason: &str) {
    for server in servers {
        eventually(&format!("{} to refuse a certificate as {reason}", server.0), || {
            knock(cluster, server, shown)
                .err()
                .filter(|error| error.contains(reason))
        });
    }
}

fn revocation_ends_connections(cluster: &Cluster, servers: &[Server]) -> Shown {
    cluster.globalfs_ok(&["identity", "issue", "laptop"]);
    let (laptop, tls, runtime) = (
        certificate(cluster, "client.laptop"),
        cluster.data().join("tls"),
        runtime(),
    );
    await_admission(cluster, servers, &laptop);
    let identity = Identity::load(
        &tls.join("client.laptop.crt"),
        &tls.join("client.laptop.key"),
        &tls.join("ca.crt"),
    );
    let endpoint = runtime.block_on(async { Endpoint::bind(EndpointConfig::client(identity.unwrap())).unwrap() });
    let connect = |(name, address, _): &Server| runtime.block_on(endpoint.connect(*address, name)).unwrap();
    let connections: Vec<_> = servers.iter().map(connect).collect();
    assert!(
        cluster
            .globalfs_ok(&["identity", "revoke", "laptop", "--json"])
            .contains("\"published\":true")
    );
    for connection in connections {
        let ended = runtime
            .block_on(async { tokio::time::timeout(HANG, connection.closed()).await })
            .unwrap();
        assert!(
            ended.to_string().contains("was revoked"),
            "{}: {ended}",
            connection.peer()
        );
    }
    await_refusal(cluster, servers, &laptop, "was revoked");
    laptop
}

/// As after a failover that has lost it, or a revocation while the cluster was down.
fn revocation_that_only_the_operator_has_goes_with_the_next_change(cluster: &Cluster, servers: &[Server]) {
    let issued = cluster.globalfs_ok(&["identity", "issue", "phone", "--json"]);
    let issued: serde_json::Value = serde_json::from_str(&issued).unwrap();
    fs::write(cluster.data().join("tls/revoked"), issued["serial"].as_str().unwrap()).unwrap();
    cluster.globalfs_ok(&["place", "apply"]);
    await_refusal(cluster, servers, &certificate(cluster, "client.phone"), "was revoked");
}

fn removed_node_is_refused_while_it_runs(cluster: &Cluster, servers: &[Server]) -> Shown {
    cluster.add_node("us-2", "us");
    let removed = certificate(cluster, "node.us-2");
    let link = || cluster.status()["nodes"][0]["status"]["peers"]["us-2"].clone();
    eventually("a link to the new node", || (link()["connected"] == true).then_some(()));
    // The planner gives the new node a standby of each sole voter, and may be doing so just now.
    eventually("us-2 to be drained and removed", || {
        cluster.globalfs(&["node", "drain", "us-2"]);
        let removal = cluster.globalfs(&["node", "remove", "us-2"]);
        removal.status.success().then_some(())
    });
    await_refusal(cluster, servers, &removed, "was removed");
    eventually("its link to be dropped", || link().is_null().then_some(()));
    assert!(cluster.nodes().contains_key("us-2"));
    removed
}

fn name_of_a_removed_cache_node_returns_without_its_certificate(cluster: &Cluster, servers: &[Server]) {
    let address = free_address();
    let add = ["cache", "add", "c2", "--region", "eu", "--address", &address];
    cluster.globalfs_ok(&add);
    let old = certificate(cluster, "node.c2");
    cluster.globalfs_ok(&["cache", "remove", "c2"]);
    await_refusal(cluster, servers, &old, "was removed");
    assert_eq!(
        cluster.globalfs(&[&["node"], &add[1..]].concat()).status.code(),
        Some(9),
        "it could vote"
    );
    cluster.globalfs_ok(&add);
    await_admission(cluster, servers, &certificate(cluster, "node.c2"));
    await_refusal(cluster, servers, &old, "was revoked");
}

fn mount_drops_a_revoked_cache_node(cluster: &Cluster) {
    let file = cluster.path("us", "us/blob");
    create(&file, &[7; 100_000]).unwrap();
    eventually("the mount to use the cache node", || {
        cluster.globalfs(&["warmup", file.to_str().unwrap()]);
        let list = cluster.globalfs(&["cache", "list", "--json"]).stdout;
        (serde_json::from_slice::<serde_json::Value>(&list).ok()?["caches"][0]["usage"]["blobs"] == 1).then_some(())
    });
    cluster.globalfs_ok(&["identity", "revoke", "node.c1"]);
    eventually("the mount to end its connection", || {
        text(&cluster.log("mount-us"))
            .contains("node.c1.globalfs: the certificate")
            .then_some(())
    });
    let saved = cluster
        .machine("mount-us", &[])
        .config()
        .with_file_name("tls/denied.json");
    eventually("the mount to save its list", || {
        fs::read_to_string(&saved).ok()?.contains("us-2").then_some(())
    });
}

#[test]
fn revocations_and_removals_reach_every_machine_and_outlast_restarts() {
    let mut cluster = Cluster::up(Options::wan("none").regions(&["us", "eu"]).separate());
    let address = free_address();
    cluster.globalfs_ok(&["cache", "add", "c1", "--region", "us", "--address", &address]);
    let cache = Service::start(&cluster, "c1", &["cache", "--name", "c1"]);
    let mut servers: Vec<Server> = vec![("c1".into(), address.parse().unwrap(), CACHE_CHANNEL)];
    servers.extend(
        nodes(&cluster)
            .into_iter()
            .map(|(name, address)| (name, address, CLIENT_CHANNEL)),
    );

    let laptop = revocation_ends_connections(&cluster, &servers);
    revocation_that_only_the_operator_has_goes_with_the_next_change(&cluster, &servers);
    let removed = removed_node_is_refused_while_it_runs(&cluster, &servers);
    mount_drops_a_revoked_cache_node(&cluster);
    name_of_a_removed_cache_node_returns_without_its_certificate(&cluster, &servers[1..]);

    // Neither has a quorum to ask. Their first answers count.
    drop(cache);
    cluster.stop();
    let _cache = Service::start(&cluster, "c1", &["cache", "--name", "c1"]);
    cluster.start_node("us-1");
    for server in &servers[..2] {
        for (shown, reason) in [(&laptop, "was revoked"), (&removed, "was removed")] {
            let answer = knock(&cluster, server, shown);
            assert!(
                answer.as_ref().is_err_and(|error| error.contains(reason)),
                "{}: {answer:?}",
                server.0
            );
        }
    }
    await_admission(&cluster, &servers[..2], &certificate(&cluster, "client.us"));
}
