//! Minimal clients for HTTP/1.1 and gRPC. They share the CPUs with the servers, so they parse no
//! more than is needed to tell success from failure.

use anyhow::{Context as _, Result, bail, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

/// HTTP/2 frame types and flags.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

#[derive(Debug, Clone)]
pub(crate) enum Protocol {
    /// Consul's HTTP API, with a token.
    Consul(String),
    /// etcd's gRPC API. Its JSON gateway is much slower, so it would not be a fair comparison.
    Etcd,
}

/// A connection with one request in flight at a time.
pub(crate) struct Client {
    stream: BufReader<TcpStream>,
    protocol: Protocol,
    output: Vec<u8>,
    input: Vec<u8>,
    requests: u32,
    /// The value of `X-Consul-Index` in the latest response.
    pub(crate) index: u64,
}

impl Client {
    /// Must be called in a Tokio runtime.
    pub(crate) fn new(stream: std::net::TcpStream, protocol: Protocol) -> Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let stream = BufReader::new(TcpStream::from_std(stream)?);
        Ok(Self { stream, protocol, output: Vec::new(), input: Vec::new(), requests: 0, index: 0 })
    }

    /// Writes a key. The key and the value must be shorter than 128 bytes.
    pub(crate) async fn put(&mut self, key: &str, value: &str) -> Result<()> {
        match self.protocol {
            Protocol::Consul(_) => self.http("PUT", &format!("kv/{key}"), value).await.map(drop),
            Protocol::Etcd => self.grpc("/etcdserverpb.KV/Put", &[key, value]).await,
        }
    }

    /// Reads a key. Only Consul's API uses `query`.
    pub(crate) async fn get(&mut self, key: &str, query: &str) -> Result<()> {
        match self.protocol {
            Protocol::Consul(_) => self.http("GET", &format!("kv/{key}{query}"), "").await.map(drop),
            Protocol::Etcd => self.grpc("/etcdserverpb.KV/Range", &[key]).await,
        }
    }

    /// Sends a request for a path below `/v1/`, and returns the body of a 200 response.
    pub(crate) async fn http(&mut self, method: &str, path: &str, body: &str) -> Result<&[u8]> {
        let Protocol::Consul(token) = &self.protocol else { bail!("etcd has no Consul API") };
        let request = format!(
            "{method} /v1/{path} HTTP/1.1\r\nHost: lab\r\nX-Consul-Token: {token}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        self.stream.write_all(request.as_bytes()).await?;
        let is_ok = self.line().await?.starts_with("HTTP/1.1 200");
        let (mut length, mut index) = (None, 0);
        while let Some((name, value)) = self.line().await?.split_once(": ") {
            match name {
                "Content-Length" => length = Some(value.parse()?),
                "X-Consul-Index" => index = value.parse()?,
                _ => {}
            }
        }
        self.index = index;
        self.read(length.context("the response has no Content-Length")?).await?;
        ensure!(is_ok, "{method} {path} failed: {}", String::from_utf8_lossy(&self.input));
        Ok(&self.input)
    }

    /// Calls a method whose request consists of the given fields, numbered from 1.
    async fn grpc(&mut self, method: &str, fields: &[&str]) -> Result<()> {
        if self.requests == 0 {
            self.output.extend(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
            frame(&mut self.output, (SETTINGS, 0, 0), &[]);
            frame(&mut self.output, (WINDOW_UPDATE, 0, 0), &(1_u32 << 30).to_be_bytes());
        }
        let stream = self.requests * 2 + 1;
        self.requests += 1;
        // HPACK: ":method: POST" and ":scheme: http", then values for the names ":path",
        // ":authority" and "content-type" of the static table.
        let mut headers = vec![0x83, 0x86];
        for (name, value) in [(&[4][..], method), (&[1], "lab"), (&[15, 16], "application/grpc")] {
            headers.extend(name.iter().chain(&[u8::try_from(value.len())?]).chain(value.as_bytes()));
        }
        let mut message = vec![0; 5];
        for (number, field) in (1_u8..).zip(fields) {
            message.extend([number << 3 | 2, u8::try_from(field.len())?].iter().chain(field.as_bytes()));
        }
        message[4] = u8::try_from(message.len() - 5)?;
        frame(&mut self.output, (HEADERS, END_HEADERS, stream), &headers);
        frame(&mut self.output, (DATA, END_STREAM, stream), &message);
        self.stream.write_all(&self.output).await?;
        self.output.clear();
        // A failed call has trailers, but no message.
        ensure!(self.receive_message().await?, "{method} failed");
        Ok(())
    }

    /// Reads frames until the response ends, and returns whether it had a message.
    async fn receive_message(&mut self) -> Result<bool> {
        let mut has_message = false;
        loop {
            let mut head = [0; 9];
            self.stream.read_exact(&mut head).await?;
            self.read(u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize).await?;
            match (head[3], head[4]) {
                (DATA, _) => has_message = true,
                (HEADERS, flags) if flags & END_STREAM != 0 => return Ok(has_message),
                // The acknowledgements are sent with the next request.
                (SETTINGS, 0) => frame(&mut self.output, (SETTINGS, ACK, 0), &[]),
                (PING, 0) => frame(&mut self.output, (PING, ACK, 0), &self.input),
                (RESET | GO_AWAY, _) => bail!("the server ended the request: {:?}", self.input),
                _ => {}
            }
        }
    }

    async fn line(&mut self) -> Result<&str> {
        self.input.clear();
        ensure!(self.stream.read_until(b'\n', &mut self.input).await? > 0, "the connection was closed");
        Ok(std::str::from_utf8(&self.input)?.trim_end_matches(['\r', '\n']))
    }

    async fn read(&mut self, length: usize) -> Result<()> {
        self.input.resize(length, 0);
        self.stream.read_exact(&mut self.input).await?;
        Ok(())
    }
}

fn frame(output: &mut Vec<u8>, (kind, flags, stream): (u8, u8, u32), payload: &[u8]) {
    output.extend(&(payload.len() as u32).to_be_bytes()[1..]);
    output.extend([kind, flags].iter().chain(&stream.to_be_bytes()).chain(payload));
}
