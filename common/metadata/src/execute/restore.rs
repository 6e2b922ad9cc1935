//! Rebuilds a group from its [backup](crate::rows::backup).

use multicast::{OrderState, Record};

pub use super::ops::rewind;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::store::{BatchStore, Overlay};

/// Applies the next committed records of a group's log, as a replica does.
pub fn replay(store: &mut dyn BatchStore, order: &mut OrderState, records: &[Record]) -> Result<(), Error> {
    let mut overlay = Overlay::new(&*store)?;
    let mut namespace = Namespace::open(order.group(), &mut overlay)?;
    for record in records {
        order.apply(order.applied().next(), record, &mut namespace);
        if let Some(error) = namespace.failure() {
            return Err(error.clone());
        }
    }
    order.drain_changes();
    let writes = overlay.into_writes();
    store.write(writes)
}
