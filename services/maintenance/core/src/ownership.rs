//! Decides whether a cluster may delete from a bucket.
//!
//! A *founding* is the first start of a cluster. A node that is founded again by mistake forms a second cluster with
//! the name and certificates of the live one. The bucket's *stamp*, the object that names its owner, then fits both.
//! The second cluster knows none of the blobs, and would delete them all as *strays*: uploads that no file refers to.
//!
//! Each founding therefore draws an id, and *claims* its buckets by writing that id into them. Nothing is deleted from
//! a bucket with another founding's claim. A *clone*, which runs on a copy of a node's disk, has the same id as the
//! original, so `CloneDetector` covers that case.

use std::collections::BTreeSet;

/// What a node with a replica of `global` reports about its founding.
#[derive(Clone, Debug)]
pub struct Report {
    /// The node's name.
    pub node: String,
    /// The founding ids in its replica; `None` if that cannot be read.
    pub ids: Option<BTreeSet<u64>>,
    /// The node is the primary of `global`.
    pub is_primary: bool,
    /// When its disk was formatted; `None` if an older release did that.
    pub formatted_at_ms: Option<u64>,
}

/// Why it is not clear which cluster has been answering.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// No node answers, or a primary has yet to draw an id.
    Unknown,
    /// These two nodes are of different foundings. A client may have asked either whether a blob is in use.
    Split(String, String),
}

/// One founding of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founding {
    /// The ids that the founding has drawn. A claim with any of them is its own.
    ids: BTreeSet<u64>,
    /// When its oldest disk was formatted. `None` if it may have blobs of any age, after an upgrade or a restore.
    began_at_ms: Option<u64>,
}

/// Which founding a bucket belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Title {
    /// The bucket belongs to this founding.
    Own,
    /// Another founding has claimed the bucket.
    Foreign,
    /// The bucket has no claim. It belongs to this founding unless it has an unknown blob from before this time, in
    /// Unix milliseconds. Such a blob may belong to a cluster of an older release, which makes no claims.
    OwnUnlessUsedBefore(u64),
}

impl Founding {
    /// The founding that all reports agree on. A restore inherits its buckets with their blobs.
    pub fn of(reports: &[Report], is_restored: bool) -> Result<Founding, Doubt> {
        let with_ids = reports.iter().filter_map(|report| Some((report, report.ids.as_ref()?)));
        let (without, with): (Vec<_>, Vec<_>) = with_ids.partition(|(_, ids)| ids.is_empty());

        // The replicas of one log all have its first id, so disjoint sets of ids come from different foundings.
        if let Some((first, ids)) = with.first()
            && let Some((other, _)) = with.iter().find(|(_, others)| others.is_disjoint(ids))
        {
            return Err(Doubt::Split(first.node.clone(), other.node.clone()));
        }
        if reports.is_empty() || without.iter().any(|(report, _)| report.is_primary) {
            return Err(Doubt::Unknown);
        }

        // A node without an id may belong to the other cluster, so its age counts only if no node has an id.
        let oldest = with.iter().map(|(report, _)| report.formatted_at_ms).min();
        let oldest = oldest.or_else(|| reports.iter().map(|report| report.formatted_at_ms).min());
        Ok(Founding {
            ids: with.iter().flat_map(|(_, ids)| ids.iter().copied()).collect(),
            began_at_ms: oldest.flatten().filter(|_| !is_restored),
        })
    }

    /// The text with which this founding claims a bucket; `None` if no node has reported an id.
    #[must_use]
    pub fn claim(&self) -> Option<String> {
        self.ids.first().map(|id| format!("{id:x}"))
    }

    /// Judges a bucket by its claim. A bucket without a claim belongs to this founding if the first region's bucket
    /// does by its claim, `of_first_region`.
    #[must_use]
    pub fn title(&self, claim: Option<&[u8]>, of_first_region: Option<&[u8]>) -> Title {
        let is_own = |claim: &[u8]| {
            self.ids
                .iter()
                .any(|id| format!("{id:x}").as_bytes() == claim.trim_ascii())
        };
        match claim {
            Some(claim) if is_own(claim) => Title::Own,
            Some(_) => Title::Foreign,
            None if of_first_region.is_some_and(is_own) => Title::Own,
            None => self.began_at_ms.map_or(Title::Own, Title::OwnUnlessUsedBefore),
        }
    }
}

