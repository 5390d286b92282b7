//! Selects the services whose Traefik labels count, and inspects those labels without parsing them.

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::fields::{Field, Fields, parse_flag, strip_prefix};
use super::imported::{EntryPoint, Imported, default_rule, normalize};
use crate::fields::ManagersSince;
use crate::labels::Labels;

pub(super) const ROUTERS: &str = "traefik.http.routers.";
pub(super) const SERVICES: &str = "traefik.http.services.";
pub(super) const MIDDLEWARES: &str = "traefik.http.middlewares.";
pub(super) const ENABLE: &str = "traefik.enable";

/// The cluster's replacement for Traefik's static configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraefikSettings {
    /// Whether a service needs no `traefik.enable=true`.
    pub exposes_by_default: bool,
    /// The key and value of another label that a service needs.
    pub constraint: Option<(String, String)>,
    /// The lowercase names of the entry points that stand for the HTTP port.
    pub http_entry_points: Vec<String>,
    pub https_entry_points: Vec<String>,
    /// Whether the routers on the HTTPS port redirect plain requests.
    pub redirects: bool,
    #[serde(with = "ManagersSince::<4>")]
    pub imported: Option<Arc<Imported>>,
}

impl Default for TraefikSettings {
    fn default() -> Self {
        Self {
            exposes_by_default: false,
            constraint: None,
            http_entry_points: ["web", "http"].map(str::to_owned).into(),
            https_entry_points: ["websecure", "https", "web-secure", "web-secured"].map(str::to_owned).into(),
            redirects: true,
            imported: None,
        }
    }
}

pub(super) fn value_of<'a>(labels: &'a Labels, key: &str) -> Option<&'a str> {
    labels.iter().find(|(other, _)| other.eq_ignore_ascii_case(key)).map(|(_, value)| value.trim())
}

pub(super) fn is_disabled(labels: &Labels) -> bool {
    value_of(labels, ENABLE).is_some_and(|value| parse_flag(value) != Some(true))
}

impl TraefikSettings {
    /// Returns whether the ingress reads the Traefik labels of a service.
    #[must_use]
    pub fn selects(&self, labels: &Labels) -> bool {
        self.missing_label(labels).is_none() && self.meets_constraint(labels)
    }

    pub(super) fn meets_constraint(&self, labels: &Labels) -> bool {
        let constraint = self.imported.as_ref().and_then(|imported| imported.constraint.as_ref());
        constraint.is_none_or(|constraint| constraint.matches(labels))
    }

    pub(super) fn entry_point(&self, name: &str) -> Option<&EntryPoint> {
        self.imported.as_ref()?.entry_points.get(name)
    }

    /// Reads the entry points of a router. An empty result stands for all.
    pub(super) fn entry_points_of(&self, router: &mut Fields<'_>) -> Vec<String> {
        let names = router.names("entrypoints");
        match &self.imported {
            Some(imported) if names.is_empty() => imported.default_entry_points(),
            _ => names,
        }
    }

    /// Gives the imported default rule to the routers that lack one. As in Traefik, a service that
    /// has a port and no router gets one.
    #[must_use]
    pub fn with_default_rules<'a>(&self, name: &str, labels: &'a Labels) -> Cow<'a, Labels> {
        let mut completed = Cow::Borrowed(labels);
        let rule = self.imported.as_ref().and_then(|it| default_rule(&it.default_rule, name, labels));
        let Some(rule) = rule.filter(|rule| !rule.is_empty()) else { return completed };

        let routers = Fields::group(labels, ROUTERS);
        if routers.is_empty() && Fields::group(labels, SERVICES).len() == 1 {
            completed.to_mut().insert(format!("{ROUTERS}{}.rule", normalize(name)), rule.clone());
        }
        for key in routers.values().map(|router| router.key("rule")).filter(|key| !labels.contains_key(key)) {
            completed.to_mut().insert(key, rule.clone());
        }
        completed
    }

    /// Returns a label without which the ingress ignores a service.
    pub(super) fn missing_label(&self, labels: &Labels) -> Option<Field<'_>> {
        let is_enabled = match value_of(labels, ENABLE) {
            Some(_) => !is_disabled(labels),
            None => self.exposes_by_default,
        };
        if !is_enabled {
            return Some(Field { key: ENABLE, value: "true" });
        }

        let (key, value) = self.constraint.as_ref()?;
        (value_of(labels, key) != Some(value)).then_some(Field { key, value })
    }
}

/// Returns the values of `Host` in a rule that need not be valid.
pub(super) fn hosts_in(rule: &str) -> impl Iterator<Item = &str> {
    let ends_with_host = |text: &str| {
        let name = text.trim_end().rsplit(|it: char| !it.is_ascii_alphabetic()).next().unwrap_or_default();
        name.eq_ignore_ascii_case("host") || name.eq_ignore_ascii_case("hostheader")
    };

    let calls = rule.match_indices('(').map(|(at, _)| at).filter(move |at| ends_with_host(&rule[..*at]));
    let lists = calls.filter_map(|at| rule[at + 1..].split([')', '(']).next());
    lists.flat_map(|list| list.split(['`', '"', '\'']).skip(1).step_by(2))
}

/// Returns the labels that hold a rule.
pub(super) fn rules(labels: &Labels) -> impl Iterator<Item = Field<'_>> {
    let is_rule = |key: &str| {
        let field = strip_prefix(key, "traefik.").and_then(|rest| rest.rsplit('.').next());
        field.is_some_and(|field| field.eq_ignore_ascii_case("rule"))
    };
    labels.iter().filter(move |(key, _)| is_rule(key)).map(|(key, value)| Field { key, value })
}

/// Returns an upper bound for the number of regular expressions in Traefik's labels, without
/// compiling them.
pub(super) fn count_expressions(labels: &Labels) -> usize {
    let mut count = 0;
    for Field { value: rule, .. } in rules(labels) {
        if rule.contains('{') || rule.to_ascii_lowercase().contains("regex") {
            count += rule.matches(['`', '"']).count() / 2;
        }
    }

    for (key, value) in labels {
        let Some(option) = strip_prefix(key, MIDDLEWARES).map(str::to_ascii_lowercase) else { continue };
        if option.ends_with("listregex") {
            count += value.split(',').count();
        } else if option.ends_with("regex") || option.ends_with("replacepath.path") {
            count += 1;
        }
    }
    count
}

/// Returns the host names in Traefik's rules, each after its label's key. It also reads invalid
/// rules.
pub fn traefik_hosts(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    rules(labels).flat_map(|rule| hosts_in(rule.value).map(move |host| (rule.key, host)))
}
