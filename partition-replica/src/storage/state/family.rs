//! Names the RocksDB column families that hold the groups' rows, and finds each group's *live* one, which is in use.
//!
//! A group starts in the family `group-N`. A state transfer from another replica fills a separate family, and then
//! makes it live by changing one setting of the database, so the switch is atomic even across a crash.

use multicast::ids::GroupId;

use crate::error::Result;
use crate::storage::row_store::RowStore;

/// The key of the setting with the name of a group's live family. The setting is absent until a transferred state is
/// installed.
pub(super) fn pointer(group: GroupId) -> String {
    format!("state of group {}", group.0)
}

pub(super) fn live_family(db: &dyn RowStore, group: GroupId) -> Result<String> {
    Ok(db.setting(&pointer(group))?.unwrap_or_else(|| family_name(group)))
}

pub(super) fn family_name(group: GroupId) -> String {
    format!("group-{}", group.0)
}

/// True for a column family that has, or had, that group's state.
pub(super) fn is_of_group(name: &str, group: GroupId) -> bool {
    name.strip_prefix(&family_name(group))
        .is_some_and(|end| end.is_empty() || end.starts_with('-'))
}
