//! Takes, lists and restores the backups of a stack's volumes.

use std::time::Duration;

use hyper::StatusCode;
use shoal_api::extension::{HttpError, Permission, escape};
use shoal_api_types::v1::operations::{BackUpVolume, ListVolumeBackups, ListVolumes, RestoreVolume};
use shoal_api_types::v1::{SetAsideCopy, Volume, VolumeBackup, VolumeRestore, VolumeRestoreRequest};
use shoal_model::RestoreId;
use shoal_state::protection::RestoreResult;

use super::Stack;
use crate::api::{LineReader, call_for_lines};
use crate::input::BASE;
use crate::links;
use crate::pages::volumes::backup_cell;
use crate::pages::{Outcome, add_warnings, bytes_text, cells};
use crate::ui::{
    Button, Cell, Details, Html, Page, Table, Tone, alert, badge, capitalized, code, hash, link_button,
    markup, muted, time_of_text, with_code,
};
use crate::visit::Visit;

pub(super) const BACK_UP: &str = "back-up";
pub(super) const PLAN_RESTORE: &str = "plan-restore";
pub(super) const RESTORE: &str = "restore";

/// Progress changes without a commit.
const INTERVAL: Duration = Duration::from_secs(3);

fn url(stack: &str) -> String {
    links::stack_tab(stack, "backups")
}

pub(super) async fn volumes(visit: &Visit, stack: &Stack<'_>) -> Result<Vec<Volume>, HttpError> {
    let mut all = visit.call(ListVolumes {}).await?;
    all.retain(|volume| stack.services.iter().any(|it| volume.services.contains(&it.spec.name)));
    Ok(all)
}

