//! The remedies for promises that are not kept.
//!
//! A *finding* is one reason why a promise is not kept, and a *remedy* is the advice and the commands that mend it. The
//! commands must work when they are run as printed, so a remedy also deals with whatever would make them fail. One
//! remedy covers all findings of a promise that need an operator, so that `doctor` need not be asked again after each.
//!
//! A *promise* is the protection that an operator has asked for. Its *holder* is a directory tree or a group, and an
//! *intent* is the stored form of a tree's promise. A *policy* names the regions that keep copies of the contents; its
//! `sync` is the number of other regions for which writers wait. A *surviving* tree, made by `place set --survive`, has
//! a group of its own that outlives the loss of a region. A *suspended* region was given up in a failover, and writers
//! do not wait for it. A `u16` is a region's number.

use std::collections::BTreeSet;
use std::fmt;

use cluster::config::{Cluster, Region};
use cluster::text::{plain, shell_word};
use maintenance_core::promise::{Facts, Fate, Finding, Promise, Verdict};
use metadata::wire::copies::InodePolicy;
use metadata::wire::registry::Intent;
use metadata::wire::types::TimeNs;
use multicast::ids::GroupId;
use multicast::safeguard::Safeguard;
use serde::Serialize;

use super::wording::{describe, reason};
use super::{Holder, UnfinishedCommand};
use crate::names::{region_name, region_names};

/// The remedy of several promises names this many further findings, and only counts the rest.
const ALSO_MAX: usize = 3;
/// What lets a surviving tree's entries move into its group.
const RELEASE_ENTRIES: &str = "End any locks on its entries, remove their names outside the tree, and run";

/// What mends a finding.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Remedy {
    /// What only a person can do or decide.
    pub advice: String,
    /// Lines for a shell, to be run as they are and in this order.
    pub commands: Vec<String>,
    /// The further findings that `advice` and `commands` leave open, each as a text with its own remedy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<String>,
}

impl Remedy {
    pub(crate) fn advice(advice: impl Into<String>) -> Remedy {
        Remedy {
            advice: advice.into(),
            ..Remedy::default()
        }
    }

    pub(crate) fn command(words: &[&str]) -> Remedy {
        Remedy::default().then(words)
    }

    /// Appends a `globalfs` command with these arguments.
    pub(crate) fn then(mut self, words: &[&str]) -> Remedy {
        self.commands.push(command_line(words));
        self
    }

    /// Whether two remedies differ at most in their further findings.
    pub(super) fn begins_like(&self, other: &Remedy) -> bool {
        self.advice == other.advice && self.commands == other.commands
    }

    /// One remedy for several that [begin alike](Remedy::begins_like).
    pub(super) fn merged(alike: &[Remedy]) -> Remedy {
        let mut seen = BTreeSet::new();
        let distinct = alike
            .iter()
            .flat_map(|remedy| &remedy.also)
            .filter(|further| seen.insert(*further));
        let mut also = Vec::from_iter(distinct.cloned());

        if also.len() > ALSO_MAX {
            let omitted = also.split_off(ALSO_MAX).len();
            also.push(format!(
                "`globalfs doctor --json` lists {omitted} more under `promises`."
            ));
        }
        Remedy {
            also,
            ..alike.first().cloned().unwrap_or_default()
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.advice.as_str(), self.commands.join(" && ").as_str()) {
            (advice, "") => f.write_str(advice)?,
            ("", commands) => write!(f, "Run `{commands}`.")?,
            (advice, commands) => write!(f, "{advice} `{commands}`.")?,
        }
        self.also.iter().try_for_each(|further| write!(f, " Also, {further}"))
    }
}

/// The line that runs the program with these arguments.
pub fn command_line(words: &[impl AsRef<str>]) -> String {
    words.iter().fold("globalfs".into(), |line, word| {
        format!("{line} {}", shell_word(word.as_ref()))
    })
}

