//! One end of a simulated connection.

use std::fmt;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::task::Poll;

use shoal_model::BoxFuture;
use shoal_net::transport::{Closed, Connection, PresentedCertificate, STREAMS_MAX, Stream};
use shoal_wire::Protocol;

use super::stream::{Half, LinkRx, LinkTx};
use super::{Links, Side, State, StreamState};

pub(super) struct LinkConnection {
    pub(super) links: Links,
    pub(super) id: u64,
    pub(super) side: Side,
    pub(super) remote: SocketAddr,
    pub(super) protocol: Option<Protocol>,
    pub(super) presented: PresentedCertificate,
}

impl fmt::Debug for LinkConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LinkConnection({} to {})", self.id, self.remote)
    }
}

pub(super) fn gone() -> Closed {
    Closed::Broken("the connection is closed".into())
}

/// Returns the close reason of the connection's end at `side`, or `None` if that end is open.
pub(super) fn over(state: &State, connection: u64, side: Side) -> Option<Closed> {
    match state.connections.get(&connection) {
        None => Some(gone()),
        Some(known) => {
            let end = &known.ends[side];
            end.closed.clone().or_else(|| state.port(end).is_none().then(gone))
        }
    }
}

impl LinkConnection {
    pub(super) fn halves(&self, stream: u32, opener: Side) -> Stream {
        let half =
            |dir| Half { links: self.links.clone(), connection: self.id, side: self.side, stream, dir };
        let mine = if opener == self.side { 0 } else { 1 };
        // Direction 0 carries the data sent by the side that opened the stream.
        (Box::new(LinkTx(half(mine))), Box::new(LinkRx(half(1 - mine))))
    }
}

impl Drop for LinkConnection {
    fn drop(&mut self) {
        self.links.with(|state| {
            if let Some(connection) = state.connections.get_mut(&self.id) {
                let end = &mut connection.ends[self.side];
                end.handles = end.handles.saturating_sub(1);
            }
            state.release_handle(self.id, self.side);
        });
    }
}

impl Connection for LinkConnection {
    fn id(&self) -> usize {
        usize::try_from(self.id).unwrap_or(usize::MAX)
    }

    fn remote(&self) -> SocketAddr {
        self.remote
    }

    fn protocol(&self) -> Option<Protocol> {
        self.protocol
    }

    fn presented(&self) -> PresentedCertificate {
        self.presented
    }

    fn certificates(&self) -> Option<Vec<u8>> {
        self.links.with(|state| state.connections.get(&self.id)?.ends[self.side].certificates.clone())
    }

    fn binding(&self) -> Option<[u8; 32]> {
        let mut number = [0; 32];
        number[..8].copy_from_slice(&self.id.to_be_bytes());
        Some(number)
    }

    fn open(&self) -> BoxFuture<'_, Result<Stream, Closed>> {
        Box::pin(poll_fn(move |cx| {
            let opened = self.links.with(|state| {
                if let Some(closed) = over(state, self.id, self.side) {
                    return Poll::Ready(Err(closed));
                }
                let Some(connection) = state.connections.get_mut(&self.id) else {
                    return Poll::Ready(Err(gone()));
                };
                if connection.ends[self.side].streams_open >= STREAMS_MAX {
                    connection.ends[self.side].wakers.push(cx.waker().clone());
                    return Poll::Pending;
                }
                connection.ends[self.side].streams_open += 1;
                connection.next_stream += 1;
                let mut halves = [0, 0];
                halves[self.side] = 2;
                let streaming = StreamState { opener: self.side, dirs: Default::default(), halves };
                connection.streams.insert(connection.next_stream, streaming);
                Poll::Ready(Ok(connection.next_stream))
            });
            opened.map_ok(|stream| self.halves(stream, self.side))
        }))
    }

    fn accept(&self) -> BoxFuture<'_, Result<Stream, Closed>> {
        Box::pin(poll_fn(move |cx| {
            let accepted = self.links.with(|state| {
                let closed = over(state, self.id, self.side);
                let Some(connection) = state.connections.get_mut(&self.id) else {
                    return Poll::Ready(Err(gone()));
                };
                let Some(stream) = connection.ends[self.side].accepted.pop_front() else {
                    if let Some(closed) = closed {
                        return Poll::Ready(Err(closed));
                    }
                    connection.ends[self.side].wakers.push(cx.waker().clone());
                    return Poll::Pending;
                };
                if let Some(streaming) = connection.streams.get_mut(&stream) {
                    streaming.halves[self.side] = 2;
                }
                Poll::Ready(Ok(stream))
            });
            accepted.map_ok(|stream| self.halves(stream, 1 - self.side))
        }))
    }

    fn close(&self, code: u32, why: &str) {
        self.links.with(|state| state.close(self.id, self.side, code, why));
    }

    fn closed(&self) -> Option<Closed> {
        self.links.with(|state| over(state, self.id, self.side))
    }

    fn is_used(&self) -> bool {
        self.links.with(|state| {
            state.connections.get(&self.id).is_some_and(|connection| connection.is_used(self.side))
        })
    }

    fn heard(&self) -> u64 {
        self.links.with(|state| {
            state.connections.get(&self.id).map_or(0, |connection| connection.ends[self.side].received)
        })
    }
}
