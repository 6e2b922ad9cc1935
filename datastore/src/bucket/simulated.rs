//! The interface through which a simulator replaces all object stores. The `globalfs` program never uses it.

use std::sync::{Arc, OnceLock};

use object_store::ObjectStore;

/// Gives the calling process's client for the bucket of this name.
pub type OpenBucket = fn(&str) -> Arc<dyn ObjectStore>;

pub(super) static CLOUDS: OnceLock<OpenBucket> = OnceLock::new();

/// Makes `open` supply the clients of buckets from now on, so that none is reached by HTTP. Later calls change nothing.
pub fn simulate_clouds(open: OpenBucket) {
    CLOUDS.get_or_init(|| open);
}
