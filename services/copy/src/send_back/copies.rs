//! Makes sure that the cluster's buckets really have the slices that their groups count as copied.
//!
//! A *slice* is a blob that stands for a range of an imported object. Nobody notices if its copy is lost or damaged,
//! because readers then get it from the object. So the copy is read before that is overwritten, and made again if need
//! be.

use std::io;

use cluster::config::Cluster;
use datastore::{BlobStore, Region};
use fs_client::connect::{self, ClientOptions};
use metadata::wire::types::BlobRef;

/// The cluster's buckets, without any cache.
pub struct Copies {
    store: BlobStore,
    /// The regions whose buckets were not given up.
    usable: Vec<u16>,
}

impl Copies {
    /// `region` is that of this machine.
    pub fn open(cluster: &Cluster, region: Option<&str>) -> cluster::error::Result<Copies> {
        let options = ClientOptions::read_only(cluster, region, cluster.timeouts.deadline)?;
        let usable = cluster.regions.iter().filter(|region| region.lost.is_none());
        Ok(Copies {
            store: connect::store_unchecked(cluster, &options, None)?,
            usable: usable.map(|region| region.number).collect(),
        })
    }

    /// Returns when a sound copy of the slice was read in one of the regions that are `recorded` to have it.
    pub async fn secure(&self, slice: &BlobRef, recorded: &[u16]) -> io::Result<()> {
        let mut lacking = None;
        let mut failure = io::Error::other("no region has a bucket");
        for region in self.homes(recorded) {
            match self.store.stored_slice(slice, region).await {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => lacking = lacking.or(Some(region)),
                Err(error) => failure = io::Error::other(error),
            }
        }
        let region = lacking.ok_or(failure)?;
        if !self.copy_again(slice, region).await.map_err(io::Error::other)? {
            return Err(io::Error::other("a new copy has vanished from its bucket"));
        }
        Ok(())
    }

    /// The regions where a copy counts, the nearest first.
    fn homes(&self, recorded: &[u16]) -> Vec<Region> {
        let mut numbers = self.usable.clone();
        // The blobs of a region that was removed or given up may have been rescued into any bucket.
        if recorded.iter().all(|number| self.usable.contains(number)) {
            numbers = recorded.to_vec();
        }
        numbers.sort_by_key(|number| *number != self.store.local().0);
        numbers.into_iter().map(Region).collect()
    }

    /// False if the new copy cannot be read back.
    async fn copy_again(&self, slice: &BlobRef, region: Region) -> datastore::Result<bool> {
        let data = self.store.slice_from_source(slice).await?;
        self.store.replace_slice(slice, data, region).await?;
        Ok(self.store.stored_slice(slice, region).await?.is_some())
    }
}
