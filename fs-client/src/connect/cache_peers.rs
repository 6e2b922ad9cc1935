//! The *peers* of a mount: the other mounts of its region that share their disk caches.
//!
//! Many machines that read one file would each fetch it from its bucket. Instead, rendezvous hashing ranks the peers
//! for each blob, and a mount asks the best one that is available. The rule is that a mount asks only peers that rank
//! above itself. So the best one, the blob's *supplier*, fetches it for all. Mounts whose lists of peers differ may
//! fetch a blob twice, but a request never goes round in a circle.
//!
//! A mount that starts late becomes the supplier of blobs that others have fetched already. So a supplier first asks
//! the next peers whether they have the blob. One that has it answers from its disk or not at all, so that request
//! cannot come back.
//!
//! A peer is somebody's machine, which may be busy or gone. One that is slow is bypassed, like one that is down.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use datastore::{BlobId, BlobRef, Trial, Warm, progress};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use net::Endpoint;
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::cache_member::Member;
use super::cache_protocol::{Peer, Reply, Request};

/// A read asks at most this many peers. More failures suggest that the network lets none through.
const ATTEMPTS_MAX: usize = 3;
/// A supplier waits this long to hear whether the next peers have a blob.
const INQUIRY_TIMEOUT: Duration = Duration::from_millis(500);
/// A peer is slow if a request makes no progress for this long. That exceeds the time in which the peer notices a dead
/// peer of its own.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A peer is also slow if it takes this many times as long as other requests, and as this mount's own fetch would.
const SLOW_FACTOR: u32 = 4;
/// A request waits at least this long before a *trial*: a fetch of the same blob from the bucket, for comparison.
const TRIAL_DELAY_MIN: Duration = Duration::from_secs(5);
/// If more peers than this are late at once, the cause is in this machine or common to all peers, and no trial is made.
const LATE_PEERS_MAX: usize = 2;
/// In the moving average of request times, the old average has this weight, and the latest request has weight one.
const SMOOTHING: u32 = 3;

/// A mount's view of its peers.
#[derive(Default)]
pub struct Peers {
    list: RwLock<List>,
    pace: Pace,
}

#[derive(Default)]
struct List {
    /// This mount's id, if the others know of its cache.
    own: Option<u64>,
    others: Vec<(Peer, Arc<Member>)>,
}

impl Peers {
    /// Adopts the nodes' list. `own` is the id of this mount's cache, if it offers one.
    pub fn set(&self, listed: &[Peer], own: Option<u64>, endpoint: &Endpoint) {
        let mut list = self.list.write();
        let is_own = |peer: &Peer| Some(peer.offer.id) == own;
        list.own = own.filter(|_| listed.iter().any(is_own));

        for (_, departed) in list.others.extract_if(.., |(peer, _)| !listed.contains(peer)) {
            departed.disconnect();
        }
        for peer in listed.iter().filter(|peer| !is_own(peer)) {
            if list.others.iter().all(|(known, _)| known != peer) {
                list.others.push((peer.clone(), Member::of_peer(peer, endpoint)));
            }
        }
    }

    /// Closes the connections that have not been used since the last call. Each costs both sides a packet per second.
    pub fn disconnect_idle(&self) {
        for (_, member) in &self.list.read().others {
            member.disconnect_if_idle();
        }
    }

    /// True if there are peers, and this mount is the one from which they get the blob.
    pub fn is_supplier(&self, blob: BlobId) -> bool {
        let list = self.list.read();
        list.own.is_some() && !list.others.is_empty() && list.above(blob).is_empty()
    }

    /// True if this mount would ask a peer for the blob.
    pub fn would_ask(&self, blob: BlobId) -> bool {
        !self.list.read().above(blob).is_empty()
    }

    /// The reply of the best peer that answers in time, or `None` if this mount is to fetch the blob itself.
    pub(super) async fn ask(&self, blob: &BlobRef, request: &Request, trial: &Trial<'_>) -> Option<Reply> {
        let mut candidates = self.list.read().above(blob.id);
        let mut request = request.clone();
        if candidates.is_empty() && matches!(request, Request::Get(_)) {
            candidates.extend(self.former_supplier(blob).await);
            request = Request::GetCached(blob.clone());
        }
        for (id, member) in candidates.iter().take(ATTEMPTS_MAX) {
            let began = Instant::now();
            let asking = progress::timeout(STALL_TIMEOUT, member.ask(request.clone()));
            match self.pace.unless_slow(*id, asking, trial).await {
                Some(Ok(Ok(reply))) => {
                    self.pace.note_answer(began.elapsed());
                    return Some(reply);
                }
                // The request has failed, which `Member` has recorded itself.
                Some(Ok(Err(_))) => {}
                // The request has stalled, or a trial has shown that the bucket is far faster.
                Some(Err(_)) | None => member.bypass(),
            }
        }
        None
    }