/// A process is alone once its signature has lasted this many rounds. A running clone replaces it within two.
const QUIET_ROUNDS: u32 = 3;

/// Detects a running clone of a cluster's only node. In a larger cluster, the other nodes recognise clones. In each
/// round the node reads one object of its bucket, and writes its process's random *signature* there unless the object
/// has it already. Two running processes thus keep overwriting each other's signatures.
#[derive(Clone, Copy, Debug, Default)]
pub struct CloneDetector {
    /// This process has written its signature. Before that, a foreign one may be left from the previous process.
    has_signed: bool,
    /// The rounds in a row that have found this process's signature.
    quiet_rounds: u32,
}

impl CloneDetector {
    /// Notes whether a round has found this process's signature; `None` if it has found no signature at all. Returns
    /// true if another process has replaced this one's.
    pub fn shows_clone(&mut self, is_own: Option<bool>) -> bool {
        self.quiet_rounds = if is_own == Some(true) {
            self.quiet_rounds.saturating_add(1)
        } else {
            0
        };
        self.has_signed && is_own == Some(false)
    }

    /// Notes that this process has written its signature.
    pub fn note_signed(&mut self) {
        self.has_signed = true;
    }

    /// True once a clone would have shown itself. Until then, an apparent stray may be a new blob of a clone.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.quiet_rounds >= QUIET_ROUNDS
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn report(node: &str, ids: &[u64], formatted_at_ms: Option<u64>) -> Report {
        Report {
            node: node.into(),
            ids: Some(ids.iter().copied().collect()),
            is_primary: false,
            formatted_at_ms,
        }
    }

    #[test]
    fn node_is_alone_only_after_its_signature_has_lasted() {
        let mut watch = CloneDetector::default();
        assert!(
            !watch.shows_clone(Some(false)),
            "the first round finds the previous process"
        );
        watch.note_signed();
        assert!(!watch.shows_clone(None), "the bucket was replaced");

        let rounds = [true, true, true, false].map(|is_own| (watch.shows_clone(Some(is_own)), watch.is_alone()));
        assert_eq!(rounds, [(false, false), (false, false), (false, true), (true, false)]);
    }

    #[test]
    fn claim_must_name_one_of_the_ids() {
        let reports = [
            report("a", &[0xa, 0xb], None),
            report("b", &[0xb], None),
            report("c", &[], None),
        ];
        let founding = Founding::of(&reports, true).unwrap();
        assert_eq!(founding.title(Some(b"b\n"), None), Title::Own);
        for claim in [&b"c"[..], b"", b"\xff"] {
            assert_eq!(founding.title(Some(claim), Some(b"b")), Title::Foreign);
        }
    }

    #[test]
    fn only_upgraded_and_restored_clusters_inherit_unclaimed_blobs() {
        let title = |other, is_restored| {
            Founding::of(&[report("a", &[1], Some(9)), other], is_restored)
                .unwrap()
                .title(None, Some(b"2"))
        };
        assert_eq!(title(report("b", &[1], Some(5)), false), Title::OwnUnlessUsedBefore(5));
        assert_eq!(title(report("b", &[1], Some(5)), true), Title::Own);
        assert_eq!(title(report("b", &[1], None), false), Title::Own);
        assert_eq!(
            title(
                Report {
                    ids: None,
                    ..report("b", &[], None)
                },
                false
            ),
            Title::OwnUnlessUsedBefore(9)
        );
    }

    #[test]
    fn node_of_another_founding_stops_the_live_cluster_too() {
        let beside = |other| Founding::of(&[report("a", &[1], None), other], false);
        assert_eq!(
            beside(report("b", &[2], None)),
            Err(Doubt::Split("a".into(), "b".into()))
        );
        assert_eq!(
            beside(Report {
                is_primary: true,
                ..report("b", &[], None)
            }),
            Err(Doubt::Unknown)
        );
        assert_eq!(Founding::of(&[], false), Err(Doubt::Unknown));
    }
}
