//! Fuzzes Raft messages and on-disk Raft records. The first byte selects which.
#![no_main]

use libfuzzer_sys::fuzz_target;
use shoal_raft::fuzzing;

fuzz_target!(|data: &[u8]| {
    let Some((what, rest)) = data.split_first() else { return };
    if what % 2 == 0 { fuzzing::message(rest) } else { fuzzing::record(rest) }
});
