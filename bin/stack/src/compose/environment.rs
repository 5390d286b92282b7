//! Converts a service's `environment` and `env_file`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;

use super::discover::credentials_file;
use super::error::Result;
use super::fields::{At, Fields};
use super::project::{Context, unreadable};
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
                None => context.variables.get(&key),
                Some("") if !context.dialect.is_compose() => context.variables.in_environment(&key),
                Some(_) => None,
            };
            // A key without a value unsets the image's variable.
            let line =
                inherited.or(value.as_deref()).map_or_else(|| key.clone(), |value| format!("{key}={value}"));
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

    let file = credentials_file(Path::new(path), context.host, context.variables);
    let path = &*file.to_string_lossy();
    let text = match context.host.read_text(&file, context.budget) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !is_required => {
            return Ok(EnvEntries::new());
        }
        read => read.map_err(|error| unreadable(at, path, &error))?,
    };
    let lines = match is_raw {
        true => read_raw_file(&text, context.budget),
        false => read_file(&text, context.variables, context.budget),
    };
    let lines = lines.map_err(|(line, problem)| at.error(format!("{path}:{line}: {problem}")))?;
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
