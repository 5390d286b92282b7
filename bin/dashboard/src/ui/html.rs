//! Escaped HTML, and inline elements such as links and badges.

use std::fmt;

use askama::Template;
use shoal_api::time_text;
use shoal_model::Timestamp;

/// Markup that is safe to send to a browser. Converting a string escapes it.
#[derive(Debug, Default, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Html(String);

/// Like `format!`, but converts each argument to [`Html`], which escapes strings.
macro_rules! markup {
    ($format:literal $(, $argument:expr)* $(,)?) => {
        // `concat!` disables implicit captures such as `{name}`, which would not be escaped.
        $crate::ui::Html::trusted(format!(concat!($format) $(, $crate::ui::Html::from($argument))*))
    };
}
pub(crate) use markup;

impl Html {
    /// Wraps markup without escaping it. Prefer [`markup!`].
    pub(crate) fn trusted(markup: String) -> Self {
        Self(markup)
    }

    /// Renders a template. Its `Html` fields are inserted as they are, and all others are escaped.
    pub(crate) fn of(template: &impl Template) -> Self {
        // Rendering only fails if formatting a value does, and the values are plain text.
        Self(template.render().unwrap_or_default())
    }

    /// Concatenates `items` with `separator` between them.
    pub(crate) fn join(items: impl IntoIterator<Item = Self>, separator: &str) -> Self {
        let items: Vec<String> = items.into_iter().map(|item| item.0).collect();
        Self(items.join(Self::from(separator).as_str()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl askama::filters::HtmlSafe for Html {}

impl fmt::Display for Html {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for Html {
    fn from(text: &str) -> Self {
        let Ok(escaped) = askama::filters::escape(text, askama::filters::Html);
        Self(escaped.0.to_string())
    }
}

impl From<&String> for Html {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl From<String> for Html {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl FromIterator<Self> for Html {
    fn from_iter<I: IntoIterator<Item = Self>>(items: I) -> Self {
        Self(items.into_iter().map(|item| item.0).collect())
    }
}

/// The meaning of a color.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    #[default]
    Neutral,
    Info,
    Good,
    Warning,
    Bad,
}

impl Tone {
    /// Returns the tone for a status word, such as `running` or `failed`.
    pub(crate) fn of(status: &str) -> Self {
        match status {
            "running" | "ready" | "healthy" | "passing" | "active" | "done" | "succeeded" | "valid"
            | "ok" => Self::Good,
            "starting" | "updating" | "notice" | "canary" | "scheduled" | "pending" | "renewing"
            | "in progress" => Self::Info,
            "waiting" | "restarting" | "degraded" | "paused" | "drained" | "disconnected" | "unknown"
            | "warning" | "rolling back" | "rolled back" | "partly rolled back" | "awaiting promotion"
            | "no tasks" | "no certificate" | "kept" | "suspended" | "drift" => Self::Warning,
            "failed" | "unhealthy" | "unreachable" | "lost" | "down" | "critical" | "expired" | "denied"
            | "invalid" | "failing" | "stalled" => Self::Bad,
            _ => Self::Neutral,
        }
    }

    pub(super) const fn class(self) -> &'static str {
        match self {
            Self::Neutral => "neutral",
            Self::Info => "info",
            Self::Good => "good",
            Self::Warning => "warn",
            Self::Bad => "bad",
        }
    }
}

pub(crate) fn badge(tone: Tone, text: &str) -> Html {
    markup!(r#"<span class="badge {}">{}</span>"#, tone.class(), text)
}

/// Returns a badge whose color follows from the status word.
pub(crate) fn status(word: &str) -> Html {
    badge(Tone::of(word), word)
}

pub(crate) fn link(text: impl Into<Html>, url: &str) -> Html {
    markup!(r#"<a href="{}">{}</a>"#, url, text.into())
}

/// Returns a link that looks like a button. A page has at most one primary button in its header.
pub(crate) fn link_button(text: &str, url: &str, is_primary: bool) -> Html {
    markup!(r#"<a class="button{}" href="{}">{}</a>"#, if is_primary { " primary" } else { "" }, url, text)
}

/// Converts the first letter to uppercase, to show a message as a sentence. A name such as `shop_web` or
/// `web:` stays as it is.
pub(crate) fn capitalized(text: &str) -> String {
    if text.split(' ').next().is_some_and(|word| word.ends_with(':') || word.contains('_')) {
        return text.to_owned();
    }

    let mut chars = text.chars();
    chars.next().into_iter().flat_map(char::to_uppercase).chain(chars).collect()
}

pub(crate) fn code(text: &str) -> Html {
    markup!("<code>{}</code>", text)
}

/// Renders the parts of `text` that are in backticks as code.
pub(crate) fn with_code(text: &str) -> Html {
    text.split('`').enumerate().map(|(at, part)| if at % 2 == 1 { code(part) } else { part.into() }).collect()
}

/// Returns a block of preformatted text.
pub(crate) fn pre(text: &str) -> Html {
    markup!(r#"<pre class="code">{}</pre>"#, text)
}

/// Returns the stand-in for a confidential value. It does not reveal the length.
pub(crate) fn masked() -> Html {
    markup!(r#"<span class="muted" role="img" aria-label="Hidden">••••••••</span>"#)
}

pub(crate) fn muted(text: impl Into<Html>) -> Html {
    markup!(r#"<span class="muted">{}</span>"#, text.into())
}

/// Returns a time, which the browser shows as `5 min ago` or `in 5 min`.
pub(crate) fn time(at: Timestamp) -> Html {
    time_of_text(&time_text(at))
}

/// Like [`time`], for a time in RFC 3339 format.
pub(crate) fn time_of_text(text: &str) -> Html {
    markup!(r#"<time datetime="{0}">{0}</time>"#, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_in_backticks_become_escaped_code() {
        assert_eq!(with_code("run `a <b` now").as_str(), "run <code>a &#60;b</code> now");
    }

    #[test]
    fn markup_escapes_strings_but_not_html() {
        let html = markup!(r#"<p title="{}">{}</p>"#, "\"><", code("<i>"));
        assert_eq!(html.as_str(), r#"<p title="&#34;&#62;&#60;"><code>&#60;i&#62;</code></p>"#);
    }
}