    /// One of the best other peers that has the blob on its disk.
    async fn former_supplier(&self, blob: &BlobRef) -> Option<(u64, Arc<Member>)> {
        let next = self.list.read().ranked_above(None, blob.id);
        let inquire = |(id, member): (u64, Arc<Member>)| async move {
            let reply = member.ask(Request::Warm(blob.clone(), Warm::Check)).await;
            match reply {
                Ok(Reply::Warmed(true)) => Some((id, member)),
                _ => None,
            }
        };
        let inquiries = FuturesUnordered::from_iter(next.into_iter().take(ATTEMPTS_MAX).map(inquire));
        let mut holders = inquiries.filter_map(std::future::ready);
        timeout(INQUIRY_TIMEOUT, holders.next()).await.ok().flatten()
    }
}

impl List {
    /// The available peers that rank above this mount for a blob, with their ids, the best first.
    fn above(&self, blob: BlobId) -> Vec<(u64, Arc<Member>)> {
        self.ranked_above(self.own, blob)
    }

    /// The same for the peer with the id `floor`. Without one, all available peers.
    fn ranked_above(&self, floor: Option<u64>, blob: BlobId) -> Vec<(u64, Arc<Member>)> {
        if self.others.is_empty() {
            return Vec::new();
        }

        let name = blob.to_string();
        let rank = |id: u64| (xxh3_64_with_seed(name.as_bytes(), id), id);
        let floor_rank = floor.map(rank);

        let mut ranked = Vec::from_iter(self.others.iter().map(|(peer, member)| (rank(peer.offer.id), member)));
        ranked.retain(|(rank, member)| Some(*rank) > floor_rank && member.check_available().is_ok());
        ranked.sort_by_key(|(rank, _)| Reverse(*rank));
        ranked
            .into_iter()
            .map(|((_, id), member)| (id, member.clone()))
            .collect()
    }
}

/// Decides that a peer is slow although its bytes move.
///
/// The time alone cannot tell: if this machine is overloaded, or the region's line to the bucket is slow, then all
/// requests take long, and bypassing the peers would make that worse. So a late request is compared with a *trial*, in
/// which this mount fetches the same blob from the bucket.
#[derive(Default)]
struct Pace {
    /// The moving average of the times of answered requests.
    usual: Mutex<Option<Duration>>,
    /// The peer's id for each running request that has taken half of `TRIAL_DELAY_MIN`. The request holds the strong
    /// reference, so its entry expires when it ends.
    late: Mutex<Vec<Weak<u64>>>,
    /// Held during a trial and the pause after it, so that trials take a fraction of one connection's bandwidth.
    trial_turn: tokio::sync::Mutex<()>,
}

impl Pace {
    fn note_answer(&self, took: Duration) {
        let mut usual = self.usual.lock();
        *usual = Some(usual.map_or(took, |usual| (usual * SMOOTHING + took) / (SMOOTHING + 1)));
    }

    /// Awaits a request; `None` once a trial has shown that the peer is far slower than the bucket.
    async fn unless_slow<T>(&self, peer: u64, request: impl Future<Output = T>, trial: &Trial<'_>) -> Option<T> {
        tokio::select! {
            biased;
            answer = request => Some(answer),
            () = self.await_faster_trial(peer, trial) => None,
        }
    }

    /// Returns only once a trial has fetched the blob `SLOW_FACTOR` times as fast as the request has waited so far.
    async fn await_faster_trial(&self, peer: u64, trial: &Trial<'_>) {
        let began = Instant::now();
        sleep(TRIAL_DELAY_MIN / 2).await;
        let peer = Arc::new(peer);
        self.late.lock().push(Arc::downgrade(&peer));

        loop {
            while !self.is_trial_due(began.elapsed()) {
                sleep(progress::INTERVAL).await;
            }

            let _turn = self.trial_turn.lock().await;
            let waited = began.elapsed();
            if self.is_trial_due(waited) {
                if timeout(waited / SLOW_FACTOR, trial()).await == Ok(true) {
                    return;
                }
                sleep(waited).await;
            }
        }
    }

