//! The invariants on copies of blobs: every referenced blob is in some bucket, every region that a policy names has a
//! stored or pending copy, and in the end all copies are made and all garbage is collected.
//!
//! `held` lists the blobs that a group refers to now or in its history, each with the regions that have it or are to
//! get it. `live` lists only those that files refer to now. `objects` is what the buckets really have. The *mirror* is
//! a lagging copy of all groups. `has` tests for a planted bug, which the checks must find.

use metadata::MemStore;
use metadata::rows::compaction;
use metadata::wire::compaction::Wear;
use metadata::wire::copies::Places;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, InodeId};
use multicast::ids::GroupId;

use super::groups::{held, live};
use super::{BucketBug, Checked, GROUPS, REGIONS, World};

impl World {
    /// Checks the invariants that must hold after each event.
    pub(super) fn check(&self) -> Checked {
        for group in GROUPS {
            // A group's policy is owed only once the group has applied it to all extents. Blobs that only history
            // refers to get it in a later pass (`applies_policy`).
            let policy = self
                .groups
                .status(group)?
                .policy
                .filter(|policy| policy.unscanned.is_none())
                .unwrap_or_default();
            let present = live([self.groups.store(group)])?;
            let history = self.groups.read(group, &ReadOp::History)?;
            let covers_past = matches!(history, ReadAnswer::History(status) if !status.recorder.applies_policy);
            for (ino, blob, places) in held(self.groups.store(group))? {
                let is_present = present.contains(&(ino, blob.id));
                let own = self
                    .files
                    .iter()
                    .filter(|file| is_present && file.node.ino == ino)
                    .flat_map(|file| &file.regions);
                let of_group = policy.regions.iter().filter(|_| is_present || covers_past);
                let is_wanted = |region: &&u16| places.wanted().any(|wanted| wanted == **region);
                if let Some(region) = of_group.chain(own).find(|region| !is_wanted(region)) {
                    return Err(format!(
                        "region {region} has no pending or stored copy of {} of group {group}",
                        blob.id
                    ));
                }
                self.check_places(group, blob.id, &places)?;
            }
        }
        self.mirror
            .stores
            .iter()
            .try_for_each(|store| self.check_stored(store, "the mirror"))?;
        self.check_given_up()
    }

    pub(super) fn check_stored(&self, store: &MemStore, whose: &str) -> Checked {
        match held(store)?.iter().find(|(_, blob, _)| !self.is_stored(blob.id)) {
            Some((ino, blob, _)) => Err(format!(
                "file {ino} of {whose} refers to {}, which no bucket has",
                blob.id
            )),
            None => Ok(()),
        }
    }

    /// Compares a group's record of a blob's copies with the buckets. A lost object still counts as stored while the
    /// group cannot know of the loss.
    fn check_places(&self, group: GroupId, blob: BlobId, places: &Places) -> Checked {
        let may_count =
            |region: u16| self.objects.contains(&(region, blob)) || self.unnoticed.contains(&(group, region, blob));
        if !self.is_stored(blob) {
            return Err(format!("{blob} of group {group} has left its last bucket"));
        }
        if let Some(region) = places.stored.iter().find(|region| !may_count(**region)) {
            return Err(format!(
                "group {group} records {blob} as stored in region {region}, which lacks it"
            ));
        }
        let counted = if self.has(BucketBug::RiskCountsPending) {
            places.wanted().collect()
        } else {
            places.stored.clone()
        };
        for lost in REGIONS {
            let is_at_risk = counted.iter().all(|region| *region == lost);
            if !is_at_risk && !REGIONS.into_iter().any(|other| other != lost && may_count(other)) {
                return Err(format!("{blob} is only in region {lost}, and not listed as at risk"));
            }
        }
        Ok(())
    }

    /// Checks that all background work has finished, long after the last update and fault.
    pub(super) fn check_end(&self) -> Checked {
        let stores = GROUPS
            .into_iter()
            .map(|group| (group, self.groups.store(group)))
            .collect();
        if let Some(violation) = metadata::check::check(&stores)
            .map_err(|error| error.to_string())?
            .first()
        {
            return Err(violation.to_string());
        }
        let usage = [self.usage(GROUPS[0])?, self.usage(GROUPS[1])?];
        for (group, (_, garbage)) in GROUPS.into_iter().zip(&usage) {
            if metadata::rows::history::needs_beats(self.groups.store(group)) != Ok(false) {
                return Err(format!("group {group} keeps past rows after history was switched off"));
            }
            let status = self.groups.status(group)?;
            if status
                .backlogs
                .iter()
                .any(|(_, backlog)| backlog.pending() + backlog.bytes > 0)
            {
                return Err(format!("group {group} never completes its copies: {status:?}"));
            }
            for (_, blob, places) in held(self.groups.store(group))? {
                if let Some(region) = places
                    .wanted()
                    .find(|region| !self.objects.contains(&(*region, blob.id)))
                {
                    return Err(format!("region {region} never gets {} of group {group}", blob.id));
                }
            }
            let marked =
                compaction::candidates(self.groups.store(group), InodeId(0)).map_err(|error| error.to_string())?;
            if let Some(file) = marked.files.iter().find(|file| file.candidate.wear != Wear::default()) {
                return Err(format!(
                    "file {} of group {group} stays marked for compaction",
                    file.ino
                ));
            }
            if let Some(blob) = garbage
                .iter()
                .find(|blob| usage.iter().all(|(used, _)| !used.contains(blob)))
            {
                return Err(format!("{blob} of group {group} is never collected"));
            }
        }
        Ok(())
    }
}
