//! Keeps `.snapshots` from revealing files that a directory further up protected at the time of the snapshot.
//!
//! The kernel checks only the directories that lead to `.snapshots` now. So the *top*, the past directory that an entry
//! of `.snapshots` shows, gets a narrower mode if one of its ancestors was *closed* then (its group or others could not
//! enter it) and no longer guards the directory in the same way.

use std::time::Duration;

use metadata::wire::outcome::OpError;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, InodeId};
use multicast::Moment;
use multicast::ids::GroupId;

use super::Engine;
use crate::errno::Errno;
use crate::error::{Error, Result};

/// How many forwarding rows are followed.
const MOVES_MAX: usize = 16;
/// Bounds the search for ancestors: their groups may be cut off, while the directory's own group can be read.
const ANCESTORS_TIMEOUT: Duration = Duration::from_secs(5);
/// The most ancestors that are read. No path has more names.
const DEPTH_MAX: usize = 2048;
/// The permissions of the group and of others to enter a directory.
const ENTER_BITS: u16 = 0o011;

impl Engine {
    /// A directory's attributes at a moment, or else now. `None` if it does not exist, or is not this tenant's to see.
    /// The search begins in the group `likely`.
    pub(super) async fn directory_at(
        &self,
        ino: InodeId,
        likely: GroupId,
        moment: Option<Moment>,
    ) -> Result<Option<Box<Attr>>> {
        let op = ReadOp::GetAttr { ino };

        // The directory may have come to its present home after that moment, so the group of its birth is tried next.
        let (mut home, mut other) = (likely, Some(ino.birth_group()).filter(|birth| *birth != likely));
        for _ in 0..MOVES_MAX {
            let read = match moment {
                Some(moment) => self.read_then(home, moment, &op).await,
                None => self.read_behind(home, op.clone(), None).await,
            };
            match read {
                Ok(Ok(ReadAnswer::Attr(attr))) if attr.nlink > 0 => return Ok(Some(attr)),
                Ok(Err(OpError::Moved { home: then, .. })) => home = then,
                // `ESTALE` comes from a deleted group, which had no history left.
                Ok(_) | Err(Error::Posix(Errno::ESTALE)) => match other.take() {
                    Some(birth) => home = birth,
                    None => break,
                },
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// The ancestors of `dir`, the nearest first, as far as they can be found.
    async fn ancestors_at(&self, dir: &Attr, moment: Option<Moment>) -> Result<Vec<Attr>> {
        let mut found = Vec::<Attr>::new();
        while let &Attr {
            ino,
            parent: Some(parent),
            home,
            ..
        } = found.last().unwrap_or(dir)
            && ino != InodeId::ROOT
            && found.len() < DEPTH_MAX
        {
            let likely = if parent == InodeId::ROOT { GroupId::GLOBAL } else { home };
            let Some(above) = self.directory_at(parent, likely, moment).await? else {
                break;
            };
            found.push(*above);
        }
        Ok(found)
    }

    /// Narrows the mode of a past directory if an ancestor kept users out then, and does not guard it now. If the
    /// ancestors cannot be read, only the owner keeps access.
    pub(super) async fn guard_past_top(&self, top: &mut Attr, moment: Moment) {
        if let Some(mode) = self.past.recent.lock().mode(top.ino, moment) {
            top.mode = mode;
            return;
        }
        let found = tokio::time::timeout(ANCESTORS_TIMEOUT, self.guarded_mode(top, moment)).await;
        top.mode = found.ok().and_then(Result::ok).unwrap_or(top.mode & !0o077);
        self.past.recent.lock().note_mode(top.ino, moment, top.mode);
    }

    async fn guarded_mode(&self, top: &Attr, moment: Moment) -> Result<u16> {
        let mut closed = self.ancestors_at(top, Some(moment)).await?;
        closed.retain(|dir| dir.mode & ENTER_BITS != ENTER_BITS);
        if closed.is_empty() {
            return Ok(top.mode);
        }
        let present = match self.directory_at(top.ino, top.home, None).await? {
            Some(now) => self.ancestors_at(&now, None).await?,
            None => Vec::new(),
        };
        Ok(narrowed(top, &closed, &present))
    }
}

/// The mode of `top`, given its ancestors that were `closed` then and its `present` ones. For a closed ancestor that no
/// longer guards it, only the owner keeps access, or nobody if that ancestor had another owner. An ACL cannot grant
/// more: without permissions for the group, the kernel ignores it.
fn narrowed(top: &Attr, closed: &[Attr], present: &[Attr]) -> u16 {
    let guards_alike = |then: &Attr, now: &Attr| {
        (now.ino, now.uid, now.gid) == (then.ino, then.uid, then.gid) && now.mode & !then.mode & ENTER_BITS == 0
    };
    let lifted = closed
        .iter()
        .filter(|then| !present.iter().any(|now| guards_alike(then, now)));
    lifted.fold(top.mode, |mode, then| {
        mode & if then.uid == top.uid { !0o077 } else { !0o777 }
    })
}
