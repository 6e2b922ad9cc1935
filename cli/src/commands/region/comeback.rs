//! `globalfs region return`: a region that was given up joins again. Its old replicas may have updates that nobody else
//! has, so those are saved before the replicas are deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{DirBuilder, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use clap::Args;
use datastore::BlobStore;
use metadata::check::{CrossCheck, ScanFact};
use metadata::outcome::OpError;
use metadata::read::{ReadAnswer, ReadOp};
use metadata::rows::Source;
use metadata::survey::Survey;
use metadata::types::{Attr, FileKind, InodeId, TimeNs};
use multicast::Membership;
use serde::Serialize;
use serde_json::json;
use tempfile::{NamedTempFile, PersistError};

use super::risk::{self, Standing};
use crate::commands::client::{self, ClientOptions, client_failure};
use crate::commands::collect::blob_ref;
use crate::commands::fsck::spill::Spill;
use crate::commands::group::operator::Operator;
use crate::commands::{follow, survey, topology};
use crate::config::topology::{Lost, Topology};
use crate::config::{Cluster, Region};
use crate::exit::{Exit, Failure, OrExit, Result};
use crate::output::{escaped, say, tell};

#[derive(Debug, Args)]
pub struct ReturnArgs {
    /// The region that was given up
    region: String,
    /// Write the files that only its old replicas have into this new folder
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
    /// Let it return even if some of them are not saved
    #[arg(long)]
    discard: bool,
    /// Delete its old replicas and let it return; without this nothing in the cluster changes
    #[arg(long)]
    yes: bool,
    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

/// An inode as only an old replica has it.
struct Changed {
    attr: Attr,
    pieces: Vec<(u64, u64, Source)>,
}

#[derive(Serialize)]
struct Update {
    path: String,
    /// `file`, `directory` (its names or attributes have changed) or `other`.
    kind: &'static str,
    saved: Option<String>,
    problem: Option<String>,
}

pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    args: &ReturnArgs,
) -> Result<Exit> {
    let cluster = operator.cluster;
    let region = cluster.region(&args.region)?;
    let lost = region
        .lost
        .as_ref()
        .ok_or_else(|| Failure::new(Exit::Exists, format!("region {} was not given up", region.name)))?;
    let (standings, members) = replicas(operator, region).await?;
    let changed = changed(operator, client_options, lost, &standings).await?;
    let store = client::store_unchecked(cluster, client_options, None)?;
    if let Some(folder) = &args.save {
        // The files' own permissions are not kept, so nobody else may look in.
        DirBuilder::new()
            .mode(0o700)
            .create(folder)
            .and_then(|()| File::open(folder.join(".."))?.sync_all())
            .or_exit_with(Exit::Usage, || format!("--save {}", folder.display()))?;
    }
    let (mut updates, bar) = (Vec::new(), survey::bar(operator.shows_progress, "files"));
    bar.set_length(changed.len() as u64);
    for (path, inode) in bar.wrap_iter(changed.into_iter()) {
        let kind = match inode.attr.kind {
            FileKind::File => "file",
            FileKind::Directory => "directory",
            _ => "other",
        };
        let saved = match args.save.as_deref().filter(|_| kind == "file") {
            Some(folder) => Some(save(&store, folder, &path, &inode).await.map_err(|error| format!("{error:#}"))),
            None if kind == "other" && args.save.is_some() => {
                Some(Err("it is a symbolic link or a special file".into()))
            }
            None => None,
        };
        updates.push(Update {
            path: escaped(&path),
            kind,
            saved: saved.clone().and_then(|saved| Some(escaped(saved.ok()?.as_os_str().as_bytes()))),
            problem: saved.and_then(|saved| saved.err()),
        });
    }
    bar.finish_and_clear();
    let unsaved = updates.iter().filter(|update| update.kind != "directory" && update.saved.is_none()).count();
    let unread: Vec<String> = standings.iter().filter_map(unread).collect();
    // Nobody could know beforehand that a save would fail, so `--discard` is not about that.
    let failed = updates.iter().filter(|update| update.kind == "file" && update.problem.is_some()).count();
    let returns = args.yes && failed == 0 && ((unsaved == 0 && unread.is_empty()) || args.discard);
    let unfinished = if returns { rejoin(operator, file, region, standings.iter().zip(members)).await? } else { None };
    if args.json {
        let name = &region.name;
        say!("{}", json!({ "schema": 1, "region": name, "returned": returns, "updates": updates, "problems": unread }));
    } else {
        unread.iter().for_each(|problem| tell!("globalfs: {problem}"));
        show(region, &updates, returns);
    }
    if args.yes && !returns {
        let problem = match (unsaved, &args.save) {
            _ if failed > 0 => format!(
                "saving {failed} files has failed, so nothing was changed: try again with a new folder, or give them \
                 up with --discard and without --save"
            ),
            (0, _) => "some updates cannot be listed, so nothing was changed: --discard gives them up".to_owned(),
            (_, None) => {
                format!("{unsaved} files are not saved, so nothing was changed: give --save DIR, or --discard")
            }
            (_, Some(_)) => format!("{unsaved} files are not saved, so nothing was changed: --discard gives them up"),
        };
        return Err(Failure::new(Exit::Exists, problem));
    }
    unfinished.map_or(Ok(Exit::Done), |problem| Err(Failure::new(Exit::Partly, problem)))
}

