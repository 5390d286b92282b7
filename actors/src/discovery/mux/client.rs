//! The worker's end of the stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::time_scale::TimeScale;
use shoal_model::version::ShoalVersion;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{FrameReceiver, FrameSender};
use shoal_state::discovery::{Operation, Request, RequestError, Response};
use shoal_wire::Kind;
use shoal_wire::codec::{self, CodecError};
use shoal_wire::v1::{DiscoveryCall, DiscoveryReply};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::{REQUEST_BYTES_MAX, REQUESTS_MAX};
use crate::discovery::server::WAIT_MAX;

/// Timeout for a response, in addition to the wait of a blocking query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// While requests are open, the client sends a ping after each silent interval, and closes the
/// stream after `SILENT_INTERVALS_MAX` of them. Requests then move to another manager.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const SILENT_INTERVALS_MAX: u32 = 3;
/// The stream is closed after this many intervals without requests.
const IDLE_INTERVALS_MAX: u32 = 30;

type Reply = Result<Response, RequestError>;

/// The reason that no response arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The stream was already closed, so the manager has not received the request.
    NotSent,
    /// The manager may have received the request.
    Lost,
}

/// The requests that wait for a response, or `None` once the stream is closed.
type Waiting = Mutex<Option<BTreeMap<u64, oneshot::Sender<Reply>>>>;

/// Sends requests to one manager. It never sends a request twice.
pub(crate) struct Client {
    frames: mpsc::Sender<Vec<u8>>,
    waiting: Arc<Waiting>,
    next_id: AtomicU64,
    /// The version of the stream's format.
    version: ShoalVersion,
    time_scale: TimeScale,
}

impl Client {
    /// Waits until the manager has accepted the stream. Returns `None` if it closes the stream
    /// instead. The caller must apply a timeout.
    pub(crate) async fn start(
        tx: FrameSender,
        mut rx: FrameReceiver,
        time_scale: TimeScale,
        scope: &Scope,
    ) -> Option<Self> {
        rx.recv().await.ok()??;
        let version = tx.version();
        let (frames, queued) = mpsc::channel(2 * REQUESTS_MAX);
        let waiting = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let (stream, pings) = (OpenStream(Arc::clone(&waiting)), frames.clone());
        scope.spawn(async move {
            tokio::select! {
                biased;
                _ = receive(rx, &stream, pings, version, time_scale) => {}
                _ = send(tx, queued) => {}
            }
        })?;
        Some(Self { frames, waiting, next_id: AtomicU64::new(0), version, time_scale })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.waiting.lock().is_none()
    }

    /// Sends a request and waits for the response. Dropping the future cancels a read.
    pub(crate) async fn request(&self, request: &Request) -> Result<Reply, Failure> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let frame = codec::encode(&DiscoveryCall::Request(id, Box::new(request.clone())), self.version);
        let frame = match frame {
            Ok(frame) if frame.len() <= REQUEST_BYTES_MAX => frame,
            Err(error @ CodecError::TooNew { .. }) => {
                return Ok(Err(RequestError::Invalid(error.to_string())));
            }
            _ => {
                return Ok(Err(RequestError::TooLarge(format!(
                    "the request exceeds {REQUEST_BYTES_MAX} bytes"
                ))));
            }
        };
        let (responder, response) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            let waiting = waiting.as_mut().ok_or(Failure::NotSent)?;
            if waiting.len() >= REQUESTS_MAX {
                let message = "too many concurrent requests on this node: try again later";
                return Ok(Err(RequestError::Quota(message.into())));
            }
            self.frames.try_send(frame).map_err(|_| Failure::NotSent)?;
            waiting.insert(id, responder);
        }
        let _cancel = Cancel { client: self, id };
        let wait = match &request.operation {
            Operation::Read { blocking: Some(blocking), .. } => blocking.wait.min(WAIT_MAX),
            _ => Duration::ZERO,
        };
        let response = tokio::time::timeout(wait + self.time_scale.of(RESPONSE_TIMEOUT), response).await;
        response.ok().and_then(Result::ok).ok_or(Failure::Lost)
    }
}

/// Cancels a request when dropped, unless its response has arrived.
struct Cancel<'a> {
    client: &'a Client,
    id: u64,
}

impl Drop for Cancel<'_> {
    fn drop(&mut self) {
        if take(&self.client.waiting, self.id).is_some() {
            enqueue(&self.client.frames, &DiscoveryCall::Cancel(self.id), self.client.version);
        }
    }
}

/// Fails all waiting requests when dropped.
struct OpenStream(Arc<Waiting>);

impl Drop for OpenStream {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

fn take(waiting: &Waiting, id: u64) -> Option<oneshot::Sender<Reply>> {
    waiting.lock().as_mut()?.remove(&id)
}

/// Queues a frame that may be lost without harm.
fn enqueue(frames: &mpsc::Sender<Vec<u8>>, call: &DiscoveryCall, version: ShoalVersion) {
    if let Ok(frame) = codec::encode(call, version) {
        let _ = frames.try_send(frame);
    }
}

async fn send(mut tx: FrameSender, mut queued: mpsc::Receiver<Vec<u8>>) -> Option<()> {
    loop {
        tx.send(Kind::Discovery, queued.recv().await?).await.ok()?;
    }
}

async fn receive(
    mut rx: FrameReceiver,
    OpenStream(waiting): &OpenStream,
    frames: mpsc::Sender<Vec<u8>>,
    version: ShoalVersion,
    time_scale: TimeScale,
) -> Option<()> {
    let (mut silent, mut idle) = (0, 0);
    loop {
        let deadline = Instant::now() + time_scale.of(PING_INTERVAL);
        if let Ok(frame) = tokio::time::timeout_at(deadline, rx.recv()).await {
            (silent, idle) = (0, 0);
            if let DiscoveryReply::Response(id, reply) = frame.ok()??.decode().ok()?
                && let Some(responder) = take(waiting, id)
            {
                let _ = responder.send(reply);
            }
            continue;
        }
        let mut waiting = waiting.lock();
        if waiting.as_ref()?.is_empty() {
            idle += 1;
        } else {
            silent += 1;
            enqueue(&frames, &DiscoveryCall::Ping, version);
        }
        if silent > SILENT_INTERVALS_MAX || idle > IDLE_INTERVALS_MAX {
            // Closing under the lock keeps a new request from being lost with an idle stream.
            *waiting = None;
            return None;
        }
    }
}
