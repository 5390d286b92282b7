//! Compares the variables of a checkout with those of its stack.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api_types::ServiceSpec;
use shoal_model::variables::{Key, PROJECT, Variable, Variables, is_local};

use super::losses::{environment, is_remainder, redeployed};
use super::spec::is_data_volume;
use crate::compose::{Findings, Project};

/// The user's answer if a checkout has other values than the stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    Keep,
    Replace,
}

impl Choice {
    pub fn named(name: &str) -> Option<Self> {
        [Self::Keep, Self::Replace].into_iter().find(|choice| choice.as_str() == name)
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Keep => "keep",
            Self::Replace => "replace",
        }
    }
}

/// The values that a deployment may store only if the user says so.
#[derive(Debug, Default)]
pub struct Conflicts {
    /// The stack has other values.
    pub changed: BTreeSet<Key>,
    /// The stack does not have them. One of them could be `DEBUG=1`.
    pub added: BTreeSet<Key>,
    /// A copy would get them from the files that have the original's values.
    pub inherited: BTreeSet<Key>,
    /// For a stack that has not stored its variables: the deployed values that could be recovered.
    recovered: BTreeMap<Key, Option<String>>,
}

impl Conflicts {
    /// Compares what a project has used with the `stored` variables. If those are not complete, it
    /// compares the project with the `deployed` specs instead. `original` has the variables of the
    /// stack that this one is a copy of.
    pub fn find(
        stored: &Variables,
        findings: &Findings,
        project: &Project,
        deployed: &[ServiceSpec],
        original: &Variables,
    ) -> Self {
        let mut conflicts = Self::default();
        let differing = findings.superseded.iter().filter(|(_, differs)| **differs);
        conflicts.changed.extend(differing.map(|(key, _)| key.clone()));

        let is_original = |key: &Key, value: &str| {
            original.iter().any(|(it, own)| it.name == key.name && own.value == value)
        };

        let texts = if stored.is_complete { Vec::new() } else { changed_texts(project, deployed) };
        for (key, Variable { value, .. }) in findings.variables.iter() {
            let earlier = stored.get(&key);
            let is_shared = findings.shared_sets.contains(&key.path) && !value.is_empty();

            if earlier.is_some_and(|it| it.value != *value) {
                conflicts.changed.insert(key);
            } else if earlier.is_none() && is_shared && is_original(&key, value) {
                conflicts.inherited.insert(key);
            } else if earlier.is_none() && stored.is_complete {
                conflicts.added.insert(key);
            } else if earlier.is_none_or(|it| !it.is_override) {
                conflicts.compare_with_deployed(key, value, &texts);
            }
        }

        // A new name in the shell applies to one release, and needs no question.
        let mut replaced = texts;
        replaced.retain(|text| text.old.is_some());
        for (name, value) in findings.shell.iter().filter(|(name, _)| !is_local(name) && *name != "PWD") {
            conflicts.compare_with_deployed(Key::new(PROJECT, name), value, &replaced);
        }
        conflicts
    }

