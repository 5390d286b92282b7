//! Fuzzes Go templates in service specs, secrets and configs. Run with `-malloc_limit_mb=20`.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|source: &str| shoal_api::fuzz_parsers::template(source));
