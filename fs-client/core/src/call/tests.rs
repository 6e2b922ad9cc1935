#![allow(clippy::unwrap_used)]

use metadata::wire::outcome::Done;
use metadata::wire::protocol::Position;
use multicast::ids::{LogIndex, SessionId};

use super::*;
use crate::route::Member;
use crate::session::{ConnectionId, SessionConfig};

const GROUP: GroupId = GroupId(0);
const NEAR: ReplicaId = ReplicaId(1);
const FAR: ReplicaId = ReplicaId(2);
const EXPIRED: Reply = Reply::UnknownSession { group: GROUP };

fn registered_session() -> Session {
    let id = SessionId(7);
    let config = SessionConfig {
        id,
        first_sequence: 1,
        cache_entries_max: 100,
        answers_from_cache: true,
        silence_max_ms: 1000,
    };
    let voters = vec![Member { id: NEAR, local: true }, Member { id: FAR, local: false }];
    let session = Session::new(config, vec![(GROUP, voters)], 0);
    confirm(&session, registration(&session, 0));
    session
}

fn registration(session: &Session, now_ms: u64) -> Call {
    Call::register(session, GROUP, String::new(), now_ms).unwrap()
}

fn confirm(session: &Session, mut registration: Call) {
    let position = Position {
        index: LogIndex(1),
        dependencies: VectorClock::new(),
        settled: LogIndex::ZERO,
    };
    assert_eq!(reply(session, &mut registration, &Reply::Session(position)), Ok(None));
}

fn update() -> Call {
    Call::update(
        GROUP,
        Update::new(FsOp::Collected {
            home: GROUP,
            blobs: Vec::new(),
        }),
    )
}

/// Makes an attempt, and returns its sequence number.
fn send(session: &Session, call: &mut Call) -> u64 {
    assert!(matches!(call.poll(session, |_| true), Ok(Step::Send(_))));
    let (Request::Update { command, .. }, _) = call.request(session) else {
        panic!("not an update")
    };
    command.id.sequence
}

fn reply(session: &Session, call: &mut Call, reply: &Reply) -> Result<Option<Retry>, CallError> {
    call.handle_reply(session, NEAR, reply, Duration::ZERO)
}

#[test]
fn update_gets_a_new_id_after_an_expiry_only_if_it_cannot_have_been_logged() {
    let session = registered_session();
    let (mut unsent, mut lost) = (update(), update());
    assert_eq!((send(&session, &mut unsent), send(&session, &mut lost)), (1, 2));
    unsent.handle_failure(&session, NEAR, &NoReply::NotSent(String::new()));
    lost.handle_failure(&session, NEAR, &NoReply::Lost(String::new()));
    assert_eq!(send(&session, &mut unsent), 1);
    assert!(reply(&session, &mut unsent, &EXPIRED).unwrap().is_some());
    assert_eq!(unsent.poll(&session, |_| true), Ok(Step::Register(GROUP)));
    confirm(&session, registration(&session, 0));
    assert_eq!(send(&session, &mut unsent), 3);
    assert_eq!(lost.poll(&session, |_| true), Err(CallError::SessionLost));
}

#[test]
fn pending_update_gets_no_new_id_however_soon_it_is_answered() {
    let (session, mut call) = (registered_session(), update());
    send(&session, &mut call);
    reply(
        &session,
        &mut call,
        &Reply::Unavailable {
            group: GROUP,
            why: STILL_PENDING.into(),
        },
    )
    .unwrap();
    send(&session, &mut call);
    assert_eq!(reply(&session, &mut call, &EXPIRED).err(), Some(CallError::SessionLost));
}

#[test]
fn late_report_of_an_expiry_does_not_end_the_next_registration() {
    let session = registered_session();
    let (mut first, mut late) = (update(), update());
    send(&session, &mut first);
    send(&session, &mut late);
    reply(&session, &mut first, &EXPIRED).unwrap();
    confirm(&session, registration(&session, 0));
    reply(&session, &mut late, &EXPIRED).unwrap();
    assert_eq!(send(&session, &mut late), 3);
}

