//! Decides whether a cluster may delete from a bucket.
//!
//! A node that is founded again has the name and certificates of the live cluster, so the bucket's stamp fits both, and
//! all blobs look like strays to it. Each founding therefore draws an id, and *claims* its buckets with it.

use std::collections::BTreeSet;

/// What a node with a replica of `global` says.
#[derive(Clone, Debug)]
pub struct Report {
    /// The node's name.
    pub node: String,
    /// The founding ids in its replica; `None` from a release that does not know them.
    pub ids: Option<BTreeSet<u64>>,
    /// It leads `global`.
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
    ids: BTreeSet<u64>,
    /// `None` if it may have blobs of any age.
    began_at_ms: Option<u64>,
}

/// Whose a bucket is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Title {
    /// This founding's.
    Own,
    /// Another's.
    Foreign,
    /// This founding's, unless it has an unknown blob from before this time: older releases make no claims.
    OwnUnlessUsedBefore(u64),
}

impl Founding {
    /// The founding that all reports agree on. A restore inherits its buckets with their blobs.
    pub fn of(reports: &[Report], is_restored: bool) -> Result<Founding, Doubt> {
        let with_ids = reports.iter().filter_map(|report| Some((report, report.ids.as_ref()?)));
        let (without, with): (Vec<_>, Vec<_>) = with_ids.partition(|(_, ids)| ids.is_empty());

        // The replicas of one log all have its first id.
        if let Some((first, ids)) = with.first()
            && let Some((other, _)) = with.iter().find(|(_, others)| others.is_disjoint(ids))
        {
            return Err(Doubt::Split(first.node.clone(), other.node.clone()));
        }
        if reports.is_empty() || without.iter().any(|(report, _)| report.is_primary) {
            return Err(Doubt::Unknown);
        }

        // A node without the id may be the other cluster's, so its age counts only if there is nothing else.
        let oldest = with.iter().map(|(report, _)| report.formatted_at_ms).min();
        let oldest = oldest.or_else(|| reports.iter().map(|report| report.formatted_at_ms).min());
        Ok(Founding {
            ids: with.iter().flat_map(|(_, ids)| ids.iter().copied()).collect(),
            began_at_ms: oldest.flatten().filter(|_| !is_restored),
        })
    }

    /// The text with which it claims a bucket; `None` until a node of this release has led `global`.
    #[must_use]
    pub fn claim(&self) -> Option<String> {
        self.ids.first().map(|id| format!("{id:x}"))
    }

    /// Judges a bucket by its claim. One without a claim goes with the first region's, if that is this founding's.
    #[must_use]
    pub fn title(&self, claim: Option<&[u8]>, of_first_region: Option<&[u8]>) -> Title {
        let is_own = |claim: &[u8]| self.ids.iter().any(|id| format!("{id:x}").as_bytes() == claim.trim_ascii());
        match claim {
            Some(claim) if is_own(claim) => Title::Own,
            Some(_) => Title::Foreign,
            None if of_first_region.is_some_and(is_own) => Title::Own,
            None => self.began_at_ms.map_or(Title::Own, Title::OwnUnlessUsedBefore),
        }
    }
}

/// A running clone replaces a process's signature within two rounds.
const QUIET_ROUNDS: u32 = 3;

/// Tells a cluster's only node of a running clone, for which no other node can be a witness. In each round the node reads
/// one object of its bucket, and signs that unless it has the signature of this process.
#[derive(Clone, Copy, Debug, Default)]
pub struct CloneDetector {
    has_signed: bool,
    /// The rounds in a row that have found this process's signature.
    quiet_rounds: u32,
}

impl CloneDetector {
    /// Notes whose signature a round has found, if any. True if another process has replaced this one's.
    pub fn shows_clone(&mut self, is_own: Option<bool>) -> bool {
        self.quiet_rounds = if is_own == Some(true) { self.quiet_rounds.saturating_add(1) } else { 0 };
        self.has_signed && is_own == Some(false)
    }

    /// This process has written its signature.
    pub fn note_signed(&mut self) {
        self.has_signed = true;
    }

    /// True once a clone would have shown itself. Until then its new blobs look like strays.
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
        Report { node: node.into(), ids: Some(ids.iter().copied().collect()), is_primary: false, formatted_at_ms }
    }

    #[test]
    fn node_is_alone_only_after_its_signature_has_lasted() {
        let mut watch = CloneDetector::default();
        assert!(!watch.shows_clone(Some(false)), "the first round finds the previous process");
        watch.note_signed();
        assert!(!watch.shows_clone(None), "the bucket was replaced");

        let rounds = [true, true, true, false].map(|is_own| (watch.shows_clone(Some(is_own)), watch.is_alone()));
        assert_eq!(rounds, [(false, false), (false, false), (false, true), (true, false)]);
    }

    #[test]
    fn claim_must_name_one_of_the_ids() {
        let reports = [report("a", &[0xa, 0xb], None), report("b", &[0xb], None), report("c", &[], None)];
        let founding = Founding::of(&reports, true).unwrap();
        assert_eq!(founding.title(Some(b"b\n"), None), Title::Own);
        for claim in [&b"c"[..], b"", b"\xff"] {
            assert_eq!(founding.title(Some(claim), Some(b"b")), Title::Foreign);
        }
    }

    #[test]
    fn only_upgraded_and_restored_clusters_inherit_unclaimed_blobs() {
        let title = |other, is_restored| {
            Founding::of(&[report("a", &[1], Some(9)), other], is_restored).unwrap().title(None, Some(b"2"))
        };
        assert_eq!(title(report("b", &[1], Some(5)), false), Title::OwnUnlessUsedBefore(5));
        assert_eq!(title(report("b", &[1], Some(5)), true), Title::Own);
        assert_eq!(title(report("b", &[1], None), false), Title::Own);
        assert_eq!(title(Report { ids: None, ..report("b", &[], None) }, false), Title::OwnUnlessUsedBefore(9));
    }

    #[test]
    fn node_of_another_founding_stops_the_live_cluster_too() {
        let beside = |other| Founding::of(&[report("a", &[1], None), other], false);
        assert_eq!(beside(report("b", &[2], None)), Err(Doubt::Split("a".into(), "b".into())));
        assert_eq!(beside(Report { is_primary: true, ..report("b", &[], None) }), Err(Doubt::Unknown));
        assert_eq!(Founding::of(&[], false), Err(Doubt::Unknown));
    }
}
