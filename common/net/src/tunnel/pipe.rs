//! Moves datagrams over the byte stream of a tunnel. Each is preceded by its length, in two big-endian bytes.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

/// The most bytes that wait in one outbox. Further datagrams are dropped, and from those losses QUIC learns the
/// stream's rate.
const OUTBOX_BYTES_MAX: usize = 512 << 10;
/// The most unsent bytes in the kernel's socket buffer. The kernel's default would hide seconds of delay.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// A tunnel ends after this long without a received datagram. A live connection sends something every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A received datagram with its sender.
pub(super) type Datagram = (SocketAddr, Vec<u8>);

/// The datagrams that wait for one stream.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    frames: Mutex<Vec<u8>>,
    filled: Notify,
}

impl Outbox {
    /// Queues datagrams, and drops those for which there is no room.
    pub(super) fn push<'a>(&self, datagrams: impl Iterator<Item = &'a [u8]>) {
        let mut frames = self.frames.lock();
        for datagram in datagrams {
            if frames.len() + datagram.len() < OUTBOX_BYTES_MAX
                && let Ok(len) = u16::try_from(datagram.len())
            {
                frames.extend(len.to_be_bytes());
                frames.extend_from_slice(datagram);
            }
        }
        self.filled.notify_one();
    }

    async fn write_to(&self, mut stream: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut frames = Vec::new();
        loop {
            self.filled.notified().await;
            std::mem::swap(&mut frames, &mut *self.frames.lock());
            stream.write_all(&frames).await?;
            stream.flush().await?;
            frames.clear();
        }
    }
}

/// Sets the socket options that keep a tunnel's delay low.
pub(super) fn tune(stream: &TcpStream) -> io::Result<()> {
    // Some sandboxes lack this option, which only shortens a queue.
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    stream.set_nodelay(true)
}

/// Moves datagrams both ways until the stream fails or falls idle, or the socket is dropped.
pub(super) async fn run(
    stream: impl AsyncRead + AsyncWrite,
    peer: SocketAddr,
    outbox: &Outbox,
    inbox: &mpsc::Sender<Datagram>,
) -> io::Result<()> {
    let (mut reader, writer) = tokio::io::split(stream);
    let reading = async {
        loop {
            let datagram = timeout(IDLE_TIMEOUT, read(&mut reader)).await??;
            inbox.send((peer, datagram)).await.map_err(io::Error::other)?;
        }
    };

    tokio::select! {
        // The writer is polled first, so that the last datagram of a closed connection still goes out.
        biased;
        ended = outbox.write_to(writer) => ended,
        ended = reading => ended,
        () = inbox.closed() => Ok(()),
    }
}

async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut datagram = vec![0; stream.read_u16().await?.into()];
    if datagram.is_empty() {
        return Err(io::Error::other("the peer has sent an empty datagram"));
    }

    stream.read_exact(&mut datagram).await?;
    Ok(datagram)
}
