//! Reads and writes the records of one source directory for the imported folder that it is copied into.
//!
//! A record allows an overwrite, and tells the next import that a file may be replaced. So a directory uses records
//! only if they surely are about the objects that this copy writes. Otherwise it is *create-only*, and keeps the reason
//! for its conflicts' messages.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use cluster::config::Cluster;
use datastore::ForeignBucket;
use fs_client::fs::Recorded;
use fs_client::{Attr, Client, Errno};
use metadata::wire::imports::{FolderId, ImportRecord, RecordKey};
use metadata::wire::types::{NodeRef, SourceObject, Tag};
use multicast::levels::IMPORT_RECORDS_LEVEL;

use super::Outgoing;
use crate::imported::{ImportedFolder, Imports};
use crate::state::split;
use crate::tree::Dir;

/// The bucket with the imported folders.
pub struct Target {
    /// With the user's credentials.
    pub bucket: ForeignBucket,
    /// Such as `s3://lake`.
    pub url: String,
    pub imports: Imports,
    /// Set if the source is in the volume.
    pub client: Option<Client>,
    pub cluster: Cluster,
    /// This machine's, if it was named.
    pub region: Option<String>,
}

/// A directory of the source, and the folder of the bucket that gets its files.
pub struct Folder {
    pub target: Arc<Target>,
    pub from: Dir,
    /// The imported folder that is this one, or is above it.
    pub imported: ImportedFolder,
    /// Empty, or with a slash at its end.
    pub prefix: String,
    records: Records,
}

enum Records {
    /// They are in this directory.
    Kept(NodeRef),
    /// Why the folder is create-only.
    Lacking(&'static str),
}

const NOT_IN_VOLUME: &str = "only a copy from globalfs:/PATH overwrites objects there";

impl Folder {
    /// It is create-only until its records are read.
    pub fn new(target: Arc<Target>, from: Dir, key: String) -> io::Result<Folder> {
        let Some(imported) = target.imports.covering(&key).cloned() else {
            return Err(io::Error::other("the folder is not imported; please report this bug"));
        };
        Ok(Folder {
            target,
            from,
            imported,
            prefix: if key.is_empty() { key } else { key + "/" },
            records: Records::Lacking(NOT_IN_VOLUME),
        })
    }

    fn id(&self) -> FolderId {
        FolderId::above(&self.target.url, &self.prefix)
    }

    /// Why no object of this folder can be overwritten, if so.
    pub fn reason_to_only_create(&self) -> Option<&'static str> {
        match self.records {
            Records::Kept(_) => None,
            Records::Lacking(reason) => Some(reason),
        }
    }

    /// The present state and the record of each file, in their order. A create-only folder gives neither.
    pub async fn read_records(&mut self, files: &[Outgoing]) -> io::Result<Vec<Recorded>> {
        let without_records = vec![Recorded::default(); files.len()];
        let Some(client) = &self.target.client else {
            return Ok(without_records);
        };
        self.records = self.find_records(client, files).await?;
        let Records::Kept(dir) = self.records else {
            return Ok(without_records);
        };

        let names = Vec::from_iter(files.iter().map(|file| file.entry.name.clone()));
        let recorded = client.fs().names().recorded(dir, self.id(), &names).await?;
        // Records name their folder by its URL, which a bucket at another server can have too.
        let mut records = recorded.iter().filter_map(|name| name.record.as_ref());
        if records.any(|record| self.target.imports.is_other_bucket(&record.source)) {
            self.records = Records::Lacking("this directory was imported from another server");
            return Ok(without_records);
        }
        if let Some(source) = self.name_of_source(client).await? {
            self.imported.source = source;
        }
        Ok(recorded)
    }

