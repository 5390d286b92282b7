//! A node's simulated transport, which dials and accepts connections.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;

use shoal_model::BoxFuture;
use shoal_net::CallError;
use shoal_net::limits::admission::Admission;
use shoal_net::pki::identity::Credentials;
use shoal_net::transport::{Closed, Connection, Dial, IncomingConnection, PresentedCertificate, Transport};
use tokio::time::Instant;

use super::connection::{LinkConnection, over};
use super::{ConnectionState, End, Links, Message, Port, Side, State, reason};

pub(super) struct LinkTransport {
    pub(super) links: Links,
    pub(super) addr: SocketAddr,
    pub(super) number: u64,
}

impl LinkTransport {
    pub(super) fn connection(&self, id: u64, side: Side) -> Arc<dyn Connection> {
        let (remote, protocol, presented) = self.links.with(|state| match state.connections.get_mut(&id) {
            Some(connection) => {
                connection.ends[side].handles += 1;
                (connection.ends[1 - side].addr, Some(connection.protocol), connection.ends[side].presented)
            }
            None => (self.addr, None, PresentedCertificate::Nothing),
        });
        Arc::new(LinkConnection { links: self.links.clone(), id, side, remote, protocol, presented })
    }

    pub(super) fn port<'a>(&self, state: &'a mut State) -> Option<&'a mut Port> {
        state.ports.get_mut(&self.number)
    }
}

impl Transport for LinkTransport {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn set_server(&self, credentials: Option<&Arc<Credentials>>) -> Result<(), String> {
        self.links.with(|state| {
            if let Some(port) = self.port(state) {
                port.credentials = credentials.cloned();
            }
        });
        Ok(())
    }

    fn accept<'a>(&'a self, _: &'a Admission) -> BoxFuture<'a, Option<IncomingConnection>> {
        Box::pin(poll_fn(move |cx| {
            let arrived = self.links.with(|state| match self.port(state) {
                Some(port) if !port.closed => match port.arrived.pop_front() {
                    Some(id) => Poll::Ready(Some(id)),
                    None => {
                        port.waker = Some(cx.waker().clone());
                        Poll::Pending
                    }
                },
                _ => Poll::Ready(None),
            });
            arrived.map(|id| {
                let connection = self.connection(id?, 1);
                let from = connection.remote();
                Some(IncomingConnection { from, handshake: Box::pin(std::future::ready(Ok(connection))) })
            })
        }))
    }

    fn dial(&self, dial: Dial) -> BoxFuture<'_, Result<Arc<dyn Connection>, CallError>> {
        let now = Instant::now();
        let end = |addr, port| End {
            addr,
            port,
            presented: PresentedCertificate::Nothing,
            certificates: None,
            closed: None,
            sent_close: None,
            accepted: VecDeque::new(),
            handles: 0,
            wakers: Vec::new(),
            streams_open: 0,
            announced: 0,
            received: 0,
            received_at: now,
        };
        let id = self.links.with(|state| {
            self.port(state).filter(|port| !port.closed)?;
            state.number += 1;
            let id = state.number;
            let mut connection = ConnectionState {
                protocol: dial.protocol,
                ends: [end(self.addr, self.number), end(dial.addr, 0)],
                dial,
                outcome: None,
                streams: BTreeMap::new(),
                next_stream: 0,
            };
            // The pending dial holds a handle to keep the connection alive until the caller gets
            // its own handle.
            connection.ends[0].handles = 1;
            state.connections.insert(id, connection);
            state.send(id, 1, Message::ConnectRequest);
            Some(id)
        });
        let Some(id) = id else {
            return Box::pin(async { Err(CallError::Unreachable("the transport is closed".into())) });
        };
        // The guard cleans up the connection if the dial is cancelled.
        let guard = Dialling { links: self.links.clone(), id, opened: false };
        Box::pin(async move {
            poll_fn(|cx| {
                self.links.with(|state| {
                    let closed = over(state, id, 0);
                    let Some(connection) = state.connections.get_mut(&id) else {
                        return Poll::Ready(Err(CallError::Unreachable("the connection is closed".into())));
                    };
                    match (&connection.outcome, closed) {
                        (Some(outcome), _) if connection.ends[0].received > 0 => Poll::Ready(outcome.clone()),
                        (_, Some(closed)) => Poll::Ready(Err(CallError::Unreachable(reason(&closed)))),
                        _ => {
                            connection.ends[0].wakers.push(cx.waker().clone());
                            Poll::Pending
                        }
                    }
                })
            })
            .await?;
            let connection = self.connection(id, 0);
            guard.opened();
            Ok(connection)
        })
    }

    fn open_connections(&self) -> usize {
        self.links.with(|state| {
            let mine = |end: &End| end.addr == self.addr && end.port == self.number && end.closed.is_none();
            state.connections.values().filter(|connection| connection.ends.iter().any(mine)).count()
        })
    }

    fn close<'a>(&'a self, code: u32, why: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.links.with(|state| {
                let mine = |end: &End| end.addr == self.addr && end.port == self.number;
                let ids: Vec<(u64, Side)> = state
                    .connections
                    .iter()
                    .flat_map(|(id, connection)| [0, 1].map(|side| (*id, side, mine(&connection.ends[side]))))
                    .filter_map(|(id, side, mine)| mine.then_some((id, side)))
                    .collect();
                for (id, side) in ids {
                    state.close(id, side, code, why);
                }
                if let Some(port) = self.port(state) {
                    port.closed = true;
                    port.arrived.clear();
                    let waker = port.waker.take();
                    state.wakers.extend(waker);
                }
            });
        })
    }
}

pub(super) struct Dialling {
    pub(super) links: Links,
    pub(super) id: u64,
    pub(super) opened: bool,
}

impl Dialling {
    pub(super) fn opened(mut self) {
        self.opened = true;
    }
}

impl Drop for Dialling {
    fn drop(&mut self) {
        let (id, opened) = (self.id, self.opened);
        self.links.with(|state| {
            let Some(connection) = state.connections.get_mut(&id) else { return };
            connection.ends[0].handles = connection.ends[0].handles.saturating_sub(1);
            let unanswered = connection.ends[1].port == 0;
            if !opened {
                state.end(id, 0, Closed::Broken("dial canceled".into()));
            }
            if !opened && unanswered {
                state.connections.remove(&id);
            }
            state.forget_connection(id);
        });
    }
}
