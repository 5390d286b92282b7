//! The checksum of IP, ICMP and TCP headers.

/// Computes the Internet checksum (RFC 1071) of `parts`. Only the last may have an odd length.
pub(crate) fn checksum(parts: &[&[u8]]) -> [u8; 2] {
    let word =
        |pair: &[u8]| u32::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or_default()]));
    let sum: u32 = parts.iter().flat_map(|part| part.chunks(2)).map(word).sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    (!u16::try_from(sum).unwrap_or(u16::MAX)).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_folds_carries_and_pads_the_last_byte() {
        // The example in RFC 1071.
        let bytes = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!([checksum(&[&bytes]), checksum(&[&bytes[..2], &[], &bytes[2..]])], [[0x22, 0x0d]; 2]);
        assert_eq!(checksum(&[&bytes, &[0x01]]), [0x21, 0x0d]);
        assert_eq!(checksum(&[&[0xff; 4], &[0, 1]]), [0xff, 0xfe]);
    }
}