    /// True if a request that has waited this long stands out among the others.
    fn is_trial_due(&self, waited: Duration) -> bool {
        let mut late = self.late.lock();
        late.retain(|request| request.strong_count() > 0);
        let late_peers = BTreeSet::from_iter(late.iter().filter_map(Weak::upgrade));

        let usual = self.usual.lock().unwrap_or_default();
        late_peers.len() <= LATE_PEERS_MAX && waited >= TRIAL_DELAY_MIN.max(usual * SLOW_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::FutureExt;
    use net::{ClusterCa, EndpointConfig, Role};

    use super::*;
    use crate::connect::cache_protocol::Offer;

    /// The view of the mount `own` when the nodes list these ids.
    fn view(own: u64, ids: impl IntoIterator<Item = u64>) -> Peers {
        let identity = ClusterCa::create("test").unwrap().issue(Role::Client, "eu").unwrap();
        let address = "127.0.0.1:0".parse().unwrap();
        let endpoint = Endpoint::bind(EndpointConfig {
            bind: address,
            ..EndpointConfig::client(identity)
        })
        .unwrap();
        let peer = |id: u64| Peer {
            client: id.to_string(),
            offer: Offer { id, address },
        };

        let peers = Peers::default();
        peers.set(&Vec::from_iter(ids.into_iter().map(peer)), Some(own), &endpoint);
        peers
    }

    fn blobs() -> impl Iterator<Item = BlobId> {
        (0..1000).map(|sequence| BlobId::new(0, 7, sequence))
    }

    #[tokio::test]
    async fn each_blob_has_one_supplier_and_each_mount_supplies_its_share() {
        let views = Vec::from_iter((0..5).map(|own| view(own, 0..5)));
        assert!(blobs().all(|blob| views.iter().filter(|view| view.is_supplier(blob)).count() == 1));
        for view in &views {
            assert!((150..250).contains(&blobs().filter(|blob| view.is_supplier(*blob)).count()));
        }
    }

    #[tokio::test]
    async fn requests_end_although_each_mount_knows_only_the_next() {
        let views = Vec::from_iter((0..3).map(|own| view(own, [own, (own + 1) % 3])));
        assert!(blobs().all(|blob| views.iter().any(|view| !view.would_ask(blob))));
    }

    #[tokio::test]
    async fn mount_that_is_not_listed_asks_for_every_blob() {
        let unlisted = view(9, 0..2);
        assert!(blobs().all(|blob| unlisted.would_ask(blob) && !unlisted.is_supplier(blob)));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_peer_is_bypassed_for_a_while() {
        let peers = view(0, 0..2);
        peers.list.read().others[0].1.bypass();
        assert!(blobs().all(|blob| peers.is_supplier(blob)));

        sleep(Duration::from_secs(61)).await;
        assert!(blobs().any(|blob| peers.would_ask(blob)));
    }

    /// Returns whether a request of `seconds` is awaited to its end while the bucket takes `bucket_seconds`, and the
    /// number of trials. Requests of different lengths go to different peers.
    async fn race(pace: &Pace, seconds: u64, bucket_seconds: u64) -> (bool, u32) {
        let trials = AtomicU32::new(0);
        let trial = || {
            trials.fetch_add(1, Ordering::Relaxed);
            sleep(Duration::from_secs(bucket_seconds)).map(|()| true).boxed()
        };
        let answer = pace
            .unless_slow(seconds, sleep(Duration::from_secs(seconds)), &trial)
            .await;
        (answer.is_some(), trials.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn peer_is_slow_only_beside_a_far_faster_bucket() {
        assert_eq!(race(&Pace::default(), 4, 0).await, (true, 0));
        assert_eq!(race(&Pace::default(), 100, 1).await, (false, 1));
        assert_eq!(race(&Pace::default(), 100, 100).await, (true, 4));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_tried_while_many_peers_are_late() {
        let pace = Pace::default();
        let (first, ..) = tokio::join!(race(&pace, 20, 0), race(&pace, 21, 0), race(&pace, 22, 0));
        assert_eq!(first, (true, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_tried_while_all_requests_take_long() {
        let pace = Pace::default();
        pace.note_answer(Duration::from_secs(4));
        assert_eq!(race(&pace, 12, 0).await, (true, 0));
    }
}
