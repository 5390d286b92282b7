//! Fuzzes a running manager with messages of every kind from a cluster member.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| shoal_sim::fuzzing::node(data));
