//! Answers a simulated application's reads from the shipped cache, as a mount's file system layer does.

use client_core::cache::Cache;
use metadata::wire::read::{ReadAnswer, ReadOp};
use multicast::ids::GroupId;

use crate::planted::Bug;

/// Returns the read that the cache can answer and its answer, or `None` on a miss. The checker verifies that pair, so
/// the read may differ from `op`: of a file's content only the attributes are checked. `bug` is the run's deliberate
/// defect, if it has one.
pub fn answer(cache: &Cache, group: GroupId, op: &ReadOp, bug: Option<Bug>) -> Option<(ReadOp, ReadAnswer)> {
    match op {
        ReadOp::Lookup { parent, name } => {
            let found = cache.dirent(group, *parent, name)?;
            Some((op.clone(), ReadAnswer::Lookup(found.map(|dirent| (dirent, None)))))
        }
        ReadOp::GetAttr { ino } => {
            let attr = cache.attr(group, *ino)?;
            Some((op.clone(), ReadAnswer::Attr(Box::new((*attr).clone()))))
        }
        ReadOp::Content { ino, .. } => {
            let map = cache.map(group, *ino)?;
            Some((
                ReadOp::GetAttr { ino: *ino },
                ReadAnswer::Attr(Box::new(map.attr.clone())),
            ))
        }
        // With this bug the client takes a listing's first page for all of it. That is to show in lookups that miss
        // existing names, so listings bypass the cache.
        ReadOp::ReadDir { .. } if bug == Some(Bug::PieceForWhole) => None,
        ReadOp::ReadDir { dir, after, limit, .. } => {
            let page = cache.page(group, *dir, *after)?;
            let rest = page.rest(*after);
            let entries = rest[..rest.len().min(*limit as usize)].to_vec();
            let end = page.end && entries.len() == rest.len();
            // A page that was asked for with another limit may be shorter than this one, and not the last.
            let limit = if end { *limit } else { entries.len() as u32 };
            let op = ReadOp::ReadDir {
                dir: *dir,
                after: *after,
                limit,
                plus: false,
            };
            Some((op, ReadAnswer::Entries { entries, end }))
        }
        _ => None,
    }
}
