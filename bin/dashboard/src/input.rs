//! Reads the kinds of form fields that need more than their text.

use hyper::StatusCode;

use crate::visit::Visit;

/// Name of the hidden field with the version of the object that an edit is based on.
pub(crate) const BASE: &str = "base";

impl Visit {
    /// Returns a multi-line field with Unix line breaks. Browsers submit them as CRLF.
    pub(crate) fn text(&self, name: &str) -> String {
        self.form.get(name).unwrap_or_default().replace("\r\n", "\n")
    }

    /// Returns the items of a field that are separated by commas or spaces.
    pub(crate) fn words(&self, name: &str) -> Vec<String> {
        let words = self.form.get(name).unwrap_or_default().split([',', ' ']);
        words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
    }

    /// Returns the submitted [`BASE`].
    pub(crate) fn base(&self) -> &str {
        self.form.get(BASE).unwrap_or_default()
    }

    pub(crate) fn has_conflict(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.status == StatusCode::CONFLICT)
    }

    /// Returns the [`BASE`] for the form that is being rendered. An edit keeps its base until the
    /// user has been shown the conflict with the `current` version.
    pub(crate) fn next_base(&self, current: String) -> String {
        if self.form.get(BASE).is_none() || self.has_conflict() { current } else { self.base().to_owned() }
    }
}

/// Returns data as text, if it would come back unchanged from a multi-line field.
pub(crate) fn editable(data: &[u8]) -> Option<&str> {
    std::str::from_utf8(data).ok().filter(|text| !text.contains(['\r', '\0']))
}
