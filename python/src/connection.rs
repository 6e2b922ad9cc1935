//! The Python classes `Connection`, whose calls address files by path, and `Feed`, which yields a tree's changes in
//! order.
//!
//! Both wrap their Rust value in `Hosted`, whose `call` runs a closure on the connection's own thread and waits for it.
//! The path that `call` takes is also named in exceptions; calls that have no path pass `/`.
//!
//! A *cursor* is a position in a feed, from which it can be resumed. A *clock token* encodes what a client has seen:
//! another client that awaits the token then sees at least as much.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::time::Duration;

use fs_client::{Attr, Change, ChangeKind, Client, ConnectOptions, FileKind, User};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::sync::Mutex;

use crate::files::{NewFile, Reader};
use crate::worker::Hosted;

/// Becomes a dictionary with the keys that fsspec has for local files.
#[derive(IntoPyObject)]
pub struct Info {
    #[pyo3(item("type"))]
    kind: &'static str,
    size: u64,
    mode: u16,
    uid: u32,
    gid: u32,
    nlink: u32,
    ino: u64,
    mtime: f64,
    created: f64,
    version: String,
}

impl Info {
    pub fn new(client: &Client, attr: &Attr) -> Info {
        let (
            &Attr {
                mode, uid, gid, nlink, ..
            },
            ino,
        ) = (attr, client.stored_number(attr.ino).0);
        let size = if attr.kind == FileKind::Directory { 0 } else { attr.size };
        let (mtime, created) = (attr.modified_ns() as f64 / 1e9, attr.btime.0 as f64 / 1e9);
        // The version identifies the file and its content, so that a writer can replace it only if it is unchanged.
        let version = format!("{ino}-{}", attr.data_version);
        Info {
            kind: type_of(attr.kind),
            size,
            mode,
            uid,
            gid,
            nlink,
            ino,
            mtime,
            created,
            version,
        }
    }
}

fn type_of(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "link",
        _ => "other",
    }
}

/// Converts a name to the type that Python decodes as it does the names of local files, even if it is not UTF-8.
fn text(name: &[u8]) -> OsString {
    OsString::from_vec(name.into())
}

pub fn invalid(error: impl ToString) -> PyErr {
    PyValueError::new_err(error.to_string())
}

#[derive(FromPyObject)]
pub struct Settings {
    config: String,
    region: String,
    identity: Option<String>,
    deadline: Option<f64>,
    memory: Option<u64>,
    linearizable: bool,
}

#[pyclass(frozen, weakref, module = "globalfs._native")]
pub struct Connection(Hosted<Client>);

#[pymethods]
impl Connection {
    #[new]
    fn new(py: Python<'_>, settings: Settings, uid: u32, gid: u32, groups: Vec<u32>) -> PyResult<Self> {
        let mut options = ConnectOptions::of_program("python", settings.region, settings.identity);
        if let Some(seconds) = settings.deadline {
            options = options.deadline(Duration::try_from_secs_f64(seconds).map_err(invalid)?);
        }
        if let Some(bytes) = settings.memory {
            options = options.memory(bytes);
        }
        if settings.linearizable {
            options = options.linearizable();
        }
        Hosted::connect(py, settings.config, options, User::new(uid, gid).with_groups(groups)).map(Connection)
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.0.call(py, "/", async |client, _| client.close().await)
    }

    fn info(&self, py: Python<'_>, path: &str) -> PyResult<Info> {
        self.0.call(py, path, async |client, path| {
            Ok(Info::new(&client, &client.stat(&path).await?))
        })
    }

    fn page(&self, py: Python<'_>, path: &str, after: OsString) -> PyResult<Vec<(OsString, Info)>> {
        self.0.call(py, path, async move |client, path| {
            // A page has the next names after `after`, in byte order. It is empty at the end of the directory.
            let page = client.list(&path, &after.into_vec()).await?;
            Ok(page
                .iter()
                .map(|(name, attr)| (text(name), Info::new(&client, attr)))
                .collect())
        })
    }

    fn mkdir(&self, py: Python<'_>, path: &str, mode: u16) -> PyResult<()> {
        self.0.call(py, path, |client, path| async move {
            client.mkdir(&path, mode, None).await.map(drop)
        })
    }

    fn remove(&self, py: Python<'_>, path: &str) -> PyResult<()> {
        self.0.call(py, path, async |client, path| client.remove(&path).await)
    }

    fn rename(&self, py: Python<'_>, source: &str, target: String) -> PyResult<()> {
        self.0.call(py, source, |client, source| async move {
            client.rename(&source, &target).await
        })
    }

    fn reader(&self, py: Python<'_>, path: &str) -> PyResult<(Reader, Info)> {
        let reader = self.0.call(py, path, async |client, path| client.reader(&path).await)?;
        let info = Info::new(self.0.get()?, reader.attr());
        Ok((
            Reader {
                reader: self.0.host(Arc::new(reader))?,
                path: path.into(),
            },
            info,
        ))
    }

    fn new_file(&self, py: Python<'_>, path: &str, mode: u16) -> PyResult<NewFile> {
        let file = self.0.call(
            py,
            path,
            |client, path| async move { client.new_file(&path, mode).await },
        )?;
        Ok(NewFile {
            file: self.0.host(Arc::new(Mutex::new(Some(file))))?,
            path: path.into(),
        })
    }

    fn clock_token(&self) -> PyResult<String> {
        Ok(self.0.get()?.seen_token().to_string())
    }

    fn await_token(&self, py: Python<'_>, token: &str) -> PyResult<()> {
        let token = token.parse().map_err(invalid)?;
        self.0
            .call(py, "/", |client, _| async move { client.await_token(&token).await })
    }

    fn watch(&self, py: Python<'_>, path: &str, cursor: Option<&str>) -> PyResult<(Feed, String)> {
        let cursor = cursor.map(str::parse).transpose().map_err(invalid)?;
        // The feed is read as root: as with `globalfs watch`, the certificate is the only permission that it needs.
        let watch =
            |client: Client, path: String| async move { client.as_user(User::new(0, 0)).watch(&path, cursor).await };
        let feed = self.0.call(py, path, watch)?;
        let cursor = feed.cursor().to_string();
        Ok((
            Feed {
                feed: self.0.host(Arc::new(Mutex::new(feed)))?,
                path: path.into(),
            },
            cursor,
        ))
    }
}

/// What has happened, the path, the type, the old path, and the cursor after it.
type Event = (&'static str, OsString, &'static str, Option<OsString>, String);

#[pyclass(frozen, module = "globalfs._native")]
pub struct Feed {
    feed: Hosted<Arc<Mutex<fs_client::Feed>>>,
    path: String,
}

#[pymethods]
impl Feed {
    /// The next changes, which may be none, with the cursor and a clock token after them.
    fn next(&self, py: Python<'_>) -> PyResult<(Vec<Event>, String, String)> {
        let batch = self
            .feed
            .call(py, &self.path, async |feed, _| feed.lock().await.next().await)?;
        let event = |(count, change): (usize, &Change)| {
            let (kind, from) = match &change.kind {
                ChangeKind::Removed => ("removed", None),
                ChangeKind::Renamed { from } => ("renamed", Some(text(from))),
                ChangeKind::Created => ("created", None),
                ChangeKind::Content => ("content", None),
                _ => ("attributes", None),
            };
            (
                kind,
                text(&change.path),
                type_of(change.file_kind),
                from,
                batch.cursor_after(count).to_string(),
            )
        };
        Ok((
            (1..).zip(&batch.changes).map(event).collect(),
            batch.cursor.to_string(),
            batch.token.to_string(),
        ))
    }
}
