use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use net::{
    Endpoint, FrameReceiver, FrameSender, LinkConfig, PeerLink,
    wan::{Matrix, Wan, WanSide, update_file, write_file},
};
use test_tier::HANG;
use tokio::time::{sleep, timeout};

use crate::common::{Cluster, ECHO, bind_again, frame, serve_echo, until};

fn regions() -> Vec<String> {
    ["us", "eu", "ap"].map(String::from).into()
}

/// An echoing node in `eu`, and a member in `us` that is connected to it.
struct Pair {
    cluster: Cluster,
    wan: Arc<Wan>,
    node: Endpoint,
}

impl Pair {
    fn new(matrix: Matrix) -> Self {
        let (cluster, wan) = (Cluster::new(), Wan::fixed(matrix));
        let mut config = cluster.node_config("eu-1");
        config.wan = Some(WanSide::node(wan.clone(), "eu", vec![]));
        let node = Endpoint::bind(config).unwrap();
        serve_echo(node.clone());
        Pair { cluster, wan, node }
    }

    fn client(&self) -> Endpoint {
        let mut config = self.cluster.client_config("laptop");
        let nodes = vec![(self.node.local_addr(), "eu".into())];
        config.wan = Some(WanSide::client(self.wan.clone(), "us", nodes));
        Endpoint::bind(config).unwrap()
    }

    async fn open(&self, client: &Endpoint) -> (FrameSender, FrameReceiver) {
        let connection = client.connect(self.node.local_addr(), "eu-1").await.unwrap();
        connection.open(ECHO).await.unwrap()
    }

    fn change(&self, change: impl FnOnce(&mut Matrix)) {
        let mut matrix = (*self.wan.matrix()).clone();
        change(&mut matrix);
        self.wan.set(matrix).unwrap();
    }
}

async fn round_trip(sender: &FrameSender, receiver: &mut FrameReceiver) -> Duration {
    let begun = Instant::now();
    sender.send(frame("ping")).await.unwrap();
    timeout(HANG, receiver.recv()).await.unwrap().unwrap().unwrap();
    begun.elapsed()
}

