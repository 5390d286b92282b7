//! Test server and client for traffic through published ports. Neither hides failures: the server
//! does not shut down gracefully, and the client counts every request without a complete response
//! as lost.
//!
//! - `serve PORT` responds to `GET /…` with its hostname, the peer address and the address from the
//!   PROXY header, if any. `/slow/MS` delays the response and `/big/BYTES` sets its size. See
//!   `raw.rs` for non-HTTP connections.
//! - `hold` is a TCP echo server for ten thousand clients.
//! - `relay` forwards bytes to another server.
//! - `load URL …` generates load and prints one line of JSON.
//! - `ask URL` sends one request and fails without a response.
//! - `echo` and `shout` are a UDP server and client.
//! - `mingle` sends to several UDP servers from one socket.
//! - `stream` sends datagrams repeatedly from one socket, and finally waits for a reply, unless it
//!   is `one-way`.
//! - `sink` prints the source addresses of datagrams without responding.
//! - `lookup` prints the addresses of a name.

mod raw;
mod relay;

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail, ensure};
use shoal_tests::wait::TIMEOUT_MIN;

const PROXY_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Content of large response bodies.
static FILLER: [u8; 256 << 10] = [b'x'; 256 << 10];
/// Maximum number of response body bytes kept. The rest is read and discarded.
const BODY_KEPT_MAX: usize = 64 << 10;
/// Maximum number of idle server threads.
const IDLE_MAX: usize = 64;
/// Connect and read timeout, after which a request counts as lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// Time after which a datagram that is sent only once counts as lost.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args.as_slice() {
        ["serve", port] => serve(port.parse()?),
        ["hold", port] => raw::hold(port.parse()?),
        ["relay", port, to] => relay::relay(port.parse()?, to.parse()?),
        ["ask", url] => request(url),
        ["echo", port] => echo(port.parse()?),
        ["sink", port] => sink(port.parse()?),
        ["shout", addr, count] => send_datagrams(addr, count.parse()?),
        ["mingle", port, addrs @ ..] => send_from_one_socket(port.parse()?, addrs),
        ["stream", addr, end @ ("eof" | "one-way")] => {
            let ended = input_ended()?;
            let timeout = if *end == "eof" { TIMEOUT_MIN } else { Duration::ZERO };
            stream(addr, timeout, || !ended.load(Ordering::Relaxed))
        }
        ["stream", addr, seconds] => {
            let (started_at, time) = (Instant::now(), Duration::from_secs(seconds.parse()?));
            stream(addr, TIMEOUT_MIN, || started_at.elapsed() < time)
        }
        ["lookup", name] => lookup(name),
        ["load", url, flags @ ..] => Load::read(url, flags)?.run(),
        _ => bail!(
            "usage: traffic serve PORT | hold PORT | relay PORT ADDR | ask URL | echo PORT | sink PORT | shout ADDR N | mingle PORT ADDR… | stream ADDR SECONDS|eof|one-way | lookup NAME | load http://HOST:PORT/PATH [clients=N] [requests=N|seconds=N|until=eof] [keep] [pause=MS] [period=MS] [each]"
        ),
    }
}

/// Prints a line to stdout. Exits if stdout is closed, which happens when a scenario no longer
/// needs the result.
fn print_line(line: impl Display) {
    if writeln!(io::stdout(), "{line}").is_err() {
        std::process::exit(1);
    }
}

fn serve(port: u16) -> Result<()> {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))
        .or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))?;
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    let (reports, idle) = (raw::Reports::default(), AtomicUsize::new(0));
    let status = std::env::var("STATUS").unwrap_or_else(|_| "200 OK".to_owned());
    Arc::new(Server { listener, name: name.trim().to_owned(), status, reports, idle }).spawn();
    loop {
        std::thread::park();
    }
}

/// HTTP server with a pool of threads that each accept and serve connections. Spawning a thread per
/// connection would cost more than most responses and skew benchmarks.
struct Server {
    listener: TcpListener,
    name: String,
    /// HTTP status of responses, from the `STATUS` environment variable.
    status: String,
    /// Outcomes of non-HTTP connections.
    reports: raw::Reports,
    /// Number of threads waiting in `accept`.
    idle: AtomicUsize,
}

impl Server {
    /// Adds a thread to the pool. On failure, the existing threads keep serving.
    fn spawn(self: &Arc<Self>) {
        let server = Arc::clone(self);
        let _ = std::thread::Builder::new().spawn(move || server.accept());
    }

