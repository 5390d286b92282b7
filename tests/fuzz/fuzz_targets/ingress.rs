//! Fuzzes the ingress's checks of a request's host, path, route, framing and caller.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| shoal_net::fuzzing::ingress(data));
