//! Finds the imported folders of the bucket that a copy writes to.
//!
//! Files of the volume read their bytes from the objects of such a folder, so no copy may overwrite or delete those as
//! it would others. The difficulty is that one server can have several addresses, and two servers can have buckets of
//! the same name. The rule: a folder that *may* be imported is protected, but only one that *surely* is takes results
//! back. A record of an upload to another server would make the next import replace the file, or delete it.

use std::collections::BTreeSet;

use cluster::config::Cluster;
use cluster::config::dependencies::User;
use cluster::config::sources::is_within;
use datastore::BucketConfig;
use metadata::wire::sources::SourceState;

/// A folder of the target's bucket whose objects files may need.
#[derive(Clone, Debug)]
pub struct ImportedFolder {
    /// Without slashes at its ends. Empty for the whole bucket.
    pub key: String,
    /// The name of its source.
    pub source: String,
    /// The source is surely at the server that the copy writes to.
    pub is_certain: bool,
    /// Its files are to outlive their objects, so a missing object does not mean that its file is unwanted.
    pub is_adopted: bool,
}

/// What the cluster has imported of one bucket.
#[derive(Clone, Debug, Default)]
pub struct Imports {
    folders: Vec<ImportedFolder>,
    /// The names of the sources that are other buckets.
    other_sources: BTreeSet<String>,
}

/// Whether two configurations lead to the same bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sameness {
    Same,
    Doubtful,
    Different,
}

impl Imports {
    /// `bucket` must name a whole bucket.
    pub fn of_bucket(cluster: &Cluster, bucket: &BucketConfig) -> Imports {
        let mut imports = Imports::default();
        for (name, source) in &cluster.sources {
            if sameness(&source.bucket, bucket) == Sameness::Different {
                imports.other_sources.insert(name.clone());
            }
        }

        for dependency in cluster.dependencies() {
            let User::Source(name) = dependency.user else { continue };
            let Some(source) = cluster.sources.get(name) else {
                continue;
            };
            if imports.is_other_bucket(name) {
                continue;
            }
            let below_bucket = dependency.url.strip_prefix(&bucket.url).unwrap_or_default();
            imports.folders.push(ImportedFolder {
                key: below_bucket.trim_matches('/').to_owned(),
                source: name.to_owned(),
                is_certain: sameness(dependency.bucket, bucket) == Sameness::Same,
                is_adopted: source.is_adopted || source.state != SourceState::Open,
            });
        }
        // Of several that cover a key, the first counts.
        imports.folders.sort_by_key(|folder| !folder.is_certain);
        imports
    }

    /// The imported folder that is the one with this key, or is above it.
    pub fn covering(&self, key: &str) -> Option<&ImportedFolder> {
        self.folders.iter().find(|folder| is_within(key, &folder.key))
    }

    /// The names of the sources that surely import the folder with this key.
    pub fn sources_covering(&self, key: &str) -> BTreeSet<&str> {
        let covering = self
            .folders
            .iter()
            .filter(|folder| folder.is_certain && is_within(key, &folder.key));
        covering.map(|folder| folder.source.as_str()).collect()
    }

    /// An imported folder that may have an object in common with the one with this key.
    pub fn overlapping(&self, key: &str) -> Option<&ImportedFolder> {
        self.covering(key)
            .or_else(|| self.folders.iter().find(|folder| is_within(&folder.key, key)))
    }

    /// True if the source of this name is known to be another bucket.
    pub fn is_other_bucket(&self, source: &str) -> bool {
        self.other_sources.contains(source)
    }
}

fn sameness(source: &BucketConfig, target: &BucketConfig) -> Sameness {
    if source.url != target.url {
        return Sameness::Different;
    }
    if source.is_at_server_of(target) {
        Sameness::Same
    } else if source.may_be_at_server_of(target) {
        Sameness::Doubtful
    } else {
        Sameness::Different
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(url: &str, endpoint: Option<&str>) -> BucketConfig {
        BucketConfig {
            endpoint: endpoint.map(str::to_owned),
            ..BucketConfig::new(url)
        }
    }

    #[test]
    fn endpoint_of_the_cloud_itself_is_the_same_server() {
        let regional = at("s3://lake", Some("https://s3.eu-central-1.amazonaws.com"));
        assert_eq!(sameness(&at("s3://lake", None), &regional), Sameness::Same);
        assert_eq!(sameness(&at("s3://pond", None), &regional), Sameness::Different);
    }

    #[test]
    fn other_host_with_the_same_port_is_doubtful() {
        let source = at("s3://lake", Some("http://store:9000"));
        for (endpoint, expected) in [
            ("http://store:9000/", Sameness::Same),
            ("http://127.0.0.1:9000", Sameness::Doubtful),
            ("http://store:9001", Sameness::Different),
        ] {
            assert_eq!(
                sameness(&source, &at("s3://lake", Some(endpoint))),
                expected,
                "{endpoint}"
            );
        }
    }

    #[test]
    fn container_of_an_unknown_account_is_not_taken_for_another() {
        let source = at("az://lake", Some("https://account.blob.core.windows.net"));
        assert_ne!(sameness(&source, &at("az://lake", None)), Sameness::Different);
    }
}
