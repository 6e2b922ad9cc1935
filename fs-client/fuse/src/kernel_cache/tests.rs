#![allow(clippy::unwrap_used)]

use std::os::fd::OwnedFd;

use fs_client::testing::{MemCluster, MemVolume};
use fs_client::volume::Volume;
use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::NodeRef;
use multicast::ids::LogIndex;
use rustix::fs::{OFlags, fcntl_setfl};
use test_tier::HANG;

use super::*;

const G: GroupId = GroupId::GLOBAL;
const ROOT: NodeRef = NodeRef {
    ino: InodeId::ROOT,
    kind: FileKind::Directory,
    home: G,
};

/// Takes down what the kernel would be told.
struct Kernel {
    caches: Arc<KernelCaches>,
    heard: OwnedFd,
    volume: Arc<MemVolume>,
    cluster: Arc<MemCluster>,
}

impl Kernel {
    fn new() -> Kernel {
        Kernel::keeping(KernelCache::Attributes)
    }

    fn keeping(mode: KernelCache) -> Kernel {
        let cluster = MemCluster::new(2);
        let volume = cluster.client();
        let (heard, told) = std::io::pipe().unwrap();
        fcntl_setfl(&heard, OFlags::NONBLOCK).unwrap();
        let caches = KernelCaches::new(mode, volume.cache().clone());
        caches
            .start(Device::of(&told, metadata::wire::types::InodeId::ROOT).unwrap())
            .unwrap();
        Kernel {
            caches,
            heard: heard.into(),
            volume,
            cluster,
        }
    }

    async fn root(&self) -> Attr {
        match self
            .volume
            .read(G, ReadOp::GetAttr { ino: InodeId::ROOT })
            .await
            .unwrap()
        {
            Ok(ReadAnswer::Attr(attr)) => *attr,
            other => panic!("{other:?}"),
        }
    }

    async fn lend_root(&self) {
        let root = self.root().await;
        assert_eq!(self.caches.attr_ttl(1, &root, InKernel::Known), LIFETIME);
    }

    /// The inodes whose attributes were taken back since this was last asked, and zero for all names.
    fn told(&self) -> Vec<u64> {
        let mut bytes = [0; 4096];
        let len = rustix::io::read(&self.heard, &mut bytes).unwrap_or(0);
        let (mut told, mut rest) = (Vec::new(), &bytes[..len]);
        while let Some(len) = rest.first_chunk() {
            let (message, next) = rest.split_at(u32::from_ne_bytes(*len) as usize);
            told.push(
                message
                    .get(16..24)
                    .map_or(0, |number| u64::from_ne_bytes(number.try_into().unwrap())),
            );
            rest = next;
        }
        told
    }
}

impl Drop for Kernel {
    fn drop(&mut self) {
        self.caches.stop();
    }
}

fn run<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(test)
}

#[test]
fn only_what_is_known_current_and_noted_is_lent() {
    run(async {
        let kernel = Kernel::new();
        let root = kernel.root().await;
        assert_eq!(
            kernel.caches.attr_ttl(1, &root, InKernel::Untracked),
            Duration::ZERO,
            "the kernel cannot be told of it"
        );
        let other = Attr {
            mode: 0,
            ..root.clone()
        };
        assert_eq!(
            kernel.caches.attr_ttl(1, &other, InKernel::Known),
            Duration::ZERO,
            "not what the cache has"
        );
        let unknown = Attr {
            ino: InodeId(99),
            ..root.clone()
        };
        assert_eq!(
            kernel.caches.attr_ttl(99, &unknown, InKernel::Known),
            Duration::ZERO,
            "nobody would tell"
        );
        assert_eq!(kernel.caches.attr_ttl(1, &root, InKernel::Known), LIFETIME);
        assert_eq!(
            kernel.caches.attr_ttl(7, &root, InKernel::Known),
            Duration::ZERO,
            "lent under another number"
        );
        kernel.caches.forget(G, InodeId::ROOT, || true);
        assert_eq!(
            kernel.caches.attr_ttl(7, &root, InKernel::Known),
            Duration::ZERO,
            "introduced again meanwhile"
        );
        kernel.caches.forget(G, InodeId::ROOT, || false);
        assert_eq!(kernel.caches.attr_ttl(7, &root, InKernel::Known), LIFETIME);
        assert!(kernel.told().is_empty());
    });
}

#[test]
fn change_by_others_is_told_before_anything_newer_is() {
    run(async {
        let kernel = Kernel::new();
        kernel.lend_root().await;
        let op = FsOp::Create {
            parent: ROOT,
            name: "f".into(),
            node: NewNode::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            home: G,
        };
        kernel.cluster.client().update(op).await.unwrap().unwrap();
        assert_eq!(kernel.told(), [1], "a directory, so not by the thread");
        assert!(kernel.caches.is_settled());
        kernel.lend_root().await;
    });
}

