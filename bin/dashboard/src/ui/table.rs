//! A table that is filtered, sorted and paginated on the server, through the query parameters `q`,
//! `sort` and `page`. Only the visible rows are rendered.

use askama::Template;
use shoal_model::Timestamp;

use super::blocks::empty_state;
use super::html::{Html, link, markup, status, time};
use super::parts::{List, Part};
use crate::visit::Visit;

/// Default number of rows per page.
const PAGE_ROWS: usize = 50;

/// The content of a table cell, with the text by which it is filtered and sorted.
#[derive(Debug, Default)]
pub(crate) struct Cell {
    text: String,
    /// Takes precedence over `text` when sorting.
    number: u64,
    format: Format,
}

#[derive(Debug, Default)]
enum Format {
    #[default]
    Text,
    Code,
    Status,
    Time,
    Link(String),
    Html(Html),
}

impl Cell {
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self { text: text.into(), ..Self::default() }
    }

    pub(crate) fn code(text: impl Into<String>) -> Self {
        Self { format: Format::Code, ..Self::text(text) }
    }

    /// Returns a status badge.
    pub(crate) fn status(word: impl Into<String>) -> Self {
        Self { format: Format::Status, ..Self::text(word) }
    }

    pub(crate) fn link(text: impl Into<String>, url: String) -> Self {
        Self { format: Format::Link(url), ..Self::text(text) }
    }

    pub(crate) fn number(number: u64) -> Self {
        Self::text(number.to_string()).sorted_by(number)
    }

    pub(crate) fn time(at: Timestamp) -> Self {
        Self { format: Format::Time, number: at.0, ..Self::default() }
    }

    /// Returns a cell with arbitrary content. Use [`Self::matching`] to make it searchable.
    pub(crate) fn html(html: Html) -> Self {
        Self { format: Format::Html(html), ..Self::default() }
    }

    /// Sets the text for filtering and sorting.
    pub(crate) fn matching(self, text: impl Into<String>) -> Self {
        Self { text: text.into(), ..self }
    }

    /// Sorts by a number instead of the text, such as a size in bytes.
    pub(crate) fn sorted_by(self, number: u64) -> Self {
        Self { number, ..self }
    }

    fn render(self) -> Html {
        match self.format {
            Format::Html(html) => html,
            Format::Time => time(Timestamp(self.number)),
            _ if self.text.is_empty() => Html::default(),
            Format::Text => self.text.into(),
            Format::Code => markup!(r#"<span class="mono">{}</span>"#, self.text),
            Format::Status => status(&self.text),
            Format::Link(url) => link(self.text, &url),
        }
    }
}

/// Returns a key that sorts `web.2` before `web.10`.
pub(crate) fn natural_order(text: &str) -> (String, u64) {
    let stem = text.trim_end_matches(|ch: char| ch.is_ascii_digit());
    (stem.to_ascii_lowercase(), text[stem.len()..].parse().unwrap_or_default())
}

struct Column<'a, T> {
    /// Empty for the column of buttons.
    name: &'static str,
    class: &'static str,
    cell: Box<dyn Fn(&T) -> Cell + 'a>,
}

/// A table of `T`s. Rows keep the order of the items until the user sorts them.
pub(crate) struct Table<'a, T> {
    id: &'static str,
    title: &'a str,
    items: Vec<T>,
    key: Box<dyn Fn(&T) -> String + 'a>,
    columns: Vec<Column<'a, T>>,
    page_rows: usize,
    empty: Html,
}

struct Heading {
    name: &'static str,
    class: &'static str,
    /// URL that sorts by this column, or reverses the order.
    url: String,
    /// The value of `aria-sort`, or empty if the table is not sorted by this column.
    order: &'static str,
}

#[derive(Template)]
#[template(path = "ui/table.html")]
struct Frame<'a> {
    id: &'a str,
    title: &'a str,
    /// Name and value of the filter parameter.
    filter: (&'a str, &'a str),
    /// The query parameters that the filter form preserves.
    preserved: Vec<(String, String)>,
    headings: Vec<Heading>,
    rows: Html,
    /// The placeholder, if there are no rows.
    empty: Html,
    has_items: bool,
    count: String,
    previous: Option<String>,
    next: Option<String>,
}

impl<'a, T> Table<'a, T> {
    /// Creates a table. `id` must be unique on the page, and `key` must be unique for each item.
    pub(crate) fn new(
        id: &'static str,
        items: impl IntoIterator<Item = T>,
        key: impl Fn(&T) -> String + 'a,
    ) -> Self {
        let (items, empty) = (items.into_iter().collect(), empty_state("Nothing to show", ""));
        Self { id, title: "", items, key: Box::new(key), columns: Vec::new(), page_rows: PAGE_ROWS, empty }
    }

