//! Placement expressions in the syntax of classic Docker Swarm, such as `constraint:storage==ssd`
//! and `affinity:container!=~web*`.

use std::fmt;

use regex_lite::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

/// Maximum length of an expression, in bytes.
const EXPRESSION_BYTES_MAX: usize = 512;
/// Maximum size of a compiled regular expression, in bytes. Matching time is proportional to it.
const REGEX_BYTES_MAX: usize = 16 << 10;
/// Maximum nesting depth of a regular expression.
const REGEX_DEPTH_MAX: u32 = 16;

/// The kind of object that an expression is matched against.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ExpressionKind {
    /// The name, ID or labels of a node.
    Constraint,
    /// The containers, tasks or images on a node.
    Affinity,
}

impl fmt::Display for ExpressionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Constraint => "constraint",
            Self::Affinity => "affinity",
        })
    }
}

/// A `KEY==VALUE` or `KEY!=VALUE` expression. It displays without its kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Expression {
    pub kind: ExpressionKind,
    pub key: String,
    /// Whether the operator is `!=`.
    pub is_negated: bool,
    /// Whether the value starts with `~`, so that the expression is ignored if no node passes.
    pub is_soft: bool,
    /// A glob with `*` as wildcard, or a regular expression between slashes. Either is
    /// case-insensitive if it starts with `(?i)`.
    pub value: String,
}

/// Error returned for a malformed expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {kind} {text:?}: {problem}")]
pub struct ExpressionError {
    pub kind: ExpressionKind,
    /// The expression, truncated if it is too long.
    pub text: String,
    pub problem: String,
}

impl Expression {
    /// Parses an expression without its `constraint:` or `affinity:` prefix.
    ///
    /// # Errors
    /// Returns an error that quotes `text` if its key, operator or pattern is invalid.
    pub fn parse(kind: ExpressionKind, text: &str) -> Result<Self, ExpressionError> {
        let invalid = |problem: &str| ExpressionError {
            kind,
            text: text[..text.floor_char_boundary(EXPRESSION_BYTES_MAX)].to_owned(),
            problem: problem.to_owned(),
        };
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(invalid(&format!("expected at most {EXPRESSION_BYTES_MAX} bytes")));
        }
        let operator = ["==", "!="].into_iter().filter_map(|operator| text.find(operator)).min();
        let at = operator.ok_or_else(|| invalid("expected KEY==VALUE or KEY!=VALUE"))?;
        let (key, value) = (&text[..at], &text[at + 2..]);
        if !is_key(key) {
            return Err(invalid(
                "expected a key that starts with a letter or _, followed by one or more letters, digits, \
                 _, - or .",
            ));
        }
        let pattern = value.strip_prefix('~');
        let (is_soft, value) = (pattern.is_some(), pattern.unwrap_or(value));
        if value.is_empty() {
            return Err(invalid("expected a value after the operator"));
        }
        if let Some(Err(error)) = compile(value) {
            return Err(invalid(&format!("expected a valid regular expression: {error}")));
        }
        let is_negated = text[at..].starts_with('!');
        Ok(Self { kind, key: key.to_owned(), is_negated, is_soft, value: value.to_owned() })
    }

    /// Compiles the value. Reuse the result for all candidates.
    #[must_use]
    pub fn pattern(&self) -> Pattern<'_> {
        Pattern(match compile(&self.value) {
            Some(Ok(regex)) => Matcher::Regex(regex),
            _ => match self.value.strip_prefix("(?i)") {
                Some(glob) => Matcher::LowercaseGlob(glob.split('*').map(str::to_ascii_lowercase).collect()),
                None => Matcher::Glob(self.value.split('*').collect()),
            },
        })
    }

    /// Returns whether this is an affinity to an image, which only the engines can evaluate.
    #[must_use]
    pub fn is_image_affinity(&self) -> bool {
        self.kind == ExpressionKind::Affinity && self.key == "image"
    }

    /// Returns whether a node passes, given whether any of its candidates matched the pattern.
    #[must_use]
    pub fn passes(&self, has_match: bool) -> bool {
        has_match != self.is_negated
    }
}

impl fmt::Display for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = if self.is_negated { "!=" } else { "==" };
        write!(f, "{}{operator}{}{}", self.key, if self.is_soft { "~" } else { "" }, self.value)
    }
}

fn is_key(key: &str) -> bool {
    key.len() >= 2
        && key.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
}

/// Compiles a value that is enclosed in slashes. Returns `None` for a glob.
fn compile(value: &str) -> Option<Result<Regex, regex_lite::Error>> {
    let source = value.strip_prefix('/')?.strip_suffix('/')?;
    Some(RegexBuilder::new(source).size_limit(REGEX_BYTES_MAX).nest_limit(REGEX_DEPTH_MAX).build())
}

