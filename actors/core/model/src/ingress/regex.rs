//! The regular expressions of rules and middlewares.

use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::InvalidRegex;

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
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    #[must_use]
    pub fn is_match(&self, text: &str) -> bool {
        self.0.is_match(text)
    }

    /// Replaces the first matches with `template`, in which `$1` and `${name}` stand for groups.
    /// Returns `None` if there is no match, or if the result could exceed `bytes_max`.
    #[must_use]
    pub fn replace(&self, text: &str, template: &str, bytes_max: usize) -> Option<String> {
        let groups = template.matches('$').count();
        let mut matches = 0;
        let mut bytes: usize = 0;
        for found in self.0.find_iter(text).take(MATCHES_MAX) {
            matches += 1;
            bytes = bytes.saturating_add(template.len() + groups * found.len());
        }

        if matches == 0 || bytes > bytes_max {
            return None;
        }
        Some(self.0.replacen(text, matches, template).into_owned())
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
        match regex_lite::RegexBuilder::new(text).size_limit(REGEX_BYTES_MAX).build() {
            Ok(regex) => Ok(Self(Arc::new(regex))),
            Err(cause) => Err(InvalidRegex { text: text.to_owned(), cause }),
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
