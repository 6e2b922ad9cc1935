//! Takes, lists, deletes and schedules snapshots.
//!
//! A *moment* is a logical time that names one consistent state of all groups. While history is on, the groups keep
//! every moment of the recent *window*; the *horizon* is the last moment before it. A snapshot copies nothing: it is a
//! name for a moment in the global group's *catalog*, and keeps that moment beyond the window.
//!
//! The *retention* tells the other groups which moments to keep. A group that has not received the latest one only
//! keeps too much, so a snapshot succeeds even if some groups do not answer.

use std::time::Duration;

use cluster::config::{Cluster, Group};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_client::bookmark::format_time;
use fs_client::connect::client_failure;
use fs_client::{Client, GroupId};
use futures::future::join_all;
use metadata::wire::history::{
    Bookmark, CatalogChange, HistoryStatus, Period, SNAPSHOT_NAME_BYTES_MAX, SNAPSHOTS_MAX, Snapshot, is_snapshot_name,
};
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::TimeNs;
use multicast::Moment;
use serde::Serialize;

use super::{briefly, change, ensure_on, of_group, refused, send};

/// The largest count of `monthly`. Months are kept as weeks, and this many stay within the limit of 1,000 per period.
const MONTHS_MAX: u16 = 216;

/// The snapshot to take.
pub struct Plan<'a> {
    /// Its name.
    pub name: &'a str,
    /// A Unix second in the window, instead of the present.
    pub at: Option<u32>,
    /// It is deleted after this time.
    pub lifetime: Option<Duration>,
}

/// A snapshot, as users see it.
#[derive(Debug, Serialize)]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// The time of its state.
    pub time: String,
    /// The time until it is deleted.
    pub expires_in_seconds: Option<u64>,
    /// The schedule that has taken it.
    pub schedule: Option<&'static str>,
}

