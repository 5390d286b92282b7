//! Named volumes: the nodes that have them, their pins, moves, replicas and backups.

use shoal_api::extension::{HttpError, Permission, escape};
use shoal_api::status::node_name;
use shoal_api_types::v1::operations::{
    BackUpVolume, CancelVolumeMoves, InspectVolume, ListVolumeMoves, ListVolumes, MoveVolumes, PinVolume,
    PromoteReplica, UnpinVolume,
};
use shoal_api_types::v1::{
    DrillResult, MoveRequest, PinRequest, PromoteRequest, Volume, VolumeCopy, VolumeMove, VolumeReplica,
    WorkStatus,
};

use super::{bytes_text, cells};
use crate::links;
use crate::pages::Outcome;
use crate::ui::{Button, Cell, Field, Form, Html, Page, Table, Tone, alert, badge, hash, with_code};
use crate::visit::Visit;

pub(crate) async fn list(visit: &Visit) -> Result<Page, HttpError> {
    let volumes = visit.call(ListVolumes {}).await?;
    let moves = visit.call(ListVolumeMoves {}).await?;
    let mut page = Page::new("Volumes");
    page.subtitle("A local volume pins the services that mount it to the node that has its data.");
    match page.tabs(visit, "/ui/volumes", &["Volumes", "Moves"]) {
        "Moves" => page.table(visit, moves_table(&moves)),
        _ => page.table(visit, table(&volumes)),
    };
    Ok(page)
}

pub(super) fn table(volumes: &[Volume]) -> Table<'_, &Volume> {
    Table::new("volumes", volumes, |it| format!("{:x}", hash(&it.name)))
        .column("Name", |it| Cell::link(&it.name, links::volume(&it.name)))
        .column("Status", |it| Cell::html(status(it)).matching(&it.status))
        .column("Pinned to", |it| cells::names(it.pins.iter().map(|pin| &pin.node)))
        .column("Size", |it| {
            Cell::text(it.size.map(bytes_text).unwrap_or_default()).sorted_by(it.size.unwrap_or(0))
        })
        .wide_only()
        .column("Replica", |it| work_cell(newest_replica(it)))
        .column("Backup", |it| backup_cell(it))
        .column("Nodes with a copy", |it| cells::names(it.copies.iter().map(|copy| &copy.node)))
        .wide_only()
        .column("Scope", |it| Cell::text(&it.scope))
        .wide_only()
        .column("Services", |it| cells::services(&it.services))
        .wide_only()
        .empty("No volumes", "A volume is created when a service first mounts it.")
}

fn status(volume: &Volume) -> Html {
    let tone = match volume.status.as_str() {
        "pinned" => Tone::Good,
        "unpinned" => Tone::Neutral,
        "node drained" => Tone::Warning,
        _ => Tone::Bad,
    };
    badge(tone, &volume.status)
}

fn newest_replica(volume: &Volume) -> Option<&WorkStatus> {
    let statuses = volume.replicas.iter().filter(|replica| !replica.is_local).map(|replica| &replica.status);
    statuses.max_by_key(|status| &status.succeeded_at)
}

pub(super) fn backup_cell(volume: &Volume) -> Cell {
    let status = volume.backups.as_ref();
    if volume.is_backup_empty && status.is_some_and(|it| it.error.is_empty()) {
        return Cell::html(badge(Tone::Warning, "empty")).matching("empty");
    }
    work_cell(status)
}

/// Shows the age of a replica or a backup, unless it fails or has never completed.
fn work_cell(status: Option<&WorkStatus>) -> Cell {
    match status {
        None => Cell::text("none"),
        Some(WorkStatus { error, .. }) if !error.is_empty() => {
            Cell::html(badge(Tone::Bad, "failing")).matching("failing")
        }
        Some(WorkStatus { succeeded_at: Some(at), .. }) => cells::time(at),
        Some(status) => {
            Cell::html(badge(Tone::Info, if status.copied_bytes > 0 { "copying" } else { "pending" }))
        }
    }
}

/// A row of the table of replicas and backups. The backups have no replica.
type Protecting<'a> = (Option<&'a VolumeReplica>, &'a WorkStatus);

