//! The cards at the top of a stack's page: its addresses, its live code and its health.

use shoal_api::status::ingress::urls_of;
use shoal_api_types::v1::Release;

use super::Stack;
use crate::links;
use crate::pages::ingress::url_links;
use crate::pages::{cells, counted, ports_text, services};
use crate::ui::{Card, Html, Page, Tone, capitalized, markup, muted, time_of_text};
use crate::visit::Visit;

const URLS_MAX: usize = 2;

/// `releases` has the newest first.
pub(super) fn add(page: &mut Page, visit: &Visit, stack: &Stack<'_>, releases: &[Release]) {
    if !stack.services.is_empty() {
        page.cards([address(visit, stack), live_code(stack, releases), health(visit, stack)].map(Card::text));
    }
}

fn address(visit: &Visit, stack: &Stack<'_>) -> Card {
    let urls = Vec::from_iter(stack.services.iter().flat_map(|service| urls_of(&visit.state, service.id)));
    let ports = Vec::from_iter(stack.services.iter().flat_map(|service| service.spec.endpoint.ports.clone()));

    let value = match (&urls[..], &ports[..]) {
        ([], []) => muted("None"),
        ([], ports) => format!("Ports {}", ports_text(ports)).into(),
        (urls, _) => url_links(&urls[..urls.len().min(URLS_MAX)]),
    };
    let note = match urls.len() {
        0 => "No host name is served".to_owned(),
        1..=URLS_MAX if ports.is_empty() => String::new(),
        1..=URLS_MAX => format!("Ports {}", ports_text(&ports)),
        count => format!("and {} more", count - URLS_MAX),
    };
    Card::new("Address", value).note(note)
}

fn live_code(stack: &Stack<'_>, releases: &[Release]) -> Card {
    let Some(live) = releases.iter().find(|release| release.is_current) else {
        return Card::new("Live release", muted("None"));
    };

    let subject = live.code.as_ref().map_or("", |code| &code.subject);
    let uncommitted = if live.has_uncommitted_changes() { " with uncommitted changes" } else { "" };
    let (label, value) = match live.commit.as_str() {
        "" => ("Live release", Html::from(live.number.to_string())),
        commit => ("Live commit", markup!("{} {}", cells::commit(commit), subject)),
    };

    Card::new(label, value)
        .note(markup!(
            "Release {}{} by {}, {}",
            live.number.to_string(),
            uncommitted,
            live.made_by(),
            time_of_text(&live.created_at)
        ))
        .link(&links::stack_tab(stack.name, "history"))
}

fn health(visit: &Visit, stack: &Stack<'_>) -> Card {
    let is_troubled = |word| matches!(Tone::of(word), Tone::Warning | Tone::Bad);
    let troubled =
        stack.services.iter().filter(|service| is_troubled(services::health(visit, service))).count();

    let word = stack.health(visit);
    let note = match troubled {
        0 => counted(stack.running_tasks(&visit.state) as usize, "running task"),
        count => format!("{count} of {} not healthy", counted(stack.services.len(), "service")),
    };
    Card::new("Health", capitalized(word)).note(note).tone(if troubled == 0 { Tone::Good } else { Tone::Bad })
}
