//! The daemon's configuration. In order of precedence, it comes from flags, `SHOAL_*` variables, a
//! TOML file and the defaults. It is validated once, and other code does not depend on a setting's
//! source. [`NodeConfig::load`] is the entry point.
//!
//! # Layers
//!
//! A module imports only from its own layer, without cycles, and from the layers before it:
//!
//! 1. `keys`, `values`, `layers`, `error` and `redact` describe the settings.
//! 2. `file`, `env` and `flags` read one source each, and `sources` merges them.
//! 3. `node_config` validates the result. `data_dir` and `disk` are independent of it.
//!
//! # Example
//!
//! ```
//! use shoal_config::NodeConfig;
//!
//! let args = ["node", "--listen", "127.0.0.1:4000"].map(Into::into);
//! let environment = [("SHOAL_LISTEN".into(), "127.0.0.1:5000".into())].into();
//! assert_eq!(NodeConfig::load(&args, &environment)?.listen.port(), 4000);
//! # Ok::<(), shoal_config::ConfigError>(())
//! ```

#![forbid(unsafe_code)]

#[cfg(unix)]
mod data_dir;
#[cfg(unix)]
mod data_version;
#[cfg(unix)]
mod disk;
mod env;
mod error;
mod file;
mod flags;
mod keys;
mod layers;
mod node_config;
mod redact;
mod sources;
mod values;

#[cfg(unix)]
pub use data_dir::{DataDir, DataDirError};
#[cfg(unix)]
pub use data_version::DataVersionError;
#[cfg(unix)]
pub use disk::{disk_space, disks};
pub use error::ConfigError;
pub use flags::command;
pub use node_config::{ApiTls, ConsulTls, LogFormat, NodeConfig, Start};
pub use redact::redact;
pub use values::{ApiListen, Engine, JoinTarget};

/// Fuzzing entry point for the configuration file parser.
#[cfg(fuzzing)]
pub fn fuzz_file(text: &str) {
    let _ = file::parse(std::path::Path::new("shoal.toml"), text);
}

#[cfg(test)]
mod tests;