fn protection_table<'a>(volume: &'a Volume, may_change: bool) -> Table<'a, Protecting<'a>> {
    let replicas = volume.replicas.iter().filter(|it| !it.is_local).map(|it| (Some(it), &it.status));
    let rows: Vec<Protecting<'_>> =
        replicas.chain(volume.backups.iter().map(|status| (None, status))).collect();
    let promote_button = move |(replica, status): &Protecting<'_>| {
        let is_lost = !volume.message.is_empty();
        let Some((replica, at)) = replica.zip(status.succeeded_at.as_ref()).filter(|_| may_change && is_lost)
        else {
            return Cell::default();
        };
        let consequence =
            format!("The services continue without the writes since {at}. The old node keeps its data.");
        let button = Button::new("Promote", "promote").danger().field("node", &replica.node_id);
        Cell::html(button.confirm(format!("Promote the replica on {}?", replica.node), &consequence).html())
    };
    let state = |status: &WorkStatus| match status {
        WorkStatus { waiting_for, .. } if !waiting_for.is_empty() => format!("Waiting for {waiting_for}"),
        WorkStatus { copied_bytes: bytes @ 1.., .. } => format!("Copying: {}", bytes_text(*bytes)),
        WorkStatus { error, .. } if !error.is_empty() => "Failing".to_owned(),
        WorkStatus { is_pending, .. } => if *is_pending { "Pending" } else { "Complete" }.to_owned(),
    };
    Table::new("protection", rows, |(replica, _)| replica.map_or("backup", |it| &it.node_id).to_owned())
        .title("Replicas and backups")
        .column("Copy", move |(replica, _)| match replica {
            Some(it) => {
                Cell::link(format!("Replica on {}", it.node), format!("/ui/nodes/{}", escape(&it.node_id)))
            }
            None if volume.is_backup_empty => Cell::text("Off-site backup (empty)"),
            None => Cell::text("Off-site backup"),
        })
        .column("Updated", |(_, status)| {
            status.succeeded_at.as_ref().map(|at| cells::time(at)).unwrap_or_default()
        })
        .column("State", move |(_, status)| Cell::text(state(status)))
        .column("Pause", |(replica, _)| {
            Cell::text(replica.map(|it| format!("{:.0} ms", it.pause_seconds * 1e3)).unwrap_or_default())
        })
        .wide_only()
        .actions(promote_button)
        .empty(
            "No replica or backup",
            "Run shoal deploy --backup daily, or add the label shoal.volume.backup or \
             shoal.volume.replicas to the service.",
        )
}

fn drill_table(volume: &Volume) -> Table<'_, &DrillResult> {
    let ended_at = volume.drills.as_ref().and_then(|status| status.succeeded_at.as_deref());
    let verdict = |it: &DrillResult| {
        if it.error.is_empty() { badge(Tone::Good, "passed") } else { badge(Tone::Bad, "failed") }
    };

    Table::new("drill", &volume.last_drill, |it| it.backup.clone())
        .title("Last drill")
        .column("Backup", |it| Cell::text(format!("{:.8}", it.backup)))
        .column("Result", move |it| Cell::html(verdict(it)))
        .column("Tested", move |_| ended_at.map(cells::time).unwrap_or_default())
        .column("Message", |it| Cell::text(&it.error))
        .empty(
            "No backup has been tested",
            "Run shoal volume drill, or add the label shoal.volume.drill to the service.",
        )
}

fn is_finished(moving: &VolumeMove) -> bool {
    matches!(moving.state.as_str(), "completed" | "failed")
}

fn moves_table(moves: &[VolumeMove]) -> Table<'_, &VolumeMove> {
    let tone = |it: &VolumeMove| match it.state.as_str() {
        "completed" => Tone::Good,
        "failed" | "aborting" => Tone::Bad,
        _ => Tone::Info,
    };
    Table::new("moves", moves, |it| it.id.clone())
        .column("Volumes", |it| cells::names(&it.volumes))
        .column("Nodes", |it| Cell::text(format!("{} → {}", it.source, it.target)))
        .column("State", move |it| Cell::html(badge(tone(it), &it.state)).matching(&it.state))
        .column("Copied", |it| Cell::text(bytes_text(it.copied_bytes)).sorted_by(it.copied_bytes))
        .wide_only()
        .column("Started", |it| cells::time(&it.created_at))
        .wide_only()
        .column("Message", |it| Cell::text(&it.message))
        .wide_only()
        .empty("No moves", "An administrator can move a volume and its tasks to another node.")
}

