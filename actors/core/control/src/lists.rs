//! Lists of names in messages.

/// Joins the first `max` items, and counts the others.
pub(crate) fn listed(items: impl IntoIterator<Item: AsRef<str>>, max: usize) -> String {
    let items = Vec::from_iter(items);
    let shown = Vec::from_iter(items.iter().take(max).map(AsRef::as_ref)).join(", ");

    if items.len() > max { format!("{shown} and {} more", items.len() - max) } else { shown }
}
