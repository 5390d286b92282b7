//! The page of one stack.

use std::sync::Arc;

use shoal_api::extension::{HttpError, Permission};
use shoal_api::status::{count, task_message};
use shoal_api_types::v1::Release;
use shoal_api_types::v1::operations::ListReleases;
use shoal_control::orchestrator::has_outdated_spec;
use shoal_control::release_admission::check_dialect;
use shoal_model::labels::stack_of;
use shoal_model::problems::ProblemKind;
use shoal_model::{
    ContentKind, Network, RollbackCause, Service, Task, TaskId, TaskState, UpdateState, UpdateStatus,
};
use shoal_stack::deploy::secrets::kept_for_volumes;
use shoal_stack::objects::{Object, remove_releases, shared_networks};
use shoal_state::stacks;

use super::{
    Stack, backups, edit, git, host_names, paths, previews, release, release_actions, summary, variables,
};
use crate::api::{Client, http_error};
use crate::links;
use crate::pages::{
    Outcome, cells, connections, contents, counted, problems, service, services, tasks, volumes,
    without_cli_advice,
};
use crate::ui::{Button, Cell, Html, Page, Table, link, link_button, markup, muted, status, time};
use crate::visit::Visit;

const TABS: [&str; 9] = [
    "Services",
    "Connections",
    "Variables",
    "Host names",
    "Backups",
    "Builds",
    "History",
    "Tasks",
    "Resources",
];

pub(crate) async fn show(visit: &Visit, name: &str) -> Result<Page, HttpError> {
    let (state, stack) = (&visit.state, Stack::named(&visit.state, name));
    let releases = match state.releases().latest(name) {
        Some(_) => visit.call(ListReleases { name: name.to_owned() }).await?,
        None => Vec::new(),
    };
    let sources = git::sources(visit, name).await?;
    let own_previews = previews::of_parent(state, name);

    let is_empty = stack.services.is_empty()
        && networks(visit, &stack).is_empty()
        && releases.is_empty()
        && sources.is_empty()
        && own_previews.is_none()
        && previews::find(state, name).is_none();
    if is_empty
        && [ContentKind::Secret, ContentKind::Config]
            .iter()
            .all(|kind| items(visit, &stack, *kind).is_empty())
    {
        return Err(HttpError::not_found(format!("stack {name} not found")));
    }

    let mut page = header(visit, &stack, &releases);
    summary::add(&mut page, visit, &stack, &releases);

    // The other tabs start with their own content, which would otherwise be far down on a phone.
    let is_overview = matches!(visit.parameter("tab"), "" | "history");
    if is_overview {
        add_status(&mut page, visit, &stack, &releases).await?;
        for source in sources.iter().filter(|it| git::is_troubled(it) || stack.services.is_empty()) {
            git::add_panel(&mut page, visit, source);
        }
    }

    let tabs = TABS.into_iter().filter(|tab| match *tab {
        "Connections" | "Host names" | "Backups" => !stack.services.is_empty(),
        "Variables" => edit::is_project(state, name),
        "Builds" => !sources.is_empty(),
        _ => true,
    });
    match page.tabs(visit, &links::stack(name), &Vec::from_iter(tabs)) {
        "Connections" => connections::add(&mut page, visit, Some(name)).await?,
        "Variables" => Box::pin(variables::add(&mut page, visit, name)).await?,
        "Host names" => host_names::add(&mut page, visit, &stack).await?,
        "Backups" => backups::add(&mut page, visit, &stack).await?,
        "Builds" => {
            sources.iter().for_each(|source| git::add_panel(&mut page, visit, source));
            git::add_logs(&mut page, visit, &sources);
        }
        "History" => _ = page.table(visit, release::history(visit, &releases)),
        "Tasks" => {
            let all = stack.services.iter().flat_map(|it| state.tasks_of_service(it.id));
            page.table(visit, tasks::table(visit, all));
        }
        "Resources" => add_resources(&mut page, visit, &stack).await?,
        _ => {
            page.table(visit, services::table(visit, stack.services.iter().copied()));
            paths::add(&mut page, visit, &stack).await?;
            own_previews.inspect(|all| _ = page.table(visit, previews::table(visit, all)));
        }
    }
    Ok(page)
}

fn items<'a>(visit: &'a Visit, stack: &Stack<'_>, kind: ContentKind) -> Vec<contents::Item<'a>> {
    let mut all = contents::items(&visit.state, kind);
    all.retain(|it| it.belongs_to(stack.name, &stack.services));
    all
}

async fn add_resources(page: &mut Page, visit: &Visit, stack: &Stack<'_>) -> Result<(), HttpError> {
    let all = backups::volumes(visit, stack).await?;
    page.table(visit, volumes::table(&all).title("Volumes"));

    for kind in [ContentKind::Secret, ContentKind::Config] {
        page.table(visit, contents::table(kind, items(visit, stack, kind)).title(contents::title(kind)));
    }
    page.table(visit, networks_table(networks(visit, stack), stack).title("Networks"));
    Ok(())
}

