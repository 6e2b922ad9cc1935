//! The list of commands in `globalfs --help`, grouped by task. clap itself knows only one list.

use clap::Command;

/// The headings, each with its commands in the order in which they are shown.
const GROUPS: [(&str, &[&str]); 8] = [
    (
        "Start",
        &["up", "setup", "token", "join", "mount", "umount", "status", "doctor"],
    ),
    (
        "Placement and space",
        &["place", "data", "explain", "subvolume", "quota"],
    ),
    (
        "Files",
        &[
            "import", "source", "copy", "clone", "watch", "sync", "clock", "warmup", "compact",
        ],
    ),
    (
        "Undo and backup",
        &["history", "snapshot", "trash", "restore", "backup", "purge"],
    ),
    ("Access", &["gateway", "csi", "tenant", "identity", "key"]),
    (
        "Cluster",
        &[
            "init",
            "node",
            "group",
            "region",
            "cache",
            "replicate",
            "upgrade",
            "reload",
        ],
    ),
    (
        "Diagnosis",
        &["top", "profile", "info", "fsck", "debug", "bench", "wan"],
    ),
    ("This program", &["version", "man", "completion"]),
];

/// Replaces clap's list of commands by the grouped one. This marks all commands as hidden, so manual pages and
/// completions must not be made from the result.
pub fn with_groups(cli: Command) -> Command {
    let (heading, literal) = (cli.get_styles().get_header(), cli.get_styles().get_literal());
    let width = cli
        .get_subcommands()
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or(0);

    // A style is switched on by `{style}`, and off by `{style:#}`.
    let mut list = String::new();
    for (title, names) in GROUPS {
        list += &format!("{heading}{title}:{heading:#}\n");
        for command in names.iter().filter_map(|name| cli.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().cloned().unwrap_or_default());
            list += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
        list += "\n";
    }

    let usage = format!("{literal}globalfs{literal:#} [OPTIONS] <COMMAND>");
    let template = format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{list}{{all-args}}{{after-help}}");
    cli.override_usage(usage)
        .help_template(template)
        .mut_subcommands(|command| command.hide(true))
}
