//! Converts a service's `environment` and `env_file`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;
use shoal_model::variables::{DEFAULT_FILE, Key, PROJECT};

use super::discover::credentials_file;
use super::error::{ComposeError, Result};
use super::fields::{At, Fields};
use super::project::{Context, unreadable};
use super::stored::Stored;
use super::tree::Data;
use super::variables::{EnvEntries, read_file, read_raw_file};
use crate::json::edit_list;

/// Builds the environment from `env_file` and then `environment`.
pub(super) fn environment(
    context: &mut Context<'_>,
    spec: &mut Value,
    fields: &mut Fields<'_>,
) -> Result<()> {
    let environment = fields.take("environment");
    let mut own = EnvEntries::new();
    for (key, at) in environment.as_ref().map(At::entries).transpose()?.unwrap_or_default() {
        let value = (at.node.data != Data::Null).then(|| at.value(&mut context.warnings));
        own.push((key.to_owned(), value.transpose()?));
    }

    let files = fields.items("env_file")?;
    let mut sources: Vec<_> = env_files(context, &files, &own)?.into_iter().zip(files).collect();
    sources.extend(environment.map(|at| (own, at)));

    let mut all = BTreeMap::new();
    for (lines, at) in sources {
        for (key, value) in lines {
            let inherited = match value.as_deref() {
                None => context.variables.read(&key),
                Some("") if !context.dialect.is_compose() => {
                    context.variables.in_environment(&key).map(str::to_owned)
                }
                Some(_) => None,
            };
            // A key without a value unsets the image's variable.
            let line = inherited.or(value).map_or_else(|| key.clone(), |value| format!("{key}={value}"));
            context.spend(&at, line.len())?;
            all.insert(key, context.literal(line));
        }
    }
    let lines: BTreeSet<String> = all.into_values().collect();
    edit_list(spec, "TaskTemplate/ContainerSpec/Env", |list| list.extend(lines.into_iter().map(Value::from)));
    Ok(())
}

/// Reads a service's files. Each can use the variables of earlier ones, but the project cannot. In the
/// Compose dialect, they can also use the service's `own` variables.
fn env_files(context: &mut Context<'_>, files: &[At<'_>], own: &EnvEntries) -> Result<Vec<EnvEntries>> {
    let Some(first) = files.first() else { return Ok(Vec::new()) };
    let scope = context.variables.enter(context.budget).map_err(|problem| first.error(problem))?;
    for (key, value) in own {
        if let Some(value) = value
            && context.dialect.is_compose()
            && context.variables.get(key).is_none()
        {
            context.variables.fix(key, value);
        }
    }

    let all: Result<Vec<_>> = files.iter().map(|file| env_file(context, file)).collect();
    context.variables.leave(scope);

    let mut all = all?;
    for lines in &mut all {
        lines.retain(|(key, value)| value.is_some() || context.variables.get(key).is_some());
    }
    Ok(all)
}

/// Reads an `env_file` entry. Quotes and variables are interpreted, unless its format is `raw`. In a
/// stack file, the short syntax is raw, as in the Docker CLI.
fn env_file(context: &mut Context<'_>, at: &At<'_>) -> Result<EnvEntries> {
    let is_short = at.node.as_text().is_some();
    let (path, is_required, is_raw) = if is_short {
        (at.text()?, true, !context.dialect.is_compose())
    } else {
        let mut fields = at.fields()?;
        let path = fields.take("path").ok_or_else(|| at.error("path is missing"))?.text()?;
        let is_required = fields.take("required").map(|at| at.flag()).transpose()?.unwrap_or(true);
        let is_raw = fields.take("format").map(|at| at.text()).transpose()? == Some("raw");
        fields.finish()?;
        (path, is_required, is_raw)
    };

    let actual = credentials_file(Path::new(path), context.host, context.variables);
    let file = EnvFile { at, path: &actual, is_required, is_raw };
    if let Some(stored) = context.variables.ledger.stored.clone().filter(|it| !(it.is_tracked)(&actual)) {
        let set = context.variables.ledger.name_of(Path::new(path));
        return file.untracked(context, &stored, &set);
    }

    let text = match context.read_text(&actual) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !is_required => {
            return Ok(EnvEntries::new());
        }
        read => read.map_err(|error| file.unreadable(&error))?,
    };
    let mut lines = file.parse(context, &text)?;
    apply_stored(context, Path::new(path), &mut lines);

    let looks_interpreted = |value: &String| value.starts_with(['"', '\'']) || value.contains("${");
    if is_short
        && is_raw
        && let Some((key, _)) = lines.iter().find(|(_, value)| value.as_ref().is_some_and(looks_interpreted))
    {
        let problem = format!(
            "the value of {key} keeps its quotes and ${{…}}: use the `path: FILE` syntax to interpret them"
        );
        context.warn(at, &problem);
    }
    Ok(lines)
}

