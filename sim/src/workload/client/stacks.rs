//! Client operations on stacks. A deployment creates a new secret, updates the services one by one
//! and removes the old secrets. Requests without a response are retried.

use std::sync::Arc;

use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_model::{ContentId, ContentKind};
use shoal_state::store::{State, Write};

use super::Client;
use super::services::Named;
use crate::workload::operations::{Rollout, Shape};

const SERVICES: [&str; 3] = ["db", "api", "web"];
/// Maximum number of stacks at a time.
pub(crate) const STACKS: u64 = 2;
/// Maximum attempts per step. Giving up leaves the stack partially deployed.
const TRIES_MAX: usize = 4;

/// Returns whether a service belongs to a stack.
pub(super) fn is_part(service: &str) -> bool {
    service.starts_with("stack")
}

fn secret(state: &State, name: &str) -> Option<ContentId> {
    state.contents(ContentKind::Secret).find(|content| content.spec.name == name).map(|content| content.id)
}

impl Client {
    pub(super) async fn deploy_stack(&self, node: &Node, number: u64, version: u64) {
        let stack = format!("stack{}", number % STACKS);
        let key = format!("{stack}-key.{version}");
        let mut granted = None;
        for _ in 0..TRIES_MAX {
            let Ok(state) = node.state() else { return };
            granted = secret(&state, &key);
            if granted.is_some() {
                break;
            }
            let create = self.content(&key).1;
            self.propose(node, &format!("create secret {key}"), Vec::new(), vec![create]).await;
        }
        let Some(id) = granted else { return };
        for service in SERVICES.map(|service| format!("{stack}-{service}")) {
            for _ in 0..TRIES_MAX {
                let Ok(state) = node.state() else { return };
                if self.is_deployed(node, &state, (&service, &key), version).await {
                    break;
                }
            }
        }
        let Ok(state) = node.state() else { return };
        let old = state
            .contents(ContentKind::Secret)
            .filter(|other| other.spec.name.starts_with(&stack) && other.id != id);
        for old in old.cloned().collect::<Vec<_>>() {
            let text = format!("remove secret {}", old.spec.name);
            // The removal is rejected while a service still uses the secret.
            self.propose(node, &text, Vec::new(), vec![Write::ContentRemove(old.id)]).await;
        }
    }

    /// Returns true if nothing is left to do for the service. Otherwise requests its creation or
    /// update and returns false.
    async fn is_deployed(&self, node: &Node, state: &State, (name, key): (&str, &str), version: u64) -> bool {
        let Some(secret) = secret(state, key) else { return true };
        let image = format!("image:{version}");
        let Some(service) = state.service_named(name).cloned() else {
            let named = Named { name: name.to_owned(), number: version, secret: Some(secret) };
            self.create(node, state, named, 2, Shape::Plain, Rollout::Unspecified).await;
            return false;
        };
        let mut spec = service.spec.clone();
        let container = &mut Arc::make_mut(&mut spec.task).container;
        container.grants = vec![super::services::grant(secret, key)];
        container.image = image;
        if spec == service.spec {
            return true;
        }
        self.put(node, state, &service, spec).await;
        false
    }

    pub(super) async fn remove_stack(&self, node: &Node, number: u64) {
        let stack = format!("stack{}-", number % STACKS);
        for _ in 0..TRIES_MAX {
            let Ok(state) = node.state() else { return };
            let services = state.services().filter(|service| service.spec.name.starts_with(&stack));
            let services: Vec<_> = services.cloned().collect();
            if services.is_empty() {
                break;
            }
            for service in services {
                self.remove_service(node, &service).await;
            }
        }
    }
}
