//! The one list of the places that a cluster depends on: its regions' buckets, and the imported folders of its sources.
//!
//! Whatever writes into such a place can destroy files, and two of them must not overlap: the collector deletes from a
//! region's bucket, and a source's objects must stay as they are. So every command that writes to a bucket, or accepts
//! one, asks here first.

use std::fmt;
use std::path::Path;

use datastore::BucketConfig;
use metadata::wire::sources::SourceState;

use super::Cluster;
use crate::error::{ErrorKind, Failure, Result};
use crate::text::plain;

/// A bucket, or a folder in one, that the cluster needs.
#[derive(Clone, Debug)]
pub struct Dependency<'a> {
    /// Who needs it.
    pub user: User<'a>,
    /// How it is reached.
    pub bucket: &'a BucketConfig,
    /// With the folder, and for a directory without `file://`.
    pub url: String,
}

/// See [`Dependency::user`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User<'a> {
    /// The region of this name keeps its blobs there.
    Region(&'a str),
    /// Files read the objects there, as the source of this name.
    Source(&'a str),
}

impl Dependency<'_> {
    /// Whether `place` is this one, or lies inside it.
    #[must_use]
    pub fn contains(&self, place: &BucketConfig) -> bool {
        path_of(&place.url).starts_with(&self.url) && self.bucket.may_be_at_server_of(place)
    }

    /// Whether this one lies inside `place`, or is the same.
    #[must_use]
    pub fn is_inside(&self, place: &BucketConfig) -> bool {
        Path::new(&self.url).starts_with(path_of(&place.url)) && self.bucket.may_be_at_server_of(place)
    }

    /// Whether the two may have an object in common.
    #[must_use]
    pub fn overlaps(&self, place: &BucketConfig) -> bool {
        self.contains(place) || self.is_inside(place)
    }
}

impl fmt::Display for Dependency<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = plain(&self.url);
        match self.user {
            User::Region(name) => write!(f, "{url}, where region {name} keeps its blobs"),
            User::Source(name) => write!(f, "{url}, whose objects the files of source {name} need"),
        }
    }
}

fn path_of(url: &str) -> &Path {
    Path::new(url.trim_start_matches("file://"))
}

impl Cluster {
    /// All places that the cluster depends on, the regions' first.
    #[must_use]
    pub fn dependencies(&self) -> Vec<Dependency<'_>> {
        let mut all = Vec::new();
        for region in &self.regions {
            all.push(Dependency {
                user: User::Region(&region.name),
                bucket: &region.bucket,
                url: region.bucket.url.trim_start_matches("file://").to_owned(),
            });
        }
        for (name, source) in self
            .sources
            .iter()
            .filter(|(_, source)| source.state != SourceState::Removed)
        {
            for folder in source.folders() {
                all.push(Dependency {
                    user: User::Source(name),
                    bucket: &source.bucket,
                    url: format!("{}/{folder}", source.bucket.url)
                        .trim_end_matches('/')
                        .to_owned(),
                });
            }
        }
        all
    }

    /// Fails if a bucket that the cluster is to write to overlaps an imported folder.
    pub fn refuse_imported(&self, bucket: &BucketConfig) -> Result {
        for dependency in self.dependencies() {
            if matches!(dependency.user, User::Source(_)) && dependency.overlaps(bucket) {
                let problem = format!(
                    "{} overlaps {dependency}: choose another bucket or folder",
                    plain(&bucket.url)
                );
                return Err(Failure::new(ErrorKind::InvalidInput, problem));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_of_the_cloud_itself_is_no_other_server() {
        let dependency = Dependency {
            user: User::Source("lake"),
            bucket: &BucketConfig::new("s3://lake"),
            url: "s3://lake/set".to_owned(),
        };
        let mut place = BucketConfig::new("s3://lake");
        place.endpoint = Some("https://s3.eu-central-1.amazonaws.com".to_owned());
        assert!(dependency.overlaps(&place));
        place.endpoint = Some("http://store:9000".to_owned());
        assert!(!dependency.overlaps(&place));
    }
}
