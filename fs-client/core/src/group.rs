//! A session's view of one group: whom to ask, where its invalidations come from, whether the session is registered.
//!
//! A group executes a session's updates only while the session is *registered* there. It closes a session that stays
//! silent, and the client may not notice. So the client trusts a registration only if the session's lease was
//! *confirmed* recently, by a keep-alive or by registering, and no *doubt* is unresolved. A doubt arises when a voter
//! connects after a long absence: it may have been primary meanwhile, and have closed the session. Only a registration
//! that began after the doubt resolves it.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::progress::StreamId;
use crate::route::{Member, Route};
use crate::session::ConnectionId;

/// One group of a [`Session`](crate::session::Session).
#[derive(Debug)]
pub struct Group {
    route: Mutex<Route>,
    pub(crate) stream: Mutex<Stream>,
    registration: Mutex<Registration>,
    is_deleted: AtomicBool,
}

/// The source of a group's invalidations. The cache answers only while it is live.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stream {
    None,
    /// A subscription was requested on this connection, and is not confirmed yet.
    Requested(ConnectionId),
    Live(ConnectionId, StreamId),
}

impl Stream {
    pub(crate) fn connection(self) -> Option<ConnectionId> {
        match self {
            Stream::None => None,
            Stream::Requested(connection) | Stream::Live(connection, _) => Some(connection),
        }
    }
}

#[derive(Debug, Default)]
struct Registration {
    /// The group has registered the session, and has not denied knowing it since.
    is_open: bool,
    /// Grows each time the group says that it does not know the session. A command's id is valid only as long as this
    /// number stays the same.
    number: u64,
    /// When the newest request was sent that is known to have renewed the session's lease.
    confirmed_ms: u64,
    /// Counts the reasons to suspect that the group has closed the session unnoticed, such as a long loss of
    /// connection.
    doubts: u64,
    /// The value of `doubts` when the latest successful registration began. Later doubts are unresolved.
    cleared_doubts: u64,
}

/// The time and the count of doubts when a registration was first requested. Its success clears no later doubt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RegistrationStart {
    at_ms: u64,
    doubts: u64,
}

impl Group {
    pub(crate) fn new(voters: Vec<Member>) -> Group {
        Group {
            route: Mutex::new(Route::new(voters)),
            stream: Mutex::new(Stream::None),
            registration: Mutex::default(),
            is_deleted: AtomicBool::new(false),
        }
    }

    /// The group's members, locked.
    pub fn route(&self) -> MutexGuard<'_, Route> {
        self.route.lock()
    }

    /// True if a stream is live or requested.
    pub fn has_stream(&self) -> bool {
        self.stream.lock().connection().is_some()
    }

    /// True if the group has registered the session, and has not denied it since.
    pub fn is_registered(&self) -> bool {
        self.registration.lock().is_open
    }

    /// True after [`Group::mark_deleted`].
    pub fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::Acquire)
    }

    /// An operator has deleted the group: calls to it fail from now on.
    pub fn mark_deleted(&self) {
        self.registration.lock().is_open = false;
        self.is_deleted.store(true, Ordering::Release);
    }

    /// The number of the current registration.
    pub(crate) fn registration(&self) -> u64 {
        self.registration.lock().number
    }

    pub(crate) fn start_registration(&self, now_ms: u64) -> RegistrationStart {
        RegistrationStart {
            at_ms: now_ms,
            doubts: self.registration.lock().doubts,
        }
    }

    pub(crate) fn finish_registration(&self, start: RegistrationStart) {
        let mut registration = self.registration.lock();
        registration.is_open = true;
        registration.confirmed_ms = registration.confirmed_ms.max(start.at_ms);
        registration.cleared_doubts = registration.cleared_doubts.max(start.doubts);
    }

    /// The group has denied registration `number`. A late denial must not undo a newer registration.
    pub(crate) fn end_registration(&self, number: u64) {
        let mut registration = self.registration.lock();
        if registration.number == number {
            registration.number += 1;
            registration.is_open = false;
        }
    }

    pub(crate) fn doubt_registration(&self) {
        self.registration.lock().doubts += 1;
    }

    /// The group's primary has answered a keep-alive that was sent at `sent_ms`.
    pub(crate) fn confirm(&self, sent_ms: u64) {
        let mut registration = self.registration.lock();
        registration.confirmed_ms = registration.confirmed_ms.max(sent_ms);
    }

    /// True if the session's lease was renewed at or after `since_ms`, and no doubt is unresolved.
    pub(crate) fn is_confirmed_since(&self, since_ms: u64) -> bool {
        let registration = self.registration.lock();
        registration.confirmed_ms >= since_ms && registration.cleared_doubts == registration.doubts
    }
}
