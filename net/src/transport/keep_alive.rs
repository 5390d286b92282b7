//! Keep-alive packets whose interval can change while a connection is open, which QUIC's own cannot.
//!
//! Each is a datagram, which the peer's QUIC stack acknowledges. Both ends handle them on the QUIC
//! thread, so they wake no actor and continue while the actors are busy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::Runtime as _;
use tokio::sync::watch;

use crate::runtime::task_scope::ScopedRuntime;

/// Controls the keep-alive packets of a connection. They stop when it is dropped.
#[derive(Debug)]
pub struct KeepAlive(watch::Sender<Duration>);

impl KeepAlive {
    /// Sends a packet every `interval`, which may be rounded up to a timer slot of 64 ms.
    pub(super) fn start(
        runtime: &Arc<ScopedRuntime>,
        connection: quinn::Connection,
        interval: Duration,
    ) -> Self {
        let (sender, mut interval) = watch::channel(interval);
        let timers = Arc::clone(runtime);
        runtime.spawn(Box::pin(async move {
            while connection.send_datagram(Bytes::from_static(&[0])).is_ok() {
                let mut timer = timers.new_timer(timers.now());
                timer.as_mut().reset(timers.now() + *interval.borrow_and_update());
                tokio::select! {
                    biased;
                    changed = interval.changed() => if changed.is_err() { return },
                    () = std::future::poll_fn(|cx| timer.as_mut().poll(cx)) => {}
                }
            }
        }));
        Self(sender)
    }

    pub fn set_interval(&self, interval: Duration) {
        self.0.send_if_modified(|known| std::mem::replace(known, interval) != interval);
    }
}

/// Discards the peer's keep-alive packets until the connection closes.
pub(super) fn discard_all(runtime: &ScopedRuntime, connection: quinn::Connection) {
    runtime.spawn(Box::pin(async move { while connection.read_datagram().await.is_ok() {} }));
}