#[test]
fn names_that_are_too_many_go_at_once_and_further_ones_are_lent() {
    run(async {
        let kernel = Kernel::keeping(KernelCache::Names);
        let root = kernel.root().await;
        assert_eq!(
            kernel.told(),
            [0],
            "whether the kernel takes such a message is tried at the start"
        );
        let usable = kernel.volume.cache().usable(G).unwrap();
        let mark = |count: usize| {
            kernel
                .caches
                .lease_name(G, usable, ROOT.ino, count.to_string().as_bytes())
        };
        // One key is the directory's.
        assert!((0..NAMES_MAX - 2).all(mark) && kernel.told().is_empty());
        assert!(mark(NAMES_MAX));
        assert_eq!(kernel.told(), [0]);
        assert_eq!(
            kernel.caches.leases_of(G).table.lock().names.len(),
            2,
            "the name, and its directory"
        );
        // Inodes have room of their own.
        assert_eq!(kernel.caches.attr_ttl(1, &root, InKernel::Known), LIFETIME);
    });
}

#[tokio::test(start_paused = true)]
async fn clock_ahead_of_the_stream_takes_everything_back_unless_the_stream_comes_soon() {
    let kernel = Kernel::new();
    kernel.lend_root().await;
    let progress = kernel.volume.cache().progress();
    progress.see(G, LogIndex(1000));
    assert!(!kernel.caches.is_settled());
    let soon = async {
        tokio::time::sleep(Duration::from_millis(1)).await;
        progress.advance_stream(G, LogIndex(1000));
    };
    tokio::join!(kernel.caches.settle(), soon);
    assert!(kernel.caches.is_settled() && kernel.told().is_empty());
    progress.see(GroupId(1), LogIndex(7));
    assert!(kernel.caches.is_settled(), "nothing of that group is lent");
    progress.see(G, LogIndex(1001));
    kernel.caches.settle().await;
    assert_eq!(kernel.told(), [1]);
    assert!(kernel.caches.is_settled(), "nothing is lent any more");
    let root = kernel.root().await;
    assert_eq!(
        kernel.caches.attr_ttl(1, &root, InKernel::Known),
        Duration::ZERO,
        "behind the clock"
    );
}

#[test]
fn effect_seen_elsewhere_or_a_lost_stream_takes_everything_back() {
    run(async {
        let kernel = Kernel::new();
        kernel.lend_root().await;
        let mut effects = multicast::ids::VectorClock::new();
        effects.advance_effects(G, LogIndex(0), multicast::ids::SessionId(1));
        effects.advance_effects(G, LogIndex(1), multicast::ids::SessionId(1));
        assert!(kernel.volume.cache().progress().depend(&effects).is_empty());
        kernel.volume.cache().progress().advance_stream(G, LogIndex(1));
        assert!(!kernel.caches.is_settled(), "it may be older than the effect");
        kernel.caches.settle().await;
        assert_eq!(kernel.told(), [1]);
        let kernel = Kernel::new();
        kernel.lend_root().await;
        kernel.volume.cache().end_stream(G);
        kernel.caches.settle().await;
        assert_eq!(kernel.told(), [1]);
    });
}

#[test]
fn file_on_its_way_out_holds_up_neither_answers_for_long_nor_what_others_are_told() {
    run(async {
        let (heard, told) = std::io::pipe().unwrap();
        fcntl_setfl(&heard, OFlags::NONBLOCK).unwrap();
        let caches = KernelCaches::new(KernelCache::Attributes, MemCluster::new(1).client().cache().clone());
        caches
            .start(Device::of(&told, metadata::wire::types::InodeId::ROOT).unwrap())
            .unwrap();
        // Full, so whoever tells something waits.
        fcntl_setfl(&told, OFlags::NONBLOCK).unwrap();
        while rustix::io::write(&told, &[0; 40]).is_ok() {}
        fcntl_setfl(&told, OFlags::empty()).unwrap();
        for number in [5, 6] {
            caches.begin_invalidation(vec![Lease::placeholder(number, true)], false);
        }
        assert!(!caches.is_settled());
        caches.settle().await;
        assert!(caches.is_settled());
        assert_eq!(
            caches.queue.lock().stalled,
            2,
            "the second did not wait behind the first"
        );
        let mut numbers = Vec::new();
        let started = Instant::now();
        while started.elapsed() < HANG && numbers.len() < 3 {
            let mut message = [0; 40];
            if rustix::io::read(&heard, &mut message).is_ok_and(|len| len == 40) {
                let number = u64::from_ne_bytes(message[16..24].try_into().unwrap());
                numbers.extend((number > 0).then_some(number));
            } else if numbers.len() == 2 {
                caches.begin_invalidation(vec![Lease::placeholder(7, true)], false);
                caches.settle().await;
            }
        }
        // A worker counts as stalled until a moment after its write.
        while started.elapsed() < HANG && caches.queue.lock().stalled > 0 {
            tokio::time::sleep(PAUSE).await;
        }

        numbers.sort_unstable();
        assert_eq!((numbers, caches.queue.lock().stalled), (vec![5, 6, 7], 0));
        caches.stop();
    });
}