    fn compare_with_deployed(&mut self, key: Key, value: &str, texts: &[ChangedText]) {
        let own = texts.iter().find(|it| it.name == key.name && it.new == value);
        let whole = own.or_else(|| texts.iter().find(|it| it.new == value && !value.is_empty()));
        let is_part = |it: &ChangedText| match &it.old {
            Some(old) if value.is_empty() => is_remainder(&it.new, old),
            Some(_) => it.new.contains(value),
            None => false,
        };

        if whole.is_some() || texts.iter().any(is_part) {
            self.recovered.extend(whole.map(|it| (key.clone(), it.old.clone())));

            let is_added = whole.is_some_and(|it| it.old.is_none());
            if is_added { &mut self.added } else { &mut self.changed }.insert(key);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.added.is_empty() && self.inherited.is_empty()
    }

    /// Returns the stack's variables after a deployment with this choice.
    ///
    /// # Errors
    /// Returns the variables to keep whose deployed values are only parts of other texts.
    pub fn resolve(
        &self,
        stored: &Variables,
        findings: &Findings,
        choice: Choice,
    ) -> Result<Variables, BTreeSet<Key>> {
        let mut variables = Variables { is_complete: true, ..stored.clone() };
        for (path, set) in &findings.variables.sets {
            variables.sets.entry(path.clone()).or_default().extend(set.clone());
        }
        findings.superseded.keys().for_each(|key| variables.set(key, None));

        if choice == Choice::Replace {
            return Ok(variables);
        }

        let mut unknown = BTreeSet::new();
        for key in self.changed.iter().chain(&self.added).chain(&self.inherited) {
            let is_override = findings.superseded.contains_key(key)
                || [stored, &variables].iter().any(|it| it.get(key).is_some_and(|it| it.is_override));

            let value = match (self.recovered.get(key), stored.value(key)) {
                (Some(deployed), _) => deployed.clone(),
                (None, Some(value)) => Some(value.to_owned()),
                (None, None) if self.changed.contains(key) => {
                    unknown.insert(key.clone());
                    continue;
                }
                (None, None) => None,
            };
            // A tracked file has supplied the value so far, unless the stack already overrides it.
            let is_override = is_override && (stored.get(key).is_some() || self.recovered.contains_key(key));
            variables.set(key, value.map(|value| Variable { value, is_override }));
        }

        // A file whose variables were all refused must not count as an empty one.
        let was_offered =
            |path: &String| findings.variables.sets.get(path).is_some_and(|set| !set.is_empty());
        variables.sets.retain(|path, set| {
            path == PROJECT || !set.is_empty() || stored.sets.contains_key(path) || !was_offered(path)
        });

        if unknown.is_empty() { Ok(variables) } else { Err(unknown) }
    }
}

/// A variable, an argument or another text of a service that differs from the deployed one.
struct ChangedText {
    name: String,
    new: String,
    old: Option<String>,
}

fn changed_texts(project: &Project, deployed: &[ServiceSpec]) -> Vec<ChangedText> {
    let mut changed = Vec::new();

    for (service, before) in redeployed(project, deployed) {
        let before = texts(before);
        for (name, new) in texts(&service.spec) {
            let old = before.get(&name).cloned();
            if old.as_ref() != Some(&new) {
                changed.push(ChangedText { name, new, old });
            }
        }
    }
    changed
}

/// Returns the texts of a spec that usually contain variables. Only those of variables have no space
/// in their names.
fn texts(spec: &ServiceSpec) -> BTreeMap<String, String> {
    let variables = environment(spec).into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    let labels =
        spec.labels().iter().chain(spec.container_labels()).map(|(key, it)| (format!("label {key}"), &**it));
    let check = spec.healthcheck().map(|it| it.test()).unwrap_or_default();

    // The loader escapes what a node would expand as a template.
    let plain = |text: &str| text.replace(r#"{{"{{"}}"#, "{{");
    let mut texts = BTreeMap::from_iter(variables.chain(labels).map(|(name, text)| (name, plain(text))));
    for (name, words) in
        [("its command", spec.command()), ("its arguments", spec.args()), ("its check", check)]
    {
        texts.insert(name.to_owned(), format!("[{}]", words.join(" ")));
    }
    texts.retain(|name, _| !name.starts_with("label shoal."));
    texts
}

/// Returns the variables that keep a value which `after` has replaced in another one, as a URL does
/// with a password.
pub fn containing_replaced(before: &Variables, after: &Variables) -> BTreeSet<Key> {
    // A shorter value can be in another one by chance.
    const BYTES_MIN: usize = 6;

    let changed = before.difference(after);
    let replaced =
        Vec::from_iter(changed.iter().filter_map(|key| before.value(key)).filter(|it| it.len() >= BYTES_MIN));

    let kept = after.iter().filter(|(key, _)| !changed.contains(key));
    kept.filter(|(_, it)| replaced.iter().any(|old| it.value.contains(old))).map(|(key, _)| key).collect()
}

/// Returns a warning for each service with data whose variables get other values. An image such as
/// PostgreSQL's reads them only when it creates its data.
pub fn data_warnings(project: &Project, deployed: &[ServiceSpec]) -> Vec<String> {
    let mut warnings = Vec::new();

    for (service, before) in redeployed(project, deployed) {
        let (old, new) = (environment(before), environment(&service.spec));
        let changed = new.iter().filter(|(name, value)| old.get(*name).is_some_and(|old| old != *value));
        let names = Vec::from_iter(changed.map(|(name, _)| *name)).join(", ");

        if !names.is_empty() && service.build.is_none() && before.mounts().iter().any(is_data_volume) {
            warnings.push(format!(
                "{} keeps its data, which a new value of {names} does not change. For a database's password, \
                 change it in the database too",
                service.key
            ));
        }
    }
    warnings
}

#[cfg(test)]
#[path = "variables_tests.rs"]
mod tests;
