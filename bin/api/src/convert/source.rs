//! Converts Git sources and their reports.

use shoal_api_types::v1;
use shoal_model::{Timestamp, parse_host};
use shoal_state::auth::check_token_name;
use shoal_state::sources::{Branches, CommitResult, Source};
use shoal_state::store::State;

use super::changes::Audience;
use super::release::drift;
use super::{check_count, short};
use crate::clock;
use crate::http::error::HttpError;

const URL_BYTES_MAX: usize = 1024;
const BRANCH_BYTES_MAX: usize = 255;
const COMMIT_BYTES_MAX: usize = 64;
const ERROR_BYTES_MAX: usize = 1024;
const BRANCHES_MAX: usize = 100;

/// Converts the settings that do not depend on the state.
pub(crate) fn source(request: &v1::SourceRequest) -> Result<Source, HttpError> {
    let source = Source {
        stack: request.stack.clone().unwrap_or_default(),
        url: request.url.clone().unwrap_or_default(),
        branch: request.branch.clone().unwrap_or_default(),
        is_previews: request.previews.unwrap_or_default(),
        is_check: request.check.unwrap_or_default(),
        is_administrator: request.administrator.unwrap_or_default(),
        webhook_host: request.webhook_host.as_deref().map(webhook_host).transpose()?,
        ..Source::default()
    };

    for name in [&source.stack, &source.service_name()] {
        check_token_name(name).map_err(|error| HttpError::field("Stack", error.to_string()))?;
    }
    check_url(&source.url)?;
    check_text("Branch", &source.branch, BRANCH_BYTES_MAX)?;

    if source.is_previews && source.is_administrator {
        return Err(HttpError::field("Administrator", "previews have only the rights of their tenant"));
    }
    let has_grants = request.grants.as_ref().is_some_and(|grants| !grants.is_empty());
    if has_grants && (source.is_previews || source.is_administrator) {
        return Err(HttpError::field("Grants", "not valid for previews or an administrator's source"));
    }
    Ok(source)
}

fn webhook_host(text: &str) -> Result<String, HttpError> {
    let host = parse_host(text).ok().filter(|host| !host.starts_with('*'));
    host.ok_or_else(|| HttpError::field("WebhookHost", "invalid host: expected a name without a wildcard"))
}

/// Every viewer can read the URL. Over HTTP, even a user's name can be a token.
fn check_url(url: &str) -> Result<(), HttpError> {
    check_text("URL", url, URL_BYTES_MAX)?;

    let (scheme, rest) = url.split_once("://").unwrap_or(("ssh", url));
    let login = rest.split('/').next().and_then(|authority| authority.rsplit_once('@'));
    if rest.contains('?') || login.is_some_and(|(user, _)| scheme != "ssh" || user.contains(':')) {
        return Err(HttpError::field("URL", "invalid URL: expected one without credentials or a query"));
    }
    Ok(())
}

fn check_text(path: &str, text: &str, bytes_max: usize) -> Result<(), HttpError> {
    if text.is_empty() || text.contains(char::is_control) {
        return Err(HttpError::field(path, "invalid value: expected a text without control characters"));
    }
    short(path, text, bytes_max)
}

/// Shortens a text from a repository, and replaces the characters that could control a terminal.
pub(crate) fn error_text(text: &str) -> String {
    let kept = text.char_indices().take_while(|(at, it)| at + it.len_utf8() <= ERROR_BYTES_MAX);
    kept.map(|(_, it)| if it.is_control() { ' ' } else { it }).collect()
}

pub(crate) fn branches(json: Vec<v1::SourceBranch>) -> Result<Branches, HttpError> {
    check_count("Branches", json.len(), BRANCHES_MAX)?;

    let mut branches = Branches::new();
    for v1::SourceBranch { name, commit, error } in json {
        check_text("Branches.Name", &name, BRANCH_BYTES_MAX)?;
        check_text("Branches.Commit", &commit, COMMIT_BYTES_MAX)?;
        branches.insert(name, CommitResult { commit, error: error.as_deref().map(error_text) });
    }
    Ok(branches)
}

pub(crate) fn source_json(state: &State, source: &Source, audience: Audience) -> v1::GitSource {
    let status = &source.status;
    let latest = state.releases().latest(&source.stack).filter(|_| source.deploys_stack());
    let current = latest.and_then(|_| state.releases().last_successful(&source.stack));

    let node_name = |id| state.node(id).map_or("(removed)", |node| node.name()).to_owned();
    let service = state.service_named(&source.service_name());
    let branches = status.branches.iter().map(|(name, result)| v1::SourceBranch {
        name: name.clone(),
        commit: result.commit.clone(),
        error: result.error.clone(),
    });

    v1::GitSource {
        name: source.name(),
        stack: source.stack.clone(),
        url: source.url.clone(),
        branch: source.branch.clone(),
        is_previews: source.is_previews,
        is_administrator: source.is_administrator,
        build_node: source.build_node.map(node_name).unwrap_or_default(),
        webhook_host: source.webhook_host.clone().unwrap_or_default(),
        service: source.service_name(),
        image: service.map(|it| it.spec.task.container.image.clone()).unwrap_or_default(),
        state: state_name(state, source, clock::now()).to_owned(),
        is_suspended: status.is_suspended || source.is_check,
        generation: status.generation,
        polled_at: status.polled_at.map(clock::text),
        error: status.error.clone(),
        branches: branches.collect(),
        commit: current.and_then(|release| release.commit.clone()).unwrap_or_default(),
        latest_release: latest.map_or(0, |release| release.number),
        drift: current.map(|release| drift(state, &release.stack, audience)).unwrap_or_default(),
    }
}

fn state_name(state: &State, source: &Source, now: Timestamp) -> &'static str {
    let status = &source.status;
    let has_failed =
        |result: &CommitResult| result.error.is_some() || has_failed_release(state, source, result);

    if source.is_stalled(now) {
        "stalled"
    } else if status.is_suspended || source.is_check {
        "suspended"
    } else if status.error.is_some() || status.branches.values().any(has_failed) {
        "failed"
    } else if status.polled_at.is_none() {
        "starting"
    } else {
        "ok"
    }
}

/// Returns whether a commit has releases, all of which have failed.
fn has_failed_release(state: &State, source: &Source, result: &CommitResult) -> bool {
    let releases = state.releases().of_stack(&source.stack);
    let mut own = releases.filter(|it| it.commit.as_ref() == Some(&result.commit)).peekable();

    source.deploys_stack() && own.peek().is_some() && own.all(|it| it.status.failure.is_some())
}
