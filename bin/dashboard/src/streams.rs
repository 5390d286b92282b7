//! Server-sent event streams, and the channels that combine them.
//!
//! Browsers open at most six HTTP/1.1 connections per host, across all tabs. A shared worker
//! (`assets/streams.js`) therefore opens one channel, and subscribes it to the streams of every tab.
//! Each stream is also available on its own, for browsers without shared workers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{FromRef, State};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use hyper::{HeaderMap, StatusCode, Uri};
use parking_lot::Mutex;
use shoal_api::extension::{Context, HttpError, Query, RequestPath, is_same_origin_form, streaming_body};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::shell::Shells;
use crate::sse::{KEEP_ALIVE, event, produce};
use crate::{live, logs, owner, random_id, shell, url_of};

/// Maximum number of subscriptions in all channels of one user.
const SUBSCRIPTIONS_MAX: usize = 128;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The open connections that later requests refer to by ID.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    shells: Shells,
    channels: Channels,
}

impl FromRef<Arc<Registry>> for Shells {
    fn from_ref(registry: &Arc<Registry>) -> Self {
        registry.shells.clone()
    }
}

/// Opens the stream at `url`. Each message is one complete event.
async fn open(
    context: Arc<Context>,
    registry: &Registry,
    url: &str,
) -> Result<mpsc::Receiver<Bytes>, HttpError> {
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let query = Query::parse(Some(query))?;
    let path = RequestPath::parse(path)?;
    match path.segments()[..] {
        ["ui", "live"] => live::open(context, &query),
        ["ui", "logs"] => logs::open(context, &query).await,
        ["ui", "shell"] => shell::open(context, &registry.shells, &query).await,
        _ => Err(HttpError::no_route()),
    }
}

fn respond(queue: mpsc::Receiver<Bytes>) -> Response {
    ([(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-store")], streaming_body(queue))
        .into_response()
}

fn reject_cross_site(headers: &HeaderMap) -> Result<(), HttpError> {
    let rejected = || HttpError::forbidden("cross-site request rejected: no stream was opened");
    is_same_origin_form(headers).then_some(()).ok_or_else(rejected)
}

/// `GET /ui/live`, `/ui/logs` and `/ui/shell`: serves one stream on its own connection.
pub(crate) async fn single(
    Extension(context): Extension<Arc<Context>>,
    State(registry): State<Arc<Registry>>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, HttpError> {
    reject_cross_site(&headers)?;
    Ok(respond(open(context, &registry, url_of(&uri)).await?))
}

/// The open channels, by ID.
#[derive(Debug, Default)]
struct Channels(Mutex<BTreeMap<String, Channel>>);

#[derive(Debug)]
struct Channel {
    /// Only the user who opened a channel can change its subscriptions.
    owner: Option<String>,
    messages: mpsc::Sender<Bytes>,
    /// By the key that the browser chose.
    subscriptions: BTreeMap<u64, Subscription>,
}

/// Stops forwarding a stream when dropped, which closes the stream.
#[derive(Debug)]
struct Subscription(AbortHandle);

impl Drop for Subscription {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Guard that closes a channel when dropped.
struct Registration {
    registry: Arc<Registry>,
    id: String,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.registry.channels.0.lock().remove(&self.id);
    }
}

/// `GET /ui/streams`: streams the ID of a new channel, followed by the events of its subscriptions.
pub(crate) async fn open_channel(
    Extension(context): Extension<Arc<Context>>,
    State(registry): State<Arc<Registry>>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    reject_cross_site(&headers)?;
    let (id, owner) = (random_id(&context), owner(&context));
    Ok(respond(produce(context, async move |messages| {
        let mut message = event("channel", &id);
        let channel = Channel { owner, messages: messages.clone(), subscriptions: BTreeMap::new() };
        registry.channels.0.lock().insert(id.clone(), channel);
        let _registration = Registration { registry, id };
        while messages.send(message).await.is_ok() {
            sleep(KEEP_ALIVE_INTERVAL).await;
            message = KEEP_ALIVE;
        }
    })))
}

/// `POST /ui/streams?channel&key&url`: forwards the stream at `url` to a channel, with `key` as the
/// ID of its events. Without `url`, ends the subscription.
pub(crate) async fn subscribe(
    Extension(context): Extension<Arc<Context>>,
    State(registry): State<Arc<Registry>>,
    query: Query,
) -> Result<StatusCode, HttpError> {
    let key = query.get("key").and_then(|key| key.parse().ok());
    let key = key.ok_or_else(|| HttpError::field("key", "expected a non-negative integer"))?;
    let owner = owner(&context);
    let stream = match query.get("url") {
        Some(url) => Some(open(context, &registry, url).await?),
        None => None,
    };
    let mut channels = registry.channels.0.lock();
    let own = channels.values().filter(|channel| channel.owner == owner);
    let count: usize = own.map(|channel| channel.subscriptions.len()).sum();
    let channel =
        channels.get_mut(query.get("channel").unwrap_or_default()).filter(|channel| channel.owner == owner);
    let channel = channel.ok_or_else(|| HttpError::conflict("the channel is closed: open a new one"))?;
    channel.subscriptions.retain(|other, subscription| *other != key && !subscription.0.is_finished());
    if let Some(stream) = stream {
        if count >= SUBSCRIPTIONS_MAX {
            return Err(HttpError::unavailable(format!(
                "too many open streams (maximum {SUBSCRIPTIONS_MAX}): close some tabs"
            )));
        }
        let forwarding = tokio::spawn(forward(key, stream, channel.messages.clone()));
        channel.subscriptions.insert(key, Subscription(forwarding.abort_handle()));
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Forwards the events of a stream, followed by an `end` event.
async fn forward(key: u64, mut stream: mpsc::Receiver<Bytes>, channel: mpsc::Sender<Bytes>) {
    let tagged = |message: &[u8]| Bytes::from([format!("id: {key}\n").as_bytes(), message].concat());
    while let Some(message) = stream.recv().await {
        if message != KEEP_ALIVE && channel.send(tagged(&message)).await.is_err() {
            return;
        }
    }
    let _ = channel.send(tagged(&event("end", ""))).await;
}
