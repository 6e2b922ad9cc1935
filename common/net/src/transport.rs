//! A connection's byte streams: QUIC's, or a [simulator's](crate::simulated). These are enums and not traits, so that
//! QUIC pays for no indirect call and no boxed future.
//!
//! A *lane* is a one-way stream of low priority, which carries bulk data without delaying the two-way streams.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::crypto::rustls::HandshakeData;
use quinn::{ConnectionError, ConnectionStats, Dir, ReadError, ReadExactError, Side, VarInt, WriteError};

use crate::simulated::{self, Chain, Pending};
use crate::tls;

/// A connection whose handshake is complete. Clones are handles.
#[derive(Clone, Debug)]
pub(crate) enum Transport {
    Quic(quinn::Connection),
    Simulated(Arc<dyn simulated::Session>),
}

impl Transport {
    pub(crate) fn peer_chain(&self) -> Result<Chain, String> {
        match self {
            Transport::Quic(quic) => {
                let identity = quic.peer_identity().ok_or("the peer presented no certificate")?;
                Ok(*identity.downcast().map_err(|_| "not a certificate")?)
            }
            Transport::Simulated(session) => Ok(session.peer_chain()),
        }
    }

    /// The protocol version that the handshake has negotiated by ALPN. A simulated connection has the newest.
    pub(crate) fn dialect(&self) -> u16 {
        let Transport::Quic(quic) = self else {
            return tls::NEWEST_DIALECT;
        };
        let handshake = quic
            .handshake_data()
            .and_then(|data| data.downcast::<HandshakeData>().ok());
        tls::dialect(handshake.and_then(|data| data.protocol).as_deref())
    }

    pub(crate) fn side(&self) -> Side {
        match self {
            Transport::Quic(quic) => quic.side(),
            Transport::Simulated(session) => session.side(),
        }
    }

    pub(crate) fn remote_address(&self) -> SocketAddr {
        match self {
            Transport::Quic(quic) => quic.remote_address(),
            Transport::Simulated(session) => session.remote_address(),
        }
    }

    pub(crate) fn rtt(&self) -> Duration {
        match self {
            Transport::Quic(quic) => quic.rtt(),
            Transport::Simulated(session) => session.rtt(),
        }
    }

    pub(crate) fn stats(&self) -> ConnectionStats {
        match self {
            Transport::Quic(quic) => quic.stats(),
            Transport::Simulated(session) => session.stats(),
        }
    }

    pub(crate) fn close(&self, code: VarInt, reason: &[u8]) {
        match self {
            Transport::Quic(quic) => quic.close(code, reason),
            Transport::Simulated(session) => session.close(code, reason),
        }
    }

    pub(crate) fn close_reason(&self) -> Option<ConnectionError> {
        match self {
            Transport::Quic(quic) => quic.close_reason(),
            Transport::Simulated(session) => session.close_reason(),
        }
    }

    pub(crate) async fn closed(&self) -> ConnectionError {
        match self {
            Transport::Quic(quic) => quic.closed().await,
            Transport::Simulated(session) => session.closed().await,
        }
    }

    pub(crate) async fn open_bi(&self) -> Result<(SendStream, RecvStream), ConnectionError> {
        match self {
            Transport::Quic(quic) => quic.open_bi().await.map(of_quic),
            Transport::Simulated(session) => session.clone().open(Dir::Bi).map(of_simulator),
        }
    }

    pub(crate) async fn accept_bi(&self) -> Result<(SendStream, RecvStream), ConnectionError> {
        match self {
            Transport::Quic(quic) => quic.accept_bi().await.map(of_quic),
            Transport::Simulated(session) => session.clone().accept(Dir::Bi).await.map(of_simulator),
        }
    }

    pub(crate) async fn accept_lane(&self) -> Result<RecvStream, ConnectionError> {
        match self {
            Transport::Quic(quic) => quic.accept_uni().await.map(RecvStream::Quic),
            Transport::Simulated(session) => session
                .clone()
                .accept(Dir::Uni)
                .await
                .map(|(_, reader)| RecvStream::Simulated(reader)),
        }
    }

