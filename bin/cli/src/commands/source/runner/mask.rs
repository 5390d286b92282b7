//! Hides known secrets in the output of child processes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Shorter values, such as `true` or a port, would make the output unreadable.
const SECRET_BYTES_MIN: usize = 6;
/// Bounds the work for each line of output.
const SECRETS_MAX: usize = 10_000;

#[derive(Clone, Default)]
pub(super) struct Mask {
    /// The longest secret comes first, because it can contain another.
    secrets: BTreeSet<(Reverse<usize>, String)>,
}

impl Mask {
    pub(super) fn add(&mut self, secret: &str) {
        for line in secret.lines().map(|line| line.trim().trim_matches(['"', '\''])) {
            if line.len() >= SECRET_BYTES_MIN && self.secrets.len() < SECRETS_MAX {
                self.secrets.insert((Reverse(line.len()), line.to_owned()));
            }
        }
    }

    pub(super) fn apply(&self, text: &str) -> String {
        self.secrets.iter().fold(text.to_owned(), |text, (_, secret)| text.replace(secret.as_str(), "***"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_that_contains_another_is_hidden_completely() {
        let mut mask = Mask::default();
        mask.add("hunter2\n\"hunter2-admin\"\ntrue");

        assert_eq!(mask.apply("hunter2-admin hunter2 true"), "*** *** true");
    }
}
