//! A hash that is the same in all versions and on all hosts. It does not resist an attacker.

/// Computes the 32-bit FNV-1a hash of `bytes`.
#[must_use]
pub fn fnv1a<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u32 {
    bytes.into_iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

#[cfg(test)]
mod tests {
    #[test]
    fn hash_matches_the_published_value() {
        assert_eq!(super::fnv1a(b"foobar"), 0xbf9c_f968);
    }
}
