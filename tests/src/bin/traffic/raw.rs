//! Non-HTTP connections for testing half-close, resets and backpressure.
//!
//! Such a connection starts with the line `raw KEY COMMAND`, and `GET /told/KEY` returns its
//! outcome. An HTTP request for `/upgrade` switches its connection to echo mode.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use anyhow::{Result, bail};
use shoal_tests::pattern;

/// Maximum number of connections whose outcome is recorded. Further connections are still served.
const KEYS_MAX: usize = 4096;

/// Progress or outcome of each connection, indexed by the `KEY` in its first line.
#[derive(Default)]
pub(crate) struct Reports(Mutex<BTreeMap<String, String>>);

impl Reports {
    pub(crate) fn of(&self, key: &str) -> String {
        let reports = self.0.lock();
        reports.get(key).cloned().unwrap_or_else(|| "nothing".to_owned())
    }

    fn record(&self, key: &str, what: String) {
        let mut reports = self.0.lock();
        if reports.len() < KEYS_MAX || reports.contains_key(key) {
            reports.insert(key.to_owned(), what);
        }
    }
}

/// Serves a raw connection whose first line was `line`.
pub(crate) fn serve(line: &str, reader: BufReader<&TcpStream>, reports: &Reports) -> Result<()> {
    let args: Vec<&str> = line.split_whitespace().collect();
    let (key, result) = match args.as_slice() {
        ["raw", key, "gather"] => (key, gather(reader)),
        ["raw", key, "give", count] => {
            (key, send_bytes(count.parse()?, reader, |what| reports.record(key, what)))
        }
        ["raw", key, "break"] => (key, reset_connection(reader.into_inner())),
        ["raw", key, "late"] => {
            std::thread::sleep(Duration::from_millis(300));
            (key, reset_connection(reader.into_inner()))
        }
        ["raw", key, "deaf"] => (key, read_nothing(reader.into_inner())),
        ["raw", key, "echo"] => (key, echo(reader)),
        _ => bail!("invalid command {line:?}: expected `raw KEY COMMAND`"),
    };
    reports.record(key, result.unwrap_or_else(|error| format!("failed: {error}")));
    Ok(())
}

/// Reads until EOF, then responds with the number of bytes received.
fn gather(mut reader: BufReader<&TcpStream>) -> Result<String> {
    let response = format!("got {}", pattern::check(&mut reader)?);
    reader.get_mut().write_all(response.as_bytes())?;
    Ok(response)
}

/// Sends `count` bytes, shuts down the write side, then reads until EOF.
fn send_bytes(count: u64, mut reader: BufReader<&TcpStream>, record: impl Fn(String)) -> Result<String> {
    pattern::write(reader.get_mut(), count, |sent| record(format!("sent {sent}")))?;
    reader.get_ref().shutdown(Shutdown::Write)?;
    Ok(format!("got {}", pattern::check(&mut reader)?))
}

/// Makes the connection close with a TCP reset.
fn reset_connection(stream: &TcpStream) -> Result<String> {
    socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO))?;
    Ok("reset".to_owned())
}

/// Waits without reading until the connection fails.
fn read_nothing(stream: &TcpStream) -> Result<String> {
    loop {
        std::thread::sleep(Duration::from_millis(50));
        if let Some(error) = stream.take_error()? {
            return Err(error.into());
        }
    }
}

/// Echoes each line.
pub(crate) fn echo(mut reader: BufReader<&TcpStream>) -> Result<String> {
    let mut line = String::new();
    while reader.read_line(&mut line)? > 0 {
        reader.get_mut().write_all(line.as_bytes())?;
        line.clear();
    }
    Ok("finished".to_owned())
}

/// Accepts an HTTP upgrade request and switches to echo mode.
pub(crate) fn upgrade(mut reader: BufReader<&TcpStream>) -> Result<()> {
    reader
        .get_mut()
        .write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n")?;
    echo(reader).map(drop)
}

/// Runs a single-threaded TCP echo server for many concurrent clients.
pub(crate) fn hold(port: u16) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind(("::", port)).await?;
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                // Probably out of file descriptors. Keep serving the existing connections.
                tokio::task::yield_now().await;
                continue;
            };
            tokio::spawn(async move {
                let (mut from, mut to) = stream.split();
                // Ignore errors, such as a client disconnecting.
                let _ = tokio::io::copy(&mut from, &mut to).await;
            });
        }
    })
}
