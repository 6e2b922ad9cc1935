//! What a tenant can send to a cache node.
#![allow(clippy::unwrap_used)]

mod check;

use datastore::{BlobId, BlobRef, Region};
use fs_client::connect::cache_protocol::{Request, TenantRequest, VERSION};
use metadata::wire::access::{Introduction, Secret, Voucher};
use metadata::wire::subvolume::Label;
use metadata::wire::types::TimeNs;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

/// Each with the right decision.
fn requests() -> [(TenantRequest, bool); 15] {
    let introduction = Introduction {
        secret: Secret::default(),
        nonce: 0,
    };
    let own = check::access()
        .admit("acme", &introduction, TimeNs(0))
        .unwrap()
        .welcome
        .session
        .0;
    let blob =
        |origin, writer, label| BlobRef::new(BlobId::new(origin, writer, BlobId::sequence_of(Label(label), 1)), 9, 0);
    let copy = |blob, is_sent| Request::Copy {
        blob,
        target: Region(2),
        is_sent,
    };
    let cases = [
        (copy(blob(1, own, 1), true), true),
        (copy(blob(1, 9, 1), true), false),
        (copy(blob(1, own, 2), true), false),
        (copy(blob(3, 9, 1), false), true),
        (copy(blob(3, 9, 2), false), false),
        (copy(blob(3, 9, 3), false), false),
        (Request::Get(blob(2, 9, 2)), true),
        (Request::Get(blob(1, own, 0)), false),
        (
            Request::GetBlocks {
                blob: blob(1, own, 3),
                start: 0,
                end: 1,
            },
            false,
        ),
        (Request::Put(blob(1, own, 1)), true),
        (Request::Put(blob(1, own, 2)), false),
        (Request::Put(blob(1, 9, 1)), false),
        (Request::Put(blob(2, own, 1)), false),
        (
            Request::Put(BlobRef {
                len_bytes: u32::MAX,
                ..blob(1, own, 1)
            }),
            false,
        ),
        (Request::Status, false),
    ];
    cases.map(|(request, is_allowed)| {
        let forged = request.blob().map(|blob| Voucher {
            blob: blob.id,
            proof: Secret::default(),
        });
        (
            TenantRequest {
                introduction,
                version: 0,
                voucher: forged,
                request,
            },
            is_allowed,
        )
    })
}

#[test]
fn tenant_gets_blobs_of_its_subvolumes_and_puts_only_its_own() {
    for (request, is_allowed) in requests() {
        assert_eq!(check::is_allowed(&request), is_allowed, "{request:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 5000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn changes_gain_nothing(which in 0..15_usize, changes in prop::collection::vec(any::<(usize, u8)>(), 0..4)) {
        let mut bytes = net::codec::encode(VERSION, &requests()[which].0).unwrap().to_vec();
        let len = bytes.len();
        for (at, byte) in changes {
            bytes[at % len] = byte;
        }
        check::any_bytes(&bytes);
    }
}
