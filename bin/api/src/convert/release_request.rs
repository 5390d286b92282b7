//! Validates and converts the parts of a release that Docker's API does not have.

use std::collections::BTreeMap;

use shoal_api_types::{self as types, v1};
use shoal_model::labels::PRIVILEGED;
use shoal_model::one_off::Overrides;
use shoal_model::release::{Condition, ProjectSettings};
use shoal_model::{ContentKind, Quoted};
use shoal_state::store::State;

use super::check_count;
use super::service::{registry_auth, service_spec_with_warnings};
use crate::http::error::HttpError;

/// Maximum number of services, and of each other kind of object.
const OBJECTS_MAX: usize = 1_000;
const PRE_START_MAX: usize = 16;
/// Maximum length of a stack's name, a service's key and a commit.
const WORD_BYTES_MAX: usize = 128;
const SETTINGS_BYTES_MAX: usize = 64 << 10;

/// Checks the fields that belong to no object.
pub(crate) fn check_request(stack: &str, request: &v1::ReleaseRequest) -> Result<(), HttpError> {
    check_word("name", stack)?;
    request.commit.iter().try_for_each(|commit| check_word("Commit", commit))?;

    check_count("Services", request.services.as_ref().map_or(0, Vec::len), OBJECTS_MAX)?;
    check_count("Networks", request.networks.as_ref().map_or(0, Vec::len), OBJECTS_MAX)?;
    check_count("Secrets", request.secrets.as_ref().map_or(0, Vec::len), OBJECTS_MAX)?;
    check_count("Configs", request.configs.as_ref().map_or(0, Vec::len), OBJECTS_MAX)
}

pub(crate) fn project_settings(json: &v1::ProjectSettings) -> Result<ProjectSettings, HttpError> {
    let entries = json.paths.iter().chain(&json.routes).chain(&json.backups);
    let selected = json.selection.keys().chain(json.selection.values().flatten());
    let texts = entries.flat_map(<[&String; 2]>::from).chain(selected);
    if texts.map(|text| text.len() + 1).sum::<usize>() > SETTINGS_BYTES_MAX {
        return Err(HttpError::field(
            "Project",
            format!("too large: expected at most {SETTINGS_BYTES_MAX} bytes"),
        ));
    }

    let mut settings = ProjectSettings {
        is_copy: json.is_copy,
        routes: json.routes.clone(),
        backups: json.backups.clone(),
        selection: json.selection.clone(),
        ..ProjectSettings::default()
    };
    for (path, name) in &json.paths {
        if !settings.add_path(path, name) {
            let problem = format!("invalid kind {}: expected files, disposable or volume", Quoted(name));
            return Err(HttpError::field("Project.Paths", problem));
        }
    }
    Ok(settings)
}

pub(crate) fn check_key(key: &str) -> Result<(), HttpError> {
    check_word("Key", key)
}

/// Requires a text that is safe to print in a terminal or a notification.
pub(crate) fn check_word(path: &str, word: &str) -> Result<(), HttpError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if (1..=WORD_BYTES_MAX).contains(&word.len()) && word.chars().all(is_allowed) {
        return Ok(());
    }

    let expected = format!("expected 1 to {WORD_BYTES_MAX} letters, digits and - _ .");
    Err(HttpError::field(path, format!("invalid value {}: {expected}", Quoted(word))))
}

pub(crate) fn needs(service: &v1::ReleaseService) -> Result<BTreeMap<String, Condition>, HttpError> {
    let need = |(key, name): (&String, &String)| {
        check_word("DependsOn", key)?;
        let condition = Condition::ALL.into_iter().find(|it| it.as_str() == name).ok_or_else(|| {
            let expected = Condition::ALL.map(Condition::as_str).join(", ");
            HttpError::field(
                "DependsOn",
                format!("invalid condition {}: expected one of {expected}", Quoted(name)),
            )
        })?;
        Ok((key.clone(), condition))
    };

    service.depends_on.iter().flatten().map(need).collect()
}

/// Gives each secret and config without an ID that of its current version.
pub(crate) fn bind_contents(spec: &mut types::ServiceSpec, state: &State) -> Result<(), HttpError> {
    let Some(container) = spec.task_template.as_mut().and_then(|it| it.container_spec.as_mut()) else {
        return Ok(());
    };

    let current = |field: &str, kind: ContentKind, name: Option<&str>| {
        let name = name.unwrap_or_default();
        let newest = state.content_versions(kind, name).first().copied();
        let found = newest.or_else(|| state.contents(kind).find(|it| it.spec.name == name));

        found.map(|content| content.id.to_string()).ok_or_else(|| {
            let problem = format!(
                "{kind} {name} not found: check the name with `shoal {kind} ls` (stacks add the prefix \
                 STACK_), or run `shoal {kind} create {name} FILE`"
            );
            HttpError::not_found(format!("Spec.TaskTemplate.ContainerSpec.{field}: {problem}"))
        })
    };

    for secret in container.secrets.iter_mut().flatten().filter(|it| it.secret_id.is_none()) {
        secret.secret_id = Some(current("Secrets", ContentKind::Secret, secret.secret_name.as_deref())?);
    }
    for config in container.configs.iter_mut().flatten().filter(|it| it.config_id.is_none()) {
        config.config_id = Some(current("Configs", ContentKind::Config, config.config_name.as_deref())?);
    }
    Ok(())
}

/// Converts the `pre_start` commands of a valid `service`.
pub(crate) fn pre_start(
    commands: &[v1::PreStart],
    service: &types::ServiceSpec,
    state: &State,
) -> Result<Vec<Overrides>, HttpError> {
    check_count("PreStart", commands.len(), PRE_START_MAX)?;

    let convert = |(step, json): (usize, &v1::PreStart)| {
        command(json.clone(), service.clone(), state).map_err(|error| {
            let problem = types::terms::reword(&error.message);
            HttpError { status: error.status, message: format!("PreStart.{step}: {problem}") }
        })
    };
    commands.iter().enumerate().map(convert).collect()
}

fn command(
    json: v1::PreStart,
    mut service: types::ServiceSpec,
    state: &State,
) -> Result<Overrides, HttpError> {
    let overrides = Overrides {
        command: json.command.clone().unwrap_or_default(),
        image: json.image.clone().unwrap_or_default(),
        registry_auth: registry_auth("RegistryAuth", json.registry_auth.as_deref().map(str::as_bytes))?,
        env: json.env.clone().unwrap_or_default(),
        user: json.user.clone().unwrap_or_default(),
        dir: json.working_dir.clone().unwrap_or_default(),
        privileged: json.privileged.unwrap_or_default(),
        resolved_image: None,
        uploaded_image: [].into(),
    };

    let container = service.task_template.get_or_insert_default().container_spec.get_or_insert_default();
    let image = json.image.filter(|it| !it.is_empty()).or_else(|| container.image.clone());
    if overrides.command.is_empty() && image == container.image {
        return Err(HttpError::field("Command", "missing value: the step would start the service itself"));
    }

    // The values follow the same rules as those of a service.
    container.image = image;
    container.args = json.command;
    container.env = json.env;
    container.user = json.user;
    container.dir = json.working_dir;
    if overrides.privileged {
        container.labels.get_or_insert_default().insert(PRIVILEGED.key.to_owned(), true.to_string());
    }
    service_spec_with_warnings(service, state).map(|_| overrides)
}
