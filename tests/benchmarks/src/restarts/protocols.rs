//! The clients of the three protocols, and an echo server for TLS and WebSocket.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{Ipv6Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use shoal_tests::postgres;

/// Size of each message. It needs more than one packet.
pub(crate) const MESSAGE_BYTES: usize = 2_000;
/// Where the server's container has the files of [`create_keys`].
pub(crate) const KEY_DIR: &str = "/keys";
const SERVER_NAME: &str = "bench.test";
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;
const WEBSOCKET_KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Tls,
    WebSocket,
    Postgres,
}

impl Protocol {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tls => "TLS",
            Self::WebSocket => "WebSocket",
            Self::Postgres => "PostgreSQL",
        }
    }
}

/// Writes the server's certificate and key to `dir`, and returns the settings of its clients.
pub(crate) fn create_keys(dir: &Path) -> Result<Arc<ClientConfig>> {
    let keys = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()])?;
    std::fs::create_dir_all(dir)?;
    std::fs::write(dir.join("certificate"), keys.cert.der())?;
    std::fs::write(dir.join("key"), keys.signing_key.serialize_der())?;
    let mut roots = RootCertStore::empty();
    roots.add(keys.cert.der().clone())?;
    let builder = ClientConfig::builder_with_provider(shoal_net::pki::crypto_provider());
    Ok(Arc::new(
        builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth(),
    ))
}

pub(crate) enum Session {
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
    WebSocket(BufReader<TcpStream>),
    Postgres(postgres::Connection),
}

impl Session {
    pub(crate) fn open(protocol: Protocol, mut stream: TcpStream, tls: &Arc<ClientConfig>) -> Result<Self> {
        Ok(match protocol {
            Protocol::Tls => {
                let connection = ClientConnection::new(Arc::clone(tls), ServerName::try_from(SERVER_NAME)?)?;
                Self::Tls(Box::new(StreamOwned::new(connection, stream)))
            }
            Protocol::WebSocket => {
                let request = format!(
                    "GET / HTTP/1.1\r\nHost: {SERVER_NAME}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                     Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {WEBSOCKET_KEY}\r\n\r\n"
                );
                stream.write_all(request.as_bytes())?;
                let mut reader = BufReader::new(stream);
                let accepted = read_header(&mut reader, "Sec-WebSocket-Accept")?;
                ensure!(accepted == accept_key(WEBSOCKET_KEY), "invalid Sec-WebSocket-Accept {accepted:?}");
                Self::WebSocket(reader)
            }
            Protocol::Postgres => Self::Postgres(postgres::Connection::over(stream)?),
        })
    }

    /// Sends a message of letters and digits, and returns the server's copy.
    pub(crate) fn exchange(&mut self, message: &str) -> Result<Vec<u8>> {
        match self {
            Self::Tls(stream) => {
                stream.write_all(message.as_bytes())?;
                stream.flush()?;
                Ok(read_message(stream)?)
            }
            Self::WebSocket(reader) => {
                reader.get_mut().write_all(&frame(message.as_bytes(), Some([0x37, 0xfa, 0x21, 0x3d])))?;
                Ok(read_frame(reader)?)
            }
            Self::Postgres(connection) => {
                Ok(connection.query(&format!("SELECT '{message}'"))?.concat().into())
            }
        }
    }
}

fn read_message(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut message = vec![0; MESSAGE_BYTES];
    from.read_exact(&mut message).map(|()| message)
}

/// Reads the head of an HTTP message, and returns the value of one header.
fn read_header(reader: &mut BufReader<TcpStream>, name: &str) -> Result<String> {
    let mut found = None;
    for line in reader.lines() {
        let line = line?;
        if line.is_empty() {
            break;
        }
        if let Some((_, value)) = line.split_once(':').filter(|(key, _)| key.eq_ignore_ascii_case(name)) {
            found = Some(value.trim().to_owned());
        }
    }
    found.with_context(|| format!("the handshake has no {name}"))
}

fn accept_key(key: &str) -> String {
    let text = format!("{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes()))
}

/// Returns the header of a final binary frame with one message, up to its mask.
fn frame_header(is_masked: bool) -> [u8; 4] {
    let [high, low] = (MESSAGE_BYTES as u16).to_be_bytes();
    [0x82, (u8::from(is_masked) << 7) | 126, high, low]
}

fn masked(message: &[u8], mask: [u8; 4]) -> Vec<u8> {
    message.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect()
}

fn frame(message: &[u8], mask: Option<[u8; 4]>) -> Vec<u8> {
    let mut frame = frame_header(mask.is_some()).to_vec();
    frame.extend(mask.into_iter().flatten());
    frame.extend(masked(message, mask.unwrap_or_default()));
    frame
}

fn read_frame(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let (mut header, mut mask) = ([0; 4], [0; 4]);
    from.read_exact(&mut header)?;
    if header == frame_header(true) {
        from.read_exact(&mut mask)?;
    } else if header != frame_header(false) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid WebSocket frame"));
    }
    Ok(masked(&read_message(from)?, mask))
}

/// Echoes the messages of TLS and WebSocket clients.
pub(crate) fn serve(port: u16) -> Result<()> {
    let read = |name: &str| std::fs::read(Path::new(KEY_DIR).join(name));
    let (certificate, key) =
        (CertificateDer::from(read("certificate")?), PrivatePkcs8KeyDer::from(read("key")?));
    let builder = ServerConfig::builder_with_provider(shoal_net::pki::crypto_provider());
    let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
    let tls = Arc::new(builder.with_single_cert(vec![certificate], key.into())?);
    for stream in TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?.incoming() {
        let (stream, tls) = (stream?, Arc::clone(&tls));
        // The client reports every failure.
        std::thread::Builder::new().spawn(move || drop(echo(stream, tls)))?;
    }
    Ok(())
}

fn echo(stream: TcpStream, tls: Arc<ServerConfig>) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    stream.peek(&mut first)?;
    if first == [TLS_HANDSHAKE] {
        let mut stream = StreamOwned::new(ServerConnection::new(tls)?, stream);
        loop {
            let message = read_message(&mut stream)?;
            stream.write_all(&message)?;
            stream.flush()?;
        }
    }
    let mut reader = BufReader::new(stream);
    let accepted = accept_key(&read_header(&mut reader, "Sec-WebSocket-Key")?);
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Accept: {accepted}\r\n\r\n"
    );
    reader.get_mut().write_all(response.as_bytes())?;
    loop {
        let message = read_frame(&mut reader)?;
        reader.get_mut().write_all(&frame(&message, None))?;
    }
}
