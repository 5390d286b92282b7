//! Fuzzes the dashboard's terminal emulator with container output. The first byte selects the
//! terminal size and the size of the output chunks. Run with `-malloc_limit_mb=20`.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    if let [first, output @ ..] = data {
        shoal_dashboard::fuzzing::terminal(*first == u8::MAX, usize::from(*first) + 1, output);
    }
});
