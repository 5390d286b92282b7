//! Reads the record of a stack, and converts its variables.

use std::collections::BTreeMap;

use shoal_api_types::v1::operations::{GetVariables, InspectStack, ListReleases};
use shoal_api_types::v1::{self, InputFiles, Release, ReleaseInput, StackVariables, StoredStack};
use shoal_model::variables::{Key, Usage, Variable, Variables};

use crate::api::{Transport, call};
use crate::{Error, Result};

/// Leaves room for the specs and variables in the Raft command of a release.
const INPUT_BYTES_MAX: usize = 192 << 10;
const NAMES_MAX: usize = 512;
const NAME_BYTES_MAX: usize = 512;

/// What the cluster stores for a stack, which need not exist.
#[derive(Debug, Clone, Default)]
pub struct Record {
    pub stack: StoredStack,
    pub variables: Variables,
    /// The version of `variables`.
    pub version: u64,
    /// Whether the node runs Shoal 0.4, which stores no variables.
    pub is_legacy: bool,
}

impl Record {
    /// Reads the record of `stack`, with the variables of `owner`. Those differ for a preview.
    pub async fn fetch(api: &dyn Transport, stack: &str, owner: &str) -> Result<Self> {
        // A release between the two requests then fails a precondition on either.
        let stack = match call(api, InspectStack { name: stack.to_owned() }).await {
            Err(Error::Rejected { status: 404, .. }) => return Self::of_releases(api, stack).await,
            stack => stack?,
        };
        let json = call(api, GetVariables { name: owner.to_owned() }).await?;

        Ok(Self { stack, variables: variables(&json), version: json.version, is_legacy: false })
    }

    /// Version 0.4 has the settings in the latest release. Routes that were rolled back are left out.
    async fn of_releases(api: &dyn Transport, name: &str) -> Result<Self> {
        let releases = match call(api, ListReleases { name: name.to_owned() }).await {
            Err(Error::Rejected { status: 404, .. }) => Vec::new(),
            releases => releases?,
        };

        let mut settings = releases.first().and_then(|release| release.project.clone());
        let in_effect =
            releases.iter().find(|it| it.phase != "rolled_back").and_then(|it| it.project.as_ref());
        if let Some((settings, earlier)) = settings.as_mut().zip(in_effect) {
            settings.routes.clone_from(&earlier.routes);
        }

        let stack = StoredStack {
            name: name.to_owned(),
            settings,
            awaits_upgrade: true,
            latest_release: releases.first().map_or(0, |release| release.number),
            live_release: releases.into_iter().find(|it| it.is_current || !it.is_finished()),
            ..StoredStack::default()
        };
        Ok(Self { stack, is_legacy: true, ..Self::default() })
    }

    /// Returns the release that is waiting or active, if any.
    pub fn unfinished_release(&self) -> Option<&Release> {
        self.stack.live_release.as_ref().filter(|release| !release.is_finished())
    }

    /// Returns the request that replaces the variables, unless someone else has changed them.
    pub fn replacement(&self, variables: &Variables) -> StackVariables {
        StackVariables { version: self.version, ..variables_json(variables) }
    }
}

pub(super) fn variables(json: &StackVariables) -> Variables {
    let set = |set: &BTreeMap<String, v1::Variable>| {
        let convert = |v1::Variable { value, is_override }| Variable { value, is_override };
        set.clone().into_iter().map(|(name, variable)| (name, convert(variable))).collect()
    };

    Variables {
        sets: json.sets.iter().map(|(path, it)| (path.clone(), set(it))).collect(),
        is_complete: json.is_complete,
        is_edited: json.is_edited,
    }
}

fn variables_json(variables: &Variables) -> StackVariables {
    let set = |set: &BTreeMap<String, Variable>| {
        let convert = |Variable { value, is_override }| v1::Variable { value, is_override };
        set.clone().into_iter().map(|(name, variable)| (name, convert(variable))).collect()
    };

    StackVariables {
        version: 0,
        sets: variables.sets.iter().map(|(path, it)| (path.clone(), set(it))).collect(),
        is_complete: variables.is_complete,
        is_edited: variables.is_edited,
    }
}

/// Returns whether files may be stored and loaded. Any client can have stored them, and the loader repeats
/// the directory in every path.
pub(super) fn is_within_limits(files: &InputFiles) -> bool {
    let names =
        files.texts.keys().chain(&files.compose_files).chain(&files.variable_files).chain([&files.directory]);
    let bytes: usize = files.texts.values().chain(files.environment.values()).map(String::len).sum();

    bytes <= INPUT_BYTES_MAX
        && names.enumerate().all(|(index, name)| index < NAMES_MAX && name.len() <= NAME_BYTES_MAX)
}

/// Returns the input of a release that was rendered from `files` and `variables`.
pub fn input(files: Option<InputFiles>, usage: &Usage, variables: &Variables) -> ReleaseInput {
    let mut input = ReleaseInput {
        files: files.filter(is_within_limits),
        variables: variables_json(&usage.of(variables)),
        used_names: BTreeMap::new(),
        used_sets: usage.sets.clone(),
    };

    for Key { path, name } in &usage.keys {
        input.used_names.entry(path.clone()).or_default().insert(name.clone());
    }
    input
}

pub(super) fn usage(input: &ReleaseInput) -> Usage {
    let keys =
        input.used_names.iter().flat_map(|(path, names)| names.iter().map(|name| Key::new(path, name)));
    Usage { keys: keys.collect(), sets: input.used_sets.clone() }
}