/// The compiled value of an [`Expression`].
#[derive(Debug, Clone)]
pub struct Pattern<'a>(Matcher<'a>);

#[derive(Debug, Clone)]
enum Matcher<'a> {
    /// The parts before, between and after the wildcards.
    Glob(Vec<&'a str>),
    /// Ignores the case of ASCII letters, as regular expressions do.
    LowercaseGlob(Vec<String>),
    Regex(Regex),
}

impl Pattern<'_> {
    /// Returns whether a glob matches the whole candidate, or a regular expression any part of it.
    #[must_use]
    pub fn matches(&self, candidate: &str) -> bool {
        match &self.0 {
            Matcher::Glob(glob) => matches_glob(glob, candidate),
            Matcher::LowercaseGlob(glob) => matches_glob(glob, &candidate.to_ascii_lowercase()),
            Matcher::Regex(regex) => regex.is_match(candidate),
        }
    }

    /// Returns the only text that matches, if the pattern has no wildcard.
    #[must_use]
    pub fn literal(&self) -> Option<&str> {
        match &self.0 {
            Matcher::Glob(parts) if parts.len() == 1 => parts.first().copied(),
            _ => None,
        }
    }

    /// Returns a text that every match starts with, which may be empty.
    #[must_use]
    pub fn prefix(&self) -> &str {
        match &self.0 {
            Matcher::Glob(parts) => parts.first().copied().unwrap_or_default(),
            _ => "",
        }
    }
}

fn matches_glob(parts: &[impl AsRef<str>], candidate: &str) -> bool {
    let [prefix, middle @ .., suffix] = parts else {
        return parts.first().is_some_and(|literal| literal.as_ref() == candidate);
    };
    let inner = candidate.strip_prefix(prefix.as_ref()).and_then(|rest| rest.strip_suffix(suffix.as_ref()));
    let Some(inner) = inner else { return false };
    let Some((last, middle)) = middle.split_last() else { return true };
    let rest = middle.iter().try_fold(inner, |rest, part| Some(rest.split_once(part.as_ref())?.1));
    // For short texts, `contains` is much faster than a search for the position.
    rest.is_some_and(|rest| rest.contains(last.as_ref()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<Expression, ExpressionError> {
        Expression::parse(ExpressionKind::Constraint, text)
    }

    fn matches(value: &str, candidate: &str) -> bool {
        parse(&format!("key=={value}")).unwrap().pattern().matches(candidate)
    }

    #[test]
    fn expression_round_trips_through_text() {
        for text in ["node==h1", "storage!=~ssd", "a.b-c==/x!=y/", "_x==~/(?i)a==b/"] {
            assert_eq!(parse(text).unwrap().to_string(), text);
        }
        let soft = parse("storage!=~ssd").unwrap();
        assert!(soft.is_soft && soft.is_negated && soft.value == "ssd");
    }

    #[test]
    fn invalid_expressions_are_quoted_in_the_error() {
        for text in ["", "node", "node=h1", "n==h1", "1a==b", "a b==c", "node==", "node!=~", "node==/(/"] {
            assert!(parse(text).unwrap_err().to_string().contains(&format!("{text:?}")), "{text}");
        }
        assert!(parse("node==/(a{100}){100}/").is_err());
        assert!(parse(&format!("node=={}", "é".repeat(600))).unwrap_err().problem.contains("512 bytes"));
    }

    #[test]
    fn globs_match_whole_values_and_regular_expressions_any_part() {
        assert!(matches("web*", "web1") && matches("*", "") && matches("/eb/", "web"));
        assert!(!matches("web", "web1") && !matches("a.c", "abc") && !matches("ab*ba", "aba"));
        assert!(!matches("/WEB/", "web") && matches("/(?i)WEB/", "web"));
    }

    #[test]
    fn glob_ignores_case_after_the_flag() {
        assert!(matches("(?i)SSD", "ssd") && matches("(?i)eu-*", "EU-West"));
        assert!(!matches("SSD", "ssd") && !matches("(?i)ssd", "ssd2"));
        assert_eq!(parse("node==(?i)h1").unwrap().pattern().literal(), None);
    }

    proptest! {
        #[test]
        fn glob_agrees_with_equivalent_regular_expression(glob in "[ab*]{1,7}", text in "[ab]{0,7}") {
            let regex = format!("/^{}$/", glob.replace('*', ".*"));
            prop_assert_eq!(matches(&glob, &text), matches(&regex, &text));
        }
    }
}
