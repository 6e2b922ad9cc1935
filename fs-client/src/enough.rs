//! Waits until enough regions have received a blob or a group's log entries. A `Need` names the candidate regions and
//! how many of them must succeed. The fastest ones count, so a slow or dead region delays nothing if others suffice.

use client_core::copies::{Attempt, Need, Tally};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::errno::Errno;
use crate::error::Result;

/// Tries all regions at once, and cancels the rest when the need is met or cannot be met. An attempt returns true on
/// success, and false if its region is [exempt](Attempt::Exempt): it has no replica of the group, and needs none.
pub(crate) async fn enough<R, F>(need: Need<R>, attempt: impl FnMut(R) -> F) -> Result<()>
where
    F: Future<Output = Result<bool>>,
{
    let (mut tally, mut failure) = (Tally::new(&need), None);
    let mut attempts: FuturesUnordered<F> = need.among.into_iter().map(attempt).collect();
    while tally.verdict().is_none()
        && let Some(ended) = attempts.next().await
    {
        tally.note(match ended {
            Ok(true) => Attempt::Done,
            Ok(false) => Attempt::Exempt,
            Err(error) => {
                tracing::debug!(%error, "a file has not reached one region of its policy; other regions may have it");
                failure = Some(error);
                Attempt::Failed
            }
        });
    }
    if tally.verdict() == Some(true) {
        Ok(())
    } else {
        Err(failure.unwrap_or(Errno::EIO.into()))
    }
}
