//! Repeats the surveys of groups into which files have moved. A *survey* reads what all files of one group refer to,
//! such as their blobs.
//!
//! The groups are surveyed one after the other. A file that moves from a later group to an earlier one is then in no
//! survey, and a command could give up the last copy of its contents. Each group keeps checksums of the files that have
//! departed and arrived. They are read between the *passes* over the groups, and each group with an arrival is surveyed
//! again, until nothing has moved during a pass. A file is found by the first pass during which it does not move.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::Group;
use futures::future::join_all;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::values::Moves;
use multicast::ids::GroupId;
use tokio::time::{sleep, timeout};

use crate::operator::Operator;

/// Where files move all the time, no pass is without moves, so the passes are limited. A file is then missed only if it
/// moves during each of them.
const PASSES_MAX: usize = 5;
/// The time for a file that has left one group to arrive in the other.
const ARRIVAL_TIME: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The checksums of the groups that have answered.
type Checksums = BTreeMap<GroupId, Moves>;

/// Yields the groups to survey: all of them, and then those that need it again.
pub(crate) struct Passes<'a> {
    operator: &'a Operator<'a>,
    /// The groups that are left of this pass, the next one last.
    waiting: Vec<&'a Group>,
    /// The checksums that were read before this pass; `None` if moves are ignored.
    checksums: Option<Checksums>,
    passes: usize,
    has_given_up: bool,
}

impl<'a> Passes<'a> {
    pub async fn begin(operator: &'a Operator<'a>) -> Passes<'a> {
        Passes {
            checksums: Some(read_checksums(operator).await),
            ..Passes::single(operator)
        }
    }

    /// Yields each group once, for a report that must not wait for groups that are down.
    pub fn single(operator: &'a Operator<'a>) -> Passes<'a> {
        let waiting = Vec::from_iter(operator.cluster.groups.iter().rev());
        Passes {
            operator,
            waiting,
            checksums: None,
            passes: 1,
            has_given_up: false,
        }
    }

    /// The next group to survey, or `None` at the end. Call this only when the survey of the previous group has ended.
    pub async fn next(&mut self) -> Option<&'a Group> {
        let groups = &self.operator.cluster.groups;
        while self.waiting.is_empty() {
            let before = self.checksums.take()?;
            let now = read_checksums(self.operator).await;
            if now == before && now.len() == groups.len() {
                return None;
            }
            if self.passes == PASSES_MAX {
                self.has_given_up = true;
                return None;
            }

            self.waiting.extend(
                groups
                    .iter()
                    .rev()
                    .filter(|group| may_have_arrival(group.id, &before, &now)),
            );
            self.checksums = Some(now);
            self.passes += 1;
            sleep(ARRIVAL_TIME).await;
        }
        self.waiting.pop()
    }

    /// Why a file may be in none of the surveys, if so.
    pub fn problem(&self) -> Option<String> {
        let problem = "files kept moving between groups, or a group did not answer, so a file may have been missed: \
                       delete nothing until `globalfs fsck --online` has succeeded";
        self.has_given_up.then(|| problem.to_owned())
    }
}

/// True if a file has arrived in the group between the two readings, or if the group did not answer one of them.
fn may_have_arrival(group: GroupId, before: &Checksums, now: &Checksums) -> bool {
    before
        .get(&group)
        .zip(now.get(&group))
        .is_none_or(|(before, now)| before.arrived != now.arrived)
}

async fn read_checksums(operator: &Operator<'_>) -> Checksums {
    let read = async |group: GroupId| {
        operator.client.catch_up_with(group).await.ok()?;
        // The question names no blobs, because only the checksums that come with its answer are needed.
        match operator
            .client
            .query(group, ReadOp::BlobsInUse { blobs: Vec::new() })
            .await
        {
            Ok(Ok(ReadAnswer::BlobsInUse { moves, .. })) => Some((group, moves)),
            _ => None,
        }
    };
    let answers = join_all(
        operator
            .cluster
            .groups
            .iter()
            .map(|group| timeout(ANSWER_TIMEOUT, read(group.id))),
    )
    .await;
    answers.into_iter().filter_map(|answer| answer.ok()?).collect()
}
