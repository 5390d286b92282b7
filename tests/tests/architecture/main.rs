//! Enforces the architecture: the dependencies between packages, the absence of import cycles
//! inside them, the size of files, and the layouts of released formats.

mod cycles;
mod features;
mod files;
mod gate;
mod imports;
mod layouts;
mod marks;
mod modules;
mod packages;
#[path = "../../releases/released.rs"]
mod released;
mod timings;
mod tokens;
