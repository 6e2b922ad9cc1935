//! Finds buckets and objects, in a state that has all writes from before the request.
//!
//! The file system client may read from its cache or from a replica that lags. So a request *catches up* with the group
//! of each inode that it reads: it waits for a linearizable read of that group that was sent after the request began.
//! Concurrent requests share that read. With `--consistency causal`, requests that change nothing skip it.
//!
//! In this file `Key` is a client's access key, and `ObjectKey` is the key of an object.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use cluster::error::{ErrorKind, Failure};
use fs_client::fs::{Named, Names, NewEntry, PageRequest};
use fs_client::{Attr, Client, Errno, FileKind};
use metadata::wire::op::NewNode;

use super::key::ObjectKey;
use super::object::{Object, XATTR};
use super::{settings, uploads};
use crate::cors::Rule;
use crate::error::{Error, Result, refuse};
use crate::keys::Key;

/// The directories that are buckets, as absolute paths in the volume.
#[derive(Clone, Debug)]
pub struct Exports {
    /// The paths of single buckets, by their names.
    pub named: BTreeMap<String, String>,
    /// Each directory in this one is a bucket, and clients may create and delete them.
    pub parent: Option<String>,
}

impl Exports {
    fn path_of(&self, name: &str) -> Option<String> {
        let below = || {
            self.parent
                .as_ref()
                .filter(|_| is_bucket_name(name))
                .map(|parent| format!("{parent}/{name}"))
        };
        self.named.get(name).cloned().or_else(below)
    }
}

/// True if S3 allows the name.
#[must_use]
pub fn is_bucket_name(name: &str) -> bool {
    s3s::path::check_bucket_name(name)
}

/// The buckets, as one file system client reaches them: the gateway's own, or a tenant's.
pub struct Store {
    client: Client,
    exports: Exports,
    /// Requests that change nothing do not catch up.
    is_causal: bool,
}

/// One request's view of the file system.
#[derive(Clone)]
pub struct View {
    store: Arc<Store>,
    pub key: Arc<Key>,
    /// Reads include what was acknowledged at this time. `None` if the request does not catch up.
    since: Option<Instant>,
}

/// Looks up buckets before a request is authenticated, for its address and for CORS.
pub struct Lookup<'a> {
    store: &'a Store,
    /// As in `View`.
    since: Option<Instant>,
}

/// A view of one bucket.
#[derive(Clone)]
pub struct Bucket {
    pub view: View,
    pub name: String,
    /// The bucket's directory.
    pub root: Attr,
}

impl Store {
    /// Checks the directories, and creates the parent of buckets if only that is missing.
    pub async fn open(client: Client, exports: Exports, is_causal: bool) -> cluster::error::Result<Store> {
        if let Some(parent) = &exports.parent
            && client.stat(parent).await.is_err()
        {
            // If this fails, the check below reports the missing directory.
            let _ = client.mkdir(parent, 0o755, None).await;
        }
        for path in exports.named.values().chain(&exports.parent) {
            match directory_at(&client, path, Some(Instant::now())).await {
                Ok(Some(_)) => {}
                Ok(None) | Err(Errno::EINVAL) => {
                    let problem =
                        format!("{path:?} is no directory in the volume: create it, or give a path such as /eu/data");
                    return Err(Failure::new(ErrorKind::Config, problem));
                }
                Err(errno) => {
                    tracing::warn!(path, %errno, "cannot reach a bucket's directory yet; see `globalfs status`")
                }
            }
        }
        Ok(Store {
            client,
            exports,
            is_causal,
        })
    }

    pub fn with_client(&self, client: Client) -> Store {
        Store {
            client,
            exports: self.exports.clone(),
            is_causal: self.is_causal,
        }
    }

    /// The view for a request that begins now. `is_read`: the request changes nothing. All other requests catch up,
    /// even with `is_causal`.
    pub fn view(self: &Arc<Self>, key: Arc<Key>, is_read: bool) -> View {
        View {
            store: self.clone(),
            key,
            since: self.lookup(is_read).since,
        }
    }