    fn accept(self: &Arc<Self>) {
        loop {
            self.idle.fetch_add(1, Ordering::SeqCst);
            let accepted = self.listener.accept();
            if self.idle.fetch_sub(1, Ordering::SeqCst) == 1 {
                self.spawn();
            }
            if let Ok((stream, _)) = accepted {
                // Ignore errors, such as a client disconnecting.
                let _ = self.respond(&stream);
            }
            if self.idle.load(Ordering::SeqCst) >= IDLE_MAX {
                return;
            }
        }
    }

    fn respond(&self, stream: &TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let peer = stream.peer_addr()?.ip().to_canonical();
        let mut reader = BufReader::new(stream);
        let client = proxied(&mut reader)?.map_or_else(|| "-".to_owned(), |addr| addr.to_string());
        let mut first = String::new();
        loop {
            first.clear();
            if reader.read_line(&mut first)? == 0 {
                return Ok(());
            }
            if first.starts_with("raw ") {
                return raw::serve(&first, reader, &self.reports);
            }
            let path = first.split(' ').nth(1).context("the request has no path")?;
            let close = head(&first, &mut reader)?;
            if path == "/upgrade" {
                return raw::upgrade(reader);
            }
            let mut stream = stream;
            if let Some(count) = path.strip_prefix("/big/") {
                big(&mut stream, count.parse()?)?;
            } else {
                if let Some(ms) = path.strip_prefix("/slow/") {
                    std::thread::sleep(Duration::from_millis(ms.parse()?));
                }
                let body = match path.strip_prefix("/told/") {
                    Some(key) => format!("{}\n", self.reports.of(key)),
                    None => format!("{} {peer} {client}\n", self.name),
                };
                let connection = if close { "close" } else { "keep-alive" };
                let head = format!(
                    "HTTP/1.1 {}\r\nContent-Length: {}\r\nConnection: {connection}\r\n\r\n",
                    self.status,
                    body.len()
                );
                stream.write_all((head + &body).as_bytes())?;
            }
            if close {
                return Ok(());
            }
        }
    }
}

/// Reads the remaining request headers. Returns whether to close the connection after the response.
fn head(first: &str, reader: &mut BufReader<&TcpStream>) -> Result<bool> {
    // By default, an HTTP/1.0 client waits for the connection to close.
    let mut close = first.trim_end().ends_with("HTTP/1.0");
    loop {
        let mut line = String::new();
        ensure!(
            reader.read_line(&mut line)? > 0,
            "the connection closed before the end of the request headers"
        );
        close |= line.to_ascii_lowercase().starts_with("connection: close");
        if line.trim().is_empty() {
            return Ok(close);
        }
    }
}

/// Writes a response with a body of `count` bytes, at most 1 GiB.
fn big(stream: &mut &TcpStream, count: usize) -> Result<()> {
    let mut left = count.min(1 << 30);
    stream.write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {left}\r\n\r\n").as_bytes())?;
    while left > 0 {
        let part = left.min(FILLER.len());
        stream.write_all(&FILLER[..part])?;
        left -= part;
    }
    Ok(())
}

/// Sends one request and prints the response body.
fn request(url: &str) -> Result<()> {
    print_line(Load::read(url, &["requests=1"])?.one(&mut None)?);
    Ok(())
}

/// Prints the addresses of `name`, one per line. Prints nothing if it does not resolve.
fn lookup(name: &str) -> Result<()> {
    let found = (name, 80).to_socket_addrs().into_iter().flatten().map(|addr| addr.ip());
    found.collect::<std::collections::BTreeSet<_>>().iter().for_each(print_line);
    Ok(())
}

/// Echoes each datagram, prefixed with the hostname and the sender's address.
fn echo(port: u16) -> Result<()> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?;
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    let mut buffer = [0; 65_535];
    loop {
        let (count, from) = socket.recv_from(&mut buffer)?;
        let head = format!("{} {} ", name.trim(), from.ip().to_canonical());
        // Ignore errors, because some senders are unreachable.
        let _ = socket.send_to(&[head.as_bytes(), &buffer[..count]].concat(), from);
    }
}

/// Receives datagrams and prints the sender's address whenever it changes.
fn sink(port: u16) -> Result<()> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?;
    let mut last = None;
    loop {
        let from = socket.recv_from(&mut [0; 65_535])?.1.ip().to_canonical();
        if last.replace(from) != Some(from) {
            print_line(from);
        }
    }
}

