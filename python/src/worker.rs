//! Runs each connection on a thread of its own, its *worker*.
//!
//! The client is asynchronous, while Python's calls block. A call therefore spawns a task on the worker's tokio
//! runtime, and waits for the result without holding the GIL, so that other Python threads go on.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use fs_client::{Client, ConnectOptions, Errno, Error};
use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// How soon a waiting call notices Ctrl-C.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);
const STACK_BYTES: usize = 8 << 20;

/// A handle to the worker's thread. Dropping the handle closes the client, and ends the thread.
struct Worker {
    runtime: Handle,
    /// Nothing is ever sent: the thread waits until this sender is dropped.
    _alive: oneshot::Sender<()>,
}

/// A value that belongs to a worker.
///
/// After a fork the worker's thread is gone, and its sockets are still the parent's. The child therefore neither uses
/// the value nor drops it.
pub struct Hosted<T> {
    /// `None` only while a forked child drops the value.
    inner: Option<(T, Arc<Worker>)>,
    /// The process that started the worker.
    pid: u32,
}

impl<T> Drop for Hosted<T> {
    fn drop(&mut self) {
        if self.pid != std::process::id() {
            std::mem::forget(self.inner.take());
        }
    }
}

impl Hosted<Client> {
    pub fn connect(py: Python<'_>, config: String, options: ConnectOptions, user: fs_client::User) -> PyResult<Self> {
        fs_client::workers::enable();
        let (runtime, path) = (Builder::new_current_thread().enable_all().build()?, config.clone());
        let ((sender, connected), (alive, dropped)) = (mpsc::channel(), oneshot::channel());
        let worker = Arc::new(Worker {
            runtime: runtime.handle().clone(),
            _alive: alive,
        });
        let run = async move || {
            let client = Client::from_config(path, options).await;
            let _ = sender.send(client.clone());
            if let Ok(client) = client {
                let _ = dropped.await;
                // The result can be ignored, because no data are buffered for a file that has a name.
                let _ = client.close().await;
            }
        };
        std::thread::Builder::new()
            .name("globalfs".into())
            .stack_size(STACK_BYTES)
            .spawn(move || runtime.block_on(run()))?;
        let client = wait(py, connected)?.map_err(|error| exception(py, &error, &config))?;
        Ok(Hosted {
            inner: Some((client.as_user(user), worker)),
            pid: std::process::id(),
        })
    }
}

impl<T: Clone> Hosted<T> {
    fn parts(&self) -> PyResult<&(T, Arc<Worker>)> {
        let forked = || {
            PyOSError::new_err((
                Errno::EBADF.0,
                "this was opened before a fork: open it again in this process",
            ))
        };
        self.inner
            .as_ref()
            .filter(|_| self.pid == std::process::id())
            .ok_or_else(forked)
    }

    pub fn get(&self) -> PyResult<&T> {
        Ok(&self.parts()?.0)
    }

    /// Wraps another value for the same worker, which then lives at least as long as that value.
    pub fn host<U>(&self, value: U) -> PyResult<Hosted<U>> {
        Ok(Hosted {
            inner: Some((value, self.parts()?.1.clone())),
            pid: self.pid,
        })
    }

    /// Runs `work` on the value and a path, which an exception also names. Ctrl-C cancels it.
    pub fn call<F, R>(&self, py: Python<'_>, path: &str, work: impl FnOnce(T, String) -> F) -> PyResult<R>
    where
        F: Future<Output = fs_client::Result<R>> + Send + 'static,
        R: Send + 'static,
    {
        let ((value, worker), (sender, result)) = (self.parts()?, mpsc::channel());
        let work = Box::pin(work(value.clone(), path.into()));
        let task = worker.runtime.spawn(async move { _ = sender.send(work.await) });
        wait(py, result)
            .inspect_err(|_| task.abort())?
            .map_err(|error| exception(py, &error, path))
    }
}

/// Waits without the GIL.
fn wait<R: Send>(py: Python<'_>, mut result: Receiver<R>) -> PyResult<R> {
    loop {
        let receiver = &mut result;
        match py.detach(move || receiver.recv_timeout(SIGNAL_INTERVAL)) {
            Ok(result) => return Ok(result),
            Err(RecvTimeoutError::Timeout) => py.check_signals()?,
            Err(RecvTimeoutError::Disconnected) => {
                return Err(PyOSError::new_err((
                    Errno::EIO.0,
                    "a task of the client has panicked; please report this bug",
                )));
            }
        }
    }
}

/// Converts an error to a Python exception. `OSError` chooses its subclass, such as `FileNotFoundError`, by the errno.
fn exception(py: Python<'_>, error: &Error, path: &str) -> PyErr {
    let Errno(number) = error.into();
    let message = match error {
        Error::Config(problem) => return PyValueError::new_err(problem.clone()),
        Error::Posix(Errno::ESTALE) => Ok("Changed meanwhile by another writer".into()),
        Error::Posix(_) => py
            .import("os")
            .and_then(|os| os.call_method1("strerror", (number,))?.extract()),
        error => Ok(error.to_string()),
    };
    message.map_or_else(
        |error| error,
        |message| PyOSError::new_err((number, message, path.to_owned())),
    )
}
