//! The steps of a restore that change a group's rows, after its checkpoint was loaded from the
//! [backup](crate::rows::backup).

use multicast::ids::GroupId;
use multicast::{OrderState, Record};

pub use super::ops::rewind;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::store::{BatchStore, Overlay};
use crate::wire::types::{BlobRef, TimeNs};

/// Applies the next committed records of a group's log, as a replica does. The caller drains the changes of `order`.
pub fn replay(store: &mut dyn BatchStore, order: &mut OrderState, records: &[Record]) -> Result<(), Error> {
    let mut overlay = Overlay::new(&*store)?;
    let mut namespace = Namespace::open(order.group(), &mut overlay)?;
    for record in records {
        order.apply(order.applied().next(), record, &mut namespace);
        if let Some(error) = namespace.failure() {
            return Err(error.clone());
        }
    }
    let writes = overlay.into_writes();
    store.write(writes)
}

/// Queues the copies that a region's bucket lacks, as a scrub would have them queued at `now`.
pub fn request_copies(
    store: &mut dyn BatchStore,
    group: GroupId,
    now: TimeNs,
    region: u16,
    blobs: &[BlobRef],
) -> Result<(), Error> {
    change(store, group, |namespace| {
        namespace.now = now;
        namespace.note_missing(region, blobs).map(drop)
    })
}

/// Skips many inode numbers in a group whose backup ends before the others': they may know of inodes that its lost log
/// entries have created.
pub fn skip_inode_numbers(store: &mut dyn BatchStore, group: GroupId) -> Result<(), Error> {
    change(store, group, |namespace| namespace.skip_lost_numbers())
}

pub(crate) fn change(
    store: &mut dyn BatchStore,
    group: GroupId,
    change: impl FnOnce(&mut Namespace<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut overlay = Overlay::new(&*store)?;
    change(&mut Namespace::open(group, &mut overlay)?)?;
    let writes = overlay.into_writes();
    store.write(writes)
}
