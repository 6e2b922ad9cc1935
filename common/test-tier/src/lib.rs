//! The two sizes of every long test: the quick tier of `./x test` and `./x ci`, and the full one of `./x test --full`.
//!
//! Both tiers make the same assertions. The quick size is the smallest that still reaches what the test is for.

/// Whether `GLOBALFS_TEST_FULL` asks for the full tier.
pub fn is_full() -> bool {
    std::env::var_os("GLOBALFS_TEST_FULL").is_some_and(|value| value == "1")
}

/// The value for this tier.
pub fn pick<T>(quick: T, full: T) -> T {
    if is_full() { full } else { quick }
}

/// A number of seeds, cases or operations: all of them in the full tier, and otherwise a quarter.
pub fn scaled<T: From<u8> + std::ops::Div<Output = T>>(full: T) -> T {
    full / T::from(pick(4, 1))
}

/// A limit of time that only a hang reaches, however busy the machine is.
pub const HANG: std::time::Duration = std::time::Duration::from_secs(180);
