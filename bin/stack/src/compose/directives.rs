//! Turns classic Swarm's `constraint:` and `affinity:` variables into a service's placement.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_model::directives::{AFFINITIES_LABEL, CONSTRAINTS_LABEL, Directives};
use shoal_model::labels::{PLACEMENT_AFFINITY, PLACEMENT_CONSTRAINT};
use shoal_model::{Expression, ExpressionKind};

use super::aliases::container_name;
use super::defaults::is_global;
use super::error::Result;
use super::project::{Context, Draft};
use crate::json::{edit_list, items, object};

const COMPOSE_SERVICE_LABEL: &str = "com.docker.compose.service";

pub(super) fn resolve(context: &mut Context<'_>, services: &mut [Draft]) {
    let mut names = BTreeMap::new();
    for service in services.iter() {
        let legacy = format!("{}_{}_1", context.stack, service.key);
        for name in [service.key.clone(), container_name(context.stack, service), legacy] {
            names.insert(name, service.name.clone());
        }
    }

    for service in services {
        match extract(service) {
            Ok(expressions) => {
                expressions.into_iter().for_each(|it| place(context, service, for_tasks(it, &names)));
            }
            Err(error) => context.errors.push(error),
        }
    }
}

/// Removes the directives from the environment, and returns them with those in labels.
fn extract(service: &mut Draft) -> Result<Vec<Expression>> {
    let container = &service.spec["TaskTemplate"]["ContainerSpec"];
    let mut lines: Vec<String> =
        items(&container["Env"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let mut labels = [CONSTRAINTS_LABEL, AFFINITIES_LABEL]
        .into_iter()
        .filter_map(|key| Some((key.to_owned(), container["Labels"][key].as_str()?.to_owned())))
        .collect();

    let directives = Directives::extract(&mut lines, &mut labels)
        .map_err(|error| service.at_key("environment").error(error))?;
    if is_global(&service.spec) && !directives.expressions.is_empty() {
        let problem = "a global service cannot use constraint: or affinity: variables: use deploy.placement";
        return Err(service.at_key("environment").error(problem));
    }

    edit_list(&mut service.spec, "TaskTemplate/ContainerSpec/Env", |list| {
        *list = lines.into_iter().map(Value::from).collect();
    });
    Ok(directives.expressions)
}

/// Makes an affinity to one of the project's containers match the tasks of its service.
fn for_tasks(expression: Expression, names: &BTreeMap<String, String>) -> Expression {
    let is_by_name = expression.kind == ExpressionKind::Affinity
        && matches!(expression.key.as_str(), "container" | "service" | COMPOSE_SERVICE_LABEL);
    match names.get(&expression.value).filter(|_| is_by_name) {
        Some(name) => Expression { key: "service".to_owned(), value: name.clone(), ..expression },
        None => expression,
    }
}

fn place(context: &mut Context<'_>, service: &mut Draft, expression: Expression) {
    if expression.is_image_affinity() {
        let problem = format!("affinity:{expression} has no effect, because every node fetches its images");
        return context.warn(&service.at_key("environment"), &problem);
    }

    let key = match expression.kind {
        ExpressionKind::Constraint => PLACEMENT_CONSTRAINT.key,
        ExpressionKind::Affinity => PLACEMENT_AFFINITY.key,
    };
    let labels = object(&mut service.spec, "Labels");
    let list = match labels.get(key).and_then(Value::as_str) {
        Some(earlier) => format!("{earlier},{expression}"),
        None => expression.to_string(),
    };
    labels.insert(key.to_owned(), list.into());
}
