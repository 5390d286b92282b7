//! Fuzzes the framing of streams between nodes.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| shoal_net::fuzzing::frames(data));