/// The remedy for the first of the findings, which is the worst, and for all others that need an operator.
pub(super) fn remedy(cluster: &Cluster, facts: &Facts, holder: &Holder, findings: &[Finding]) -> Remedy {
    let Some((worst, others)) = findings.split_first() else {
        return Remedy::default();
    };
    let mut whole = remedy_for_one(cluster, facts, holder, worst, findings);
    let mut included = vec![whole.clone()];

    let needs_operator = |finding: &&Finding| finding.verdict() == Verdict::Broken;
    for finding in others
        .iter()
        .filter(needs_operator)
        .filter(|finding| !is_consequence(cluster, finding, findings))
    {
        let part = remedy_for_one(cluster, facts, holder, finding, findings);
        if included.contains(&part) {
            continue;
        }

        // Advice says when its commands apply, so only commands without advice can share a line.
        if whole.advice.is_empty() && part.advice.is_empty() {
            whole.commands.extend_from_slice(&part.commands);
        } else {
            whole.also.push(format!("{}. {part}", reason(cluster, finding)));
        }
        included.push(part);
    }
    whole
}

/// Whether a finding must wait for the decision on a region that is lost or has no nodes. Its own remedy would need that
/// region, or would ask for the present policy again.
fn is_consequence(cluster: &Cluster, finding: &Finding, findings: &[Finding]) -> bool {
    let is_unusable = |other: &Finding| match other {
        Finding::RegionGone(_) => true,
        Finding::NoReplica(_, region) => !has_nodes(cluster, *region),
        _ => false,
    };

    match finding {
        Finding::VitalRegion(..) | Finding::VotersDown(_) | Finding::Uncovered(_) => findings.iter().any(is_unusable),
        Finding::NoReplica(_, region) | Finding::ReplicaDown(_, region) | Finding::CopiesFail(region) => {
            findings.contains(&Finding::RegionGone(*region))
        }
        _ => false,
    }
}

/// The remedy for one finding, and for those of `findings` that would make its commands fail.
fn remedy_for_one(
    cluster: &Cluster,
    facts: &Facts,
    holder: &Holder,
    finding: &Finding,
    findings: &[Finding],
) -> Remedy {
    let region = |number: &u16| region_name(cluster, *number);
    let is_own_group =
        |intent: &Intent, id: &GroupId| intent.survival.as_ref().is_some_and(|survival| survival.group == *id);
    // `VitalRegion` means that a group has no quorum without that region, `Uncovered` that an entry of the tree lacks
    // the protection, and `BucketUnstamped` that a bucket may have been emptied.
    match (finding, holder) {
        (Finding::RegionGone(_), _) => remedy_for_unusable(cluster, facts, holder, findings),
        (Finding::NoReplica(_, of), _) if !has_nodes(cluster, *of) => {
            remedy_for_unusable(cluster, facts, holder, findings)
        }
        (Finding::BucketFails(of), _) => {
            Remedy::advice(format!("Check the store of {} and its credentials.", region(of)))
        }
        (Finding::BucketUnstamped(of), _) => match cluster.numbered_region(*of).filter(|of| of.bucket.is_folder()) {
            Some(of) => Remedy::advice("Mount its disk. If its contents are lost, fill it anew:").then(&[
                "region",
                "set",
                &of.name,
                "--bucket",
                &of.bucket.url,
            ]),
            None => Remedy::advice(format!(
                "The nodes of {} begin to refill it within a minute. Find out who has emptied it.",
                region(of)
            )),
        },
        (Finding::BucketsShared, _) => Remedy::advice("Give each region its own with `globalfs region set --bucket`."),
        // `place set` also moves the entries that are in other groups, and fails if something holds them there.
        (Finding::VitalRegion(id, _), Holder::Tree(intent))
            if intent.groups.contains(id) && intent.groups.iter().any(|group| !is_own_group(intent, group)) =>
        {
            renewal(cluster, intent, Remedy::advice(RELEASE_ENTRIES))
        }
        (Finding::VitalRegion(id, _), Holder::Tree(intent)) if is_own_group(intent, id) => {
            renewal(cluster, intent, Remedy::default())
        }
        (Finding::VitalRegion(id, _), Holder::Tree(_)) if *id != GroupId::GLOBAL => {
            Remedy::advice("Rename the tree into the root directory.")
        }
        (Finding::VitalRegion(..), _) => {
            Remedy::advice("Give the group voters in three regions with `globalfs group add-voter`.")
        }
        (Finding::NoReplica(id, of), _) => {
            // `|_| false` assumes no further loss, so this asks whether the running members have a quorum.
            let lacks_quorum = facts
                .groups
                .get(id)
                .is_some_and(|group| group.fate(|_| false) != Fate::Continues);
            let needs_nodes = lacks_quorum || facts.silent_regions.contains(of);
            let advice = if needs_nodes {
                "Start the nodes that are down, and run"
            } else {
                ""
            };
            Remedy::advice(advice).then(&["region", "follow", &region(of)])
        }
        (Finding::Uncovered(_), Holder::Tree(intent)) if intent.survival.is_some() => {
            renewal(cluster, intent, Remedy::advice(RELEASE_ENTRIES))
        }
        (Finding::Uncovered(_), Holder::Tree(intent)) if intent.policy.skips_volume => {
            renewal(cluster, intent, Remedy::default())
        }
        (Finding::Uncovered(_), Holder::Tree(intent)) => {
            Remedy::advice("If you meant that, repeat their own `data set`. Otherwise run").then(&[
                "data",
                "set",
                &intent.path,
                "--tree",
                "--add",
                &region_names(cluster, &intent.policy.regions).join(","),
            ])
        }
        (Finding::CopiesFail(_), _) => Remedy::advice("`globalfs data status` names the files and the reasons."),
        (Finding::Uncovered(_) | Finding::TreeUnseen, Holder::Group(_)) => Remedy::command(&["upgrade", "finish"]),
        (Finding::LogOwed(..), _) => {
            Remedy::advice("It catches up by itself; `globalfs status` shows its lag and its link.")
        }
        (Finding::BucketUnseen(_), _) => Remedy::advice("If that lasts for minutes, check the nodes of its region."),
        (Finding::VotersDown(_) | Finding::ReplicaDown(..) | Finding::GroupUnseen(_) | Finding::TreeUnseen, _) => {
            Remedy::advice("Start the nodes that are down.")
        }
        (Finding::Applying | Finding::BucketSuspect(_) | Finding::CopiesOwed(_), _) => {
            Remedy::advice("The nodes finish that by themselves. To wait for them, run")
                .then(&["data", "status", "--wait"])
        }
    }
}

