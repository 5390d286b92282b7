//! Rules, which select the requests of a route. The syntax is that of Traefik 2 and 3.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::objects::{covers_host, normalize_path, parse_host};

const RULE_BYTES_MAX: usize = 4_096;
const DEPTH_MAX: usize = 16;
/// Maximum size of a compiled expression. Matching takes time proportional to it.
const REGEX_BYTES_MAX: usize = 16 << 10;
/// Maximum number of replacements. The search for each one can read the whole text.
const MATCHES_MAX: usize = 8;

/// A regular expression that matches in linear time. It is serialized as its text.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Regex(Arc<regex_lite::Regex>);

impl Regex {
    #[must_use]
    pub fn is_match(&self, text: &str) -> bool {
        self.0.is_match(text)
    }

    /// Replaces the first matches with `template`, in which `$1` and `${name}` stand for groups.
    /// Returns `None` if there is no match, or if the result could exceed `bytes_max`.
    #[must_use]
    pub fn replace(&self, text: &str, template: &str, bytes_max: usize) -> Option<String> {
        let groups = template.matches('$').count();
        let matches = self.0.find_iter(text).take(MATCHES_MAX);
        let sizes = Vec::from_iter(matches.map(|it| template.len() + groups * it.len()));
        let size = sizes.iter().copied().reduce(usize::saturating_add)?;
        (size <= bytes_max).then(|| self.0.replacen(text, sizes.len(), template).into_owned())
    }
}

impl PartialEq for Regex {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for Regex {}

impl TryFrom<String> for Regex {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let regex = regex_lite::RegexBuilder::new(&text).size_limit(REGEX_BYTES_MAX).build();
        regex
            .map(|it| Self(Arc::new(it)))
            .map_err(|error| format!("invalid expression {text:.100?}: {error}"))
    }
}

impl From<Regex> for String {
    fn from(regex: Regex) -> Self {
        regex.0.as_str().to_owned()
    }
}

/// Parses an IP address or a subnet.
///
/// # Errors
/// Returns a message with the expected form.
pub fn parse_range(text: &str) -> Result<IpNet, String> {
    let range = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    range.map_err(|_| format!("invalid address {text:.100?}: expected one such as 192.0.2.7 or 10.0.0.0/8"))
}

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

/// Tests a value of a header or query parameter.
type Test<'a> = &'a dyn Fn(&str) -> bool;

/// The parts of a request that rules refer to.
#[derive(Clone, Copy)]
pub struct RequestView<'a> {
    /// In lowercase, without a port.
    pub host: &'a str,
    /// The normalized path.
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
    pub fn matches(&self, request: &RequestView<'_>) -> bool {
        match self {
            Self::Host(pattern) => covers_host(pattern, request.host),
            Self::HostRegexp(regex) => regex.is_match(request.host),
            Self::Path(path) => request.path == path,
            Self::PathPrefix(prefix) => request.path.starts_with(prefix),
            Self::Subtree(prefix) => {
                request.path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            Self::PathRegexp(regex) => regex.is_match(request.path),
            Self::Method(method) => request.method == method,
            Self::Header(name, value) => (request.has_header)(name, &|it| it == value),
            Self::HeaderRegexp(name, regex) => (request.has_header)(name, &|it| regex.is_match(it)),
            Self::Query(name, value) => (request.has_parameter)(name, &|it| it == value),
            Self::QueryRegexp(name, regex) => (request.has_parameter)(name, &|it| regex.is_match(it)),
            Self::ClientIp(range) => range.contains(&request.client),
            Self::Not(rule) => !rule.matches(request),
            Self::All(rules) => rules.iter().all(|rule| rule.matches(request)),
            Self::Any(rules) => rules.iter().any(|rule| rule.matches(request)),
        }
    }

    /// Returns the hosts outside of which the rule never matches, each with the text of its other
    /// conditions. Returns `None` if the rule is not limited to named hosts.
    #[must_use]
    pub fn claims(&self) -> Option<Vec<(&str, String)>> {
        match self {
            Self::Host(host) => Some(vec![(host, String::new())]),
            Self::Any(rules) => Some(rules.iter().map(Self::claims).collect::<Option<Vec<_>>>()?.concat()),
            Self::All(rules) => {
                let (at, mut claims) =
                    rules.iter().enumerate().find_map(|(at, it)| Some((at, it.claims()?)))?;
                let others = rules.iter().enumerate().filter(|(other, _)| *other != at);
                let others: String = others.map(|(_, rule)| rule.to_string()).collect();
                claims.iter_mut().for_each(|(_, conditions)| conditions.push_str(&others));
                Some(claims)
            }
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

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nested = |rule: &Self| match rule {
            Self::All(_) | Self::Any(_) => format!("({rule})"),
            _ => rule.to_string(),
        };
        let list = |rules: &[Self], operator| rules.iter().map(nested).collect::<Vec<_>>().join(operator);
        match self {
            Self::Host(host) => write!(f, "Host(`{host}`)"),
            Self::HostRegexp(regex) => write!(f, "HostRegexp(`{}`)", regex.0),
            Self::Path(path) => write!(f, "Path(`{path}`)"),
            Self::PathPrefix(path) | Self::Subtree(path) => write!(f, "PathPrefix(`{path}`)"),
            Self::PathRegexp(regex) => write!(f, "PathRegexp(`{}`)", regex.0),
            Self::Method(method) => write!(f, "Method(`{method}`)"),
            Self::Header(name, value) => write!(f, "Header(`{name}`, `{value}`)"),
            Self::HeaderRegexp(name, regex) => write!(f, "HeaderRegexp(`{name}`, `{}`)", regex.0),
            Self::Query(name, value) => write!(f, "Query(`{name}`, `{value}`)"),
            Self::QueryRegexp(name, regex) => write!(f, "QueryRegexp(`{name}`, `{}`)", regex.0),
            Self::ClientIp(range) => write!(f, "ClientIP(`{range}`)"),
            Self::Not(rule) => write!(f, "!{}", nested(rule)),
            Self::All(rules) => f.write_str(&list(rules, " && ")),
            Self::Any(rules) => f.write_str(&list(rules, " || ")),
        }
    }
}

impl FromStr for Rule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() > RULE_BYTES_MAX {
            return Err(format!("invalid rule: expected at most {RULE_BYTES_MAX} bytes"));
        }
        let mut parser = Parser { rest: text };
        let rule = parser.any(0)?;
        if parser.rest.trim().is_empty() { Ok(rule) } else { Err(parser.expected("&& or ||")) }
    }
}