/// Says so if the best old replica has entries that it has not applied. After a crash it knows only from a quorum
/// that they were committed.
fn unread(Standing { group, inside, .. }: &Standing<'_>) -> Option<String> {
    let (node, replica) = inside.first()?;
    let count = replica.last_index.saturating_sub(replica.applied_index);
    (count > 0).then(|| {
        format!(
            "{} has not applied its last {count} entries of group {}: they may have been acknowledged, and their files \
             are not listed. Keep a copy of its data directory if they matter",
            node.name, group.name
        )
    })
}

/// The groups with their present members. Only replicas that are no members any more are left as `inside`.
async fn replicas<'a>(operator: &Operator<'a>, region: &Region) -> Result<(Vec<Standing<'a>>, Vec<Membership>)> {
    for node in operator.cluster.nodes.iter().filter(|node| node.region == region.name) {
        if operator.node_status(node.id).await.is_none() {
            let problem = format!("{0} does not answer: start it, or run `globalfs node remove {0} --lost`", node.name);
            return Err(Failure::new(Exit::Unavailable, problem));
        }
    }
    let (mut standings, mut all) = (risk::standings(operator, region).await, Vec::new());
    for Standing { group, inside, .. } in &mut standings {
        let members = operator.members(group).await?;
        inside.retain(|(node, _)| members.member(node.id).is_none());
        if let Some((node, _)) = inside.iter().find(|(_, replica)| ["primary", "late"].contains(&replica.role.as_str()))
        {
            let problem = format!(
                "{} may still take updates of group {}: connect it to the others, and try again",
                node.name, group.name
            );
            return Err(Failure::new(Exit::Unavailable, problem));
        }
        all.push(members);
    }
    Ok((standings, all))
}

/// The inodes of the old replicas that have changed since the survivors' last entry, by path.
async fn changed(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    lost: &Lost,
    standings: &[Standing<'_>],
) -> Result<Vec<(Vec<u8>, Changed)>> {
    let (endpoint, _) = client::endpoint(operator.cluster, client_options)?;
    let (mut names, bar) = (CrossCheck::new(Spill::default()), survey::bar(operator.shows_progress, "rows"));
    let mut found: BTreeMap<InodeId, Changed> = BTreeMap::new();
    // An entry of a journal bears the time at which it was answered, up to a deadline before it was logged.
    let slack = u64::try_from((2 * operator.cluster.timeouts.deadline).as_nanos()).unwrap_or(u64::MAX);
    // The old replicas go first, so that their names count.
    let old = standings.iter().filter_map(|one| Some((one.group, one.inside.first()?.0, true)));
    let others = standings
        .iter()
        .filter(|one| one.inside.is_empty())
        .filter_map(|one| Some((one.group, one.outside.first()?.0, false)));
    for (group, node, is_old) in old.chain(others) {
        let since = lost.known_until_ns.get(&group.name).map_or(0, |until| until.saturating_sub(slack));
        let changed_since = is_old.then_some(TimeNs(i64::try_from(since).unwrap_or(0)));
        let see = |fact| {
            match fact {
                ScanFact::Changed(attr) => _ = found.insert(attr.ino, Changed { attr: *attr, pieces: Vec::new() }),
                ScanFact::Piece { ino, offset, len, source } => {
                    _ = found.entry(ino).and_modify(|file| file.pieces.push((offset, len, source)))
                }
                fact => names.add(group.id, fact)?,
            }
            Ok(())
        };
        survey::ask(&endpoint, (group, node), Survey { names: true, blobs: false, changed_since }, &bar, see).await?;
    }
    endpoint.close().await;
    bar.finish_and_clear();
    let mut new = BTreeSet::new();
    for (ino, inode) in &found {
        new.extend((!is_known(operator, &inode.attr).await?).then_some(*ino));
    }
    let mut paths = names.all_paths(&new).or_exit(Exit::Failed)?;
    let named = |(ino, inode): (InodeId, Changed)| {
        let path = paths.remove(&ino).and_then(|all| all.into_iter().min());
        (path.unwrap_or_else(|| format!("/inode-{ino}").into()), inode)
    };
    let mut changed: Vec<_> = found.into_iter().filter(|(ino, _)| new.contains(ino)).map(named).collect();
    changed.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(changed)
}

/// True if the cluster has the inode in the same state. Both sides may have given its number to different files.
async fn is_known(operator: &Operator<'_>, old: &Attr) -> Result<bool> {
    let ask = async |home| operator.client.query(home, ReadOp::GetAttr { ino: old.ino }).await.map_err(client_failure);
    let answer = match ask(old.home).await? {
        Err(OpError::Moved { home, .. }) => ask(home).await?,
        answer => answer,
    };
    let state = |attr: &Attr| (attr.btime, attr.ctime, attr.data_version);
    Ok(matches!(answer, Ok(ReadAnswer::Attr(now)) if state(&now) == state(old)))
}

async fn save(store: &BlobStore, folder: &Path, path: &[u8], inode: &Changed) -> anyhow::Result<PathBuf> {
    // It gets its name when it is whole: after a crash, a part of it would pass for the file.
    let unfinished = tempfile::Builder::new().prefix(".unfinished-").tempfile_in(folder);
    let unfinished = unfinished.context("it cannot be created")?;
    fill(store, unfinished.as_file(), inode).await?;
    let name = |unfinished: NamedTempFile, path: PathBuf| {
        if let Err(error) = DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(folder)) {
            return Err(PersistError { error, file: unfinished });
        }
        unfinished.persist_noclobber(&path).map(|_| path)
    };
    // This file system may refuse the name, or a path so long.
    let path = name(unfinished, folder.join(OsStr::from_bytes(&path[1..])))
        .or_else(|refused| name(refused.file, folder.join(format!("inode-{}", inode.attr.ino))))
        .map_err(|refused| refused.error)
        .context("it cannot be named")?;
    for above in path.ancestors().skip(1).take_while(|above| above.starts_with(folder)) {
        File::open(above)?.sync_all()?;
    }
    Ok(path)
}

