//! Keeps the shipped code from getting denser.
//!
//! Much of it uses idioms that save lines but take a second reading, and they are too many to forbid at once. So each
//! idiom has a limit in `limits.toml`, which may only fall. `UPDATE_GOLDEN=1` lowers the limits to the present counts.

mod counter;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use counter::{Counter, Idiom, Use};

// Tests run in their package's directory.
const ROOT: &str = "..";
const LIMITS: &str = "cli/tests/it/idioms/limits.toml";
/// The members of the workspace at or below these directories serve only tests.
const NOT_SHIPPED: [&str; 2] = ["sim", "common/test-tier"];

/// The highest allowed count of each idiom, by its name.
type Limits = BTreeMap<String, usize>;

struct SourceFile {
    /// The path from the repository's root.
    path: PathBuf,
    uses: Vec<Use>,
}

impl SourceFile {
    fn lines_with(&self, idiom: Idiom) -> Vec<usize> {
        let uses = self.uses.iter().filter(|used| used.idiom == idiom);
        uses.map(|used| used.line).collect()
    }
}

fn in_repository(path: impl AsRef<Path>) -> PathBuf {
    Path::new(ROOT).join(path)
}

/// The files of all shipped modules, in the order in which they were last edited.
fn shipped_files() -> Vec<SourceFile> {
    let manifest: toml::Table = toml::from_str(&fs::read_to_string(in_repository("Cargo.toml")).unwrap()).unwrap();
    let mut files = Vec::new();
    for member in manifest["workspace"]["members"].as_array().unwrap() {
        let member = Path::new(member.as_str().unwrap());
        if NOT_SHIPPED.iter().any(|directory| member.starts_with(directory)) {
            continue;
        }

        let sources = member.join("src");
        add_module(sources.join("lib.rs"), &sources, &mut files);
        if in_repository(sources.join("main.rs")).exists() {
            add_module(sources.join("main.rs"), &sources, &mut files);
        }
    }

    files.sort_by_cached_key(|file| fs::metadata(in_repository(&file.path)).unwrap().modified().unwrap());
    files
}

/// Adds a module's file, and those of its submodules, which are in `directory`. Following the declarations leaves out
/// the files that only tests include.
fn add_module(path: PathBuf, directory: &Path, files: &mut Vec<SourceFile>) {
    let source = fs::read_to_string(in_repository(&path)).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    let Counter { uses, submodules, .. } = Counter::count(&source).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    files.push(SourceFile { path, uses });

    for submodule in submodules {
        let directory = directory.join(submodule);
        let mut path = directory.with_extension("rs");
        if !in_repository(&path).exists() {
            path = directory.join("mod.rs");
        }
        add_module(path, &directory, files);
    }
}

/// Returns a complaint about each count above its limit, and lowers the other limits to their counts.
fn compare(files: &[SourceFile], limits: &mut Limits) -> Vec<String> {
    let mut complaints = Vec::new();
    for idiom in Idiom::ALL {
        let count: usize = files.iter().map(|file| file.lines_with(idiom).len()).sum();
        let limit = limits.entry(format!("{idiom:?}")).or_default();
        if count > *limit {
            let places = list_places(files, idiom);
            let remedy = idiom.remedy();
            complaints.push(format!("{places}{idiom:?} has risen from {limit} to {count}: {remedy}"));
        } else {
            *limit = count;
        }
    }
    complaints
}

fn list_places(files: &[SourceFile], idiom: Idiom) -> String {
    let mut text = format!("The files with {idiom:?}, ending with those that were edited last:\n");
    for file in files {
        let lines = file.lines_with(idiom);
        if !lines.is_empty() {
            writeln!(text, "  {}: {} in lines {lines:?}", file.path.display(), lines.len()).unwrap();
        }
    }
    text
}

#[test]
fn no_dense_idiom_gets_more_frequent() {
    let recorded: Limits = toml::from_str(&fs::read_to_string(in_repository(LIMITS)).unwrap()).unwrap();
    let mut lowered = recorded.clone();
    let complaints = compare(&shipped_files(), &mut lowered);

    if lowered != recorded {
        let text = toml::to_string(&lowered).unwrap();
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            fs::write(in_repository(LIMITS), text).unwrap();
        } else {
            println!("Some counts have fallen. UPDATE_GOLDEN=1 writes these limits to {LIMITS}:\n{text}");
        }
    }
    assert!(complaints.is_empty(), "{}", complaints.join("\n\n"));
}

#[test]
fn limits_fall_but_never_rise() {
    let source = "fn sample() {\nlet found = 1;\nlet known = 2;\nlet (a, b) = (1, 2);\n}";
    let file = SourceFile {
        path: "sample.rs".into(),
        uses: Counter::count(source).unwrap().uses,
    };
    let mut limits = Limits::from([("VagueName".into(), 1), ("TupleLet".into(), 5)]);
    let complaints = compare(&[file], &mut limits);

    assert_eq!(limits["VagueName"], 1);
    assert_eq!(limits["TupleLet"], 1);
    assert_eq!(complaints.len(), 1);
    assert!(complaints[0].contains("sample.rs: 2 in lines [2, 3]\nVagueName has risen from 1 to 2: in place of"));
}
