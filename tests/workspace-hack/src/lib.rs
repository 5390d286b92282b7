//! Lets `cargo test -p PACKAGE` reuse the build of `cargo test --workspace`.
//!
//! Cargo enables the features that the selected packages ask for, so each selection would compile
//! its own copy of most dependencies. This package has no code. It asks for every dependency and
//! feature of the workspace, and is a development dependency of every other package. It therefore
//! has no effect on the released programs.
//!
//! The technique and its name come from [cargo-hakari](https://docs.rs/cargo-hakari). The test
//! `tests/tests/architecture/features.rs` names any line that the manifest lacks.

#![forbid(unsafe_code)]
