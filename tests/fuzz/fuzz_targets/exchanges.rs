//! Fuzzes the routing mesh's tracking of HTTP requests and responses on a connection.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| shoal_net::fuzzing::exchanges(data));
