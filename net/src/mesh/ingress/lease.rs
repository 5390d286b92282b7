//! A request's use of a task, and the body of that task's response.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Incoming, SizeHint};
use shoal_model::BoxFuture;

use super::body::{Meters, PolledFrame};
use super::login::{Login, Server};
use super::pool::{Key, Sender};
use crate::mesh::Shared;
use crate::mesh::flows::{ConnectionGuard, DrainSignal};
use crate::mesh::stats::{PortCounters, add};

/// A request's use of a task, which lasts until its response has ended.
pub(super) struct Lease {
    shared: Arc<Shared>,
    pub(super) counted: ConnectionGuard,
    pub(super) meters: Meters,
    /// The connection, if it can be reused after a complete response.
    pub(super) reusable: Option<Reusable>,
    /// Makes a drain, or the daemon's stop, wait for the request.
    pub(super) token: Option<Arc<()>>,
}

/// A connection that belongs in the pool, or to a login.
pub(super) struct Reusable {
    pub(super) key: Key,
    pub(super) sender: Sender,
    pub(super) login: Option<Arc<Login>>,
}

impl Lease {
    pub(super) fn new(
        shared: &Arc<Shared>,
        counted: ConnectionGuard,
        counters: &Arc<PortCounters>,
        is_local: bool,
    ) -> Self {
        // Traffic to a remote task is counted by that task's node.
        let task = is_local.then(|| shared.stats.task(counted.task()));
        let meters = Meters { service: Some(Arc::clone(counters)), task };
        for counters in meters.iter() {
            add(&counters.open, 1);
        }

        let token = if is_local { counted.http_token() } else { Some(Arc::clone(&shared.tunneled)) };
        Self { shared: Arc::clone(shared), counted, meters, reusable: None, token }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        for counters in self.meters.iter() {
            counters.open.fetch_sub(1, Relaxed);
        }
    }
}

/// The body of a task's response.
pub(super) struct TaskBody {
    incoming: Incoming,
    lease: Lease,
    has_ended: bool,
    /// Resolves when the task's node is given up. It is created when the body has to wait.
    cut: Option<BoxFuture<'static, ()>>,
}

impl TaskBody {
    pub(super) fn new(incoming: Incoming, lease: Lease) -> Self {
        Self { incoming, lease, has_ended: false, cut: None }
    }
}

impl Body for TaskBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let Self { incoming, lease, has_ended, cut } = &mut *self;
        let Poll::Ready(frame) = Pin::new(incoming).poll_frame(cx) else {
            ready!(cut.get_or_insert_with(|| Box::pin(lease.counted.cut())).as_mut().poll(cx));
            *cut = None;
            return Poll::Ready(Some(Err(io::ErrorKind::ConnectionAborted.into())));
        };

        let frame = frame.transpose().map_err(io::Error::other)?;
        match frame.as_ref().and_then(|frame| frame.data_ref()) {
            Some(data) => {
                for counters in lease.meters.iter() {
                    add(&counters.bytes_out, data.len() as u64);
                }
            }
            None => *has_ended = true,
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

impl Drop for TaskBody {
    fn drop(&mut self) {
        let Lease { shared, counted, reusable, .. } = &mut self.lease;
        let Some(Reusable { key, sender, login }) = reusable.take() else { return };

        if self.has_ended || self.incoming.is_end_stream() {
            let is_active = || counted.signal() == DrainSignal::Active;
            match login {
                Some(login) if is_active() => login.keep(Server::Task(key), sender),
                Some(_) => {}
                None => shared.ingress.pool.put(key, sender, is_active),
            }
        }
    }
}
