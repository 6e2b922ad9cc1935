//! Compares a region's bucket with the metadata, shard by shard, and has what it lacks copied again.
//!
//! The rows are read first and the bucket is listed later, while files change. So a difference is only a suspicion: the
//! groups are asked again and the object is read before anything is reported. A listing that fails ends the scrub at
//! its shard, with no conclusion.
//!
//! A *shard* is one of the 256 sub-folders over which a bucket's blobs are spread. A *surplus* object is the copy of a
//! blob that the rows do not want in this bucket; a scrub can pass those to a [trim](crate::trim).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::SystemTime;

use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Counter;
use datastore::{BlobStore, ListedObject};
use fs_client::Client;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::{Stream, StreamExt, TryStreamExt};
use metadata::check::ScanFact;
use metadata::check::survey::Survey;
use metadata::wire::copies::{Places, TASKS_MAX};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRef};
use serde::{Deserialize, Serialize};

use crate::spill::Spill;
use crate::trim::{BATCH_BLOBS, Trimmed, Trimmer};
use crate::{places, survey};

/// The shards of a bucket.
pub const SHARDS: u16 = 256;
/// Shards that are compared at once, because each waits for several round trips.
const SHARDS_AT_ONCE: usize = 8;
/// Objects of one shard that are read at once.
const READS_AT_ONCE: usize = 8;
/// Findings that are kept by name.
const NAMED_MAX: usize = 1000;

/// One scrub of one bucket.
pub struct Scrub<'a> {
    /// The cluster, with its current topology.
    pub cluster: &'a Cluster,
    /// A client whose reads are linearizable.
    pub client: &'a Client,
    /// The options with which `client` was connected.
    pub client_options: &'a ClientOptions,
    /// A store that knows the bucket.
    pub store: &'a BlobStore,
    /// The region whose bucket is scrubbed.
    pub region: &'a Region,
    /// Read every blob and compare its checksum.
    pub reads_content: bool,
    /// Gets the copies that no policy wants.
    pub trimmer: Option<&'a Trimmer<'a>>,
    /// Counts rows, and then shards.
    pub counter: Counter,
}

/// What a scrub has found so far. An interrupted scrub resumes from this state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Findings {
    /// The first shard that is not done.
    pub next_shard: u16,
    /// Objects that are named like blobs.
    pub blobs: u64,
    /// The total size of those objects.
    pub bytes: u64,
    /// Expected and not there; requested again.
    pub lost: u64,
    /// There with wrong bytes; requested again.
    pub damaged: u64,
    /// In an archive tier, and so unreadable. Only a scrub that reads contents finds them.
    #[serde(default)]
    pub archived: u64,
    /// No file refers to them, and they are older than `timeouts.stray`.
    pub unknown: u64,
    /// Files refer to them, and no policy wants them in this bucket.
    pub unwanted: u64,
    /// Their total size.
    #[serde(default)]
    pub unwanted_bytes: u64,
    /// The unwanted copies that were deleted.
    pub trimmed: u64,
    /// Their total size.
    #[serde(default)]
    pub trimmed_bytes: u64,
    /// Objects among the blobs that are not named like one.
    pub foreign: u64,
    /// The first lost, damaged, archived and unknown ones.
    pub named: Vec<Finding>,
}

/// One object that is not as it should be.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// The object's name.
    pub blob: String,
    /// `lost`, `damaged`, `archived` or `unknown`.
    pub kind: String,
    /// Filled in only for people.
    pub files: Vec<String>,
}

/// Each object's length and time.
type Listing = BTreeMap<BlobId, (u64, SystemTime)>;

/// The blobs of the groups' rows, by shard.
#[derive(Default)]
struct Recorded {
    /// Those that the region counts as having.
    expected: Spill,
    /// For a trim, those that are not wanted here, whether the bucket has them or not.
    unwanted: Spill,
}

/// The result of comparing one shard.
#[derive(Default)]
struct Compared {
    findings: Findings,
    /// For a trim, the surplus objects. `findings` does not count them as unwanted yet.
    surplus: Vec<BlobRef>,
}

impl Findings {
    /// Adds what a batch of a trim has found and done.
    pub fn add_trimmed(&mut self, batch: Trimmed) {
        self.unwanted += batch.unwanted.blobs;
        self.unwanted_bytes += batch.unwanted.bytes;
        self.trimmed += batch.deleted.blobs;
        self.trimmed_bytes += batch.deleted.bytes;
    }

    /// Adds the findings of the shard `next_shard`, which is then done.
    fn add_shard(&mut self, shard: Findings) {
        self.next_shard += 1;
        self.blobs += shard.blobs;
        self.bytes += shard.bytes;
        self.lost += shard.lost;
        self.damaged += shard.damaged;
        self.archived += shard.archived;
        self.unknown += shard.unknown;
        self.unwanted += shard.unwanted;
        self.unwanted_bytes += shard.unwanted_bytes;
        self.foreign += shard.foreign;

        let room = NAMED_MAX.saturating_sub(self.named.len());
        self.named.extend(shard.named.into_iter().take(room));
    }

