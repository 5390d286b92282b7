//! Streams the data of a volume or a backup as a response.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use shoal_api_types::v1::Binary;
use shoal_model::BoxFuture;
use shoal_state::storage::{DataWriter, StreamError, VolumeError};
use tokio::sync::mpsc;

use super::body::HttpResponse;
use super::reply::Reply;

/// Time for which a client may pause while it sends or reads such data.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct Download(mpsc::Sender<Result<Bytes, VolumeError>>);

impl DataWriter for Download {
    fn write(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StreamError>> {
        Box::pin(async {
            let sent = self.0.send_timeout(Ok(bytes.into()), IDLE_TIMEOUT).await;
            sent.map_err(|_| StreamError::ReceiverStopped)
        })
    }
}

/// Responds with the bytes that `produce` writes. A failure after the first ones aborts the
/// response.
pub(crate) async fn download<T: Binary, F: Future<Output = Result<(), VolumeError>> + Send + 'static>(
    produce: impl FnOnce(Download) -> F,
) -> Result<Reply<T>, VolumeError> {
    let (parts, mut queue) = mpsc::channel(4);
    let producing = produce(Download(parts.clone()));
    tokio::spawn(async move {
        if let Err(error) = producing.await {
            tracing::warn!(%error, "failed to send a download");
            let _ = parts.send(Err(error)).await;
        }
    });
    let first =
        queue.recv().await.ok_or_else(|| VolumeError::Unavailable("the download was cancelled".into()))??;
    let rest = futures_util::stream::poll_fn(move |context| queue.poll_recv(context));
    let mut response =
        HttpResponse::new(Body::from_stream(futures_util::stream::iter([Ok(first)]).chain(rest)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(T::MEDIA_TYPE));
    Ok(Reply::stream(response))
}
