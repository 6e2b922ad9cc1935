//! Keeps UDP segmentation offload (GSO) from hiding that the MTU has fallen.
//!
//! With offload, quinn passes a batch of datagrams to the kernel in one call. The kernel refuses the whole batch if the
//! first datagram exceeds the MTU, and quinn ignores that error. The batch's short last datagram is lost too, so quinn
//! does not blame the size, and repeats the same batch for ever. A refused batch is therefore sent again as single
//! datagrams: the short one arrives, and quinn sees that only long ones are lost.

use std::{
    io::{self, IoSliceMut},
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use quinn::{
    AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller,
    udp::{RecvMeta, Transmit, UdpSocketState},
};
use rustix::io::Errno;

/// Sends the datagrams of a refused batch one by one, so that only those which are too long get lost.
#[derive(Debug)]
pub(crate) struct SplittingSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    /// A second handle of the socket in `inner`. Sending through it shows the errors that `inner` ignores.
    raw: UdpSocket,
    state: UdpSocketState,
}

impl SplittingSocket {
    pub(crate) fn wrap(raw: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let state = UdpSocketState::new((&raw).into())?;
        let inner = TokioRuntime.wrap_udp_socket(raw.try_clone()?)?;
        Ok(Arc::new(SplittingSocket { inner, raw, state }))
    }
}

impl AsyncUdpSocket for SplittingSocket {
    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let Some(segment_size) = transmit.segment_size else {
            return self.inner.try_send(transmit);
        };
        let Err(error) = self.state.try_send((&self.raw).into(), transmit) else {
            return Ok(());
        };

        // quinn handles all other errors: it waits while the buffer is full, and ends the offload on the `EINVAL` of
        // older kernels.
        if Errno::from_io_error(&error) != Some(Errno::MSGSIZE) {
            return self.inner.try_send(transmit);
        }

        for contents in transmit.contents.chunks(segment_size) {
            self.inner.try_send(&Transmit {
                contents,
                segment_size: None,
                ..*transmit
            })?;
        }
        Ok(())
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
