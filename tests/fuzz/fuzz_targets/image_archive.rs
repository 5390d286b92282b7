//! Fuzzes image archives from an untrusted node.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| shoal_runtime_docker::fuzz_archive(data));
