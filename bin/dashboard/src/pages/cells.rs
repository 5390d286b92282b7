//! Table cells for the values in API responses.

use std::collections::BTreeSet;

use crate::links;
use crate::ui::{Cell, Html, code, link, muted, time_of_text};

/// Maximum number of names in a cell.
const NAMES_MAX: usize = 5;

/// Returns a cell for a time in RFC 3339 format.
pub(super) fn time(text: &str) -> Cell {
    if text.is_empty() {
        return Cell::default();
    }
    Cell::html(time_of_text(text)).matching(text)
}

/// Returns an abbreviated commit, or nothing for an empty one.
pub(super) fn commit(hash: &str) -> Html {
    if hash.is_empty() { Html::default() } else { code(&format!("{hash:.8}")) }
}

/// Returns a sorted and shortened list of names.
pub(super) fn names<'a>(names: impl IntoIterator<Item = &'a String>) -> Cell {
    list(names, Html::from)
}

/// Like [`names`], with a link to each service.
pub(super) fn services<'a>(names: impl IntoIterator<Item = &'a String>) -> Cell {
    list(names, |name| link(name, &links::service(name)))
}

fn list<'a>(names: impl IntoIterator<Item = &'a String>, render: impl Fn(&'a str) -> Html) -> Cell {
    let names: BTreeSet<&str> = names.into_iter().map(String::as_str).collect();
    let more = (names.len() > NAMES_MAX).then(|| muted(format!("and {} more", names.len() - NAMES_MAX)));
    let shown = names.iter().copied().take(NAMES_MAX).map(render).chain(more);
    Cell::html(Html::join(shown, ", ")).matching(Vec::from_iter(names).join(" "))
}