/// Takes a snapshot. Returns the groups that did not answer: their parts follow their own clocks.
pub async fn create(client: &Client, cluster: &Cluster, plan: &Plan<'_>, progress: &Progress) -> Result<Vec<String>> {
    let name = plan.name;
    if !is_snapshot_name(name) {
        let problem = format!(
            "{name:?} cannot name a snapshot: use letters, digits and -_.:+, begin with a letter or digit, and stay within {SNAPSHOT_NAME_BYTES_MAX} bytes"
        );
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    if plan.lifetime.is_some_and(|lifetime| lifetime.as_secs() == 0) {
        let problem = "that snapshot would expire at once: give at least 1s, or leave out --expires to keep it";
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    let (moment, mut silent) = match plan.at {
        Some(second) => (resolve(client, second).await?, Vec::new()),
        None => present(client, cluster, progress).await?,
    };
    // Updates that begin after this command must not fall into the snapshot.
    client.advance_moment(moment.next());
    let time = plan.at.map(|second| TimeNs(i64::from(second) * 1_000_000_000));
    let lifetime_s = plan
        .lifetime
        .map(|lifetime| u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX));
    let named = CatalogChange::Snapshot {
        name: name.into(),
        moment,
        time,
        lifetime_s,
    };
    change(client, named).await?.map_err(|errno| match errno {
        Errno::Exists => Failure::new(
            ErrorKind::Conflict,
            format!("there is a snapshot {name} already: delete it, or choose another name"),
        ),
        Errno::NoSpace => Failure::new(
            ErrorKind::Conflict,
            format!("there are {SNAPSHOTS_MAX} snapshots, which is the limit: delete some"),
        ),
        Errno::StaleHandle => Failure::new(
            ErrorKind::Conflict,
            "that time has just left the window: choose a later one",
        ),
        errno => refused(errno),
    })?;
    // The snapshot exists now, so nothing below may fail the command.
    let retention = briefly(of_group(client, GroupId::GLOBAL))
        .await
        .unwrap_or_default()
        .retention;
    let tell = async |group: &Group| {
        briefly(send(client, group, &retention))
            .await
            .is_none()
            .then(|| group.name.clone())
    };
    let told = join_all(
        cluster
            .groups
            .iter()
            .filter(|group| !silent.contains(&group.name))
            .map(tell),
    )
    .await;
    silent.extend(told.into_iter().flatten());
    Ok(silent)
}

/// Returns a moment that includes every update that the groups have acknowledged, and the names of the groups that did
/// not answer.
pub(super) async fn present(client: &Client, cluster: &Cluster, progress: &Progress) -> Result<(Moment, Vec<String>)> {
    let HistoryStatus { retention, .. } = ensure_on(client, cluster, progress).await?;
    let catch_up = async |group: &Group| {
        // A group whose creation was interrupted may not keep history yet.
        let is_recording = of_group(client, group.id).await?.recorder.since.is_some();
        if is_recording {
            Ok(())
        } else {
            send(client, group, &retention).await
        }
    };
    let ask = async |group: &Group| briefly(catch_up(group)).await.is_none().then(|| group.name.clone());
    let silent = join_all(cluster.groups.iter().map(ask))
        .await
        .into_iter()
        .flatten()
        .collect();
    Ok((client.clock().moment().max(retention.horizon.next()), silent))
}

/// The moment of a Unix second. Fails if history does not keep that time.
pub(super) async fn resolve(client: &Client, second: u32) -> Result<Moment> {
    resolve_unless_older(client, second).await?.ok_or_else(|| {
        let time = format_time(i64::from(second) * 1_000_000_000);
        let problem =
            format!("{time} is before the window: `globalfs history status` shows the oldest time that is kept");
        Failure::new(ErrorKind::InvalidInput, problem)
    })
}

/// The moment of a Unix second; `None` if that is before the window.
pub(super) async fn resolve_unless_older(client: &Client, second: u32) -> Result<Option<Moment>> {
    let is_on = of_group(client, GroupId::GLOBAL).await?.catalog.is_complete;
    let time = format_time(i64::from(second) * 1_000_000_000);
    let problem = match client
        .query(GroupId::GLOBAL, ReadOp::Resolve(Bookmark::Second(second)))
        .await
    {
        Ok(Ok(ReadAnswer::Moment(moment))) => return Ok(Some(moment)),
        Err(error) => return Err(client_failure(error)),
        Ok(_) if !is_on => {
            format!("{time} is not kept, because history is off: `globalfs history on` keeps later times")
        }
        Ok(Err(OpError::Errno(Errno::OutOfRange))) => format!("{time} is in the future: check the time and its zone"),
        Ok(_) => return Ok(None),
    };
    Err(Failure::new(ErrorKind::InvalidInput, problem))
}

/// All snapshots, the oldest first.
pub async fn list(client: &Client) -> Result<Vec<Listed>> {
    let beats = of_group(client, GroupId::GLOBAL).await?.catalog.beats;
    let Ok(ReadAnswer::Snapshots(all)) = client
        .query(GroupId::GLOBAL, ReadOp::Snapshots)
        .await
        .map_err(client_failure)?
    else {
        return Err(refused(Errno::Malformed));
    };
    let listed = |Snapshot {
                      name,
                      time,
                      expires,
                      period,
                      ..
                  }| Listed {
        name,
        time: format_time(time.0),
        // Expiry is counted in *beats*, the log records that begin a new moment each second.
        expires_in_seconds: expires.map(|beat| beat.saturating_sub(beats)),
        schedule: period.map(Period::name),
    };
    Ok(all.into_iter().map(listed).collect())
}

/// Deletes a snapshot. The groups free its space in the background.
pub async fn delete(client: &Client, name: &str) -> Result {
    of_group(client, GroupId::GLOBAL).await?;
    change(client, CatalogChange::DropSnapshot { name: name.into() })
        .await?
        .map_err(|_| missing(name))
}

pub(super) fn missing(name: &str) -> Failure {
    Failure::new(
        ErrorKind::InvalidInput,
        format!("there is no snapshot {name:?}: see `globalfs snapshot list`"),
    )
}

/// A change of the schedule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScheduleChange {
    /// New counts for some periods, in the order of [`Period::ALL`].
    named: [Option<u16>; Period::ALL.len()],
    /// The weeks that cover the months which were named.
    weeks_min: u16,
}

