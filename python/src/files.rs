//! The Python classes for open files: `Reader` reads an existing file, and `NewFile` writes a new one.
//!
//! A new file has no name until it is *published*, which makes it appear whole. `Hosted::call` runs a closure on the
//! connection's own thread and waits for it; `path` is kept only to name the file in exceptions.

use std::sync::Arc;

use fs_client::{Condition, Errno};
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::types::{PyMemoryView, PySlice};
use tokio::sync::Mutex;

use crate::worker::Hosted;

#[pyclass(frozen, module = "globalfs._native")]
pub struct Reader {
    pub reader: Hosted<Arc<fs_client::Reader>>,
    pub path: String,
}

#[pymethods]
impl Reader {
    fn read_into(&self, py: Python<'_>, offset: u64, buffer: &Bound<'_, PyMemoryView>) -> PyResult<usize> {
        let range = offset..offset.saturating_add(buffer.len()? as u64);
        let bytes = self
            .reader
            .call(py, &self.path, |reader, _| async move { reader.read(range).await })?;
        let filled = buffer.get_item(PySlice::new(py, 0, bytes.len() as isize, 1))?;
        PyBuffer::get(&filled)?.copy_from_slice(py, &bytes[..])?;
        Ok(bytes.len())
    }
}

#[pyclass(frozen, module = "globalfs._native")]
pub struct NewFile {
    /// `None` once it is published.
    pub file: Hosted<Arc<Mutex<Option<fs_client::NewFile>>>>,
    pub path: String,
}

#[pymethods]
impl NewFile {
    fn write(&self, py: Python<'_>, buffer: PyBuffer<u8>) -> PyResult<()> {
        let bytes = buffer.to_vec(py)?;
        self.file.call(py, &self.path, |file, _| async move {
            file.lock().await.as_mut().ok_or(Errno::EBADF)?.write(&bytes).await
        })
    }

    fn append(&self, py: Python<'_>, source: &Reader) -> PyResult<()> {
        let source = source.reader.get()?.clone();
        self.file.call(py, &self.path, |file, _| async move {
            file.lock().await.as_mut().ok_or(Errno::EBADF)?.append(&source).await
        })
    }

    fn publish(&self, py: Python<'_>, exclusive: bool, version: Option<(u64, u64)>) -> PyResult<()> {
        // With a `version`, the name must still have that inode with that content. Otherwise `exclusive` requires the
        // name to be free, and without it any file is replaced.
        let condition = match version {
            Some((ino, data_version)) => Condition::Unchanged { ino, data_version },
            None if exclusive => Condition::Absent,
            None => Condition::Always,
        };
        self.file.call(py, &self.path, |file, _| async move {
            file.lock()
                .await
                .take()
                .ok_or(Errno::EBADF)?
                .publish(condition)
                .await
                .map(drop)
        })
    }
}
