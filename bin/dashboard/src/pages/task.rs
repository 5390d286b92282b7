//! The page of a task: its status, log, metrics and a shell in its container.

use shoal_api::extension::{HttpError, resolve_task};
use shoal_api::status::{node_name, task_message};
use shoal_model::{Task, TaskState};

use super::{services, tasks};
use crate::ui::{
    Card, Details, Html, Page, Tone, alert, capitalized, code, link, markup, status, time, with_code,
};
use crate::visit::Visit;
use crate::{charts, links, logs, revisions};

pub(crate) async fn show(visit: &Visit, id: &str) -> Result<Page, HttpError> {
    let (context, state) = (&visit.context, &visit.state);
    let task = resolve_task(state, id)?;
    let service = state.service(task.service_id);
    let health = tasks::health(state, &task);
    let mut page = Page::new(tasks::name(&task));
    page.crumb("Services", "/ui/services").badge(status(health));
    if let Some(service) = service {
        page.crumb(&service.spec.name, &services::url(service));
    }
    if matches!(Tone::of(health), Tone::Bad | Tone::Warning) {
        page.block("message", alert(Tone::of(health), with_code(&capitalized(&task_message(state, &task)))));
    }
    if task.status.container.as_ref().is_some_and(|it| it.fault == shoal_model::ContainerFault::Unhealthy) {
        super::log_search::add_last_lines(&mut page, visit, task.id).await;
    }
    page.cards(cards(visit, &task));
    // The tab of an open shell stays when its task ends, so that the last output remains visible.
    let has_shell = context.allows_exec(&task)
        && (task.status.state == TaskState::Running || visit.parameter("tab") == "shell");
    let tabs = ["Logs", "Details", "Metrics", "Shell"];
    match page.tabs(visit, &links::task(task.id), &tabs[..tabs.len() - usize::from(!has_shell)]) {
        "Details" => page.panel("details", "Details", details(visit, &task)),
        "Metrics" => page.block("metrics", charts::placeholder("task", &task.id.to_string())),
        "Shell" => page.panel("shell", "Shell", shell(&task)),
        _ => page.block("logs", logs::viewer(visit, "task", &task.id.to_string())),
    };
    Ok(page)
}

fn exit_code(task: &Task) -> Option<i64> {
    task.status.container.as_ref()?.exit_code
}

fn cards(visit: &Visit, task: &Task) -> [Card; 4] {
    let node = match task.node_id.and_then(|id| visit.state.node(id)) {
        Some(node) => Card::new("Node", node_name(node)).link(&links::node(node.id)),
        None => Card::new("Node", "–").note("Not assigned"),
    };
    let (release, _) = revisions::release(&visit.state, task);
    let release = Card::new("Release", if release.is_empty() { "–".into() } else { release });
    let exit = match exit_code(task) {
        Some(exit_code) => Card::new("Exit code", exit_code.to_string()).note(time(task.status.at)),
        None => Card::new("Exit code", "–"),
    };
    let image = super::image_name(&task.spec.container.image);
    [node, release.note(image), Card::new("Created", time(task.meta.created_at)), exit]
}

fn details(visit: &Visit, task: &Task) -> Html {
    let container = task.status.container.as_ref().map(|container| code(&container.container_id));
    let service = link(&*task.service_name, &links::service(&task.service_name));
    Details::default()
        .row("ID", code(&task.id.to_string()))
        .row("Service", service)
        .row("Image", code(&task.spec.container.image))
        .row("Container", container.unwrap_or_default())
        .row("State", task.status.state.as_str())
        .row("Desired state", task.desired.as_str())
        .row("Message", task_message(&visit.state, task))
        .row("Host ports", super::ports_text(&task.ports))
        .html()
}

fn shell(task: &Task) -> Html {
    markup!(
        r#"<div class="form" data-static>
          <p class="actions">
            <button type="button" class="primary" id="open-shell" data-shell="/ui/shell?task={}">Open shell</button>
            <span id="shell-state" class="muted" role="status">Opening a shell is recorded in the audit log.</span>
          </p>
          <pre id="screen" hidden aria-label="Terminal"></pre>
          <label id="typing" hidden>Input
            <textarea id="keys" rows="1" autocapitalize="off" autocomplete="off" spellcheck="false"
              placeholder="Type here"></textarea>
          </label>
        </div>"#,
        task.id.to_string(),
    )
}
