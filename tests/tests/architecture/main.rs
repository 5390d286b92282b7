//! Enforces the architecture: the dependencies between packages, the absence of import cycles
//! inside them, and the size of files.

mod cycles;
mod files;
mod imports;
mod modules;
mod packages;
mod tokens;
