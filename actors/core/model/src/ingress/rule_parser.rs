//! Parses rules in the syntax of Traefik 2 and 3.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use super::{InvalidRange, Rule, RuleError};
use crate::objects::{normalize_path, parse_host};

pub(super) const RULE_BYTES_MAX: usize = 4_096;
pub(super) const DEPTH_MAX: usize = 16;

/// Parses an IP address or a subnet.
///
/// # Errors
/// Fails if the text is neither.
pub fn parse_range(text: &str) -> Result<IpNet, InvalidRange> {
    let range = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    range.map_err(|_| InvalidRange(text.to_owned()))
}

impl FromStr for Rule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        parse(text, matcher)
    }
}

/// Parses the rule of a TCP router. Its hosts are the server names of TLS clients.
pub(super) fn parse_tcp_rule(text: &str) -> Result<Rule, RuleError> {
    let rule = parse(text, tcp_matcher)?;

    // A tenant's rules must name their hosts, so it cannot make a handshake expensive.
    if rule.claims().is_some() && rule.to_string().contains("HostRegexp(") {
        return Err(RuleError::NarrowedServerName);
    }
    Ok(rule)
}

/// Converts the name and the arguments of a matcher.
type Matcher = fn(&str, &[String]) -> Result<Rule, RuleError>;

pub(super) fn parse(text: &str, matcher: Matcher) -> Result<Rule, RuleError> {
    if text.len() > RULE_BYTES_MAX {
        return Err(RuleError::TooLong);
    }

    let mut parser = Parser { rest: text, matcher };
    let rule = parser.alternatives(0)?;
    if !parser.rest.trim().is_empty() {
        return Err(parser.expected("&& or ||"));
    }
    Ok(rule)
}

struct Parser<'a> {
    rest: &'a str,
    matcher: Matcher,
}

impl<'a> Parser<'a> {
    fn expected(&self, expected: &'static str) -> RuleError {
        match self.rest.trim() {
            "" => RuleError::UnexpectedEnd { expected },
            rest => RuleError::UnexpectedText { expected, rest: rest.to_owned() },
        }
    }

    /// Skips `token` if it comes next, and returns whether it does.
    fn take(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn require(&mut self, token: &'static str) -> Result<(), RuleError> {
        if self.take(token) { Ok(()) } else { Err(self.expected(token)) }
    }

    fn alternatives(&mut self, depth: usize) -> Result<Rule, RuleError> {
        let mut rules = vec![self.conditions(depth)?];
        while self.take("||") {
            rules.push(self.conditions(depth)?);
        }
        Ok(combine(rules, Rule::Any))
    }

    fn conditions(&mut self, depth: usize) -> Result<Rule, RuleError> {
        let mut rules = vec![self.operand(depth)?];
        while self.take("&&") {
            rules.push(self.operand(depth)?);
        }
        Ok(combine(rules, Rule::All))
    }

    fn operand(&mut self, depth: usize) -> Result<Rule, RuleError> {
        if depth > DEPTH_MAX {
            return Err(RuleError::TooDeep);
        }

        if self.take("!") {
            return Ok(Rule::Not(Box::new(self.operand(depth + 1)?)));
        }
        if self.take("(") {
            let rule = self.alternatives(depth + 1)?;
            self.require(")")?;
            return Ok(rule);
        }

        let name = self.name()?;
        let arguments = self.arguments()?;
        (self.matcher)(name, &arguments)
    }

    fn name(&mut self) -> Result<&'a str, RuleError> {
        let start = self.rest.trim_start();
        let length = start.find(|it: char| !it.is_ascii_alphabetic()).unwrap_or(start.len());
        if length == 0 {
            return Err(self.expected("a matcher such as Host"));
        }

        self.rest = &start[length..];
        Ok(&start[..length])
    }

    fn arguments(&mut self) -> Result<Vec<String>, RuleError> {
        self.require("(")?;
        let mut arguments = vec![self.string()?];
        while self.take(",") && !self.rest.trim_start().starts_with(')') {
            arguments.push(self.string()?);
        }
        self.require(")")?;
        Ok(arguments)
    }

    fn string(&mut self) -> Result<String, RuleError> {
        if self.take("`") {
            Ok(self.until('`', "a closing `")?.to_owned())
        } else if self.take("\"") {
            Ok(self.until('"', "a closing \"")?.replace("\\\\", "\\"))
        } else {
            Err(self.expected("a value in backticks"))
        }
    }

