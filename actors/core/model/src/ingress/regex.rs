//! The regular expressions of rules and middlewares.

use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{InvalidRegex, Work};

/// Maximum size of a compiled expression. Matching takes time proportional to it.
const REGEX_BYTES_MAX: usize = 16 << 10;
/// The size of one state of a compiled expression.
const STATE_BYTES: usize = 32;
/// Maximum number of replacements. The search for each one can read the whole text.
const MATCHES_MAX: usize = 8;

/// A regular expression that matches in linear time. It is serialized as its text.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Regex {
    compiled: Arc<regex_lite::Regex>,
    /// An upper bound for the number of its states.
    states: usize,
}

impl Regex {
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.compiled.as_str()
    }

    /// Matches without a limit. Use [`Self::matches`] for a client's input.
    #[must_use]
    pub fn is_match(&self, text: &str) -> bool {
        self.compiled.is_match(text)
    }

    /// Matches if `work` covers the worst case, because a search cannot be interrupted.
    #[must_use]
    pub fn matches(&self, text: &str, work: &Work) -> bool {
        work.spend(self.states * (text.len() + 1)) && self.is_match(text)
    }

    /// Replaces the first matches with `template`, in which `$1` and `${name}` stand for groups.
    /// Returns `None` if there is no match. A result that could exceed `bytes_max` exhausts `work`.
    #[must_use]
    pub fn replace(&self, text: &str, template: &str, bytes_max: usize, work: &Work) -> Option<String> {
        // Each state copies the positions of all groups.
        let steps_per_byte = self.states * self.compiled.captures_len().div_ceil(16);
        let mut searches = self.compiled.captures_iter(text);
        let mut result: Option<String> = None;
        let mut end = 0;

        for _ in 0..MATCHES_MAX {
            if !work.spend(steps_per_byte * (text.len() - end + 1) + template.len()) {
                return None;
            }
            let Some(groups) = searches.next() else { break };
            let found = groups.get(0)?;

            let result = result.get_or_insert_default();
            if result.len() + template.len() + template.matches('$').count() * found.len() > bytes_max {
                work.exhaust();
                return None;
            }
            result.push_str(&text[end..found.start()]);
            groups.expand(template, result);
            end = found.end();
        }
        result.map(|start| start + &text[end..])
    }
}

impl PartialEq for Regex {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Regex {}

impl FromStr for Regex {
    type Err = InvalidRegex;

    fn from_str(text: &str) -> Result<Self, InvalidRegex> {
        // The library reveals an expression's size only by rejecting it.
        let mut bytes = REGEX_BYTES_MAX / 16;
        loop {
            match regex_lite::RegexBuilder::new(text).size_limit(bytes).build() {
                Ok(regex) => return Ok(Self { compiled: Arc::new(regex), states: bytes / STATE_BYTES }),
                Err(_) if bytes < REGEX_BYTES_MAX => bytes *= 2,
                Err(cause) => return Err(InvalidRegex { text: text.to_owned(), cause }),
            }
        }
    }
}

impl TryFrom<String> for Regex {
    type Error = InvalidRegex;

    fn try_from(text: String) -> Result<Self, InvalidRegex> {
        text.parse()
    }
}

impl From<Regex> for String {
    fn from(regex: Regex) -> Self {
        regex.as_str().to_owned()
    }
}