pub(super) async fn add(page: &mut Page, visit: &Visit, stack: &Stack<'_>) -> Result<(), HttpError> {
    let volumes = volumes(visit, stack).await?;

    let notices: Html = volumes.iter().filter_map(|volume| restore_notice(visit, volume)).collect();
    if !notices.is_empty() {
        page.block("restores", markup!(r#"<div class="form">{}</div>"#, notices));
    }
    add_warnings(page, "alerts", &Vec::from_iter(volumes.iter().flat_map(|volume| volume.alerts.clone())));
    page.table(visit, volumes_table(visit, stack.name, &volumes));

    let selected = volumes.iter().find(|volume| volume.name == visit.parameter("volume"));
    match selected.filter(|_| visit.context.allows(Permission::Deploy)) {
        Some(volume) => add_backups(page, visit, volume).await,
        None => page.refresh_interval = Some(INTERVAL),
    }

    let copies =
        Vec::from_iter(volumes.iter().flat_map(|volume| volume.set_aside.iter().map(move |it| (volume, it))));
    if !copies.is_empty() {
        page.table(visit, copies_table(visit, copies));
    }
    Ok(())
}

/// Describes a restore that is under way, or the result of the one that the URL names.
fn restore_notice(visit: &Visit, volume: &Volume) -> Option<Html> {
    let name = &volume.name;
    let started = visit
        .parameter("restore")
        .parse()
        .ok()
        .and_then(|id: RestoreId| visit.state.protection().restores.get(&id));
    let result = started.filter(|it| it.volumes.contains_key(name)).and_then(|it| it.result.as_ref());

    let (tone, text) = match (volume.restore.as_ref().or(volume.takeover.as_ref()), result) {
        (Some(work), _) if !work.error.is_empty() => {
            (Tone::Warning, format!("the restore of {name} has failed, and is tried again: {}", work.error))
        }
        (Some(work), _) if volume.restore.is_some() => {
            (Tone::Info, format!("restoring {name}: {} copied", bytes_text(work.copied_bytes)))
        }
        (Some(_), _) => (Tone::Info, format!("replacing the data of {name}, and restarting its services")),
        (None, _) if !volume.takeover_error.is_empty() => (
            Tone::Bad,
            format!("failed to replace {name}, which has its previous data: {}", volume.takeover_error),
        ),
        // The cause can name the destination.
        (None, Some(RestoreResult::Failed(cause))) if visit.context.allows(Permission::Administer) => {
            (Tone::Bad, format!("failed to restore {name}, whose data is unchanged: {cause}"))
        }
        (None, Some(RestoreResult::Succeeded(_))) => (Tone::Good, format!("restored {name}")),
        (None, _) => return None,
    };
    Some(alert(tone, with_code(&capitalized(&text))))
}

fn volumes_table<'a>(visit: &'a Visit, stack: &'a str, volumes: &'a [Volume]) -> Table<'a, &'a Volume> {
    let may_deploy = visit.context.allows(Permission::Deploy);
    let buttons = move |volume: &&Volume| {
        let Some(status) = &volume.backups else {
            return Cell::html(muted(markup!(
                "Run {}",
                code(&format!("shoal deploy -p {stack} --backup daily"))
            )));
        };

        let list =
            link_button("List backups", &format!("{}&volume={}", url(stack), escape(&volume.name)), false);
        let back_up = Button::new("Back up now", BACK_UP).field("volume", &volume.name).html();

        // Without a destination, the first backup stays pending.
        let is_possible = !status.is_pending && volume.message.is_empty();
        let buttons = [status.succeeded_at.is_some().then_some(list), is_possible.then_some(back_up)];
        Cell::html(buttons.into_iter().flatten().filter(|_| may_deploy).collect())
    };
    let last_backup = |volume: &&Volume| match &volume.backups {
        Some(status) if !status.error.is_empty() => {
            Cell::html(markup!("{} {}", badge(Tone::Bad, "failing"), &status.error))
        }
        Some(status) if !status.waiting_for.is_empty() => {
            Cell::text(format!("Waiting for {}", status.waiting_for))
        }
        Some(status) if status.is_pending => Cell::status("in progress"),
        _ => backup_cell(volume),
    };

    Table::new("stack-volumes", volumes, |it| format!("{:x}", hash(&it.name)))
        .title("Volumes")
        .column("Name", |it| Cell::link(&it.name, links::volume(&it.name)))
        .column("Size", |it| Cell::text(it.size.map(bytes_text).unwrap_or_default()))
        .wide_only()
        .column("Last backup", last_backup)
        .actions(buttons)
        .empty("No volumes", "The services of this stack keep no data.")
}

fn restore_button(visit: &Visit, volume: &str, source: &str, node: Option<&String>) -> Cell {
    if !visit.context.allows(Permission::Administer) {
        return Cell::default();
    }

    let button = Button::new("Restore", PLAN_RESTORE).field("volume", volume).field("backup", source);
    Cell::html(button.field("node", node.cloned().unwrap_or_default()).html())
}

/// Listing reads the destination, which is too slow for live updates.
async fn add_backups(page: &mut Page, visit: &Visit, volume: &Volume) {
    page.without_updates();

    let mut backups = match visit.call(ListVolumeBackups { volume: Some(volume.name.clone()) }).await {
        Ok(backups) => backups,
        Err(error) => {
            page.block(
                "unlisted",
                alert(Tone::Bad, format!("Failed to list the backups: {}", error.message)),
            );
            return;
        }
    };
    backups.sort_by(|one, other| other.created_at.cmp(&one.created_at));

    let title = format!("Backups of {}", volume.name);
    let consistency = |it: &&VolumeBackup| {
        Cell::text(it.is_consistent.map_or("unknown", |it| if it { "yes" } else { "no" }))
    };
    let table = Table::new("volume-backups", &backups, |it| it.id.clone())
        .title(&title)
        .column("Taken", |it| cells::time(&it.created_at))
        .column("ID", |it| Cell::code(format!("{:.8}", it.id)))
        .column("Size", |it| Cell::text(bytes_text(it.size)).sorted_by(it.size))
        .column("Consistent", consistency)
        .wide_only()
        .actions(|it| restore_button(visit, &it.volume, &it.id, None))
        .empty("No backups", "The destination has none of this volume.");
    page.table(visit, table);
}

fn copies_table<'a>(
    visit: &'a Visit,
    copies: Vec<(&'a Volume, &'a SetAsideCopy)>,
) -> Table<'a, (&'a Volume, &'a SetAsideCopy)> {
    Table::new("set-aside", copies, |(_, copy)| format!("{:x}", hash(&copy.name)))
        .title("Earlier data that was set aside")
        .column("Volume", |(volume, _)| Cell::text(&volume.name))
        .wide_only()
        .column("Content", |(_, copy)| Cell::text(&copy.content))
        .column("Name", |(_, copy)| Cell::code(&copy.name))
        .actions(move |(volume, copy)| restore_button(visit, &volume.name, &copy.name, copy.nodes.first()))
}

