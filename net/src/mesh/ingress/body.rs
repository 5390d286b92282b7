//! The bodies of requests and responses.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONTENT_TYPE, EXPECT, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::http::request::Parts;
use hyper::{Request, StatusCode, Version};
use shoal_model::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Sleep, sleep, timeout};

use super::account::{Account, Chunk, Holds, size_of_headers};
use super::exchange::is_grpc;
use crate::mesh::stats::{PortCounters, add};

/// How long a client may send no part of a request's body. The whole body has no limit.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an upload waits for a task's `100 Continue`, which not every server sends.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the rest of a rejected upload is read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// How much of an upload is read to find its length. Traefik keeps as much in memory.
const MEASURED_BYTES_MAX: usize = 1 << 20;

pub(super) type ResponseBody = UnsyncBoxBody<Bytes, io::Error>;
pub(super) type Response = hyper::Response<ResponseBody>;
pub(super) type PolledFrame = Poll<Option<io::Result<Frame<Bytes>>>>;

pub(super) fn text(status: StatusCode, text: String) -> Response {
    let mut response = Response::new(Full::from(text).map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns a response that has only its status, and reveals nothing about the cluster.
pub(super) fn status(status: StatusCode) -> Response {
    text(status, format!("{status}\n"))
}

/// Like [`status`], for a middleware that ends a request.
pub(super) fn reject(code: StatusCode) -> Box<Response> {
    Box::new(status(code))
}

/// The body of a response, whose parts are charged to its request until they have been sent.
pub(super) struct ChargedBody {
    body: ResponseBody,
    account: Arc<Account>,
    /// Stands for the head until the server has room for more.
    head: Option<Chunk>,
}

impl ChargedBody {
    pub(super) fn wrap(response: Response, account: Arc<Account>) -> hyper::Response<Self> {
        let held = response.extensions().get::<Holds>().map_or(0, |holds| holds.0);
        // If this evicts the request, its connection ends it.
        account.reserve(held + size_of_headers(response.headers()));

        let head = Some(Chunk::new(Bytes::new(), &account));
        response.map(|body| Self { body, account, head })
    }
}

impl Body for ChargedBody {
    type Data = Chunk;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Chunk>>>> {
        self.head.take();
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        frame.map_ok(|frame| frame.map_data(|data| Chunk::new(data, &self.account)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The counters of a request.
#[derive(Debug, Clone, Default)]
pub(super) struct Meters {
    /// Those of its service on this node.
    pub(super) service: Option<Arc<PortCounters>>,
    /// Those of its task, if that is local.
    pub(super) task: Option<Arc<PortCounters>>,
}

impl Meters {
    pub(super) fn iter(&self) -> impl Iterator<Item = &PortCounters> {
        self.service.iter().chain(&self.task).map(AsRef::as_ref)
    }
}

/// The remainder of the size limit of a request's body.
struct Allowance {
    bytes: u64,
    excess: Excess,
}

/// Records whether a request's body has failed because of its size.
#[derive(Clone, Default)]
pub(super) struct Excess(Arc<AtomicBool>);

impl Excess {
    pub(super) fn has_happened(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

impl Allowance {
    fn spend(&mut self, bytes: u64) -> io::Result<()> {
        if bytes > self.bytes {
            self.excess.0.store(true, Ordering::Release);
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        self.bytes -= bytes;
        Ok(())
    }
}

/// The body of a client's request. The default is empty.
#[derive(Default)]
pub(super) struct RequestBody {
    /// The data that precedes the rest of `incoming`.
    read_ahead: Option<Bytes>,
    incoming: Option<Incoming>,
    account: Option<Arc<Account>>,
    /// Whether the client may pause without a limit, as in a gRPC stream.
    may_pause: bool,
    /// Whether the client waits for `100 Continue`, which the first read sends.
    awaits_continue: bool,
    /// Delays the first read.
    approval: Option<BoxFuture<'static, ()>>,
    idle: Option<Pin<Box<Sleep>>>,
    allowance: Option<Allowance>,
    pub(super) meters: Meters,
}

impl RequestBody {
    pub(super) fn new(incoming: Incoming, head: &Parts, account: &Arc<Account>) -> Self {
        let mut body = Self::default();
        if !incoming.is_end_stream() {
            account.upload(0);
            body.account = Some(Arc::clone(account));
            body.incoming = Some(incoming);
            body.may_pause = is_grpc(head);
            body.awaits_continue = head.version == Version::HTTP_11 && head.headers.contains_key(EXPECT);
        }
        body
    }

    /// Lets an eviction end the connection that gets this body.
    pub(super) fn hand_to(&self, connection: &AbortHandle) {
        if let Some(account) = &self.account {
            account.set_upstream(Some(connection.clone()));
        }
    }

    /// Makes the body fail instead of exceeding a size.
    pub(super) fn limit(&mut self, bytes: u64) -> Excess {
        let allowance = self.allowance.get_or_insert_with(|| Allowance { bytes, excess: Excess::default() });
        allowance.bytes = allowance.bytes.min(bytes);
        allowance.excess.clone()
    }

    /// Reads a body of unknown length ahead, and returns its length unless it is too long. CGI and
    /// WSGI applications take a request without a length for an empty one.
    pub(super) async fn measure(&mut self) -> io::Result<Option<usize>> {
        if self.may_pause || self.size_hint().exact().is_some() {
            return Ok(None);
        }

        let mut buffer = Vec::new();
        while buffer.len() <= MEASURED_BYTES_MAX
            && let Some(frame) = self.frame().await
        {
            let charged = buffer.capacity();
            buffer.extend_from_slice(&frame?.into_data().unwrap_or_default());
            if let Some(account) = &self.account {
                account.reserve(buffer.capacity() - charged);
            }
        }

        // The data counts when it is read again, also for the limits of later middlewares.
        if let Some(allowance) = &mut self.allowance {
            allowance.bytes += buffer.len() as u64;
        }

        let length = self.incoming.is_none().then_some(buffer.len());
        self.read_ahead = (!buffer.is_empty()).then(|| Bytes::from(buffer));
        Ok(length)
    }

    /// Counts a part of the body.
    fn pass(&mut self, data: Bytes) -> io::Result<Frame<Bytes>> {
        if let Some(account) = &self.account {
            account.upload(data.len());
        }
        if let Some(allowance) = &mut self.allowance {
            allowance.spend(data.len() as u64)?;
        }
        for counters in self.meters.iter() {
            add(&counters.bytes_in, data.len() as u64);
        }
        Ok(Frame::data(data))
    }

    /// Lets a client that waits for `100 Continue` start its upload only once the task has sent
    /// one.
    pub(super) fn await_approval(request: &mut Request<Self>) {
        if !request.body().awaits_continue {
            return;
        }

        let approved = Arc::new(Notify::new());
        let notified = Arc::clone(&approved).notified_owned();
        hyper::ext::on_informational(request, move |response| {
            if response.status() == StatusCode::CONTINUE {
                approved.notify_one();
            }
        });

        request.body_mut().approval = Some(Box::pin(async { _ = timeout(CONTINUE_TIMEOUT, notified).await }));
    }
}

impl Drop for RequestBody {
    /// Reads the rest of a rejected upload. Otherwise the connection would be reset, and many
    /// clients would report that instead of the response.
    fn drop(&mut self) {
        if let Some(account) = &self.account {
            account.pause_upload();
            account.set_upstream(None);
        }

        let Some(mut incoming) = self.incoming.take() else { return };
        if incoming.is_end_stream() || self.may_pause || self.awaits_continue {
            return;
        }

        if let Ok(runtime) = Handle::try_current() {
            let read = async move { while let Some(Ok(_)) = incoming.frame().await {} };
            runtime.spawn(async move { timeout(DISCARD_TIMEOUT, read).await });
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        if let Some(approval) = &mut self.approval {
            ready!(approval.as_mut().poll(cx));
        }
        self.approval = None;
        self.awaits_continue = false;

        if let Some(data) = self.read_ahead.take() {
            return Poll::Ready(Some(self.pass(data)));
        }

        let Some(incoming) = &mut self.incoming else { return Poll::Ready(None) };
        let Poll::Ready(frame) = Pin::new(incoming).poll_frame(cx) else {
            if let Some(account) = &self.account {
                account.pause_upload();
            }
            if self.may_pause {
                return Poll::Pending;
            }
            ready!(self.idle.get_or_insert_with(|| Box::pin(sleep(BODY_IDLE_TIMEOUT))).as_mut().poll(cx));
            return Poll::Ready(Some(Err(io::ErrorKind::TimedOut.into())));
        };
        self.idle = None;

        // Trailers are dropped, because some servers merge them into the headers that were checked.
        let frame = frame.transpose().map_err(io::Error::other)?;
        let Some(Ok(data)) = frame.map(Frame::into_data) else {
            self.incoming = None;
            return Poll::Ready(None);
        };

        Poll::Ready(Some(self.pass(data)))
    }

    fn is_end_stream(&self) -> bool {
        self.read_ahead.is_none() && self.incoming.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.incoming, &self.read_ahead) {
            (Some(incoming), None) => incoming.size_hint(),
            (Some(_), Some(_)) => SizeHint::default(),
            (None, data) => SizeHint::with_exact(data.as_ref().map_or(0, Bytes::len) as u64),
        }
    }
}