/// The one remedy for all regions that are lost or have no nodes.
fn remedy_for_unusable(cluster: &Cluster, facts: &Facts, holder: &Holder, findings: &[Finding]) -> Remedy {
    let mut gone = Vec::new();
    let mut without_nodes = BTreeSet::new();
    for finding in findings {
        match finding {
            Finding::RegionGone(region) => gone.push(*region),
            Finding::NoReplica(_, region) if !has_nodes(cluster, *region) => _ = without_nodes.insert(*region),
            _ => {}
        }
    }

    let suspended = gone.iter().filter(|region| cluster.suspensions().affect(&[**region]));
    let suspended = Vec::from_iter(suspended.map(|region| region_name(cluster, *region)));
    if let Some(first) = suspended.first() {
        // Only advice, because the operator must choose: one command needs the name of a substitute, and another gives
        // up a part of the promise.
        let returns = Vec::from_iter(suspended.iter().map(|name| command_line(&["region", "return", name])));
        let for_good = without_regions(cluster, facts, holder, findings, Remedy::default())
            .commands
            .join(" && ");
        let subject = if suspended.len() > 1 { "they are" } else { "it is" };
        return Remedy::advice(format!(
            "`{}` restores the promise. Until then, `globalfs region failover {first} --substitute REGION --yes` makes \
             its copies elsewhere. If {subject} permanently lost, run `{for_good}`.",
            returns.join(" && ")
        ));
    }

    let advice = match region_names(cluster, &Vec::from_iter(without_nodes)).as_slice() {
        _ if !gone.is_empty() => "Bring it back with `globalfs region return`, or do without it:".to_owned(),
        [only] => format!("Give {only} a server, or do without it:"),
        several => format!("Give each of {} a server, or do without them:", several.join(", ")),
    };
    without_regions(cluster, facts, holder, findings, Remedy::advice(advice))
}

