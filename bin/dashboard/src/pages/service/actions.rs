//! The buttons and forms that change a service. Each action is a Docker API request, so the same
//! authorization and validation apply as for any other client.

use serde_json::Value;
use shoal_api::extension::{HttpError, Permission, resolve_service};
use shoal_model::labels::UPDATE_PROMOTE;
use shoal_model::{Service, ServiceMode};

use crate::pages::{Outcome, image_name, jobs};
use crate::ui::{Button, Field, Form, Page, markup};
use crate::visit::Visit;

pub(in crate::pages) fn can_deploy(visit: &Visit) -> bool {
    visit.context.allows(Permission::Deploy)
}

/// Adds the buttons of the page header.
pub(super) fn add_buttons(page: &mut Page, service: &Service) {
    let name = &service.spec.name;
    if service.spec.mode.is_job() {
        page.action(jobs::run_button(service).primary().html());
    } else {
        let consequence = "This replaces all tasks, following the service's update settings.";
        page.action(
            Button::new("Restart", "restart").confirm(format!("Restart {name}?"), consequence).html(),
        );
    }
    for button in rollout_buttons(service) {
        page.action(button.html());
    }
}

/// Returns the Roll back and Promote buttons, as far as they apply.
pub(in crate::pages) fn rollout_buttons(service: &Service) -> Vec<Button> {
    let (name, update) = (&service.spec.name, service.update.as_ref().map(|update| &update.state));
    // What a rollback or promotion deploys depends on the version. For example, rolling back after
    // another user's rollback would undo it.
    let version = service.meta.spec_version.to_string();
    let mut buttons = Vec::new();
    if let Some(previous) = &service.previous_spec {
        let was_rolled_back = update.is_some_and(|update| update.is_rollback());
        let consequence = format!(
            "This restores the previous configuration, with the image {}.{}",
            image_name(&previous.task.container.image),
            if was_rolled_back { " That configuration was itself rolled back." } else { "" },
        );
        let button = Button::new("Roll back", "rollback").field("version", &version);
        buttons.push(button.confirm(format!("Roll back {name}?"), consequence));
    }
    if update.is_some_and(|update| update.awaits_promotion()) {
        buttons.push(Button::new("Promote", "promote").field("version", &version).primary());
    }
    buttons
}

/// Returns the button that deploys the tasks of a retained revision again.
pub(super) fn restore_button(service: &Service, revision: u32, image: &str) -> Button {
    let consequence = format!(
        "This replaces the tasks with those of revision {revision}, with the image {}. The replicas, labels \
         and published ports stay the same.",
        image_name(image)
    );
    let button = Button::new("Restore", "restore").field("revision", revision.to_string());
    let button = button.field("version", service.meta.spec_version.to_string());
    button.confirm(format!("Restore revision {revision}?"), consequence)
}

/// Adds the content of the Settings tab.
pub(super) fn add_settings(page: &mut Page, visit: &Visit, service: &Service) {
    let image = Field::text("image", "Image").value(&service.spec.task.container.image).required();
    let image = image.hint("Tasks are replaced following the service's update settings.");
    let image = page.render_form(visit, Form::new("image", "Update").field(image));
    if let ServiceMode::Replicated { replicas } = service.spec.mode {
        let replicas = Field::number("replicas", "Replicas").value(replicas.to_string()).required();
        let form = Form::new("scale", "Scale").field(replicas.hint("The number of tasks to keep running."));
        let form = page.render_form(visit, form);
        page.half_panel("scale-form", "Scale", form).half_panel("image-form", "Change the image", image);
    } else {
        page.panel("image-form", "Change the image", image);
    }
    let consequence = "This stops all tasks and permanently removes the service.";
    let button = Button::new("Remove", "remove").danger();
    let button = button.confirm(format!("Remove {}?", service.spec.name), consequence).html();
    page.panel(
        "remove",
        "Remove the service",
        markup!(r#"<p class="muted">{}</p><div>{}</div>"#, consequence, button),
    );
}

pub(crate) async fn perform(visit: &Visit, name: &str) -> Result<Outcome, HttpError> {
    let (context, state) = (&visit.context, &visit.state);
    let service = resolve_service(state, name)?;
    if visit.form.get("version").is_some_and(|version| version != service.meta.spec_version.to_string()) {
        return Err(HttpError::conflict(
            "the service has changed since this page was loaded: review it and try again",
        ));
    }
    let set = async |options: &str, path: &[&str], value: Value| {
        let edit = |spec: &mut Value| *path.iter().fold(spec, |spec, name| &mut spec[name]) = value;
        context.update_service(state, &service, options, edit).await
    };
    let warnings = match visit.action() {
        "scale" => set("", &["Mode", "Replicated", "Replicas"], replicas(visit)?.into()).await,
        "image" => {
            let image = visit.field("image")?.trim();
            set("resolveImage=always", &["TaskTemplate", "ContainerSpec", "Image"], image.into()).await
        }
        "restart" => {
            let counter = service.spec.task.force_update.wrapping_add(1);
            set("", &["TaskTemplate", "ForceUpdate"], counter.into()).await
        }
        "promote" => set("", &["Labels", UPDATE_PROMOTE.key], "next".into()).await,
        "rollback" => context.update_service(state, &service, "rollback=previous", |_| {}).await,
        "restore" => {
            let options = format!("rollback={}", shoal_api::extension::escape(visit.field("revision")?));
            context.update_service(state, &service, &options, |_| {}).await
        }
        "remove" => {
            context.remove_service(&service).await?;
            let list = if service.spec.mode.is_job() { "/ui/jobs" } else { "/ui/services" };
            return Ok(Outcome::Redirect(list.to_owned()));
        }
        _ => Err(visit.unknown_action()),
    }?;
    // After a change in the Settings tab, show the tasks that it affects.
    if warnings.is_empty() && matches!(visit.action(), "scale" | "image" | "restore") {
        return Ok(Outcome::Redirect(visit.url_with(&[("tab", "")])));
    }
    Ok(Outcome::Warnings(warnings))
}

fn replicas(visit: &Visit) -> Result<u32, HttpError> {
    let text = visit.field("replicas")?;
    let invalid =
        |_| HttpError::field("replicas", format!("invalid value {text:?}: expected a non-negative integer"));
    text.parse().map_err(invalid)
}
