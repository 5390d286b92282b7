//! The parameters and filters of `GET /containers/json`.
//!
//! The engines evaluate filters on runtime properties, such as `status`. The manager evaluates
//! filters on identity, such as `name` and `node`, because the cluster state is authoritative for
//! these.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use shoal_model::{Expression, ExpressionKind, NodeId, Reference};
use shoal_state::store::State;

use super::find::find;
use super::inspect;
use super::list::Entry;
use super::view::health_name;
use crate::cluster::{COMPOSE_PREFIX, images, networks};
use crate::context::Context;
use crate::engine::identities::Identities;
use crate::http::error::HttpError;
use crate::http::query::{Filters, Query, escape};

const ENGINE_FILTERS: [&str; 10] = [
    "ancestor",
    "exited",
    "expose",
    "health",
    "isolation",
    "label",
    "network",
    "publish",
    "status",
    "volume",
];
const MANAGER_FILTERS: [&str; 6] = ["before", "id", "is-task", "name", "node", "since"];
const STATES: [&str; 7] = ["created", "dead", "exited", "paused", "removing", "restarting", "running"];
/// Maximum number of values of a filter that are looked up or compiled.
const LOOKUPS_MAX: usize = 128;

/// The containers that a list request asks for.
#[derive(Debug, Default)]
pub(super) struct Selection {
    filters: Filters,
    /// The filters for the engines, with names that they understand.
    for_engines: BTreeMap<&'static str, BTreeSet<String>>,
    includes_stopped: bool,
    pub(super) has_size: bool,
    pub(super) limit: Option<usize>,
    /// Exclusive bounds of the creation time, in Unix milliseconds.
    since: Option<u64>,
    before: Option<u64>,
}

fn check(filters: &Filters, name: &str, is_valid: impl Fn(&str) -> bool) -> Result<(), HttpError> {
    let invalid = filters.values(name).find(|value| !is_valid(value));
    invalid.map_or(Ok(()), |value| Err(HttpError::invalid(format!("invalid filter '{name}={value}'"))))
}

impl Selection {
    /// Selects the containers that are not running, with their sizes.
    pub(super) fn stopped() -> Self {
        let states = ["created", "dead", "exited"].map(str::to_owned);
        let for_engines = [("status", states.into())].into();
        Self { for_engines, includes_stopped: true, has_size: true, ..Self::default() }
    }

    pub(super) async fn parse(context: &Context, state: &State, query: &Query) -> Result<Self, HttpError> {
        let filters = query.filters(&[&ENGINE_FILTERS[..], &MANAGER_FILTERS].concat())?;
        check(&filters, "status", |value| STATES.contains(&value))?;
        check(&filters, "health", |value| matches!(value, "starting" | "healthy" | "unhealthy" | "none"))?;
        check(&filters, "exited", |value| value.parse::<i64>().is_ok())?;
        check(&filters, "is-task", |value| matches!(value, "true" | "false" | "1" | "0"))?;
        for name in ["ancestor", "before", "name", "network", "since"] {
            if filters.values(name).count() > LOOKUPS_MAX {
                return Err(HttpError::invalid(format!(
                    "invalid filter '{name}': expected at most {LOOKUPS_MAX} values"
                )));
            }
        }
        let limit = query.get("limit").map_or(Ok(0), str::parse::<i64>);
        let limit = limit.map_err(|_| HttpError::field("limit", "expected a number"))?;
        let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
        let mut selection = Self {
            includes_stopped: query.flag("all") || limit.is_some() || filters.has("status"),
            has_size: query.flag("size"),
            limit,
            ..Self::default()
        };
        for name in ENGINE_FILTERS.into_iter().filter(|name| filters.has(name)) {
            let mut values: BTreeSet<String> = filters.values(name).map(str::to_owned).collect();
            for value in values.clone() {
                // Engines know a copied image only by its ID, and an overlay only by its name.
                match name {
                    "ancestor" => {
                        values.extend(images::resolve(context, &value).await?.map(|id| id.to_string()));
                    }
                    "network" if value.contains('/') => {
                        let found = networks::locate(context, state, &value).await;
                        values.extend(found.ok().flatten().map(|(_, id)| id));
                    }
                    "network" => values.extend(Identities::of_state(state).instance_names(&value)),
                    _ => {}
                }
            }
            selection.for_engines.insert(name, values);
        }
        for (name, bound) in [("since", &mut selection.since), ("before", &mut selection.before)] {
            if let Some(wanted) = filters.values(name).next().or_else(|| query.get(name)) {
                *bound = Some(inspect::created_at(context, &find(context, wanted).await?).await?);
            }
        }
        Ok(Self { filters, ..selection })
    }

