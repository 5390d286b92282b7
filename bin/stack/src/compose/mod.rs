//! Converts Compose files into API specifications, without contacting a node.
//!
//! Each file is parsed into a tree with line numbers (`tree`), its variables are substituted
//! (`variables`) and its short syntax is expanded (`canonical`). The files are then merged
//! (`merge`, `load`), and only then are the keys interpreted (`project`, `service`).
//!
//! Every stage follows one [`Dialect`]. The Compose dialect adds passes over all services (`aliases`,
//! `directives`, `build`, `defaults`), and collects errors instead of stopping at the first.

mod aliases;
mod budget;
mod build;
mod canonical;
mod command;
mod consent;
mod defaults;
mod dependencies;
mod deploy;
mod dialect;
mod directives;
mod discover;
mod environment;
mod error;
mod export;
mod fields;
mod host;
mod load;
mod merge;
mod mounted_contents;
mod mounts;
mod network_owners;
mod pre_start;
mod precedence;
mod project;
mod recovery;
mod rejection;
mod resolve;
mod scalar;
mod selection;
mod service;
pub mod sops;
mod stored;
mod tree;
mod unsupported;
mod untrusted;
mod variables;
mod volumes_from;
mod write;

#[cfg(test)]
mod dialect_tests;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

/// Separates the files in the input of [`fuzz`].
const FUZZ_SEPARATOR: &str = "\n#---\n";

/// Loads and converts a project in `directory`, and checks that its printed form round-trips.
///
/// `text` holds up to four files: a stack file, an override, `.env`, and `other`, which the first
/// two can include, extend or use as an `env_file`.
///
/// # Panics
/// Panics if the files cannot be written or the printed form does not round-trip.
pub fn fuzz(directory: &std::path::Path, text: &str) {
    let _ = load_untrusted(text).map(|mut it| project(&mut it, "app", &Default::default()));
    let mut parts = text.splitn(4, FUZZ_SEPARATOR);
    let store =
        |name: &str, text: &str| std::fs::write(directory.join(name), text).expect("a writable directory");
    for name in ["stack.yml", "override.yml", ".env", "other"] {
        store(name, parts.next().unwrap_or_default());
    }
    let files = vec![directory.join("stack.yml"), directory.join("override.yml")];
    let sources = Sources { files, dialect: Dialect::Compose, ..Sources::default() };
    let _ = load(&sources).map(|mut it| project(&mut it, "app", &Default::default()));

    let read = |names: &[&str]| {
        let files = names.iter().map(|name| directory.join(name)).collect();
        let environment =
            [("A", "a$b"), ("EMPTY", "")].map(|(name, value)| (name.into(), value.into())).into();
        let mut loaded = load(&Sources { files, environment, ..Sources::default() }).ok()?;
        let project = project(&mut loaded, "app", &std::collections::BTreeSet::new()).ok()?;
        let specs: Vec<_> = project.services.into_iter().map(|service| service.spec).collect();
        Some((loaded.to_yaml(), specs))
    };
    let Some((printed, specs)) = read(&["stack.yml", "override.yml"]) else { return };
    // The printed form has no aliases and more escapes, so it can exceed size limits even if the
    // input did not.
    if printed.len() < 64 << 10 && printed.lines().all(|line| line.len() < 1_000) {
        store("stack.yml", &printed);
        assert_eq!(read(&["stack.yml"]), Some((printed, specs)));
    }
}

pub use build::{Build, BuildSecret};
pub use defaults::ImageFacts;
pub use dialect::Dialect;
pub use error::{ComposeError, ComposeErrors, Location, SourcePosition};
pub use export::{Export, export};
pub use host::{Host, Plaintexts, Recording};
pub use load::{
    Identity, LoadedProject, Sources, identify, is_in_project, load, load_recorded, load_untrusted,
};
pub use mounts::ProjectMount;
pub use project::{
    Condition, Content, ContentSource, Extension, Grant, Kind, NamedVolume, Network, Project, STACK_LABEL,
    Service, checked_project, project,
};
pub(crate) use selection::ENV_FILE_FLAG;
pub use selection::{OmittedFlags, Selection};
pub use stored::{Findings, IsTracked, Stored};
pub(crate) use tree::parse_yaml;
pub use untrusted::{BYTES_MAX as UNTRUSTED_BYTES_MAX, FILE_NAME as UNTRUSTED_FILE_NAME};
pub(crate) use variables::Variables;
pub use variables::{VariableFile, parse_file as parse_variables};
