//! Loads projects from temporary directories, for tests.

use std::collections::BTreeSet;

use tempfile::TempDir;

use super::load::load_in;
use super::{Dialect, Project, Sources, project};

/// Creates a directory with files, which are given by path and text.
pub(crate) fn directory(files: &[(&str, &str)]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    dir
}

/// Converts a project in the Compose dialect.
pub(crate) fn compose_project(stack: &str, files: &[(&str, &str)]) -> (Project, TempDir) {
    let dir = directory(files);
    let environment = [("PWD".to_owned(), dir.path().display().to_string())].into();
    let sources = Sources {
        dialect: Dialect::Compose,
        name: Some(stack.to_owned()),
        environment,
        ..Sources::default()
    };

    let mut loaded = load_in(dir.path(), &sources).unwrap();
    (project(&mut loaded, stack, &BTreeSet::new()).unwrap(), dir)
}
