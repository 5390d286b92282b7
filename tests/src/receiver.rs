//! An HTTP server on a lab host that records the requests of webhooks and log forwarders.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::lab::Host;
use crate::wait;

const POLL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone)]
pub struct Received {
    /// The request line and the headers.
    pub head: String,
    pub body: String,
}

#[derive(Default)]
struct Shared {
    requests: Mutex<Vec<Received>>,
    is_failing: AtomicBool,
}

/// Stops when it is dropped.
pub struct Receiver {
    /// `http://ADDRESS:PORT`
    pub url: String,
    shared: Arc<Shared>,
}

impl Receiver {
    /// Listens on a free port of `host`.
    pub fn start(host: &Host) -> Result<Self> {
        let listener = host.inside().in_network(|| Ok(TcpListener::bind("0.0.0.0:0")?))?;
        listener.set_nonblocking(true)?;
        let url = format!("http://{}", host.address_with(listener.local_addr()?.port()));
        let shared = Arc::new(Shared::default());
        let weak = Arc::downgrade(&shared);
        std::thread::spawn(move || {
            while let Some(shared) = weak.upgrade() {
                match listener.accept() {
                    Ok((stream, _)) => drop(serve(&stream, &shared)),
                    Err(_) => std::thread::sleep(POLL),
                }
            }
        });
        Ok(Self { url, shared })
    }

    /// Sets whether requests get a 503 and are not recorded.
    pub fn set_failing(&self, is_failing: bool) {
        self.shared.is_failing.store(is_failing, Ordering::Relaxed);
    }

    /// Returns the accepted requests for `path`.
    pub fn requests(&self, path: &str) -> Vec<Received> {
        let requests = self.shared.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests.iter().filter(|it| it.head.split(' ').nth(1) == Some(path)).cloned().collect()
    }

    /// Waits for a request for `path` whose body contains `text`.
    pub fn await_text(&self, path: &str, text: &str, limit: Duration) -> Result<Received> {
        let find = || {
            let requests = self.requests(path);
            let found = requests.iter().find(|it| it.body.contains(text)).cloned();
            found.with_context(|| format!("got {:.4000}", format!("{requests:?}")))
        };
        wait::until(&format!("a request with {text:?}"), limit, POLL, find).map(|(found, _)| found)
    }
}

fn serve(mut stream: &TcpStream, shared: &Shared) -> Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    let (mut reader, mut head, mut body) = (BufReader::new(stream), String::new(), String::new());
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.take(length.unwrap_or(0)).read_to_string(&mut body)?;
    let is_failing = shared.is_failing.load(Ordering::Relaxed);
    if !is_failing {
        shared.requests.lock().unwrap_or_else(PoisonError::into_inner).push(Received { head, body });
    }
    let status = if is_failing { "503 Service Unavailable" } else { "200 OK" };
    Ok(write!(stream, "HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n")?)
}
