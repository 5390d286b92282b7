//! Traefik's options in one form, whether they come from arguments, variables, YAML or TOML.

use std::collections::BTreeMap;

use serde_json::Value;

/// Values by lowercase keys with dots, as in Traefik's labels. Reading an option removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Options {
    /// The key of the section that has these options, or empty.
    section: String,
    pub(super) values: BTreeMap<String, String>,
}

/// Why a text has no options. Messages omit the text, which may hold credentials.
#[derive(Debug, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("invalid YAML at {0}")]
    Yaml(String),
    #[error("invalid TOML: {0}")]
    Toml(String),
    #[error("{0} is repeated")]
    Repeated(String),
    #[error("unsupported template in line {0}: expected only {{{{ env \"NAME\" }}}}")]
    Template(usize),
    #[error("invalid argument {0}: expected only options of Traefik, without a script")]
    Argument(usize),
}

/// Returns whether a key is `section` or one of its options.
pub(super) fn is_within(key: &str, section: &str) -> bool {
    key.strip_prefix(section).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

/// Returns the lowercase items of a comma-separated value.
pub(super) fn list(value: &str) -> Vec<String> {
    value.split(',').map(|item| item.trim().to_ascii_lowercase()).filter(|item| !item.is_empty()).collect()
}

pub(super) fn is_true(value: &str) -> bool {
    matches!(value.to_ascii_lowercase().as_str(), "true" | "t" | "1")
}

fn join(section: &str, key: &str) -> String {
    let separator = if section.is_empty() || key.is_empty() { "" } else { "." };
    format!("{section}{separator}{key}")
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::Null => Some(String::new()),
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Array(items) => Some(items.iter().map(scalar).collect::<Option<Vec<_>>>()?.join(",")),
        Value::Object(members) => members.is_empty().then(|| "true".to_owned()),
    }
}

impl Options {
    pub(super) fn new(values: BTreeMap<String, String>) -> Self {
        Self { section: String::new(), values }
    }

    pub(super) fn of_arguments(arguments: &[&str]) -> Result<Self, SyntaxError> {
        let mut options = Self::default();
        let mut rest = arguments.iter().copied().enumerate().filter(|(_, it)| !it.is_empty()).peekable();
        while let Some((index, argument)) = rest.next() {
            let flag = argument.strip_prefix("--").ok_or(SyntaxError::Argument(index + 1))?;
            let (key, value) = flag.split_once('=').unwrap_or_else(|| {
                (flag, rest.next_if(|(_, next)| !next.starts_with('-')).map_or("true", |(_, next)| next))
            });

            // A repeated flag extends a list, and replaces any other value.
            let key = key.to_ascii_lowercase();
            let is_list = key.ends_with(".middlewares") || key.ends_with(".trustedips");
            let value = match options.values.get(&key) {
                Some(earlier) if is_list => format!("{earlier},{value}"),
                _ => value.to_owned(),
            };
            options.values.insert(key, value);
        }
        Ok(options)
    }

    pub(super) fn of_file(path: &str, text: &str) -> Result<Self, SyntaxError> {
        let tree: Value = if path.to_ascii_lowercase().ends_with(".toml") {
            toml::from_str(text).map_err(|error| SyntaxError::Toml(error.message().to_owned()))?
        } else {
            crate::compose::parse_yaml(path, text)
                .map_err(|error| SyntaxError::Yaml(error.location.to_string()))?
        };

        let mut options = Self::default();
        options.add(String::new(), &tree)?;
        options.values.remove("");
        Ok(options)
    }

    fn add(&mut self, key: String, value: &Value) -> Result<(), SyntaxError> {
        if let Some(text) = scalar(value) {
            return match self.values.insert(key.clone(), text) {
                Some(_) => Err(SyntaxError::Repeated(key)),
                None => Ok(()),
            };
        }

        for (name, member) in value.as_object().into_iter().flatten() {
            self.add(join(&key, &name.to_ascii_lowercase()), member)?;
        }
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            self.add(format!("{key}[{index}]"), item)?;
        }
        Ok(())
    }

    /// Returns the whole key of an option.
    pub(super) fn key(&self, option: &str) -> String {
        join(&self.section, option)
    }

    /// Returns whether a section is present and not turned off.
    pub(super) fn is_on(&self, section: &str) -> bool {
        match self.values.get(section) {
            Some(value) => value.is_empty() || is_true(value),
            None => self.values.keys().any(|key| is_within(key, section)),
        }
    }

    /// Removes an option, and returns it unless it is empty.
    pub(super) fn take(&mut self, key: &str) -> Option<String> {
        self.values.remove(key).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    pub(super) fn take_flag(&mut self, key: &str) -> bool {
        self.take(key).is_some_and(|value| is_true(&value))
    }

    pub(super) fn take_list(&mut self, key: &str) -> Vec<String> {
        list(&self.take(key).unwrap_or_default())
    }

    pub(super) fn take_section(&mut self, section: &str) -> Self {
        self.values.remove(section);
        let taken = self.values.extract_if(.., |key, _| is_within(key, section));
        let values = taken
            .map(|(key, value)| (key[section.len()..].trim_start_matches('.').to_owned(), value))
            .collect();
        Self { section: self.key(section), values }
    }

    /// Removes the options `SECTION.NAME.OPTION`, and returns them by name.
    pub(super) fn take_groups(&mut self, section: &str) -> BTreeMap<String, Self> {
        let mut groups = BTreeMap::<String, Self>::new();
        for (key, value) in self.take_section(section).values {
            let (name, option) = key.split_once('.').unwrap_or((&key, ""));
            let group = groups.entry(name.to_owned()).or_default();
            group.section = self.key(&join(section, name));
            if !option.is_empty() {
                group.values.insert(option.to_owned(), value);
            }
        }
        groups
    }

    /// Removes options and sections.
    pub(super) fn discard(&mut self, sections: &[&str]) {
        self.values.retain(|key, _| !sections.iter().any(|section| is_within(key, section)));
    }

    /// Removes the headings of sections, but not their options.
    pub(super) fn discard_headings(&mut self, sections: &[&str]) {
        self.values.retain(|key, _| !sections.contains(&key.as_str()));
    }

    /// Returns the options as labels that start with `prefix`.
    pub(super) fn labels(&self, prefix: &str) -> BTreeMap<String, String> {
        self.values.iter().map(|(key, value)| (join(prefix, key), value.clone())).collect()
    }
}
