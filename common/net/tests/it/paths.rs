//! Addresses that do not work, an MTU that falls, and a peer that is slow.

use std::{net::UdpSocket, process::Command, time::Duration};

use bytes::Bytes;
use net::Error;
use test_tier::HANG;
use tokio::time::{sleep, timeout};

use crate::common::{Cluster, LOCAL, frame, open};

#[tokio::test]
async fn silent_and_wrong_addresses_are_passed_over() {
    let cluster = Cluster::new();
    let node = cluster.echo("a");
    let stranger = cluster.echo("b");
    let silent = UdpSocket::bind(LOCAL).unwrap();

    // Its attempt at the silent address outlasts the test.
    let client = cluster.client("c");

    let addresses = [silent.local_addr().unwrap(), stranger.local_addr(), node.local_addr()];
    let connection = timeout(HANG, client.connect_any(&addresses, "a"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(connection.remote_address(), node.local_addr());

    assert!(matches!(
        client.connect_any(&addresses[1..], "d").await,
        Err(Error::Connect { .. })
    ));
    assert!(
        client
            .dial("[::1]:4400", "a")
            .await
            .unwrap_err()
            .to_string()
            .contains("listen on [::]")
    );
}

#[tokio::test]
#[cfg_attr(not(feature = "system-tests"), ignore = "needs a network namespace and iproute2")]
async fn connection_survives_a_falling_mtu() {
    const INSIDE: &str = "GLOBALFS_TEST_OWN_NETWORK";
    if std::env::var_os(INSIDE).is_none() {
        let mut again = Command::new("unshare");
        again
            .args(["--map-root-user", "--net"])
            .arg(std::env::current_exe().unwrap());
        let output = again
            .arg("connection_survives_a_falling_mtu")
            .env(INSIDE, "1")
            .output()
            .unwrap();
        return assert!(
            String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"),
            "{output:?}"
        );
    }

    let set_mtu = |mtu| {
        assert!(
            Command::new("ip")
                .args(["link", "set", "lo", "up", "mtu", mtu])
                .status()
                .unwrap()
                .success()
        )
    };
    set_mtu("9000");
    let cluster = Cluster::new();
    let node = cluster.echo("a");
    let client = cluster.client("c");
    let (_connection, sender, mut receiver) = open(&client, &node, "a").await;

    // One full datagram and a short one.
    let message = Bytes::from(vec![7; 6800]);
    for mtu in ["9000", "1280"] {
        set_mtu(mtu);
        for _ in 0..200 {
            sender.send(message.clone()).await.unwrap();
            assert_eq!(timeout(HANG, receiver.recv()).await.unwrap().unwrap().unwrap(), message);
        }
    }
}

#[tokio::test]
async fn only_a_connection_without_data_is_stalled() {
    let cluster = Cluster::new();
    let node = cluster.echo("a");
    let client = cluster.client("c");
    let (connection, sender, mut receiver) = open(&client, &node, "a").await;

    // Longer than the pause between keep-alives, which must not count.
    let limit = Duration::from_millis(1200);
    let trickle = async {
        for _ in 0..40 {
            sender.send(frame("more")).await.unwrap();
            receiver.recv().await.unwrap();
            sleep(limit / 20).await;
        }
    };
    assert_eq!(connection.unless_stalled(limit, trickle).await, Some(()));
    assert_eq!(connection.unless_stalled(limit, sleep(HANG)).await, None);
}
