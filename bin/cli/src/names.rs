//! Finds services and their tasks by name, and suggests corrections for unknown services and stacks.

use std::collections::BTreeSet;

use shoal_api_types::{Node, Service, Task};
use shoal_model::labels::TASK_TRAFFIC;
use shoal_model::suggest::did_you_mean;

use crate::client::{Client, encode};
use crate::compose::STACK_LABEL;
use crate::error::{CliError, ClientError, Outcome};
use crate::objects::{get_list, get_tasks};

const SUGGESTIONS_MAX: usize = 5;
/// Docker's message, which the name of the stack follows.
const EMPTY_STACK: &str = "nothing found in stack ";

/// What a name on the command line refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Service,
    Stack,
}

impl Kind {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Stack => "stack",
        }
    }

    /// Returns the error that the API has for an unknown name, to which [`remedy`] applies.
    pub(crate) fn not_found(self, name: &str) -> CliError {
        ClientError::Rejected { status: 404, message: format!("{} {name} not found", self.as_str()) }.into()
    }

    /// Returns the name in a message of [`Self::not_found`]. Docker's API fixes this text.
    fn name_in(self, message: &str) -> Option<&str> {
        message.strip_prefix(self.as_str())?.strip_prefix(' ')?.strip_suffix(" not found")
    }
}

/// Returns the error for a stack without the requested objects, to which [`remedy`] applies.
pub(crate) fn empty_stack(name: &str) -> CliError {
    ClientError::Rejected { status: 404, message: format!("{EMPTY_STACK}{name}") }.into()
}

/// Fetches a service by its name or full ID. The API also matches ID prefixes, which could turn a
/// typo into a command in another service.
pub(crate) async fn service(client: &Client, name: &str) -> Outcome<Service> {
    let service: Service = client.get_as(&format!("/services/{}", encode(name))).await?;

    if service.name() == name || service.id() == name {
        Ok(service)
    } else {
        Err(Kind::Service.not_found(name))
    }
}

/// Returns the ID of a running task of `service`. One that is unhealthy or not healthy yet is the last
/// resort, because it is what a user wants to examine if there is no other.
pub(crate) async fn healthy_task(client: &Client, service: &Service) -> Outcome<String> {
    let mut tasks = get_tasks(client, &[("service", &[service.id()])]).await?;
    let has_started = |task: &Task| {
        let container = task.status.as_ref().and_then(|status| status.container_status.as_ref());
        task.state() == "running"
            || task.state() == "starting" && container.is_some_and(|it| it.pid > Some(0))
    };

    // Job tasks have the desired state `complete`.
    tasks.retain(|task| has_started(task) && matches!(task.desired_state(), "running" | "complete"));

    let nodes: Vec<Node> = if tasks.len() > 1 { get_list(client, "/nodes").await? } else { Vec::new() };
    let drawbacks = |task: &Task| {
        let is_unreachable = nodes.iter().any(|node| node.id() == task.node_id() && node.state() != "ready");
        let is_unhealthy = task.state() != "running" || !task.error().is_empty();
        (is_unreachable, is_unhealthy, task.labels().contains_key(TASK_TRAFFIC.key))
    };

    let task = tasks.iter().min_by_key(|task| (drawbacks(task), task.slot)).ok_or_else(|| {
        let name = service.name();
        CliError::Failed(format!(
            "service {name} has no running task: run `shoal service ps {name}` to see why"
        ))
    })?;
    Ok(task.id().to_owned())
}

/// Returns the remedy if an error message is about an unknown service or stack. It only names
/// objects that the user may list.
pub(crate) async fn remedy(client: &Client, message: &str) -> Option<String> {
    let (kind, given) = match Kind::Service.name_in(message) {
        Some(name) => (Kind::Service, name),
        None => (Kind::Stack, Kind::Stack.name_in(message).or_else(|| message.strip_prefix(EMPTY_STACK))?),
    };
    let services: Vec<Service> = get_list(client, "/services").await.ok()?;

    Some(match suggestions(kind, given, &services).as_slice() {
        [] => format!("run `shoal {0} ls` to list {0}s", kind.as_str()),
        names => format!("did you mean {}?", names.join(" or ")),
    })
}

/// Compares `given` with each service's name, its key in the stack file and its stack, because
/// users confuse the three.
fn suggestions<'a>(kind: Kind, given: &str, services: &'a [Service]) -> Vec<&'a str> {
    let stack = |service: &'a Service| service.spec().labels().get(STACK_LABEL).map(String::as_str);
    let spellings = |service: &'a Service| {
        let key = stack(service).and_then(|stack| service.name().strip_prefix(stack)?.strip_prefix('_'));
        [Some(service.name()), key, stack(service)].into_iter().flatten()
    };
    let Some(closest) = did_you_mean(services.iter().flat_map(spellings), given) else { return Vec::new() };

    let names: BTreeSet<&str> = services
        .iter()
        .filter(|service| spellings(service).any(|spelling| spelling == closest))
        .filter_map(|service| if kind == Kind::Stack { stack(service) } else { Some(service.name()) })
        .filter(|name| *name != given)
        .collect();
    names.into_iter().take(SUGGESTIONS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixture;

    fn suggested(kind: Kind, given: &str) -> String {
        let services = [("shop", "web"), ("shop", "worker"), ("staging", "web")].map(|(stack, key)| {
            fixture(json!({"Spec": {"Name": format!("{stack}_{key}"), "Labels": {STACK_LABEL: stack}}}))
        });
        suggestions(kind, given, &services).join(" ")
    }

    #[test]
    fn service_is_suggested_for_a_typo_its_key_or_its_stack() {
        assert_eq!(suggested(Kind::Service, "shop_wbe"), "shop_web");
        assert_eq!(suggested(Kind::Service, "wroker"), "shop_worker");
        assert_eq!(suggested(Kind::Service, "web"), "shop_web staging_web");
        assert_eq!(suggested(Kind::Service, "shop"), "shop_web shop_worker");
        assert_eq!(suggested(Kind::Service, "database"), "");
    }

    #[test]
    fn stack_is_suggested_for_a_typo_or_its_service_but_not_for_itself() {
        assert_eq!(suggested(Kind::Stack, "shpo"), "shop");
        assert_eq!(suggested(Kind::Stack, "staging_web"), "staging");
        assert_eq!(suggested(Kind::Stack, "shop"), "");
    }

    #[test]
    fn name_is_read_only_from_errors_of_its_kind() {
        let message = Kind::Stack.not_found("shop").to_string();

        assert_eq!([Kind::Stack.name_in(&message), Kind::Service.name_in(&message)], [Some("shop"), None]);
    }
}
