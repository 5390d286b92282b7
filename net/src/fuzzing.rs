//! Fuzzing entry points for the decoders of network input.

use rustls::pki_types::CertificateDer;
use shoal_agent::dns::NameTable;

use crate::pki::identity::Identity;
use crate::transport::frame::Decoder;

/// Checks that frames decode the same in one piece and in chunks. The first byte is the chunk size.
pub fn frames(data: &[u8]) {
    let Some((cut, bytes)) = data.split_first() else { return };
    let mut whole = Decoder::default();
    whole.push(bytes);
    let at_once = drain(&mut whole);
    let mut decoder = Decoder::default();
    let mut piecewise = Vec::new();
    for piece in bytes.chunks(usize::from(*cut).max(1)) {
        decoder.push(piece);
        piecewise.extend(drain(&mut decoder));
    }
    assert_eq!(at_once, piecewise, "the result should not depend on how the input is split");
}

/// Decodes all complete frames up to the first error.
fn drain(decoder: &mut Decoder) -> Vec<(u16, Vec<u8>)> {
    std::iter::from_fn(|| decoder.next().ok().flatten())
        .map(|frame| (frame.kind as u16, frame.body))
        .collect()
}

pub fn certificate(data: &[u8]) {
    let _ = Identity::of(&CertificateDer::from(data));
}

/// Checks that chitchat survives a sequence of gossip messages, each with a two-byte length prefix.
pub fn gossip(data: &[u8]) {
    crate::gossip::harness::fuzz(data);
}

/// Fuzzes HTTP tracking on a mesh connection. The first byte splits the input into request and
/// response bytes, and the second sets the chunk size.
pub fn exchanges(data: &[u8]) {
    let [at, cut, bytes @ ..] = data else { return };
    let (asked, responded) = bytes.split_at(bytes.len() * usize::from(*at) / 256);
    crate::mesh::http::fuzz(asked, responded, usize::from(*cut));
}

/// Fuzzes the ingress's handling of a client's bytes. The first byte selects the stage, and how the
/// client has connected.
pub fn ingress(data: &[u8]) {
    let Some((flags, bytes)) = data.split_first() else { return };
    crate::mesh::fuzz_ingress(*flags, bytes);
}

/// Fuzzes the DNS server's handling of one message.
pub fn names(data: &[u8], table: &NameTable) {
    crate::dns::fuzz(data, table);
    crate::dns::entry::fuzz(data);
}

/// Fuzzes the decoding of overlay network packets. The first byte sets the chunk size.
pub fn packets(data: &[u8]) {
    let Some((cut, bytes)) = data.split_first() else { return };
    crate::overlay::fuzz(bytes, usize::from(*cut));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_accept_short_input() {
        for data in [&b""[..], b"\x02GET / HTTP/1.1\r\nHost: a.test\r\n\r\n"] {
            for target in [frames, certificate, gossip, exchanges, ingress, packets] {
                target(data);
            }
            names(data, &NameTable::default());
        }
    }
}
