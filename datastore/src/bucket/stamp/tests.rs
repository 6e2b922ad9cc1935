#![allow(clippy::unwrap_used)]

use std::path::Path as FilePath;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::path::Path;

use super::*;
use crate::faulty::{Fault, Operation, memory_bucket};
use crate::testing::blob;
use crate::{BlobStore, Bucket, BucketConfig, Direct, Error, ErrorClass, StoreLimits};

fn owner(cluster: &str, region: u16) -> Owner {
    Owner {
        cluster: cluster.to_owned(),
        authority: format!("{:064x}", cluster.len()),
        region: Region(region),
        region_name: ["us", "eu", "ap"][usize::from(region)].to_owned(),
        shared_with: Vec::new(),
        perhaps_shared_with: Vec::new(),
    }
}

fn folder(path: &FilePath, create: bool) -> Bucket {
    Bucket::configure(&BucketConfig {
        create,
        ..BucketConfig::new(path.to_str().unwrap())
    })
    .unwrap()
}

fn store(region: u16, bucket: &Bucket) -> BlobStore {
    let limits = StoreLimits {
        memory_bytes_max: 0,
        deadline: Duration::from_secs(5),
        ..StoreLimits::default()
    };
    BlobStore::new(
        Region(region),
        [(Region(region), bucket.clone())],
        None,
        Arc::new(Direct),
        limits,
    )
    .unwrap()
}

async fn stamp_of(bucket: &Bucket) -> Option<Stamp> {
    let bytes = bucket.read_stamp().await.unwrap()?;
    Some(Stamp::decode(&bytes).unwrap())
}

#[test]
fn stamp_golden() {
    let stamp = Stamp {
        id: "5".repeat(32),
        ..Stamp::new(&owner("prod", 1))
    };
    let line = "{\"layout\":1,\"cluster\":\"prod\",\"authority\":\"0000000000000000000000000000000000000000000000000000000000000004\",\
                \"region\":1,\"region_name\":\"eu\",\"id\":\"55555555555555555555555555555555\"}";
    let expected = format!("{line}\ncrc32c {:08x}\n", checksum::crc32c(line.as_bytes()));
    assert_eq!(stamp.encode().unwrap(), expected);
    assert_eq!(Stamp::decode(expected.as_bytes()).unwrap(), stamp);
}

#[test]
fn damaged_or_newer_stamp_differs_from_a_foreign_one() {
    let owner = owner("prod", 1);
    let good = Stamp::new(&owner).encode().unwrap();
    assert_eq!(owner.objection(good.as_bytes()), None);
    for at in 0..good.len() - 1 {
        let mut bad = good.clone().into_bytes();
        bad[at] ^= 1;
        let objection = owner.objection(&bad).unwrap();
        assert!(objection.contains("damaged"), "byte {at}: {objection}");
    }
    assert!(owner.objection(b"").unwrap().contains("damaged"));
    let line = "{\"layout\":7,\"unheard\":\"of\"}";
    let later = format!("{line}\ncrc32c {:08x}\n", checksum::crc32c(line.as_bytes()));
    assert!(owner.objection(later.as_bytes()).unwrap().contains("layout 7"));
}

