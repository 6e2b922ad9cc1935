//! The threads for work that grows with the bytes: HTTP, TLS, checksums, encryption and copies.
//!
//! A process whose runtime has one thread, which is fastest for small messages, calls [`enable`]. In any other, all
//! work stays on the caller's runtime.

use std::num::NonZero;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, OnceLock};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

/// Overrides the number of workers.
pub const VARIABLE: &str = "GLOBALFS_WORKERS";
const WORKERS_MAX: usize = 64;
/// Less work takes no longer than waking another thread.
const BYTES_MIN: usize = 64 << 10;
/// Tasks of the file system have large futures.
const STACK_BYTES: usize = 8 << 20;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static FIRST: OnceLock<Pool> = OnceLock::new();

struct Pool {
    pid: u32,
    /// `None` if no threads could be started.
    runtime: Option<Runtime>,
    /// A fork leaves the threads behind, so the child starts its own.
    child: OnceLock<Box<Pool>>,
}

impl Pool {
    fn start() -> Pool {
        let mut builder = Builder::new_multi_thread();
        builder
            .worker_threads(count())
            .thread_name("worker")
            .thread_stack_size(STACK_BYTES)
            .enable_all();
        let runtime = builder.build().inspect_err(|error| {
            tracing::warn!(%error, "cannot start worker threads, so one thread moves all data; check `ulimit -u -n`");
        });
        Pool {
            pid: std::process::id(),
            runtime: runtime.ok(),
            child: OnceLock::new(),
        }
    }
}

/// The processors that this process may use, or [`VARIABLE`].
#[must_use]
pub fn count() -> usize {
    static COUNT: LazyLock<usize> = LazyLock::new(|| {
        let chosen = std::env::var(VARIABLE).ok().and_then(|text| {
            let invalid =
                |_: &_| tracing::warn!(text, "ignoring {VARIABLE}; set it to a number from 1 to {WORKERS_MAX}");
            text.parse::<NonZero<usize>>().inspect_err(invalid).ok()
        });
        chosen
            .or_else(|| std::thread::available_parallelism().ok())
            .map_or(1, NonZero::get)
            .min(WORKERS_MAX)
    });
    *COUNT
}

/// Lets this process use workers. They start when they are first needed.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// The workers' runtime, if they are enabled.
#[must_use]
pub fn handle() -> Option<&'static Handle> {
    let mut pool = IS_ENABLED
        .load(Ordering::Relaxed)
        .then(|| FIRST.get_or_init(Pool::start))?;
    let pid = std::process::id();
    while pool.pid != pid {
        pool = pool.child.get_or_init(|| Box::new(Pool::start()));
    }
    pool.runtime.as_ref().map(Runtime::handle)
}

/// The workers' runtime, if work on this many bytes belongs there.
#[must_use]
pub fn handle_for(bytes: usize) -> Option<&'static Handle> {
    (bytes >= BYTES_MIN).then(handle).flatten()
}

/// Starts a task that works on this many bytes.
pub fn spawn<T: Send + 'static>(bytes: usize, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    match handle_for(bytes) {
        Some(workers) => workers.spawn(work),
        None => tokio::spawn(work),
    }
}

/// Awaits work on this many bytes. Dropping the future cancels the work, as if it ran in the caller's task.
pub async fn run<T: Send + 'static>(bytes: usize, work: impl Future<Output = T> + Send + 'static) -> T {
    struct AbortOnDrop<T>(JoinHandle<T>);
    impl<T> Drop for AbortOnDrop<T> {
        fn drop(&mut self) {
            self.0.abort();
        }
    }
    let Some(workers) = handle_for(bytes) else {
        return work.await;
    };
    // The workers never shut down, so only a panic ends a task early.
    (&mut AbortOnDrop(workers.spawn(work)).0)
        .await
        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Polls `work` in the caller's task, but the sockets and tasks that it creates belong to the workers' runtime.
pub(crate) async fn with_their_sockets<T>(work: impl Future<Output = T>) -> T {
    let (workers, mut work) = (handle(), pin!(work));
    std::future::poll_fn(|context| {
        let _inside = workers.map(Handle::enter);
        work.as_mut().poll(context)
    })
    .await
}