pub(crate) async fn show(visit: &Visit, name: &str) -> Result<Page, HttpError> {
    let volume = visit.call(InspectVolume { name: name.to_owned() }).await?;
    let mut moves = visit.call(ListVolumeMoves {}).await?;
    moves.retain(|it| it.volumes.contains(&volume.name));
    let may_change = visit.context.allows(Permission::Administer) && volume.scope == "local";
    let mut page = Page::new(name);
    page.crumb("Volumes", "/ui/volumes").badge(status(&volume));
    page.subtitle(format!(
        "A {} volume{}. Mounted by: {}.",
        volume.scope,
        volume.size.map(|bytes| format!(" of {}", bytes_text(bytes))).unwrap_or_default(),
        match &volume.services[..] {
            [] => "no service".to_owned(),
            names => names.join(", "),
        }
    ));
    if may_change && volume.services.is_empty() && !volume.pins.is_empty() {
        let consequence = "A later service with this volume may then start on any node. No data is deleted.";
        page.action(
            Button::new("Unpin", "unpin").danger().confirm(format!("Unpin {name}?"), consequence).html(),
        );
    }
    if may_change && !moves.iter().all(is_finished) {
        let consequence = "The volume stays on its current node.";
        page.action(Button::new("Stop move", "cancel").confirm("Stop the move?", consequence).html());
    }
    if visit.context.allows(Permission::Deploy) && volume.backups.is_some() {
        page.action(Button::new("Back up now", "backup").html());
    }
    if !volume.alerts.is_empty() {
        page.block("alerts", alert(Tone::Warning, with_code(&volume.alerts.join(". "))));
    }
    if !volume.message.is_empty() {
        page.block("problem", alert(Tone::Warning, with_code(&volume.message)));
    }
    page.table(visit, copies_table(&volume, may_change));
    if volume.size.is_some() {
        page.table(visit, protection_table(&volume, may_change));
    }
    if volume.backups.is_some() {
        page.table(visit, drill_table(&volume));
    }
    page.table(visit, moves_table(&moves).title("Moves"));
    if may_change && !volume.pins.is_empty() {
        page.form(visit, "Move to another node", move_form(visit, &volume));
    }
    Ok(page)
}

fn copies_table(volume: &Volume, may_change: bool) -> Table<'_, &VolumeCopy> {
    let pinned = move |copy: &VolumeCopy| -> Vec<&String> {
        volume.pins.iter().filter(|pin| pin.node_id == copy.node_id).map(|pin| &pin.service).collect()
    };
    let pin_button = move |copy: &&VolumeCopy| {
        if !may_change || volume.services.is_empty() || !pinned(copy).is_empty() {
            return Cell::default();
        }
        let consequence = "Its tasks restart on this node and use the data that is there. No data is copied.";
        let button = Button::new("Pin here", "pin").field("node", &copy.node_id);
        Cell::html(button.confirm(format!("Pin {} to {}?", volume.name, copy.node), consequence).html())
    };
    Table::new("copies", &volume.copies, |copy| copy.node_id.clone())
        .title("Locations")
        .column("Node", |copy| Cell::link(&copy.node, format!("/ui/nodes/{}", escape(&copy.node_id))))
        .column("Node state", |copy| Cell::status(&copy.node_state))
        .column("Pinned services", move |copy| cells::services(pinned(copy)))
        .actions(pin_button)
        .empty("No node has this volume", "It is created when a task first mounts it.")
}

fn move_form(visit: &Visit, volume: &Volume) -> Form {
    let mut names: Vec<String> = visit.state.nodes().map(|node| node_name(node)).collect();
    names.retain(|name| volume.pins.iter().all(|pin| pin.node != *name));
    names.sort();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let hint = "The data is copied while the tasks run. They then stop briefly and start on this node.";
    Form::new("move", "Move").field(Field::select("node", "Node", &names).hint(hint).required())
}

pub(crate) async fn perform(visit: &Visit, name: &str) -> Result<Outcome, HttpError> {
    let volume = name.to_owned();
    let node = || visit.field("node").map(|node| Some(node.to_owned()));
    let warnings = match visit.action() {
        "pin" => {
            let request = PinRequest { node: node()?, ..PinRequest::default() };
            visit.call(PinVolume { name: volume, request }).await?.warnings
        }
        "promote" => {
            let request = PromoteRequest { node: node()?, ..PromoteRequest::default() };
            visit.call(PromoteReplica { name: volume, request }).await.map(|_| Vec::new())?
        }
        "backup" => visit.call(BackUpVolume { name: volume }).await.map(|_| Vec::new())?,
        "unpin" => visit.call(UnpinVolume { name: volume }).await.map(|_| Vec::new())?,
        "cancel" => match visit.call(CancelVolumeMoves { name: volume, force: false }).await?.moves_cancelled
        {
            0 => return Err(HttpError::conflict("failed to stop the move: it has already finished")),
            _ => Vec::new(),
        },
        "move" => {
            let request = MoveRequest { name: Some(volume), from: None, node: node()? };
            visit.call(MoveVolumes { request }).await?.warnings
        }
        _ => return Err(visit.unknown_action()),
    };
    Ok(Outcome::Warnings(warnings))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_backup_is_marked_unless_backups_fail() {
        for (is_backup_empty, error, expected) in
            [(true, "", "empty"), (true, "refused", "failing"), (false, "", "2026")]
        {
            let succeeded_at = Some("2026-01-01T00:00:00Z".to_owned());
            let status = WorkStatus { succeeded_at, error: error.to_owned(), ..WorkStatus::default() };
            let volume = Volume { backups: Some(status), is_backup_empty, ..Volume::default() };

            let shown = format!("{:?}", backup_cell(&volume));
            assert!(shown.contains(expected), "{shown}");
        }
    }
}
