//! The memory of one connection, and the accounts of its requests.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::account::{Account, Standing};
use super::budget::{Budget, Charge, STALL_DELAY, STEP_BYTES};
use super::socket::Traffic;
use super::watchdog::{Activity, TICK};
use crate::mesh::permits::ConnectionPermit;

/// The interval between checks while a connection has traffic or buffered data.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Replaces [`STALL_DELAY`] while the client reads, because its streams have to take turns.
const TURN_DELAY: Duration = Duration::from_secs(10);
/// The longest TLS handshake message, with the state of its connection.
const HANDSHAKE_BYTES: usize = 80 << 10;
/// The fixed buffers of a connection with TLS.
const HTTP1_BYTES: usize = 32 << 10;
const HTTP2_BYTES: usize = 96 << 10;
const TUNNEL_BYTES: usize = 48 << 10;
/// The size to which the buffer for heads can grow. It does not shrink again.
const READ_BUFFER_BYTES: usize = 128 << 10;
/// The bytes that a client can send before a task reads them: the flow control window of HTTP/2.
pub(super) const UPLOAD_WINDOW_BYTES: usize = 1 << 20;
/// The full buffers of a socket and of its TLS session.
const BLOCKED_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Http1,
    Http2,
    Tunnel,
}

pub(super) struct Ledger {
    /// Requests a check.
    alarm: Arc<Notify>,
    state: Mutex<State>,
}

struct State {
    charge: Charge,
    protocol: Protocol,
    accounts: Vec<Arc<Account>>,
    /// The position in `accounts` of the latest request.
    latest: usize,
    requests: u64,
    traffic: Traffic,
    /// The traffic at the previous check.
    checked: Traffic,
    /// The number of bytes that had been received before the uploads in progress.
    upload_start: Option<usize>,
    /// When the traffic last grew by a step, and its size at that time.
    progress: (Instant, usize),
    /// Whether the next check is only due after a [`TICK`].
    is_resting: bool,
}

fn is_open(account: &Arc<Account>) -> bool {
    Arc::strong_count(account) > 1
}

impl Ledger {
    /// Returns `None` if `client` is above its share.
    pub(super) fn open(budget: &Budget, client: IpAddr, permit: ConnectionPermit) -> Option<Arc<Self>> {
        let alarm = Arc::default();
        let state = State {
            charge: budget.charge(client.into(), HANDSHAKE_BYTES, Some(permit), &alarm)?,
            protocol: Protocol::Http1,
            accounts: Vec::new(),
            latest: 0,
            requests: 0,
            traffic: Traffic::default(),
            checked: Traffic::default(),
            upload_start: None,
            progress: (Instant::now(), 0),
            is_resting: false,
        };
        Some(Arc::new(Self { alarm, state: Mutex::new(state) }))
    }

    /// Charges the connection to the client that its PROXY header names.
    pub(super) fn transfer(&self, client: IpAddr) {
        self.state.lock().charge.transfer(client.into());
    }

    pub(super) fn start_tunnel(&self) {
        self.state.lock().protocol = Protocol::Tunnel;
    }

    pub(super) fn start_request(&self, has_body: bool) -> Arc<Account> {
        let state = &mut *self.state.lock();
        state.requests += 1;
        if has_body {
            state.upload_start.get_or_insert(state.traffic.received);
        }

        state.latest = state.accounts.iter().position(|it| !is_open(it)).unwrap_or(state.accounts.len());
        match state.accounts.get(state.latest) {
            Some(account) => account.reopen(),
            None => state.accounts.push(Arc::new(Account::new(Arc::clone(&self.alarm)))),
        }
        Arc::clone(&state.accounts[state.latest])
    }

    /// Records the task that serves the latest request, which is an HTTP/2 stream.
    pub(super) fn start_stream(&self, stream: AbortHandle) {
        let mut state = self.state.lock();
        state.protocol = Protocol::Http2;
        if let Some(account) = state.accounts.get(state.latest) {
            account.set_stream(stream);
        }
    }

    /// Updates the charge after the connection has been polled.
    pub(super) fn record(&self, traffic: Traffic) {
        let state = &mut *self.state.lock();
        if state.is_resting && traffic != state.traffic {
            state.is_resting = false;
            self.alarm.notify_one();
        }
        state.traffic = traffic;

        // Otherwise a trusted proxy would be the largest client.
        if state.protocol != Protocol::Http2
            && let Some(caller) = state.accounts.get(state.latest).and_then(|it| it.owner())
        {
            state.charge.transfer(caller);
        }
        let bytes = state.bytes();
        state.charge.resize(bytes);
    }

    pub(super) fn activity(&self) -> Activity {
        let state = self.state.lock();
        let is_busy = state.accounts.iter().any(|it| is_open(it) && !it.is_cancelled());
        Activity { requests: state.requests, is_busy }
    }

    /// Applies the limits, and resolves when the connection must be closed.
    pub(super) async fn enforce(&self, budget: &Budget) {
        loop {
            let interval = if self.state.lock().is_resting { TICK } else { CHECK_INTERVAL };
            let _ = timeout(interval, self.alarm.notified()).await;
            if !self.state.lock().check(budget, Instant::now()) {
                return;
            }
        }
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        for account in &self.state.get_mut().accounts {
            account.cancel();
        }
    }
}

impl State {
    fn is_blocked(&self) -> bool {
        self.traffic.has_unsent || self.protocol == Protocol::Tunnel && self.traffic.has_unread
    }

    fn bytes(&self) -> usize {
        let heads = self.traffic.longest_burst.saturating_mul(2).min(READ_BUFFER_BYTES);
        let uploaded = self.upload_start.map_or(0, |start| self.traffic.received.wrapping_sub(start));
        let received = heads.max(uploaded.min(UPLOAD_WINDOW_BYTES));

        let buffers = match self.protocol {
            Protocol::Http1 => HTTP1_BYTES + received,
            Protocol::Http2 => HTTP2_BYTES + received,
            Protocol::Tunnel => TUNNEL_BYTES,
        };
        if self.is_blocked() { buffers + BLOCKED_BYTES } else { buffers }
    }

    /// Returns whether the connection may continue.
    fn check(&mut self, budget: &Budget, now: Instant) -> bool {
        // The socket's queue can have the heads of finished responses.
        if !self.traffic.has_unsent {
            self.accounts.retain(is_open);
        }
        if !self.accounts.iter().any(|it| it.is_uploading()) {
            let may_resume = self.upload_start.is_some() && !self.accounts.is_empty();
            self.upload_start = may_resume.then_some(self.traffic.received);
        }

        let is_quiet = self.quiet_for(now) >= STALL_DELAY;
        let has_long_head = self.protocol != Protocol::Tunnel && self.traffic.burst >= STEP_BYTES;
        let is_waiting = (self.is_blocked() || has_long_head) && !self.accounts.iter().any(is_open);
        self.charge.set_stalled(budget, is_waiting && is_quiet);

        self.is_resting = self.checked == self.traffic && is_quiet;
        self.checked = self.traffic;
        for account in &self.accounts {
            match account.check(budget, if is_quiet { STALL_DELAY } else { TURN_DELAY }, now) {
                Standing::Settled => {}
                Standing::Buffering => self.is_resting = false,
                Standing::MustClose => return false,
            }
        }
        !self.charge.is_evicted()
    }

    fn quiet_for(&mut self, now: Instant) -> Duration {
        let total = self.traffic.sent.wrapping_add(self.traffic.received);
        let (since, before) = self.progress;
        if total.wrapping_sub(before) < STEP_BYTES {
            return now - since;
        }

        self.progress = (now, total);
        Duration::ZERO
    }
}
