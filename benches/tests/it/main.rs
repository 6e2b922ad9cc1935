//! The lab and its report.
#![allow(clippy::unwrap_used)]

mod browser;
mod lab;