    /// Returns the query string for the engines.
    pub(super) fn engine_query(&self) -> String {
        let set = |values: &BTreeSet<String>| {
            values.iter().map(|it| (it.clone(), true)).collect::<BTreeMap<_, _>>()
        };
        let filters: BTreeMap<_, _> =
            self.for_engines.iter().map(|(name, values)| (name, set(values))).collect();
        let (all, size) = (u8::from(self.includes_stopped), u8::from(self.has_size));
        format!("all={all}&size={size}&filters={}", escape(&json!(filters).to_string()))
    }

    /// Removes the entries that are not selected.
    pub(super) fn retain(&self, state: &State, entries: &mut Vec<Entry>) {
        let filters = &self.filters;
        let regex = |value: &str| Expression {
            kind: ExpressionKind::Affinity,
            key: String::new(),
            is_negated: false,
            is_soft: false,
            value: format!("/{value}/"),
        };
        let names: Vec<Expression> = filters.values("name").map(regex).collect();
        let names: Vec<_> = names.iter().map(Expression::pattern).collect();
        let is_for_compose = filters.values("label").any(|label| label.starts_with(COMPOSE_PREFIX));
        let is_node = |node: Option<NodeId>, wanted: &str| {
            let node = node.and_then(|node| state.node(node));
            node.is_some_and(|node| node.name() == wanted || node.id.to_string() == wanted)
        };
        entries.retain(|entry| {
            let Entry { found, summary, created_at, .. } = entry;
            let mut spellings = summary.names.first().into_iter().chain([&found.name]);
            (names.is_empty() || spellings.any(|name| names.iter().any(|pattern| pattern.matches(name))))
                && filters.any("id", |prefix| found.id.starts_with(prefix))
                && filters.any("node", |wanted| is_node(found.node, wanted))
                && filters.any("is-task", |wanted| matches!(wanted, "true" | "1") == found.task.is_some())
                && filters.labels("label", &summary.labels)
                && (entry.is_trusted || !is_for_compose)
                && self.since.is_none_or(|since| *created_at > since)
                && self.before.is_none_or(|before| *created_at < before)
                && (entry.is_reported || self.passes_engine_filters(entry))
        });
    }

    /// Applies the engine-side filters to an entry that no engine reported, and that was built from
    /// the cluster state instead.
    fn passes_engine_filters(&self, Entry { found, summary, .. }: &Entry) -> bool {
        let has_port = |wanted: &str, is_public: bool| {
            let (range, protocol) = wanted.split_once('/').unwrap_or((wanted, "tcp"));
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let range = first.parse().unwrap_or(1)..=last.parse().unwrap_or(0);
            summary.ports.iter().filter(|port| port.protocol == protocol).any(|port| {
                range.contains(&if is_public { port.public_port.unwrap_or(0) } else { port.private_port })
            })
        };
        let passes = |name: &str, value: &str| match name {
            "ancestor" => {
                value == summary.image_id
                    || Reference::parse(value).exact() == Reference::parse(&summary.image).exact()
            }
            "expose" | "publish" => has_port(value, name == "publish"),
            "health" => value == found.record.as_deref().map_or("none", health_name),
            "network" => summary.network_settings.networks.contains_key(value),
            "status" => value == summary.state,
            "volume" => summary.mounts.iter().any(|mount| mount.name == value),
            // The cluster state does not record exit codes.
            "exited" => false,
            _ => true,
        };
        (self.includes_stopped || summary.state == "running")
            && self.for_engines.iter().all(|(name, values)| values.iter().any(|value| passes(name, value)))
    }
}
