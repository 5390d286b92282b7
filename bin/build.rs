//! Tells the linker to put the code that a worker runs side by side, in the program that is shipped.
//!
//! The kernel maps code in pieces of 64 KiB or more. A worker runs a third of `node`; strewn over the file, that makes nearly all of it resident.

use std::env::var;

fn main() {
    println!("cargo::rerun-if-changed=worker.ld");
    // Only `dist` is optimised for size. Other profiles have other functions, and shall link at once.
    if var("OPT_LEVEL").is_ok_and(|level| level == "z")
        && let Ok(folder) = var("CARGO_MANIFEST_DIR")
    {
        println!("cargo::rustc-link-arg-bin=node=-T{folder}/worker.ld");
    }
}
