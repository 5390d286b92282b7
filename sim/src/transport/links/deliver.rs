//! Message delivery and the resulting connection and stream state changes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use shoal_net::CallError;
use shoal_net::pki::Proof;
use shoal_net::pki::identity::Credentials;
use shoal_net::transport::{Closed, ExpectedPeer, PresentedCertificate, verify_client, verify_server};
use shoal_wire::Kind;
use tokio::time::Instant;

use super::connection::over;
use super::{End, IDLE_TIMEOUT, InFlightItem, Message, Port, RETRANSMIT, Side, State, VERIFIED_MAX};

impl State {
    /// Returns the port that the connection end is bound to, unless the port is closed.
    pub(super) fn port(&self, end: &End) -> Option<&Port> {
        self.ports.get(&end.port).filter(|port| !port.closed)
    }

    pub(super) fn port_of(&self, connection: u64, side: Side) -> Option<&Port> {
        self.port(&self.connections.get(&connection)?.ends[side])
    }

    pub(super) fn port_at(&self, addr: &SocketAddr) -> Option<&Port> {
        self.ports.get(self.numbers.get(addr)?)
    }

    /// Removes the port bound to `addr`.
    pub(super) fn unbind(&mut self, addr: SocketAddr) {
        if let Some(number) = self.numbers.remove(&addr) {
            self.ports.remove(&number);
        }
    }

    /// Returns the source and destination IP addresses of messages sent to side `to`.
    pub(super) fn path(&self, connection: u64, to: Side) -> Option<(IpAddr, IpAddr)> {
        let connection = self.connections.get(&connection)?;
        Some((connection.ends[1 - to].addr.ip(), connection.ends[to].addr.ip()))
    }

    pub(super) fn send(&mut self, connection: u64, to: Side, message: Message) {
        let Some((from, at)) = self.path(connection, to) else { return };
        self.network_faults.sent += 1;
        let now = Instant::now();
        let mut takes = self.network_faults.latency(from, at);
        let mut tries = 0;
        // A lost message is not dropped. Instead, each loss adds a retransmission delay. Partitions
        // are checked later, when the message arrives.
        while self.network_faults.sample_loss_and_duplication().0 {
            self.network_faults.lost += 1;
            takes += RETRANSMIT.delay_after(tries);
            tries += 1;
        }
        self.in_flight.send(now + takes, InFlightItem { sent: now, tries, connection, to, message });
    }

    pub(super) fn wake(&mut self, connection: u64, side: Side) {
        if let Some(connection) = self.connections.get_mut(&connection) {
            self.wakers.append(&mut connection.ends[side].wakers);
        }
    }

    /// Delivers all messages that are due. Returns the arrival time of the next message.
    pub(super) fn deliver(&mut self) -> Option<Instant> {
        let now = Instant::now();
        while let Some(in_flight) = self.in_flight.arrived(now) {
            self.arrive(in_flight, now);
        }
        self.in_flight.next_at()
    }

    pub(super) fn arrive(&mut self, mut in_flight: InFlightItem, now: Instant) {
        let Some((from, at)) = self.path(in_flight.connection, in_flight.to) else { return };
        let from_process = self.port_of(in_flight.connection, 1 - in_flight.to).is_some();
        // A close message that is blocked by a network fault is dropped. Other messages are
        // retransmitted until they arrive or the sending process is gone.
        let is_close = matches!(in_flight.message, Message::Close(_));
        let waits =
            matches!(in_flight.message, Message::ConnectRequest) && !self.is_responding(in_flight.connection);
        if waits || self.network_faults.cut(from, at) {
            self.network_faults.lost += u64::from(!waits);
            if !is_close && from_process {
                let at = now + RETRANSMIT.delay_after(in_flight.tries);
                in_flight.tries += 1;
                self.in_flight.send(at, in_flight);
            }
            return;
        }
        let (connection, to) = (in_flight.connection, in_flight.to);
        self.trace_message(&in_flight, from, at);
        match in_flight.message {
            Message::ConnectRequest => self.on_connect_request(connection, now),
            Message::DialResponse => self.on_response(connection, now),
            Message::Close(closed) => self.over(connection, to, closed),
            Message::Stop { stream, dir } => self.stopped(connection, stream, dir),
            Message::Chunk { stream, dir, seq, bytes } => {
                if self.port_of(connection, to).is_none() {
                    // The process that owned this connection is gone. If a new process has the same
                    // address, reset the connection.
                    let addr = self.connections.get(&connection).map(|connection| connection.ends[to].addr);
                    if addr.is_some_and(|addr| self.port_at(&addr).is_some_and(|port| !port.held)) {
                        self.send(connection, 1 - to, Message::Close(Closed::Broken("reset by peer".into())));
                    }
                    return;
                }
                self.piece(connection, to, (stream, dir, seq, bytes), now);
            }
        }
    }

