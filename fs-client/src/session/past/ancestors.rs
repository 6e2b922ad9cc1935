//! Keeps `.snapshots` from showing what was behind a closed directory then. The kernel checks only the directories that
//! lead to it now.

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
/// Their groups may be cut off, while the directory's own can be read.
const ANCESTORS_TIMEOUT: Duration = Duration::from_secs(5);
/// No path has more names.
const DEPTH_MAX: usize = 2048;
/// The permissions of the group and of others to enter a directory.
const ENTER_BITS: u16 = 0o011;

impl Engine {
    /// A directory's attributes at a moment, or else now. `None` if it does not exist, or is not this tenant's to see.
    pub(super) async fn directory_at(
        &self,
        ino: InodeId,
        likely: GroupId,
        moment: Option<Moment>,
    ) -> Result<Option<Box<Attr>>> {
        let op = ReadOp::GetAttr { ino };
        // The directory may have come to its present home after that moment.
        let (mut home, mut other) = (likely, Some(ino.birth_group()).filter(|birth| *birth != likely));
        for _ in 0..MOVES_MAX {
            let read = match moment {
                Some(moment) => self.read_then(home, moment, &op).await,
                None => self.read_behind(home, op.clone(), None).await,
            };
            match read {
                Ok(Ok(ReadAnswer::Attr(attr))) if attr.nlink > 0 => return Ok(Some(attr)),
                Ok(Err(OpError::Moved { home: then, .. })) => home = then,
                // A deleted group had no history left.
                Ok(_) | Err(Error::Posix(Errno::ESTALE)) => match other.take() {
                    Some(birth) => home = birth,
                    None => break,
                },
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// The directories above one, as far as they can be found.
    async fn ancestors_at(&self, dir: &Attr, moment: Option<Moment>) -> Result<Vec<Attr>> {
        let mut found = Vec::<Attr>::new();
        while let &Attr { ino, parent: Some(parent), home, .. } = found.last().unwrap_or(dir)
            && ino != InodeId::ROOT
            && found.len() < DEPTH_MAX
        {
            let likely = if parent == InodeId::ROOT { GroupId::GLOBAL } else { home };
            let Some(above) = self.directory_at(parent, likely, moment).await? else { break };
            found.push(*above);
        }
        Ok(found)
    }

    /// Narrows the mode of a past directory if one above it kept users out then, and does not guard it now.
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

/// Without permissions for the group, the kernel ignores an ACL too.
fn narrowed(top: &Attr, closed: &[Attr], present: &[Attr]) -> u16 {
    let guards_alike = |then: &Attr, now: &Attr| {
        (now.ino, now.uid, now.gid) == (then.ino, then.uid, then.gid) && now.mode & !then.mode & ENTER_BITS == 0
    };
    let lifted = closed.iter().filter(|then| !present.iter().any(|now| guards_alike(then, now)));
    lifted.fold(top.mode, |mode, then| mode & if then.uid == top.uid { !0o077 } else { !0o777 })
}