impl ScheduleChange {
    /// Ends all periods.
    pub const OFF: ScheduleChange = ScheduleChange {
        named: [Some(0); Period::ALL.len()],
        weeks_min: 0,
    };

    /// The number of snapshots that `period` keeps after this change, if it kept `was` before.
    fn count(self, period: Period, was: u16) -> u16 {
        self.named[period as usize]
            .unwrap_or(was)
            .max(if period == Period::Weekly { self.weeks_min } else { 0 })
    }
}

/// Reads a schedule such as `hourly=24,daily=30`. Months are kept as the weeks that cover them.
pub fn parse_schedule(text: &str) -> std::result::Result<ScheduleChange, String> {
    let mut schedule = ScheduleChange::default();
    for part in text.to_lowercase().split(',') {
        if let Some(("monthly", count)) = part.split_once('=').map(|(name, count)| (name.trim(), count.trim())) {
            let months = count.parse::<u16>().ok().filter(|months| *months <= MONTHS_MAX);
            let months = months.ok_or_else(|| format!("{part:?} is not monthly=N with N up to {MONTHS_MAX}"))?;
            // A year spans at most 53 weeks.
            schedule.weeks_min = (months * 53).div_ceil(12);
            continue;
        }
        let parse = |(name, count): (&str, &str)| {
            let period = Period::ALL.into_iter().find(|period| period.name() == name.trim())?;
            Some((period, count.trim().parse().ok().filter(|count| *count <= 1000)?))
        };
        let problem = || format!("{part:?} is not hourly=N, daily=N, weekly=N or monthly=N with N up to 1000");
        let (period, count) = part.split_once('=').and_then(parse).ok_or_else(problem)?;
        schedule.named[period as usize] = Some(count);
    }
    Ok(schedule)
}

/// Changes the periods that are named. Snapshots of a period that ends stay until they are deleted.
pub async fn schedule(client: &Client, cluster: &Cluster, wanted: ScheduleChange, progress: &Progress) -> Result {
    let old = of_group(client, GroupId::GLOBAL).await?.catalog.schedule;
    let (mut new, mut losses) = (old, Vec::new());
    for period in Period::ALL {
        let (name, was) = (period.name(), old[period as usize]);
        let count = wanted.count(period, was);
        new[period as usize] = count;
        let news = format!(
            "the schedule of the whole volume {} goes from {was} to {count} {name} snapshots",
            cluster.name
        );
        match count {
            0 if was > 0 => losses.push(format!("{news}: no more are taken")),
            _ if count < was => losses.push(format!("{news}: the older ones are deleted when the next is taken")),
            _ if count > was => progress.notice(news),
            1.. if wanted.named[period as usize].is_none() => {
                progress.notice(format!(
                    "the {was} {name} snapshots stay in the schedule; {name}=0 ends them"
                ));
            }
            _ => {}
        }
    }
    if new == old {
        return Ok(());
    }
    progress.confirm(losses).await?;
    ensure_on(client, cluster, progress).await?;
    change(client, CatalogChange::SetSchedule(new)).await?.map_err(refused)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn months_of_a_schedule_are_the_weeks_that_cover_them() {
        let counts = |text, was| Period::ALL.map(|period| parse_schedule(text).unwrap().count(period, was));
        assert_eq!(counts("Hourly=24, daily = 30, monthly=12", 0), [24, 30, 53]);
        assert_eq!(
            ["monthly=1,weekly=8", "weekly=2,monthly=1"].map(|text| counts(text, 9)),
            [[9, 9, 8], [9, 9, 5]]
        );
        assert_eq!(counts("monthly=3", 52), [52; 3], "months take no weekly snapshots away");
        assert!(
            ["monthly=217", "monthly", "yearly=1"]
                .iter()
                .all(|text| parse_schedule(text).is_err())
        );
    }
}
