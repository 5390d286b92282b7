//! The document around a page: the sidebar, and the messages about a submitted action.

use askama::Template;
use shoal_api::extension::{Context, Permission, escape};
use shoal_api_types::terms::{reword, reword_error};

use super::assets::assets_version;
use super::blocks::alert;
use super::html::{Html, Tone};
use super::page::Page;
use super::parts::List;
use crate::visit::Visit;

/// A navigation entry.
struct Entry {
    name: &'static str,
    /// The path segment after `/ui/`.
    section: &'static str,
    /// Outline of the icon on a 24 × 24 grid.
    icon: &'static str,
    permission: Permission,
}

const fn entry(name: &'static str, section: &'static str, icon: &'static str) -> Entry {
    Entry { name, section, icon, permission: Permission::View }
}

const fn restricted(name: &'static str, section: &'static str, icon: &'static str) -> Entry {
    Entry { name, section, icon, permission: Permission::Administer }
}

/// The group that is collapsed unless it contains the current page.
const MORE: &str = "More";

#[rustfmt::skip]
const NAVIGATION: [(&str, &[Entry]); 5] = [
    ("", &[entry("Overview", "", "M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z")]),
    ("Applications", &[
        entry("Stacks", "stacks", "M12 3l9 5-9 5-9-5zM3 12.5l9 5 9-5M3 17l9 5 9-5"),
        entry("Services", "services", "M12 3l8 4.5v9L12 21l-8-4.5v-9zM4 7.5l8 4.5 8-4.5M12 12v9"),
        entry("Routes", "routes", "M3 12h6M9 12l5-6h7M9 12l5 6h7M18 3l3 3-3 3M18 15l3 3-3 3"),
        entry("Connections", "connections", "M3 9h5v6H3zM16 3h5v6h-5zM16 15h5v6h-5zM8 12h4M16 6h-4v12h4"),
        entry("Jobs", "jobs", "M3 12a9 9 0 1 0 18 0 9 9 0 1 0-18 0M12 7v5l3 2"),
        entry("Log search", "log-search", "M4 5h16M4 10h10M4 15h6M4 20h6M14 17a3 3 0 1 0 6 0 3 3 0 1 0-6 0M19 19l2 2"),
    ]),
    ("Data", &[
        entry("Volumes", "volumes", "M4 6a8 3 0 1 0 16 0A8 3 0 1 0 4 6v12a8 3 0 0 0 16 0V6M4 12a8 3 0 0 0 16 0"),
        entry("Secrets", "secrets", "M5 11h14v10H5zM8 11V7a4 4 0 0 1 8 0v4"),
        entry("Configs", "configs", "M5 3h9l5 5v13H5zM14 3v5h5M9 13h6M9 17h6"),
        restricted("Backups", "backups", "M3 4h18v5H3zM5 9v11h14V9M10 13h4"),
    ]),
    ("Cluster", &[
        entry("Nodes", "nodes", "M3 4h18v6H3zM3 14h18v6H3zM7 7h.01M7 17h.01"),
        entry("Map", "map", "M3 6l6-2 6 2 6-2v14l-6 2-6-2-6 2zM9 4v14M15 6v14"),
        entry("Events", "events", "M3 12h4l3-8 4 16 3-8h4"),
        restricted("Doctor", "doctor", "M9 3h6v6h6v6h-6v6H9v-6H3V9h6z"),
        restricted("Users", "users", "M8 8a4 4 0 1 0 8 0 4 4 0 1 0-8 0M4 21a8 6 0 0 1 16 0"),
    ]),
    (MORE, &[
        entry("Containers", "containers", "M3 6h18v12H3zM8 10v4M12 10v4M16 10v4"),
        entry("Networks", "networks", "M9 3h6v5H9zM3 16h6v5H3zM15 16h6v5h-6zM12 8v4M6 16v-4h12v4"),
        entry("Catalog", "catalog", "M9 6h12M9 12h12M9 18h12M4 6h.01M4 12h.01M4 18h.01"),
        restricted("Keys", "keys", "M3 16a5 5 0 1 0 10 0 5 5 0 1 0-10 0M11.5 12.5L21 3M17 7l3 3"),
        restricted("Peers", "peers", "M4 8h16l-4-4M20 16H4l4 4"),
        entry("Tenants", "tenants", "M4 21V8l8-5 8 5v13zM10 21v-6h4v6"),
        entry("Audit log", "audit", "M12 3l8 3v6c0 5-4 8-8 9-4-1-8-4-8-9V6zM9 12l2 2 4-4"),
    ]),
];

#[derive(Template)]
#[template(path = "ui/sidebar.html")]
struct Sidebar<'a> {
    groups: Vec<(&'static str, Vec<&'static Entry>)>,
    current: &'a str,
    /// The user's name and role, or `None` for a local administrator.
    user: Option<(&'a str, String)>,
    has_session: bool,
}

impl Sidebar<'_> {
    fn contains_current(&self, entries: &[&Entry]) -> bool {
        entries.iter().any(|entry| entry.section == self.current)
    }
}

fn sidebar(context: &Context, section: &str) -> Html {
    let allowed =
        |entries: &'static [Entry]| entries.iter().filter(|entry| context.allows(entry.permission)).collect();
    Html::of(&Sidebar {
        groups: NAVIGATION.iter().map(|&(name, entries)| (name, allowed(entries))).collect(),
        current: if section == "tasks" { "services" } else { section },
        user: context.user().map(|user| (user.name.as_str(), user.role.to_string())),
        has_session: context.has_session(),
    })
}

#[derive(Template)]
#[template(path = "ui/layout.html")]
struct Layout {
    title: String,
    version: &'static str,
    /// URL of the live update stream, or empty for a static page.
    live: String,
    /// Empty before login.
    sidebar: Html,
    messages: Html,
    blocks: Html,
}

impl Layout {
    fn new(context: &Context, section: &str, page: Page) -> Self {
        Self {
            title: page.title().to_owned(),
            version: assets_version(),
            live: String::new(),
            sidebar: if context.is_authenticated() { sidebar(context, section) } else { Html::default() },
            messages: Html::default(),
            blocks: page.into_lists().first().map(List::html).unwrap_or_default(),
        }
    }
}

/// Renders the document for a visit, with the warnings or the error of its action.
pub(crate) fn document(visit: &Visit, page: Page, warnings: &[String]) -> Html {
    let error = visit.error.as_ref().filter(|_| !page.shows_error);
    let error = error.map(|error| alert(Tone::Bad, reword_error(&error.message, &[])));
    let warning =
        |warning: &String| alert(Tone::Warning, format!("Completed with a warning: {}", reword(warning)));
    let live = format!("/ui/live?index={}&of={}", visit.state.applied(), escape(&visit.url_with(&[])));
    Html::of(&Layout {
        live: if page.refresh_interval.is_some() { live } else { String::new() },
        messages: error.into_iter().chain(warnings.iter().map(warning)).collect(),
        ..Layout::new(&visit.context, visit.segments().first().copied().unwrap_or_default(), page)
    })
}

/// Renders a document that needs no cluster state and receives no updates, such as an error page.
pub(crate) fn plain_document(context: &Context, page: Page) -> Html {
    Html::of(&Layout::new(context, "none", page))
}