    /// An import trusts only the records of its own source. So if the folder is imported under several names, this
    /// finds the one that the directory, or else the nearest one above it, has records of.
    async fn name_of_source(&self, client: &Client) -> io::Result<Option<String>> {
        let candidates = self.target.imports.sources_covering(&self.prefix);
        if candidates.len() < 2 {
            return Ok(None);
        }
        let depth = self.prefix.matches('/').count();
        for dir in self.from.way_in_volume().iter().rev().take(depth + 1) {
            let records = client
                .fs()
                .names()
                .records_after(*dir, RecordKey::first_in(dir.ino))
                .await?;
            let mut sources = records.into_iter().map(|(_, record)| record.source);
            if let Some(source) = sources.find(|source| candidates.contains(source.as_str())) {
                return Ok(Some(source));
            }
        }
        Ok(None)
    }

    async fn find_records(&self, client: &Client, files: &[Outgoing]) -> io::Result<Records> {
        let Some(dir) = self.from.way_in_volume().last() else {
            return Ok(Records::Lacking(NOT_IN_VOLUME));
        };
        let reason = if !self.imported.is_certain {
            "it is not certain that this is the source's server: name that as the import did"
        } else if files.iter().any(|file| split(&file.path).1 != file.entry.name) {
            "a file overwrites only the object of its own name"
        } else if fs_client::is_past(dir.ino) {
            "a copy from a snapshot overwrites no objects there"
        } else if client.fs().is_read_only() {
            "a copy in a mirror overwrites no objects there"
        } else if self.target.cluster.tenant.is_some() {
            // Tenants are told nothing of records.
            "a tenant's copy overwrites no objects there"
        } else if client.level(dir.home).await? < IMPORT_RECORDS_LEVEL {
            "no objects are overwritten there before `globalfs upgrade finish`"
        } else {
            return Ok(Records::Kept(*dir));
        };
        Ok(Records::Lacking(reason))
    }

    /// Records that this version of a file equals the object with this tag, unless the folder is create-only.
    pub async fn record(&self, name: &Bytes, file: Option<&Attr>, tag: Option<Tag>) -> io::Result<()> {
        let (Records::Kept(dir), Some(client), Some(file)) = (&self.records, &self.target.client, file) else {
            return Ok(());
        };
        let Some(tag) = tag else {
            return Err(io::Error::other(
                "the bucket has the file, but gives it no strong ETag, so an import will take it for a conflict",
            ));
        };
        let adopted = self.adopt_from_other_objects(client, name, file, &tag).await;
        adopted.map_err(|error| {
            io::Error::other(format!(
                "the bucket has the file, but the cluster could not copy its bytes from the object that it was \
                 imported from: {error}"
            ))
        })?;

        let key = RecordKey {
            dir: dir.ino,
            folder: self.id(),
            name: name.clone(),
        };
        let record = ImportRecord::new(&self.imported.source, tag, file);
        let stored = client.fs().names().record(*dir, vec![(key, record)]).await;
        stored.map_err(|errno| {
            io::Error::other(format!(
                "the bucket has the file, but the cluster could not record that: {errno}"
            ))
        })
    }

    /// Copies into the cluster what a file has from any object but its own, as after its directory was moved. No import
    /// would mend the recorded file if such an object went.
    async fn adopt_from_other_objects(&self, client: &Client, name: &[u8], file: &Attr, tag: &Tag) -> io::Result<()> {
        let key = self.prefix.clone() + &String::from_utf8_lossy(name);
        let mut slices = match client.fs().reads().blobs_of(file.node()).await {
            // The file was deleted meanwhile.
            Err(Errno::ESTALE) => return Ok(()),
            blobs => blobs?,
        };
        slices.retain(|blob| {
            blob.slice()
                .is_some_and(|slice| !self.has_at(&key, &slice.object) || !slice.object.tag.has_same_bytes(tag))
        });
        Ok(client.fs().writes().adopt(file.home, &slices).await?)
    }

    /// True if `imported` is a version of the target's object with this key.
    pub fn has_at(&self, key: &str, imported: &SourceObject) -> bool {
        imported.key == key && !self.target.imports.is_other_bucket(&imported.source)
    }
}