/// Splits an `echo` reply into the server's hostname, the observed client address and the payload.
fn echoed(reply: &str) -> Option<(&str, &str, &str)> {
    let (server, rest) = reply.split_once(' ')?;
    let (seen, text) = rest.split_once(' ')?;
    Some((server, seen, text))
}

/// Sends `count` datagrams sequentially, each from a new socket, and prints JSON statistics.
fn send_datagrams(addr: &str, count: usize) -> Result<()> {
    let addr: SocketAddr = addr.parse()?;
    let (mut responded, mut refused) = (0, 0);
    let (mut servers, mut seen) = (BTreeMap::<_, u64>::new(), BTreeMap::<_, u64>::new());
    for number in 0..count {
        let any = if addr.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any)?;
        // Accept replies only from the exact destination address.
        socket.connect(addr)?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        // Make the datagram larger than the path MTU.
        let text = format!("{number} {}", "x".repeat(3000));
        socket.send(text.as_bytes())?;
        let mut buffer = [0; 65_535];
        let count = match socket.recv(&mut buffer) {
            Ok(count) => count,
            // The remaining datagrams count as lost, so that the timeouts do not add up.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) => {
                refused += usize::from(error.kind() == io::ErrorKind::ConnectionRefused);
                continue;
            }
        };
        let reply = String::from_utf8_lossy(&buffer[..count]).into_owned();
        if let Some((server, client, rest)) = echoed(&reply)
            && rest == text
        {
            responded += 1;
            *servers.entry(server.to_owned()).or_default() += 1;
            *seen.entry(client.to_owned()).or_default() += 1;
        }
    }
    let lost = count - responded;
    let stats = serde_json::json!({"answered": responded, "lost": lost, "refused": refused, "servers": servers, "seen": seen});
    print_line(stats);
    Ok(())
}

/// Sends a datagram to each address from one socket bound to `port`. Prints a JSON object with the
/// client address observed by each server that replied correctly.
fn send_from_one_socket(port: u16, addrs: &[&str]) -> Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let mut buffer = [0; 2048];
    let mut all = serde_json::Map::new();
    for addr in addrs {
        socket.send_to(addr.as_bytes(), addr)?;
        let Ok((count, from)) = socket.recv_from(&mut buffer) else { continue };
        let reply = String::from_utf8_lossy(&buffer[..count]).into_owned();
        if let Some((_, client, text)) = echoed(&reply)
            && (text, from.to_string().as_str()) == (*addr, *addr)
        {
            all.insert((*addr).to_owned(), client.into());
        }
    }
    print_line(serde_json::Value::from(all));
    Ok(())
}

/// Sends datagrams from one socket while `should_continue` returns true. Prints JSON statistics,
/// including the servers that replied and the client addresses that they observed.
///
/// It then continues for at most `timeout`, until a new datagram is echoed. `last` names the server
/// of that reply, and is null without one.
fn stream(addr: &str, timeout: Duration, should_continue: impl Fn() -> bool) -> Result<()> {
    let addr: SocketAddr = addr.parse()?;
    let socket = UdpSocket::bind(if addr.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(addr)?;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let (mut responded, mut lost, mut refused) = (0, 0, 0);
    let (mut servers, mut seen) = (BTreeMap::<_, u64>::new(), BTreeMap::<_, u64>::new());
    let (mut last_reply, mut longest) = (Instant::now(), Duration::ZERO);
    let (mut ended_at, mut last) = (None::<Instant>, None);

    while last.is_none() && ended_at.is_none_or(|at| at.elapsed() < timeout) {
        std::thread::sleep(Duration::from_millis(10));
        if ended_at.is_none() && !should_continue() {
            ended_at = Some(Instant::now());
        }

        let text = if ended_at.is_some() { "end" } else { "on" };
        let mut buffer = [0; 2048];
        // A refused datagram surfaces as an error on the next call and counts as lost.
        let count = match socket.send(text.as_bytes()).and_then(|_| socket.recv(&mut buffer)) {
            Ok(count) => count,
            Err(error) => {
                lost += 1;
                refused += usize::from(error.kind() == io::ErrorKind::ConnectionRefused);
                continue;
            }
        };

        longest = longest.max(last_reply.elapsed());
        last_reply = Instant::now();
        responded += 1;
        let reply = String::from_utf8_lossy(&buffer[..count]).into_owned();
        let (server, client, payload) = echoed(&reply).context("invalid reply from the UDP echo server")?;
        last = (payload == "end").then(|| server.to_owned());
        *seen.entry(client.to_owned()).or_default() += 1;
        *servers.entry(server.to_owned()).or_default() += 1;
    }
    let longest = longest.max(last_reply.elapsed()).as_millis();
    let stats = serde_json::json!({"answered": responded, "lost": lost, "refused": refused, "last": last, "servers": servers, "seen": seen, "longest_ms": longest});
    print_line(stats);
    Ok(())
}

/// Reads the client address from a PROXY protocol v2 header, if present.
fn proxied(reader: &mut BufReader<&TcpStream>) -> Result<Option<SocketAddr>> {
    if !reader.fill_buf()?.starts_with(PROXY_SIGNATURE) {
        return Ok(None);
    }
    let mut head = [0; 16];
    reader.read_exact(&mut head)?;
    let mut rest = vec![0; usize::from(u16::from_be_bytes([head[14], head[15]]))];
    reader.read_exact(&mut rest)?;
    let port = |at: usize| u16::from_be_bytes([rest[at], rest[at + 1]]);
    let found = match (head[13] >> 4, rest.len()) {
        (1, 12..) => (IpAddr::from([rest[0], rest[1], rest[2], rest[3]]), port(8)),
        (2, 36..) => (IpAddr::from(<[u8; 16]>::try_from(&rest[..16])?), port(32)),
        _ => bail!("invalid PROXY header"),
    };
    Ok(Some(found.into()))
}

/// Prints `begun` to signal readiness to the parent process, and returns a flag that is set when
/// stdin closes.
fn input_ended() -> Result<Arc<AtomicBool>> {
    print_line("begun");
    let ended = Arc::new(AtomicBool::new(false));
    let ended_flag = ended.clone();
    std::thread::Builder::new().spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        ended_flag.store(true, Ordering::Relaxed);
    })?;
    Ok(ended)
}