/// Compares a tracked file with the variables that the stack stores for its path.
fn apply_stored(context: &mut Context<'_>, path: &Path, lines: &mut EnvEntries) {
    let ledger = &mut context.variables.ledger;
    let set = ledger.name_of(path);
    let Some(stored) = &ledger.stored else { return };

    let findings = &mut ledger.findings;
    findings.usage.keys.extend(lines.iter().map(|(name, _)| Key::new(&set, name)));

    for (name, variable) in stored.variables.sets.get(&set).into_iter().flatten() {
        let key = Key::new(&set, name);
        let written = lines.iter().rfind(|(other, _)| other == name).and_then(|(_, value)| value.as_ref());
        let differs = written != Some(&variable.value);

        if variable.is_override {
            findings.overriding.extend((differs && written.is_some()).then(|| key.clone()));
            findings.variables.set(&key, Some(variable.clone()));
            findings.usage.keys.insert(key);
            lines.push((name.clone(), Some(variable.value.clone())));
        } else {
            findings.superseded.insert(key, differs);
        }
    }
}

struct EnvFile<'a> {
    at: &'a At<'a>,
    path: &'a Path,
    is_required: bool,
    is_raw: bool,
}

impl EnvFile<'_> {
    fn unreadable(&self, error: &std::io::Error) -> ComposeError {
        unreadable(self.at, &self.path.to_string_lossy(), error)
    }

    fn parse(&self, context: &mut Context<'_>, text: &str) -> Result<EnvEntries> {
        let lines = match self.is_raw {
            true => read_raw_file(text, context.budget),
            false => read_file(text, context.variables, context.budget),
        };
        lines.map_err(|(line, problem)| self.at.error(format!("{}:{line}: {problem}", self.path.display())))
    }

    /// Returns the variables of the stored `set`, with those of the file if it is read.
    fn untracked(&self, context: &mut Context<'_>, stored: &Stored, set: &str) -> Result<EnvEntries> {
        let exists = context.host.has_file(self.path);
        let is_read = exists && stored.reads_files();
        let ledger = &mut context.variables.ledger;
        ledger.findings.untracked_files.extend(exists.then(|| ledger.name_of(self.path)));

        let earlier = stored.variables.sets.get(set);
        if earlier.is_none() && !is_read {
            // `shoal env` puts the variables of `.env` into one set, which serves both of its uses.
            if let Some(project) = stored.variables.sets.get(PROJECT).filter(|_| set == DEFAULT_FILE) {
                ledger.findings.usage.sets.insert(PROJECT.to_owned());
                return Ok(project.iter().map(|(name, it)| (name.clone(), Some(it.value.clone()))).collect());
            }
            if self.is_required {
                return Err(self.missing(context, set, exists));
            }
        }

        let mut all = earlier.cloned().unwrap_or_default();
        if is_read {
            for (name, value) in self.local_values(context)? {
                if stored.files_replace() || earlier.is_none_or(|it| !it.contains_key(&name)) {
                    all.entry(name).or_default().value = value;
                }
            }
        }

        let findings = &mut context.variables.ledger.findings;
        findings.usage.sets.insert(set.to_owned());
        findings.shared_sets.extend((is_read && self.path.ends_with(set)).then(|| set.to_owned()));

        let known = findings.variables.sets.entry(set.to_owned()).or_default();
        if let Some((name, _)) =
            all.iter().find(|(name, it)| known.get(*name).is_some_and(|old| old.value != it.value))
        {
            return Err(self.at.error(format!(
                "{name} in {set} has another value for another service, so the stack cannot store it: move it \
                 to `environment`"
            )));
        }
        known.extend(all.clone());

        for (name, variable) in &all {
            context.variables.define(name, &variable.value);
        }
        Ok(all.into_iter().map(|(name, variable)| (name, Some(variable.value))).collect())
    }

    fn local_values(&self, context: &mut Context<'_>) -> Result<Vec<(String, String)>> {
        let text =
            context.host.read_text(self.path, context.budget).map_err(|error| self.unreadable(&error))?;

        // The results are stored, so the project does not depend on the variables that they contain.
        let findings = context.variables.ledger.findings.clone();
        let lines = self.parse(context, &text);
        context.variables.ledger.findings = findings;

        let complete = |(name, value): (String, Option<String>)| {
            let value = value.or_else(|| Some(context.variables.get(&name)?.to_owned()))?;
            Some((name, value))
        };
        Ok(lines?.into_iter().filter_map(complete).collect())
    }

    fn missing(&self, context: &Context<'_>, set: &str, exists: bool) -> ComposeError {
        if let Err(error) = context.host.read_data(self.path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return self.unreadable(&error);
        }

        let state = if exists { "is ignored" } else { "does not exist" };
        let scope = if context.variables.is_preview {
            "--previews".to_owned()
        } else {
            format!("-p {}", context.stack)
        };
        let flag = if set == DEFAULT_FILE { scope } else { format!("{scope} --file {set}") };
        self.at.error(format!(
            "{set} {state}, and the stack has no variables for it: run `shoal env import {flag} FILE`"
        ))
    }
}
