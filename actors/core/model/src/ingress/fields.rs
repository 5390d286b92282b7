//! Reads the labels of one Traefik router, service or middleware.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use super::error::ValueError;
use crate::labels::{LabelError, Labels};

/// A label as the user has written it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Field<'a> {
    pub(super) key: &'a str,
    pub(super) value: &'a str,
}

/// The labels of one object, by the lowercase rest of their keys. Reading a field removes it, so
/// that [`Fields::finish`] finds those that have no effect.
#[derive(Debug, Default)]
pub(super) struct Fields<'a> {
    /// The start of the keys, up to the object's name.
    prefix: &'a str,
    unread: BTreeMap<String, Field<'a>>,
    error: Option<LabelError>,
}

impl<'a> Fields<'a> {
    /// Groups the labels `{prefix}NAME.FIELD` by their lowercase names. Ignores the case of keys.
    pub(super) fn group(labels: &'a Labels, prefix: &str) -> BTreeMap<String, Self> {
        let mut groups = BTreeMap::<String, Self>::new();
        for (key, value) in labels {
            let Some(rest) = strip_prefix(key, prefix) else { continue };
            let (name, field) = rest.split_once('.').unwrap_or((rest, ""));

            let group = groups.entry(name.to_ascii_lowercase()).or_default();
            group.prefix = &key[..prefix.len() + name.len()];
            if group.unread.insert(field.to_ascii_lowercase(), Field { key, value }).is_some() {
                group.error = Some(LabelError::new(key, "another label differs only in case: remove one"));
            }
        }
        groups
    }

    /// Returns the key of a field, as the user has written it if it is still unread.
    pub(super) fn key(&self, field: &str) -> String {
        match self.unread.get(field) {
            Some(unread) => unread.key.to_owned(),
            None => format!("{}.{field}", self.prefix),
        }
    }

    /// Returns the first part of the first field, such as the kind of a middleware.
    pub(super) fn kind(&self) -> String {
        self.unread.keys().next().and_then(|field| field.split('.').next()).unwrap_or_default().to_owned()
    }

    /// Records an error, unless there is an earlier one.
    pub(super) fn fail(&mut self, field: &str, problem: impl Display) {
        let error = LabelError::new(&self.key(field), problem.to_string());
        self.error.get_or_insert(error);
    }

    pub(super) fn has(&self, prefix: &str) -> bool {
        self.unread.keys().any(|field| field.starts_with(prefix))
    }

    /// Returns a field that is not empty.
    pub(super) fn text(&mut self, field: &str) -> Option<&'a str> {
        let value = self.unread.remove(field)?.value.trim();
        (!value.is_empty()).then_some(value)
    }

    /// Returns a parsed field. An invalid one is recorded as an error, and counts as missing.
    pub(super) fn parse<T, E: Display>(
        &mut self,
        field: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let key = self.key(field);
        match parse(self.text(field)?) {
            Ok(value) => Some(value),
            Err(problem) => {
                self.error.get_or_insert_with(|| LabelError::new(&key, problem.to_string()));
                None
            }
        }
    }

    pub(super) fn number<T: FromStr>(&mut self, field: &str) -> Option<T> {
        self.parse(field, |text| text.parse().map_err(|_| ValueError::Number(text.to_owned())))
    }

    pub(super) fn flag(&mut self, field: &str) -> Option<bool> {
        self.parse(field, |text| parse_flag(text).ok_or_else(|| ValueError::Flag(text.to_owned())))
    }

    pub(super) fn is_on(&mut self, field: &str) -> bool {
        self.flag(field).unwrap_or_default()
    }

    /// Returns the parsed items of a comma-separated field.
    pub(super) fn list<T, E: Display>(
        &mut self,
        field: &str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Vec<T> {
        let parse_all = |text: &str| items(text).map(&parse).collect::<Result<Vec<T>, E>>();
        self.parse(field, parse_all).unwrap_or_default()
    }

    /// Returns the items of a comma-separated field in lowercase. The names of entry points and
    /// middlewares are not case-sensitive here.
    pub(super) fn names(&mut self, field: &str) -> Vec<String> {
        items(self.text(field).unwrap_or_default()).map(str::to_ascii_lowercase).collect()
    }

    /// Removes the fields that start with `prefix`, and returns their values by the rest of their
    /// names.
    pub(super) fn take_all(&mut self, prefix: &str) -> BTreeMap<String, &'a str> {
        let taken = self.unread.extract_if(.., |name, _| name.starts_with(prefix));
        taken.map(|(name, field)| (name[prefix.len()..].to_owned(), field.value)).collect()
    }

    /// Returns `value`, unless a field was invalid or is left.
    pub(super) fn finish<T>(self, value: T) -> Result<T, LabelError> {
        if let Some(field) = self.unread.values().next() {
            return Err(LabelError::new(field.key, ValueError::Unsupported.to_string()));
        }
        self.error.map_or(Ok(value), Err)
    }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Like [`str::strip_prefix`], but ignores case.
pub(super) fn strip_prefix<'a>(key: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = key.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}

pub(super) fn parse_flag(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Some(true),
        "false" | "f" | "0" => Some(false),
        _ => None,
    }
}

/// Parses the name of a header or cookie.
pub(super) fn token(text: &str) -> Result<String, ValueError> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    if !(1..=256).contains(&text.len()) || !text.bytes().all(is_valid) {
        return Err(ValueError::Name(text.to_owned()));
    }
    Ok(text.to_owned())
}

/// Parses the value of a header.
pub(super) fn header_value(text: &str) -> Result<String, ValueError> {
    // A folded scalar in a stack file ends with a line break.
    let value = text.trim().replace('\n', " ");
    if value.contains(char::is_control) {
        return Err(ValueError::ControlCharacter);
    }
    Ok(value)
}