    fn name(&mut self, blob: BlobId, kind: &str) {
        if self.named.len() < NAMED_MAX {
            self.named.push(Finding {
                blob: blob.to_string(),
                kind: kind.into(),
                files: Vec::new(),
            });
        }
    }
}

impl Scrub<'_> {
    /// Does the remaining shards, and calls `save` after each.
    pub async fn run(&self, findings: &mut Findings, mut save: impl FnMut(&Findings)) -> Result {
        // In an unmounted disk or another region's bucket everything would look lost.
        self.store
            .confirm(self.bucket())
            .await
            .or_kind(ErrorKind::Unavailable)?;
        let recorded = self.recorded().await?;
        self.counter.set_subject(format!("bucket of {}", self.region.name));
        self.counter.set_total(SHARDS.into());
        self.counter.set_done(findings.next_shard.into());

        if let Some(trimmer) = self.trimmer {
            return self.run_with_trim(trimmer, &recorded, findings, save).await;
        }
        let mut compared = self.compare_shards(&recorded, findings.next_shard..SHARDS);
        while let Some(shard) = compared.try_next().await? {
            findings.add_shard(shard.findings);
            self.counter.set_done(findings.next_shard.into());
            save(findings);
        }
        Ok(())
    }

    /// Takes turns between comparing and trimming. A shard counts as done only when its surplus is trimmed, and that
    /// waits until the shards have enough for a batch.
    async fn run_with_trim(
        &self,
        trimmer: &Trimmer<'_>,
        recorded: &Recorded,
        findings: &mut Findings,
        mut save: impl FnMut(&Findings),
    ) -> Result {
        let mut untrimmed_shards = Vec::new();
        let mut surplus = Vec::new();
        for first in (findings.next_shard..SHARDS).step_by(SHARDS_AT_ONCE) {
            let end = SHARDS.min(first + SHARDS_AT_ONCE as u16);
            let mut compared = self.compare_shards(recorded, first..end);
            while let Some(shard) = compared.try_next().await? {
                untrimmed_shards.push(shard.findings);
                surplus.extend(shard.surplus);
            }

            if surplus.is_empty() || surplus.len() >= BATCH_BLOBS || end == SHARDS {
                for batch in std::mem::take(&mut surplus).chunks(BATCH_BLOBS) {
                    findings.add_trimmed(trimmer.trim_listed(batch).await?);
                    let subject = format!("bucket of {}, {} trimmed", self.region.name, findings.trimmed);
                    self.counter.set_subject(subject);
                }
                for shard in untrimmed_shards.drain(..) {
                    findings.add_shard(shard);
                }
                save(findings);
            }
            self.counter.set_done(end.into());
        }
        Ok(())
    }

    /// Each shard is counted apart, so that a failure leaves no partial counts.
    fn compare_shards(&self, recorded: &Recorded, shards: Range<u16>) -> impl Stream<Item = Result<Compared>> + Unpin {
        // Reading contents is limited by bandwidth and memory, not by round trips.
        let at_once = if self.reads_content { 1 } else { SHARDS_AT_ONCE };
        futures::stream::iter(shards)
            .map(move |shard| self.compare(recorded, shard as u8))
            .buffered(at_once)
    }

    fn bucket(&self) -> datastore::Region {
        datastore::Region(self.region.number)
    }

    /// Whether this bucket should have a blob. A blob that is in no bucket any more stays lost for each that should
    /// have it.
    fn expects(&self, places: &Places) -> bool {
        let own = self.region.number;
        places.stored.contains(&own) || (places.stored.is_empty() && places.wanted().any(|region| region == own))
    }

    /// Reads the rows into stores that overflow to temporary files. Imported blobs that are in no bucket of the cluster
    /// yet are left out. A replica that lags only puts some blobs off until the next scrub.
    async fn recorded(&self) -> Result<Recorded> {
        let (endpoint, _) = connect::endpoint(self.cluster, self.client_options)?;
        let members = Members::ask(self.client, self.cluster).await;
        let mut recorded = Recorded::default();
        let sharing = self.cluster.sharing_bucket(self.region);
        for group in &self.cluster.groups {
            let mut nodes = members.readable(group.id);
            // A node reads its own region's replica; an operator wants the newest, and voters come first.
            let is_node = self.client_options.role == net::Role::Node;
            let voters = members.voters(group.id);
            nodes.sort_by_key(|node| {
                (
                    is_node && node.region != self.client_options.region,
                    voters.iter().all(|voter| voter.id != node.id),
                )
            });
            let mut done = Err(Failure::new(
                ErrorKind::Unavailable,
                format!("group {} has no replica", group.name),
            ));
            for node in nodes {
                let see = |fact| match fact {
                    ScanFact::Held { blob, places, .. }
                        if self.expects(&places) && !places.is_only_in_source(&blob) =>
                    {
                        recorded.expected.push(blob.id.shard().into(), &blob)
                    }
                    ScanFact::Held { blob, places, .. }
                        if self.trimmer.is_some() && !places.wanted().any(|region| sharing.contains(&region)) =>
                    {
                        recorded.unwanted.push(blob.id.shard().into(), &blob)
                    }
                    _ => Ok(()),
                };
                done = survey::ask(
                    &endpoint,
                    group,
                    node,
                    Survey {
                        blobs: true,
                        ..Survey::default()
                    },
                    &self.counter,
                    see,
                )
                .await;
                if done.is_ok() {
                    break;
                }
            }
            done?;
        }
        endpoint.close().await;
        Ok(recorded)
    }

    /// Lists one shard. Expected blobs that are suspect go to `repair`, and unexpected objects to `classify`.
    async fn compare(&self, recorded: &Recorded, shard: u8) -> Result<Compared> {
        let mut compared = Compared::default();
        let findings = &mut compared.findings;
        let expected: BTreeSet<BlobRef> = BTreeSet::from_iter(recorded.expected.records(shard.into())?);
        let mut listed = Listing::new();
        let mut objects = self.store.list(self.bucket(), Some(shard));
        while let Some(object) = objects.try_next().await.or_kind(ErrorKind::Unavailable)? {
            match object {
                ListedObject::Blob {
                    id,
                    len_bytes,
                    modified,
                } => _ = listed.insert(id, (len_bytes, modified)),
                ListedObject::Foreign { .. } => findings.foreign += 1,
            }
        }
        findings.blobs += listed.len() as u64;
        findings.bytes += listed.values().map(|(len, _)| len).sum::<u64>();
        let is_listed = |blob: &BlobRef| {
            listed
                .get(&blob.id)
                .is_some_and(|(len, _)| *len == u64::from(blob.len_bytes))
        };
        let suspects: Vec<BlobRef> = expected
            .iter()
            .filter(|&blob| self.reads_content || !is_listed(blob))
            .cloned()
            .collect();
        for batch in suspects.chunks(TASKS_MAX) {
            self.repair(batch, &listed, findings).await?;
        }
        for blob in expected.iter() {
            listed.remove(&blob.id);
        }
        for blob in recorded.unwanted.records::<BlobRef>(shard.into())? {
            if listed.remove(&blob.id).is_some() {
                compared.surplus.push(blob);
            }
        }
        for batch in listed.keys().copied().collect::<Vec<_>>().chunks(TASKS_MAX) {
            self.classify(batch, &listed, findings).await?;
        }
        Ok(compared)
    }

    /// Reads the suspects, and reports the bad ones to the groups that still expect them, which request new copies.
    async fn repair(&self, suspects: &[BlobRef], listed: &Listing, findings: &mut Findings) -> Result {
        let verify = |blob: BlobRef| async move { (blob.clone(), self.store.verify(&blob, self.bucket()).await) };
        let mut verified = futures::stream::iter(suspects.iter().cloned())
            .map(verify)
            .buffered(READS_AT_ONCE);
        let mut bad = Vec::new();
        while let Some((blob, is_sound)) = verified.next().await {
            match is_sound {
                Err(error) if error.is_archived() => {
                    findings.archived += 1;
                    findings.name(blob.id, "archived");
                }
                is_sound => bad.extend((!is_sound.or_kind(ErrorKind::Unavailable)?).then_some(blob)),
            }
        }
        let reported = places::report_missing(self.client, self.cluster, self.region, &bad, |places| {
            self.expects(places)
        });
        for blob in reported.await? {
            let (count, kind) = if listed.contains_key(&blob) {
                (&mut findings.damaged, "damaged")
            } else {
                (&mut findings.lost, "lost")
            };
            *count += 1;
            findings.name(blob, kind);
        }
        Ok(())
    }

    /// Decides on objects that the rows did not expect.
    async fn classify(&self, blobs: &[BlobId], listed: &Listing, findings: &mut Findings) -> Result {
        let known = places::ask(self.client, self.cluster, blobs).await?;
        for (blob, by_group) in &known {
            if !places::is_wanted_in(self.cluster, self.region, by_group.values()) {
                findings.unwanted += 1;
                findings.unwanted_bytes += listed[blob].0;
            }
        }
        let is_old = |blob: &BlobId| {
            listed[blob]
                .1
                .elapsed()
                .is_ok_and(|age| age >= self.cluster.timeouts.stray)
        };
        let mut unknown: Vec<BlobId> = blobs
            .iter()
            .copied()
            .filter(|blob| !known.contains_key(blob) && is_old(blob))
            .collect();
        for group in &self.cluster.groups {
            if unknown.is_empty() {
                break;
            }
            let answer = self
                .client
                .query(group.id, ReadOp::BlobsInUse { blobs: unknown.clone() })
                .await;
            let Ok(ReadAnswer::BlobsInUse { used, garbage, .. }) = answer.map_err(client_failure)? else {
                return Err(Failure::new(
                    ErrorKind::Other,
                    format!("cannot list the blobs of group {}", group.name),
                ));
            };
            unknown.retain(|blob| !used.contains(blob) && !garbage.contains(blob));
        }
        findings.unknown += unknown.len() as u64;
        for blob in unknown {
            findings.name(blob, "unknown");
        }
        Ok(())
    }
}
