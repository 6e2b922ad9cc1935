//! One round of a replicator's worker: the copies of one claim, and what their failures mean for the next claim.
//!
//! A *slice* is a blob that stands for a range of an object in a *source*, an outside bucket that was imported. Its owner
//! may deny or delete objects, or switch it off. One worker copies both slices and what programs have written, so a
//! source's trouble must not delay the latter. The cluster's own blobs therefore go first, a source that does not answer
//! is not asked again in the same round, and the worker backs off only for the failures of the cluster's own buckets.

use std::collections::BTreeMap;

use datastore::{Error, ErrorClass};
use metadata::wire::copies::{CopyReport, CopyTask, REASON_BYTES_MAX};
use metadata::wire::types::BlobRef;

/// What the copies of a claim have come to so far.
#[derive(Default)]
pub(crate) struct Round {
    pub(crate) reports: Vec<CopyReport>,
    /// The slices whose objects their sources no longer have.
    pub(crate) gone: Vec<BlobRef>,
    /// The sources that have not answered, by name, each with the failure.
    silent_sources: BTreeMap<String, String>,
    /// The first failure that was not the read of a slice.
    own_failure: Option<String>,
}

/// How a round has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// It had no task.
    Idle,
    /// At least one copy was made.
    Progress,
    /// It had only slices, and could read none.
    SourcesFailed(String),
    /// No copy was made, and the cluster's own buckets are among the causes.
    BucketsFailed(String),
}

/// Moves the slices behind the other tasks.
pub(crate) fn put_slices_last(tasks: &mut [CopyTask]) {
    tasks.sort_by_key(|task| task.blob.slice().is_some());
}

impl Round {
    /// Reports a task as failed, and returns true, if its source has not answered in this round.
    pub(crate) fn skip_if_silent(&mut self, task: &CopyTask) -> bool {
        let Some(slice) = task.blob.slice() else { return false };
        let Some(failure) = self.silent_sources.get(&slice.object.source) else {
            return false;
        };
        self.report(
            task,
            Some(format!("postponed, because its source has failed: {failure}")),
        );
        true
    }

    /// Takes the result of a copy.
    pub(crate) fn note(&mut self, task: &CopyTask, copied: Result<(), Error>) {
        let Err(error) = copied else {
            return self.report(task, None);
        };
        match (task.blob.slice(), &error) {
            (Some(_), _) if error.is_object_gone() => self.gone.push(task.blob.clone()),
            (Some(slice), Error::Get { class, .. }) => {
                if *class == ErrorClass::Retry {
                    self.silent_sources
                        .insert(slice.object.source.clone(), error.to_string());
                }
            }
            _ => {
                self.own_failure.get_or_insert_with(|| error.to_string());
            }
        }
        self.report(task, Some(error.to_string()));
    }

    pub(crate) fn ending(&self) -> Ending {
        if self.reports.iter().any(|report| report.failure.is_none()) {
            return Ending::Progress;
        }
        if let Some(failure) = &self.own_failure {
            return Ending::BucketsFailed(failure.clone());
        }
        match self.reports.iter().find_map(|report| report.failure.clone()) {
            Some(failure) => Ending::SourcesFailed(failure),
            None => Ending::Idle,
        }
    }

    fn report(&mut self, task: &CopyTask, failure: Option<String>) {
        self.reports.push(CopyReport {
            blob: task.blob.id,
            number: task.number,
            failure: failure.map(shortened),
        });
    }
}

fn shortened(mut reason: String) -> String {
    while reason.len() > REASON_BYTES_MAX {
        reason.pop();
    }
    reason
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use datastore::{BucketAttempt, Region};
    use metadata::wire::types::{BlobId, Slice, SourceObject, Tag};

    use super::*;

    fn slice_of(source: &str) -> CopyTask {
        let object = SourceObject {
            source: source.into(),
            key: "key".into(),
            tag: Tag::new("1", None).unwrap(),
            size: 10,
        };
        let slice = Slice {
            object,
            offset: 0,
            is_exempt: false,
        };
        CopyTask {
            number: 1,
            blob: BlobRef::of_slice(BlobId::new(0, 5, 1), slice),
            may_exist: false,
        }
    }

    fn own_blob() -> CopyTask {
        let mut task = slice_of("lake");
        task.blob = task.blob.without_source();
        task
    }

    fn failed_read(class: ErrorClass) -> Result<(), Error> {
        let attempt = BucketAttempt {
            region: None,
            url: "s3://lake/key".into(),
            attempts: 1,
            reason: "no".into(),
        };
        Err(Error::Get {
            id: BlobId::new(0, 5, 1),
            tried: [attempt].into(),
            class,
        })
    }

    #[test]
    fn own_blobs_go_first() {
        let mut tasks = [slice_of("b"), own_blob(), slice_of("a")];
        put_slices_last(&mut tasks);
        assert_eq!(tasks, [own_blob(), slice_of("b"), slice_of("a")]);
    }

    #[test]
    fn denied_object_affects_no_other_and_causes_no_backoff() {
        let mut round = Round::default();
        round.note(&slice_of("lake"), failed_read(ErrorClass::Caller));
        assert!(!round.skip_if_silent(&slice_of("lake")));
        assert!(matches!(round.ending(), Ending::SourcesFailed(_)));
        assert!(round.gone.is_empty());
    }

    #[test]
    fn silent_source_loses_only_its_own_slices_and_each_is_reported() {
        let mut round = Round::default();
        round.note(&slice_of("lake"), failed_read(ErrorClass::Retry));
        assert!(round.skip_if_silent(&slice_of("lake")));
        assert!(!round.skip_if_silent(&slice_of("other")));
        assert!(!round.skip_if_silent(&own_blob()));
        assert_eq!(round.reports.len(), 2);
        assert!(matches!(round.ending(), Ending::SourcesFailed(_)));
    }

    #[test]
    fn only_missing_slices_are_gone() {
        let mut round = Round::default();
        round.note(&slice_of("lake"), failed_read(ErrorClass::Missing));
        round.note(&own_blob(), failed_read(ErrorClass::Missing));
        assert_eq!(round.gone, [slice_of("lake").blob]);
    }

    #[test]
    fn failing_target_causes_a_backoff_until_a_copy_succeeds() {
        let mut round = Round::default();
        assert_eq!(round.ending(), Ending::Idle);
        round.note(&slice_of("lake"), Err(Error::NoBucket { region: Region(1) }));
        assert!(matches!(round.ending(), Ending::BucketsFailed(_)));
        round.note(&own_blob(), Ok(()));
        assert_eq!(round.ending(), Ending::Progress);
    }
}
