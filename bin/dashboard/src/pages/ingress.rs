//! The routes and the certificates of the HTTP ingress.

use std::sync::Arc;

use shoal_api::status::ingress;
use shoal_api_types::v1::{Certificate, HttpRoute};
use shoal_model::Service;
use shoal_state::store::State;

use crate::links;
use crate::ui::{Cell, Html, Page, Table, code, markup};
use crate::visit::Visit;

pub(crate) fn show(visit: &Visit) -> Page {
    let mut page = Page::new("Routes");
    page.subtitle(match visit.state.ingress().enabled() {
        Some(_) => "The ingress sends the requests for these host names to services.".into(),
        None => markup!("The ingress is off. Turn it on with {}.", code("shoal ingress enable")),
    });
    page.table(visit, routes(visit)).table(visit, certificates(visit));
    page
}

/// Returns links to an application's URLs. A wildcard is shown as text.
pub(super) fn url_links(urls: &[String]) -> Html {
    let link = |url: &String| match url.contains('*') {
        true => code(url),
        false => markup!(r#"<a href="{0}" target="_blank" rel="noopener noreferrer">{0}</a>"#, url.as_str()),
    };
    Html::join(urls.iter().map(link), ", ")
}

/// Returns the first URLs of these services.
pub(super) fn urls_cell(state: &State, services: &[&Arc<Service>]) -> Cell {
    const URLS_MAX: usize = 2;
    let urls = services.iter().flat_map(|service| ingress::urls_of(state, service.id));
    let urls: Vec<String> = urls.take(URLS_MAX).collect();
    Cell::html(url_links(&urls)).matching(urls.join(" "))
}

fn routes(visit: &Visit) -> Table<'_, HttpRoute> {
    let address = |route: &HttpRoute| match &route.urls[..] {
        [] => Cell::code(&route.rule),
        urls => Cell::html(url_links(urls)).matching(urls.join(" ")),
    };
    let metrics = |route: &HttpRoute| match route.target.rsplit_once(':') {
        Some((service, _)) if !route.target.contains('/') => {
            Cell::link("Charts", format!("{}?tab=metrics", links::service(service)))
        }
        _ => Cell::default(),
    };
    let service = |route: &HttpRoute| match route.service.as_str() {
        "" => Cell::text(&route.target),
        name => Cell::link(name, links::service(name)),
    };
    let routes = ingress::routes(&visit.state, &visit.context.api.node_metrics());
    Table::new("routes", routes, |route| format!("{}-{}", route.service, route.name))
        .title("Routes")
        .column("URL", address)
        .column("Service", service)
        .column("Status", |route| Cell::status(&route.status))
        .column("Error rate", |route| Cell::text(route.error_rate()))
        .wide_only()
        .column("Problem", |route| Cell::text(&route.error))
        .wide_only()
        .column("Traffic", metrics)
        .wide_only()
        .empty(
            "No routes",
            markup!("Add one with {}.", code("shoal service update --publish-add HOST:PORT/https")),
        )
}

fn certificates(visit: &Visit) -> Table<'_, Certificate> {
    let date =
        |at: &Option<String>| Cell::text(at.as_deref().and_then(|at| at.get(..10)).unwrap_or_default());
    Table::new("certificates", ingress::certificates(&visit.state), |it| it.name.clone())
        .title("Certificates")
        .column("Host names", |it| Cell::text(it.hosts.join(", ")))
        .column("Issuer", |it| Cell::text(&it.issuer))
        .wide_only()
        .column("Status", |it| Cell::status(&it.status))
        .column("Expires", move |it| date(&it.expires_at))
        .column("Next order", move |it| date(&it.renews_at))
        .wide_only()
        .column("Problem", |it| Cell::text(&it.error))
        .wide_only()
        .empty("No certificates", "Each HTTPS route gets one automatically.")
}
