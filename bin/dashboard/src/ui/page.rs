//! A page: a header with breadcrumbs and actions, followed by blocks.

use std::time::Duration;

use askama::Template;

use super::blocks::Card;
use super::form::Form;
use super::html::{Html, link, markup};
use super::parts::{List, Part};
use super::table::Table;
use crate::visit::Visit;

/// Default interval for rendering an open page again without a commit.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default, Template)]
#[template(path = "ui/header.html")]
struct Header {
    title: String,
    crumbs: Vec<Html>,
    badges: Vec<Html>,
    subtitle: Html,
    actions: Vec<Html>,
}

/// A page under construction. Blocks appear in the order in which they are added. Each has an ID
/// that is unique on the page, by which live updates find it.
#[derive(Debug)]
pub(crate) struct Page {
    header: Header,
    blocks: Vec<Part>,
    /// Lists inside of blocks, whose items are updated individually.
    lists: Vec<List>,
    /// Whether a form on the page shows the error of the submitted action.
    pub(super) shows_error: bool,
    pub(crate) refresh_interval: Option<Duration>,
}

fn slug(name: &str) -> String {
    name.to_lowercase().replace(' ', "-")
}

impl Page {
    pub(crate) fn new(title: impl Into<String>) -> Self {
        Self {
            header: Header { title: title.into(), ..Header::default() },
            blocks: Vec::new(),
            lists: Vec::new(),
            shows_error: false,
            refresh_interval: Some(REFRESH_INTERVAL),
        }
    }

    pub(super) fn title(&self) -> &str {
        &self.header.title
    }

    /// Appends a link to a parent page.
    pub(crate) fn crumb(&mut self, text: &str, url: &str) -> &mut Self {
        self.header.crumbs.push(link(text, url));
        self
    }

    /// Appends a badge to the title.
    pub(crate) fn badge(&mut self, badge: Html) -> &mut Self {
        self.header.badges.push(badge);
        self
    }

    pub(crate) fn subtitle(&mut self, text: impl Into<Html>) -> &mut Self {
        self.header.subtitle = text.into();
        self
    }

    /// Appends a button to the header.
    pub(crate) fn action(&mut self, button: Html) -> &mut Self {
        self.header.actions.push(button);
        self
    }

    /// Turns off live updates, for example for an editor.
    pub(crate) fn without_updates(&mut self) -> &mut Self {
        self.refresh_interval = None;
        self
    }

    /// Declares that the page shows the error of the submitted action itself.
    pub(crate) fn handles_error(&mut self) -> &mut Self {
        self.shows_error = true;
        self
    }

    /// Adds a block without a frame, such as an alert.
    pub(crate) fn block(&mut self, id: &str, content: Html) -> &mut Self {
        self.blocks.push(Part::new(id.to_owned(), markup!(r#"<div id="{}">{}</div>"#, id, content)));
        self
    }

    /// Adds a framed block with a heading.
    pub(crate) fn panel(&mut self, id: &str, title: &str, content: Html) -> &mut Self {
        self.framed(id, "panel", title, content)
    }

    /// Adds a panel that shares its row with an adjacent one on wide screens.
    pub(crate) fn half_panel(&mut self, id: &str, title: &str, content: Html) -> &mut Self {
        self.framed(id, "panel half", title, content)
    }

    fn framed(&mut self, id: &str, class: &str, title: &str, content: Html) -> &mut Self {
        let html = markup!(
            r#"<section id="{}" class="{}"><header><h2>{}</h2></header><div class="body">{}</div></section>"#,
            id,
            class,
            title,
            content,
        );
        self.blocks.push(Part::new(id.to_owned(), html));
        self
    }

    /// Adds the row of summary cards.
    pub(crate) fn cards(&mut self, cards: impl IntoIterator<Item = Card>) -> &mut Self {
        let cards: Html = cards.into_iter().map(Card::html).collect();
        self.block("cards", markup!(r#"<ul class="cards">{}</ul>"#, cards))
    }

    /// Adds tabs and returns the name of the selected one. The first tab is at the path `base`, and
    /// the others at `base?tab=NAME`, with the name in lowercase and a hyphen for each space.
    pub(crate) fn tabs(&mut self, visit: &Visit, base: &str, names: &[&'static str]) -> &'static str {
        let first = names.first().copied().unwrap_or_default();
        let is_selected = |name: &&str| slug(name).eq_ignore_ascii_case(visit.parameter("tab"));
        let selected = names.iter().copied().find(is_selected).unwrap_or(first);
        let tab = |&name: &&str| {
            let url = if name == first { base.to_owned() } else { format!("{base}?tab={}", slug(name)) };
            let current = if name == selected { "page" } else { "false" };
            markup!(r#"<a href="{}" aria-current="{}">{}</a>"#, url, current, name)
        };
        let tabs: Html = names.iter().map(tab).collect();
        self.block("tabs", markup!(r#"<nav class="tabs" aria-label="Sections">{}</nav>"#, tabs));
        selected
    }

    pub(crate) fn table<T>(&mut self, visit: &Visit, table: Table<'_, T>) -> &mut Self {
        let suffix = if self.lists.is_empty() { String::new() } else { (self.lists.len() + 1).to_string() };
        let (frame, rows) = table.render(visit, &suffix);
        self.blocks.push(frame);
        self.lists.push(rows);
        self
    }

    /// Adds a `<ul>` whose items are updated individually.
    pub(crate) fn list(&mut self, class: &str, items: List) -> &mut Self {
        let id = format!("{}-list", items.id());
        let html = markup!(
            r#"<div id="{}"><ul id="{}" class="{}">{}</ul></div>"#,
            &id,
            items.id(),
            class,
            items.html()
        );
        self.blocks.push(Part::around(id, html, &class.into()));
        self.lists.push(items);
        self
    }

    /// Adds a form in a panel.
    pub(crate) fn form(&mut self, visit: &Visit, title: &str, form: Form) -> &mut Self {
        let id = format!("{}-form", form.action());
        let form = self.render_form(visit, form);
        self.panel(&id, title, form)
    }

    /// Renders a form for use inside of another block.
    pub(crate) fn render_form(&mut self, visit: &Visit, mut form: Form) -> Html {
        if visit.action() == form.action() {
            form.restore(visit);
            self.shows_error = true;
        }
        Html::of(&form)
    }

    /// Returns the list of all blocks, followed by the lists inside of them.
    pub(crate) fn into_lists(self) -> Vec<List> {
        let header = Part::new("head".to_owned(), Html::of(&self.header));
        let blocks = List::new("blocks", [header].into_iter().chain(self.blocks));
        [blocks].into_iter().chain(self.lists).collect()
    }
}
