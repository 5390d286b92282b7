//! The grammar of filters.
//!
//! ```text
//! or    = and { "or" and }
//! and   = unary { "and" unary }
//! unary = "not" unary | "(" or ")" | match
//! match = VALUE ["not"] "in" SELECTOR
//!       | SELECTOR ("==" | "!=" | ["not"] "contains" | ["not"] "matches") VALUE
//!       | SELECTOR "is" ["not"] "empty"
//! ```

use regex_lite::RegexBuilder;

use super::{Expression, Selectors, Test};

const TEXT_BYTES_MAX: usize = 4096;
const DEPTH_MAX: usize = 32;
/// Maximum size of a compiled regular expression. Matching time is proportional to it.
const PATTERN_BYTES_MAX: usize = 16 << 10;
const PATTERNS_MAX: usize = 4;

pub(super) fn parse(text: &str, selectors: Selectors) -> Result<Expression, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("the expression is longer than {TEXT_BYTES_MAX} bytes"));
    }
    let mut parser = Parser { rest: text, selectors, patterns: 0 };
    let expression = parser.or(0)?;
    if parser.rest.trim().is_empty() { Ok(expression) } else { Err(parser.expected("\"and\" or \"or\"")) }
}

struct Parser<'a> {
    rest: &'a str,
    selectors: Selectors,
    /// Number of regular expressions so far.
    patterns: usize,
}

fn is_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/' | '.')
}

impl Parser<'_> {
    fn expected(&self, what: &str) -> String {
        let found: String = self.rest.trim_start().chars().take(32).collect();
        format!("expected {what} at {found:?}")
    }

    /// Consumes a keyword or symbol if it comes next.
    fn take(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        let rest = rest.filter(|rest| !(token.ends_with(is_word) && rest.starts_with(is_word)));
        rest.inspect(|rest| self.rest = rest).is_some()
    }

    fn require(&mut self, token: &str) -> Result<(), String> {
        if self.take(token) { Ok(()) } else { Err(self.expected(&format!("{token:?}"))) }
    }

    fn or(&mut self, depth: usize) -> Result<Expression, String> {
        let mut parts = vec![self.and(depth)?];
        while self.take("or") {
            parts.push(self.and(depth)?);
        }
        Ok(Expression::Any(parts))
    }

    fn and(&mut self, depth: usize) -> Result<Expression, String> {
        let mut parts = vec![self.unary(depth)?];
        while self.take("and") {
            parts.push(self.unary(depth)?);
        }
        Ok(Expression::All(parts))
    }

    fn unary(&mut self, depth: usize) -> Result<Expression, String> {
        if depth == DEPTH_MAX {
            return Err(format!("the expression is nested more than {DEPTH_MAX} levels deep"));
        }
        if self.take("not") {
            return Ok(Expression::Not(Box::new(self.unary(depth + 1)?)));
        }
        if self.take("(") {
            let inner = self.or(depth + 1)?;
            return self.require(")").map(|()| inner);
        }
        self.comparison()
    }

    fn comparison(&mut self) -> Result<Expression, String> {
        let start = self.rest;
        let value = self.value()?;
        let is_negated = self.take("not");
        if self.take("in") {
            let path = self.path()?;
            return self.checked(path, Test::Contains(value), is_negated);
        }
        self.rest = start;
        let path = self.path()?;
        if self.take("is") {
            let is_negated = self.take("not");
            self.require("empty")?;
            return self.checked(path, Test::IsEmpty, is_negated);
        }
        let is_different = self.take("!=");
        if is_different || self.take("==") {
            let test = Test::Equals(self.value()?);
            return self.checked(path, test, is_different);
        }
        let is_negated = self.take("not");
        let test = if self.take("contains") {
            Test::Contains(self.value()?)
        } else if self.take("matches") {
            self.pattern()?
        } else {
            return Err(self.expected("==, !=, in, contains, matches or is empty"));
        };
        self.checked(path, test, is_negated)
    }

    fn pattern(&mut self) -> Result<Test, String> {
        self.patterns += 1;
        if self.patterns > PATTERNS_MAX {
            return Err(format!("the expression has more than {PATTERNS_MAX} regular expressions"));
        }
        let pattern = RegexBuilder::new(&self.value()?).size_limit(PATTERN_BYTES_MAX).build();
        pattern.map(Test::Matches).map_err(|error| format!("invalid regular expression: {error}"))
    }

    /// Parses a word, a JSON string, or a raw string in backticks.
    fn value(&mut self) -> Result<String, String> {
        let text = self.rest.trim_start();
        let parsed = if let Some(raw) = text.strip_prefix('`') {
            raw.split_once('`').map(|(value, rest)| (value.to_owned(), rest))
        } else if text.starts_with('"') {
            let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
            strings.next().and_then(Result::ok).zip(text.get(strings.byte_offset()..))
        } else {
            let (word, rest) = text.split_at(text.find(|c| !is_word(c)).unwrap_or(text.len()));
            (!word.is_empty()).then(|| (word.to_owned(), rest))
        };
        let (value, rest) = parsed.ok_or_else(|| self.expected("a value or selector"))?;
        self.rest = rest;
        Ok(value)
    }

    /// Parses a selector such as `Service.Meta.key` or `Service.Meta["key"]`.
    fn path(&mut self) -> Result<Vec<String>, String> {
        let mut path: Vec<String> = self.value()?.split('.').map(str::to_owned).collect();
        while self.take("[") {
            path.push(self.value()?);
            self.require("]")?;
            if self.rest.starts_with('.') {
                path.extend(self.value()?.split('.').skip(1).map(str::to_owned));
            }
        }
        Ok(path)
    }

    fn checked(&self, path: Vec<String>, test: Test, is_negated: bool) -> Result<Expression, String> {
        let is_match = |prefix: &str, field: &str| {
            let known = format!("{prefix}{field}");
            let mut known = known.split('.');
            path.iter().all(|key| known.next().is_some_and(|part| part == "*" || part == key))
        };
        if self
            .selectors
            .iter()
            .any(|(prefix, fields)| fields.split(' ').any(|field| is_match(prefix, field)))
        {
            Ok(Expression::Match { path, test, is_negated })
        } else {
            Err(format!("Selector {:?} is not valid", path.join(".")))
        }
    }
}
