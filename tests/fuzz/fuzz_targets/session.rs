//! Fuzzes a worker's dispatcher session, including the writes that the leader commits for it.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| shoal_actors::dispatcher::fuzzing::session(data));
