//! Clients that each keep one connection, and exchange a verified message at a fixed interval.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use rustls::ClientConfig;

use super::protocols::{MESSAGE_BYTES, Protocol, Session};

/// Time between the exchanges of one client. The clients of a group are spread over it.
pub(crate) const INTERVAL: Duration = Duration::from_secs(4);
/// Time without a response after which a connection counts as broken.
const TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Default)]
pub(crate) struct Tally {
    /// Clients that have completed their first exchange. Earlier failures and pauses do not count.
    pub(crate) started: usize,
    pub(crate) exchanges: u64,
    pub(crate) broken: u64,
    pub(crate) corrupt: u64,
    /// The longest time from sending a message to its response, including any reconnection.
    pub(crate) pause: Duration,
    pub(crate) last_error: Option<String>,
}

struct Shared {
    protocol: Protocol,
    server: SocketAddr,
    tls: Arc<ClientConfig>,
    is_stopped: AtomicBool,
    tally: Mutex<Tally>,
}

/// The clients of one protocol on one path.
pub(crate) struct Group {
    pub(crate) path: &'static str,
    pub(crate) protocol: Protocol,
    pub(crate) size: usize,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Group {
    /// Starts the clients in the caller's network namespace.
    pub(crate) fn start(
        (path, protocol): (&'static str, Protocol),
        server: SocketAddr,
        size: usize,
        tls: Arc<ClientConfig>,
    ) -> Result<Self> {
        let (is_stopped, tally) = Default::default();
        let shared = Arc::new(Shared { protocol, server, tls, is_stopped, tally });
        let spawn = |number: usize| {
            let shared = Arc::clone(&shared);
            let first_at = Instant::now() + INTERVAL.mul_f64(number as f64 / size as f64);
            thread::Builder::new().spawn(move || shared.run(number, first_at))
        };
        let threads = (0..size).map(spawn).collect::<io::Result<_>>()?;
        Ok(Self { path, protocol, size, shared, threads })
    }

    pub(crate) fn tally(&self) -> Tally {
        self.shared.tally.lock().clone()
    }

    /// Makes each client end after its next exchange.
    pub(crate) fn stop(&self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(crate) fn join(&mut self) {
        for thread in self.threads.drain(..) {
            thread.join().ok();
        }
    }
}

impl Shared {
    fn run(&self, number: usize, mut next_at: Instant) {
        let mut session = None;
        for round in 0_u64.. {
            thread::sleep(next_at.saturating_duration_since(Instant::now()));
            let (sent_at, is_last) = (Instant::now(), self.is_stopped.load(Ordering::Relaxed));
            let message = message(number, round);
            loop {
                let was_open = session.is_some();
                let Err(error) = self.exchange(&mut session, &message) else { break };
                let is_corrupt = error
                    .downcast_ref::<io::Error>()
                    .is_some_and(|it| it.kind() == io::ErrorKind::InvalidData);
                let mut tally = self.tally.lock();
                tally.corrupt += u64::from(is_corrupt);
                tally.broken += u64::from(was_open && !is_corrupt);
                tally.last_error = Some(format!("{error:#}"));
                if self.is_stopped.load(Ordering::Relaxed) {
                    tally.pause = tally.pause.max(sent_at.elapsed());
                    return;
                }
                drop(tally);
                thread::sleep(RECONNECT_DELAY);
            }
            let mut tally = self.tally.lock();
            tally.exchanges += 1;
            match round {
                0 => tally.started += 1,
                _ => tally.pause = tally.pause.max(sent_at.elapsed()),
            }
            if is_last {
                return;
            }
            // Keep the client's place in the interval, so that a pause does not bunch the clients.
            while next_at < Instant::now() {
                next_at += INTERVAL;
            }
        }
    }

    /// Connects if `open` has no session, and leaves none in it after a failure.
    fn exchange(&self, open: &mut Option<Session>, message: &str) -> Result<()> {
        let mut session = match open.take() {
            Some(session) => session,
            None => {
                let stream = TcpStream::connect_timeout(&self.server, TIMEOUT)?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(TIMEOUT))?;
                Session::open(self.protocol, stream, &self.tls)?
            }
        };
        if session.exchange(message)? != message.as_bytes() {
            return Err(
                io::Error::new(io::ErrorKind::InvalidData, "the response differs from the message").into()
            );
        }
        *open = Some(session);
        Ok(())
    }
}

/// Returns a message in which every part names its client, round and position.
fn message(client: usize, round: u64) -> String {
    (0..MESSAGE_BYTES / 20).map(|part| format!("c{client:06}r{round:08}p{part:03}")).collect()
}
