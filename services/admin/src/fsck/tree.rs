//! Repairs the names and inodes that disagree between the groups of a running cluster.
//!
//! A name and its inode can live in different groups. A forced membership (a failover, or `group recover`) can discard
//! the end of a group's log, and with it that group's half of a create, rename or move. This leaves names without
//! inodes, inodes without names, and inodes that are in two groups. Such an inode is a *suspect*.
//!
//! The groups are scanned at different times, so a command in progress also looks like damage. A suspect therefore
//! counts only if a second scan finds it unchanged, after all commands that ran during the first scan have ended. The
//! groups check it once more when they execute the repair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use cluster::config::Group;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::{StreamExt, TryStreamExt, stream};
use maintenance::spill::Spill;
use metadata::check::damage::{Due, ROUNDS_MAX, Suspect, lost_found_label, next_repairs};
use metadata::check::{CrossCheck, ScanFact};
use metadata::wire::op::FsOp;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::repair::{Repair, found_name};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use partition_replica::inspect;
use serde::Serialize;
use tokio::time::Instant;

use super::failed;
use crate::operator::{Operator, primary_of};

/// The longest wait for running commands to end before a scan. Other groups learn of a forced membership within 5 s,
/// and repeat their requests every 5 s.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A group counts as down after this many election timeouts without a primary, which is enough for an election.
const ELECTION_TIMEOUTS: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of groups that are scanned concurrently. It is below a node's own limit of scans.
const SCANS_AT_ONCE: usize = 2;
const REQUESTS_AT_ONCE: usize = 64;

/// What [`reconcile`] has changed.
#[derive(Debug, Default, Serialize)]
pub struct Reconciled {
    /// The paths whose inodes are lost, and which were removed.
    pub lost: Vec<String>,
    /// The new names of inodes that had lost theirs, each in the root of its subvolume or of the volume.
    pub found: Vec<String>,
    /// The paths that were repaired without a loss.
    pub repaired: BTreeSet<String>,
    /// Why the groups may still not form one tree.
    pub unfinished: Option<String>,
    /// True if `unfinished` is due to a group without a primary, which has to be recovered too.
    #[serde(skip)]
    awaits_group: bool,
}

impl Reconciled {
    /// True if a name or an inode is lost, or damage may be left although all groups work.
    pub fn needs_attention(&self) -> bool {
        !self.lost.is_empty() || !self.found.is_empty() || (self.unfinished.is_some() && !self.awaits_group)
    }

    /// One sentence for each change.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        let lost = self.lost.iter().map(|path| {
            format!(
                "{} is lost: no group has its inode, so the name was removed",
                plain(path)
            )
        });
        let found = self.found.iter().map(|name| {
            format!("an inode without a name is now {name}, in the root of its subvolume or of the volume")
        });
        let repaired = self
            .repaired
            .iter()
            .map(|path| format!("{} was left half moved or renamed, and is repaired", plain(path)));
        let unfinished = self.unfinished.iter().map(|why| {
            format!(
                "names between groups may be inconsistent ({why}); run `globalfs fsck --online --repair --yes` later"
            )
        });
        lost.chain(found).chain(repaired).chain(unfinished)
    }
}

/// Repairs all names and inodes that disagree. A failure is part of the result, because changes may precede it.
pub async fn reconcile(operator: &Operator<'_>, options: &ClientOptions) -> Reconciled {
    let mut reconciled = Reconciled::default();
    if let Some(group) = group_without_primary(operator).await {
        reconciled.awaits_group = true;
        reconciled.unfinished = Some(format!("group {} has no primary", group.name));
        return reconciled;
    }

    // The operator's own client may have seen entries that are lost, and would wait for them.
    let repairing = connect::with_client(operator.cluster, options, async |client| {
        Box::pin(repair_all(&Operator { client, ..*operator }, options, &mut reconciled)).await
    });
    reconciled.unfinished = repairing.await.err().map(|failure| failure.message());
    reconciled
}