/// No round trip is shorter than the range, and one is within it: others use the machine too, which only adds time.
async fn assert_round_trip(sender: &FrameSender, receiver: &mut FrameReceiver, range_ms: Range<f64>) {
    const ROUNDS_MIN: usize = 4;
    let mut rounds = 0;
    let mut best_ms = f64::MAX;
    until(&format!("a round trip of {range_ms:?} ms"), async || {
        rounds += 1;
        best_ms = best_ms.min(round_trip(sender, receiver).await.as_secs_f64() * 1e3);
        assert!(best_ms >= range_ms.start, "{best_ms} ms is not in {range_ms:?} ms");
        rounds >= ROUNDS_MIN && best_ms < range_ms.end
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_sees_the_round_trip_of_its_region_both_ways() {
    let pair = Pair::new(Matrix::preset("geo3", &regions()).unwrap());
    let client = pair.client();
    let (sender, mut receiver) = pair.open(&client).await;
    assert_round_trip(&sender, &mut receiver, 69.0..140.0).await;
    pair.change(|matrix| matrix.set_rtt("us", "eu", Duration::from_millis(10)).unwrap());
    assert_round_trip(&sender, &mut receiver, 9.0..50.0).await;
    // One direction is the sender's, the other the receiver's.
    pair.change(|matrix| matrix.set_one_way("eu", "us", Duration::from_millis(45)).unwrap());
    assert_round_trip(&sender, &mut receiver, 49.0..120.0).await;
    pair.change(|matrix| matrix.set_rtt("us", "eu", Duration::ZERO).unwrap());
    assert_round_trip(&sender, &mut receiver, 0.0..8.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_to_a_node_that_is_farther_than_an_attempt_is_long_comes_about() {
    let mut matrix = Matrix::preset("geo3", &regions()).unwrap();
    matrix.set_rtt("us", "eu", Duration::from_millis(300)).unwrap();
    let pair = Pair::new(matrix);
    // Enough for one round trip, and not for two.
    let config = LinkConfig {
        connect_timeout: Duration::from_millis(500),
        ..LinkConfig::default()
    };
    let (link, _receiver) = PeerLink::dial(&pair.client(), pair.node.local_addr().to_string(), "eu-1", ECHO, config);
    let connected = async {
        while !link.is_connected() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(HANG, connected).await.expect("a link");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_delay_what_they_send_to_each_other() {
    let cluster = Cluster::new();
    let wan = Wan::fixed(Matrix::preset("geo3-fast", &regions()).unwrap());
    // Addresses must be known before: bind to find free ports.
    let addresses = ["us-1", "eu-1"].map(|name| cluster.node(name).local_addr());
    let nodes = vec![(addresses[0], "us".to_owned()), (addresses[1], "eu".to_owned())];
    let [us, eu] = ["us", "eu"].map(|region| {
        let at = usize::from(region == "eu");
        let mut config = cluster.node_config(&format!("{region}-1"));
        config.bind = addresses[at];
        config.wan = Some(WanSide::node(wan.clone(), region, nodes.clone()));
        bind_again(config)
    });
    let (us, eu) = tokio::join!(us, eu);
    serve_echo(eu.clone());
    let connection = us.connect(eu.local_addr(), "eu-1").await.unwrap();
    let (sender, mut receiver) = connection.open(ECHO).await.unwrap();
    assert_round_trip(&sender, &mut receiver, 6.8..50.0).await;
    assert_eq!(wan.one_way("us", "eu"), Some(Duration::from_micros(3500)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_stops_everything_in_flight_and_heal_resumes() {
    let rtt = Duration::from_millis(400);
    let pair = Pair::new(Matrix::preset("geo3-fast", &regions()).unwrap());
    let client = pair.client();
    let (sender, mut receiver) = pair.open(&client).await;
    round_trip(&sender, &mut receiver).await;

    until("the cut comes while the frame is on its way", async || {
        pair.change(|matrix| matrix.set_rtt("us", "eu", rtt).unwrap());
        let sent = Instant::now();
        sender.send(frame("in flight")).await.unwrap();
        sleep(Duration::from_millis(20)).await;
        pair.change(|matrix| matrix.cut("us", "eu").unwrap());
        assert_eq!(pair.wan.one_way("us", "eu"), None);

        let is_in_flight = sent.elapsed() < rtt / 2;
        if is_in_flight {
            assert!(timeout(2 * rtt, receiver.recv()).await.is_err(), "lost on its way");
        }

        pair.change(|matrix| {
            matrix.heal();
            matrix.set_rtt("us", "eu", Duration::from_millis(10)).unwrap();
        });
        assert_eq!(
            timeout(HANG, receiver.recv()).await.unwrap().unwrap().unwrap(),
            frame("in flight")
        );
        is_in_flight
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_way_cut_blocks_only_that_direction() {
    let cluster = Cluster::new();
    let wan = Wan::fixed(Matrix::flat(&regions()).unwrap());
    let node = cluster.node("eu-1");
    let mut config = cluster.client_config("laptop");
    config.wan = Some(WanSide::client(
        wan.clone(),
        "us",
        vec![(node.local_addr(), "eu".into())],
    ));
    let client = Endpoint::bind(config).unwrap();
    let connection = client.connect(node.local_addr(), "eu-1").await.unwrap();
    let (sender, mut receiver) = connection.open(ECHO).await.unwrap();
    sender.send(frame("first")).await.unwrap();
    let mut incoming = node.accept().await.unwrap();
    incoming.receiver.recv().await.unwrap().unwrap();
    let mut matrix = (*wan.matrix()).clone();
    matrix.cut_one_way("eu", "us").unwrap();
    wan.set(matrix).unwrap();
    sender.send(frame("there")).await.unwrap();
    assert_eq!(
        timeout(HANG, incoming.receiver.recv()).await.unwrap().unwrap().unwrap(),
        frame("there")
    );
    incoming.sender.send(frame("back")).await.unwrap();
    assert!(timeout(Duration::from_millis(500), receiver.recv()).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_through_long_cut_is_lost_within_idle_timeout_and_returns() {
    let pair = Pair::new(Matrix::flat(&regions()).unwrap());
    let mut config = pair.cluster.node_config("us-1");
    config.wan = Some(WanSide::client(
        pair.wan.clone(),
        "us",
        vec![(pair.node.local_addr(), "eu".into())],
    ));
    config.tuning.idle_timeout = Duration::from_millis(800);
    config.tuning.keep_alive = Duration::from_millis(200);
    let own = Endpoint::bind(config).unwrap();

    // A stall can cost so short a timeout a further connection, and a frame with it.
    until(
        "only the cut ends a connection, and sooner than by default",
        async || {
            let address = pair.node.local_addr().to_string();
            let (link, mut receiver) = PeerLink::dial(&own, address, "eu-1", ECHO, LinkConfig::default());
            let mut is_echoed = async |text, connects| {
                tokio::select! {
                    echoed = receiver.recv() => assert_eq!(echoed.unwrap(), frame(text)),
                    () = until("the echo", async || link.status().connects > connects) => {}
                }
                link.status().connects == connects
            };

            assert!(link.send(frame("a")));
            if !is_echoed("a", 1).await {
                return false;
            }

            pair.change(|matrix| matrix.cut("us", "*").unwrap());
            let begun = Instant::now();
            until("the loss is noticed", async || !link.is_connected()).await;
            let noticed_after = begun.elapsed();

            assert!(link.send(frame("b")));
            pair.change(Matrix::heal);
            is_echoed("b", 2).await && noticed_after < Duration::from_secs(5)
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_and_jitter_slow_down_but_lose_nothing() {
    let mut matrix = Matrix::flat(&regions()).unwrap();
    matrix.set_rtt("us", "eu", Duration::from_millis(4)).unwrap();
    matrix.set_loss("us", "eu", 3.0).unwrap();
    matrix.set_jitter("us", "eu", Duration::from_millis(3)).unwrap();
    let pair = Pair::new(matrix);
    let client = pair.client();
    let (sender, mut receiver) = pair.open(&client).await;
    tokio::spawn(async move {
        for at in 0..3000u32 {
            sender.send(Bytes::from(at.to_le_bytes().repeat(100))).await.unwrap();
        }
        std::future::pending::<()>().await;
    });
    for at in 0..3000u32 {
        let frame = timeout(HANG, receiver.recv()).await.unwrap().unwrap().unwrap();
        assert_eq!(frame, at.to_le_bytes().repeat(100));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_over_long_fat_link_is_not_capped_by_windows() {
    let pair = Pair::new(Matrix::preset("geo3", &regions()).unwrap());
    let client = pair.client();
    let (sender, mut receiver) = pair.open(&client).await;
    let (count, length) = (24, 1 << 20);

    // Congestion control needs some round trips to find the bandwidth.
    until("24 MiB are echoed within ten seconds", async || {
        let begun = Instant::now();
        let send = async {
            for _ in 0..count {
                sender.send(Bytes::from(vec![7; length])).await.unwrap();
            }
        };
        let receive = async {
            for _ in 0..count {
                assert_eq!(
                    timeout(HANG, receiver.recv()).await.unwrap().unwrap().unwrap().len(),
                    length
                );
            }
        };

        tokio::join!(send, receive);
        begun.elapsed() < Duration::from_secs(10)
    })
    .await;
}

#[test]
fn file_changed_is_followed_and_bad_versions_are_not_used() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("wan");
    assert!(Wan::watch(&path).is_err());
    write_file(&path, &Matrix::preset("geo3", &regions()).unwrap()).unwrap();
    let wan = Wan::watch(&path).unwrap();
    assert_eq!(wan.one_way("us", "eu"), Some(Duration::from_millis(35)));
    let await_delay = |expected| {
        let begun = Instant::now();
        while wan.one_way("us", "eu") != expected {
            assert!(begun.elapsed() < HANG);
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    update_file(&path, |matrix| matrix.cut("us", "eu")).unwrap();
    await_delay(None);
    assert!(update_file(&path, |matrix| matrix.cut("us", "mars")).is_err());
    std::fs::write(&path, "regions us eu\n").unwrap();
    std::thread::sleep(Duration::from_millis(150));
    std::fs::write(&path, "nonsense\n").unwrap();
    std::thread::sleep(Duration::from_millis(150));
    assert_eq!(wan.one_way("us", "eu"), None, "the last valid settings stay in force");
    let mut matrix = Matrix::preset("geo3", &regions()).unwrap();
    matrix.set_rtt("us", "eu", Duration::from_millis(80)).unwrap();
    write_file(&path, &matrix).unwrap();
    await_delay(Some(Duration::from_millis(40)));
    assert_eq!(wan.one_way("mars", "us"), Some(Duration::ZERO));
}

#[tokio::test]
async fn endpoint_in_unknown_region_fails() {
    let cluster = Cluster::new();
    let wan = Wan::fixed(Matrix::flat(&regions()).unwrap());
    let mut config = cluster.client_config("laptop");
    config.wan = Some(WanSide::client(wan, "mars", vec![]));
    let error = Endpoint::bind(config).unwrap_err().to_string();
    assert!(error.contains("mars") && error.contains("us, eu, ap"), "{error}");
}
