//! The audit trail's lines about updates. They have names and attributes, but no contents, values of xattrs or secrets.

use std::borrow::Cow;
use std::collections::BTreeMap;

use metadata::Store;
use metadata::rows::sessions::owner_of;
use metadata::wire::access::AccessChange;
use metadata::wire::codec;
use metadata::wire::copies::PolicyChange;
use metadata::wire::history::CatalogChange;
use metadata::wire::op::{FsOp, NewNode, SetAttr};
use metadata::wire::outcome::{Done, OpError};
use metadata::wire::registry::Subject;
use metadata::wire::subvolume::LedgerChange;
use multicast::Change;
use multicast::ids::GroupId;
use replica::AppliedBatch;
use serde::Serialize;
use serde_json::{Value, json};

#[derive(Serialize)]
struct Line<'a> {
    time: &'a str,
    event: &'static str,
    group: u16,
    index: u64,
    identity: Option<&'a str>,
    session: String,
    op: &'static str,
    names: Vec<Name<'a>>,
    inodes: Vec<u64>,
    #[serde(skip_serializing_if = "Value::is_null")]
    details: Value,
    outcome: &'a str,
}

#[derive(Serialize)]
struct Name<'a> {
    directory: u64,
    name: Cow<'a, str>,
    /// Only for a name that is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<&'a [u8]>,
}

/// The lines for the updates that a batch has executed. `before` is the state without the batch.
pub(super) fn lines(time: &str, group: GroupId, batch: &AppliedBatch, before: &impl Store) -> Vec<u8> {
    // The owners of sessions that this batch has opened are not in `before` yet.
    let mut identities: BTreeMap<_, _> = batch
        .opened()
        .iter()
        .map(|(session, identity)| (*session, Some(identity.clone())))
        .collect();
    let mut lines = Vec::new();
    for entry in batch.entries() {
        let (Change::Executed(command), Some(Ok(reply))) =
            (&entry.change, entry.reply.as_ref().map(|reply| &reply.result))
        else {
            continue;
        };
        let (Ok(op), Ok(result)) = (codec::decode_op(&command.payload), codec::decode_outcome(reply)) else {
            continue;
        };
        let outcome = match &result {
            Ok(_) => Cow::from("ok"),
            Err(OpError::Errno(errno)) => format!("{errno:?}").into(),
            Err(OpError::Exists(_)) => "Exists".into(),
            // A long write may have done a part.
            Err(OpError::Stale(_) | OpError::Moved { .. } | OpError::LockHeld { .. }) => "Retry".into(),
        };

        // A journal batch is recorded as those of its operations that have executed.
        let ops = match (op, &result) {
            (FsOp::Batch(journal), Ok(Done::Batch(done))) => journal
                .entries
                .iter()
                .take(done.executed as usize)
                .flat_map(|entry| codec::decode_op(&entry.op))
                .collect(),
            (op, _) => vec![op],
        };
        let session = command.id.session;
        let identity = identities
            .entry(session)
            .or_insert_with(|| Some(owner_of(before, session).ok()??.identity))
            .as_deref();

        for ((op, details), outline) in ops.iter().filter_map(|op| Some((describe(op)?, op.outline()))) {
            let names = outline.names.iter().map(|entry| Name {
                directory: entry.parent.ino.0,
                name: String::from_utf8_lossy(entry.name),
                bytes: str::from_utf8(entry.name).is_err().then_some(entry.name),
            });
            // An inode that is in the outcome but not in the operation is taken as newly created.
            let created = result
                .iter()
                .flat_map(Done::inodes)
                .map(|attr| attr.ino)
                .filter(|ino| outline.nodes.iter().all(|node| node.ino != *ino));
            let inodes = match &result {
                Ok(Done::Moved(moved)) => moved.iter().map(|ino| ino.0).collect(),
                _ => created
                    .chain(outline.nodes.iter().map(|node| node.ino))
                    .map(|ino| ino.0)
                    .collect(),
            };
            let (group, index, session, names) = (group.0, entry.index.0, session.to_string(), names.collect());
            let line = Line {
                time,
                event: "update",
                group,
                index,
                identity,
                session,
                op,
                names,
                inodes,
                details,
                outcome: &outcome,
            };
            serde_json::to_writer(&mut lines, &line).expect("encoding a line in memory cannot fail");
            lines.push(b'\n');
        }
    }
    lines
}

