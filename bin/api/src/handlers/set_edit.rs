//! Applies the `Add` and `Remove` fields of a request to a set, such as the grants of a tenant.

use std::collections::BTreeSet;
use std::fmt::Display;

use crate::http::error::HttpError;

/// The values that a request removes from a set, and those that it then adds.
pub(super) struct SetEdit {
    /// The name of the set in errors, such as `Grants`.
    pub(super) field: &'static str,
    pub(super) removed: Vec<String>,
    pub(super) added: Vec<String>,
    pub(super) items_max: usize,
}

impl SetEdit {
    /// Changes `items`. `parse` converts one value to the items that it stands for.
    ///
    /// # Errors
    /// 400 if a value is invalid, or if there would be too many items. Removing an unknown item
    /// fails too, because a typo would leave access in place.
    pub(super) fn apply<T: Ord + ToString, E: Display>(
        &self,
        items: &mut BTreeSet<T>,
        parse: impl Fn(&str) -> Result<Vec<T>, E>,
    ) -> Result<(), HttpError> {
        let invalid = |problem: String| HttpError::field(self.field, problem);
        let parse = |text: &str| parse(text).map_err(|error| invalid(error.to_string()));

        for text in &self.removed {
            for item in parse(text)? {
                if !items.remove(&item) {
                    return Err(invalid(format!("invalid value {text:?}: expected {}", choices(items))));
                }
            }
        }

        for text in &self.added {
            items.extend(parse(text)?);
            if items.len() > self.items_max {
                return Err(invalid(format!("too many values: the maximum is {}", self.items_max)));
            }
        }
        Ok(())
    }
}

fn choices<T: ToString>(items: &BTreeSet<T>) -> String {
    let known = items.iter().map(T::to_string).collect::<Vec<_>>().join(", ");
    if known.is_empty() { "none".to_owned() } else { format!("one of {known:.500}") }
}
