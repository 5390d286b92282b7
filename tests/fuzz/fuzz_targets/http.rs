//! Fuzzes API request bodies. An accepted service spec must survive a JSON round trip.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| shoal_api::fuzzing::body(data));
