//! Changed objects and their fields, as shown for plans, releases and drift.

use shoal_api_types::v1::{FieldChange, ObjectChange};

use crate::ui::{Html, Tone, badge, markup, muted};

/// Lists the objects, each with the text that `note` returns for it.
pub(super) fn list(objects: &[ObjectChange], note: impl Fn(&ObjectChange) -> String) -> Html {
    let rows: Html = objects.iter().map(|object| row(object, &note(object))).collect();
    markup!(r#"<ul class="rows plan">{}</ul>"#, rows)
}

fn row(object: &ObjectChange, note: &str) -> Html {
    let tone = match object.action.as_str() {
        "create" => Tone::Good,
        "remove" => Tone::Bad,
        _ => Tone::Info,
    };
    let fields: Html = object.fields.iter().map(field).collect();

    markup!(
        "<li>{}<div><b>{}</b> {}<p>{}</p>{}</div></li>",
        badge(tone, &object.action),
        &object.name,
        muted(&object.kind),
        muted(note),
        if fields.is_empty() { fields } else { markup!(r#"<pre class="diff">{}</pre>"#, fields) },
    )
}

fn field(FieldChange { field, from, to }: &FieldChange) -> Html {
    // The API omits values that may be confidential, and shortens long ones.
    if from == to {
        return markup!("<span>~ {}: changed</span>", field);
    }

    let removed = (!from.is_empty()).then(|| markup!("<del>- {}: {}</del>", field, from));
    let added = (!to.is_empty()).then(|| markup!("<ins>+ {}: {}</ins>", field, to));
    removed.into_iter().chain(added).collect()
}
