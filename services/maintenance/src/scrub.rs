//! Compares a region's bucket with the metadata, shard by shard, and has what it lacks copied again.
//!
//! The rows are read first and the bucket is listed later, while files change. So a difference is only a suspicion: the
//! groups are asked again and the object is read before anything is reported. A listing that fails ends the scrub at
//! its shard, with no conclusion.
//!
//! A *shard* is one of the 256 sub-folders over which a bucket's blobs are spread. To *trim* is to delete a copy that
//! no policy wants in this bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Counter;
use datastore::{BlobStore, ListedObject};
use fs_client::Client;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::{StreamExt, TryStreamExt};
use metadata::check::ScanFact;
use metadata::check::survey::Survey;
use metadata::wire::copies::{Places, TASKS_MAX};
use metadata::wire::op::FsOp;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRef};
use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

use crate::spill::Spill;
use crate::survey;

/// The shards of a bucket.
pub const SHARDS: u16 = 256;
/// Shards that are compared at once, because each waits for several round trips.
const SHARDS_AT_ONCE: usize = 8;
/// Objects of one shard that are read at once.
const READS_AT_ONCE: usize = 8;
/// Groups that are asked at once. Each shard with suspects asks them all, and most are far away.
const GROUPS_AT_ONCE: usize = 32;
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
    /// Delete the copies that no policy wants.
    pub trims: bool,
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
    /// The unwanted copies that were deleted.
    pub trimmed: u64,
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

impl Findings {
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
        self.trimmed += shard.trimmed;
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
        let spill = self.expected().await?;
        self.counter.set_subject(format!("bucket of {}", self.region.name));
        self.counter.set_total(SHARDS.into());
        self.counter.set_done(findings.next_shard.into());

        // Each shard is counted apart, so that a failure leaves no partial counts.
        let compare = |shard: u16| {
            let expected = spill.records(shard.into()).map(BTreeSet::from_iter);
            async move {
                let mut found = Findings::default();
                self.compare(shard as u8, expected?, &mut found).await.map(|()| found)
            }
        };
        // A failure cancels the later shards, but a trim must reach its last step. Reading contents is limited by
        // bandwidth and memory, not by round trips.
        let at_once = if self.trims || self.reads_content {
            1
        } else {
            SHARDS_AT_ONCE
        };
        let mut compared = futures::stream::iter(findings.next_shard..SHARDS)
            .map(compare)
            .buffered(at_once);
        while let Some(found) = compared.try_next().await? {
            findings.add_shard(found);
            self.counter.set_done(findings.next_shard.into());
            save(findings);
        }
        Ok(())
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

    /// The blobs that the region counts as having, by shard, in a store that overflows to a temporary file. Imported
    /// blobs that are in no bucket of the cluster yet are left out. A replica that lags only puts some blobs off until
    /// the next scrub.
    async fn expected(&self) -> Result<Spill> {
        let (endpoint, _) = connect::endpoint(self.cluster, self.client_options)?;
        let (members, mut spill) = (Members::ask(self.client, self.cluster).await, Spill::default());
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
                        spill.push(blob.id.shard().into(), &blob)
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
        Ok(spill)
    }

