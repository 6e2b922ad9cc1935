//! Checks the arrows between the crates, between the top modules of those above the client, and between the layers of
//! `metadata`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The product's crates: name, directory, and the crates that it may use.
const CRATES: [(&str, &str, &[&str]); 23] = [
    ("multicast", "multicast", &[]),
    ("backoff", "common/backoff", &[]),
    ("checksum", "common/checksum", &[]),
    ("blob", "common/blob", &["checksum"]),
    ("datastore", "datastore", &["backoff", "checksum", "blob"]),
    ("net", "common/net", &[]),
    ("metadata", "common/metadata", &["multicast", "blob"]),
    (
        "cluster",
        "common/cluster",
        &["multicast", "metadata", "net", "datastore"],
    ),
    ("replica", "partition-replica/core", &["multicast", "metadata"]),
    (
        "partition-replica",
        "partition-replica",
        &["multicast", "checksum", "metadata", "net", "replica"],
    ),
    (
        "client-core",
        "fs-client/core",
        &["multicast", "backoff", "blob", "metadata"],
    ),
    (
        "fs-client",
        "fs-client",
        &[
            "multicast",
            "backoff",
            "metadata",
            "net",
            "datastore",
            "cluster",
            "client-core",
        ],
    ),
    (
        "fs-fuse",
        "fs-client/fuse",
        &[
            "backoff",
            "multicast",
            "metadata",
            "net",
            "datastore",
            "cluster",
            "client-core",
            "fs-client",
        ],
    ),
    (
        "maintenance-core",
        "services/maintenance/core",
        &["multicast", "metadata"],
    ),
    ("maintenance", "services/maintenance", &["maintenance-core"]),
    ("health", "services/health", &["maintenance-core", "maintenance"]),
    (
        "admin",
        "services/admin",
        &["client-core", "fs-fuse", "maintenance-core", "maintenance", "health"],
    ),
    (
        "setup",
        "services/setup",
        &["maintenance-core", "maintenance", "health", "admin"],
    ),
    ("gateway", "services/gateway", &[]),
    ("bulk-copy", "services/copy", &["fs-fuse"]),
    ("globalfs-python", "python", &["fs-client"]),
    (
        "daemons",
        "services/daemons",
        &["fs-fuse", "maintenance", "health", "admin", "setup", "gateway"],
    ),
    (
        "globalfs",
        "cli",
        &[
            "fs-fuse",
            "maintenance",
            "health",
            "admin",
            "setup",
            "gateway",
            "bulk-copy",
            "daemons",
        ],
    ),
];
/// The services and the command line may also use these.
const BASE: [&str; 8] = [
    "backoff",
    "multicast",
    "metadata",
    "net",
    "datastore",
    "cluster",
    "partition-replica",
    "fs-client",
];
const PURE: [&str; 6] = [
    "multicast",
    "blob",
    "metadata",
    "replica",
    "client-core",
    "maintenance-core",
];
const DOES_IO: [&str; 6] = ["tokio", "quinn", "rocksdb", "fuser", "object_store", "rand"];
/// The top modules of `metadata`. Each may use only those before it.
const METADATA_LAYERS: [&str; 6] = ["error", "wire", "rows", "read", "execute", "check"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
}

fn is_above_client(directory: &str) -> bool {
    (directory.starts_with("services/") && !directory.ends_with("/core")) || directory == "cli"
}

/// A crate's normal dependencies down to `depth`.
fn dependencies(name: &str, depth: u32) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--offline",
            "--locked",
            "--edges=normal",
            "--prefix=none",
            "--package",
            name,
        ])
        .arg(format!("--depth={depth}"))
        .current_dir(root())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "cargo tree: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines()
        .skip(1)
        .map(|line| line.split(' ').next().unwrap().to_owned())
        .collect()
}

/// The Rust files below a directory, by their paths from it.
fn sources(directory: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let (path, name) = entry
            .map(|entry| (entry.path(), PathBuf::from(entry.file_name())))
            .unwrap();
        if path.is_dir() {
            found.extend(sources(&path).into_iter().map(|(below, text)| (name.join(below), text)));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.insert(name, std::fs::read_to_string(path).unwrap());
        }
    }
    found
}

#[test]
fn pure_crates_depend_on_nothing_that_does_io() {
    for pure in PURE {
        let used = dependencies(pure, 100);
        assert!(!used.is_empty());
        for banned in DOES_IO {
            assert!(!used.contains(banned), "{pure} must stay pure but depends on {banned}");
        }
    }
}

#[test]
fn crates_depend_only_along_the_arrows() {
    for (name, directory, allowed) in CRATES {
        let used = dependencies(name, 1);
        for (other, ..) in CRATES.into_iter().filter(|(other, ..)| used.contains(*other)) {
            let is_allowed = allowed.contains(&other) || (is_above_client(directory) && BASE.contains(&other));
            assert!(is_allowed, "{name} must not depend on {other}");
        }
        for terminal in ["clap", "indicatif"] {
            assert!(
                directory == "cli" || !used.contains(terminal),
                "{name} must leave {terminal} to cli"
            );
        }
    }
}

#[test]
fn library_and_python_package_link_neither_fuse_nor_rocksdb() {
    let used = dependencies("globalfs-python", 100);
    assert!(
        used.contains("quinn"),
        "indirect dependencies are missing from {used:?}"
    );
    for banned in ["fuser", "rocksdb", "librocksdb-sys", "clap", "indicatif"] {
        assert!(
            !used.contains(banned),
            "fs-client or the Python package depends on {banned}"
        );
    }
}