struct Load {
    host: String,
    path: String,
    clients: usize,
    requests: u64,
    until: Option<Instant>,
    /// With `until=eof`, a flag that is set when stdin closes.
    eof: Option<Arc<AtomicBool>>,
    keep: bool,
    /// Delay between a client's requests.
    pause: Duration,
    /// Minimum time between the starts of a client's requests. Unlike with `pause`, the rate does
    /// not depend on the response time while that is shorter.
    period: Duration,
    /// Whether to count responses per distinct body, which identifies the server.
    each: bool,
}

#[derive(Default)]
struct Tally {
    responded: u64,
    lost: BTreeMap<String, u64>,
    servers: BTreeMap<String, u64>,
    slowest: Duration,
    /// Unix timestamps (in seconds) of the first few lost requests, for finding them in the node
    /// logs.
    lost_at: Vec<f64>,
}

/// Maximum number of loss timestamps reported per client.
const LOST_AT_MAX: usize = 8;

impl Load {
    fn read(url: &str, flags: &[&str]) -> Result<Self> {
        let rest = url.strip_prefix("http://").context("expected an http:// URL")?;
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let mut load = Self {
            host: host.to_owned(),
            path: format!("/{path}"),
            clients: 1,
            requests: u64::MAX,
            until: None,
            eof: None,
            keep: false,
            pause: Duration::ZERO,
            period: Duration::ZERO,
            each: false,
        };
        for flag in flags {
            match flag.split_once('=') {
                Some(("clients", number)) => load.clients = number.parse()?,
                Some(("requests", number)) => load.requests = number.parse()?,
                Some(("seconds", number)) => {
                    let end = Instant::now().checked_add(Duration::from_secs(number.parse()?));
                    load.until = Some(end.context("the value of seconds=N is too large")?);
                }
                Some(("until", "eof")) => load.eof = Some(input_ended()?),
                Some(("pause", ms)) => load.pause = Duration::from_millis(ms.parse()?),
                Some(("period", ms)) => load.period = Duration::from_millis(ms.parse()?),
                None if *flag == "keep" => load.keep = true,
                None if *flag == "each" => load.each = true,
                _ => bail!("unknown option {flag}"),
            }
        }
        ensure!(
            load.until.is_some() || load.eof.is_some() || load.requests < u64::MAX,
            "expected requests=N, seconds=N or until=eof"
        );
        Ok(load)
    }

