//! Seeds that nobody has played before.

use crate::{failures, play};

const SEEDS: usize = 16;
/// A search whose model expects nothing after a loss would pass whatever the product does. Two seeds in five read any
/// such files, so 16 read about 900 on average, and fewer than this about once in a thousand runs.
const READS_AFTER_LOSS_MIN: u64 = 20;

/// `./x ci` derives the first seed from the commit, so that its verdict on one commit can be repeated.
#[test]
fn fresh_seeds_pass_and_read_files_after_losses() {
    let start = match std::env::var("GLOBALFS_FIRST_SEED") {
        Ok(seed) => format!("--from {seed}"),
        Err(_) => "--fresh".to_owned(),
    };
    let played = play(&format!("--seeds {SEEDS} {start}"));

    let mut reads = 0;
    for cluster in &played {
        assert_eq!(failures(cluster), [""; 0], "{}", cluster["replay"]);
        reads += cluster["report"]["counts"]["files read after a loss"]
            .as_u64()
            .unwrap_or(0);
    }
    assert!(
        reads >= READS_AFTER_LOSS_MIN,
        "`./x sim cluster --seeds {SEEDS} {start}` has read only {reads} files after a loss"
    );
}