#[test]
fn libraries_are_named_only_where_they_are_wrapped() {
    let homes = [
        ("rocksdb::", "partition-replica/src/storage"),
        ("object_store::", "datastore/src"),
        ("fuser::", "fs-client/fuse/src"),
        ("quinn::", "common/net/src"),
    ];
    for (name, directory, _) in CRATES {
        let files = sources(&root().join(directory).join("src"));
        assert!(!files.is_empty(), "{name} has no sources");
        for (file, text) in files {
            let path = format!("{directory}/src/{}", file.display());
            for (library, home) in homes {
                assert!(
                    path.starts_with(home) || !text.contains(library),
                    "{path} names {library}, as only {home} may"
                );
            }
        }
    }
}

#[test]
fn top_modules_of_services_and_cli_form_no_cycle() {
    for (name, directory, _) in CRATES
        .into_iter()
        .filter(|(_, directory, _)| is_above_client(directory))
    {
        let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (file, text) in sources(&root().join(directory).join("src")) {
            let module = file.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
            let code = text.split("#[cfg(test)]").next().unwrap();
            let code: String = code
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"))
                .collect();
            let used = code.split("crate::").skip(1).flat_map(first_segments);
            imports
                .entry(module.into())
                .or_default()
                .extend(used.filter(|used| used != module));
        }
        assert!(
            imports.values().any(|used| !used.is_empty()),
            "no imports were found in {name}"
        );
        let is_leaf = |used: &BTreeSet<String>, left: &BTreeMap<_, _>| !used.iter().any(|used| left.contains_key(used));
        while let Some((leaf, _)) = imports.iter().find(|(_, used)| is_leaf(used, &imports)) {
            imports.remove(&leaf.clone());
        }
        assert!(
            imports.is_empty(),
            "these modules of {name} are in or above a cycle: {imports:?}"
        );
    }
}

/// The modules that the text after `crate::` names: `a::b` gives `a`, and `{a, b::c}` gives `a` and `b`.
fn first_segments(rest: &str) -> Vec<String> {
    let first = |path: &str| {
        path.trim()
            .chars()
            .take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect()
    };
    match rest.strip_prefix('{') {
        Some(list) => list.split('}').next().unwrap().split(',').map(first).collect(),
        None => vec![first(rest)],
    }
}

#[test]
fn layers_of_metadata_use_only_earlier_ones() {
    let mut files = sources(&root().join("common/metadata/src"));
    files.remove(Path::new("lib.rs")).unwrap();
    let breaches: Vec<_> = files
        .iter()
        .flat_map(|(file, text)| forbidden_names(file, text).into_iter().map(move |name| (file, name)))
        .collect();
    assert!(
        breaches.is_empty(),
        "these files name something other than an earlier layer: {breaches:?}"
    );
}

#[test]
fn every_way_to_a_later_layer_is_found() {
    for (file, text, is_allowed) in [
        (
            "rows/keys.rs",
            "use crate::{error::Error, wire::{op, types}, rows};",
            true,
        ),
        (
            "rows/keys.rs",
            "use super::store; pub(crate) fn key() {} // crate::execute",
            true,
        ),
        ("rows/history/past.rs", "use super::super::keys;", true),
        ("rows/keys.rs", "#[cfg(test)]\nmod tests {\n    use super::*;\n}", true),
        (
            "rows/keys.rs",
            "use crate::{wire::{op, types}, execute::namespace};",
            false,
        ),
        ("rows/keys.rs", "fn key() { crate::check::check() }", false),
        ("rows/keys.rs", "use crate::Namespace;", false),
        ("rows/keys.rs", "use crate::*;", false),
        ("rows/keys.rs", "use crate as root;", false),
        ("rows/keys.rs", "use super::super::execute;", false),
        ("rows/keys.rs", "use super::{store, super::execute};", false),
        ("rows/mod.rs", "use super::Namespace;", false),
    ] {
        assert_eq!(
            forbidden_names(Path::new(file), text).is_empty(),
            is_allowed,
            "{file}: {text}"
        );
    }
}

/// What a file of `metadata` takes from the crate's root, other than its own layer and earlier ones. The root's
/// re-exports are forbidden as well, because they hide their layer.
fn forbidden_names(file: &Path, text: &str) -> Vec<String> {
    let module = file.with_extension("");
    let module: Vec<_> = module.iter().filter(|name| *name != "mod").collect();
    let layer = METADATA_LAYERS.iter().position(|layer| module[0] == *layer);
    let allowed = &METADATA_LAYERS[..=layer.unwrap_or_else(|| panic!("{} is in no layer", file.display()))];
    let code = text
        .lines()
        .map(|line| line.split("//").next().unwrap())
        .collect::<Vec<_>>()
        .join("\n");
    let mut found = Vec::new();
    // Tests are one module deeper than their file.
    for (part, own) in code.splitn(2, "\nmod tests {").zip(module.len()..) {
        // `depth` is the distance from the root to which the path has led so far; `None` once it names a module.
        let (mut depth, mut lists) = (None, Vec::new());
        for piece in part.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_' && c != '*') {
            match piece.trim_end_matches(|c: char| !c.is_alphanumeric() && c != '_' && c != '*') {
                "" => {}
                "crate" => depth = Some(0),
                "super" => depth = Some(depth.unwrap_or(own).saturating_sub(1)),
                name if depth.take() == Some(0) && !allowed.contains(&name) => found.push(name.to_owned()),
                _ => {}
            }
            match piece.chars().last() {
                Some('{') => lists.push(depth),
                Some(',') => depth = lists.last().copied().flatten(),
                Some('}') => _ = lists.pop(),
                Some(')' | ';') => depth = None,
                _ => {}
            }
        }
    }
    found
}
