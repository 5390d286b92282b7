//! The editor's actions. `preview` turns the text into a sealed plan, and `apply` submits that plan,
//! which changes either everything that was shown or nothing.

use std::time::Duration;

use shoal_api::extension::{HttpError, Permission, escape};
use shoal_api_types::v1::Plan;
use shoal_api_types::v1::operations::ApplyPlan;
use shoal_model::ContentKind;
use shoal_stack::api::{Transport as _, warnings};
use shoal_stack::changes::Changes;
use shoal_stack::compose::{ComposeError, ContentSource, Kind, Project};
use shoal_stack::objects::check_name;
use shoal_stack::versions::number_of;
use shoal_state::store::State;

use super::plan::Preview;
use super::{NEW, editor, source};
use crate::api::{Client, http_error};
use crate::links;
use crate::pages::{Outcome, contents};
use crate::visit::Visit;

const PREVIEW_TIMEOUT: Duration = Duration::from_secs(45);

/// Performs an action of the editor for `stack`, or for a new one.
pub(crate) async fn perform(visit: &Visit, stack: Option<&str>) -> Result<Outcome, HttpError> {
    if visit.action() == "edit" {
        return Ok(Outcome::Show(Box::new(editor::show(visit, stack).await?)));
    }
    let is_new = stack.is_none();
    let stack = stack.map_or_else(|| visit.field("name").map(str::trim), Ok)?;
    check_name(stack).map_err(HttpError::invalid)?;
    visit.context.require(Permission::Deploy)?;
    if source::revision(&visit.state, stack) != visit.base() {
        return Err(HttpError::conflict(match is_new {
            true => format!("the stack {stack} already exists: choose another name, or edit that stack"),
            false => format!(
                "The stack {stack} was changed after you opened the editor{}. Nothing was applied. Preview \
                 again to compare your file with the stack as it is now.",
                source::last_author(&visit.state, stack)
                    .map(|by| format!(", most recently by {by}"))
                    .unwrap_or_default(),
            ),
        }));
    }
    match visit.action() {
        "preview" => {
            tokio::time::timeout(PREVIEW_TIMEOUT, Box::pin(preview(visit, stack))).await.map_err(|_| {
                HttpError::invalid(
                    "failed to plan the deployment in time: try again, or deploy it with the CLI",
                )
            })?
        }
        "apply" => {
            apply(visit, stack).await?;
            // The fragment names the draft that the browser must remove.
            let draft = if is_new { NEW } else { stack };
            Ok(Outcome::Redirect(format!("{}#deployed={}", links::stack(stack), escape(draft))))
        }
        _ => Err(visit.unknown_action()),
    }
}

async fn preview(visit: &Visit, stack: &str) -> Result<Outcome, HttpError> {
    let (client, text) = (Client::new(&visit.context), visit.text("text"));
    let mut project = source::load(stack, &text).await?;
    if project.services.is_empty() {
        return Err(HttpError::invalid("the file has no services: add one, or remove the stack on its page"));
    }
    check_external(&visit.state, stack, &project).map_err(http_error)?;
    let has_dependencies = project.services.iter().any(|service| !service.needs.is_empty());
    std::mem::take(&mut project.warnings).into_iter().for_each(|warning| client.warn(warning));
    let changes = Changes::prepare(&client, stack, project, true).await.map_err(http_error)?;
    let response =
        changes.plan(&client, source::save(&visit.state, stack, &text)).await.map_err(http_error)?;
    response.responses.iter().flat_map(|it| warnings(&it.body)).for_each(|warning| client.warn(warning));
    // The requests that create networks come first in a plan.
    let created = changes.networks.iter().zip(&response.responses);
    let created = created
        .filter_map(|((network, _), it)| Some((it.body["Id"].as_str()?.to_owned(), network.name.clone())));
    let networks =
        visit.state.networks().map(|it| (it.id.to_string(), it.spec.name.clone())).chain(created).collect();
    let plan = response.plan.ok_or_else(|| HttpError::invalid(response.plan_error.unwrap_or_default()))?;
    let saved = match source::find(&visit.state, stack) {
        Some(saved) => Some(source::read(visit, saved).await?),
        None => None,
    };
    let forecast = response.forecast.unwrap_or_default();
    let preview = Preview {
        stack,
        text,
        saved,
        plan,
        forecast,
        networks,
        has_dependencies,
        warnings: client.into_warnings(),
    };
    Ok(Outcome::Show(Box::new(preview.page(visit))))
}

/// Reports a missing secret or config with a remedy that needs no terminal.
fn check_external(state: &State, stack: &str, project: &Project) -> Result<(), ComposeError> {
    for content in project.contents.iter().filter(|it| it.source == ContentSource::External) {
        let kind = if content.kind == Kind::Secret { ContentKind::Secret } else { ContentKind::Config };
        let exists = |name: &str| state.contents(kind).any(|it| number_of(&it.spec.name, name).is_some());
        let (name, prefixed) = (&content.name, format!("{stack}_{}", content.name));
        let remedy = match (exists(name), exists(&prefixed)) {
            (true, _) => continue,
            (false, true) => format!("add `name: {prefixed}` to use the stack's {kind}"),
            (false, false) => format!("create it on the {} page", contents::title(kind)),
        };
        return Err(content.location.error(format!("{kind} {name} not found: {remedy}")));
    }
    Ok(())
}

async fn apply(visit: &Visit, stack: &str) -> Result<(), HttpError> {
    let plan: Plan = serde_json::from_str(visit.field("plan")?)
        .map_err(|_| HttpError::invalid("invalid plan: preview the changes again"))?;
    visit.call(ApplyPlan { request: plan }).await?;
    // Only configs get new versions from the editor, because its secrets are external.
    let client = Client::new(&visit.context);
    for config in contents::items(&visit.state, ContentKind::Config) {
        if config.stack() == Some(stack)
            && config.version() > 1
            && let Err(error) = contents::prune(&client, "configs", config.name()).await
        {
            tracing::warn!(%error, stack, "failed to remove unused versions of a config");
        }
    }
    Ok(())
}