fn has_nodes(cluster: &Cluster, region: u16) -> bool {
    cluster
        .nodes
        .iter()
        .any(|node| cluster.region_number(&node.region) == region)
}

/// Adds the command that takes all unusable regions out of a policy, because `data set` would refuse to leave one of
/// them in. In a tree's policy, other regions take their places where possible.
fn without_regions(cluster: &Cluster, facts: &Facts, holder: &Holder, findings: &[Finding], remedy: Remedy) -> Remedy {
    let names = |regions: &[u16]| region_names(cluster, regions).join(",");
    let gone = |finding: &Finding| {
        if let Finding::RegionGone(region) = finding {
            Some(*region)
        } else {
            None
        }
    };
    let mut gone = Vec::from_iter(findings.iter().filter_map(gone));
    // A safeguard is always on, except when the simulator turns it off to prove that it finds the resulting bug.
    if !Safeguard::WholeRemedies.is_on() {
        gone.truncate(1);
    }
    let Holder::Tree(Intent {
        path,
        policy,
        top,
        groups,
        ..
    }) = holder
    else {
        return remedy.then(&["data", "set", "/", "--remove", &names(&gone)]);
    };

    // A suspended region is no finding for as long as the others suffice, so `gone` may lack it.
    let is_suspended = |region: u16| cluster.suspensions().affect(&[region]) && Safeguard::WholeRemedies.is_on();
    let can_confirm = |region: u16| has_nodes(cluster, region) && !is_suspended(region);
    let is_usable = |region: &u16| !gone.contains(region) && (policy.sync == 0 || can_confirm(*region));
    let (kept, removed): (Vec<u16>, Vec<u16>) = policy.regions.iter().copied().partition(is_usable);
    let added = Vec::from_iter(substitutes(cluster, &policy.regions).take(removed.len()));
    let left = [kept, added.clone()].concat();

    // `data set` would also refuse to make writers wait for a region without a replica, so that region follows first.
    let lacks_replica = |region: &&u16| {
        let mut groups = groups.iter().chain([&top.home]).filter_map(|id| facts.groups.get(id));
        policy.sync > 0
            && groups
                .any(|group| !group.members.is_empty() && group.members.iter().all(|member| member.region != **region))
    };
    let follow = |remedy: Remedy, region: &u16| remedy.then(&["region", "follow", &region_name(cluster, *region)]);
    let remedy = left.iter().filter(lacks_replica).fold(remedy, follow);

    let command = |options: &[&str]| remedy.then(&[&["data", "set", path, "--tree"], options].concat());
    match left.len() {
        0 if policy.skips_volume => command(&["--only"]),
        0 => command(&["--none"]),
        count if count < policy.sync.into() => {
            command(&[replacing_option(policy), &names(&left), "--sync", &count.to_string()])
        }
        _ if added.is_empty() => command(&["--remove", &names(&removed)]),
        _ => command(&["--remove", &names(&removed), "--add", &names(&added)]),
    }
}

/// The regions that can take the places of lost ones in a policy. Each has nodes, and shares its bucket neither with
/// `regions` nor with an earlier substitute.
fn substitutes(cluster: &Cluster, regions: &[u16]) -> impl Iterator<Item = u16> {
    let mut taken = regions.to_vec();
    let take = move |region: &Region| {
        let is_fit = region.is_in_use()
            && has_nodes(cluster, region.number)
            && cluster
                .sharing_bucket(region)
                .iter()
                .all(|number| !taken.contains(number));
        is_fit.then_some(region.number).inspect(|number| taken.push(*number))
    };
    cluster.regions.iter().filter_map(take)
}

/// Adds the command that asks for the intent's protection again.
fn renewal(cluster: &Cluster, intent: &Intent, remedy: Remedy) -> Remedy {
    let names = |regions: &[u16]| region_names(cluster, regions).join(",");
    match &intent.survival {
        Some(survival) => remedy.then(&[
            "place",
            "set",
            &intent.path,
            "--survive",
            &names(&survival.regions),
            "--group",
            &cluster.group_name(survival.group),
        ]),
        None if intent.policy.regions.is_empty() => remedy.then(&["data", "set", &intent.path, "--only"]),
        None => remedy.then(&[
            "data",
            "set",
            &intent.path,
            "--tree",
            replacing_option(&intent.policy),
            &names(&intent.policy.regions),
            "--sync",
            &intent.policy.sync.to_string(),
        ]),
    }
}