async fn fill(store: &BlobStore, file: &File, Changed { attr, pieces }: &Changed) -> anyhow::Result<()> {
    file.set_len(attr.size)?;
    for (offset, len, source) in pieces {
        let len = u32::try_from(*len).unwrap_or(u32::MAX);
        let bytes = match source {
            Source::Zero => continue,
            Source::Inline(bytes) => bytes.slice(..bytes.len().min(len as usize)),
            Source::Blob(range) => {
                store.get(&blob_ref((*range).into()), range.start..range.start.saturating_add(len)).await?
            }
        };
        file.write_all_at(&bytes, *offset)?;
    }
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_nanos(attr.mtime.0.max(0).unsigned_abs()))?;
    Ok(file.sync_all()?)
}

/// Deletes the old replicas and takes the region back. Returns why it lacks learners, if it does.
async fn rejoin<'a>(
    operator: &Operator<'_>,
    file: &Cluster,
    region: &Region,
    groups: impl Iterator<Item = (&'a Standing<'a>, Membership)>,
) -> Result<Option<String>> {
    for (Standing { group, inside, .. }, members) in groups {
        for (node, _) in inside {
            if !operator.unhost(group, node.id, members.clone()).await? {
                return Err(Failure::new(
                    Exit::Unavailable,
                    format!("{} does not answer: run the command again, with a new folder to save to", node.name),
                ));
            }
        }
    }
    let mark = |next: &mut Topology, _| {
        next.regions.iter_mut().filter(|entry| entry.name == region.name).for_each(|entry| entry.lost = None);
        Ok(())
    };
    let cluster = &file.clone().with_topology(&topology::change(operator.client, file, mark).await?);
    Ok(follow::complete(&Operator { cluster, ..*operator }, false).await.problem)
}

fn show(region: &Region, updates: &[Update], has_returned: bool) {
    for Update { path, kind, problem, .. } in updates {
        say!("{path}{}", if *kind == "directory" && path != "/" { "/" } else { "" });
        problem.iter().for_each(|problem| tell!("globalfs: {path} is not saved: {problem}"));
    }
    let (name, saved) = (&region.name, updates.iter().filter(|update| update.saved.is_some()).count());
    tell!("{} files and directories have updates that only {name} has; {saved} files are saved", updates.len());
    match has_returned {
        true => tell!(
            "{name} is back: run `globalfs data scrub {name}`, and `globalfs group replace` to move its groups home"
        ),
        false => tell!("with --save DIR --yes they are saved, its old replicas are deleted, and it returns"),
    }
}
