//! The parts of Traefik's own configuration that decide how labels are read.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Rule, RuleError, rule_parser};
use crate::labels::Labels;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imported {
    /// The name of Traefik's service.
    pub service: String,
    pub constraint: Option<LabelConstraint>,
    /// The template for routers without a rule, or empty.
    pub default_rule: String,
    /// All entry points by their lowercase names, including those that stand for neither port.
    pub entry_points: BTreeMap<String, EntryPoint>,
    /// The lowercase names of the TLS options that require no client certificate.
    pub tls_options: Vec<String>,
    /// The routers and services of Traefik's files as labels, with names that end in `@file`.
    pub routes: Labels,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryPoint {
    /// The middlewares that its routers apply before their own.
    pub middlewares: Vec<String>,
    pub is_default: bool,
    /// Whether all of its routers use TLS.
    pub has_tls: bool,
    /// Whether it redirects all requests, so that its routers get none.
    pub redirects: bool,
}

impl Imported {
    /// Returns the entry points of a router that names none.
    pub(super) fn default_entry_points(&self) -> Vec<String> {
        let has_default = self.entry_points.values().any(|it| it.is_default);
        let chosen = self.entry_points.iter().filter(|(_, it)| it.is_default == has_default);
        chosen.map(|(name, _)| name.clone()).collect()
    }
}

/// A condition on the labels of a service, in Traefik's syntax. It is serialized as its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LabelConstraint {
    text: String,
    /// Its `Query` and `QueryRegexp` matchers stand for `Label` and `LabelRegex`.
    rule: Rule,
}

impl LabelConstraint {
    pub(super) fn matches(&self, labels: &Labels) -> bool {
        holds(&self.rule, labels)
    }
}

fn holds(rule: &Rule, labels: &Labels) -> bool {
    let label = |key: &String| labels.get(key).map_or("", String::as_str);
    match rule {
        Rule::Query(key, value) => label(key) == value.as_str(),
        Rule::QueryRegexp(key, regex) => regex.is_match(label(key)),
        Rule::Not(rule) => !holds(rule, labels),
        Rule::All(rules) => rules.iter().all(|rule| holds(rule, labels)),
        Rule::Any(rules) => rules.iter().any(|rule| holds(rule, labels)),
        _ => false,
    }
}

fn label_matcher(name: &str, arguments: &[String]) -> Result<Rule, RuleError> {
    match (name, arguments) {
        ("Label", [key, value]) => Ok(Rule::Query(key.clone(), value.clone())),
        ("LabelRegex", [key, text]) => Ok(Rule::QueryRegexp(key.clone(), text.parse()?)),
        _ => Err(RuleError::UnexpectedText {
            expected: "Label or LabelRegex with two values",
            rest: name.to_owned(),
        }),
    }
}

impl FromStr for LabelConstraint {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        Ok(Self { text: text.to_owned(), rule: rule_parser::parse(text, label_matcher)? })
    }
}

impl TryFrom<String> for LabelConstraint {
    type Error = RuleError;

    fn try_from(text: String) -> Result<Self, RuleError> {
        text.parse()
    }
}

impl From<LabelConstraint> for String {
    fn from(constraint: LabelConstraint) -> Self {
        constraint.text
    }
}

/// Fills in Traefik's `defaultRule` for a service. Returns `None` if the template has an action
/// other than `.Name` and `index .Labels "KEY"`, each with an optional `normalize`.
#[must_use]
pub fn default_rule(template: &str, name: &str, labels: &Labels) -> Option<String> {
    let mut rule = String::new();
    let mut rest = template;
    while let Some((before, tail)) = rest.split_once("{{") {
        let (action, after) = tail.split_once("}}")?;
        let words = Vec::from_iter(action.split([' ', '(', ')']).filter(|word| !word.is_empty()));

        rule.push_str(before);
        rule.push_str(&evaluate(&words, name, labels)?);
        rest = after;
    }
    Some(rule + rest)
}

fn evaluate(words: &[&str], name: &str, labels: &Labels) -> Option<String> {
    match words {
        [".Name"] => Some(name.to_owned()),
        ["index", ".Labels", key] => {
            Some(labels.get(key.trim_matches(['"', '`'])).cloned().unwrap_or_default())
        }
        ["normalize", inner @ ..] | [inner @ .., "|", "normalize"] if inner.len() <= 3 => {
            Some(normalize(&evaluate(inner, name, labels)?))
        }
        _ => None,
    }
}

/// Joins the letters and digits of a name with hyphens.
pub(super) fn normalize(name: &str) -> String {
    Vec::from_iter(name.split(|it: char| !it.is_alphanumeric()).filter(|part| !part.is_empty())).join("-")
}