/// Adds everything above the tabs: the release, and what needs attention.
async fn add_status(
    page: &mut Page,
    visit: &Visit,
    stack: &Stack<'_>,
    releases: &[Release],
) -> Result<(), HttpError> {
    // The summary already describes a release that has succeeded.
    let is_notable = |release: &&Release| !release.is_current || visit.parameter("tab") == "history";
    let selected = release::selected(visit, releases)?.filter(is_notable);
    if let Some(selected) = selected {
        release::add_result(page, visit, selected, releases).await;
    }

    // Tasks that are starting are the normal course of a release.
    let is_releasing = releases.iter().any(|it| !it.is_finished());
    let mut found = visit.problems().of_stack(stack.name).to_vec();
    found.retain(|problem| !is_releasing || problem.kind != ProblemKind::ServiceStarting);
    problems::add_panel(page, &found);

    if let Some(selected) = selected {
        release::add_steps_and_changes(page, visit, selected);
    }

    // The steps already show the updates of a release, but have no buttons.
    let released_at = visit.state.releases().latest(stack.name).map_or(0, |it| it.meta.revision);
    let is_direct = |service: &Service| !is_releasing && service.meta.spec_version > released_at;
    let awaits_promotion =
        |service: &Service| service.update.as_ref().is_some_and(|it| it.state.awaits_promotion());
    let updated = stack.services.iter().filter(|it| is_direct(it) || awaits_promotion(it));
    let progress: Html = updated.filter_map(|service| progress(visit, service)).collect();
    if !progress.is_empty() {
        page.panel("progress", "Service updates", markup!(r#"<ul class="rows rollout">{}</ul>"#, progress));
    }

    release::add_drift(page, releases);
    Ok(())
}

fn header(visit: &Visit, stack: &Stack<'_>, releases: &[Release]) -> Page {
    let (state, name) = (&visit.state, stack.name);
    let mut page = Page::new(name);
    page.crumb("Stacks", "/ui/stacks").badge(status(stack.health(visit)));

    let preview = previews::find(state, name);
    if let Some((parent, preview)) = &preview {
        previews::add_notice(&mut page, parent, preview);
    }

    if visit.context.allows(Permission::Deploy) {
        page.action(match &preview {
            Some((parent, preview)) => previews::remove_button(visit, parent, preview),
            None => remove_button(visit, name),
        });
        if let Some(button) = release_actions::main_button(visit, releases) {
            page.action(button);
        }
        if check_dialect(state, name, false).is_ok() {
            page.action(link_button("Edit", &format!("{}/edit", links::stack(name)), true));
        } else if edit::is_project(state, name) && visit.parameter("tab").is_empty() {
            page.action(link_button("Edit variables", &links::stack_tab(name, "variables"), true));
        }
    }
    if !stack.services.is_empty() {
        page.subtitle(markup!(
            "{}, {}, updated {}",
            counted(stack.services.len(), "service"),
            counted(stack.running_tasks(state) as usize, "running task"),
            time(stack.updated_at(state))
        ));
    }
    page
}

fn remove_button(visit: &Visit, name: &str) -> Html {
    let mut consequence = String::from(
        "Its services, networks, secrets, configs and releases are removed. Volumes and their data are kept.",
    );
    if stacks::record(&visit.state, name).settings.is_some() {
        consequence.push_str(" So are its settings, its variables and the secrets that the data may need.");
    }
    if visit.state.sources().of_stack(name).is_some() {
        consequence.push_str(" Its Git source stays, and deploys the next commit.");
    }

    Button::new("Remove", "remove").danger().confirm(format!("Remove the stack {name}?"), consequence).html()
}

/// Describes a service that is being updated, lacks tasks or was rolled back after a failure.
fn progress(visit: &Visit, service: &Arc<Service>) -> Option<Html> {
    let (state, name) = (&visit.state, &service.spec.name);
    let (health, (_, lacks_tasks)) = (services::health(visit, service), count(state, service));
    let update =
        service.update.as_ref().filter(|update| !update.state.is_completed() || has_failed_update(update));
    if update.is_none() && !lacks_tasks {
        return None;
    }
    let is_current = |task: &&Arc<Task>| !has_outdated_spec(state, service, task);
    let live = || state.tasks_of_service(service.id).filter(|task| task.is_live());
    let has_failed = |task: &&Arc<Task>| matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
    let failed = state
        .tasks_of_service(service.id)
        .filter(is_current)
        .filter(has_failed)
        .max_by_key(|task| task.meta.updated_at);
    let reason =
        failed.or_else(|| live().find(|task| !state.is_running(task))).map(|task| task_message(state, task));
    let message = update.map(|update| without_cli_advice(&update.to_string()).to_owned());
    let notes: Vec<String> = message.into_iter().chain(reason).collect();
    // After a rollback, the task that failed no longer has the current spec.
    let failed = failed.or_else(|| state.task(update?.state.failed_task()?));
    Some(markup!(
        r#"<li>{}<div>{} {}<p>{}</p></div>{}</li>"#,
        status(health),
        link(name, &links::service(name)),
        service::update_meter(state, service),
        muted(notes.join(" · ")),
        buttons(visit, service, failed.map(|task| task.id)),
    ))
}

/// Returns the Logs button, and the buttons that resolve an update that waits for the user.
fn buttons(visit: &Visit, service: &Service, failed: Option<TaskId>) -> Html {
    let name = &service.spec.name;
    let url = failed.map_or_else(|| format!("{}?tab=logs", links::service(name)), links::task);
    let mut buttons = vec![link_button("Logs", &url, false)];
    let is_waiting =
        service.update.as_ref().is_some_and(|it| it.state.awaits_promotion() || it.state.is_paused());
    if is_waiting && service::can_deploy(visit) {
        buttons.extend(service::rollout_buttons(service).into_iter().map(|it| it.field("name", name).html()));
    }
    Html::from_iter(buttons)
}

fn has_failed_update(update: &UpdateStatus) -> bool {
    matches!(update.state, UpdateState::RollbackCompleted(RollbackCause::Failure(_)))
}

fn uses(service: &Service, network: &Network) -> bool {
    service.spec.task.networks.iter().any(|attachment| attachment.network == network.id)
}

/// Returns the networks that the stack owns or uses.
fn networks<'a>(visit: &'a Visit, stack: &Stack<'_>) -> Vec<&'a Arc<Network>> {
    let is_related = |network: &&Arc<Network>| {
        stack_of(&network.spec.labels) == Some(stack.name)
            || stack.services.iter().any(|it| uses(it, network))
    };
    visit.state.networks().filter(is_related).collect()
}

fn networks_table<'a>(networks: Vec<&'a Arc<Network>>, stack: &'a Stack<'a>) -> Table<'a, &'a Arc<Network>> {
    let subnets = |it: &Network| it.spec.pools.iter().map(|pool| pool.subnet.to_string()).collect::<Vec<_>>();
    Table::new("networks", networks, |it| it.id.to_string())
        .column("Name", |it| Cell::text(&it.spec.name))
        .column("Subnets", move |it| Cell::code(subnets(it).join(", ")))
        .wide_only()
        .column("Services", move |it| {
            cells::services(stack.services.iter().filter(|service| uses(service, it)).map(|it| &it.spec.name))
        })
        .empty("No networks", "The services of this stack use no overlay network.")
}

pub(crate) async fn perform(visit: &Visit, name: &str) -> Result<Outcome, HttpError> {
    match visit.action() {
        _ if edit::is_returning(visit) => Ok(Outcome::Show(Box::new(show(visit, name).await?))),
        variables::SET | variables::IMPORT | variables::REMOVE | variables::APPLY => {
            Box::pin(variables::perform(visit, name)).await
        }
        host_names::ADD | host_names::REMOVE => Box::pin(host_names::perform(visit, name)).await,
        backups::BACK_UP | backups::PLAN_RESTORE | backups::RESTORE => backups::perform(visit, name).await,
        "promote" | "rollback" => service::perform(visit, visit.field("name")?).await,
        release_actions::ROLL_BACK => release_actions::roll_back(visit, name).await,
        release_actions::CANCEL => release_actions::cancel(visit, name).await,
        git::RESUME => git::resume(visit).await,
        previews::REMOVE => previews::remove(visit).await,
        "remove" => remove(visit, name).await,
        _ => Err(visit.unknown_action()),
    }
}

async fn remove(visit: &Visit, name: &str) -> Result<Outcome, HttpError> {
    visit.context.require(Permission::Deploy)?;
    let client = Client::new(&visit.context);
    let kept = kept_for_volumes(&client, name).await.map_err(http_error)?;
    let shared = shared_networks(&client, name).await.map_err(http_error)?;
    remove_releases(&client, name).await.map_err(http_error)?;

    let mut objects = Object::all(&client, name).await.map_err(http_error)?;
    if objects.is_empty() && visit.state.releases().latest(name).is_none() {
        return Err(HttpError::not_found(format!("stack {name} has nothing to remove")));
    }

    objects.retain(|object| !kept.contains(&object.id) && !shared.contains_key(&object.id));
    for (done, object) in objects.iter().enumerate() {
        object.remove(&client).await.map_err(http_error).map_err(|error| HttpError {
            message: format!("removed {done} of {} objects, then failed to remove {error}", objects.len()),
            ..error
        })?;
    }
    Ok(Outcome::Redirect("/ui/stacks".to_owned()))
}
