//! Checks that the links, source paths and test names in the manual lead somewhere.
//!
//! The manual is `README.md`, `CONTRIBUTING.md` and every page below `docs`. Only its prose is read, not its fenced
//! blocks.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The first components of paths that the manual names, and that exist only at run time.
const RUN_TIME_DIRECTORIES: [&str; 7] = ["blobs", "globalfs-data", "log", "meta", "mnt", "state", "tls"];
/// Examples, and names from other projects' test suites.
const FOREIGN_NAMES: [&str; 5] = [
    "dir/",
    "tenant.acme/gpu-7",
    "link::link_count_max",
    "rename/22.t",
    "test_s3.py",
];
/// The heading under which the manual lists tests of `s3-tests`.
const FOREIGN_SECTION: &str = "s3-clients";
const END_TO_END: &str = "cli/tests/e2e";

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn read(path: &Path) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// The repository's files and directories, relative to its root. What git ignores is left out: it may hold mounts.
fn repository() -> BTreeSet<PathBuf> {
    let ignored = read(Path::new(".gitignore"));
    let ignored: Vec<_> = ignored
        .lines()
        .map(|line| line.trim_matches('/'))
        .chain([".git"])
        .collect();
    let (mut found, mut directories) = (BTreeSet::new(), vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root().join(&directory)).unwrap().map(Result::unwrap) {
            let path = directory.join(entry.file_name());
            if ignored.iter().any(|name| path.ends_with(name) && !name.is_empty()) {
                continue;
            }
            if entry.file_type().unwrap().is_dir() {
                directories.push(path.clone());
            }
            found.insert(path);
        }
    }
    found
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    extensions
        .iter()
        .any(|wanted| path.extension().is_some_and(|extension| extension == *wanted))
}

/// A line of a page, outside fenced blocks.
struct Line {
    page: PathBuf,
    number: usize,
    /// The anchor of the last heading, which may be this line.
    section: String,
    text: String,
}

impl Line {
    fn code_spans(&self) -> impl Iterator<Item = &str> {
        self.text.split('`').skip(1).step_by(2)
    }

    fn link_targets(&self) -> impl Iterator<Item = &str> {
        self.text
            .split("](")
            .skip(1)
            .filter_map(|rest| Some(rest.split_once(')')?.0))
    }

    fn fault(&self, subject: &str, problem: &str) -> String {
        format!("{}:{}: `{subject}` {problem}", self.page.display(), self.number)
    }
}

/// The anchor that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    words
        .chars()
        .filter(|&c| c.is_alphanumeric() || c == '-' || c == '_')
        .collect()
}

fn prose(page: &Path) -> Vec<Line> {
    let (mut lines, mut section, mut is_fenced) = (Vec::new(), String::new(), false);
    for (index, text) in read(page).lines().enumerate() {
        if text.trim_start().starts_with("```") {
            is_fenced = !is_fenced;
        } else if !is_fenced {
            if text.starts_with('#') {
                section = anchor(text);
            }
            lines.push(Line {
                page: page.into(),
                number: index + 1,
                section: section.clone(),
                text: text.into(),
            });
        }
    }
    lines
}

fn manual(files: &BTreeSet<PathBuf>) -> Vec<Line> {
    let pages = files
        .iter()
        .map(PathBuf::as_path)
        .filter(|path| path.starts_with("docs"));
    let pages = pages.filter(|path| has_extension(path, &["md"]));
    pages
        .chain(["README.md", "CONTRIBUTING.md"].map(Path::new))
        .flat_map(prose)
        .collect()
}

/// Checks each mention with `problem`. Finding none means that the manual's notation has changed, so it fails too.
fn check<'a>(mentions: impl Iterator<Item = (&'a Line, &'a str)>, problem: impl Fn(&Line, &str) -> Option<String>) {
    let mentions: Vec<_> = mentions.collect();
    assert!(!mentions.is_empty(), "the manual has nothing to check");
    let faults: Vec<_> = mentions
        .iter()
        .filter_map(|(line, subject)| Some(line.fault(subject, &problem(line, subject)?)))
        .collect();
    assert!(faults.is_empty(), "\n{}\n", faults.join("\n"));
}

fn code_spans(manual: &[Line]) -> impl Iterator<Item = (&Line, &str)> {
    let all = manual
        .iter()
        .flat_map(|line| line.code_spans().map(move |span| (line, span)));
    all.filter(|(_, span)| !FOREIGN_NAMES.contains(span))
}