    pub fn lookup(&self, is_read: bool) -> Lookup<'_> {
        Lookup {
            store: self,
            since: (!(self.is_causal && is_read)).then(Instant::now),
        }
    }
}

impl Lookup<'_> {
    /// The directory of a bucket. Without `is_fresh`, this may miss a bucket that has just been made elsewhere.
    pub async fn root(&self, name: &str, is_fresh: bool) -> Result<Option<Attr>> {
        let Some(path) = self.store.exports.path_of(name) else {
            return Ok(None);
        };
        match directory_at(&self.store.client, &path, self.since.filter(|_| is_fresh)).await {
            // The request's key may act as a tenant that has more rights than the gateway.
            Err(Errno::EACCES) => Ok(None),
            found => Ok(found?),
        }
    }

    /// The bucket's CORS rules. Empty if there is no such bucket.
    pub async fn cors_rules(&self, name: &str) -> Result<Vec<Rule>> {
        if let (Some(root), Some(since)) = (self.root(name, true).await?, self.since) {
            self.store.client.fs().names().catch_up_with(root.node(), since).await?;
        }
        // After catching up, the name may be that of another directory.
        let Some(root) = self.root(name, true).await? else {
            return Ok(Vec::new());
        };
        settings::CORS.read(&self.store.client, &root).await
    }
}

/// Resolves an absolute path to a directory. It catches up only where a name seems to be missing, because catching up
/// with the groups at the start of a path may need a quorum of regions.
async fn directory_at(client: &Client, path: &str, since: Option<Instant>) -> std::result::Result<Option<Attr>, Errno> {
    let (names, mut dir) = (
        client.fs().names(),
        client.stat("/").await.map_err(|error| Errno::from(&error))?,
    );
    for name in path
        .strip_prefix('/')
        .ok_or(Errno::EINVAL)?
        .split('/')
        .filter(|name| !name.is_empty())
    {
        let (name, no_xattr) = (Bytes::copy_from_slice(name.as_bytes()), Bytes::new());
        let mut found = names.named(dir.node(), name.clone(), &no_xattr).await?;
        if let (None, Some(since)) = (&found, since) {
            names.catch_up_with(dir.node(), since).await?;
            found = names.named(dir.node(), name, &no_xattr).await?;
        }
        let Some(found) = found.filter(|found| found.attr.kind == FileKind::Directory) else {
            return Ok(None);
        };
        dir = found.attr;
    }
    Ok(Some(dir))
}

impl View {
    pub fn client(&self) -> &Client {
        &self.store.client
    }

