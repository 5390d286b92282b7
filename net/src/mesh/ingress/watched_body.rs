//! Follows the body of a response to its end.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, SizeHint};

use super::body::{PolledFrame, Response, ResponseBody};

/// Calls `finish` after a complete body. After an incomplete one, `finish` is only dropped.
pub(super) fn on_completion(response: Response, finish: impl FnOnce() + Send + 'static) -> Response {
    response.map(|body| Watched { body, has_ended: false, finish: Some(Box::new(finish)) }.boxed_unsync())
}

struct Watched {
    body: ResponseBody,
    has_ended: bool,
    finish: Option<Box<dyn FnOnce() + Send>>,
}

impl Body for Watched {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.has_ended = frame.is_none();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        if (self.has_ended || self.body.is_end_stream())
            && let Some(finish) = self.finish.take()
        {
            finish();
        }
    }
}
