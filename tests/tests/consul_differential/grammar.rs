//! Generates text from a grammar. The syntax is described at the top of `requests.txt`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use rand::RngExt;
use rand::seq::IndexedRandom as _;

/// The alternatives of each rule. An alternative is repeated according to its weight.
pub(crate) struct Grammar<'a>(BTreeMap<&'a str, Vec<&'a str>>);

impl<'a> Grammar<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self> {
        let mut rules: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (head, body) = line.split_once(" = ").with_context(|| format!("invalid rule {line:?}"))?;
            let (name, weight) = head.split_once(" *").unwrap_or((head, "1"));
            rules.entry(name).or_default().extend(std::iter::repeat_n(body, weight.parse()?));
        }
        Ok(Self(rules))
    }

    pub(crate) fn generate(&self, rule: &'a str, rng: &mut impl RngExt) -> Result<String> {
        self.expand_rule(rule, rng, &mut BTreeMap::new())
    }

    /// `last` has the latest expansion of each rule.
    fn expand_rule(
        &self,
        rule: &'a str,
        rng: &mut impl RngExt,
        last: &mut BTreeMap<&'a str, String>,
    ) -> Result<String> {
        if let Some(rule) = rule.strip_prefix('=') {
            return last.get(rule).cloned().with_context(|| format!("<={rule}> must follow <{rule}>"));
        }
        let body = self.0.get(rule).and_then(|it| it.choose(rng));
        let text = self.expand(body.with_context(|| format!("unknown rule {rule:?}"))?, rng, last)?;
        last.insert(rule, text.clone());
        Ok(text)
    }

    fn expand(
        &self,
        mut rest: &'a str,
        rng: &mut impl RngExt,
        last: &mut BTreeMap<&'a str, String>,
    ) -> Result<String> {
        let mut text = String::new();
        while let Some(at) = rest.find(['<', '(']) {
            text += &rest[..at];
            let is_rule = rest[at..].starts_with('<');
            let end = rest[at + 1..].split_once(if is_rule { '>' } else { ')' });
            let (inner, after) = end.with_context(|| format!("unclosed bracket in {rest:?}"))?;
            text += &if is_rule {
                self.expand_rule(inner, rng, last)?
            } else {
                let choices: Vec<_> = inner.split('|').collect();
                self.expand(choices[rng.random_range(0..choices.len())], rng, last)?
            };
            rest = after;
        }
        Ok(text + rest)
    }
}
