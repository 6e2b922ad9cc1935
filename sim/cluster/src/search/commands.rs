//! The command lines that operators draw, and how to see that each has done what it said.
//!
//! `{home}` is a region and its group, `{tree}` a directory with files, `{region}` and `{node}` are any, `{local}` is a
//! node of `{home}`, and `{name}` is new. Two operators at once share the first two.

use self::Effect::{Lacks, LosesUpdates, RemovesNode, Shows, Unobserved, Weakens};

/// One command, after those that give it something to work on.
pub struct Command {
    pub lines: &'static [&'static str],
    pub effect: Effect,
}

/// What holds once the last line has ended with 0.
#[derive(Clone, Copy)]
pub enum Effect {
    /// Only the checks of the files and promises.
    Unobserved,
    /// This command prints a line that has these words in this order.
    Shows(&'static str, &'static str),
    /// It prints no such line.
    Lacks(&'static str, &'static str),
    /// `{local}` is no longer a part of the cluster.
    RemovesNode,
    /// The operator has accepted that updates are lost.
    LosesUpdates,
    /// The promises at and below this path may end, as soon as the command starts.
    Weakens(&'static str),
}

const fn command(lines: &'static [&'static str], effect: Effect) -> Command {
    Command { lines, effect }
}

pub const ON_DATA: &[Command] = &[
    command(&["data set /{home} --add {region} --no-check"], Shows("data list", "{home} {region}")),
    command(&["data set / --add {region}"], Shows("data list", "{home} {region}")),
    command(&["data set / --none"], Weakens("/")),
    command(&["data set {tree} --tree --add {region}"], Shows("data list --depth 3", "{tree} {region}")),
    command(&["data set {tree} --tree --remove {region}"], Weakens("{tree}")),
    command(&["data scrub"], Unobserved),
    command(&["data trim"], Unobserved),
    command(&["place set {tree} --group {region}"], Weakens("{tree}")),
    command(&["compact {tree}"], Unobserved),
];

pub const ON_MEMBERS: &[Command] = &[
    command(&["group create {name} --on {node}"], Shows("group list", "{name} {node}")),
    command(&["group create {name} --on {node}", "group delete {name}"], Lacks("group list", "{name}")),
    command(&["group add-learner {home} {node}"], Shows("group list", "{home} {node}")),
    command(&["group remove-learner {home} {node}"], Unobserved),
    command(&["group promote {home} {node}"], Shows("group list", "{home} {node} voter")),
    command(&["group add-voter {home} {node}"], Shows("group list", "{home} {node} voter")),
    command(&["group remove-voter global {node}"], Lacks("group list", "global {node} voter")),
    command(&["group replace {home} {local} {node}"], Unobserved),
    command(&["group move {home} --to {region}"], Unobserved),
    command(&["group auto"], Unobserved),
    command(&["group recover {home} --from {node} --yes"], LosesUpdates),
    command(&["region follow {region}"], Shows("group list", "global {region}")),
    command(&["region set {region} --follow auto"], Unobserved),
];

pub const ON_NODES: &[Command] = &[
    command(&["node drain {local} --shrink", "node remove {local}"], RemovesNode),
    command(&["node remove {local} --lost"], RemovesNode),
];

pub const OTHERS: &[Command] = &[
    command(&["snapshot create {tree} {name}"], Shows("snapshot list", "{name}")),
    command(&["snapshot create / {name}", "snapshot delete / {name}"], Lacks("snapshot list", "{name}")),
    command(&["snapshot create / {name}", "restore /scratch --from {name} --replace"], Unobserved),
    command(&["snapshot schedule {tree} --keep hourly=2"], Unobserved),
    command(&["clone {tree} /scratch/{name}"], Unobserved),
    command(&["copy globalfs:{tree} globalfs:/scratch/{name} --region {home}"], Unobserved),
    command(&["history on --window 1m --yes"], Unobserved),
    command(&["backup off --yes", "history off --yes", "backup on --key-saved"], Unobserved),
    command(&["purge --timeout 20s"], Unobserved),
    command(&["fsck --online --repair --yes"], Unobserved),
    command(&["place auto /scratch"], Unobserved),
    command(&["place apply"], Unobserved),
    command(
        &["subvolume create /{name}", "quota set /{name} --bytes 1MiB", "quota repair /{name}"],
        Shows("subvolume list", "/{name}"),
    ),
    command(
        &["subvolume create /{name} --encrypt --key-saved", "subvolume rekey /{name}", "subvolume delete /{name}"],
        Lacks("subvolume list", "/{name}"),
    ),
    command(
        &[
            "subvolume create /{name}",
            "tenant create {name} --write /{name}",
            "tenant set {name} --sessions 5",
            "tenant token {name}",
        ],
        Shows("tenant list", "{name}"),
    ),
    command(
        &[
            "subvolume create /{name}",
            "tenant create {name} --read /{name}",
            "tenant revoke {name} --all",
            "tenant delete {name}",
        ],
        Lacks("tenant list", "{name}"),
    ),
    command(&["key add", "key activate --key-saved"], Unobserved),
    command(&["identity issue {name}", "identity renew {name}", "identity revoke {name}"], Unobserved),
    command(
        &["cache add {name} --region {region} --address 198.19.0.1:4500", "cache remove {name}"],
        Lacks("cache list", "{name}"),
    ),
    command(&["region add {name} --bucket-of {region}", "region remove {name}"], Unobserved),
    command(&["upgrade finish"], Unobserved),
];
