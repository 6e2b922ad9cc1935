//! Finds the files that depend on a bucket, a group or some blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use fs_client::connect::{self, ClientOptions};
use maintenance::spill::Spill;
use metadata::check::{CrossCheck, ScanFact};
use metadata::wire::moves::NamedInode;
use metadata::wire::types::{BlobId, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use partition_replica::inspect;

use crate::operator::Operator;

/// A node that accepts no connection within this time counts as down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of inodes whose paths are resolved.
const PATHS_MAX: usize = 100_000;

/// The thing that files depend on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Location<'a> {
    /// File contents in the bucket of the region with this number.
    Bucket(u16),
    /// Inodes homed in this group.
    Group(GroupId),
    /// File contents in these blobs.
    Blobs(&'a BTreeSet<BlobId>),
}

/// The files and directories that depend on a [`Location`].
#[derive(Default)]
pub struct Usage {
    /// Number of inodes.
    pub count: u64,
    /// Their paths. Files that are unlinked but still open have none.
    pub paths: Vec<String>,
    /// For [`Location::Blobs`], the paths of each blob's files.
    pub by_blob: BTreeMap<BlobId, Vec<String>>,
    /// For [`Location::Group`], the number of files with several names.
    pub(crate) linked_count: u64,
    /// For [`Location::Group`], the number of inodes that are removed, but not yet deleted.
    pub(crate) nameless_count: u64,
    /// The first of the files with several names, each with all of them.
    pub(crate) linked: Vec<NamedInode>,
}

impl Usage {
    /// Outputs the paths, one per line.
    pub fn output_paths(&self, progress: &Progress) {
        for path in &self.paths {
            progress.output(plain(path));
        }
    }

    /// Outputs the paths, one per line, and returns the failure that refuses the removal.
    pub fn refuse(&self, progress: &Progress, what: &str, remedy: &str) -> Failure {
        self.output_paths(progress);
        let some = self
            .paths
            .iter()
            .take(3)
            .map(|path| plain(path))
            .collect::<Vec<_>>()
            .join(", ");
        let such_as = match self.paths.len() {
            0 => " without a name, which are still open or were just removed".to_owned(),
            _ => format!(", such as {some}"),
        };
        Failure::new(
            ErrorKind::Conflict,
            format!(
                "{what} {} files and directories{such_as}: {remedy}; nothing was removed",
                self.count
            ),
        )
    }
}

/// The paths of each blob's files. Only warns if they cannot be found: they decorate a report.
pub async fn files_of(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    blobs: &BTreeSet<BlobId>,
) -> BTreeMap<BlobId, Vec<String>> {
    if blobs.is_empty() {
        return BTreeMap::new();
    }
    let usage = scan(operator, client_options, Location::Blobs(blobs)).await;
    usage
        .inspect_err(|failure| {
            operator.progress.warn(format!(
                "cannot find the files of the affected blobs: {}",
                failure.message()
            ))
        })
        .unwrap_or_default()
        .by_blob
}

/// Scans every group on its primary: followers may lack the latest writes.
pub async fn scan(operator: &Operator<'_>, client_options: &ClientOptions, location: Location<'_>) -> Result<Usage> {
    let (endpoint, _) = connect::endpoint(operator.cluster, client_options)?;
    let (mut cross, mut count) = (CrossCheck::<Spill>::default(), 0);
    let mut found: BTreeSet<InodeId> = BTreeSet::new();
    let is_wanted = |blob: &BlobId| matches!(location, Location::Blobs(all) if all.contains(blob));
    let (mut last, mut references) = (None, BTreeSet::new());
    let (mut linked, mut linked_count, mut nameless_count) = (BTreeMap::<InodeId, NamedInode>::new(), 0, 0);
    // A group's own files must be known before their names come.
    let mut groups = Vec::from_iter(&operator.cluster.groups);
    groups.sort_by_key(|group| location != Location::Group(group.id));
    for group in groups {
        let unseen = |why: &str| {
            let problem = match location {
                Location::Blobs(_) => format!("cannot scan group {}: {why}", group.name),
                _ => format!(
                    "cannot scan group {} for files that prevent the removal: {why}; nothing was removed",
                    group.name
                ),
            };
            Failure::new(ErrorKind::Unavailable, problem)
        };
        let primary = operator
            .primary(group)
            .await
            .map_err(|failure| unseen(&failure.message()))?;
        let node = operator.cluster.nodes.iter().find(|node| node.id == primary.node);
        let node = node.ok_or_else(|| unseen("the primary is not a known node of the cluster"))?;
        let addresses = node.resolve()?;
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect_any(&addresses, &node.name)).await;
        let connection = connecting
            .map_err(|_| unseen("no answer"))?
            .map_err(|error| unseen(&error.to_string()))?;
        let mut see = |seen: ScanFact| {
            let ino = match &seen {
                ScanFact::Reference { ino, blob, .. } if location == Location::Bucket(blob.origin) => Some(*ino),
                ScanFact::Reference { ino, blob, .. } if is_wanted(blob) => {
                    references.extend((references.len() < PATHS_MAX).then_some((*blob, *ino)));
                    Some(*ino)
                }
                &ScanFact::Inode { ino, kind, nlink, .. } if location == Location::Group(group.id) => {
                    if kind != FileKind::Directory && nlink > 1 {
                        let node = NodeRef {
                            ino,
                            kind,
                            home: group.id,
                        };
                        linked.extend((linked.len() < PATHS_MAX).then_some((
                            ino,
                            NamedInode {
                                node,
                                names: Vec::new(),
                            },
                        )));
                        linked_count += 1;
                    }
                    nameless_count += u64::from(nlink == 0);
                    Some(ino)
                }
                ScanFact::Name { dir, name, node } => {
                    let dir = NodeRef {
                        ino: *dir,
                        kind: FileKind::Directory,
                        home: group.id,
                    };
                    linked
                        .entry(node.ino)
                        .and_modify(|file| file.names.push((dir, name.clone())));
                    None
                }
                _ => None,
            };
            // A file's extents arrive consecutively.
            if ino.is_some() && ino != last {
                last = ino;
                count += 1;
                found.extend(ino.filter(|_| found.len() < PATHS_MAX));
            }

            // The names of all groups are kept, to resolve inodes to paths at the end.
            if matches!(seen, ScanFact::Name { .. }) {
                cross.add(group.id, seen)
            } else {
                Ok(())
            }
        };

        // `true` asks for the facts that `see` needs, and not only for problems.
        let looked = inspect::ask(&connection, group.id, true, &mut see, |_| ()).await;
        looked.map_err(|failed| unseen(&failed.why))?;
    }
    endpoint.close().await;
    let paths = cross
        .paths(&found)
        .map_err(|error| Failure::new(ErrorKind::Other, error))?;
    let mut by_blob: BTreeMap<BlobId, Vec<String>> = BTreeMap::new();
    for (blob, ino) in references {
        by_blob.entry(blob).or_default().extend(paths.get(&ino).cloned());
    }
    let paths = paths.into_values().collect::<BTreeSet<String>>().into_iter().collect();
    Ok(Usage {
        count,
        by_blob,
        paths,
        linked_count,
        nameless_count,
        linked: linked.into_values().collect(),
    })
}
