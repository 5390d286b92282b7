//! Fuzzes stack files: parsing, interpolation, merging and conversion into service specs.
#![no_main]

use std::path::PathBuf;
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

/// Scratch directory, on `/dev/shm` if available.
static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
    let memory = PathBuf::from("/dev/shm");
    let parent = if memory.is_dir() { memory } else { std::env::temp_dir() };
    let directory = parent.join(format!("shoal-fuzz-{}", std::process::id()));
    std::fs::create_dir_all(&directory).expect("failed to create the scratch directory");
    directory
});

fuzz_target!(|text: &str| shoal_stack::compose::fuzz(&DIRECTORY, text));
