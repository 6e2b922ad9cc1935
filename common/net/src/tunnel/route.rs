//! The dialling side of the tunnels: chooses between UDP and a tunnel over TCP for each address of a node.
//!
//! When UDP goes unanswered, the route sends a *probe* by UDP and opens a tunnel. It uses the tunnel only if UDP is
//! still silent by then. It keeps probing, and closes the tunnel when UDP works again. A probe is a packet of an
//! unknown QUIC version, which a server answers without keeping state. Any datagram from the node by UDP counts as an
//! *answer*.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quinn::AsyncUdpSocket;
use quinn::udp::Transmit;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::client::TlsStream;

use super::pipe::{self, Outbox};
use super::{Shared, proxy};
use crate::socket::canonical;
use crate::{PeerName, tls};

/// A tunnel is tried once a handshake has had no answer for this long.
const HEAD_START: Duration = Duration::from_millis(300);
/// A tunnel is also tried once datagrams have had no answer for this long, if they are more than `UNANSWERED_MAX`.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// This many unanswered datagrams are normal, because the last few of an exchange may need no answer.
const UNANSWERED_MAX: u32 = 3;
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// The least time between the starts of two attempts to open a tunnel.
const REDIAL_PAUSE: Duration = Duration::from_millis(500);
/// The time between probes while a tunnel is in use.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The tunnel is closed after this many answered probes in a row.
const PROBES_NEEDED: u32 = 3;
/// A long header with a reserved version, and connection ids of one byte. Every QUIC server answers with its versions.
const PROBE_HEADER: [u8; 9] = [0xc0, 0x1a, 0x1a, 0x1a, 0x1a, 1, 0, 1, 0];
/// A QUIC server may ignore a shorter first packet.
const PROBE_BYTES: usize = 1200;

/// How datagrams reach one address of a node: by UDP, or through a tunnel.
#[derive(Debug)]
pub(crate) struct Route {
    pub(super) node: Mutex<PeerName>,
    address: SocketAddr,
    shared: Arc<Shared>,
    udp: Weak<dyn AsyncUdpSocket>,
    /// The outbox of the tunnel in use; `None` while datagrams go by UDP.
    tunnel: watch::Sender<Option<Arc<Outbox>>>,
    /// Counts the node's datagrams that have come by UDP.
    answers: AtomicU64,
    /// The datagrams sent by UDP since the last answer: the time of the first, and their number.
    unanswered: Mutex<Option<(Instant, u32)>>,
    /// Whether the task that opens and runs a tunnel exists. There is at most one.
    has_task: AtomicBool,
    /// Why the last tunnel could not be opened.
    failure: Mutex<Option<String>>,
}

impl Route {
    pub(super) fn new(
        shared: Arc<Shared>,
        udp: &Arc<dyn AsyncUdpSocket>,
        address: SocketAddr,
        node: PeerName,
    ) -> Arc<Route> {
        Arc::new(Route {
            node: node.into(),
            address: shared.native(address),
            shared,
            udp: Arc::downgrade(udp),
            tunnel: watch::Sender::new(None),
            answers: AtomicU64::new(0),
            unanswered: Mutex::default(),
            has_task: AtomicBool::new(false),
            failure: Mutex::default(),
        })
    }

    /// Runs a handshake, and restarts it whenever the route switches between UDP and a tunnel: only an established
    /// connection can migrate.
    pub(crate) async fn handshake<F: Future>(self: &Arc<Self>, begin: impl Fn() -> F) -> F::Output {
        self.failure.lock().take();
        let mut switches = self.tunnel.subscribe();
        loop {
            let before = self.answers();
            let watch_silence = async {
                loop {
                    sleep(HEAD_START).await;
                    if self.answers() == before {
                        self.suspect_udp();
                    }
                }
            };

            tokio::select! {
                ended = begin() => return ended,
                _ = switches.changed() => {}
                never = watch_silence => return never,
            }
        }
    }

    /// Why the tunnel could not be opened, as a suffix for an error message. Empty if no attempt has failed.
    pub(crate) fn failure(&self) -> String {
        self.failure
            .lock()
            .iter()
            .map(|failure| format!("; by TCP: {failure}"))
            .collect()
    }

    pub(super) fn is_tunnelled(&self) -> bool {
        self.tunnel.borrow().is_some()
    }

