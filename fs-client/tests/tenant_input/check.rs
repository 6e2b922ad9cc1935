//! Shared with the fuzz target.

use datastore::{BlobId, BlobRef, ContentKey, Frames, KeyId, Region};
use fs_client::connect::cache_protocol::{REQUEST_BYTES_MAX, Request, TenantRequest, VERSION};
use metadata::wire::access::{Access, Grant, Right, Secret, Tenant};
use metadata::wire::subvolume::Label;

/// The tenant may write subvolume 1 and read subvolume 2.
pub fn access() -> Access {
    let grant = Grant {
        rights: [(Label(1), Right::Write), (Label(2), Right::Read)].into(),
        ..Grant::default()
    };
    let tenant = Tenant {
        grant,
        machines: [(Secret::default().hash(), "gpu".into())].into(),
        ..Tenant::default()
    };
    Access {
        tenants: [("acme".into(), tenant)].into(),
        ..Access::default()
    }
}

pub fn is_allowed(request: &TenantRequest) -> bool {
    request.check(&access(), "acme", Some(Region(1))).is_ok()
}

pub fn any_bytes(data: &[u8]) {
    if let Ok(sent) = net::codec::decode(VERSION, data, REQUEST_BYTES_MAX)
        && is_allowed(&sent)
    {
        assert_eq!(sent.introduction.secret, Secret::default());
        let label = sent.request.blob().map(|blob| blob.id.label().0);
        assert!(
            matches!(
                (&sent.request, label),
                (Request::AccessVersion, _)
                    | (_, Some(1))
                    | (Request::Get(_) | Request::GetBlocks { .. } | Request::Warm(..), Some(2))
            ),
            "{sent:?}"
        );
    }
    let Some((start, stored)) = data.split_first_chunk() else {
        return;
    };
    let blob = BlobRef::new(
        BlobId {
            origin: 1,
            writer: 1,
            sequence: 1,
        },
        stored.len() as u32,
        0,
    );
    let start = u32::from_le_bytes(*start).min(u32::MAX - 1);
    let frames = Frames::of(blob, start..start + 1);
    let stored = &stored[frames.stored().start as usize..frames.stored().end as usize];
    let (master, generation) = frames.version(stored).unwrap_or((KeyId(0), 0));
    assert!(
        ContentKey::new(master, generation, &[0; 32])
            .decrypt(&frames, stored)
            .is_err()
    );
}