struct Parser<'a> {
    rest: &'a str,
}

/// Combines rules, unless there is only one.
fn combine(mut rules: Vec<Rule>, operator: fn(Vec<Rule>) -> Rule) -> Rule {
    if rules.len() == 1 { rules.swap_remove(0) } else { operator(rules) }
}

impl Parser<'_> {
    fn expected(&self, token: &str) -> String {
        match self.rest.trim() {
            "" => format!("invalid rule: expected {token} at its end"),
            rest => format!("invalid rule: expected {token} at {rest:.30?}"),
        }
    }

    fn take(&mut self, token: &str) -> bool {
        self.rest.trim_start().strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn require(&mut self, token: &str) -> Result<(), String> {
        if self.take(token) { Ok(()) } else { Err(self.expected(token)) }
    }

    fn any(&mut self, depth: usize) -> Result<Rule, String> {
        let mut alternatives = Vec::new();
        while alternatives.is_empty() || self.take("||") {
            let mut conditions = vec![self.operand(depth)?];
            while self.take("&&") {
                conditions.push(self.operand(depth)?);
            }
            alternatives.push(combine(conditions, Rule::All));
        }
        Ok(combine(alternatives, Rule::Any))
    }

    fn operand(&mut self, depth: usize) -> Result<Rule, String> {
        if depth > DEPTH_MAX {
            return Err(format!("invalid rule: expected at most {DEPTH_MAX} levels of nesting"));
        }
        if self.take("!") {
            return Ok(Rule::Not(Box::new(self.operand(depth + 1)?)));
        }
        if self.take("(") {
            let rule = self.any(depth + 1)?;
            return self.require(")").map(|()| rule);
        }
        let start = self.rest.trim_start();
        let (name, rest) =
            start.split_at(start.find(|it: char| !it.is_ascii_alphabetic()).unwrap_or(start.len()));
        if name.is_empty() {
            return Err(self.expected("a matcher such as Host"));
        }
        self.rest = rest;
        self.require("(")?;
        let mut arguments = vec![self.string()?];
        while self.take(",") && !self.rest.trim_start().starts_with(')') {
            arguments.push(self.string()?);
        }
        self.require(")")?;
        matcher(name, &arguments)
    }

    fn string(&mut self) -> Result<String, String> {
        let quote = ["`", "\""].into_iter().find(|quote| self.take(quote));
        let quote = quote.ok_or_else(|| self.expected("a value in backticks"))?;
        let (text, rest) =
            self.rest.split_once(quote).ok_or_else(|| self.expected(&format!("a closing {quote}")))?;
        self.rest = rest;
        Ok(if quote == "`" { text.to_owned() } else { text.replace("\\\\", "\\") })
    }
}