pub(super) async fn perform(visit: &Visit, stack: &str) -> Result<Outcome, HttpError> {
    let name = visit.field("volume")?.to_owned();
    if visit.action() == BACK_UP {
        visit.call(BackUpVolume { name }).await?;
        return Ok(Outcome::Redirect(url(stack)));
    }

    let request = VolumeRestoreRequest {
        backup: Some(visit.field("backup")?.to_owned()),
        node: visit.form.get("node").map(str::to_owned),
        replace: Some(true),
        force: Some(visit.form.get("force").is_some()),
        ..VolumeRestoreRequest::default()
    };
    if visit.action() == PLAN_RESTORE {
        return Ok(Outcome::Show(Box::new(plan(visit, stack, &name, request).await?)));
    }

    if visit.base() != base(visit, &name).await? {
        return Err(HttpError::conflict(format!(
            "the data of {name} was replaced after you opened this page: review it, and try again"
        )));
    }

    let lines = call_for_lines(&visit.context, RestoreVolume { name: name.clone(), request }).await?;
    let started = await_restore(visit, &name, lines).await?.map(|id| format!("&restore={id}"));
    Ok(Outcome::Redirect(url(stack) + &started.unwrap_or_default()))
}

/// Returns a value that changes with each restore, so that a confirmation cannot be sent twice.
async fn base(visit: &Visit, volume: &str) -> Result<String, HttpError> {
    let all = visit.call(ListVolumes {}).await?;
    let copies = all.iter().filter(|it| it.name == volume).flat_map(|it| &it.set_aside);

    Ok(format!("{:x}", hash(&Vec::from_iter(copies.map(|copy| &copy.name)))))
}

/// Returns the restore that the leader carries out, or else waits for its end. Before an upgrade is
/// finalized, it would be canceled with this request.
async fn await_restore(
    visit: &Visit,
    volume: &str,
    mut lines: LineReader<VolumeRestore>,
) -> Result<Option<RestoreId>, HttpError> {
    loop {
        let line = lines.next().await?;
        if !line.error.is_empty() {
            return Err(HttpError::conflict(line.error));
        }

        let started = visit.context.api.state()?.protection().restore_of(volume).map(|restore| restore.id);
        if line.is_finished || started.is_some() {
            return Ok(started);
        }
    }
}

async fn dry_run(
    visit: &Visit,
    volume: &str,
    request: VolumeRestoreRequest,
    force: bool,
) -> Result<VolumeRestore, HttpError> {
    let request = VolumeRestoreRequest { dry_run: Some(true), force: Some(force), ..request };
    call_for_lines(&visit.context, RestoreVolume { name: volume.to_owned(), request }).await?.next().await
}

async fn plan(
    visit: &Visit,
    stack: &str,
    volume: &str,
    request: VolumeRestoreRequest,
) -> Result<Page, HttpError> {
    // Only a doubt about the backup makes the second attempt succeed, and its plan has that as a warning.
    let (plan, is_forced) = match dry_run(visit, volume, request.clone(), false).await {
        Err(error) if error.status == StatusCode::CONFLICT => {
            (dry_run(visit, volume, request, true).await?, true)
        }
        result => (result?, false),
    };
    if !plan.replaces {
        return Err(HttpError::conflict(format!(
            "no task has used volume {volume} yet: run `shoal volume restore {volume}`"
        )));
    }
    confirmation(visit, stack, volume, &plan, is_forced).await
}

async fn confirmation(
    visit: &Visit,
    stack: &str,
    volume: &str,
    plan: &VolumeRestore,
    is_forced: bool,
) -> Result<Page, HttpError> {
    let mut page = Page::new(format!("Restore {volume}"));
    page.crumb("Stacks", "/ui/stacks")
        .crumb(stack, &links::stack(stack))
        .subtitle("Nothing has changed yet.");

    let (label, force) =
        if is_forced { ("Replace the data anyway", "yes") } else { ("Replace the data", "") };
    let button = Button::new(label, RESTORE)
        .danger()
        .field("volume", volume)
        .field("backup", visit.form.get("backup").unwrap_or_default())
        .field("node", &plan.node)
        .field("force", force)
        .field(BASE, base(visit, volume).await?);
    page.action(link_button("Cancel", &url(stack), false)).action(button.html());
    add_warnings(&mut page, "warnings", &plan.warnings);

    let source = match plan.backups.first() {
        Some(backup) => markup!(
            "Backup {}, taken {}",
            code(&format!("{:.8}", backup.id)),
            time_of_text(&backup.created_at)
        ),
        None => plan.copies.join(", ").into(),
    };
    let details = Details::default()
        .row("Data", source)
        .row("Volumes that are replaced together", plan.volumes.join(", "))
        .row("Node", &plan.node)
        .row("Services that restart", plan.services.join(", "))
        .row("Present data", "It is set aside. To undo this restore, restore that copy on the Backups tab.");
    page.panel("restore-plan", "Plan", details.html());
    Ok(page)
}
