//! A position-dependent byte pattern for detecting lost, duplicated or reordered data.

use std::io::{Read, Write};

use anyhow::{Result, ensure};

/// Buffer size for reads and writes.
const CHUNK_BYTES: usize = 64 << 10;
/// Length of the repeating pattern. It is prime so that it does not align with common buffer sizes.
const PERIOD: u64 = 251;

fn fill(chunk: &mut [u8], from: u64) {
    for (byte, position) in chunk.iter_mut().zip(from..) {
        *byte = (position % PERIOD) as u8;
    }
}

/// Writes `count` bytes of the pattern, calling `progress` with the total written so far.
pub fn write(to: &mut impl Write, count: u64, progress: impl Fn(u64)) -> Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut sent = 0;
    while sent < count {
        let size = chunk.len().min(usize::try_from(count - sent)?);
        fill(&mut chunk[..size], sent);
        to.write_all(&chunk[..size])?;
        sent += size as u64;
        progress(sent);
    }
    Ok(())
}

/// Reads to EOF, verifies the pattern and returns the number of bytes.
///
/// # Errors
/// Returns an error if reading fails or a byte does not match.
pub fn check(from: &mut impl Read) -> Result<u64> {
    let (mut chunk, mut expected) = (vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
    let mut got = 0;
    loop {
        let count = from.read(&mut chunk)?;
        if count == 0 {
            return Ok(got);
        }
        fill(&mut expected[..count], got);
        ensure!(
            chunk[..count] == expected[..count],
            "the received data differs from the test pattern after byte {got}"
        );
        got += count as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_reordered_bytes_are_detected() {
        let mut whole = Vec::new();
        write(&mut whole, 200_000, |_| {}).unwrap();
        assert_eq!(check(&mut whole.as_slice()).unwrap(), 200_000);
        whole.remove(100_000);
        assert!(check(&mut whole.as_slice()).is_err());
        whole.swap(5, 6);
        assert!(check(&mut whole.as_slice()).is_err());
    }
}
