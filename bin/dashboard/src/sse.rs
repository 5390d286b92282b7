//! Encodes and produces server-sent events.

use std::sync::Arc;

use bytes::Bytes;
use shoal_api::extension::Context;
use tokio::sync::mpsc;

/// Maximum number of messages buffered for a slow browser.
const QUEUE: usize = 4;

/// An empty comment, which keeps browsers and proxies from closing an idle stream.
pub(crate) const KEEP_ALIVE: Bytes = Bytes::from_static(b":\n\n");

/// Encodes a server-sent event. Compact JSON has no line breaks, so one `data:` line suffices.
pub(crate) fn event(name: &str, data: &(impl serde::Serialize + ?Sized)) -> Bytes {
    let data = serde_json::to_string(data).unwrap_or_default();
    format!("event: {name}\ndata: {data}\n\n").into()
}

/// Runs `producer` until it returns, the receiver is dropped or the node stops.
pub(crate) fn produce<F: Future<Output = ()> + Send + 'static>(
    context: Arc<Context>,
    producer: impl FnOnce(mpsc::Sender<Bytes>) -> F,
) -> mpsc::Receiver<Bytes> {
    let (messages, queue) = mpsc::channel(QUEUE);
    let producer = producer(messages.clone());
    Arc::clone(&context).spawn(async move {
        tokio::select! {
            biased;
            () = context.stopped() => {}
            () = messages.closed() => {}
            () = producer => {}
        }
    });
    queue
}