    /// Returns whether the dialed address responds. The address does not respond while its process
    /// is down, is paused or has no certificate. The connection request is then retried.
    pub(super) fn is_responding(&self, connection: u64) -> bool {
        let port =
            self.connections.get(&connection).and_then(|connection| self.port_at(&connection.ends[1].addr));
        port.is_some_and(|port| !port.held && (port.closed || port.credentials.is_some()))
    }

    pub(super) fn trace_message(&self, in_flight: &InFlightItem, from: IpAddr, to: IpAddr) {
        let (label, bytes): (&str, &[u8]) = match &in_flight.message {
            Message::ConnectRequest => ("Knock", &[]),
            Message::DialResponse => ("Answer", &[]),
            Message::Stop { .. } => ("Stop", &[]),
            Message::Close(_) => ("Close", &[]),
            Message::Chunk { bytes: None, .. } => ("Finish", &[]),
            Message::Chunk { stream, dir, seq, bytes: Some(bytes) } => {
                (self.label(in_flight.connection, *stream, *dir, *seq, bytes), bytes)
            }
        };
        self.trace.message(label, from, to, bytes, in_flight.sent, false);
    }

    /// Returns the trace label of a stream chunk: its frame kind, `Reply` or `Bytes`.
    pub(super) fn label(
        &self,
        connection: u64,
        stream: u32,
        dir: Side,
        seq: u64,
        bytes: &[u8],
    ) -> &'static str {
        let opener = self
            .connections
            .get(&connection)
            .and_then(|connection| connection.streams.get(&stream))
            .map(|s| s.opener);
        if opener != Some(dir) && seq == 0 {
            return "Reply";
        }
        match bytes.get(4..6).and_then(|tag| Kind::from_tag(u16::from_be_bytes([tag[0], tag[1]]))) {
            Some(kind) => kind.name(),
            None => "Bytes",
        }
    }

    pub(super) fn on_connect_request(&mut self, connection: u64, now: Instant) {
        let outcome = self.admit(connection);
        let Some(state) = self.connections.get_mut(&connection) else { return };
        match outcome {
            Ok((number, client)) => {
                state.ends[1].port = number;
                state.ends[1].received_at = now;
                state.outcome = Some(Ok(()));
                if let Err(why) = client {
                    // As in TLS 1.3, the client considers the connection open until the rejection
                    // arrives.
                    self.send(connection, 0, Message::DialResponse);
                    self.send(
                        connection,
                        0,
                        Message::Close(Closed::Broken(format!("aborted by peer: {why}"))),
                    );
                    self.end(connection, 1, Closed::Broken(why));
                } else if let Some(port) = self.ports.get_mut(&number) {
                    port.arrived.push_back(connection);
                    self.wakers.extend(port.waker.take());
                    self.send(connection, 0, Message::DialResponse);
                }
            }
            Err(Some(why)) => {
                state.outcome = Some(Err(CallError::Unreachable(why)));
                self.send(connection, 0, Message::DialResponse);
            }
            // No process is listening, so there is no response.
            Err(None) => {}
        }
    }

    /// Simulates the TLS handshake. Returns the accepting port and the result of verifying the
    /// client. `Err(None)` means that there is no response at all.
    #[allow(clippy::type_complexity, reason = "each of the three outcomes has its own message")]
    pub(super) fn admit(&mut self, connection: u64) -> Result<(u64, Result<(), String>), Option<String>> {
        let state = self.connections.get(&connection).ok_or(None)?;
        let (dial, from) = (state.dial.clone(), state.ends[0].addr);
        let number = *self.numbers.get(&state.ends[1].addr).ok_or(None)?;
        let port = self.ports.get(&number).ok_or(None)?;
        let server_now = (port.clock)();
        let server = port.credentials.clone().filter(|_| !port.closed);
        let server = server.ok_or_else(|| Some("the server refused to accept".to_owned()))?;
        let client_now = self.port_at(&from).map(|port| (port.clock)()).ok_or(None)?;
        let expected = dial.expected;
        self.verify(&dial.proof, expected, &server, client_now).map_err(Some)?;
        let client = match &dial.proof {
            Proof::Pinned(_) | Proof::PeerRoots(_) => Ok(()),
            Proof::Certificate(client) => self.verify_caller(&server, client, server_now),
        };
        let state = self.connections.get_mut(&connection).ok_or(None)?;
        state.ends[0].presented = PresentedCertificate::Identity(*server.identity());
        state.ends[1].presented = match &dial.proof {
            Proof::Pinned(_) | Proof::PeerRoots(_) => PresentedCertificate::Nothing,
            Proof::Certificate(client) => PresentedCertificate::Identity(*client.identity()),
        };
        state.ends[0].certificates = Some(server.certificates().to_vec());
        if let Proof::Certificate(client) = &dial.proof {
            state.ends[1].certificates = Some(client.certificates().to_vec());
        }
        Ok((number, client))
    }

    /// Verifies the server certificate. The result is cached because it cannot change while the
    /// certificate is valid.
    pub(super) fn verify(
        &mut self,
        proof: &Proof,
        expected: ExpectedPeer,
        server: &Arc<Credentials>,
        now: shoal_model::Timestamp,
    ) -> Result<(), String> {
        if !server.is_valid_at(now) {
            return verify_server(proof, expected, server, now);
        }
        let root = match proof {
            Proof::Certificate(credentials) => credentials.root().to_vec(),
            Proof::Pinned(pin) => pin.to_vec(),
            Proof::PeerRoots(roots) => roots.concat(),
        };
        let key = ([root, expected.name().into_bytes()].concat(), server.certificates().to_vec());
        self.remember(key, || verify_server(proof, expected, server, now))
    }

    pub(super) fn verify_caller(
        &mut self,
        server: &Arc<Credentials>,
        client: &Arc<Credentials>,
        now: shoal_model::Timestamp,
    ) -> Result<(), String> {
        if !client.is_valid_at(now) {
            return verify_client(server, client, now);
        }
        let key = (server.root().to_vec(), client.certificates().to_vec());
        self.remember(key, || verify_client(server, client, now))
    }

    pub(super) fn remember(
        &mut self,
        key: (Vec<u8>, Vec<u8>),
        verdict: impl FnOnce() -> Result<(), String>,
    ) -> Result<(), String> {
        if self.verified.len() >= VERIFIED_MAX {
            self.verified.clear();
        }
        self.verified.entry(key).or_insert_with(verdict).clone()
    }

    pub(super) fn on_response(&mut self, connection: u64, now: Instant) {
        if let Some(state) = self.connections.get_mut(&connection) {
            state.ends[0].received_at = now;
            state.ends[0].received += 1;
        }
        self.wake(connection, 0);
    }

    pub(super) fn piece(
        &mut self,
        connection: u64,
        to: Side,
        (stream, dir, seq, bytes): (u32, Side, u64, Option<Bytes>),
        now: Instant,
    ) {
        let held = self.port_of(connection, to).is_some_and(|port| port.held);
        let back_is_cut =
            self.path(connection, to).is_none_or(|(from, at)| self.network_faults.cut(at, from));
        let Some(state) = self.connections.get_mut(&connection) else { return };
        if state.ends[to].closed.is_some() {
            let sent = state.ends[to].sent_close.clone();
            let closed = sent.unwrap_or_else(|| Closed::Broken("reset by peer".into()));
            return self.send(connection, 1 - to, Message::Close(closed));
        }
        state.ends[to].received += 1;
        state.ends[to].received_at = now;
        // The chunk is acknowledged if the receiver is not paused and the return path is open.
        if !held && !back_is_cut {
            state.ends[1 - to].received += 1;
            state.ends[1 - to].received_at = now;
        }
        let Some(streaming) = state.streams.get_mut(&stream) else { return };
        if streaming.opener != to && stream > state.ends[to].announced {
            // As in QUIC, data on a new stream implicitly opens all earlier streams, even if no
            // data has arrived on those streams yet.
            let from = std::mem::replace(&mut state.ends[to].announced, stream) + 1;
            let before = state.streams.range(from..=stream).filter(|(_, s)| s.opener != to);
            state.ends[to].accepted.extend(before.map(|(number, _)| *number));
            self.wakers.append(&mut state.ends[to].wakers);
        }
        let Some(streaming) = state.streams.get_mut(&stream) else { return };
        let dir = &mut streaming.dirs[dir];
        let mut deliverable = if seq == dir.next {
            Some(bytes)
        } else {
            dir.early.insert(seq, bytes);
            None
        };
        while let Some(bytes) = deliverable.take().or_else(|| dir.early.remove(&dir.next)) {
            dir.next += 1;
            match bytes {
                Some(bytes) if dir.reader_gone => dir.bytes = dir.bytes.saturating_sub(bytes.len()),
                Some(bytes) => dir.ready.push_back(bytes),
                None => dir.finished = true,
            }
            dir.finished |= dir.last == Some(dir.next - 1);
        }
        self.wakers.extend(dir.reader.take());
        if dir.reader_gone {
            self.wakers.extend(dir.writer.take());
        }
        self.forget_stream(connection, stream);
    }

    /// Notifies the writer of this direction that the reader was dropped.
    pub(super) fn stopped(&mut self, connection: u64, stream: u32, dir: Side) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        let Some(streaming) = state.streams.get_mut(&stream) else { return };
        streaming.dirs[dir].stopped = true;
        self.wakers.extend(streaming.dirs[dir].writer.take());
    }

    /// Closes one end without notifying the peer.
    pub(super) fn end(&mut self, connection: u64, side: Side, why: Closed) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        if state.ends[side].closed.is_none() {
            state.ends[side].closed = Some(why);
        }
        for streaming in state.streams.values_mut() {
            for dir in &mut streaming.dirs {
                self.wakers.extend(dir.reader.take());
                self.wakers.extend(dir.writer.take());
            }
        }
        self.wake(connection, side);
        self.forget_connection(connection);
    }

    /// Handles a close message received from the peer.
    pub(super) fn over(&mut self, connection: u64, side: Side, why: Closed) {
        if let Some(state) = self.connections.get_mut(&connection) {
            state.ends[side].received += 1;
        }
        self.end(connection, side, why);
    }

    /// Closes one end and sends the reason to the peer.
    pub(super) fn close(&mut self, connection: u64, side: Side, code: u32, why: &str) {
        // An end whose process is gone sends nothing.
        if over(self, connection, side).is_some() {
            return;
        }
        let closed = Closed::ByPeer { code, why: why.to_owned() };
        self.send(connection, 1 - side, Message::Close(closed.clone()));
        if let Some(state) = self.connections.get_mut(&connection) {
            state.ends[side].sent_close = Some(closed);
        }
        self.end(connection, side, Closed::Broken("closed".into()));
    }

    /// Closes the connection's end at `side` if no handles or streams use that end anymore.
    pub(super) fn release_handle(&mut self, connection: u64, side: Side) {
        let Some(state) = self.connections.get(&connection) else { return };
        if state.ends[side].handles == 0 && !state.is_used(side) {
            self.close(connection, side, 0, "");
        }
        self.forget_connection(connection);
    }

    pub(super) fn forget_stream(&mut self, connection: u64, stream: u32) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        let Some(streaming) = state.streams.get(&stream) else { return };
        let finished = streaming.dirs.iter().all(|dir| dir.finished);
        let held = streaming.halves.iter().any(|halves| *halves > 0);
        let there = &state.ends[1 - streaming.opener];
        let waits = stream > there.announced || there.accepted.contains(&stream);
        if finished && !held && !waits {
            let opener = streaming.opener;
            state.streams.remove(&stream);
            state.ends[opener].streams_open -= 1;
            self.wakers.append(&mut state.ends[opener].wakers);
        }
    }

    /// Removes a connection once both ends are closed and no handles remain.
    pub(super) fn forget_connection(&mut self, connection: u64) {
        let Some(state) = self.connections.get(&connection) else { return };
        let gone = |side: Side| {
            let end = &state.ends[side];
            self.port(end).is_none() || (end.closed.is_some() && end.handles == 0 && !state.is_used(side))
        };
        if gone(0) && gone(1) {
            self.connections.remove(&connection);
        }
    }

    /// Closes connection ends that have exceeded the idle timeout.
    pub(super) fn sweep(&mut self) {
        let (now, ports, network_faults) = (Instant::now(), &self.ports, &self.network_faults);
        let exists = |end: &End| ports.get(&end.port).is_some_and(|port| !port.closed && !port.held);
        let mut idle = Vec::new();
        for (id, connection) in &mut self.connections {
            let there = [0, 1].map(|side| exists(&connection.ends[side]));
            let [one, other] = [0, 1].map(|side| connection.ends[side].addr.ip());
            let connected =
                there == [true, true] && !network_faults.cut(one, other) && !network_faults.cut(other, one);
            // A dial that has not been accepted has no remote end yet.
            let established = connection.ends[1].port != 0;
            for side in [0, 1].into_iter().filter(|side| established && there[*side]) {
                let end = &mut connection.ends[side];
                if connected {
                    end.received_at = now;
                } else if end.closed.is_none() && now.duration_since(end.received_at) > IDLE_TIMEOUT {
                    idle.push((*id, side));
                }
            }
        }
        let ids: Vec<u64> = self.connections.keys().copied().collect();
        ids.into_iter().for_each(|id| self.forget_connection(id));
        for (id, side) in idle {
            self.end(id, side, Closed::Broken("timed out".into()));
        }
    }
}
