//! The send and receive halves of simulated streams.

use std::fmt;
use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use shoal_model::BoxFuture;
use shoal_net::transport::{Rx, Tx};
use tokio::time::Instant;

use super::connection::over;
use super::{Links, Message, Side, State, StreamDirection, WINDOW_BYTES, reason};

/// One half of a stream, at one end.
pub(super) struct Half {
    pub(super) links: Links,
    pub(super) connection: u64,
    pub(super) side: Side,
    pub(super) stream: u32,
    pub(super) dir: Side,
}

impl Half {
    pub(super) fn dir<'a>(&self, state: &'a mut State) -> Option<&'a mut StreamDirection> {
        Some(&mut state.connections.get_mut(&self.connection)?.streams.get_mut(&self.stream)?.dirs[self.dir])
    }

    pub(super) fn finish(&self, state: &mut State) -> Result<(), String> {
        if let Some(closed) = over(state, self.connection, self.side) {
            return Err(reason(&closed));
        }
        let Some(dir) = self.dir(state).filter(|dir| !dir.finishing) else {
            return Err("the stream is closed".into());
        };
        dir.finishing = true;
        let seq = dir.sent;
        if dir.sent_at == Some(Instant::now()) && dir.next < seq {
            dir.last = Some(seq - 1);
            return Ok(());
        }
        dir.sent += 1;
        let piece = Message::Chunk { stream: self.stream, dir: self.dir, seq, bytes: None };
        state.send(self.connection, 1 - self.side, piece);
        Ok(())
    }

    pub(super) fn release_handle(&self, state: &mut State) {
        if let Some(connection) = state.connections.get_mut(&self.connection)
            && let Some(streaming) = connection.streams.get_mut(&self.stream)
        {
            streaming.halves[self.side] = streaming.halves[self.side].saturating_sub(1);
        }
        state.forget_stream(self.connection, self.stream);
        state.release_handle(self.connection, self.side);
    }
}

impl fmt::Debug for Half {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stream {} of connection {}", self.stream, self.connection)
    }
}

#[derive(Debug)]
pub(super) struct LinkTx(pub(super) Half);

impl Tx for LinkTx {
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), String>> {
        let half = &self.0;
        let mut bytes = Some(bytes);
        Box::pin(poll_fn(move |cx| {
            half.links.with(|state| {
                if let Some(closed) = over(state, half.connection, half.side) {
                    return Poll::Ready(Err(reason(&closed)));
                }
                let Some(dir) = half.dir(state).filter(|dir| !dir.finishing) else {
                    return Poll::Ready(Err("the stream is closed".into()));
                };
                if dir.stopped {
                    return Poll::Ready(Err("stopped by peer".into()));
                }
                if dir.bytes > WINDOW_BYTES {
                    dir.writer = Some(cx.waker().clone());
                    return Poll::Pending;
                }
                let Some(bytes) = bytes.take() else { return Poll::Ready(Ok(())) };
                dir.bytes += bytes.len();
                dir.sent_at = Some(Instant::now());
                let seq = dir.sent;
                dir.sent += 1;
                let piece = Message::Chunk { stream: half.stream, dir: half.dir, seq, bytes: Some(bytes) };
                state.send(half.connection, 1 - half.side, piece);
                Poll::Ready(Ok(()))
            })
        }))
    }

    fn finish(&mut self) -> Result<(), String> {
        self.0.links.with(|state| self.0.finish(state))
    }

    fn reset(&mut self) {
        let _ = self.finish();
    }
}

impl Drop for LinkTx {
    fn drop(&mut self) {
        self.0.links.with(|state| {
            let _ = self.0.finish(state);
            self.0.release_handle(state);
        });
    }
}

#[derive(Debug)]
pub(super) struct LinkRx(pub(super) Half);

impl Rx for LinkRx {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        let half = &self.0;
        Box::pin(poll_fn(move |cx| {
            half.links.with(|state| {
                let closed = over(state, half.connection, half.side);
                let Some(dir) = half.dir(state) else {
                    let why =
                        closed.as_ref().map_or_else(|| "the stream no longer exists".to_owned(), reason);
                    return Poll::Ready(Err(why));
                };
                if let Some(bytes) = dir.ready.pop_front() {
                    dir.bytes = dir.bytes.saturating_sub(bytes.len());
                    let writer = dir.writer.take();
                    state.wakers.extend(writer);
                    return Poll::Ready(Ok(Some(bytes)));
                }
                if dir.finished {
                    return Poll::Ready(Ok(None));
                }
                if let Some(closed) = closed {
                    return Poll::Ready(Err(reason(&closed)));
                }
                dir.reader = Some(cx.waker().clone());
                Poll::Pending
            })
        }))
    }
}

impl Drop for LinkRx {
    fn drop(&mut self) {
        self.0.links.with(|state| {
            let half = &self.0;
            let open = over(state, half.connection, half.side).is_none();
            if let Some(dir) = half.dir(state) {
                dir.reader_gone = true;
                let unread: usize = dir.ready.drain(..).map(|bytes| bytes.len()).sum();
                dir.bytes = dir.bytes.saturating_sub(unread);
                let (writer, more) = (dir.writer.take(), !dir.finished);
                state.wakers.extend(writer);
                if open && more {
                    let stop = Message::Stop { stream: half.stream, dir: half.dir };
                    state.send(half.connection, 1 - half.side, stop);
                }
            }
            half.release_handle(state);
        });
    }
}
