//! Tests that no command of `globalfs` escapes the simulation: each must be drawn by the search and have cells in the
//! table of promises, or be listed here with the reason why not.
//!
//! The *search* plays random commands and faults. The *table of promises* plays each command against each kind of
//! protection of a tree, and a *cell* is one such pair.

use crate::host::command_of;
use crate::search::commands::{ON_DATA, ON_MEMBERS, ON_NODES, OTHERS};
use crate::table::actions::{ON_CLUSTERS, ON_TREES};

/// Pairs of a reason and the commands that it excuses, separated by commas. A name stands for its subcommands too.
type Reasons = &'static [(&'static str, &'static str)];

/// The commands that neither the search nor the table must play.
const IN_NEITHER: Reasons = &[
    (
        "it only reads",
        "status, top, profile, debug, explain, info, watch, trash, man, completion, version, place list, \
          place advise, data list, data status, group list, region list, region risk, subvolume list, \
          backup status, backup verify, upgrade status, history status, snapshot list, snapshot diff, \
          token list, tenant list, cache list, identity list, source list",
    ),
    (
        "it needs the kernel or other programs",
        "up, csi, mount, umount, reload, sync, clock, warmup, bench, wan",
    ),
    ("it changes only local files", "gateway key, identity authority"),
    ("nodes run the same service", "replicate"),
    ("it needs a replica that a bug has halted", "group skip"),
];

/// The further commands that the lists of `search/commands.rs` may lack.
const NOT_DRAWN: Reasons = &[(
    "a step of its own runs it",
    "init, setup, join, token server, token client, node add, doctor, region failover, region return, \
          backup restore, node set, token revoke, import, source adopt, source remove, source unfollow, \
          data log-first",
)];

/// The further commands that the table may lack.
const WITHOUT_CELLS: Reasons = &[
    (
        "it changes no tree, replica or bucket",
        "cache, identity, tenant, join, key, history, snapshot, node set, token, source unfollow, data log-first",
    ),
    (
        "it only adds",
        "node add, region add, region follow, group add-learner, place apply, data scrub, source adopt, backup on",
    ),
    (
        "every cluster of the table runs it",
        "init, group create, subvolume create",
    ),
    (
        "it ends the protection that it names, and no other",
        "quota set, backup off",
    ),
    (
        "it refuses while anything needs its subject",
        "node remove, region remove, group delete, source remove",
    ),
    (
        "its files count as kept only once they are copied: see test_import.py",
        "import",
    ),
    (
        "it follows a disaster",
        "backup restore, region failover, region return, group recover, fsck",
    ),
    ("it is a part of `group add-voter`", "group promote"),
    (
        "its planner weakens no group: see sim/src/layout.rs",
        "setup, group auto",
    ),
    ("it needs an older release", "upgrade finish"),
];

/// The full names of all commands below `command` that have no subcommands, such as `data set`.
fn leaves(command: &clap::Command) -> Vec<String> {
    let with_parent = |one: &clap::Command| match one.has_subcommands() {
        true => leaves(one)
            .iter()
            .map(|leaf| format!("{} {leaf}", one.get_name()))
            .collect(),
        false => vec![one.get_name().to_owned()],
    };
    command.get_subcommands().flat_map(with_parent).collect()
}

/// The commands that none of `lines` runs, and that neither `IN_NEITHER` nor `reasons` excuses.
fn uncovered<'a>(lines: impl Iterator<Item = &'a str>, reasons: Reasons) -> Vec<String> {
    let played = Vec::from_iter(lines.map(command_of));
    let excused = Vec::from_iter(
        IN_NEITHER
            .iter()
            .chain(reasons)
            .flat_map(|(_, names)| names.split(", ")),
    );
    let is_excused = |name: &str| {
        excused
            .iter()
            .any(|excuse| format!("{name} ").starts_with(&format!("{excuse} ")))
    };
    leaves(&globalfs::command_tree())
        .into_iter()
        .filter(|name| !played.contains(name) && !is_excused(name))
        .collect()
}

#[test]
fn search_draws_every_command() {
    let lines = [ON_DATA, ON_MEMBERS, ON_NODES, OTHERS]
        .into_iter()
        .flatten()
        .flat_map(|command| command.lines);
    assert_eq!(
        uncovered(lines.copied(), NOT_DRAWN),
        [""; 0],
        "add these to search/commands.rs, or give a reason"
    );
}

#[test]
fn table_has_every_command() {
    let names = ON_TREES.iter().chain(ON_CLUSTERS).map(|action| action.name);
    assert_eq!(
        uncovered(names, WITHOUT_CELLS),
        [""; 0],
        "add these to table/actions.rs, or give a reason"
    );
}
