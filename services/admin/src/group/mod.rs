//! Lists, creates, changes and rescues groups.

pub mod force;
pub mod founding;
pub mod list;
pub mod membership;
pub mod recover;
pub mod relocate;
pub mod skip;