    pub fn names(&self) -> Names<'_> {
        self.client().fs().names()
    }

    /// Files get the mode 0644 and directories 0755, unless there is a default ACL.
    pub fn new_entry(&self, node: NewNode) -> NewEntry {
        let mode = if node == NewNode::File { 0o666 } else { 0o777 };
        NewEntry {
            node,
            mode,
            umask: 0o022,
            uid: self.key.uid,
            gid: self.key.gid,
        }
    }

    /// Makes later reads include all that the inode's group had acknowledged at `since`.
    pub async fn catch_up(&self, inode: &Attr) -> Result {
        let Some(since) = self.since else { return Ok(()) };
        Ok(self.names().catch_up_with(inode.node(), since).await?)
    }

    /// Looks up a name after catching up, and reads the xattr `xattr` with it, unless that is empty.
    pub async fn lookup(&self, dir: &Attr, name: &Bytes, xattr: &Bytes) -> Result<Option<Named>> {
        self.catch_up(dir).await?;
        let found = self.names().named(dir.node(), name.clone(), xattr).await?;
        // An inode in another group than its directory needs catching up with that group too.
        let Some(far) = found.as_ref().filter(|found| found.attr.home != dir.home) else {
            return Ok(found);
        };
        self.catch_up(&far.attr).await?;
        Ok(self.names().named(dir.node(), name.clone(), xattr).await?)
    }

    /// Whatever has the name, with its record, even if S3 does not show it as an object.
    pub async fn inode(&self, dir: &Attr, name: &Bytes) -> Result<Option<Object>> {
        Ok(self
            .lookup(dir, name, &XATTR)
            .await?
            .map(|named| Object::new(self.client(), named)))
    }

    /// All entries of a directory that is known to be small. Empty if the directory is gone.
    pub async fn entries(&self, dir: &Attr) -> Result<Vec<(Bytes, Object)>> {
        self.catch_up(dir).await?;
        match self
            .names()
            .all_sorted(
                dir.node(),
                PageRequest {
                    xattr: XATTR,
                    ..PageRequest::default()
                },
            )
            .await
        {
            Err(Errno::ENOENT) => Ok(Vec::new()),
            all => Ok(all?
                .into_iter()
                .map(|named| (named.name.clone(), Object::new(self.client(), named)))
                .collect()),
        }
    }

    /// The directory of a bucket. Fails if the access key may not use the bucket.
    async fn root_of(&self, name: &str) -> Result<Option<Attr>> {
        if !self.key.may_use(name) {
            refuse!(
                AccessDenied,
                "the key {:?} may not use the bucket {name:?}",
                self.key.name
            );
        }
        let Some(path) = self.store.exports.path_of(name) else {
            return Ok(None);
        };
        Ok(directory_at(self.client(), &path, self.since).await?)
    }

    /// Opens a bucket without catching up with its group, so it may have just been deleted. That is enough for a write,
    /// which the group then refuses.
    pub async fn cached_bucket(&self, name: &str) -> Result<Bucket> {
        let Some(root) = self.root_of(name).await? else {
            refuse!(NoSuchBucket, "the gateway has no bucket {name:?}")
        };
        Ok(Bucket {
            view: self.clone(),
            name: name.into(),
            root,
        })
    }

    /// Opens a bucket. It is looked up again after catching up, because it may have been deleted or replaced.
    pub async fn bucket(&self, name: &str) -> Result<Bucket> {
        if self.since.is_some() {
            self.catch_up(&self.cached_bucket(name).await?.root).await?;
        }
        self.cached_bucket(name).await
    }

    async fn parent_of_buckets(&self) -> Result<Option<Attr>> {
        let Some(path) = &self.store.exports.parent else {
            return Ok(None);
        };
        Ok(directory_at(self.client(), path, self.since).await?)
    }

    /// The buckets that the key may use, in the order of their names.
    pub async fn buckets(&self) -> Result<Vec<Bucket>> {
        // A tenant's key does not see the buckets that the tenant may not access.
        let granted = |found| {
            if matches!(found, Err(Error::File(Errno::EACCES))) {
                Ok(None)
            } else {
                found
            }
        };
        let mut roots = BTreeMap::new();
        if let Some(parent) = granted(self.parent_of_buckets().await)? {
            let directories = self
                .entries(&parent)
                .await?
                .into_iter()
                .filter(|(_, entry)| entry.is_directory());
            roots.extend(directories.map(|(name, dir)| (String::from_utf8_lossy(&name).into_owned(), Some(dir.attr))));
        }
        for name in self.store.exports.named.keys().filter(|name| self.key.may_use(name)) {
            roots.insert(name.clone(), granted(self.root_of(name).await)?);
        }
        roots.retain(|name, _| is_bucket_name(name) && self.key.may_use(name));
        Ok(roots
            .into_iter()
            .filter_map(|(name, root)| {
                Some(Bucket {
                    view: self.clone(),
                    name,
                    root: root?,
                })
            })
            .collect())
    }

    /// The directory in which the bucket `name` is created or deleted. Fails if clients may not do that.
    async fn parent_to_change(&self, name: &str) -> Result<Attr> {
        match self.parent_of_buckets().await? {
            Some(parent) if !self.store.exports.named.contains_key(name) => Ok(parent),
            _ => refuse!(
                AccessDenied,
                "only buckets in the gateway's --buckets-in can be created and deleted"
            ),
        }
    }

    /// `None` if the bucket exists already.
    pub async fn create_bucket(&self, name: &str) -> Result<Option<Bucket>> {
        match self.bucket(name).await {
            Err(Error::S3(error)) if *error.code() == s3s::S3ErrorCode::NoSuchBucket => {}
            found => return found.map(|_| None),
        }
        let parent = self.parent_to_change(name).await?;
        let root = self
            .make_directory(&parent, &Bytes::copy_from_slice(name.as_bytes()))
            .await?
            .dir;
        Ok(Some(Bucket {
            view: self.clone(),
            name: name.into(),
            root,
        }))
    }
}

