//! The command lines that the search draws for its operators, each with the effects that its success must have.
//!
//! Lines and effects contain placeholders, which `operator` fills in:
//!
//! - `{home}`: a region, and the group of the same name.
//! - `{tree}`: a directory with files.
//! - `{region}`, `{node}`: any living region, and any server.
//! - `{local}`: a server in `{home}`, if that region has one.
//! - `{name}`: a new name.
//!
//! Two operators that run a command at once share `{home}` and `{tree}`, and draw the other values separately.

use self::Effect::{Copies, Lacks, LosesUpdates, RemovesNode, Shows, ShrinksGlobal, Weakens};

/// A command to test, with the commands that prepare something for it to work on.
pub struct Command {
    /// The command lines in order, of which the last is under test. The first that fails ends the sequence.
    pub lines: &'static [&'static str],
    /// A command without effects must change nothing that users see, which the checks of files and promises verify.
    pub effects: &'static [Effect],
    /// A second operator with other arguments may rightly undo the effects, so listings are checked only if there is a
    /// single operator.
    pub is_contested: bool,
}

/// What holds once the last line has ended with 0, unless the variant names another time.
#[derive(Clone, Copy)]
pub enum Effect {
    /// The command in the first field prints a line that has the words of the second field, in their order.
    Shows(&'static str, &'static str),
    /// The command in the first field prints no line that has the words of the second field in their order.
    Lacks(&'static str, &'static str),
    /// This directory has the files of `{tree}`.
    Copies(&'static str),
    /// `{local}` is no longer a part of the cluster.
    RemovesNode,
    /// The operator has accepted that updates are lost.
    LosesUpdates,
    /// `global` may lose a replica, as soon as the command starts.
    ShrinksGlobal,
    /// The promises at and below this path may end, as soon as the command starts.
    Weakens(&'static str),
}

const fn command(lines: &'static [&'static str], effects: &'static [Effect]) -> Command {
    Command {
        lines,
        effects,
        is_contested: false,
    }
}

const fn contested(lines: &'static [&'static str], effects: &'static [Effect]) -> Command {
    Command {
        lines,
        effects,
        is_contested: true,
    }
}

/// Commands on the copies and the placement of files.
pub const ON_DATA: &[Command] = &[
    command(
        &["data set /{home} --add {region} --no-check"],
        &[Shows("data list", "/{home} {region}")],
    ),
    command(&["data set / --add {region}"], &[Shows("data list", "volume {region}")]),
    command(
        &["data set / --none"],
        &[
            Weakens("/"),
            Lacks("data list", "volume {region}"),
            Lacks("data list", "group keeps"),
        ],
    ),
    command(
        &["data set {tree} --tree --add {region}"],
        &[Shows("data list --depth 3", "{tree} {region}")],
    ),
    command(&["data set {tree} --tree --remove {region}"], &[Weakens("{tree}")]),
    command(&["data scrub"], &[]),
    command(&["data trim"], &[]),
    contested(
        &["place set {tree} --group {region}"],
        &[Weakens("{tree}"), Shows("info {tree}", "group {region}")],
    ),
    command(&["compact {tree}"], &[]),
];

/// Commands on groups and their members.
pub const ON_MEMBERS: &[Command] = &[
    command(
        &["group create {name} --on {node}"],
        &[Shows("group list", "{name} {node}")],
    ),
    command(
        &["group create {name} --on {node}", "group delete {name}"],
        &[Lacks("group list", "{name}")],
    ),
    command(
        &["group add-learner {home} {node}"],
        &[Shows("group list", "{home} {node}")],
    ),
    command(
        &["group remove-learner {home} {node}"],
        &[Lacks("group list", "{home} {node} learner")],
    ),
    command(
        &["group promote {home} {node}"],
        &[Shows("group list", "{home} {node} voter")],
    ),
    command(
        &["group add-voter {home} {node}"],
        &[Shows("group list", "{home} {node} voter")],
    ),
    command(
        &["group remove-voter global {node}"],
        &[ShrinksGlobal, Lacks("group list", "global {node} voter")],
    ),
    contested(
        &["group replace {home} {local} {node}"],
        &[
            Shows("group list", "{home} {node} voter"),
            Lacks("group list", "{home} {local} voter"),
        ],
    ),
    contested(
        &["group move {home} --to {region}"],
        &[Shows("group list", "{home} {region} voter primary")],
    ),
    command(&["group auto"], &[Lacks("doctor", "chosen by hand:")]),
    command(&["group recover {home} --from {node} --yes"], &[LosesUpdates]),
    command(&["region follow {region}"], &[Shows("group list", "global {region}")]),
    command(
        &["region set {region} --follow auto"],
        &[Shows("region list", "{region} auto")],
    ),
];