    /// Sets a heading, for pages that have more than this table.
    pub(crate) fn title(self, title: &'a str) -> Self {
        Self { title, ..self }
    }

    pub(crate) fn page_rows(self, page_rows: usize) -> Self {
        Self { page_rows, ..self }
    }

    pub(crate) fn column(mut self, name: &'static str, cell: impl Fn(&T) -> Cell + 'a) -> Self {
        self.columns.push(Column { name, class: "", cell: Box::new(cell) });
        self
    }

    /// Hides the most recently added column on phones.
    pub(crate) fn wide_only(self) -> Self {
        self.with_class("wide")
    }

    /// Adds a right-aligned column of buttons.
    pub(crate) fn actions(self, cell: impl Fn(&T) -> Cell + 'a) -> Self {
        self.column("", cell).with_class("buttons")
    }

    /// Sets the placeholder for a table without items. `hint` explains how to create one.
    pub(crate) fn empty(self, title: &str, hint: impl Into<Html>) -> Self {
        Self { empty: empty_state(title, hint), ..self }
    }

    fn with_class(mut self, class: &'static str) -> Self {
        if let Some(column) = self.columns.last_mut() {
            column.class = class;
        }
        self
    }

    /// Keeps the items in which every word of `filter` occurs in some cell.
    fn filter(&mut self, filter: &str) {
        for word in filter.to_lowercase().split_whitespace().take(8) {
            let matches = |item: &T| {
                self.columns.iter().any(|column| (column.cell)(item).text.to_lowercase().contains(word))
            };
            self.items.retain(matches);
        }
    }

    /// Sorts by the column named `sort`, in descending order if the name is prefixed with `-`.
    fn sort(&mut self, sort: &str) {
        let name = sort.trim_start_matches('-');
        let Some(column) = self.columns.iter().find(|column| !name.is_empty() && column.name == name) else {
            return;
        };
        self.items.sort_by_cached_key(|item| {
            let cell = (column.cell)(item);
            (cell.number, natural_order(&cell.text))
        });
        if name != sort {
            self.items.reverse();
        }
    }

    fn row(&self, item: &T) -> Part {
        let id = format!("{}-{}", self.id, (self.key)(item));
        let cell = |column: &Column<'_, T>| match column.class {
            "" => markup!("<td>{}</td>", (column.cell)(item).render()),
            class => markup!(r#"<td class="{}">{}</td>"#, class, (column.cell)(item).render()),
        };
        let html = markup!(r#"<tr id="{}">{}</tr>"#, &id, self.columns.iter().map(cell).collect::<Html>());
        Part::new(id, html)
    }

    /// Renders the table and its rows. `suffix` distinguishes the query parameters of the tables on
    /// one page.
    pub(super) fn render(mut self, visit: &Visit, suffix: &str) -> (Part, List) {
        let [filter_name, sort_name, page_name] = ["q", "sort", "page"].map(|name| format!("{name}{suffix}"));
        let (filter, sort) = (visit.parameter(&filter_name), visit.parameter(&sort_name));
        let has_items = !self.items.is_empty();
        self.filter(filter);
        self.sort(sort);
        let total = self.items.len();
        let pages = total.div_ceil(self.page_rows).max(1);
        let page = visit.parameter(&page_name).parse().unwrap_or(1).clamp(1, pages);
        let (start, end) = ((page - 1) * self.page_rows, total.min(page * self.page_rows));
        let rows = List::new(self.id, self.items[start..end].iter().map(|item| self.row(item)));
        let page_url = |page: usize| visit.url_with(&[(&page_name, &page.to_string())]);
        let heading = |&Column { name, class, .. }: &Column<'_, T>| {
            let (order, next) = match sort.strip_suffix(name) {
                Some("") => ("ascending", format!("-{name}")),
                Some("-") => ("descending", name.to_owned()),
                _ => ("", name.to_owned()),
            };
            Heading { name, class, order, url: visit.url_with(&[(&sort_name, &next), (&page_name, "")]) }
        };
        let mut frame = Frame {
            id: self.id,
            title: self.title,
            filter: (&filter_name, filter),
            preserved: visit.parameters_except(&[&filter_name, &page_name]),
            headings: self.columns.iter().map(heading).collect(),
            rows: Html::default(),
            empty: match total {
                0 if has_items => empty_state("No matches", "Change or clear the filter."),
                0 => self.empty.clone(),
                _ => Html::default(),
            },
            has_items,
            count: if pages > 1 {
                format!("{}–{end} of {total}", start + 1)
            } else {
                format!("{total} total")
            },
            previous: (page > 1).then(|| page_url(page - 1)),
            next: (page < pages).then(|| page_url(page + 1)),
        };
        let without_rows = Html::of(&frame);
        frame.rows = rows.html();
        (Part::around(format!("{}-table", self.id), Html::of(&frame), &without_rows), rows)
    }
}