#[test]
fn read_leaves_a_replica_that_is_behind_until_it_has_caught_up() {
    let session = registered_session();
    let mut read = Call::read(GROUP, ReadOp::Usage, false, None);
    assert_eq!(read.poll(&session, |_| true), Ok(Step::FollowAndSend(NEAR)));
    reply(&session, &mut read, &Reply::Behind { applied: LogIndex(3) }).unwrap();
    assert_eq!(read.poll(&session, |_| true), Ok(Step::Send(FAR)));
    session.handle_applied(GROUP, NEAR, Some(LogIndex(4)), LogIndex(5));
    assert_eq!(read.poll(&session, |_| true), Ok(Step::FollowAndSend(FAR)));
    session.handle_applied(GROUP, NEAR, Some(LogIndex(5)), LogIndex(5));
    assert_eq!(read.poll(&session, |_| true), Ok(Step::FollowAndSend(NEAR)));
}

#[test]
fn voter_that_returns_during_a_registration_calls_for_another_one() {
    let session = registered_session();
    assert!(!session.may_have_expired(GROUP, 1000) && session.may_have_expired(GROUP, 1001));
    let early = registration(&session, 2000);
    assert!(
        session
            .handle_connected(
                ConnectionId {
                    node: FAR,
                    generation: 1
                },
                2001
            )
            .keep_alive
    );
    confirm(&session, early);
    assert!(session.may_have_expired(GROUP, 2002));
    confirm(&session, registration(&session, 2002));
    assert!(!session.may_have_expired(GROUP, 2003));
}

fn opens(session: &Session, call: &mut Call) -> bool {
    call.poll(session, |_| true).unwrap();
    matches!(call.request(session).0, Request::OpenSession { .. })
}

fn executed() -> Reply {
    let position = Position {
        index: LogIndex(1),
        dependencies: VectorClock::new(),
        settled: LogIndex::ZERO,
    };
    Reply::Updated {
        outcome: Ok(Done::Nothing),
        position,
        is_noted: false,
        elsewhere: Vec::new(),
    }
}

#[test]
fn unanswered_update_under_a_lock_is_fenced_off_before_its_session_returns() {
    let session = registered_session();
    let op = FsOp::Collected {
        home: GROUP,
        blobs: Vec::new(),
    };
    let mut write = Call::update(GROUP, Update::fenced(op, Some(session.fences().current(GROUP))));
    send(&session, &mut write);
    write.handle_failure(&session, NEAR, &NoReply::Lost(String::new()));

    let mut renewal = Call::renew(&session, GROUP, String::new(), 0).unwrap();
    assert!(!opens(&session, &mut renewal));
    reply(&session, &mut renewal, &EXPIRED).unwrap();
    assert!(renewal.take_hints().has_expired);
    assert_eq!(write.poll(&session, |_| true), Err(CallError::FencedOff));

    assert!(opens(&session, &mut renewal));
    assert!(session.fences().inherited(GROUP).has_expired());
    assert!(!session.fences().current(GROUP).has_expired());
}

#[test]
fn locks_outlast_a_silence_that_the_session_has_outlasted() {
    let session = registered_session();
    let fence = session.fences().current(GROUP);
    assert!(session.may_have_expired(GROUP, 5000));

    let mut renewal = Call::renew(&session, GROUP, String::new(), 5000).unwrap();
    assert!(!opens(&session, &mut renewal));
    assert_eq!(reply(&session, &mut renewal, &executed()), Ok(None));
    assert!(!fence.has_expired() && !session.may_have_expired(GROUP, 5000));
}

#[test]
fn each_attempt_to_register_follows_a_probe_once_the_session_has_locked() {
    let session = registered_session();
    let mut call = registration(&session, 0);
    assert!(opens(&session, &mut call));

    session.fences().current(GROUP);
    for _ in 0..2 {
        call.handle_failure(&session, NEAR, &NoReply::Lost(String::new()));
        assert!(!opens(&session, &mut call));
        reply(&session, &mut call, &executed()).unwrap();
        assert!(opens(&session, &mut call));
    }
}
