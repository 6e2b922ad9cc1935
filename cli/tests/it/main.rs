//! Tests that need no cluster: of the command line, the crates' dependencies and the manual. They are one program,
//! because each program is linked by itself.
#![allow(clippy::unwrap_used, missing_docs)]

mod architecture;
mod commands;
mod manual;