impl Bucket {
    /// Advances the view to the present, after an update has failed because what this request had read was outdated.
    pub async fn refresh(&mut self) -> Result {
        self.view.since = Some(Instant::now());
        *self = self.view.bucket(&self.name).await?;
        Ok(())
    }

    /// The root, and then the directories of a path as far as they exist.
    pub async fn descend(&self, names: &[Bytes]) -> Result<Vec<Attr>> {
        let mut chain = vec![self.root.clone()];
        for (depth, name) in names.iter().enumerate() {
            match self.view.lookup(&chain[depth], name, &Bytes::new()).await? {
                Some(found) if found.attr.kind == FileKind::Directory => chain.push(found.attr),
                _ => break,
            }
        }
        Ok(chain)
    }

    /// The deepest directory above a key that exists.
    pub async fn nearest(&self, key: &ObjectKey) -> Result<Attr> {
        Ok(self
            .descend(key.parents())
            .await?
            .pop()
            .unwrap_or_else(|| self.root.clone()))
    }

    /// The inode at a key, visible or not, with the directories above it.
    pub async fn locate(&self, key: &ObjectKey) -> Result<Option<(Vec<Attr>, Object)>> {
        let chain = self.descend(key.parents()).await?;
        let Some(parent) = chain.get(key.parents().len()) else {
            return Ok(None);
        };
        let found = self.view.inode(parent, key.name()).await?;
        Ok(found
            .filter(|found| found.is_directory() == key.is_directory())
            .map(|found| (chain, found)))
    }

    pub async fn find(&self, key: &ObjectKey) -> Result<Option<Object>> {
        Ok(self
            .locate(key)
            .await?
            .map(|(_, object)| object)
            .filter(Object::is_visible))
    }

    pub async fn object(&self, key: &ObjectKey) -> Result<Object> {
        match self.find(key).await? {
            Some(object) => Ok(object),
            None => refuse!(NoSuchKey, "the bucket {:?} has no object {:?}", self.name, key.text),
        }
    }

    /// Deletes the bucket. If it has no objects, its implicit directories (which exist only for keys below them) and
    /// its unfinished uploads are removed first.
    pub async fn delete_itself(&self) -> Result {
        let (parent, name) = (
            self.view.parent_to_change(&self.name).await?,
            Bytes::from(self.name.clone()),
        );
        if self.walk("", Vec::new(), true, 1).await?.next().await?.is_none() {
            self.view.remove_needless_below(&self.root).await?;
            // A deletion that is going to be refused must leave the uploads.
            if self
                .view
                .entries(&self.root)
                .await?
                .iter()
                .all(|(name, _)| *name == uploads::DIRECTORY)
            {
                self.remove_uploads(|_| true).await?;
            }
        }
        match self.view.names().remove(parent.node(), &name, true).await {
            Err(Errno::ENOTEMPTY) => {
                refuse!(
                    BucketNotEmpty,
                    "the bucket has objects, or files that only a mount shows"
                )
            }
            Ok(()) | Err(Errno::ENOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}
