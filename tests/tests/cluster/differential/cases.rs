//! Parses `cases.txt`, whose syntax is described at its top, and builds specs from the cases.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};

const TEXT: &str = include_str!("cases.txt");

/// How Shoal and Swarm respond to a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expected {
    Same,
    /// Like `Same`, but the case cannot be combined with others.
    Alone,
    Warning,
    Invalid,
    OnlySwarm,
    OnlyShoal,
}

#[derive(Debug)]
pub(super) struct Case {
    pub(super) line: usize,
    /// The collection in the API's paths, such as `services`.
    pub(super) noun: &'static str,
    /// The first API version that has the fields, such as 44 for 1.44.
    pub(super) since: u32,
    pub(super) expected: Expected,
    /// The ID of the documented difference that the case shows.
    pub(super) difference: Option<&'static str>,
    pub(super) fields: Value,
}

#[derive(Debug, Default)]
pub(super) struct Cases {
    pub(super) all: Vec<Case>,
    /// The paths whose values may differ, each with the ID of the difference.
    allowed: Vec<(&'static str, &'static str)>,
}

impl Cases {
    pub(super) fn parse() -> Result<Self> {
        let mut cases = Self::default();
        let mut section = Vec::new();
        for (line, text) in (1..).zip(TEXT.lines()).filter(|(_, it)| !it.is_empty() && !it.starts_with('#')) {
            match text.strip_prefix('[') {
                Some(header) => section = header.trim_end_matches(']').split(' ').collect(),
                None => cases.add(&section, line, text).with_context(|| format!("cases.txt:{line}"))?,
            }
        }
        Ok(cases)
    }

    fn add(&mut self, section: &[&'static str], line: usize, text: &'static str) -> Result<()> {
        let (tag, rest) = text.split_once(' ').context("expected a tag and a value")?;
        let (&noun, options) = section.split_first().context("expected a section")?;
        if noun == "allowed" {
            self.allowed.extend(rest.split(' ').map(|path| (path, tag)));
            return Ok(());
        }
        let (tag, difference) = tag.split_once(':').map_or((tag, None), |(tag, id)| (tag, Some(id)));
        let expected = match tag {
            "same" => Expected::Same,
            "alone" => Expected::Alone,
            "warning" => Expected::Warning,
            "invalid" => Expected::Invalid,
            "swarm" if difference.is_some() => Expected::OnlySwarm,
            "shoal" if difference.is_some() => Expected::OnlyShoal,
            _ => bail!("unknown tag {tag:?}"),
        };
        let (mut fields, mut since) = (serde_json::from_str::<Value>(rest)?, 0);
        for option in options {
            match option.strip_prefix("1.") {
                Some(minor) => since = minor.parse()?,
                None => fields = option.rsplit('.').fold(fields, |inner, name| json!({name: inner})),
            }
        }
        self.all.push(Case { line, noun, since, expected, difference, fields });
        Ok(())
    }

    /// Returns the IDs of the differences that the cases and the allowed paths refer to.
    pub(super) fn differences(&self) -> BTreeSet<&'static str> {
        let of_cases = self.all.iter().filter_map(|case| case.difference);
        of_cases.chain(self.allowed.iter().map(|(_, id)| *id)).collect()
    }

    /// Returns the paths that may differ because of one difference.
    pub(super) fn allowed_for(&self, difference: &str) -> Vec<&'static str> {
        self.allowed.iter().filter(|(_, id)| *id == difference).map(|(path, _)| *path).collect()
    }

    /// Returns the paths that may differ for a spec that includes `cases`.
    pub(super) fn allowed_with(&self, cases: &[&Case]) -> Vec<&'static str> {
        let applies = |id| {
            cases.iter().any(|case| case.difference == Some(id))
                || self.all.iter().all(|case| case.difference != Some(id))
        };
        self.allowed.iter().filter(|(_, id)| applies(*id)).map(|(path, _)| *path).collect()
    }
}

/// Builds a minimal valid spec and merges `cases` into it.
pub(super) fn spec(noun: &str, name: &str, replicas: u64, cases: &[&Case]) -> Value {
    let mut spec = match noun {
        "services" => json!({
            "Name": name,
            "Mode": {"Replicated": {"Replicas": replicas}},
            "TaskTemplate": {
                "ContainerSpec": {"Image": "busybox:latest", "Args": ["sleep", "600"], "StopGracePeriod": 0},
            },
        }),
        "networks" => json!({"Name": name, "Driver": "overlay"}),
        _ => json!({"Name": name, "Data": "eA=="}),
    };
    for case in cases {
        merge(&mut spec, &case.fields);
    }
    spec
}

fn merge(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (name, value) in from {
                merge(into.entry(name).or_insert(Value::Null), value);
            }
        }
        (into, from) => into.clone_from(from),
    }
}
