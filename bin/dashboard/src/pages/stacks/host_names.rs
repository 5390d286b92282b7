//! The host names of a stack. Those of a project can be changed like with `shoal deploy --route`.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api::extension::{HttpError, Permission};
use shoal_api::status::ingress;
use shoal_api_types::v1::HttpRoute;
use shoal_api_types::v1::operations::InspectStack;
use shoal_model::labels::ROUTE;
use shoal_stack::deploy::change::Change;

use super::Stack;
use super::edit::{self, Edit};
use crate::input::BASE;
use crate::links;
use crate::pages::Outcome;
use crate::pages::ingress::url_links;
use crate::ui::{Button, Cell, Field, Form, Page, Table, Tone, alert, hash, muted, with_code};
use crate::visit::Visit;

pub(super) const ADD: &str = "add-host-name";
pub(super) const REMOVE: &str = "remove-host-name";

pub(super) async fn add(page: &mut Page, visit: &Visit, stack: &Stack<'_>) -> Result<(), HttpError> {
    let mut routes = ingress::routes(&visit.state, &visit.context.api.node_metrics());
    routes.retain(|route| stack.services.iter().any(|service| service.spec.name == route.service));

    if visit.state.ingress().enabled().is_none() {
        let notice = "No host name is served until an administrator runs `shoal ingress enable`.";
        page.block("ingress-off", alert(Tone::Warning, with_code(notice)));
    }

    let may_edit = visit.context.allows(Permission::Deploy) && edit::is_project(&visit.state, stack.name);
    let obstacle = may_edit.then(|| obstacle(visit, stack.name)).flatten();
    if !may_edit || obstacle.is_some() {
        page.table(visit, table(&routes));
        obstacle.map(|reason| page.block("fixed", alert(Tone::Info, with_code(&reason))));
        return Ok(());
    }

    let stored =
        visit.call(InspectStack { name: stack.name.to_owned() }).await?.settings.unwrap_or_default().routes;
    let base = edit::base(&visit.state, stack.name);
    page.table(visit, table(&routes).actions(|route| remove_button(route, &stored, &base)));
    page.form(visit, "Add a host name", form(stack).based_on(visit, base.clone()));
    Ok(())
}

/// Returns why no release can be made from the live one at the moment.
fn obstacle(visit: &Visit, stack: &str) -> Option<String> {
    let releases = visit.state.releases();
    let live = releases.last_successful_before(stack, u32::MAX);

    live.is_none_or(|release| release.input.is_none()).then(|| {
        format!("The cluster has no Compose files of this stack yet. Change its host names with `shoal deploy -p {stack} --route`.")
    })
}

fn table(routes: &[HttpRoute]) -> Table<'_, &HttpRoute> {
    Table::new("host-names", routes, |route| format!("{:x}", hash(&(&route.service, &route.name))))
        .column("Address", |route| match &route.urls[..] {
            [] => Cell::code(&route.rule),
            urls => Cell::html(url_links(urls)).matching(urls.join(" ")),
        })
        .column("Service", |route| Cell::link(&route.target, links::service(&route.service)))
        .wide_only()
        .column("Status", |route| Cell::status(&route.status))
        .column("Problem", |route| Cell::html(with_code(&route.error)))
        .wide_only()
        .empty("No host names", "With one, the ingress sends visitors to a service of this stack.")
}

/// `stored` has the values of the route label that the stack remembers. Other routes are in its files.
fn remove_button(route: &HttpRoute, stored: &BTreeMap<String, String>, base: &str) -> Cell {
    let addresses =
        stored.values().flat_map(|text| ROUTE.parse(text).unwrap_or_default()).map(|it| it.address());
    let is_served =
        |address: &String| route.urls.iter().any(|url| without_port(url) == address.trim_end_matches('/'));

    match BTreeSet::from_iter(addresses).into_iter().find(is_served) {
        Some(address) => {
            Cell::html(Button::new("Remove", REMOVE).danger().field("host", address).field(BASE, base).html())
        }
        None => Cell::html(muted("In the Compose file")),
    }
}

/// Returns the host name and the path of a URL.
fn without_port(url: &str) -> String {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));

    format!("{}{}", authority.split(':').next().unwrap_or_default(), path.trim_end_matches('/'))
}

fn form(stack: &Stack<'_>) -> Form {
    let prefix = format!("{}_", stack.name);
    let mut services = Vec::from_iter(stack.services.iter().filter(|service| !service.spec.mode.is_job()));
    services.sort_by_key(|it| (!ROUTE.is_set(&it.spec.labels), it.spec.endpoint.ports.is_empty()));

    let keys = Vec::from_iter(services.iter().filter_map(|service| service.spec.name.strip_prefix(&prefix)));
    let port_hint = "The port on which the container listens. The default is the only one that it publishes.";
    Form::new(ADD, "Preview")
        .field(
            Field::text("host", "Host name")
                .hint("For example app.example.com, or example.com/api.")
                .required(),
        )
        .field(Field::select("service", "Service", &keys))
        .field(Field::number("port", "Port").hint(port_hint))
        .field(Field::select("scheme", "Protocol", &["https", "http"]))
}

pub(super) async fn perform(visit: &Visit, stack: &str) -> Result<Outcome, HttpError> {
    let host = visit.field("host")?.trim();
    if host.contains([':', '=', ',']) {
        let problem = "invalid host name: expected no protocol and no port, as in app.example.com";
        return Err(HttpError::field("host", problem));
    }

    let route = match visit.action() {
        REMOVE => format!("{host}=off"),
        _ => {
            let port = visit.form.get("port").map(|text| match text.trim().parse::<u16>() {
                Ok(port @ 1..) => Ok(format!(":{port}")),
                _ => Err(HttpError::field("port", "invalid port: expected a number from 1 to 65535")),
            });
            format!(
                "{}={host}{}/{}",
                visit.field("service")?,
                port.transpose()?.unwrap_or_default(),
                visit.field("scheme")?
            )
        }
    };

    let change = Change { routes: vec![route], ..edit::change_of(stack) };
    let fields = &["host", "service", "port", "scheme"];
    let result = Edit { change, fields, name_field: "host", value_field: "host" }.perform(visit).await;

    result.map_err(|error| match error.message.split_once("expected HOST:PORT, with ") {
        Some((_, expected)) => HttpError::field("port", format!("expected {expected}")),
        None => error,
    })
}
