//! Reads the labels of one Traefik router, service or middleware.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::labels::LabelError;

/// The labels of one object, by the lowercase rest of their keys. Reading a field removes it, so
/// that [`Fields::finish`] finds those that have no effect.
#[derive(Debug, Default)]
pub(super) struct Fields<'a> {
    /// The start of the keys, up to the object's name.
    prefix: &'a str,
    /// The key and the value of each field.
    values: BTreeMap<String, (&'a str, &'a str)>,
    error: Option<LabelError>,
}

impl<'a> Fields<'a> {
    /// Groups the labels `{prefix}NAME.FIELD` by their lowercase names. Ignores the case of keys.
    pub(super) fn group(
        labels: impl IntoIterator<Item = (&'a String, &'a String)>,
        prefix: &str,
    ) -> BTreeMap<String, Self> {
        let mut groups = BTreeMap::<String, Self>::new();
        for (key, value) in labels {
            let Some(rest) = strip_prefix(key, prefix) else { continue };
            let (name, field) = rest.split_once('.').unwrap_or((rest, ""));
            let group = groups.entry(name.to_ascii_lowercase()).or_default();
            group.prefix = &key[..prefix.len() + name.len()];
            if group.values.insert(field.to_ascii_lowercase(), (key, value)).is_some() {
                group.error = Some(LabelError::new(key, "another label differs only in case: remove one"));
            }
        }
        groups
    }

    /// Returns the key of a field, as the user has written it if it is still unread.
    pub(super) fn key(&self, field: &str) -> String {
        self.values
            .get(field)
            .map_or_else(|| format!("{}.{field}", self.prefix), |(key, _)| (*key).to_owned())
    }

    /// Returns the first part of the first field, such as the kind of a middleware.
    pub(super) fn kind(&self) -> String {
        self.values.keys().next().and_then(|field| field.split('.').next()).unwrap_or_default().to_owned()
    }

    /// Records an error, unless there is an earlier one.
    pub(super) fn fail(&mut self, field: &str, problem: impl Into<String>) {
        let error = LabelError::new(&self.key(field), problem);
        self.error.get_or_insert(error);
    }

    pub(super) fn has(&self, prefix: &str) -> bool {
        self.values.keys().any(|field| field.starts_with(prefix))
    }

    /// Returns a field that is not empty.
    pub(super) fn text(&mut self, field: &str) -> Option<&'a str> {
        self.values.remove(field).map(|(_, value)| value.trim()).filter(|value| !value.is_empty())
    }

    pub(super) fn parse<T>(
        &mut self,
        field: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Option<T> {
        let key = self.key(field);
        let parsed = parse(self.text(field)?).map_err(|problem| LabelError::new(&key, problem));
        parsed.map_err(|error| _ = self.error.get_or_insert(error)).ok()
    }

    pub(super) fn number<T: FromStr>(&mut self, field: &str) -> Option<T> {
        self.parse(field, |text| {
            text.parse().map_err(|_| format!("invalid value {text:.40?}: expected a number"))
        })
    }

    pub(super) fn flag(&mut self, field: &str) -> Option<bool> {
        self.parse(field, |text| {
            parse_flag(text).ok_or_else(|| format!("invalid value {text:.40?}: expected true or false"))
        })
    }

    pub(super) fn is_on(&mut self, field: &str) -> bool {
        self.flag(field).unwrap_or_default()
    }

    /// Returns the items of a comma-separated field.
    pub(super) fn list<T>(&mut self, field: &str, item: impl Fn(&str) -> Result<T, String>) -> Vec<T> {
        let items =
            |text: &str| text.split(',').map(str::trim).filter(|it| !it.is_empty()).map(&item).collect();
        self.parse(field, items).unwrap_or_default()
    }

    /// Removes the fields that start with `prefix`, and returns the rest of their names with their
    /// values.
    pub(super) fn take_all(&mut self, prefix: &str) -> Vec<(String, &'a str)> {
        let taken = self.values.extract_if(.., |field, _| field.starts_with(prefix));
        taken.map(|(field, (_, value))| (field[prefix.len()..].to_owned(), value)).collect()
    }

    /// Returns `value`, unless a field was invalid or is left.
    pub(super) fn finish<T>(self, value: T) -> Result<T, LabelError> {
        let unread = self.values.values().next().map(|(key, _)| LabelError::new(key, "unsupported label"));
        unread.or(self.error).map_or(Ok(value), Err)
    }
}

/// Like [`str::strip_prefix`], but ignores case.
pub(super) fn strip_prefix<'a>(key: &'a str, prefix: &str) -> Option<&'a str> {
    key.split_at_checked(prefix.len()).filter(|(start, _)| start.eq_ignore_ascii_case(prefix)).map(|it| it.1)
}

pub(super) fn parse_flag(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Some(true),
        "false" | "f" | "0" => Some(false),
        _ => None,
    }
}

/// Parses the name of an entry point, middleware or service, which is not case-sensitive here.
pub(super) fn name(text: &str) -> Result<String, String> {
    Ok(text.to_ascii_lowercase())
}

/// Parses the name of a header or cookie.
pub(super) fn token(text: &str) -> Result<String, String> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let token = (1..=256).contains(&text.len()) && text.bytes().all(is_valid);
    token
        .then(|| text.to_owned())
        .ok_or_else(|| format!("invalid name {text:.40?}: expected letters, digits and -"))
}

/// Parses the value of a header. The error omits the value, which may be a credential.
pub(super) fn header_value(text: &str) -> Result<String, String> {
    // A folded scalar in a stack file ends with a line break.
    let value = text.trim().replace('\n', " ");
    if value.contains(char::is_control) {
        Err("invalid value: expected no control characters".into())
    } else {
        Ok(value)
    }
}
