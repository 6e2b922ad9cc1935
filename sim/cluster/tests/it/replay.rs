//! A seed is its run.

use crate::{play, simulator};

#[test]
fn seed_gives_the_same_trace_twice() {
    let played = play("--from 2 --seeds 2");
    assert_ne!(played[0]["report"]["trace"], played[1]["report"]["trace"]);

    for first in played {
        let line = first["replay"]
            .as_str()
            .unwrap()
            .strip_prefix("./x sim cluster ")
            .unwrap();
        let second = &play(&format!("{line} --log info"))[0];
        assert!(first["report"]["counts"]["files created"].as_u64() > Some(0), "{first}");
        assert_eq!(first["report"]["trace"], second["report"]["trace"], "{line}");
    }
}

#[test]
fn timeline_shows_commands_calls_and_checks() {
    let output = simulator("--seed 2 --steps 0");
    let timeline = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{timeline}");
    for words in [
        "$ globalfs doctor",
        "`doctor` ends with 0",
        "is created and synced",
        "expected files",
    ] {
        assert!(timeline.contains(words), "{words} is not in {timeline}");
    }
}

#[test]
fn run_of_nothing_does_not_pass() {
    for line in ["", "--seeds 0", "--minutes 0", "--minutes nan", "--table nothing"] {
        assert_eq!(simulator(line).status.code(), Some(2), "{line}");
    }
}
