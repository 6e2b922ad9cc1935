//! Any bytes as a tenant's request to a cache node, and as an encrypted blob that it has stored.
#![no_main]

#[path = "../../tests/tenant_input/check.rs"]
mod check;

libfuzzer_sys::fuzz_target!(|data: &[u8]| check::any_bytes(data));
