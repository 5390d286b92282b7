//! Selects the events of the next message, and summarizes a flood.
//!
//! An outbox records its deliveries as one number, so a message cannot skip an event. To reach an
//! event of the cluster or a node, it therefore takes all earlier ones along, and summarizes those
//! that do not fit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::NodeId;
use shoal_state::notifications::{Level, Outbox, Subject, Target};
use shoal_state::store::State;

use super::message::{Item, Links, Message};
use super::notifier::Notifier;
use super::owner::{Owner, is_infrastructure};
use super::{notice, urgency};

/// Size of the texts and links after which a message lists no more events.
const EVENTS_BYTES: usize = 2_400;
const LINK_BYTES: usize = 100;
/// Number of events that may wait for further messages. More are a flood.
const BACKLOG_MAX: usize = 20;
/// Maximum number of services and containers that a summary names.
const NAMES_MAX: usize = 3;

/// The next message of an outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    pub message: Message,
    /// The number of the newest event that the message lists or summarizes.
    pub last: u64,
}

/// An event with its number in the outbox.
struct Queued {
    number: u64,
    item: Item,
}

impl Queued {
    fn is_infrastructure(&self) -> bool {
        is_infrastructure(&self.item.notice.subject)
    }
}

/// Counts the size of the events that a message lists.
#[derive(Default)]
struct Room {
    used_bytes: usize,
}

impl Room {
    /// Returns whether the message has room for `event`, and counts it if so.
    fn take(&mut self, Queued { item, .. }: &Queued) -> bool {
        let has_room = self.used_bytes < EVENTS_BYTES;
        if has_room {
            self.used_bytes += item.notice.text.len() + item.remedy().map_or(0, str::len) + LINK_BYTES;
        }
        has_room
    }
}

impl Batch {
    /// Creates the message that the manager `sender` delivers next.
    #[must_use]
    pub fn next(
        state: &State,
        target: &Target,
        outbox: &Outbox,
        sender: NodeId,
        notifier: &Notifier,
    ) -> Self {
        let links = Links::new(state, target, sender);
        let cluster = state.cluster().map(|cluster| cluster.id).unwrap_or_default();
        let id_of = |number: u64| format!("{cluster}-{}-{number}", outbox.id);

        let mut events = Vec::new();
        for (number, notice) in &outbox.queue {
            let item = Item {
                kind: notifier.kind_of(notice),
                known_remedy: notifier.remedy_of(notice),
                ..links.item(id_of(*number), Arc::clone(notice))
            };
            events.push(Queued { number: *number, item });
        }

        // Without a flood, the messages list all events in their order.
        let page = count_fitting(&events, |_| true);
        let backlog = &events[page..];
        let summarizes = backlog.len() > BACKLOG_MAX || backlog.iter().any(Queued::is_infrastructure);
        events.truncate(if summarizes { count_fitting(&events, Queued::is_infrastructure) } else { page });

        let last = events.last().map_or(outbox.delivered, |event| event.number);
        let dropped = last.saturating_sub(outbox.delivered + events.len() as u64);

        events.sort_by_key(|event| !event.is_infrastructure());
        let items = if summarizes {
            summarize(state, &links, events)
        } else {
            events.into_iter().map(|event| event.item).collect()
        };

        Self { message: Message { dropped, ..Message::new(state, id_of(last), items) }, last }
    }

    /// Returns whether the message has an event of the cluster or a node.
    #[must_use]
    pub fn has_infrastructure(&self) -> bool {
        self.message.items.iter().any(|it| it.summarized.is_empty() && is_infrastructure(&it.notice.subject))
    }
}

/// Returns the number of events before the first one that `is_listed` and does not fit.
fn count_fitting(events: &[Queued], is_listed: impl Fn(&Queued) -> bool) -> usize {
    let mut room = Room::default();
    events.iter().take_while(|event| !is_listed(event) || room.take(event)).count()
}

/// Lists the events that fit, in their order, and then one summary of the others for each owner.
fn summarize(state: &State, links: &Links, events: Vec<Queued>) -> Vec<Item> {
    let owner_of = |event: &Queued| Owner::of(state, &event.item.notice.subject);

    // The owners take turns, each with its most urgent events first.
    let mut counts = BTreeMap::<Owner<'_>, usize>::new();
    let mut turns = BTreeMap::new();
    for event in by_urgency(&events) {
        let count = counts.entry(owner_of(event)).or_default();
        *count += 1;
        turns.insert((if event.is_infrastructure() { 0 } else { *count }, event.number), event);
    }

    let mut room = Room::default();
    let fitting = turns.into_values().take_while(|event| room.take(event));
    let listed: BTreeSet<u64> = fitting.map(|event| event.number).collect();

    let mut items = Vec::new();
    let mut rest = BTreeMap::<Owner<'_>, Vec<Item>>::new();
    for event in events {
        if listed.contains(&event.number) {
            items.push(event.item);
        } else {
            rest.entry(owner_of(&event)).or_default().push(event.item);
        }
    }

    items.extend(rest.into_iter().filter_map(|(owner, items)| summary(links, owner, items)));
    items
}

/// Returns the events, the most urgent first. Those of one problem keep their order, because a
/// resolution that follows the problem's return would end it by mistake.
fn by_urgency(events: &[Queued]) -> Vec<&Queued> {
    let mut rank_by_key = BTreeMap::<&str, u8>::new();
    let mut ranked = BTreeMap::new();

    // An event is as urgent as any later one of its problem.
    for event in events.iter().rev() {
        let notice = &event.item.notice;
        let rank = rank_by_key.entry(notice.key.as_str()).or_insert(u8::MAX);
        *rank = urgency(notice.level).min(*rank);
        ranked.insert((*rank, event.number), event);
    }

    ranked.into_values().collect()
}

/// Returns the item that stands for `items`. A single one stands for itself.
fn summary(links: &Links, owner: Owner<'_>, mut items: Vec<Item>) -> Option<Item> {
    if items.len() == 1 {
        return items.pop();
    }

    let mut counts = Vec::new();
    for level in [Level::Critical, Level::Warning, Level::Resolved, Level::Info] {
        let count = items.iter().filter(|item| item.notice.level == level).count();
        counts.extend((count > 0).then(|| format!("{count} {}", level.as_str())));
    }

    let names: BTreeSet<&str> = items.iter().map(Item::name).collect();
    let named = Vec::from_iter(names.iter().copied().take(NAMES_MAX)).join(", ");
    let more = match names.len().saturating_sub(NAMES_MAX) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };

    let whose = match owner {
        Owner::Tenant(name) => format!("tenant {name} has"),
        Owner::Administrators | Owner::Infrastructure => "the administrators have".to_owned(),
    };
    let text = format!("{whose} {} more events ({}), about {named}{more}", items.len(), counts.join(", "));

    let level = items.iter().map(|item| item.notice.level).min_by_key(|level| urgency(*level))?;
    let newest = items.last()?;
    let notice = notice(String::new(), level, Subject::Cluster, &text, newest.notice.at);
    let item = links.item(format!("{}-summary", newest.id), Arc::new(notice));
    Some(Item { summarized: items, ..item })
}