/// Commands that remove a server.
pub const ON_NODES: &[Command] = &[
    command(&["node drain {local} --shrink", "node remove {local}"], &[RemovesNode]),
    command(&["node remove {local} --lost"], &[RemovesNode]),
];

/// The remaining administration: snapshots, backup, subvolumes, tenants, keys and more.
pub const OTHERS: &[Command] = &[
    command(&["snapshot create {tree} {name}"], &[Shows("snapshot list", "{name}")]),
    command(
        &["snapshot create / {name}", "snapshot delete / {name}"],
        &[Lacks("snapshot list", "{name}")],
    ),
    command(
        &[
            "clone {tree} /scratch/{name}",
            "snapshot create / {name}",
            "restore /scratch/{name} --from {name} --replace",
        ],
        &[Copies("/scratch/{name}")],
    ),
    command(
        &["snapshot schedule {tree} --keep hourly=2"],
        &[Shows("snapshot schedule /", "2 hourly")],
    ),
    command(&["clone {tree} /scratch/{name}"], &[Copies("/scratch/{name}")]),
    command(
        &["copy globalfs:{tree} globalfs:/scratch/{name} --region {home}"],
        &[Copies("/scratch/{name}")],
    ),
    command(
        &["history on --window 1m --yes"],
        &[Shows("history status", "kept for 1m")],
    ),
    contested(
        &["backup off --yes", "history off --yes", "backup on --key-saved"],
        &[Shows("backup status", "backup is on:")],
    ),
    command(&["purge --timeout 20s"], &[]),
    command(&["fsck --online --repair --yes"], &[]),
    command(&["place auto /scratch"], &[Shows("place list", "/scratch/*")]),
    command(&["place apply"], &[]),
    command(
        &[
            "subvolume create /{name}",
            "quota set /{name} --bytes 1MiB",
            "quota repair /{name}",
        ],
        &[Shows("subvolume list", "/{name}")],
    ),
    command(
        &[
            "subvolume create /{name} --encrypt --key-saved",
            "subvolume rekey /{name}",
            "subvolume delete /{name}",
        ],
        &[Lacks("subvolume list", "/{name}")],
    ),
    command(
        &[
            "subvolume create /{name}",
            "tenant create {name} --write /{name}",
            "tenant set {name} --sessions 5",
            "tenant token {name}",
        ],
        &[Shows("tenant list", "{name}")],
    ),
    command(
        &[
            "subvolume create /{name}",
            "tenant create {name} --read /{name}",
            "tenant revoke {name} --all",
            "tenant delete {name}",
        ],
        &[Lacks("tenant list", "{name}")],
    ),
    command(&["key add", "key activate --key-saved"], &[]),
    command(
        &[
            "identity issue {name}",
            "identity renew {name}",
            "identity revoke {name}",
        ],
        &[Shows("identity list", "client.{name} revoked")],
    ),
    command(
        &[
            "cache add {name} --region {region} --address 198.19.0.1:4500",
            "cache remove {name}",
        ],
        &[Lacks("cache list", "{name}")],
    ),
    command(
        &["region add {name} --bucket-of {region}", "region remove {name}"],
        &[Lacks("region list", "{name}")],
    ),
    command(&["upgrade finish"], &[Shows("upgrade status", "is finished")]),
];
