//! Validates and converts the variables of stacks, and the inputs of releases.

use std::collections::BTreeMap;

use shoal_api_types::v1;
use shoal_model::Quoted;
use shoal_model::release::{Code, Input, InputFiles};
use shoal_model::variables::{Key, Usage, VARIABLES_BYTES_MAX, Variable, Variables};

use crate::http::error::HttpError;

/// Maximum length of a variable's name or path, a commit's subject and a person.
const TEXT_BYTES_MAX: usize = 255;

pub(crate) fn variables(field: &str, json: &v1::StackVariables) -> Result<Variables, HttpError> {
    let mut variables =
        Variables { is_complete: json.is_complete, is_edited: json.is_edited, ..Variables::default() };

    for (path, set) in &json.sets {
        check_text(field, path)?;
        let converted = variables.sets.entry(path.clone()).or_default();

        for (name, v1::Variable { value, is_override }) in set {
            check_text(field, name)?;
            if name.is_empty() || name.contains(['=', ' ']) {
                let problem = format!("invalid name {}: expected a word without =", Quoted(name));
                return Err(HttpError::field(field, problem));
            }
            if value.contains('\0') {
                return Err(HttpError::field(
                    field,
                    format!("invalid value of {name}: expected no NUL byte"),
                ));
            }
            converted.insert(name.clone(), Variable { value: value.clone(), is_override: *is_override });
        }
    }

    if variables.bytes() > VARIABLES_BYTES_MAX {
        let limit = VARIABLES_BYTES_MAX >> 10;
        return Err(HttpError::field(
            field,
            format!("too large: expected at most {limit} KiB. Use secrets for files"),
        ));
    }
    Ok(variables)
}

/// Requires a text that is safe to print in a terminal or a notification.
pub(crate) fn check_text(field: &str, text: &str) -> Result<(), HttpError> {
    if text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control) {
        return Ok(());
    }

    let expected = format!("expected at most {TEXT_BYTES_MAX} bytes without control characters");
    Err(HttpError::field(field, format!("invalid text {}: {expected}", Quoted(text))))
}

pub(crate) fn variables_json(variables: &Variables, version: u64) -> v1::StackVariables {
    let set = |set: &BTreeMap<String, Variable>| {
        let json = |it: &Variable| v1::Variable { value: it.value.clone(), is_override: it.is_override };
        set.iter().map(|(name, variable)| (name.clone(), json(variable))).collect()
    };

    v1::StackVariables {
        version,
        sets: variables.sets.iter().map(|(path, it)| (path.clone(), set(it))).collect(),
        is_complete: variables.is_complete,
        is_edited: variables.is_edited,
    }
}

pub(crate) fn code(json: &v1::ReleaseCode) -> Result<Code, HttpError> {
    let v1::ReleaseCode { subject, has_uncommitted_changes, person } = json.clone();

    check_text("Code.Subject", &subject)?;
    check_text("Code.Person", &person)?;
    Ok(Code { subject, has_uncommitted_changes, person })
}

pub(crate) fn code_json(code: &Code) -> v1::ReleaseCode {
    let Code { subject, has_uncommitted_changes, person } = code.clone();
    v1::ReleaseCode { subject, has_uncommitted_changes, person }
}

/// The size of a release limits that of its files.
pub(crate) fn input(json: &v1::ReleaseInput) -> Result<Input, HttpError> {
    let keys = json.used_names.iter().flat_map(|(path, names)| names.iter().map(|name| Key::new(path, name)));
    let files = json.files.clone().map(|files| {
        let v1::InputFiles { directory, compose_files, variable_files, profiles, texts, environment } = files;
        InputFiles { directory, compose_files, variable_files, profiles, texts, environment }
    });

    Ok(Input {
        files,
        variables: variables("Input.Variables", &json.variables)?,
        usage: Usage { keys: keys.collect(), sets: json.used_sets.clone() },
    })
}

pub(crate) fn input_json(input: &Input) -> v1::ReleaseInput {
    let files = input.files.clone().map(|files| {
        let InputFiles { directory, compose_files, variable_files, profiles, texts, environment } = files;
        v1::InputFiles { directory, compose_files, variable_files, profiles, texts, environment }
    });

    let mut json = v1::ReleaseInput {
        files,
        variables: variables_json(&input.variables, 0),
        used_names: BTreeMap::new(),
        used_sets: input.usage.sets.clone(),
    };
    for Key { path, name } in &input.usage.keys {
        json.used_names.entry(path.clone()).or_default().insert(name.clone());
    }
    json
}