#[test]
fn full_table_revokes_the_leases_that_end_first() {
    let lease = |until| Lease {
        until,
        ..Lease::placeholder(u64::from(until), true)
    };
    let attrs = (0..ATTRS_MAX as u32)
        .map(|until| (u64::from(until), lease(until)))
        .collect();
    let mut table = LeaseTable {
        attrs,
        ..LeaseTable::default()
    };

    let mut revoked = Vec::from_iter(table.make_room(|| 100).iter().map(|lease| lease.until as usize));
    revoked.sort_unstable();
    assert_eq!(
        revoked,
        Vec::from_iter(100..ATTRS_EVICTED),
        "those that have ended need no invalidation"
    );
    assert!(table.make_room(|| 100).is_empty());
}

/// The kernel does not ask for leased attributes again, so nothing brings them back into a cache that has evicted them.
#[test]
fn names_are_leased_in_a_directory_whose_attributes_only_the_kernel_has() {
    run(async {
        let kernel = Kernel::keeping(KernelCache::On);
        let (_expiries, device) = std::io::pipe().unwrap();
        let device = Device::of(&device, InodeId::ROOT).unwrap();
        kernel
            .caches
            .start_names(NameLeases::new(device, tokio::runtime::Handle::current()));

        let create = FsOp::Create {
            parent: ROOT,
            name: "f".into(),
            node: NewNode::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            home: G,
        };
        kernel.cluster.client().update(create).await.unwrap().unwrap();
        kernel.lend_root().await;
        let found = kernel
            .volume
            .read(
                G,
                ReadOp::Lookup {
                    parent: ROOT.ino,
                    name: "f".into(),
                },
            )
            .await
            .unwrap();
        let Ok(ReadAnswer::Lookup(Some((node, _)))) = found else {
            panic!("{found:?}")
        };

        let cache = kernel.volume.cache();
        cache
            .fill(G, None, cache.seen(G), cache.effects(G))
            .unwrap()
            .forget_inode(ROOT.ino);
        assert!(cache.attr_hint(G, ROOT.ino).is_none());

        let thread = std::process::id();
        let place = crate::name_leases::Place {
            number: 1,
            dir: ROOT,
            name: b"f",
        };
        let _lookup = kernel.caches.begin_request(1, Some(thread));
        tokio::time::sleep(Duration::from_millis(250)).await;
        assert!(!kernel.caches.name_ttl(place, Some(node), thread).is_zero());
    });
}

/// The thread never applies its reply: it is this one, and the lookup stays unanswered.
#[test]
fn introduced_attributes_are_invalidated_again_when_their_thread_has_applied_the_reply() {
    run(async {
        let kernel = Kernel::keeping(KernelCache::On);
        let (_expiries, device) = std::io::pipe().unwrap();
        let device = Device::of(&device, InodeId::ROOT).unwrap();
        kernel
            .caches
            .start_names(NameLeases::new(device, tokio::runtime::Handle::current()));

        let other = kernel.cluster.client();
        let create = FsOp::Create {
            parent: ROOT,
            name: "f".into(),
            node: NewNode::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            home: G,
        };
        other.update(create).await.unwrap().unwrap();
        kernel.root().await;
        let found = kernel
            .volume
            .read(
                G,
                ReadOp::Lookup {
                    parent: ROOT.ino,
                    name: "f".into(),
                },
            )
            .await
            .unwrap();
        let Ok(ReadAnswer::Lookup(Some((node, Some(attr))))) = found else {
            panic!("{found:?}")
        };

        let thread = std::process::id();
        let place = crate::name_leases::Place {
            number: 1,
            dir: ROOT,
            name: b"f",
        };
        let _lookup = kernel.caches.begin_request(1, Some(thread));
        // Only a directory that has been unchanged for a while gets leases.
        tokio::time::sleep(Duration::from_millis(250)).await;
        let began = Instant::now();
        let ttl = kernel.caches.name_ttl(place, Some(node), thread);
        assert!(matches!(
            kernel.caches.introduction(place, Duration::ZERO, thread),
            InKernel::Untracked
        ));
        assert_eq!(
            kernel
                .caches
                .attr_ttl(9, &attr, kernel.caches.introduction(place, ttl, thread)),
            ttl
        );
        assert!(!ttl.is_zero());

        let set = metadata::wire::op::SetAttr {
            mode: Some(0),
            ..Default::default()
        };
        other.update(FsOp::SetAttr { node, set }).await.unwrap().unwrap();
        let mut told = Vec::new();
        let mut await_invalidations = async |count| {
            while told.len() < count {
                assert!(began.elapsed() < HANG, "{told:?}");
                tokio::time::sleep(PAUSE).await;
                told.extend(kernel.told());
            }
            assert_eq!(told, vec![9; count]);
        };
        await_invalidations(2).await;
        assert!(
            began.elapsed() >= Duration::from_millis(20),
            "the first waits for the reply, the second is a retry"
        );

        kernel.caches.heard_from(thread);
        await_invalidations(3).await;
    });
}