/// Converts a template of Traefik 2, such as `{name:[a-z]+}.example.com`, to an expression. Returns
/// `None` if it has no variable. `default` is the expression of a variable without one.
fn template(text: &str, default: &str) -> Option<String> {
    let (mut expression, mut rest) = (String::new(), text);
    while let Some((literal, variable)) = rest.split_once('{') {
        // In an expression of Traefik 3, a brace starts a count such as `{2,3}`.
        variable.chars().next().filter(|first| first.is_ascii_alphabetic() || *first == '_')?;
        let mut depth = 1;
        let end = variable.find(|it| {
            depth += i32::from(it == '{') - i32::from(it == '}');
            depth == 0
        })?;
        let pattern = variable[..end].split_once(':').map_or(default, |(_, pattern)| pattern);
        expression += &format!("{}(?:{pattern})", regex_lite::escape(literal));
        rest = &variable[end + 1..];
    }
    (!expression.is_empty()).then(|| expression + &regex_lite::escape(rest))
}

fn path(text: &str, is_prefix: bool) -> Result<Rule, String> {
    let invalid = || format!("invalid path {text:.100?}: expected one that starts with /");
    let normal = normalize_path(text).ok_or_else(invalid)?.into_owned();
    Ok(match (template(text, "[^/]+"), is_prefix) {
        (Some(expression), true) => Rule::PathRegexp(format!("^{expression}").try_into()?),
        (Some(expression), false) => Rule::PathRegexp(format!("^{expression}$").try_into()?),
        // Normalizing would turn the prefix `/.`, which selects hidden files, into `/`.
        (None, true) if text.ends_with("/.") => Rule::PathPrefix(normal + "."),
        (None, true) => Rule::PathPrefix(normal),
        (None, false) => Rule::Path(normal),
    })
}

fn matcher(name: &str, arguments: &[String]) -> Result<Rule, String> {
    let each = |rule: &dyn Fn(&str) -> Result<Rule, String>| {
        arguments.iter().map(|it| rule(it)).collect::<Result<Vec<_>, _>>()
    };
    let any = |rule: &dyn Fn(&str) -> Result<Rule, String>| Ok(combine(each(rule)?, Rule::Any));
    match (name.to_ascii_lowercase().as_str(), arguments) {
        ("host" | "hostheader", _) => any(&|host| match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) => Ok(Rule::Host(address.to_string())),
            Err(_) => parse_host(host).map(Rule::Host),
        }),
        ("hostregexp", _) => any(&|text| {
            let expression =
                template(text, "[^.]+").map_or_else(|| text.to_owned(), |it| format!("(?i)^{it}$"));
            expression.try_into().map(Rule::HostRegexp)
        }),
        ("path", _) => any(&|text| path(text, false)),
        ("pathprefix", _) => any(&|text| path(text, true)),
        ("pathregexp", _) => any(&|text| text.to_owned().try_into().map(Rule::PathRegexp)),
        ("method", _) => any(&|method| Ok(Rule::Method(method.to_ascii_uppercase()))),
        ("clientip", _) => any(&|range| parse_range(range).map(Rule::ClientIp)),
        ("header" | "headers", [name, value]) => Ok(Rule::Header(name.to_ascii_lowercase(), value.clone())),
        ("headerregexp" | "headersregexp", [name, text]) => {
            Ok(Rule::HeaderRegexp(name.to_ascii_lowercase(), text.clone().try_into()?))
        }
        ("query", [name, value]) if !name.contains('=') => Ok(Rule::Query(name.clone(), value.clone())),
        ("query", _) => {
            let pairs = each(&|pair| {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                Ok(Rule::Query(name.to_owned(), value.to_owned()))
            });
            Ok(combine(pairs?, Rule::All))
        }
        ("queryregexp", [name, text]) => Ok(Rule::QueryRegexp(name.clone(), text.clone().try_into()?)),
        ("header" | "headers" | "headerregexp" | "headersregexp" | "queryregexp", _) => {
            Err(format!("invalid rule: expected a name and a value in {name}"))
        }
        _ => Err(format!(
            "invalid matcher {name:.40?}: expected Host, HostRegexp, Path, PathPrefix, PathRegexp, Method, \
             Header, HeaderRegexp, Query, QueryRegexp or ClientIP"
        )),
    }
}