    /// Lists one shard. Expected blobs that are suspect go to `repair`, and unexpected objects to `classify`.
    async fn compare(&self, shard: u8, expected: BTreeSet<BlobRef>, findings: &mut Findings) -> Result {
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
        for batch in listed.keys().copied().collect::<Vec<_>>().chunks(TASKS_MAX) {
            self.classify(batch, &listed, findings).await?;
        }
        Ok(())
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
        let known = self.places(&bad.iter().map(|blob| blob.id).collect::<Vec<_>>()).await?;
        let counts = |places: &Places| self.expects(places);
        let report = |group: GroupId| {
            let is_expected = |blob: &&BlobRef| known.get(&blob.id).and_then(|all| all.get(&group)).is_some_and(counts);
            self.report_missing(group, bad.iter().filter(is_expected).cloned().collect())
        };
        self.in_all_groups(report).await?;

        for (&blob, _) in known.iter().filter(|(_, all)| all.values().any(counts)) {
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

    async fn report_missing(&self, home: GroupId, blobs: Vec<BlobRef>) -> Result {
        if blobs.is_empty() {
            return Ok(());
        }
        let outcome = self
            .client
            .update(FsOp::Missing {
                home,
                region: self.region.number,
                blobs,
            })
            .await;
        outcome.map_err(client_failure)?.map(drop).map_err(|error| {
            Failure::new(
                ErrorKind::Other,
                format!("group {home} rejected the scrub's report: {error:?}"),
            )
        })
    }

    /// Decides on objects that the rows did not expect.
    async fn classify(&self, blobs: &[BlobId], listed: &Listing, findings: &mut Findings) -> Result {
        let (known, sharing) = (self.places(blobs).await?, self.cluster.sharing_bucket(self.region));
        let mut is_proven = false;
        for (&blob, all) in &known {
            if !all
                .values()
                .flat_map(Places::wanted)
                .any(|region| sharing.contains(&region))
            {
                findings.unwanted += 1;
                if self.trims && !is_proven {
                    crate::ownership::prove(self.client, self.cluster, self.region).await?;
                    is_proven = true;
                }
                if self.trims && self.trim(blob, listed[&blob].0, all).await? {
                    findings.trimmed += 1;
                }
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

    /// Deletes a copy, provided that a region which is meant to have the blob has the same bytes. True if it did.
    async fn trim(&self, id: BlobId, len: u64, known: &BTreeMap<GroupId, Places>) -> Result<bool> {
        let Ok(len) = u32::try_from(len) else { return Ok(false) };
        let Some(here) = self
            .store
            .describe_stored(id, len, self.bucket())
            .await
            .or_kind(ErrorKind::Unavailable)?
        else {
            return Ok(false);
        };
        let mut is_elsewhere = false;
        for region in known
            .values()
            .flat_map(|places| &places.stored)
            .copied()
            .map(datastore::Region)
        {
            // Unless the other bucket has its own stamp (the object that names its owner), it may be this very bucket
            // under another spelling.
            is_elsewhere = is_elsewhere
                || (self.store.confirm(region).await.is_ok()
                    && self.store.are_separate(region, self.bucket()).await
                    && self.store.verify(&here, region).await.unwrap_or(false));
        }
        if !is_elsewhere {
            return Ok(false);
        }
        if let Some((_, error)) = self
            .store
            .delete_fenced(&[here.id], Some(self.bucket()), self.cluster.epoch)
            .await
            .pop()
        {
            return Err(Failure::new(ErrorKind::Other, error));
        }
        // A new policy may just have counted the deleted object as its copy. The copy is then requested again.
        for (group, places) in self.places(&[id]).await?.into_values().flatten() {
            if places.wanted().any(|region| region == self.region.number) {
                self.report_missing(group, vec![BlobRef::new(id, len, here.crc32c)])
                    .await?;
            }
        }
        Ok(true)
    }

    /// For each blob that a file refers to, what its groups say now.
    async fn places(&self, blobs: &[BlobId]) -> Result<BTreeMap<BlobId, BTreeMap<GroupId, Places>>> {
        let mut known: BTreeMap<BlobId, BTreeMap<GroupId, Places>> = BTreeMap::new();
        if blobs.is_empty() {
            return Ok(known);
        }

        let ask = |group| async move { Ok((group, self.client.places(group, blobs).await.map_err(client_failure)?)) };
        for (group, answers) in self.in_all_groups(ask).await? {
            for (blob, places) in blobs.iter().zip(answers) {
                if let Some(places) = places {
                    known.entry(*blob).or_default().insert(group, places);
                }
            }
        }
        Ok(known)
    }

    /// Runs `work` for all groups concurrently.
    async fn in_all_groups<T, F: Future<Output = Result<T>>>(&self, work: impl Fn(GroupId) -> F) -> Result<Vec<T>> {
        let groups = Vec::from_iter(self.cluster.groups.iter().map(|group| group.id));
        futures::stream::iter(groups)
            .map(work)
            .buffered(GROUPS_AT_ONCE)
            .try_collect()
            .await
    }
}
