//! Small block components: summary cards, key-value details, alerts, empty states and meters.

use super::html::{Html, Tone, link, markup};

/// A summary card: a label, a large value and a note.
#[derive(Debug, Default)]
pub(crate) struct Card {
    label: Html,
    value: Html,
    note: Html,
    tone: Tone,
    is_text: bool,
}

impl Card {
    pub(crate) fn new(label: &str, value: impl Into<Html>) -> Self {
        Self { label: label.into(), value: value.into(), ..Self::default() }
    }

    pub(crate) fn note(self, note: impl Into<Html>) -> Self {
        Self { note: note.into(), ..self }
    }

    /// Colors the note.
    pub(crate) fn tone(self, tone: Tone) -> Self {
        Self { tone, ..self }
    }

    /// Uses a smaller font for a value that is not a number.
    pub(crate) fn text(self) -> Self {
        Self { is_text: true, ..self }
    }

    /// Makes the whole card a link.
    pub(crate) fn link(self, url: &str) -> Self {
        Self { label: link(self.label, url), ..self }
    }

    pub(super) fn html(self) -> Html {
        markup!(
            r#"<li class="card {}{}"><span class="label">{}</span> <b>{}</b> <span class="note">{}</span></li>"#,
            self.tone.class(),
            if self.is_text { " text" } else { "" },
            self.label,
            self.value,
            self.note,
        )
    }
}

/// A list of names and values.
#[derive(Debug, Default)]
pub(crate) struct Details(Vec<Html>);

impl Details {
    /// Adds a row, unless the value is empty.
    pub(crate) fn row(mut self, name: &str, value: impl Into<Html>) -> Self {
        let value = value.into();
        if !value.is_empty() {
            self.0.push(markup!("<div><dt>{}</dt><dd>{}</dd></div>", name, value));
        }
        self
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn html(self) -> Html {
        markup!(r#"<dl class="details">{}</dl>"#, Html::from_iter(self.0))
    }
}

/// Returns a colored message box. Screen readers announce errors immediately.
pub(crate) fn alert(tone: Tone, message: impl Into<Html>) -> Html {
    let role = if tone == Tone::Bad { "alert" } else { "status" };
    markup!(r#"<div class="alert {}" role="{}"><div>{}</div></div>"#, tone.class(), role, message.into())
}

/// Returns the placeholder for missing content. `hint` explains how to create some.
pub(crate) fn empty_state(title: &str, hint: impl Into<Html>) -> Html {
    markup!(r#"<div class="empty"><b>{}</b><p>{}</p></div>"#, title, hint.into())
}

/// Returns a usage bar followed by `text`. The bar turns red above 90%.
pub(crate) fn meter(name: &str, percent: u64, text: &str) -> Html {
    markup!(
        r#"<span class="meter"><meter max="100" high="90" value="{}" aria-label="{}"></meter> {}</span>"#,
        percent.to_string(),
        name,
        text,
    )
}
