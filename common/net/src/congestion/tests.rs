//! Tests of the floor under Cubic's window, mostly on the simulated bottleneck of `model.rs`.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use super::model::{Line, PACKET};

/// A line of 100 Mbit/s and a round trip of 140 ms, with one of our senders.
fn lossy(queue_ms: u64, loss_percent: f64) -> Line {
    let mut line = Line::new(100.0, 140, queue_ms);
    line.loss_percent = loss_percent;
    line
}

#[test]
fn lossy_line_is_filled_without_overrunning_its_queue() {
    for (queue_ms, loss) in [(300, 0.0), (300, 1.0), (300, 3.0), (10, 1.0)] {
        let mut line = lossy(queue_ms, loss);
        line.jitter_ms = 0;
        line.flows[0].batch = 1;
        line.run(5);

        let usage = line.run(30);
        assert!(
            usage.shares[0] > 0.75 && usage.dropped < 0.03,
            "{usage:?} with {queue_ms} ms and {loss} %"
        );
    }
}

#[test]
fn jitter_does_not_pass_for_a_full_queue() {
    let mut line = lossy(250, 1.0);
    line.mbit = 40.0;
    line.jitter_ms = 10;
    line.run(5);

    let usage = line.run(40);
    assert!(usage.shares[0] > 0.6, "{usage:?}");
}

#[test]
fn steady_writer_does_not_lag_on_a_lossy_line() {
    for (queue_ms, jitter_ms) in [(250, 1), (10, 1), (250, 10)] {
        let mut line = lossy(queue_ms, 1.0);
        line.jitter_ms = jitter_ms;
        line.flows[0].offered = 7.0;

        for _ in 0..90 {
            line.run(1);
            assert!(
                line.flows[0].lag() < 0.5,
                "with {queue_ms} ms of queue and {jitter_ms} ms of jitter"
            );
        }
    }
}

#[test]
fn tcp_keeps_half_of_its_share_in_a_short_queue() {
    for (mbit, rtt_ms, queue_ms) in [(30.0, 100, 30), (30.0, 100, 10), (100.0, 20, 5), (10.0, 40, 20)] {
        for ours in [1, 5] {
            let mut line = Line::new(mbit, rtt_ms, queue_ms);
            (1..ours).for_each(|_| line.add_ours());
            line.run(5);
            line.add_tcp();
            line.run(15);

            let shares = line.run(60).shares;
            assert!(
                shares[ours] > 0.5 / shares.len() as f64,
                "{shares:?} of {mbit} Mbit/s with {queue_ms} ms"
            );
        }
    }
}

#[test]
fn line_stays_filled_after_its_route_gets_longer() {
    for (before_ms, after_ms, loss) in [(10, 66, 0.0), (10, 200, 0.0), (10, 66, 1.0), (100, 140, 1.0)] {
        let mut line = Line::new(20.0, before_ms, 100);
        line.loss_percent = loss;
        line.run(8);
        line.rtt_ms = after_ms;
        line.run(25);

        let used: Vec<_> = (0..25).map(|_| line.run(3).shares[0]).collect();
        assert!(
            used.iter().all(|used| *used > 0.6),
            "{used:.2?} at {after_ms} ms and {loss} %"
        );
    }
}

#[test]
fn floor_follows_a_line_that_narrows_and_widens() {
    let mut line = lossy(50, 1.0);
    line.run(10);

    line.mbit = 4.0;
    line.run(5);
    let usage = line.run(20);
    assert!(usage.shares[0] > 0.75 && usage.dropped < 0.05, "{usage:?}");

    line.mbit = 100.0;
    line.run(25);
    assert!(line.run(10).shares[0] > 0.75);
}

#[test]
fn own_queue_stays_short_and_that_of_others_is_contested() {
    let stays_short = |line: &mut Line| {
        for _ in 0..20 {
            assert!(line.run(1).shares[0] > 0.75);
            assert!(line.queued() < Duration::from_millis(100), "{:?}", line.queued());
        }
    };

    let mut line = Line::new(4.0, 140, 250);
    line.run(3);
    stays_short(&mut line);

    line.add_tcp();
    line.run(10);
    let shares = line.run(100).shares;
    assert!(shares.iter().all(|share| *share > 0.25), "{shares:?}");

    line.flows.pop();
    line.run(35);
    stays_short(&mut line);
}

#[test]
fn heavy_loss_is_congestion() {
    let mut line = lossy(140, 0.0);
    line.run(10);

    line.loss_percent = 30.0;
    line.run(5);
    assert!(line.run(10).shares[0] < 0.05);
}

#[test]
fn idle_time_keeps_the_floor_and_an_outage_clears_it() {
    const RTT: Duration = Duration::from_millis(140);
    let mut line = lossy(140, 1.0);
    line.run(10);

    let floor = line.flows[0].floor.as_mut().unwrap();
    floor.on_ack(line.now + 2 * RTT, line.now + RTT, 30, true);
    let before = floor.bytes;
    for second in 1..200 {
        let sent = line.now + Duration::from_secs(second);
        floor.on_ack(sent + RTT, sent, 30, true);
    }
    assert!(before > 1 << 20 && floor.bytes == before);

    floor.on_loss(PACKET, true);
    assert_eq!(floor.bytes, 0);
}

#[test]
fn window_stays_open_after_an_outage_amid_a_transfer() {
    let rtt = Duration::from_millis(10);
    let start = std::time::Instant::now();

    for later_loss in [None, Some(1 << 20)] {
        let mut floor = super::Floor::new(start, 1 << 20);
        floor.on_loss(1 << 20, true);
        later_loss.inspect(|bytes| floor.on_loss(*bytes, false));
        floor.on_ack(start + 2 * rtt, start + rtt, PACKET, false);
        assert!(floor.window(2 * PACKET) >= 2 * PACKET);
    }
}
