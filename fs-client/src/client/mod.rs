//! [`Client`]: the file system by paths.

mod config_file;
pub(crate) mod feed;
mod file;
mod intents;
mod links;
mod paths;
mod placement;
mod policies;
mod relocation;
mod requests;
mod user;
mod whole_files;

use std::sync::Arc;

use metadata::wire::access::Owners;
use multicast::ids::{GroupId, VectorClock};

use crate::config::{ClientConfig, SessionResume};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::Fs;
use crate::session::volume::Volume;
use crate::session::{Engine, mirror};
use crate::token::ClockToken;
use config_file::Follower;
use paths::root;

pub use config_file::ConnectOptions;
pub use file::{File, OpenOptions};
pub use intents::{TreeChange, Watcher};
pub(crate) use paths::names_of;
pub use placement::{Explanation, Placed, TreeSize};
pub use relocation::MoveProgress;
pub use user::User;
pub use whole_files::{NewFile, Reader};

/// A connection to a cluster, with its session, caches and write buffers.
///
/// Paths are absolute, have no `..`, and follow no symbolic links. A client acts as root, unless it comes from
/// [`Client::as_user`]. It is cheap to clone, and [`Client::close`] ends all clones.
#[derive(Clone, Debug)]
pub struct Client {
    fs: Arc<Fs>,
    engine: Arc<Engine>,
    user: Arc<User>,
    /// Keeps the topology and the certificates up to date. Only a client from `from_config` has one.
    follower: Option<Arc<Follower>>,
}

impl Client {
    /// Connects with parts that the caller has built; most programs use [`Client::from_config`].
    ///
    /// Succeeds without any node being up. Must be called inside a tokio runtime. Without a `store`, files
    /// that are not inline cannot be read or written.
    #[doc(hidden)]
    pub fn connect(
        config: ClientConfig,
        endpoint: net::Endpoint,
        store: Option<datastore::BlobStore>,
    ) -> Result<Client> {
        if config.past.is_some() && store.is_some() {
            return Err(Error::Config(
                "a client that resumes a session cannot upload blobs".into(),
            ));
        }
        let engine = Engine::start(config.clone(), &endpoint)?;
        let volume: Arc<dyn Volume> = engine.clone();
        let (has_contents, fs) = (store.is_some(), Fs::start(volume, &config, store));
        if has_contents {
            engine.spawn_traffic_reporter(&fs);
        }
        engine.resume();
        if config.settings.is_mirror && config.tenancy.is_none() {
            mirror::spawn_reporter(&fs, &engine, config.timeouts.keep_alive);
        }
        Ok(Client {
            fs,
            engine,
            user: Arc::new(User::ROOT),
            follower: None,
        })
    }

    /// The same connection, acting as `user`: calls by path check that user's permissions, and new files are theirs.
    ///
    /// The checks run in this process. They keep a program from mistakes, and do not restrict its certificate.
    #[must_use]
    pub fn as_user(&self, user: User) -> Client {
        let user = match self.fs.owners() {
            // Otherwise the user could not change their own new files.
            Owners::Fixed(uid, gid) if !user.is_root() => User::new(uid, gid),
            _ => user,
        };
        Client {
            user: Arc::new(user),
            ..self.clone()
        }
    }

    /// The file system by inodes, for the mount.
    #[doc(hidden)]
    #[must_use]
    pub fn fs(&self) -> &Arc<Fs> {
        &self.fs
    }

    /// Waits until the root directory answers, at most until the deadline.
    pub async fn ready(&self) -> Result<()> {
        match tokio::time::timeout(self.fs.deadline(), self.fs.attrs().attr(root())).await {
            Ok(answered) => Ok(answered.map(|_| ())?),
            Err(_) => Err(Error::Posix(Errno::ETIMEDOUT)),
        }
    }

    /// True if any node has ever answered, even with a refusal. No node answers where UDP is blocked.
    #[must_use]
    #[doc(hidden)]
    pub fn has_heard(&self) -> bool {
        self.engine.has_heard()
    }

    /// Makes updates fail with `EROFS`, or lets them through again.
    #[doc(hidden)]
    pub fn set_read_only(&self, is_read_only: bool) {
        self.engine.set_read_only(is_read_only);
    }

    /// Forgets groups that have been removed.
    #[doc(hidden)]
    pub fn forget_groups(&self, groups: &[GroupId]) {
        self.engine.forget_groups(groups);
    }

    /// This client's vector clock. Another client that passes it to [`Client::await_clock`] then sees all that this
    /// client has seen.
    #[must_use]
    pub fn clock(&self) -> VectorClock {
        self.engine.clock()
    }

    /// Makes all later reads include the updates in `clock`. Waits until the groups in `clock` have reached it.
    pub async fn await_clock(&self, clock: &VectorClock) -> Result<()> {
        self.engine.adopt(clock).await
    }

    /// Commits all written data, and returns a token for all that this client has then seen and written. Its text can
    /// go into a message or a file, and `globalfs clock wait` accepts it too.
    pub async fn clock_token(&self) -> Result<ClockToken> {
        Ok(self.fs.clock_token().await?)
    }

    /// As [`Client::clock_token`], but commits nothing, and so never waits.
    #[doc(hidden)]
    #[must_use]
    pub fn seen_token(&self) -> ClockToken {
        self.engine.clock_token()
    }

    /// As [`Client::await_clock`]. Fails with `EINVAL` if the token is from another cluster.
    pub async fn await_token(&self, token: &ClockToken) -> Result<()> {
        self.engine.await_token(token.clone()).await
    }

    /// Commits all written data.
    pub async fn flush(&self) -> Result<()> {
        match self.follower {
            // A program's uploads may take as long as the link needs. Each step still has the deadline.
            Some(_) => Ok(self.fs.writes().flush_all().await?),
            None => self.fs.writes().flush_bounded().await,
        }
    }

    /// Commits all written data, and closes the session and the connections.
    pub async fn close(&self) -> Result<()> {
        let Some(follower) = &self.follower else {
            return self.fs.close().await;
        };
        let flushed = self.flush().await;
        follower.stop();
        flushed.and(self.fs.close().await)
    }

    /// The session, for another client to resume once this one is closed.
    #[must_use]
    #[doc(hidden)]
    pub fn past(&self) -> SessionResume {
        self.engine.past()
    }
}
