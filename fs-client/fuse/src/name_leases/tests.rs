#![allow(clippy::unwrap_used)]

use std::io::PipeReader;

use metadata::wire::types::FileKind;
use rustix::fs::{OFlags, fcntl_setfl};

use super::*;

const DIR: NodeRef = NodeRef {
    ino: InodeId(7),
    kind: FileKind::Directory,
    home: GroupId(1),
};
const ASKED: (InodeId, bool) = (InodeId(8), false);
const LONG_AGO: Term = Term::New {
    unchanged_for: Duration::from_secs(60),
};

fn place(name: &str) -> Place<'_> {
    Place {
        number: DIR.ino.0,
        dir: DIR,
        name: name.as_bytes(),
    }
}

fn start() -> (Arc<NameLeases>, PipeReader) {
    let (heard, told) = std::io::pipe().unwrap();
    fcntl_setfl(&heard, OFlags::NONBLOCK).unwrap();
    (
        NameLeases::new(
            Device::of(&told, metadata::wire::types::InodeId::ROOT).unwrap(),
            Handle::current(),
        ),
        heard,
    )
}

/// The names, of one letter each, that were expired since this was last asked.
fn expired(heard: &PipeReader) -> String {
    let mut bytes = [0; 1024];
    let len = rustix::io::read(heard, &mut bytes).unwrap_or(0);
    let mut names: Vec<char> = bytes[..len].chunks(34).map(|message| char::from(message[32])).collect();
    names.sort_unstable();
    names.into_iter().collect()
}

#[tokio::test]
async fn lease_is_shorter_than_its_directory_has_been_unchanged() {
    let (leases, _heard) = start();
    let after = |ms| {
        leases.grant(
            place("a"),
            ASKED,
            Term::New {
                unchanged_for: Duration::from_millis(ms),
            },
            1,
        )
    };
    assert_eq!(
        [50, 600, 60_000].map(after),
        [None, Some(Duration::from_millis(300)), Some(LIFETIME_MAX)]
    );
    assert_eq!(
        leases.grant(place("a"), ASKED, LONG_AGO, 0),
        None,
        "an invisible thread"
    );
    assert_eq!(
        leases.grant(
            Place {
                number: 99,
                ..place("b")
            },
            ASKED,
            LONG_AGO,
            1
        ),
        None,
        "a second number"
    );
    leases.heard_from(1);
    leases.revoke(&[place("a").key()]);
    assert_eq!(after(60_000), None, "closed");
}

#[tokio::test]
async fn each_key_expires_the_names_that_depend_on_it() {
    for (key, names) in [
        (place("a").key(), "a"),
        (key_inode(DIR.ino), "c"),
        (key_home(DIR.ino), "abc"),
        (Key(1), ""),
    ] {
        let (leases, heard) = start();
        for name in ["a", "b", "c"] {
            leases
                .grant(
                    place(name),
                    (InodeId(8), name == "c"),
                    Term::Until(Instant::now() + 60 * LIFETIME_MAX),
                    1,
                )
                .unwrap();
        }
        leases.heard_from(1);
        assert!(leases.revoke_group(GroupId(2)).is_empty());
        assert_eq!(leases.revoke(&[key]).is_empty(), names.is_empty());
        leases.opened(DIR.ino.0).await;
        assert_eq!(expired(&heard), names);
    }
}

/// A directory that was closed for a name of thread 1. Its task does not run: the tests never wait.
fn closed() -> (Arc<NameLeases>, Instant) {
    let ((leases, _), now) = (start(), Instant::now());
    leases
        .grant(place("a"), ASKED, Term::Until(now + 60 * LIFETIME_MAX), 1)
        .unwrap();
    assert_eq!(leases.revoke_group(DIR.home), [DIR.ino.0]);
    (leases, now)
}

fn step(leases: &NameLeases, now: Instant) -> Step {
    leases.table.lock().next_step(DIR.ino.0, now)
}

#[tokio::test]
async fn expiry_does_not_overtake_the_reply_with_the_lease() {
    let (leases, now) = closed();
    assert!(matches!(step(&leases, now), Step::Wait(threads) if threads == [1]));
    leases.heard_from(1);
    assert!(matches!(step(&leases, now), Step::Expire { .. }));
}

#[tokio::test]
async fn lease_runs_out_behind_a_request_that_may_hold_the_lock() {
    let (leases, now) = closed();
    leases.heard_from(1);
    let _request = leases.begin_request(DIR.ino.0, None);
    assert!(matches!(step(&leases, now + 59 * LIFETIME_MAX), Step::Wait(_)) && leases.is_closed(DIR.ino.0));
    assert!(matches!(step(&leases, now + 60 * LIFETIME_MAX), Step::Done) && !leases.is_closed(DIR.ino.0));
}

#[tokio::test]
async fn name_that_the_kernel_removes_itself_needs_no_expiry_and_no_lock() {
    let (leases, now) = closed();
    leases.heard_from(1);
    let _request = leases.begin_request(DIR.ino.0, None);
    assert!(leases.removed(place("a"), None, 1).is_some());
    assert!(
        matches!(step(&leases, now), Step::Wait(_)),
        "the kernel may not have applied the reply"
    );
    leases.heard_from(1);
    assert!(matches!(step(&leases, now), Step::Done));
}

#[tokio::test]
async fn thread_that_is_gone_holds_up_nothing_although_others_have_requests_in_its_directory() {
    const GONE: Thread = u32::MAX;
    let (leases, _heard) = start();
    let lookup = leases.begin_request(DIR.ino.0, Some(GONE));
    leases
        .grant(place("a"), ASKED, Term::Until(Instant::now() + 60 * LIFETIME_MAX), GONE)
        .unwrap();
    let delivery = leases.delivery(place("a"), GONE).unwrap();
    assert!(
        !leases.await_delivery(delivery, 8, Duration::ZERO),
        "the reply is not sent yet"
    );
    drop(lookup);

    let unlink = leases.begin_request(DIR.ino.0, Some(2));
    assert!(leases.await_delivery(delivery, 8, Duration::ZERO));
    drop(unlink);

    leases.revoke(&[place("a").key()]);
    assert!(matches!(step(&leases, Instant::now()), Step::Expire { .. }));
    assert_eq!(leases.heard_from(GONE), [8]);
}