/// The operation's name in the trail, and its details. `None` for updates that change no file, name, right or setting.
pub(super) fn describe(op: &FsOp) -> Option<(&'static str, Value)> {
    let attributes = |set: &SetAttr| {
        let mode = set.mode.map(|mode| format!("{mode:o}"));
        json!({ "mode": mode, "uid": set.uid, "gid": set.gid, "size": set.size })
    };
    let plain = |name| (name, Value::Null);
    Some(match op {
        FsOp::Create {
            node: NewNode::Directory { .. } | NewNode::Resharded { .. },
            ..
        } => plain("mkdir"),
        FsOp::Create {
            node: NewNode::Subvolume { label, .. },
            ..
        } => ("mkdir", json!({ "subvolume": label })),
        FsOp::Create { .. } | FsOp::CreateWritten { .. } | FsOp::CreateNameless { .. } => plain("create"),
        FsOp::Link { .. } => plain("link"),
        FsOp::Publish(publish) if !publish.only_removes() => plain("publish"),
        FsOp::Unlink { .. } | FsOp::Publish(_) => plain("unlink"),
        FsOp::Rmdir { .. } => plain("rmdir"),
        FsOp::Rename { mode, .. } => ("rename", json!({ "mode": mode })),
        FsOp::Write { .. } => plain("write"),
        FsOp::WriteAndSet { set, .. } => ("write", attributes(set)),
        FsOp::SetAttr { set, .. } => ("setattr", attributes(set)),
        FsOp::SetXattr { name, .. } => ("setxattr", json!({ "name": String::from_utf8_lossy(name) })),
        FsOp::RemoveXattr { name, .. } => ("removexattr", json!({ "name": String::from_utf8_lossy(name) })),
        FsOp::Rewrite(_) => plain("compact"),
        FsOp::SetPlacement { placement: to, .. } | FsOp::MoveInode { to, .. } | FsOp::MoveInodes { to, .. } => {
            ("place", json!({ "group": to }))
        }
        FsOp::Policy {
            change: PolicyChange::Suspend { regions, .. },
            ..
        } => ("policy", json!({ "suspended": regions })),
        FsOp::Policy {
            change: PolicyChange::Source(change),
            ..
        } => ("policy", json!({ "source": change.source, "state": change.state })),
        FsOp::Policy {
            change:
                PolicyChange::Covered(_)
                | PolicyChange::Unregistered(_)
                | PolicyChange::Pin { .. }
                | PolicyChange::BucketReplaced(_)
                | PolicyChange::NewBucket { .. },
            ..
        } => return None,
        FsOp::SetData { regions, .. }
        | FsOp::Policy {
            change: PolicyChange::Replace { regions, .. },
            ..
        } => ("policy", json!({ "regions": regions })),
        FsOp::SetInodeData { policy, .. } | FsOp::SkipVolume { policy, .. } => (
            "policy",
            json!({ "regions": policy.regions, "sync": policy.sync, "only": policy.skips_volume }),
        ),
        FsOp::SetTopology { .. } => plain("topology"),
        FsOp::Ledger {
            label,
            change: LedgerChange::SetQuota(quota),
        } => ("quota", json!({ "subvolume": label, "quota": quota })),
        FsOp::Catalog(CatalogChange::BackedUp { .. } | CatalogChange::Quiet { .. }) => return None,
        FsOp::Register(change) if matches!(change.subject, Subject::Tree(_)) => plain("promise"),
        FsOp::Repair(repair) => ("repair", json!({ "repaired": repair.ino.0 })),
        FsOp::Catalog(change) => ("history", json!(change)),
        FsOp::Access(change) => match &**change {
            AccessChange::Join { tenant, name, .. } => ("join", json!({ "tenant": tenant, "machine": name })),
            AccessChange::Replace { summary, .. } => ("access", json!({ "change": summary })),
            AccessChange::Restore(_) => plain("access"),
        },
        FsOp::Lock { .. }
        | FsOp::ReleaseOrphans { .. }
        | FsOp::Collected { .. }
        | FsOp::StageMove { .. }
        | FsOp::CancelMove { .. }
        | FsOp::ReserveNumbers { .. }
        | FsOp::Register(_)
        | FsOp::Accessed { .. }
        | FsOp::Batch(_)
        | FsOp::Replicate { .. }
        | FsOp::Missing { .. }
        | FsOp::Import { .. }
        | FsOp::RewriteMany { .. }
        | FsOp::Compacted { .. }
        | FsOp::Retain { .. }
        | FsOp::Ledger { .. }
        | FsOp::Share { .. }
        | FsOp::Unprotect { .. } => return None,
    })
}
