//! The outcome of a run, as text and as JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Exit code: a thread or task panicked.
pub(crate) const EXIT_CRASHED: u8 = 2;
/// Exit code: an invariant was violated.
pub(crate) const EXIT_VIOLATION: u8 = 3;
/// Exit code: the cluster did not recover after the faults ended.
pub(crate) const EXIT_NOT_RECOVERED: u8 = 4;
/// Exit code: two runs of the same seed differ.
pub(crate) const EXIT_NONDETERMINISTIC: u8 = 5;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    /// Exit code of the process: 0 is success.
    pub(crate) code: u8,
    /// Violations, each prefixed with the name of its checker.
    pub(crate) found: Vec<String>,
    /// Hash over all events.
    pub(crate) hash: String,
    pub(crate) events: u64,
    pub(crate) figures: BTreeMap<String, u64>,
    pub(crate) virtual_s: f64,
    pub(crate) wall_s: f64,
}

impl Outcome {
    pub(crate) const fn status(&self) -> &'static str {
        match self.code {
            0 => "ok",
            EXIT_CRASHED => "CRASHED",
            EXIT_VIOLATION => "BROKEN",
            EXIT_NOT_RECOVERED => "NOT HEALED",
            EXIT_NONDETERMINISTIC => "DIFFERS",
            _ => "FAILED",
        }
    }

    /// Returns the exit code and checker name. Failures that share both are probably the same bug.
    pub(crate) fn kind(&self) -> (u8, String) {
        let checker = match self.code {
            EXIT_VIOLATION => {
                self.found.first().and_then(|violation| violation.split_once(':')).map(|(checker, _)| checker)
            }
            _ => None,
        };
        (self.code, checker.unwrap_or_default().to_owned())
    }

    /// Returns a failure signature: the result of `kind` plus the text of the first violation.
    /// Words that contain digits, such as hosts, indexes and IDs, are left out.
    pub(crate) fn shape(&self) -> String {
        let (code, checker) = self.kind();
        let first = self.found.first().filter(|_| code == EXIT_VIOLATION).map_or("", String::as_str);
        let is_word = |word: &&str| !word.contains(|ch: char| ch.is_ascii_digit());
        let words: Vec<&str> = first.split_whitespace().filter(is_word).collect();
        format!("{code} {checker} {}", words.join(" "))
    }

    /// Returns the values that must match between two runs of the same plan.
    pub(crate) fn fingerprint(&self) -> (u8, &str, u64) {
        (self.code, &self.hash, self.events)
    }

    pub(crate) fn line(&self) -> String {
        let figures: Vec<_> = self.figures.iter().map(|(name, value)| format!("{name}={value}")).collect();
        format!(
            "seed {}: {}; hash={} events={} {} virtual={:.0}s wall={:.2}s speed={:.0}",
            self.seed,
            self.status(),
            self.hash,
            self.events,
            figures.join(" "),
            self.virtual_s,
            self.wall_s,
            self.virtual_s / self.wall_s.max(0.001),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_signature_ignores_hosts_and_numbers() {
        let shape =
            |code, what: &str| Outcome { code, found: vec![what.to_owned()], ..Outcome::default() }.shape();
        assert_eq!(
            shape(EXIT_VIOLATION, "watch: h1 removed 2 voters"),
            shape(EXIT_VIOLATION, "watch: h12 removed 3 voters")
        );
        assert_ne!(
            shape(EXIT_VIOLATION, "watch: h1 removed 2 voters"),
            shape(EXIT_VIOLATION, "watch: h1 removed 2 ports")
        );
        assert_ne!(shape(EXIT_VIOLATION, "watch: h1"), shape(EXIT_VIOLATION, "logs: h1"));
        assert_eq!(shape(EXIT_NOT_RECOVERED, "a task is pending"), shape(EXIT_NOT_RECOVERED, "h2 is down"));
    }
}