    /// The tunnel through which to send a datagram. If there is none, counts the datagram as sent by UDP, and tries to
    /// open a tunnel if UDP has been silent for too long.
    pub(super) fn tunnel_for_sending(self: &Arc<Self>) -> Option<Arc<Outbox>> {
        if let Some(tunnel) = &*self.tunnel.borrow() {
            return Some(tunnel.clone());
        }

        let mut unanswered = self.unanswered.lock();
        let (since, count) = unanswered.get_or_insert_with(|| (Instant::now(), 0));
        *count = count.saturating_add(1);
        if *count > UNANSWERED_MAX && since.elapsed() > SILENCE_MAX {
            self.suspect_udp();
        }
        None
    }

    pub(super) fn note_answer(&self) {
        self.answers.fetch_add(1, Ordering::Relaxed);
        *self.unanswered.lock() = None;
    }

    fn answers(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }

    /// Starts the task that tries a tunnel, unless it runs already.
    fn suspect_udp(self: &Arc<Self>) {
        if self.has_task.swap(true, Ordering::Relaxed) {
            return;
        }

        let route = self.clone();
        self.shared.runtime.spawn(async move {
            let pause = sleep(REDIAL_PAUSE);
            let failure = route.try_tunnel().await.err().map(|error| error.to_string());
            *route.failure.lock() = failure;
            pause.await;
            route.has_task.store(false, Ordering::Relaxed);
        });
    }

    /// Opens a tunnel and runs it. Returns when the tunnel has ended, or has proved needless.
    async fn try_tunnel(&self) -> io::Result<()> {
        let before = self.probe();
        let stream = timeout(DIAL_TIMEOUT, self.dial())
            .await
            .map_err(|_| io::Error::other("no answer"))??;
        // A node that was only busy or restarting has answered the probe by now.
        if self.answers() != before {
            return Ok(());
        }

        let address = canonical(self.address);
        tracing::info!(%address, "the node does not answer by UDP; using TCP until it does");
        let outbox = Arc::<Outbox>::default();
        self.tunnel.send_replace(Some(outbox.clone()));
        tokio::select! {
            ended = pipe::run(stream, self.address, &outbox, &self.shared.inbox) => {
                tracing::debug!(%address, ?ended, "the tunnel has ended");
            }
            () = self.await_udp() => tracing::info!(%address, "the node answers by UDP again"),
        }
        self.tunnel.send_replace(None);
        Ok(())
    }

    /// Connects by TCP and TLS. A direct connection races with one through the proxy, because the proxy may be meant
    /// only for buckets.
    async fn dial(&self) -> io::Result<TlsStream<TcpStream>> {
        let address = canonical(self.address);
        let direct = || async { self.secure(TcpStream::connect(address).await?).await };
        let Some(proxy) = proxy::find(address) else {
            return direct().await;
        };

        let proxied = async { self.secure(self.shared.logins.connect(&proxy, address).await?).await };

        let error = tokio::select! {
            Ok(stream) = direct() => return Ok(stream),
            opened = proxied => match opened {
                Ok(stream) => return Ok(stream),
                Err(error) => io::Error::other(format!("proxy {}: {error}", proxy::shown(&proxy))),
            },
        };

        // The proxy's failure has cancelled a direct attempt that might still have succeeded.
        timeout(DIAL_TIMEOUT / 2, direct())
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or(error)
    }

    async fn secure(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        pipe::tune(&stream)?;
        let connector = tls::tunnel_connector(&self.shared.identity.read()).map_err(io::Error::other)?;
        let name = self.node.lock().to_string().try_into().map_err(io::Error::other)?;
        connector.connect(name, stream).await
    }

    /// Returns when UDP works again.
    async fn await_udp(&self) {
        let mut streak = 0;
        while streak < PROBES_NEEDED {
            let before = self.probe();
            sleep(PROBE_INTERVAL).await;
            streak = if self.answers() == before { 0 } else { streak + 1 };
        }
    }

    /// Sends a probe. Returns the number of answers before it, for the caller to compare with a later count.
    fn probe(&self) -> u64 {
        let before = self.answers();
        let mut contents = [0; PROBE_BYTES];
        contents[..PROBE_HEADER.len()].copy_from_slice(&PROBE_HEADER);

        let probe = Transmit {
            destination: self.address,
            ecn: None,
            contents: &contents,
            segment_size: None,
            src_ip: None,
        };
        let _lost = self.udp.upgrade().map(|udp| udp.try_send(&probe));
        before
    }
}
