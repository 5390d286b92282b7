//! The dashboard's pages, and the text formats that they share.

pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod catalog;
mod cells;
pub(crate) mod connections;
pub(crate) mod containers;
pub(crate) mod contents;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod ingress;
pub(crate) mod jobs;
pub(crate) mod keys;
pub(crate) mod log_search;
pub(crate) mod map;
pub(crate) mod networks;
pub(crate) mod node;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod peers;
mod problems;
pub(crate) mod search;
pub(crate) mod service;
pub(crate) mod services;
pub(crate) mod stacks;
pub(crate) mod task;
pub(crate) mod tasks;
pub(crate) mod tenants;
pub(crate) mod users;
pub(crate) mod volumes;

use shoal_api::status::node_name;
use shoal_model::{NodeId, PortConfig, PortMode, Protocol, units};
use shoal_state::store::State;

use crate::links;
use crate::ui::{Cell, Html, Page, Tone, alert, capitalized, markup, with_code};

/// Maximum displayed length of an image name.
const IMAGE_CHARS_MAX: usize = 40;

/// The result of a successful action.
pub(crate) enum Outcome {
    /// Loads the current page again.
    Reload,
    Redirect(String),
    /// Shows the current page with these warnings. Without warnings, this is the same as `Reload`.
    Warnings(Vec<String>),
    /// Shows a page that only exists as this response, such as a preview. It gets no live updates.
    Show(Box<Page>),
}

/// Adds one alert with all warnings, if there are any.
fn add_warnings(page: &mut Page, id: &str, warnings: &[String]) {
    if !warnings.is_empty() {
        let items = warnings.iter().map(|warning| markup!("<li>{}</li>", with_code(&capitalized(warning))));
        page.block(id, alert(Tone::Warning, markup!("<ul>{}</ul>", items.collect::<Html>())));
    }
}

/// Returns the image name without its digest. Long names are truncated from the left.
fn image_name(image: &str) -> String {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    match name.chars().count().saturating_sub(IMAGE_CHARS_MAX) {
        0 => name.to_owned(),
        skipped => format!("…{}", name.chars().skip(skipped + 1).collect::<String>()),
    }
}

fn ports_text(ports: &[PortConfig]) -> String {
    let port = |port: &PortConfig| {
        let protocol = if port.protocol == Protocol::Udp { "/udp" } else { "" };
        let host = if port.mode == PortMode::Host { "host:" } else { "" };
        format!("{host}{}→{}{protocol}", port.published_port, port.target_port)
    };
    ports.iter().map(port).collect::<Vec<_>>().join(" ")
}

fn bytes_text(bytes: u64) -> String {
    units::format_size(bytes as f64)
}

/// Formats a count with its noun, such as `1 task` or `2 tasks`.
fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Removes the explanation of how to promote an update from the command line. The dashboard has a
/// button for it.
fn without_cli_advice(message: &str) -> &str {
    message.split_once("; continue with ").map_or(message, |(status, _)| status)
}

/// Returns a link to a node, or an empty cell if there is no such node.
fn node_cell(state: &State, id: Option<NodeId>) -> Cell {
    let node = id.and_then(|id| state.node(id));
    node.map(|node| Cell::link(node_name(node), links::node(node.id))).unwrap_or_default()
}
