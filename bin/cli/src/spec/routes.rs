//! Keeps the routes that `--publish` names in a service's label.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_model::PublishedHost;
use shoal_model::labels::ROUTE;

use super::json::edit_map;
use crate::args::values::Unpublished;
use crate::error::{CliError, Outcome};

/// Applies the routes among the values of `--publish-add` and `--publish-rm`. A new route replaces
/// the one with its host and path.
pub(super) fn edit(spec: &mut Value, add: &[Value], remove: &[Unpublished]) -> Outcome {
    let address =
        |text: &str| text.parse().map_or_else(|_| text.to_owned(), |it: PublishedHost| it.address());
    let label = spec["Labels"][ROUTE.key].as_str().unwrap_or_default();
    let before = Vec::from_iter(label.split(',').map(str::trim).filter(|route| !route.is_empty()));
    let (mut routes, added) = (before.clone(), Vec::from_iter(add.iter().filter_map(Value::as_str)));
    for removed in remove {
        let Unpublished::Route(removed) = removed else { continue };
        if !before.iter().any(|route| address(route) == *removed) {
            return Err(CliError::Usage(format!(
                "--publish-rm: route {removed} not found: see `shoal route ls`"
            )));
        }
        routes.retain(|route| address(route) != *removed);
    }
    let replaced: BTreeSet<_> = added.iter().copied().map(address).collect();
    routes.retain(|route| !replaced.contains(&address(route)));
    routes.extend(added);
    let (key, text) = (ROUTE.key.to_owned(), routes.join(","));
    if routes == before {
        return Ok(());
    }
    if text.is_empty() {
        edit_map(spec, "Labels", &[], &[key]);
    } else {
        edit_map(spec, "Labels", &[(key, text)], &[]);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::args::values::{published, unpublished};

    fn edited(label: &str, add: &[&str], remove: &[&str]) -> Outcome<Value> {
        let mut spec = json!({"Labels": {"shoal.route": label}});
        let add = Vec::from_iter(add.iter().map(|text| published(text).unwrap()));
        edit(&mut spec, &add, &Vec::from_iter(remove.iter().map(|text| unpublished(text).unwrap())))?;
        Ok(spec["Labels"]["shoal.route"].clone())
    }

    #[test]
    fn routes_are_replaced_and_removed_by_host_and_path() {
        let label = "a.test:80, a.test/api:81/http";
        assert_eq!(
            edited(label, &["A.test:90", "10.0.0.1:8080:80"], &["80"]).unwrap(),
            "a.test/api:81/http,a.test:90/https"
        );
        assert_eq!(edited(label, &[], &["a.test/api/"]).unwrap(), "a.test:80");
        assert_eq!(edited(label, &[], &["a.test/api", "a.test:80/https"]).unwrap(), Value::Null);
        assert!(edited(label, &[], &["b.test"]).is_err());
    }
}