    /// Returns the text before `quote`, and skips both.
    fn until(&mut self, quote: char, expected: &'static str) -> Result<&'a str, RuleError> {
        let (text, rest) = self.rest.split_once(quote).ok_or_else(|| self.expected(expected))?;
        self.rest = rest;
        Ok(text)
    }
}

/// Combines rules, unless there is only one.
fn combine(mut rules: Vec<Rule>, operator: fn(Vec<Rule>) -> Rule) -> Rule {
    if rules.len() == 1 { rules.swap_remove(0) } else { operator(rules) }
}

fn matcher(name: &str, arguments: &[String]) -> Result<Rule, RuleError> {
    let any = |parse: fn(&str) -> Result<Rule, RuleError>| {
        let rules: Result<Vec<_>, _> = arguments.iter().map(|argument| parse(argument)).collect();
        Ok(combine(rules?, Rule::Any))
    };

    match (name.to_ascii_lowercase().as_str(), arguments) {
        ("host" | "hostheader", _) => any(host),
        ("hostregexp", _) => any(host_regexp),
        ("path", _) => any(path),
        ("pathprefix", _) => any(path_prefix),
        ("pathregexp", _) => any(|text| Ok(Rule::PathRegexp(text.parse()?))),
        ("method", _) => any(|method| Ok(Rule::Method(method.to_ascii_uppercase()))),
        ("clientip", _) => any(|range| Ok(Rule::ClientIp(parse_range(range)?))),
        ("header" | "headers", [name, value]) => Ok(Rule::Header(name.to_ascii_lowercase(), value.clone())),
        ("headerregexp" | "headersregexp", [name, text]) => {
            Ok(Rule::HeaderRegexp(name.to_ascii_lowercase(), text.parse()?))
        }
        ("query", [name, value]) if !name.contains('=') => Ok(Rule::Query(name.clone(), value.clone())),
        ("query", _) => Ok(combine(arguments.iter().map(|pair| query_pair(pair)).collect(), Rule::All)),
        ("queryregexp", [name, text]) => Ok(Rule::QueryRegexp(name.clone(), text.parse()?)),
        ("header" | "headers" | "headerregexp" | "headersregexp" | "queryregexp", _) => {
            Err(RuleError::Arguments { matcher: name.to_owned() })
        }
        _ => Err(RuleError::UnknownMatcher(name.to_owned())),
    }
}

fn tcp_matcher(name: &str, arguments: &[String]) -> Result<Rule, RuleError> {
    match name.to_ascii_lowercase().as_str() {
        "hostsni" if arguments == ["*"] => Ok(Rule::All(Vec::new())),
        "hostsni" => matcher("host", arguments),
        "hostsniregexp" => matcher("hostregexp", arguments),
        "clientip" => matcher(name, arguments),
        _ => Err(RuleError::UnknownTcpMatcher(name.to_owned())),
    }
}

fn host(text: &str) -> Result<Rule, RuleError> {
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => Ok(Rule::Host(address.to_string())),
        Err(_) => Ok(Rule::Host(parse_host(text)?)),
    }
}

fn host_regexp(text: &str) -> Result<Rule, RuleError> {
    let regex = match template(text, "[^.]+") {
        Some(expression) => format!("(?i)^{expression}$").parse()?,
        None => text.parse()?,
    };
    Ok(Rule::HostRegexp(regex))
}

fn normal_path(text: &str) -> Result<String, RuleError> {
    let normal = normalize_path(text).ok_or_else(|| RuleError::Path(text.to_owned()))?;
    Ok(normal.into_owned())
}

fn path(text: &str) -> Result<Rule, RuleError> {
    let normal = normal_path(text)?;
    match template(text, "[^/]+") {
        Some(expression) => Ok(Rule::PathRegexp(format!("^{expression}$").parse()?)),
        None => Ok(Rule::Path(normal)),
    }
}

fn path_prefix(text: &str) -> Result<Rule, RuleError> {
    let normal = normal_path(text)?;
    match template(text, "[^/]+") {
        Some(expression) => Ok(Rule::PathRegexp(format!("^{expression}").parse()?)),
        // Normalizing would turn the prefix `/.`, which selects hidden files, into `/`.
        None if text.ends_with("/.") => Ok(Rule::PathPrefix(normal + ".")),
        None => Ok(Rule::PathPrefix(normal)),
    }
}

/// Parses Traefik 2's `NAME=VALUE`.
fn query_pair(pair: &str) -> Rule {
    let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
    Rule::Query(name.to_owned(), value.to_owned())
}

/// Converts a template of Traefik 2, such as `{name:[a-z]+}.example.com`, to an expression. Returns
/// `None` if it has no variable. `default` is the expression of a variable without one.
fn template(text: &str, default: &str) -> Option<String> {
    let mut expression = String::new();
    let mut rest = text;
    while let Some((literal, variable)) = rest.split_once('{') {
        // In an expression of Traefik 3, a brace starts a count such as `{2,3}`.
        if !variable.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_') {
            return None;
        }

        let end = closing_brace(variable)?;
        let pattern = variable[..end].split_once(':').map_or(default, |(_, pattern)| pattern);
        expression += &format!("{}(?:{pattern})", regex_lite::escape(literal));
        rest = &variable[end + 1..];
    }

    (!expression.is_empty()).then(|| expression + &regex_lite::escape(rest))
}

/// Returns the position of the brace that closes one before `text`.
fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0;
    for (position, character) in text.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth == 0 => return Some(position),
            '}' => depth -= 1,
            _ => {}
        }
    }
    None
}
