//! Fuzzes Raft messages (if the first byte is even) and on-disk Raft records (if it is odd).
#![no_main]

use libfuzzer_sys::fuzz_target;
use shoal_raft::fuzzing;

fuzz_target!(|data: &[u8]| {
    let Some((what, rest)) = data.split_first() else { return };
    if what % 2 == 0 { fuzzing::message(rest) } else { fuzzing::record(rest) }
});