/// The option of `data set` that replaces a policy's regions, and treats the volume's regions as that policy does.
fn replacing_option(policy: &InodePolicy) -> &'static str {
    if policy.skips_volume { "--only" } else { "--regions" }
}

/// The concern about an unfinished command: whether it is a problem, its description, and its remedy.
pub(super) fn of_command(command: &UnfinishedCommand) -> (bool, String, Remedy) {
    let UnfinishedCommand { id, line, .. } = command;
    let (state, advice) = match &command.failure {
        None if command.is_running => (
            "was at work a moment ago".to_owned(),
            "If it has been interrupted, repeat".to_owned(),
        ),
        failure => (
            failure
                .as_ref()
                .map_or("was interrupted".into(), |why| format!("has stopped: {}", plain(why))),
            format!("Give it up with `globalfs doctor --forget {id}`, or repeat"),
        ),
    };
    let what = format!("`{line}` is unfinished, and {state}");
    (
        command.is_protecting && !command.is_running,
        what,
        Remedy {
            commands: vec![line.clone()],
            ..Remedy::advice(advice)
        },
    )
}

/// The warning about a promised tree that something unprotected has replaced, in the same form as `of_command`.
pub(super) fn of_replaced(cluster: &Cluster, intent: &Intent) -> (bool, String, Remedy) {
    let promise = describe(cluster, &Promise::of_tree(intent, TimeNs(0)));
    let what = format!(
        "{} was removed with its promise ({promise}), and what has that name now lacks it",
        plain(&intent.path)
    );
    let forget = command_line(&["doctor", "--forget", &intent.path]);
    (
        false,
        what,
        renewal(
            cluster,
            intent,
            Remedy::advice(format!("Accept that with `{forget}`, or run")),
        ),
    )
}

#[cfg(test)]
mod tests {
    use cluster::config::topology::Lost;
    use maintenance_core::promise::{GroupFacts, Member};
    use metadata::wire::registry::{IntentState, Survival};
    use metadata::wire::types::{FileKind, InodeId, NodeRef};
    use multicast::ids::ReplicaId;

    use super::*;
    use crate::testing::cluster;

    const US: u16 = 0;
    const EU: u16 = 1;
    const AP: u16 = 2;
    const HOME: GroupId = GroupId(1);

    fn remedy_for(findings: &[Finding]) -> Remedy {
        remedy_in(&cluster(1), &Facts::default(), findings)
    }

    fn remedy_in(cluster: &Cluster, facts: &Facts, findings: &[Finding]) -> Remedy {
        remedy(cluster, facts, &Holder::Tree(synced_tree()), findings)
    }

    /// A tree with copies in all three regions and `--sync 1`.
    fn synced_tree() -> Intent {
        Intent {
            top: NodeRef {
                ino: InodeId(7),
                kind: FileKind::Directory,
                home: HOME,
            },
            path: "/us/data".into(),
            policy: InodePolicy {
                regions: vec![US, EU, AP],
                sync: 1,
                skips_volume: false,
            },
            survival: None,
            groups: [HOME].into(),
            groups_above: BTreeSet::from([GroupId::GLOBAL]),
            state: IntentState::Applied,
        }
    }

    #[test]
    fn one_line_adds_all_missing_replicas() {
        let findings = [
            Finding::NoReplica(GroupId::GLOBAL, EU),
            Finding::NoReplica(HOME, EU),
            Finding::NoReplica(HOME, AP),
        ];
        assert_eq!(
            remedy_for(&findings).to_string(),
            "Run `globalfs region follow eu && globalfs region follow ap`."
        );
    }

    #[test]
    fn findings_with_other_advice_get_their_own_sentences() {
        let findings = [
            Finding::BucketFails(US),
            Finding::BucketFails(EU),
            Finding::NoReplica(HOME, AP),
            Finding::CopiesOwed(EU),
        ];
        let remedy = remedy_for(&findings);
        assert!(remedy.commands.is_empty());
        assert_eq!(
            remedy.to_string(),
            "Check the store of us and its credentials. Also, the bucket of eu does not work. Check the store of eu and \
             its credentials. Also, ap has no replica of group us. Run `globalfs region follow ap`."
        );
    }

