//! Rules, which select the requests of a route. The syntax is that of Traefik 2 and 3.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{Regex, Work};
use crate::objects::covers_host;

/// A condition on a request. `Display` formats it in Traefik's syntax.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rule {
    /// A lowercase name or address, or a wildcard for one label.
    Host(String),
    HostRegexp(Regex),
    Path(String),
    /// As in Traefik, `/api` also matches `/apiary`.
    PathPrefix(String),
    /// Like `PathPrefix`, but matches whole segments.
    Subtree(String),
    PathRegexp(Regex),
    Method(String),
    Header(String, String),
    HeaderRegexp(String, Regex),
    Query(String, String),
    QueryRegexp(String, Regex),
    ClientIp(IpNet),
    Not(Box<Rule>),
    All(Vec<Rule>),
    Any(Vec<Rule>),
}

/// A host to which a rule is limited. Rules with equal claims match the same requests for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostClaim<'a> {
    pub host: &'a str,
    /// The text of the rule's other conditions. Empty if it has none.
    pub conditions: String,
}

/// Tests a value of a header or query parameter.
type Test<'a> = &'a dyn Fn(&str) -> bool;

/// The parts of a request that rules refer to.
#[derive(Clone, Copy)]
pub struct RequestView<'a> {
    /// In lowercase, without a port.
    pub host: &'a str,
    /// One reading of the path.
    pub path: &'a str,
    pub method: &'a str,
    pub client: IpAddr,
    /// Returns whether a value of the named header passes the test.
    pub has_header: &'a dyn Fn(&str, Test<'_>) -> bool,
    /// Returns whether a decoded value of the named query parameter passes the test.
    pub has_parameter: &'a dyn Fn(&str, Test<'_>) -> bool,
}

impl Rule {
    #[must_use]
    pub fn matches(&self, request: &RequestView<'_>, work: &Work) -> bool {
        if !work.spend(1) {
            return false;
        }

        match self {
            Self::Host(pattern) => covers_host(pattern, request.host),
            Self::HostRegexp(regex) => regex.matches(request.host, work),
            Self::Path(path) => request.path == path,
            Self::PathPrefix(prefix) => request.path.starts_with(prefix),
            Self::Subtree(prefix) => {
                request.path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            Self::PathRegexp(regex) => regex.matches(request.path, work),
            Self::Method(method) => request.method == method,
            Self::Header(name, value) => (request.has_header)(name, &|it| it == value),
            Self::HeaderRegexp(name, regex) => (request.has_header)(name, &|it| regex.matches(it, work)),
            Self::Query(name, value) => (request.has_parameter)(name, &|it| it == value),
            Self::QueryRegexp(name, regex) => (request.has_parameter)(name, &|it| regex.matches(it, work)),
            Self::ClientIp(range) => range.contains(&request.client),
            Self::Not(rule) => !rule.matches(request, work),
            Self::All(rules) => rules.iter().all(|rule| rule.matches(request, work)),
            Self::Any(rules) => rules.iter().any(|rule| rule.matches(request, work)),
        }
    }

    /// Returns whether the rule has a condition on the path.
    #[must_use]
    pub fn reads_path(&self) -> bool {
        match self {
            Self::Path(_) | Self::PathPrefix(_) | Self::Subtree(_) | Self::PathRegexp(_) => true,
            Self::Not(rule) => rule.reads_path(),
            Self::All(rules) | Self::Any(rules) => rules.iter().any(Self::reads_path),
            _ => false,
        }
    }

    /// Returns whether the rule matches a TLS connection, or `None` if that depends on its requests.
    #[must_use]
    pub fn matches_connection(&self, server_name: &str, client: IpAddr) -> Option<bool> {
        let combine = |rules: &[Self], decisive: bool| {
            let mut result = Some(!decisive);
            for rule in rules {
                match rule.matches_connection(server_name, client) {
                    Some(value) if value == decisive => return Some(decisive),
                    Some(_) => {}
                    None => result = None,
                }
            }
            result
        };

        match self {
            Self::Host(pattern) => Some(covers_host(pattern, server_name)),
            Self::HostRegexp(regex) => Some(regex.is_match(server_name)),
            Self::ClientIp(range) => Some(range.contains(&client)),
            Self::Not(rule) => rule.matches_connection(server_name, client).map(|value| !value),
            Self::All(rules) => combine(rules, false),
            Self::Any(rules) => combine(rules, true),
            _ => None,
        }
    }

    /// Returns the hosts outside of which the rule never matches, or `None` if it is not limited to
    /// named hosts.
    #[must_use]
    pub fn claims(&self) -> Option<Vec<HostClaim<'_>>> {
        match self {
            Self::Host(host) => Some(vec![HostClaim { host, conditions: String::new() }]),
            Self::Any(rules) => Some(rules.iter().map(Self::claims).collect::<Option<Vec<_>>>()?.concat()),
            Self::All(rules) => claims_of_all(rules),
            _ => None,
        }
    }