    fn run(self) -> Result<()> {
        let started = Instant::now();
        let load = Arc::new(self);
        let (given, tally) = (Arc::new(AtomicU64::new(0)), Arc::new(Mutex::new(Tally::default())));
        let clients: Vec<_> = (0..load.clients)
            .map(|_| {
                let (load, given, tally) = (load.clone(), given.clone(), tally.clone());
                std::thread::spawn(move || load.client(&given, &tally))
            })
            .collect();
        for client in clients {
            client.join().map_err(|_| anyhow!("a client thread panicked"))?;
        }
        let tally = tally.lock();
        let seconds = started.elapsed().as_secs_f64();
        let json = serde_json::json!({
            "answered": tally.responded,
            "lost": tally.lost.values().sum::<u64>(),
            "reasons": tally.lost,
            "lost_at": tally.lost_at,
            "servers": tally.servers,
            "slowest_ms": tally.slowest.as_millis() as u64,
            "seconds": seconds,
            "per_second": tally.responded as f64 / seconds,
        });
        print_line(json);
        Ok(())
    }

    fn client(&self, given: &AtomicU64, tally: &Mutex<Tally>) {
        let mut open = None;
        let mut mine = Tally::default();
        while given.fetch_add(1, Ordering::Relaxed) < self.requests {
            let started = Instant::now();
            match self.one(&mut open) {
                Ok(body) => {
                    mine.responded += 1;
                    if self.each {
                        *mine.servers.entry(body).or_default() += 1;
                    }
                }
                Err(error) => {
                    open = None;
                    if mine.lost_at.len() < LOST_AT_MAX {
                        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                        mine.lost_at.push(now.as_secs_f64());
                    }
                    *mine.lost.entry(error.to_string()).or_default() += 1;
                }
            }
            mine.slowest = mine.slowest.max(started.elapsed());
            std::thread::sleep(self.pause.max(self.period.saturating_sub(started.elapsed())));

            // This check comes last, so that even a client that starts late sends a request.
            if self.until.is_some_and(|until| Instant::now() >= until)
                || self.eof.as_ref().is_some_and(|ended| ended.load(Ordering::Relaxed))
            {
                break;
            }
        }
        let mut all = tally.lock();
        all.responded += mine.responded;
        all.slowest = all.slowest.max(mine.slowest);
        all.lost_at.extend(mine.lost_at);
        for (what, from) in mine.lost {
            *all.lost.entry(what).or_default() += from;
        }
        for (what, from) in mine.servers {
            *all.servers.entry(what).or_default() += from;
        }
    }

    /// Sends one request and returns the response body.
    fn one(&self, open: &mut Option<BufReader<TcpStream>>) -> io::Result<String> {
        let mut reader = match open.take() {
            Some(reader) => reader,
            None => {
                let addr = self.host.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
                let stream = TcpStream::connect_timeout(&addr, REQUEST_TIMEOUT)?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
                let capacity = if self.path.starts_with("/big/") { FILLER.len() } else { 8 << 10 };
                BufReader::with_capacity(capacity, stream)
            }
        };
        let connection = if self.keep { "keep-alive" } else { "close" };
        let request =
            format!("GET {} HTTP/1.1\r\nHost: {}\r\nConnection: {connection}\r\n\r\n", self.path, self.host);
        reader.get_mut().write_all(request.as_bytes())?;
        let mut length = None;
        let mut first = String::new();
        reader.read_line(&mut first)?;
        if !["HTTP/1.1 200 ", "HTTP/1.0 200 "].iter().any(|good| first.starts_with(good)) {
            let what = if first.is_empty() {
                "no response".to_owned()
            } else {
                format!("answered {:?}", first.trim())
            };
            return Err(io::Error::other(what));
        }
        loop {
            let mut line = String::new();
            if reader.read_line(&mut line)? == 0 {
                return Err(io::Error::other("truncated headers"));
            }
            if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse::<usize>().ok();
            }
            if line.trim().is_empty() {
                break;
            }
        }
        let length = length.ok_or_else(|| io::Error::other("missing Content-Length"))?;
        let mut body = vec![0; length.min(BODY_KEPT_MAX)];
        reader.read_exact(&mut body)?;
        let mut left = length - body.len();
        while left > 0 {
            let there = reader.fill_buf()?.len().min(left);
            if there == 0 {
                return Err(io::Error::other("truncated body"));
            }
            reader.consume(there);
            left -= there;
        }
        if self.keep {
            *open = Some(reader);
        } else if reader.read(&mut [0])? != 0 {
            // Without keep-alive, the server must close the connection after the response.
            return Err(io::Error::other("data after the response"));
        }
        Ok(String::from_utf8_lossy(&body).trim().to_owned())
    }
}
