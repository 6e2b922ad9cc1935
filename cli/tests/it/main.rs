//! Tests that need no cluster: of the command line, the crates' dependencies, the code's style and the manual. They are
//! one program, because each program is linked by itself.
#![allow(clippy::unwrap_used, missing_docs)]

mod architecture;
mod commands;
mod idioms;
mod manual;
