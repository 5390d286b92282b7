//! Peer datacenters.

use shoal_api::extension::HttpError;
use shoal_api_types::v1::operations::{AddPeer, CreatePeerToken, ListPeers, RemovePeer};
use shoal_api_types::v1::{AddPeerRequest, PeerDatacenter, PeerTokenRequest, PeerTokenResponse};

use super::cells;
use crate::pages::Outcome;
use crate::ui::{
    Button, Cell, Field, Form, Html, Page, Table, Tone, alert, badge, link_button, markup, muted, pre,
};
use crate::visit::Visit;

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    let peers = visit.call(ListPeers {}).await?;
    let mut page = Page::new("Peers");
    page.subtitle("Other clusters with which this one shares services and keys.");
    let table = Table::new("peers", &peers, |peer| peer.name.clone())
        .column("Datacenter", |peer| Cell::text(&peer.name))
        .column("State", |peer| state(peer))
        .column("Round trip", |peer| {
            let cell = |millis: f64| Cell::text(format!("{millis:.1} ms")).sorted_by((millis * 1e3) as u64);
            peer.round_trip_ms.map(cell).unwrap_or_default()
        })
        .wide_only()
        .column("Imported services", |peer| cells::names(&peer.imported_services))
        .wide_only()
        .column("Exports", |peer| cells::names(&peer.exports))
        .wide_only()
        .actions(|peer| Cell::html(remove_button(&peer.name)))
        .empty("No peers", "Create a token in one cluster, then add the peer with it in the other.");
    page.table(visit, table);
    let name = || Field::text("name", "Datacenter").required().hint("The name of the other cluster.");
    let exports = || {
        Field::text("exports", "Exports")
            .hint("Comma-separated grants for the peer, such as service:web:read.")
    };
    let invite = page.render_form(visit, Form::new("token", "Create token").field(name()).field(exports()));
    let add = Form::new("add", "Add peer").field(name()).field(exports());
    let add = page.render_form(visit, add.field(Field::password("token", "Peering token").required()));
    page.half_panel("invite", "Invite a peer", invite).half_panel("add", "Accept an invitation", add);
    Ok(page)
}

fn state(peer: &PeerDatacenter) -> Cell {
    let tone = if peer.state == "connected" { Tone::Good } else { Tone::of(&peer.state) };
    Cell::html(markup!("{} {}", badge(tone, &peer.state), muted(&peer.message))).matching(&peer.state)
}

fn remove_button(name: &str) -> Html {
    let consequence = "The two clusters can no longer use each other's services and keys.";
    let button = Button::new("Remove", "remove").field("name", name).danger();
    button.confirm(format!("Remove the peer {name}?"), consequence).html()
}

pub(crate) async fn perform(visit: &Visit) -> Result<Outcome, HttpError> {
    let name = visit.field("name")?.trim().to_owned();
    let exports = Some(visit.words("exports")).filter(|grants| !grants.is_empty());
    match visit.action() {
        "token" => {
            let request = PeerTokenRequest { exports, expires_in: None };
            let created = visit.call(CreatePeerToken { name: name.clone(), request }).await?;
            Ok(Outcome::Show(Box::new(invitation(&name, &created))))
        }
        "add" => {
            let request = AddPeerRequest { token: Some(visit.field("token")?.trim().to_owned()), exports };
            visit.call(AddPeer { name, request }).await.map(|_| Outcome::Reload)
        }
        "remove" => visit.call(RemovePeer { name }).await.map(|_| Outcome::Reload),
        _ => Err(visit.unknown_action()),
    }
}

fn invitation(peer: &str, PeerTokenResponse { token, datacenter, expires_at }: &PeerTokenResponse) -> Page {
    let mut page = Page::new(format!("Invitation for {peer}"));
    page.crumb("Peers", "/ui/peers").action(link_button("Done", "/ui/peers", true));
    let advice = format!(
        "In {peer}, add the peer {datacenter} with this token before {expires_at}. It cannot be shown again."
    );
    page.block("advice", alert(Tone::Warning, advice)).panel("token", "Peering token", pre(token));
    page
}
