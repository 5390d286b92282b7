//! Renders a run around its failure as a self-contained HTML timeline with one lane per host. The
//! template, styles and scripts are in `timeline/`.

mod header;
mod window;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;

pub use self::window::Window;
use crate::report::event::Event;

const PAGE: &str = include_str!("timeline/page.html");
const STYLE: &str = include_str!("timeline/page.css");
/// The page's scripts in dependency order.
const SCRIPTS: [&str; 9] = [
    include_str!("timeline/model.js"),
    include_str!("timeline/text.js"),
    include_str!("timeline/layout.js"),
    include_str!("timeline/scene.js"),
    include_str!("timeline/messages.js"),
    include_str!("timeline/map.js"),
    include_str!("timeline/list.js"),
    include_str!("timeline/legend.js"),
    include_str!("timeline/page.js"),
];

/// The data embedded as JSON for the page's script.
#[derive(Serialize)]
struct Data<'a> {
    from_us: u64,
    to_us: u64,
    lanes: Vec<usize>,
    events: Vec<&'a Event>,
}

/// Renders the events in `window` as an HTML page, plus earlier events that are still in effect.
///
/// The header shows `options` and the command that reproduces the run. The command is taken from
/// the `command` field of `options` if present, and otherwise built from `seed`, `profile` and
/// `chaos`.
#[must_use]
pub fn render(title: &str, options: &Value, hosts: usize, events: &[Event], window: Window) -> String {
    let shown = window.shown(events);
    let lanes = lanes(hosts, &shown);
    let facts = header::facts(options, window, shown.len());
    let data = Data { from_us: window.from_us, to_us: window.to_us, lanes, events: shown };
    filled(PAGE, |slot| match slot {
        "title" => escaped(title),
        "style" => STYLE.to_owned(),
        "facts" => facts.clone(),
        "command" => escaped(&header::command(options)),
        "options" => escaped(&format!("{options:#}")),
        "data" => embedded(&data),
        "script" => SCRIPTS.concat(),
        _ => String::new(),
    })
}

/// Returns the hosts that get a lane: all hosts of the run and any others that appear in events.
fn lanes(hosts: usize, events: &[&Event]) -> Vec<usize> {
    let named = events.iter().flat_map(|event| event.what.hosts());
    (1..=hosts).chain(named).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Replaces every `{{slot}}` in the template. Inserted text is not scanned for further slots.
fn filled(template: &str, fill: impl Fn(&str) -> String) -> String {
    let mut pieces = template.split("{{");
    let mut page = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (slot, rest) = piece.split_once("}}").unwrap_or(("", piece));
        page.push_str(&fill(slot));
        page.push_str(rest);
    }
    page
}

/// Escapes text for HTML.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            c => out.push(c),
        }
    }
    out
}

/// Serializes JSON for embedding in a `script` element. Escaping `<`, `>` and `&` keeps the content
/// from closing the element. This is safe because JSON has these characters only inside strings.
fn embedded(data: &impl Serialize) -> String {
    let json = serde_json::to_string(data).unwrap_or_else(|_| "null".to_owned());
    json.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
}