    /// Opens a lane. Over QUIC, this waits until the peer allows one.
    pub(crate) async fn open_lane(self) -> Result<SendStream, WriteError> {
        match self {
            Transport::Quic(quic) => {
                let stream = quic.open_uni().await?;
                stream.set_priority(-1)?;
                Ok(SendStream::Quic(stream))
            }
            Transport::Simulated(session) => Ok(SendStream::Simulated(session.open(Dir::Uni)?.0)),
        }
    }

    /// Lets the peer have `count` lanes open at once.
    pub(crate) fn allow_lanes(&self, count: u32) {
        if let Transport::Quic(quic) = self {
            quic.set_max_concurrent_uni_streams(count.into());
        }
    }

    pub(crate) fn set_receive_window(&self, bytes: u32) {
        if let Transport::Quic(quic) = self {
            quic.set_receive_window(bytes.into());
        }
    }
}

fn of_quic((send, receive): (quinn::SendStream, quinn::RecvStream)) -> (SendStream, RecvStream) {
    (SendStream::Quic(send), RecvStream::Quic(receive))
}

fn of_simulator((writer, reader): simulated::Stream) -> (SendStream, RecvStream) {
    (SendStream::Simulated(writer), RecvStream::Simulated(reader))
}

pub(crate) enum SendStream {
    Quic(quinn::SendStream),
    Simulated(Box<dyn simulated::Writer>),
}

impl SendStream {
    pub(crate) async fn write_all_chunks(&mut self, chunks: &mut [Bytes]) -> Result<(), WriteError> {
        match self {
            SendStream::Quic(stream) => stream.write_all_chunks(chunks).await,
            SendStream::Simulated(writer) => writer.write(chunks),
        }
    }

    /// Waits until the peer has stopped reading, or the connection has ended.
    pub(crate) fn stopped(&self) -> Pending<WriteError> {
        match self {
            SendStream::Quic(stream) => {
                let stopped = stream.stopped();
                Box::pin(async {
                    stopped
                        .await
                        .map_or_else(WriteError::from, |code| WriteError::Stopped(code.unwrap_or_default()))
                })
            }
            SendStream::Simulated(writer) => writer.stopped(),
        }
    }

    /// Ends the stream. A simulated stream is finished by being dropped.
    pub(crate) fn finish(self) {
        if let SendStream::Quic(mut stream) = self {
            let _ = stream.finish();
        }
    }
}

#[derive(Debug)]
pub(crate) enum RecvStream {
    Quic(quinn::RecvStream),
    Simulated(Box<dyn simulated::Reader>),
}

impl RecvStream {
    /// Fills at least the first of `chunks`, and returns how many; `None` at the end of the stream.
    pub(crate) async fn read_chunks(&mut self, chunks: &mut [Bytes]) -> Result<Option<usize>, ReadError> {
        match self {
            RecvStream::Quic(stream) => stream.read_chunks(chunks).await,
            RecvStream::Simulated(reader) => {
                let Some(chunk) = poll_fn(|context| reader.poll_read(context, usize::MAX)).await? else {
                    return Ok(None);
                };
                chunks[0] = chunk;
                Ok(Some(1))
            }
        }
    }

    pub(crate) async fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), ReadExactError> {
        let reader = match self {
            RecvStream::Quic(stream) => return stream.read_exact(buffer).await,
            RecvStream::Simulated(reader) => reader,
        };

        let mut filled = 0;
        while filled < buffer.len() {
            let chunk = poll_fn(|context| reader.poll_read(context, buffer.len() - filled)).await?;
            let chunk = chunk.ok_or(ReadExactError::FinishedEarly(filled))?;
            buffer[filled..][..chunk.len()].copy_from_slice(&chunk);
            filled += chunk.len();
        }
        Ok(())
    }
}
