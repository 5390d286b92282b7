//! Interprets `depends_on` across the services of a project.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_model::labels::SCHEDULE;
use shoal_model::suggest::did_you_mean;

use super::error::Result;
use super::fields::At;
use super::project::{Condition, Context, Draft, EXTENSION};
use crate::json::{number, object, put, text};

const RESTART_CONDITION: &str = "/TaskTemplate/RestartPolicy/Condition";

/// Drops missing and cyclic dependencies, which Docker's client accepts because it ignores
/// `depends_on`, and turns awaited services into jobs. `inactive` has the keys of the services whose
/// profiles are not active.
pub(super) fn resolve(
    context: &mut Context<'_>,
    services: &mut [Draft],
    inactive: &BTreeSet<&str>,
) -> Result<()> {
    drop_missing(context, services, inactive)?;
    drop_cycles(services, &mut context.warnings);

    let needs = services.iter().flat_map(|service| &service.needs);
    let awaited: BTreeSet<String> = needs
        .filter(|(_, condition)| **condition == Condition::Completed)
        .map(|(key, _)| key.clone())
        .collect();
    for service in services.iter_mut().filter(|service| awaited.contains(&service.key)) {
        run_once(service, &mut context.warnings);
    }
    Ok(())
}

fn drop_missing(context: &mut Context<'_>, services: &mut [Draft], inactive: &BTreeSet<&str>) -> Result<()> {
    let keys: BTreeSet<String> = services.iter().map(|service| service.key.clone()).collect();
    for service in services {
        let Some(needs) = service.source.get("depends_on") else { continue };
        for (needed, at) in At::new("depends_on", needs).entries()? {
            let is_required = at.node.get("required").and_then(|node| node.as_text()) != Some("false");
            if !is_required || keys.contains(needed) {
                continue;
            }

            // After a typo, the migration would restart forever, and the new code would not wait for it.
            // Docker's client rejects conditions, so no file that works with Swarm is affected.
            let is_inactive = inactive.contains(needed);
            let is_awaited = service.needs.get(needed) == Some(&Condition::Completed);
            if !is_inactive && (is_awaited || context.dialect.is_compose()) {
                context.recover::<()>(Err(service.at_key("depends_on").error(undefined(needed, &keys))))?;
                continue;
            }

            let why = if is_inactive { "is not in an active profile" } else { "is not defined" };
            let problem = format!("ignoring the dependency on {needed}, which {why}");
            context.warn(&service.at(), &problem);
        }

        service.needs.retain(|needed, _| keys.contains(needed));
    }
    Ok(())
}

fn undefined(needed: &str, keys: &BTreeSet<String>) -> String {
    match did_you_mean(keys.iter().map(String::as_str), needed) {
        Some(key) => format!("service {needed} is not defined; did you mean {key}?"),
        None => format!("service {needed} is not defined: add it, or set `required: false`"),
    }
}

/// Drops the dependencies among the services of each cycle. Other services still wait for them.
fn drop_cycles(services: &mut [Draft], warnings: &mut Vec<String>) {
    let reaches = reachability(services);
    for first in 0..services.len() {
        let cycle: Vec<usize> =
            (0..services.len()).filter(|&other| reaches[first][other] && reaches[other][first]).collect();
        if cycle.first() != Some(&first) {
            continue;
        }

        let keys: BTreeSet<String> = cycle.iter().map(|&member| services[member].key.clone()).collect();
        for member in cycle {
            services[member].needs.retain(|needed, _| !keys.contains(needed));
        }
        let problem = format!("ignoring the dependency cycle of {}", Vec::from_iter(keys).join(", "));
        warnings.push(services[first].at_key("depends_on").error(problem).to_string());
    }
}

/// Returns, by index, whether one service depends on another directly or indirectly.
fn reachability(services: &[Draft]) -> Vec<Vec<bool>> {
    let indexes: BTreeMap<&String, usize> = services.iter().map(|service| &service.key).zip(0..).collect();
    let edges: Vec<Vec<usize>> = services
        .iter()
        .map(|service| service.needs.keys().filter_map(|key| indexes.get(key).copied()).collect())
        .collect();

    let reachable_from = |start: usize| {
        let mut is_reached = vec![false; edges.len()];
        let mut pending = edges[start].clone();
        while let Some(next) = pending.pop() {
            if !std::mem::replace(&mut is_reached[next], true) {
                pending.extend_from_slice(&edges[next]);
            }
        }
        is_reached
    };
    (0..edges.len()).map(reachable_from).collect()
}

/// Makes an awaited service a job. It gets one attempt, unless the file asks for retries.
fn run_once(service: &mut Draft, warnings: &mut Vec<String>) {
    if service.spec["Labels"].get(SCHEDULE.key).is_some() {
        return;
    }

    if let Some(mode) = job_mode(&service.spec) {
        convert_to_job(&mut service.spec, mode);

        match text(&service.spec, RESTART_CONDITION) {
            "on-failure" => return,
            "any" => {
                let problem = "another service waits for this one to complete, so it runs as a job and is \
                               not always restarted: remove its restart policy";
                warnings.push(service.at_key("restart").error(problem).to_string());
            }
            _ => {}
        }
    }
    if number(&service.spec, "/TaskTemplate/RestartPolicy/MaxAttempts").unwrap_or(0) == 0 {
        put(&mut service.spec, RESTART_CONDITION, "none");
    }

    // Docker's client rejects conditions in `depends_on`, so it cannot undo `restart: "no"` here.
    let needless = service.at_key("restart").error(EXTENSION).to_string();
    warnings.retain(|warning| *warning != needless);
}

/// Returns the job mode with the same number of tasks, or `None` if `spec` is a job.
fn job_mode(spec: &Value) -> Option<Value> {
    if spec["Mode"].get("Global").is_some() {
        return Some(json!({"GlobalJob": {}}));
    }
    let count = spec["Mode"].get("Replicated")?["Replicas"].as_i64().unwrap_or(1);
    Some(json!({"ReplicatedJob": {"TotalCompletions": count, "MaxConcurrent": count}}))
}

/// A migration often shares its image and settings with the application. A job cannot have their
/// update policy, and their health check would stop it halfway.
fn convert_to_job(spec: &mut Value, mode: Value) {
    put(spec, "Mode", mode);
    put(spec, "TaskTemplate/ContainerSpec/Healthcheck", json!({"Test": ["NONE"]}));
    for policy in ["UpdateConfig", "RollbackConfig"] {
        object(spec, "").remove(policy);
    }
}