#[test]
fn links_and_anchors_resolve() {
    let manual = manual(&repository());
    let links = manual
        .iter()
        .flat_map(|line| line.link_targets().map(move |target| (line, target)));
    check(links.filter(|(_, target)| !target.contains("://")), |line, target| {
        let (file, section) = target.split_once('#').unwrap_or((target, ""));
        let file = if file.is_empty() {
            line.page.clone()
        } else {
            line.page.with_file_name(file)
        };
        if !root().join(&file).exists() {
            return Some("leads to no file".into());
        }
        let has_section = section.is_empty() || prose(&file).iter().any(|line| line.section == section);
        (!has_section).then(|| "leads to no heading".into())
    });
}

/// A relative path without a placeholder such as `NAME`, that names a source file or has a slash.
fn is_source_path(span: &str) -> bool {
    let is_plain = span.chars().all(|c| c.is_ascii_alphanumeric() || "_-./".contains(c));
    let has_placeholder = span
        .as_bytes()
        .windows(2)
        .any(|pair| pair.iter().all(u8::is_ascii_uppercase));
    let is_in_repository = span
        .trim_start_matches("./")
        .split_once('/')
        .is_some_and(|(first, _)| first.len() > 1 && !RUN_TIME_DIRECTORIES.contains(&first));
    is_plain && !has_placeholder && (is_in_repository || has_extension(Path::new(span), &["rs", "py"]))
}

/// The manual shortens paths where the crate is clear, so the end of a path is enough.
#[test]
fn source_paths_exist() {
    let files = repository();
    let manual = manual(&files);
    check(
        code_spans(&manual).filter(|(_, span)| is_source_path(span)),
        |_, span| {
            let end = span.trim_start_matches("../");
            (!files.iter().any(|path| path.ends_with(end))).then(|| "is not in the repository".into())
        },
    );
}

fn is_word_character(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_'
}

/// The directory of each crate, with its name.
fn crates(files: &BTreeSet<PathBuf>) -> Vec<(&Path, String)> {
    let name = |manifest: &Path| {
        let text = read(manifest);
        let (_, package) = text.split_once("[package]")?;
        package
            .lines()
            .find_map(|line| line.strip_prefix("name = "))
            .map(|name| name.trim_matches('"').to_owned())
    };
    let manifests = files.iter().filter(|path| path.ends_with("Cargo.toml"));
    manifests
        .filter_map(|manifest| Some((manifest.parent()?, name(manifest)?)))
        .collect()
}

/// A test is written as `module::test` for an end-to-end test, or after its crate's name and a colon. Any other name
/// of four or more words must occur somewhere in the sources; it may also be a setting.
#[test]
fn test_names_exist() {
    let files = repository();
    let (manual, crates) = (manual(&files), crates(&files));
    let sources: Vec<_> = files
        .iter()
        .filter(|path| has_extension(path, &["rs", "py"]))
        .map(|path| (path, read(path)))
        .collect();
    // Crates nest, and the innermost one owns a file.
    let crate_of = |path: &Path| {
        let owners = crates.iter().filter(|(directory, _)| path.starts_with(directory));
        owners
            .max_by_key(|(directory, _)| directory.components().count())
            .map(|(_, name)| name.as_str())
    };
    let defines = |name: &str, is_place: &dyn Fn(&Path) -> bool| {
        let definition = format!("fn {name}(");
        sources
            .iter()
            .any(|(path, text)| is_place(path) && text.contains(&definition))
    };
    let names = code_spans(&manual).filter(|(line, span)| {
        // Metrics get their prefix at run time.
        let is_own = line.section != FOREIGN_SECTION && !span.starts_with("globalfs_");
        let name = span.rsplit("::").next().unwrap();
        is_own && span.chars().all(|c| is_word_character(c) || c == ':') && name.matches('_').count() >= 2
    });
    check(names, |line, span| {
        let before = &line.text[..line.text.find(span).unwrap()];
        let last_label = before
            .rsplit_once("`: `")
            .and_then(|(label, _)| label.rsplit('`').next());
        let named_crate = last_label.filter(|label| crates.iter().any(|(_, name)| name == label));
        if let Some((module, name)) = span.split_once("::") {
            let module = Path::new(END_TO_END).join(module);
            let is_found = defines(name, &|path| path.with_extension("").starts_with(&module));
            (!is_found).then(|| format!("is not a test in {}", module.display()))
        } else if let Some(named) = named_crate {
            (!defines(span, &|path| crate_of(path) == Some(named))).then(|| format!("is not a test of {named}"))
        } else {
            let occurs = |text: &str| text.contains(span) && text.split(|c| !is_word_character(c)).any(|w| w == span);
            let is_found = span.matches('_').count() < 3 || sources.iter().any(|(_, text)| occurs(text));
            (!is_found).then(|| "is not in the sources".into())
        }
    });
}
