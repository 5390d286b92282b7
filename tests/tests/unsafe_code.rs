//! Checks that every package either needs `unsafe` or forbids it.

use std::path::Path;

use cargo_metadata::{MetadataCommand, Target};

/// The packages that make calls for which neither `rustix` nor `nix` has a safe function.
const USE_UNSAFE: [&str; 8] = [
    "shoal",                 // malloc_trim
    "shoal-benchmarks",      // netlink addresses
    "shoal-cli",             // pre_exec, dl_iterate_phdr
    "shoal-net",             // ioctl, sched_setscheduler, descriptor registration
    "shoal-runtime-docker",  // ioctl
    "shoal-runtime-process", // pre_exec, real-time signals
    "shoal-sim",             // replacements for the C library's clock and random numbers
    "shoal-tests",           // ioctl
];

const FORBID: [&str; 2] = ["#![forbid(unsafe_code)]", "#![cfg_attr(not(test), forbid(unsafe_code))]"];

fn read(file: &Path) -> String {
    std::fs::read_to_string(file).expect("failed to read a source file")
}

/// Returns whether the Rust files at `path` contain `unsafe` code outside their tests.
fn has_unsafe(path: &Path) -> bool {
    if path.file_stem().is_some_and(|name| name.to_string_lossy().ends_with("tests")) {
        return false;
    }
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flatten().any(|entry| has_unsafe(&entry.path()));
    }
    path.extension().is_some_and(|extension| extension == "rs") && {
        let text = read(path);
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        ["unsafe {", "unsafe fn ", "unsafe impl", "unsafe extern "].iter().any(|usage| code.contains(usage))
    }
}

fn forbids_unsafe(target: &Target) -> bool {
    read(target.src_path.as_std_path()).lines().any(|line| FORBID.contains(&line))
}

#[test]
fn packages_without_unsafe_code_forbid_it() {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml");
    let metadata = MetadataCommand::new()
        .manifest_path(manifest)
        .no_deps()
        .exec()
        .expect("failed to run cargo metadata");
    let mut problems = Vec::new();
    for package in metadata.workspace_packages() {
        if USE_UNSAFE.contains(&package.name.as_str()) {
            if !has_unsafe(package.manifest_path.with_file_name("src").as_std_path()) {
                problems.push(format!("{} has no unsafe code: remove it from USE_UNSAFE", package.name));
            }
            continue;
        }
        let targets = package.targets.iter().filter(|target| target.is_lib() || target.is_bin());
        for target in targets.filter(|target| !forbids_unsafe(target)) {
            problems.push(format!("{} lacks {}", target.src_path, FORBID[0]));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
