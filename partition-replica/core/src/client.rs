//! The core's abstraction of clients and their requests.

use std::sync::Arc;

use metadata::wire::access::SessionOwner;
use metadata::wire::protocol::{Event, Reply};
use multicast::Level;

/// A client's connection.
pub trait Connection {
    /// A number unique to the connection.
    fn number(&self) -> u64;

    /// True if messages no longer reach the client.
    fn is_cut_off(&self) -> bool;

    /// The client's tenant, if it has one.
    fn tenant(&self) -> Option<&str> {
        None
    }

    /// The newest level that the client's program knows.
    fn level(&self) -> Level {
        Level::NEWEST
    }

    /// The owner of the sessions that the client opens.
    fn owner(&self) -> Option<SessionOwner> {
        None
    }
}

impl<C: Connection> Connection for Arc<C> {
    fn number(&self) -> u64 {
        C::number(self)
    }

    fn is_cut_off(&self) -> bool {
        C::is_cut_off(self)
    }

    fn tenant(&self) -> Option<&str> {
        C::tenant(self)
    }

    fn level(&self) -> Level {
        C::level(self)
    }

    fn owner(&self) -> Option<SessionOwner> {
        C::owner(self)
    }
}

/// The right to answer one request, once.
pub trait Ticket: std::fmt::Debug {
    /// The driver's type of connection.
    type Client: Connection + Clone + std::fmt::Debug;

    /// The connection on which the request arrived.
    fn client(&self) -> &Self::Client;
}

/// A message to a client. The driver must deliver each client's messages in order.
#[derive(Debug)]
pub enum ClientMessage<T: Ticket> {
    /// The reply to a request.
    Reply(T, Reply),
    /// An event on a session's stream.
    Event(T::Client, Event),
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A client by its number; zero is cut off, and those from 1,000 on belong to one tenant.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Peer(pub u64);

    pub const OLDER_RELEASE: Peer = Peer(999);

    /// A client and its request number.
    #[derive(Debug, PartialEq, Eq)]
    pub struct TestTicket(pub Peer, pub u64);

    impl Connection for Peer {
        fn number(&self) -> u64 {
            self.0
        }

        fn is_cut_off(&self) -> bool {
            self.0 == 0
        }

        fn tenant(&self) -> Option<&str> {
            (self.0 >= 1000).then_some("acme")
        }

        fn level(&self) -> Level {
            if *self == OLDER_RELEASE {
                Level::PREVIOUS
            } else {
                Level::NEWEST
            }
        }
    }

    impl Ticket for TestTicket {
        type Client = Peer;

        fn client(&self) -> &Peer {
            &self.0
        }
    }
}
