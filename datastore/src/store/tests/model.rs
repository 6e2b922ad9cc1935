//! Stores against a map: whatever is done, and whatever buckets do wrong.

use std::collections::BTreeMap;

use super::*;

#[derive(Clone, Debug)]
enum Action {
    Put(u8),
    PutOther(u8),
    Get(u8, u8, u16, u16),
    Delete(u8),
    Always(u8, Operation, Option<Fault>),
    Heal,
    Restart,
    SpoilCache,
    Wait,
}

fn fault() -> impl Strategy<Value = Option<Fault>> {
    prop::option::weighted(0.8, prop::sample::select(BAD_ANSWERS.to_vec()))
}

fn action() -> impl Strategy<Value = Action> {
    let operation = prop::sample::select(vec![Operation::Put, Operation::Get, Operation::Delete]);
    prop_oneof![
        4 => (0..9_u8).prop_map(Action::Put),
        1 => (0..9_u8).prop_map(Action::PutOther),
        8 => (0..9_u8, 0..3_u8, any::<u16>(), any::<u16>()).prop_map(|(key, at, a, b)| Action::Get(key, at, a, b)),
        1 => (0..9_u8).prop_map(Action::Delete),
        4 => (0..3_u8, operation, fault()).prop_map(|(region, operation, fault)| Action::Always(region, operation, fault)),
        1 => Just(Action::Heal),
        1 => Just(Action::Restart),
        1 => Just(Action::SpoilCache),
        1 => Just(Action::Wait),
    ]
}

/// A key's blob; its origin is the region that puts it.
fn key_blob(key: u8) -> (BlobRef, Bytes) {
    blob(u16::from(key % 3), u64::from(key), 100 + usize::from(key) * 1111)
}

/// What the model knows of a blob in its origin's bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Known {
    /// A put or delete failed half-way.
    Perhaps,
    Yes,
}

/// Three clients over three buckets.
struct Run {
    world: World,
    folders: Vec<tempfile::TempDir>,
    stores: Vec<BlobStore>,
    /// Which operations of which bucket are faulty.
    faulty: BTreeMap<(u8, Operation), Fault>,
    model: BTreeMap<u8, Known>,
}

impl Run {
    fn new() -> Run {
        let folders: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
        let mut run = Run {
            world: World::new(),
            folders,
            stores: Vec::new(),
            faulty: BTreeMap::new(),
            model: BTreeMap::new(),
        };
        run.restart();
        run
    }

    fn restart(&mut self) {
        // Drops the caches first: a folder is used by one at a time.
        self.stores.clear();
        for (region, folder) in (0..).map(Region).zip(&self.folders) {
            let cache = Cache::open(CacheConfig {
                bytes_max: 8000,
                block_bytes: 1,
                ..CacheConfig::new(folder.path())
            })
            .unwrap();
            self.stores
                .push(self.world.store_with(region, Some(cache), Arc::new(Direct), limits()));
        }
    }

    fn is_faulty(&self, region: u8) -> bool {
        self.faulty.keys().any(|(faulty, _)| *faulty == region)
    }

    async fn step(&mut self, action: Action) {
        for store in &self.stores {
            store.settle().await;
        }
        match action {
            Action::Put(key) => {
                let (blob, data) = key_blob(key);
                let region = key % 3;
                let put = self.stores[usize::from(region)].put(blob.id, data).await;
                match put {
                    Ok(crc32c) => {
                        assert_eq!(crc32c, blob.crc32c);
                        self.model.insert(key, Known::Yes);
                    }
                    Err(error) => {
                        // A bucket may have stored something else and then not deleted it either.
                        let spoilt = matches!(error, Error::Conflict { .. }) && self.model.contains_key(&key);
                        assert!(self.is_faulty(region) || spoilt, "{error}");
                        self.model.entry(key).or_insert(Known::Perhaps);
                    }
                }
            }
            Action::PutOther(key) => {
                let (blob, data) = key_blob(key);
                if self.model.get(&key) == Some(&Known::Yes) {
                    let error = self.stores[usize::from(key % 3)]
                        .put(blob.id, data.slice(1..))
                        .await
                        .unwrap_err();
                    let conflict = matches!(error, Error::Conflict { .. });
                    assert!(conflict || self.is_faulty(key % 3), "{error}");
                }
            }
            Action::Get(key, at, a, b) => self.get(key, at, a, b).await,
            Action::Delete(key) => {
                let failed = self.stores[0].delete(&[key_blob(key).0.id]).await;
                if failed.is_empty() {
                    self.model.remove(&key);
                } else {
                    assert!(!self.faulty.is_empty());
                    if let Some(known) = self.model.get_mut(&key) {
                        *known = Known::Perhaps;
                    }
                }
            }
            Action::Always(region, operation, fault) => {
                // A bucket that stores something wrong and says that it did not is beyond what can be promised here.
                let fault = fault.filter(|fault| operation == Operation::Get || *fault != Fault::Flip);
                self.world.faults[usize::from(region)].always(operation, fault);
                match fault {
                    Some(fault) => self.faulty.insert((region, operation), fault),
                    None => self.faulty.remove(&(region, operation)),
                };
            }
            Action::Heal => {
                self.world.faults.iter().for_each(Faults::heal);
                self.faulty.clear();
            }
            Action::Restart => self.restart(),
            Action::SpoilCache => {
                self.stores.clear();
                for folder in &self.folders {
                    spoil_files(folder.path());
                }
                self.restart();
            }
            Action::Wait => tokio::time::sleep(Duration::from_secs(10)).await,
        }
    }

    async fn get(&self, key: u8, at: u8, a: u16, b: u16) {
        let (blob, data) = key_blob(key);
        let (a, b) = (u32::from(a) % blob.len_bytes, u32::from(b) % blob.len_bytes);
        let range = a.min(b)..a.max(b);
        let started = Instant::now();
        let got = self.stores[usize::from(at)].get(&blob, range.clone()).await;
        assert!(started.elapsed() <= limits().deadline + Duration::from_millis(10));
        match got {
            Ok(got) => assert_eq!(got, data[range.start as usize..range.end as usize]),
            Err(error) => {
                // With the origin's bucket in order, nothing else can keep the blob from its reader but time.
                let reachable = self.model.get(&key) == Some(&Known::Yes) && !self.is_faulty(key % 3);
                let out_of_time = error.class() == ErrorClass::Retry && !self.faulty.is_empty();
                assert!(!reachable || out_of_time, "{error}");
            }
        }
    }
}

fn spoil_files(folder: &std::path::Path) {
    for entry in std::fs::read_dir(folder).unwrap().flatten() {
        if entry.path().is_dir() {
            spoil_files(&entry.path());
        } else if let Ok(mut data) = std::fs::read(entry.path())
            && let Some(byte) = data.first_mut()
        {
            *byte ^= 1;
            std::fs::write(entry.path(), data).unwrap();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Three clients with caches, three buckets with all kinds of faults: right data or an error by the deadline, and
    /// no error where a sound bucket has the blob.
    #[test]
    fn stores_against_a_map(actions in prop::collection::vec(action(), 1..60)) {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut run = Run::new();
            for action in actions {
                run.step(action).await;
            }
        });
    }
}
