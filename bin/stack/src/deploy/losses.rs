//! Finds the variables that deployed services would lose by mistake.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api_types::ServiceSpec;

use crate::compose::{ComposeErrors, Project, Service};

/// Rejects a deployment that erases values because variables are not set, as in a checkout without
/// `.env`. `unset` has the variables that were replaced by an empty string.
pub fn check_variables(
    project: &Project,
    deployed: &[ServiceSpec],
    unset: &BTreeSet<String>,
) -> Result<(), ComposeErrors> {
    let unset = Vec::from_iter(unset.iter().map(String::as_str)).join(", ");

    let mut errors = Vec::new();
    for (service, before) in redeployed(project, deployed) {
        let before = environment(before);
        for (key, value) in environment(&service.spec) {
            let old = before.get(key).copied().flatten().unwrap_or_default();
            let missing = match value {
                None if !old.is_empty() => key,
                Some(new) if !unset.is_empty() && is_remainder(new, old) => unset.as_str(),
                _ => continue,
            };
            errors.push(service.location("environment").error(format!(
                "{key} would lose its deployed value: set {missing} in the stack's variables, in .env or in \
                 the shell. An empty value is accepted"
            )));
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(ComposeErrors(errors)) }
}

/// Pairs the project's services with their deployed specs.
pub(super) fn redeployed<'a>(
    project: &'a Project,
    deployed: &'a [ServiceSpec],
) -> Vec<(&'a Service, &'a ServiceSpec)> {
    let pair = |service: &'a Service| Some((service, deployed.iter().find(|it| it.name() == service.name)?));
    project.services.iter().filter_map(pair).collect()
}

pub(super) fn environment(spec: &ServiceSpec) -> BTreeMap<&str, Option<&str>> {
    spec.env()
        .iter()
        .map(String::as_str)
        .map(|line| line.split_once('=').map_or((line, None), |(key, value)| (key, Some(value))))
        .collect()
}

/// Returns whether `new` is `old` with parts left out, such as a URL without its password.
pub(super) fn is_remainder(new: &str, old: &str) -> bool {
    let mut rest = old.chars();
    new != old && new.chars().all(|wanted| rest.any(|it| it == wanted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::testing::compose_project;

    fn project(keys: &str, variables: &str) -> Project {
        let file = format!("services: {{db: {{image: db, {keys}}}}}\nvolumes: {{a: {{}}, b: {{}}}}");
        compose_project("shop", &[("compose.yaml", &file), (".env", variables)]).0
    }

    #[test]
    fn unset_variable_is_rejected_only_if_it_erases_a_deployed_value() {
        for entry in ["A=$KEY", "A=db://app:$KEY@db", "KEY"] {
            let keys = format!("environment: ['{entry}']");
            let check = |before: &str, now: &str, unset: &[&str]| {
                let deployed = [project(&keys, before).services.remove(0).spec];
                let unset = unset.iter().copied().map(str::to_owned).collect();
                check_variables(&project(&keys, now), &deployed, &unset)
            };

            let error = check("KEY=hunter2", "", &["KEY"]).unwrap_err().to_string();
            assert!(error.contains("set KEY") && !error.contains("hunter2"), "{error}");

            assert_eq!(check("", "", &["KEY"]), Ok(()));
            assert_eq!(check("KEY=hunter2", "KEY=", &[]), Ok(()));
            assert_eq!(check("KEY=hunter2", "KEY=new", &["OTHER"]), Ok(()));
        }
    }
}
