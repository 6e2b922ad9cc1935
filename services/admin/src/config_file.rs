//! Edits `cluster.toml`, keeping its comments.
//!
//! To edit the file, a caller takes the `lock`, builds and checks the new text with `edited`, and writes it with
//! `replace`. A `Cluster` that is named `file` is the parsed file; its field `file` is the path.

use std::fs::{self, File};
use std::path::Path;

use cluster::config::topology::portable;
use cluster::config::{Cluster, home, template};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::BucketConfig;
use toml_edit::{DocumentMut, Item, TableLike, Value};

/// Serialises changes of the configuration. Locks the directory, because the file gets replaced.
pub(crate) fn lock(file: &Path) -> Result<File> {
    let lock = || {
        let file = fs::canonicalize(file)?;
        let folder = File::open(file.parent().unwrap_or(Path::new("/")))?;
        folder.lock()?;
        Ok::<_, std::io::Error>(folder)
    };
    lock().or_kind_with(ErrorKind::Other, || file.display().to_string())
}

pub(crate) fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).or_kind_with(ErrorKind::Config, || file.display().to_string())
}

/// Checks that a new text parses before it is written.
pub(crate) fn check(cluster: &Cluster, text: &str) -> Result<Cluster> {
    Cluster::parse(&cluster.file, text).map_err(|error| Failure::new(ErrorKind::InvalidInput, error))
}

/// Replaces the file atomically and durably. Preserves its permissions and any symbolic link to it.
pub(crate) fn replace(file: &Path, text: &str) -> Result {
    // A directory with an enrolment file was made by `globalfs setup` or `join`. There, a file that root edits must
    // stay readable for the server's own user.
    if let Some(home) = file.parent().filter(|folder| folder.join(home::ENROLMENT).exists()) {
        return home::Home(home.into()).write(file, text);
    }

    let write = || {
        let file = fs::canonicalize(file)?;
        let permissions = fs::metadata(&file)?.permissions();
        net::replace_file(
            &file,
            &file.with_extension("toml.new"),
            text.as_bytes(),
            Some(permissions),
        )
    };
    write().or_kind_with(ErrorKind::Other, || file.display().to_string())
}

/// The file's text after `change`, if that is a valid configuration. Writes nothing.
pub(crate) fn edited(file: &Cluster, change: impl FnOnce(&mut DocumentMut)) -> Result<String> {
    // U+FEFF is the byte order mark that some editors put first.
    let document = read(&file.file)?.trim_start_matches('\u{feff}').parse::<DocumentMut>();
    let mut document = document.or_kind_with(ErrorKind::Config, || file.file.display().to_string())?;
    change(&mut document);
    let text = document.to_string();
    check(file, &text).map(|_| text)
}

/// The table of the region, node or group (`kind`) of that name, whether it is written as `[[kind]]` or inline.
pub(crate) fn entry<'d>(document: &'d mut DocumentMut, kind: &str, name: &str) -> Option<&'d mut dyn TableLike> {
    let tables: Vec<&mut dyn TableLike> = match document.get_mut(kind)? {
        Item::ArrayOfTables(tables) => tables.iter_mut().map(|table| table as _).collect(),
        other => other
            .as_array_mut()?
            .iter_mut()
            .filter_map(|one| Some(one.as_inline_table_mut()? as _))
            .collect(),
    };
    tables
        .into_iter()
        .find(|table| table.get("name").and_then(Item::as_str) == Some(name))
}

/// Names another bucket for a region, if the file has that region.
pub(crate) fn set_bucket(document: &mut DocumentMut, file: &Cluster, region: &str, bucket: &BucketConfig) {
    let bucket = BucketConfig {
        create: bucket.create,
        ..portable(file.file.parent().unwrap_or(Path::new("/")), bucket)
    };
    if let (Some(table), Ok(value)) = (
        entry(document, "region", region),
        template::inline_table(&bucket).parse::<Value>(),
    ) {
        table.insert("bucket", toml_edit::value(value));
    }
}
