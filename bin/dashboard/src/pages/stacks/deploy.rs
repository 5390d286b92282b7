//! The editor's actions. `preview` turns the text into a sealed plan, and `apply` submits that plan
//! as a release, which the cluster carries out.

use std::time::Duration;

use shoal_api::extension::{HttpError, Permission, escape};
use shoal_api_types::v1::Plan;
use shoal_api_types::v1::operations::ApplyPlan;
use shoal_model::{ContentKind, version_number};
use shoal_stack::api::Transport as _;
use shoal_stack::compose::{ComposeError, ContentSource, Kind, Project};
use shoal_stack::objects::check_name;
use shoal_stack::submission::{Options, Submission};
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
            apply(visit).await?;
            // The fragment names the draft that the browser must remove.
            let draft = if is_new { NEW } else { stack };
            Ok(Outcome::Redirect(format!("{}#deployed={}", links::stack(stack), escape(draft))))
        }
        _ => Err(visit.unknown_action()),
    }
}

async fn preview(visit: &Visit, stack: &str) -> Result<Outcome, HttpError> {
    let (client, text) = (Client::new(&visit.context), visit.text("text"));
    let mut project = source::load(visit, stack, &text).await?;
    if project.services.is_empty() {
        return Err(HttpError::invalid("the file has no services: add one, or remove the stack on its page"));
    }
    check_external(&visit.state, stack, &project).map_err(http_error)?;
    std::mem::take(&mut project.warnings).into_iter().for_each(|warning| client.warn(warning));

    let options = Options { prune: true, source: Some(text.clone()), ..Options::default() };
    let submission = Submission::prepare(&client, stack, project, options).await.map_err(http_error)?;
    let response = submission.plan(&client).await.map_err(http_error)?;

    let plan = response.plan.ok_or_else(|| HttpError::invalid(response.plan_error.unwrap_or_default()))?;
    let saved = source::saved(visit, stack).await?.map(|file| file.text);

    let forecast = response.forecast.unwrap_or_default();
    let preview = Preview { stack, text, saved, plan, forecast, warnings: client.into_warnings() };
    Ok(Outcome::Show(Box::new(preview.page(visit))))
}

/// Reports a missing secret or config with a remedy that needs no terminal.
fn check_external(state: &State, stack: &str, project: &Project) -> Result<(), ComposeError> {
    for content in project.contents.iter().filter(|it| it.source == ContentSource::External) {
        let kind = if content.kind == Kind::Secret { ContentKind::Secret } else { ContentKind::Config };
        let exists =
            |name: &str| state.contents(kind).any(|it| version_number(&it.spec.name, name).is_some());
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

async fn apply(visit: &Visit) -> Result<(), HttpError> {
    let plan: Plan = serde_json::from_str(visit.field("plan")?)
        .map_err(|_| HttpError::invalid("invalid plan: preview the changes again"))?;
    visit.call(ApplyPlan { request: plan }).await?;
    Ok(())
}