#[tokio::test(start_paused = true)]
async fn folder_is_marked_once_and_refused_to_everybody_else() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("bucket");
    folder(&path, true).owned_by(owner("prod", 0)).check().await.unwrap();
    let first = stamp_of(&folder(&path, false)).await.unwrap();
    folder(&path, false).owned_by(owner("prod", 0)).check().await.unwrap();
    assert_eq!(stamp_of(&folder(&path, false)).await.unwrap(), first, "written once");
    for (stranger, told) in [
        (
            owner("prod", 1),
            "the bucket belongs to region \"us\", not to region \"eu\"",
        ),
        (owner("test1", 0), "of cluster \"prod\""),
    ] {
        let before = std::fs::read_dir(&path).unwrap().count();
        let error = folder(&path, true)
            .owned_by(stranger.clone())
            .check()
            .await
            .unwrap_err();
        assert_eq!(error.class(), ErrorClass::Caller);
        assert!(
            error.to_string().contains(told) && error.to_string().contains("`url`"),
            "{error}"
        );
        assert_eq!(std::fs::read_dir(&path).unwrap().count(), before);
        // Nor does a process that has not checked it write or delete anything there.
        let store = store(stranger.region.0, &folder(&path, true).owned_by(stranger));
        let (blob, data) = blob(store.local().0, 1, 100);
        for error in [
            store.put(blob.id, data).await.unwrap_err(),
            store.delete(&[blob.id]).await.remove(0).1,
            store.get(&blob, 0..1).await.unwrap_err(),
        ] {
            assert!(
                error.to_string().contains(told) && error.class() == ErrorClass::Caller,
                "{error}"
            );
        }
    }
    let both = Owner {
        shared_with: vec![Region(0)],
        ..owner("prod", 1)
    };
    folder(&path, false).owned_by(both).check().await.unwrap();
    let in_doubt = Owner {
        perhaps_shared_with: vec![Region(0)],
        ..owner("prod", 1)
    };
    folder(&path, false).owned_by(in_doubt).check().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn bare_directory_is_refused_unless_it_may_be_new() {
    let mount_point = tempfile::tempdir().unwrap();
    let path = mount_point.path();
    let error = folder(path, false)
        .owned_by(owner("prod", 0))
        .check()
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("mount its disk") && error.to_string().contains("`create = true`"),
        "{error}"
    );
    assert_eq!(
        std::fs::read_dir(path).unwrap().count(),
        0,
        "nothing is written below a mount point"
    );
    // A collector there must not take its region's blobs for deleted; others' copies cannot be there.
    let store = store(0, &folder(path, false).owned_by(owner("prod", 0)));
    let (own, _) = blob(0, 1, 1);
    let (copy, _) = blob(1, 1, 1);
    let failed = store.delete(&[own.id, copy.id]).await;
    assert_eq!(failed.len(), 1, "{failed:?}");
    assert!(
        failed[0].0 == own.id && failed[0].1.to_string().contains("never been a bucket"),
        "{failed:?}"
    );
    folder(path, true).owned_by(owner("prod", 0)).check().await.unwrap();
    assert!(store.delete(&[own.id, copy.id]).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn old_bucket_is_stamped_if_it_holds_the_regions_blobs() {
    for (origin, is_marked) in [(0, true), (1, false)] {
        let folder_of = tempfile::tempdir().unwrap();
        let unmarked = folder(folder_of.path(), false);
        unmarked.check().await.unwrap();
        let (blob, data) = blob(origin, 1, 1000);
        store(0, &unmarked).put(blob.id, data.clone()).await.unwrap();
        let bucket = folder(folder_of.path(), false).owned_by(owner("prod", 0));
        bucket.check().await.unwrap();
        assert_eq!(stamp_of(&bucket).await.is_some(), is_marked, "blobs of region {origin}");
        assert_eq!(store(0, &bucket).get(&blob, 0..1000).await.unwrap(), data);
        assert!(store(0, &bucket).delete(&[blob.id]).await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn bucket_is_stamped_even_if_missing_objects_are_denied() {
    let (bucket, faults) = memory_bucket("us");
    let ours = bucket.clone().owned_by(owner("prod", 0));
    // S3 without the right to list.
    faults.next(Operation::Get, [Some(Fault::Deny)]);
    ours.check().await.unwrap();
    assert!(stamp_of(&bucket).await.is_some());
    let error = bucket.clone().owned_by(owner("prod", 1)).check().await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::Unusable {
                step: "use it for this region",
                ..
            }
        ),
        "{error}"
    );
    // What cannot be asked now is no reason to believe that it is another's.
    faults.always(Operation::Get, Some(Fault::Fail));
    let error = bucket.clone().owned_by(owner("prod", 1)).check().await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Retry, "{error}");
}

#[tokio::test(start_paused = true)]
async fn folder_that_is_mounted_again_is_known_by_its_stamp() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("bucket");
    let bucket = folder(&path, true).owned_by(owner("prod", 0));
    bucket.check().await.unwrap();
    bucket
        .put_new(&Path::from("blobs/1"), Bytes::from_static(b"data"))
        .await
        .unwrap();
    // Another inode with the same content, as after mounting some file systems again.
    let copy = parent.path().join("copy");
    std::fs::create_dir(&copy).unwrap();
    std::fs::copy(path.join(STAMP), copy.join(STAMP)).unwrap();
    std::fs::rename(&path, parent.path().join("old")).unwrap();
    std::fs::rename(&copy, &path).unwrap();
    bucket
        .put_new(&Path::from("blobs/2"), Bytes::from_static(b"data"))
        .await
        .unwrap();
    assert!(path.join("blobs/2").exists());
    // The region's next bucket is used, and another region's is not.
    std::fs::write(path.join(STAMP), Stamp::new(&owner("prod", 0)).encode().unwrap()).unwrap();
    bucket
        .put_new(&Path::from("blobs/4"), Bytes::from_static(b"data"))
        .await
        .unwrap();
    std::fs::write(path.join(STAMP), Stamp::new(&owner("prod", 1)).encode().unwrap()).unwrap();
    let failure = bucket
        .put_new(&Path::from("blobs/3"), Bytes::from_static(b"data"))
        .await
        .unwrap_err();
    assert!(failure.reason.contains("was removed or replaced"), "{}", failure.reason);
}