    /// Returns the hosts that the rule names, other than in negations.
    #[must_use]
    pub fn hosts(&self) -> Vec<&str> {
        match self {
            Self::Host(host) => vec![host],
            Self::All(rules) | Self::Any(rules) => rules.iter().flat_map(Self::hosts).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns a path that the rule requires, or an empty one.
    #[must_use]
    pub fn path(&self) -> &str {
        match self {
            Self::Path(path) | Self::PathPrefix(path) | Self::Subtree(path) => path,
            Self::All(rules) => {
                rules.iter().map(Self::path).max_by_key(|path| path.len()).unwrap_or_default()
            }
            _ => "",
        }
    }
}

/// Returns the claims of the first rule that has some, with the other rules as their conditions.
fn claims_of_all(rules: &[Rule]) -> Option<Vec<HostClaim<'_>>> {
    for (position, rule) in rules.iter().enumerate() {
        let Some(mut claims) = rule.claims() else { continue };

        let others = rules[..position].iter().chain(&rules[position + 1..]);
        let conditions: String = others.map(Rule::to_string).collect();
        for claim in &mut claims {
            claim.conditions.push_str(&conditions);
        }
        return Some(claims);
    }
    None
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nested = |rule: &Self| match rule {
            Self::All(_) | Self::Any(_) => format!("({rule})"),
            _ => rule.to_string(),
        };
        let list = |rules: &[Self], operator| rules.iter().map(nested).collect::<Vec<_>>().join(operator);

        match self {
            Self::Host(host) => write!(f, "Host(`{host}`)"),
            Self::HostRegexp(regex) => write!(f, "HostRegexp(`{}`)", regex.as_str()),
            Self::Path(path) => write!(f, "Path(`{path}`)"),
            Self::PathPrefix(path) | Self::Subtree(path) => write!(f, "PathPrefix(`{path}`)"),
            Self::PathRegexp(regex) => write!(f, "PathRegexp(`{}`)", regex.as_str()),
            Self::Method(method) => write!(f, "Method(`{method}`)"),
            Self::Header(name, value) => write!(f, "Header(`{name}`, `{value}`)"),
            Self::HeaderRegexp(name, regex) => write!(f, "HeaderRegexp(`{name}`, `{}`)", regex.as_str()),
            Self::Query(name, value) => write!(f, "Query(`{name}`, `{value}`)"),
            Self::QueryRegexp(name, regex) => write!(f, "QueryRegexp(`{name}`, `{}`)", regex.as_str()),
            Self::ClientIp(range) => write!(f, "ClientIP(`{range}`)"),
            Self::Not(rule) => write!(f, "!{}", nested(rule)),
            Self::All(rules) if rules.is_empty() => f.write_str("HostSNI(`*`)"),
            Self::All(rules) => f.write_str(&list(rules, " && ")),
            Self::Any(rules) => f.write_str(&list(rules, " || ")),
        }
    }
}