    #[test]
    fn nothing_is_advised_that_needs_a_lost_region() {
        let lost = [Finding::RegionGone(EU), Finding::RegionGone(AP)];
        let consequences = [Finding::NoReplica(HOME, EU), Finding::Uncovered("/us/data/a".into())];
        assert_eq!(remedy_for(&[&lost[..], &consequences].concat()), remedy_for(&lost[..]));
        assert!(!remedy_for(&lost).to_string().contains("Also"));
    }

    #[test]
    fn suspended_regions_share_one_piece_of_advice() {
        let mut cluster = cluster(1);
        for region in &mut cluster.regions[1..] {
            region.lost = Some(Lost {
                is_suspended: true,
                ..Lost::default()
            });
        }

        let remedy = remedy_in(
            &cluster,
            &Facts::default(),
            &[Finding::RegionGone(EU), Finding::RegionGone(AP)],
        );
        assert!(
            remedy
                .advice
                .contains("`globalfs region return eu && globalfs region return ap`"),
            "{remedy}"
        );
        assert!(remedy.also.is_empty(), "{remedy}");
    }

    #[test]
    fn group_without_a_quorum_gets_no_replica_before_its_nodes_are_started() {
        let voter = Member {
            node: ReplicaId(1),
            region: US,
            is_voter: true,
            is_up: false,
        };
        let learner = Member {
            node: ReplicaId(2),
            region: EU,
            is_voter: false,
            is_up: true,
        };
        let group = GroupFacts {
            members: vec![voter, learner],
            ..GroupFacts::default()
        };
        let facts = Facts {
            groups: [(HOME, group)].into(),
            ..Facts::default()
        };

        let remedy = remedy_in(&cluster(1), &facts, &[Finding::NoReplica(HOME, AP)]);
        assert_eq!(
            remedy.to_string(),
            "Start the nodes that are down, and run `globalfs region follow ap`."
        );
    }

    #[test]
    fn silent_region_gets_no_replica_before_its_nodes_are_started() {
        let facts = Facts {
            silent_regions: [AP].into(),
            ..Facts::default()
        };

        let remedy = remedy_in(&cluster(1), &facts, &[Finding::NoReplica(HOME, AP)]);
        assert_eq!(
            remedy.to_string(),
            "Start the nodes that are down, and run `globalfs region follow ap`."
        );
    }

    #[test]
    fn surviving_tree_with_entries_in_another_group_names_what_holds_them() {
        let other = GroupId(2);
        let survival = Survival {
            regions: vec![US, EU, AP],
            group: HOME,
            is_inherited: false,
        };
        let intent = Intent {
            survival: Some(survival),
            groups: [HOME, other].into(),
            ..synced_tree()
        };
        let holder = Holder::Tree(intent);

        for vital in [HOME, other] {
            let findings = [Finding::VitalRegion(vital, EU), Finding::Uncovered("/us/data/a".into())];
            assert_eq!(
                remedy(&cluster(1), &Facts::default(), &holder, &findings).to_string(),
                "End any locks on its entries, remove their names outside the tree, and run `globalfs place set /us/data \
                 --survive us,eu,ap --group us`."
            );
        }
    }

    #[test]
    fn merged_remedy_names_only_a_few_further_findings() {
        let of_group = |id| remedy_for(&[Finding::BucketFails(EU), Finding::ReplicaDown(GroupId(id), EU)]);
        let remedies = Vec::from_iter((1..=50).chain(1..=50).map(of_group));
        assert!(remedies.iter().all(|remedy| remedy.begins_like(&remedies[0])));

        let merged = Remedy::merged(&remedies);
        assert_eq!(
            merged.also[..ALSO_MAX],
            remedies[..ALSO_MAX].iter().map(|one| &*one.also[0]).collect::<Vec<_>>()
        );
        assert_eq!(
            merged.also[ALSO_MAX..],
            ["`globalfs doctor --json` lists 47 more under `promises`."]
        );
    }
}
