//! Wraps the body of a request, so that limits apply before `s3s` reads it: how long it may stall, how much of it may
//! be buffered, and for XML its size and depth.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};
use parking_lot::Mutex;
use s3s::s3_error;
use tokio::time::Sleep;

use super::meters::Meters;
use crate::checksum::Verifier;
use crate::error::{Error, Result, refuse};
use crate::s3::{Backlog, parameter};

/// Enough for 10,000 parts with their checksums.
pub const XML_BYTES_MAX: usize = 4 << 20;
const XML_DEPTH_MAX: u32 = 16;
/// Up to this much of a refused body is still read, because most clients see no response until they have sent all.
const DRAINED_BYTES_MAX: usize = 16 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Holds the reason for which a body was cut off. `s3s` reports all errors of a body alike, so the server answers with
/// this one instead.
pub type Refusal = Arc<Mutex<Option<Error>>>;

pub struct BoundedBody {
    /// `None` after the end.
    incoming: Option<Incoming>,
    /// The client has sent `Expect`, and sends nothing until the body is polled. There is then nothing to drain.
    awaits_continue: bool,
    stall_timeout: Duration,
    /// The timer for `stall_timeout`. It starts when a poll finds no frame, and is dropped when one arrives.
    stall: Option<Pin<Box<Sleep>>>,
    /// `None` if the body is an object's content.
    xml: Option<XmlBounds>,
    /// For the XML bodies, whose checksums `s3s` does not verify.
    verifier: Option<Verifier>,
    backlog: Arc<Backlog>,
    meters: Arc<Meters>,
    pub refusal: Refusal,
}

impl BoundedBody {
    pub fn new(
        head: &Parts,
        incoming: Incoming,
        stall_timeout: Duration,
        backlog: Arc<Backlog>,
        meters: Arc<Meters>,
    ) -> Self {
        BoundedBody {
            incoming: Some(incoming),
            awaits_continue: head.headers.contains_key("expect"),
            stall_timeout,
            stall: None,
            xml: None,
            verifier: None,
            backlog,
            meters,
            refusal: Refusal::default(),
        }
    }

    /// Applies the limits for XML unless the body is the content of an object.
    pub fn expect_xml(&mut self, head: &Parts, has_key: bool) -> Result {
        let has = |names: &[&str]| names.iter().any(|name| parameter(&head.uri, name).is_some());
        if head.method == Method::PUT && has_key && !has(&["acl", "legal-hold", "retention", "tagging"]) {
            return Ok(());
        }
        check_xml_size(self.size_hint().lower())?;
        self.xml = Some(XmlBounds::default());
        // The header marks an `aws-chunked` body. That is still encoded here, so its checksum would not match.
        if has(&["cors", "delete", "tagging"]) && !head.headers.contains_key("x-amz-decoded-content-length") {
            self.verifier = Some(Verifier::new(&head.headers, None)?);
        }
        Ok(())
    }

    /// Polls the next frame, and applies the limits to it.
    fn poll_checked(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>>> {
        let Some(incoming) = &mut self.incoming else {
            return Poll::Ready(Ok(None));
        };
        self.awaits_continue = false;
        let Poll::Ready(frame) = Pin::new(incoming).poll_frame(context) else {
            let timeout = self.stall_timeout;
            ready!(
                self.stall
                    .get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)))
                    .as_mut()
                    .poll(context)
            );
            return Poll::Ready(Err(s3_error!(
                RequestTimeout,
                "the body has stalled for {timeout:?}: send it again"
            )
            .into()));
        };
        self.stall = None;

        let frame = frame
            .transpose()
            .map_err(|_| s3_error!(IncompleteBody, "the connection has ended within the body"))?;
        if let Some(bytes) = frame.as_ref().and_then(Frame::data_ref) {
            self.meters
                .received_bytes
                .fetch_add(bytes.len() as u64, Ordering::Relaxed);
            self.backlog.add(bytes.len())?;
            self.xml.iter_mut().try_for_each(|xml| xml.scan(bytes))?;
            self.verifier.iter_mut().for_each(|verifier| verifier.update(bytes));
        }
        if frame.is_none() {
            self.incoming = None;
            self.verifier
                .take()
                .map(|verifier| verifier.finish(&HeaderMap::new()))
                .transpose()?;
        }
        Poll::Ready(Ok(frame))
    }
}

impl Body for BoundedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let polled = ready!(self.poll_checked(context)).map_err(|error| {
            *self.refusal.lock() = Some(error);
            io::ErrorKind::InvalidData.into()
        });
        Poll::Ready(polled.transpose())
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for BoundedBody {
    /// Drains the unread rest of the body in the background.
    fn drop(&mut self) {
        if let Some(rest) = self
            .incoming
            .take()
            .filter(|rest| !rest.is_end_stream() && !self.awaits_continue)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let mut rest = Limited::new(rest, DRAINED_BYTES_MAX);
            let drain = async move { while let Some(Ok(_)) = rest.frame().await {} };
            runtime.spawn(async { tokio::time::timeout(DRAIN_TIMEOUT, drain).await });
        }
    }
}

/// Estimates the depth of a document from its angle brackets. The parser does not recurse, so that is exact enough.
#[derive(Default)]
struct XmlBounds {
    len: u64,
    depth: u32,
    /// The previous byte, which may be from the previous frame.
    last: u8,
}

impl XmlBounds {
    fn scan(&mut self, bytes: &[u8]) -> Result {
        self.len += bytes.len() as u64;
        for &byte in bytes {
            match (std::mem::replace(&mut self.last, byte), byte) {
                (b'<', b'/') | (b'/', b'>') => self.depth = self.depth.saturating_sub(1),
                (b'<', b'?' | b'!') => {}
                (b'<', _) if self.depth < XML_DEPTH_MAX => self.depth += 1,
                (b'<', _) => refuse!(MalformedXML, "XML may be nested at most {XML_DEPTH_MAX} levels deep"),
                _ => {}
            }
        }
        check_xml_size(self.len)
    }
}

fn check_xml_size(len: u64) -> Result {
    if len > XML_BYTES_MAX as u64 {
        refuse!(
            MaxMessageLengthExceeded,
            "an XML body may have at most {} MiB",
            XML_BYTES_MAX >> 20
        );
    }
    Ok(())
}
