//! The owners of sessions, as reported by their clients, so that the status can show whose commands are waiting.
//!
//! A session's *label* is the text with which its client describes itself.

use std::collections::BTreeMap;
use std::time::Instant;

use multicast::ids::SessionId;
use parking_lot::Mutex;

use super::client::Client;
use crate::status::{SessionStatus, UnfinishedStatus};

/// Most sessions remembered. A client that invents more only evicts other sessions' labels.
const SESSIONS_MAX: usize = 16_384;
/// Most sessions listed in the status.
const LISTED_MAX: usize = 1024;
/// Longer labels are truncated.
const LABEL_CHARS_MAX: usize = 200;

#[derive(Clone, Debug)]
struct SessionOwner {
    /// The name in the certificate.
    client: String,
    label: String,
    heard: Instant,
}

impl SessionOwner {
    fn new(client: &Client, label: String) -> SessionOwner {
        SessionOwner {
            client: client.name().to_owned(),
            label,
            heard: Instant::now(),
        }
    }
}

/// A bounded map from sessions to their owners.
#[derive(Debug, Default)]
pub struct SessionLabels {
    sessions: Mutex<BTreeMap<SessionId, SessionOwner>>,
}

impl SessionLabels {
    /// Records the client and label of a new session. Returns the truncated label.
    pub fn on_open(&self, session: SessionId, client: &Client, label: &str) -> String {
        let label: String = label.chars().take(LABEL_CHARS_MAX).collect();
        self.put(session, SessionOwner::new(client, label.clone()));
        label
    }

    /// Records the client of a session that is unknown here; another node may have its label.
    pub fn on_keep_alive(&self, session: SessionId, client: &Client) {
        let renew = |owner: &mut SessionOwner| owner.heard = Instant::now();
        let is_known = self.sessions.lock().get_mut(&session).map(renew).is_some();
        if !is_known {
            self.put(session, SessionOwner::new(client, String::new()));
        }
    }

    /// Forgets a session.
    pub fn on_close(&self, session: SessionId) {
        self.sessions.lock().remove(&session);
    }

    /// Fills in the client and label of each command, where known.
    pub fn name(&self, commands: &mut [UnfinishedStatus]) {
        let sessions = self.sessions.lock();
        for command in commands {
            let session = u64::from_str_radix(&command.session, 16).ok().map(SessionId);
            let Some(owner) = session.and_then(|session| sessions.get(&session)) else {
                continue;
            };
            command.client = Some(owner.client.clone());
            command.label = Some(owner.label.clone()).filter(|label| !label.is_empty());
        }
    }

    /// The sessions whose labels are known here, the most recently heard first.
    pub fn list(&self) -> Vec<SessionStatus> {
        let status = |(session, owner): (&SessionId, &SessionOwner)| SessionStatus {
            session: session.to_string(),
            client: owner.client.clone(),
            label: owner.label.clone(),
            silence_ms: owner.heard.elapsed().as_millis() as u64,
            is_older: false,
        };
        let mut all: Vec<_> = self
            .sessions
            .lock()
            .iter()
            .filter(|(_, owner)| !owner.label.is_empty())
            .map(status)
            .collect();
        all.sort_by_key(|session| session.silence_ms);
        all.truncate(LISTED_MAX);
        all
    }

    fn put(&self, session: SessionId, owner: SessionOwner) {
        let mut sessions = self.sessions.lock();
        if sessions.len() >= SESSIONS_MAX && !sessions.contains_key(&session) {
            sessions.pop_first();
        }
        sessions.insert(session, owner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_named_after_its_session_s_client_however_many_there_are() {
        let (labels, client) = (SessionLabels::default(), &Client::test(1));
        labels.on_keep_alive(SessionId(0xb), client);
        assert_eq!(
            labels.on_open(SessionId(0xa), client, &"x".repeat(300)).len(),
            LABEL_CHARS_MAX
        );
        labels.on_keep_alive(SessionId(0xa), client);
        let of = |session: u64| UnfinishedStatus {
            session: SessionId(session).to_string(),
            ..Default::default()
        };
        let mut commands = [of(0xa), of(0xb), of(0xc)];
        labels.name(&mut commands);
        let [a, b, c] = &commands;
        assert_eq!(
            (a.client.as_deref(), a.label.as_deref()),
            (Some("test"), Some(&*"x".repeat(LABEL_CHARS_MAX)))
        );
        assert_eq!(
            (b.client.as_deref(), b.label.as_deref(), c.client.as_deref()),
            (Some("test"), None, None)
        );
        for session in 0..2 * SESSIONS_MAX as u64 {
            labels.on_keep_alive(SessionId(1 << 40 | session), client);
        }
        assert_eq!(labels.sessions.lock().len(), SESSIONS_MAX);
    }
}
