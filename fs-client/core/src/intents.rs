//! The rules for what a command does to the [intents](Intent) of the trees that it reaches.
//!
//! An *intent* records the protection that was asked for a tree: a data policy, and perhaps *survival*, which means
//! that the tree stays usable without any one region. It holds from the tree's *top* down to the next inode with an
//! intent.
//!
//! Trees nest, so a command on one directory also reaches trees that its user may not have in mind. A command that
//! names a tree, or a part of it, may weaken that tree. A command on a directory above never ends a survival that was
//! asked for the tree itself: such a tree is *shielded*.

use std::path::Path;

use metadata::wire::copies::InodePolicy;
use metadata::wire::registry::{Intent, IntentState, Survival};
use metadata::wire::types::{FileKind, NodeRef};
use multicast::ids::GroupId;

/// The intent that holds at an inode which has none of its own, below the intent `outer`.
#[must_use]
pub fn inherited(top: NodeRef, path: &str, outer: Option<&Intent>) -> Intent {
    let survival = outer.and_then(|outer| outer.survival.clone());
    Intent {
        top,
        path: path.into(),
        policy: outer.map(|outer| outer.policy.clone()).unwrap_or_default(),
        survival: survival.map(|survival| Survival {
            is_inherited: true,
            ..survival
        }),
        groups: [top.home].into(),
        groups_above: [GroupId::GLOBAL].into(),
        state: IntentState::Applying,
    }
}

/// The intent of a tree that is restored from a past state. The tree gains the protection that was asked for while it
/// was gone: `last` is the intent for its path, and `outer` that of the tree around it.
#[must_use]
pub fn revived(mut intent: Intent, last: Option<&Intent>, outer: Option<&Intent>) -> Intent {
    // A tree that leaves the volume's regions out gains none from its surroundings either.
    let outer = if intent.policy.skips_volume { None } else { outer };
    let around = inherited(intent.top, &intent.path, outer);
    for other in last.into_iter().chain([&around]) {
        intent.policy = intent.policy.union(&other.policy);
        intent.survival = intent.survival.or_else(|| other.survival.clone());
    }
    if let Some(survival) = &intent.survival {
        intent.policy = surviving_policy(&intent.policy, &survival.regions);
    }
    intent
}

/// Whether an intent that a walk has met belongs to the tree at `path`. A file with several names can be in several
/// trees, and its own intent exempts it only from the one that has the path in that intent.
#[must_use]
pub fn is_inside(nested: &Intent, path: &str) -> bool {
    nested.top.kind == FileKind::Directory || Path::new(&nested.path).starts_with(path)
}

/// Whether a path belongs to an unfinished upload of the gateway. Its parts have the policy of the object's directory, and
/// not that of their own place.
#[must_use]
pub fn is_in_upload(path: &str) -> bool {
    path.contains("/.globalfs-uploads/")
}

/// Whether commands on the directories above must leave the tree protected.
#[must_use]
pub fn is_shielded(intent: &Intent) -> bool {
    intent.survival.as_ref().is_some_and(|survival| !survival.is_inherited)
}

/// The policy nearest to `old` under which files outlive the loss of any one of these regions.
#[must_use]
pub fn surviving_policy(old: &InodePolicy, regions: &[u16]) -> InodePolicy {
    let wide = old.union(&InodePolicy {
        regions: regions.to_vec(),
        sync: 1,
        skips_volume: false,
    });
    // `sync` counts regions other than the writer's, and writes must go on while one further region is lost.
    let sync_max = u8::try_from(wide.regions.len().saturating_sub(2)).unwrap_or(u8::MAX);
    InodePolicy {
        sync: wide.sync.min(sync_max).max(1),
        ..wide
    }
}

/// The policy that a shielded tree gets when a command asks to change `old` to `new`. The command may add regions, but
/// drops only those that are no longer in use. `sync` stays, unless too few regions are left for it.
#[must_use]
pub fn shielded_policy(old: &InodePolicy, new: &InodePolicy, is_in_use: impl Fn(u16) -> bool) -> InodePolicy {
    let kept = old.filtered(is_in_use);
    // `filtered` caps `sync` at the number of regions.
    InodePolicy {
        sync: old.sync,
        ..kept.union(new)
    }
    .filtered(|_| true)
}

/// The intent with another policy. The tree's survival ends unless the new policy meets the needs of survival.
#[must_use]
pub fn with_policy(intent: &Intent, policy: InodePolicy) -> Intent {
    let survival = intent
        .survival
        .clone()
        .filter(|survival| surviving_policy(&policy, &survival.regions) == policy);
    Intent {
        policy,
        survival,
        state: IntentState::Applying,
        ..intent.clone()
    }
}

/// The intent of a tree that is placed on `group`. The tree's survival ends unless `group` is the survival's group.
#[must_use]
pub fn placed_on(intent: &Intent, group: GroupId) -> Intent {
    let mut next = Intent {
        state: IntentState::Applying,
        ..intent.clone()
    };
    next.survival.take_if(|survival| survival.group != group);
    next.groups.insert(group);
    next
}

/// Whether the change takes protection from the tree: a region, some of its `sync`, or its survival.
#[must_use]
pub fn is_weakened(old: &Intent, new: &Intent) -> bool {
    !new.policy.covers(&old.policy) || (old.survival.is_some() && new.survival.is_none())
}

#[cfg(test)]
mod tests {
    use metadata::wire::types::{FileKind, InodeId};

    use super::*;

    const TOP: NodeRef = NodeRef {
        ino: InodeId(9),
        kind: FileKind::Directory,
        home: GroupId(4),
    };

    fn policy(regions: &[u16], sync: u8) -> InodePolicy {
        InodePolicy {
            regions: regions.to_vec(),
            sync,
            skips_volume: false,
        }
    }

    fn surviving() -> Intent {
        let survival = Some(Survival {
            regions: vec![1, 0, 2],
            group: TOP.home,
            is_inherited: false,
        });
        Intent {
            policy: policy(&[0, 1, 2], 1),
            survival,
            ..inherited(TOP, "/orders", None)
        }
    }

    #[test]
    fn survival_lasts_while_writers_need_a_second_region_and_can_spare_one() {
        for (regions, sync, lasts) in [
            (&[0, 1, 2][..], 1, true),
            (&[0, 1, 2, 3], 2, true),
            (&[0, 1, 2], 2, false),
            (&[0, 1, 2], 0, false),
            (&[0, 1, 3], 1, false),
        ] {
            let next = with_policy(&surviving(), policy(regions, sync));
            assert_eq!(next.survival.is_some(), lasts, "{regions:?}, {sync}");
            assert_eq!(is_weakened(&surviving(), &next), !lasts);
        }
    }

    #[test]
    fn parent_adds_regions_to_a_shielded_tree_and_takes_only_lost_ones() {
        let old = surviving().policy;
        assert_eq!(shielded_policy(&old, &policy(&[], 0), |_| true), old);
        assert_eq!(
            shielded_policy(&old, &policy(&[0, 3], 2), |_| true),
            policy(&[0, 1, 2, 3], 1)
        );
        assert_eq!(
            shielded_policy(&old, &policy(&[1], 0), |region| region != 0),
            policy(&[1, 2], 1)
        );
    }

    #[test]
    fn part_of_a_surviving_tree_goes_with_the_whole() {
        let part = inherited(TOP, "/orders/old", Some(&surviving()));
        assert!(is_shielded(&surviving()) && !is_shielded(&part));
        assert!(!is_weakened(&part, &placed_on(&part, TOP.home)));
        assert!(is_weakened(&part, &placed_on(&part, GroupId(1))));
    }
}
