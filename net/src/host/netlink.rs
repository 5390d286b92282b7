//! Encodes and parses netfilter netlink (`NETLINK_NETFILTER`) messages and attributes.

use std::io::{self, Read as _};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

use crate::host::rtnetlink::retry_on_eintr;

/// Read timeout for kernel responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Receive buffer size, enough for any single read from the kernel.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

const NETLINK_HEADER_BYTES: usize = 16;
/// Offset of the attributes in a message body, after the family, version and resource ID.
pub(crate) const ATTRIBUTES_OFFSET: usize = 4;
const HEADER_BYTES: usize = NETLINK_HEADER_BYTES + ATTRIBUTES_OFFSET;
pub(crate) const ATTRIBUTE_HEADER_BYTES: usize = 4;
/// Mask that strips the flag bits from an attribute type.
const ATTRIBUTE_NUMBER: u16 = 0x3fff;

pub(crate) const ERROR: u16 = 2;
pub(crate) const DONE: u16 = 3;
pub(crate) const REQUEST: u16 = 1;
pub(crate) const ACKNOWLEDGE: u16 = 4;
pub(crate) const DUMP: u16 = 0x300;

pub(crate) fn open() -> io::Result<Socket> {
    let protocol = Protocol::from(libc::NETLINK_NETFILTER);
    let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW.cloexec(), Some(protocol))?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(socket)
}

pub(crate) fn receive(mut socket: &Socket, buffer: &mut [u8]) -> io::Result<usize> {
    retry_on_eintr(|| socket.read(buffer))
}

pub(crate) fn message(kind: u16, flags: u16, family: u8, attributes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER_BYTES + attributes.len()).unwrap_or(u32::MAX);
    let mut bytes = Vec::with_capacity(HEADER_BYTES + attributes.len());
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.extend([0; 8]);
    bytes.extend([family, 0, 0, 0]);
    bytes.extend(attributes);
    bytes
}

pub(crate) fn aligned(length: usize) -> usize {
    length.next_multiple_of(4)
}

/// Consumes the next message from `rest`. Returns its type and the payload after the netlink
/// header.
pub(crate) fn next_message<'a>(rest: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let length = usize::try_from(u32::from_ne_bytes(*rest.first_chunk()?)).ok()?;
    let message = rest.get(..length).filter(|message| message.len() >= NETLINK_HEADER_BYTES)?;
    *rest = rest.get(aligned(length)..).unwrap_or_default();
    Some((u16::from_ne_bytes([message[4], message[5]]), &message[NETLINK_HEADER_BYTES..]))
}

/// Converts the code of a netlink error message to a result. Code 0 is an acknowledgement.
pub(crate) fn error(body: &[u8]) -> io::Result<()> {
    match body.first_chunk().map(|code| i32::from_ne_bytes(*code)) {
        Some(0) => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        None => Err(io::Error::other("truncated netlink response")),
    }
}

/// Calls `visit` with the type and body of each message in one chunk of a dump. Returns whether the
/// dump is complete.
pub(crate) fn read_dump(mut piece: &[u8], mut visit: impl FnMut(u16, &[u8])) -> io::Result<bool> {
    while let Some((kind, body)) = next_message(&mut piece) {
        match kind {
            DONE => return Ok(true),
            ERROR => error(body)?,
            _ => visit(kind, body),
        }
    }
    Ok(false)
}

/// Encodes an attribute with its header and padding.
pub(crate) fn encode_attribute(number: u16, content: &[u8]) -> Vec<u8> {
    let length = u16::try_from(ATTRIBUTE_HEADER_BYTES + content.len()).unwrap_or(u16::MAX);
    let mut bytes = [length.to_ne_bytes(), number.to_ne_bytes()].concat();
    bytes.extend(content);
    bytes.resize(aligned(bytes.len()), 0);
    bytes
}

/// Consumes the next attribute from `rest`. Returns its type, its payload and its raw bytes
/// including the header.
pub(crate) fn next_attribute<'a>(rest: &mut &'a [u8]) -> Option<(u16, &'a [u8], &'a [u8])> {
    let head: [u8; ATTRIBUTE_HEADER_BYTES] = *rest.first_chunk()?;
    let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
    let whole = rest.get(..length).filter(|whole| whole.len() >= ATTRIBUTE_HEADER_BYTES)?;
    *rest = rest.get(aligned(length)..).unwrap_or_default();
    let number = u16::from_ne_bytes([head[2], head[3]]) & ATTRIBUTE_NUMBER;
    Some((number, &whole[ATTRIBUTE_HEADER_BYTES..], whole))
}

pub(crate) fn attribute(mut of: &[u8], wanted: u16) -> Option<&[u8]> {
    while let Some((number, content, _)) = next_attribute(&mut of) {
        if number == wanted {
            return Some(content);
        }
    }
    None
}