/// Returns a group that still has no primary after the time for an election, if there is one.
async fn group_without_primary<'a>(operator: &Operator<'a>) -> Option<&'a Group> {
    let until = Instant::now() + ELECTION_TIMEOUTS * operator.cluster.timeouts.election;
    loop {
        let statuses = operator.statuses().await;
        let down = operator
            .cluster
            .groups
            .iter()
            .find(|group| primary_of(group.id, &statuses).is_none())?;
        if Instant::now() >= until {
            return Some(down);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Scans and repairs in rounds until no damage is left, because one repair can make another necessary.
async fn repair_all(operator: &Operator<'_>, options: &ClientOptions, reconciled: &mut Reconciled) -> Result {
    let mut earlier = scan(operator, options).await?.suspects().map_err(failed)?;
    for _ in 0..2 * ROUNDS_MAX {
        if earlier.is_empty() {
            return Ok(());
        }

        // The attributes are read between the two scans. An inode that still has them at its repair had the same names
        // throughout the second scan.
        let reads = stream::iter(&earlier).map(|(ino, suspect)| copies_of(operator, *ino, suspect));
        let mut copies: BTreeMap<InodeId, Vec<Attr>> = reads.buffer_unordered(REQUESTS_AT_ONCE).try_collect().await?;

        let mut cross = scan(operator, options).await?;
        let later = cross.suspects().map_err(failed)?;
        let mut lasting = later.clone();
        lasting.retain(|ino, suspect| earlier.get(ino) == Some(suspect));

        let mut all_due = next_repairs(&lasting);
        if all_due.is_empty() {
            return Ok(());
        }
        // If the scan saw a directory twice or not at all, it has also miscounted the names in that directory. The
        // repairs of inodes with exactly one home rely on those counts, so they wait for a later round.
        if later.values().any(Suspect::hides_names) {
            all_due.retain(|due| due.suspect.homes.len() != 1);
        }

        let paths = cross
            .all_paths(&all_due.iter().map(|due| due.ino).collect())
            .map_err(failed)?;
        let repairs =
            stream::iter(&all_due).map(|due| repair(operator, due, copies.remove(&due.ino).unwrap_or_default()));
        let results: Vec<_> = repairs.buffered(REQUESTS_AT_ONCE).collect().await;

        // Report the repairs that were made before returning the error of any other.
        results
            .iter()
            .flatten()
            .flatten()
            .for_each(|done| report_repair(reconciled, done, &paths[&done.ino]));
        results.into_iter().try_for_each(|result| result.map(drop))?;

        earlier = scan(operator, options).await?.suspects().map_err(failed)?;
    }
    Err(Failure::new(
        ErrorKind::Incomplete,
        "damaged files keep changing, or the root of their subvolume is lost",
    ))
}

/// Adds a completed repair to the report. `paths` are those of its inode before the repair.
fn report_repair(reconciled: &mut Reconciled, repair: &Repair, paths: &[Vec<u8>]) {
    let pathless = paths.is_empty().then(|| format!("inode {}", repair.ino));
    let paths = paths
        .iter()
        .map(|path| String::from_utf8_lossy(path).into_owned())
        .chain(pathless);
    match repair.lost_found_dir {
        Some(_) => reconciled.found.push(found_name(repair.ino)),
        None if repair.copies.is_empty() => reconciled.lost.extend(paths),
        None => reconciled.repaired.extend(paths),
    }
}

/// Submits the repair of one inode, and returns it if the groups have carried it out.
async fn repair(operator: &Operator<'_>, due: &Due, copies: Vec<Attr>) -> Result<Option<Repair>> {
    let lost_found_dir = match copies.first().filter(|_| due.needs_lost_found_dir) {
        Some(attr) => lost_found_dir_for(operator, attr).await?,
        None => None,
    };
    // Skip the inode in this round if it has left a group since the scan, or if the root for its new name is missing.
    if copies.len() != due.suspect.homes.len() || lost_found_dir.is_some() != due.needs_lost_found_dir {
        return Ok(None);
    }

    let repair = due.repair(copies, lost_found_dir);
    let op = FsOp::Repair(Box::new(repair.clone()));
    let outcome = operator.client.update(op).await.map_err(client_failure)?;
    Ok(outcome.is_ok().then_some(repair))
}

/// Reads the inode's attributes from each group in which the scan has found it.
async fn copies_of(operator: &Operator<'_>, ino: InodeId, suspect: &Suspect) -> Result<(InodeId, Vec<Attr>)> {
    let mut copies = Vec::new();
    for &home in suspect.homes.keys() {
        if let Ok(ReadAnswer::Attr(attr)) = operator
            .client
            .query(home, ReadOp::GetAttr { ino })
            .await
            .map_err(client_failure)?
        {
            copies.push(*attr);
        }
    }
    Ok((ino, copies))
}

/// Returns the directory in which a nameless inode gets a name: the root of its subvolume, or of the volume. Returns
/// `None` if no group has the subvolume's root.
async fn lost_found_dir_for(operator: &Operator<'_>, attr: &Attr) -> Result<Option<NodeRef>> {
    let directory = |ino, home| {
        Some(NodeRef {
            ino,
            kind: FileKind::Directory,
            home,
        })
    };
    let Some(label) = lost_found_label(attr) else {
        return Ok(directory(InodeId::ROOT, GroupId::GLOBAL));
    };

    for group in &operator.cluster.groups {
        let answer = operator
            .client
            .query(group.id, ReadOp::Subvolume(label))
            .await
            .map_err(client_failure)?;
        if let Ok(ReadAnswer::Subvolume(status)) = answer
            && let Some(root) = status.account.and_then(|account| account.root)
        {
            return Ok(directory(root, group.id));
        }
    }
    Ok(None)
}

/// Reads the names and inodes of each group from its primary, once the commands that are under way have ended.
async fn scan(operator: &Operator<'_>, options: &ClientOptions) -> Result<CrossCheck<Spill>> {
    let primaries = await_commands(operator).await?;
    let (endpoint, _) = connect::endpoint(operator.cluster, options)?;
    let counter = operator.progress.count("rows");
    let cross = Mutex::new(CrossCheck::<Spill>::default());

    let scan_group = async |(group, node): (GroupId, String)| {
        let unreadable = |why: String| {
            let group = operator.cluster.group_name(group);
            Failure::new(
                ErrorKind::Unavailable,
                format!("group {group} cannot be read on {node}: {why}"),
            )
        };
        let addresses = operator.cluster.node(&node)?.resolve()?;
        let connection = endpoint
            .connect_any(&addresses, &node)
            .await
            .map_err(|error| unreadable(error.to_string()))?;

        let mut see = |fact| {
            match fact {
                ScanFact::Rows(rows) => counter.advance(rows),
                ScanFact::Inode { .. } | ScanFact::Name { .. } => {
                    cross.lock().unwrap_or_else(PoisonError::into_inner).add(group, fact)?
                }
                // A replica that has lost rows makes sound names look damaged.
                ScanFact::Wrong { what, .. } => return Err(metadata::Error::StoreCorrupt(what)),
                _ => {}
            }
            Ok(())
        };
        inspect::ask(&connection, group, true, &mut see, |_| {})
            .await
            .map(drop)
            .map_err(|failed| unreadable(failed.why))
    };
    let scanned: Result = stream::iter(primaries)
        .map(&scan_group)
        .buffer_unordered(SCANS_AT_ONCE)
        .try_collect()
        .await;

    endpoint.close().await;
    scanned.map(|()| cross.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Waits until all commands that hold locks now have ended. Returns each group with the name of its primary's node.
async fn await_commands(operator: &Operator<'_>) -> Result<Vec<(GroupId, String)>> {
    let until = Instant::now() + SETTLE_TIMEOUT;
    let mut awaited: Option<BTreeSet<String>> = None;
    while Instant::now() < until {
        let statuses = operator.statuses().await;
        let hosted = statuses
            .iter()
            .flat_map(|(_, status)| &status.groups)
            .map(|replica| GroupId(replica.group));
        maintenance::collect::check_known(operator.cluster, hosted)?;

        let primary = |group: &Group| Some((group.id, primary_of(group.id, &statuses)?));
        if let Some(primaries) = operator.cluster.groups.iter().map(primary).collect::<Option<Vec<_>>>() {
            let unfinished = primaries.iter().flat_map(|(_, primary)| &primary.status.unfinished);
            let locking = BTreeSet::from_iter(unfinished.filter(|one| one.locks_keys).map(|one| one.command.clone()));
            // Only the commands of the first poll are awaited, since a busy cluster keeps starting new ones.
            if awaited.get_or_insert_with(|| locking.clone()).is_disjoint(&locking) {
                return Ok(primaries
                    .iter()
                    .map(|(group, primary)| (*group, operator.name(primary.node)))
                    .collect());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Failure::new(
        ErrorKind::Unavailable,
        "commands of several groups do not end: see `globalfs status`",
    ))
}
