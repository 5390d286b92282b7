//! Named volumes: the nodes that have them, their pins and their moves.

use shoal_api::extension::{HttpError, Permission, escape};
use shoal_api::status::node_name;
use shoal_api_types::v1::{
    CancelMovesResponse, MoveRequest, MoveResponse, PinRequest, PinResponse, UnpinResponse, Volume,
    VolumeCopy, VolumeMove,
};

use super::{bytes_text, cells};
use crate::pages::Outcome;
use crate::ui::{Button, Cell, Field, Form, Html, Page, Table, Tone, alert, badge, hash};
use crate::visit::Visit;

pub(super) const PATH: &str = "/shoal/v1/volumes";
const MOVES_PATH: &str = "/shoal/v1/volume-moves";

pub(crate) async fn list(visit: &Visit) -> Result<Page, HttpError> {
    let volumes: Vec<Volume> = visit.get(PATH).await?;
    let moves: Vec<VolumeMove> = visit.get(MOVES_PATH).await?;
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
        .column("Name", |it| Cell::link(&it.name, format!("/ui/volumes/{}", escape(&it.name))))
        .column("Status", |it| Cell::html(status(it)).matching(&it.status))
        .column("Pinned to", |it| cells::names(it.pins.iter().map(|pin| &pin.node)))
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
    let volume: Volume = visit.get(&format!("{PATH}/{}", escape(name))).await?;
    let mut moves: Vec<VolumeMove> = visit.get(MOVES_PATH).await?;
    moves.retain(|it| it.volumes.contains(&volume.name));
    let may_change = visit.context.allows(Permission::Administer) && volume.scope == "local";
    let mut page = Page::new(name);
    page.crumb("Volumes", "/ui/volumes").badge(status(&volume));
    page.subtitle(format!(
        "A {} volume. Mounted by: {}.",
        volume.scope,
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
    if !volume.message.is_empty() {
        page.block("problem", alert(Tone::Warning, &volume.message));
    }
    page.table(visit, copies_table(&volume, may_change));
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
    let path = format!("{PATH}/{}/{}", escape(name), escape(visit.action()));
    let node = || visit.field("node").map(|node| Some(node.to_owned()));
    let warnings = match visit.action() {
        "pin" => {
            visit
                .post::<PinResponse>(&path, PinRequest { node: node()?, ..PinRequest::default() })
                .await?
                .warnings
        }
        "unpin" => visit.post::<UnpinResponse>(&path, ()).await.map(|_| Vec::new())?,
        "cancel" => match visit.post::<CancelMovesResponse>(&path, ()).await?.moves_cancelled {
            0 => return Err(HttpError::conflict("failed to stop the move: it has already finished")),
            _ => Vec::new(),
        },
        "move" => {
            let request = MoveRequest { name: Some(name.to_owned()), from: None, node: node()? };
            visit.post::<MoveResponse>(MOVES_PATH, request).await?.warnings
        }
        _ => return Err(visit.unknown_action()),
    };
    Ok(Outcome::Warnings(warnings))
}
