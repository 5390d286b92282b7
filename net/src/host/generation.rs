//! Reads the nftables generation ID, which the kernel increments whenever any program changes the
//! ruleset. The query is fast regardless of the number of rules.

use std::io;

use crate::host::netlink::{
    ATTRIBUTES_OFFSET, BUFFER_BYTES, ERROR, REQUEST, attribute, error, message, next_message, open, receive,
};

const SUBSYSTEM: u16 = 10 << 8;
const NEW_GENERATION: u16 = SUBSYSTEM | 15;
const GET_GENERATION: u16 = SUBSYSTEM | 16;
const GENERATION_ID: u16 = 1;

/// Returns the current generation ID.
///
/// # Errors
/// Returns an error if the netlink request fails or times out.
pub(crate) fn current_generation() -> io::Result<u32> {
    let socket = open()?;
    socket.send(&message(GET_GENERATION, REQUEST, 0, &[]))?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let count = receive(&socket, &mut buffer)?;
    read(&buffer[..count])
}

fn read(mut response: &[u8]) -> io::Result<u32> {
    while let Some((kind, body)) = next_message(&mut response) {
        match kind {
            NEW_GENERATION => {
                let number = attribute(body.get(ATTRIBUTES_OFFSET..).unwrap_or_default(), GENERATION_ID);
                let number = number.and_then(|bytes| <[u8; 4]>::try_from(bytes).ok());
                return number
                    .map(u32::from_be_bytes)
                    .ok_or_else(|| io::Error::other("the netlink response has no generation ID"));
            }
            ERROR => error(body)?,
            _ => {}
        }
    }
    Err(io::Error::other("no netlink response from the kernel"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_id_is_parsed_from_response() {
        let response = message(NEW_GENERATION, 0, 0, &[8, 0, 1, 0, 0, 0, 2, 7]);
        let (other, short) = (
            message(NEW_GENERATION + 9, 0, 0, &[]),
            message(NEW_GENERATION, 0, 0, &[6, 0, 1, 0, 1, 1, 0, 0]),
        );
        assert_eq!(read(&[other.clone(), response].concat()).unwrap(), 519);
        assert!(read(&short).is_err() && read(&other).is_err() && read(&[]).is_err());
        let refused = message(ERROR, 0, 0, &[]);
        assert!(read(&refused).is_err());
    }
}
