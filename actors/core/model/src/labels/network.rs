//! The labels that let a task join the network namespace of another, or choose its addresses.

use super::{LabelError, Labels, NETWORK_OWNER, ROUTE, SCALE, STATIC_ADDRESSES, stack_of, starts_first};
use crate::objects::{ServiceMode, ServiceSpec, TaskSpec};

/// Sets the fields of `task` that stand for these labels.
///
/// # Errors
/// Returns an error if a value is invalid.
pub fn apply_network_labels(labels: &Labels, task: &mut TaskSpec) -> Result<(), LabelError> {
    task.network_owner = NETWORK_OWNER.get(labels)?;
    task.static_addresses = STATIC_ADDRESSES.get(labels)?.unwrap_or_default();
    Ok(())
}

/// Checks those fields against the rest of the spec.
pub(super) fn validate(spec: &ServiceSpec) -> Result<(), LabelError> {
    if let Some(owner) = &spec.task.network_owner {
        check_owner(spec, owner).map_err(|problem| NETWORK_OWNER.error(problem))?;
    }
    if !spec.task.static_addresses.is_empty() {
        check_static_addresses(spec).map_err(|problem| STATIC_ADDRESSES.error(problem))?;
    }
    Ok(())
}

fn check_owner(spec: &ServiceSpec, owner: &str) -> Result<(), String> {
    let is_in_stack = stack_of(&spec.labels).is_some_and(|stack| owner.starts_with(&format!("{stack}_")));
    if !is_in_stack || owner == spec.name {
        return Err(format!("invalid service {owner:?}: expected another service of the same stack"));
    }
    if spec.mode.is_global() {
        return Err("not supported for global services: use the replicated mode".to_owned());
    }

    let (task, container) = (&spec.task, &spec.task.container);
    let resolver = [&container.dns_nameservers, &container.dns_search, &container.dns_options];
    let settings = [
        ("networks", !task.networks.is_empty() || task.engine_network.is_some()),
        ("ports", !spec.endpoint.ports.is_empty()),
        ("routes", ROUTE.is_set(&spec.labels)),
        ("hostname", !container.hostname.is_empty()),
        ("extra hosts", !container.hosts.is_empty()),
        ("DNS settings", resolver.iter().any(|list| !list.is_empty())),
    ];
    match settings.into_iter().find(|(_, is_set)| *is_set) {
        Some((setting, _)) => Err(format!("the service has the {setting} of {owner}: move its own there")),
        None => Ok(()),
    }
}

fn check_static_addresses(spec: &ServiceSpec) -> Result<(), &'static str> {
    let is_single = matches!(
        spec.mode,
        ServiceMode::Replicated { replicas: 0 | 1 } | ServiceMode::ReplicatedJob { concurrent: 0 | 1, .. }
    );
    if !is_single || SCALE.is_set(&spec.labels) {
        return Err("only a single replica can have a static address: reach several by the service's name");
    }
    if starts_first(spec) {
        return Err("two tasks cannot have one address: use stop-first for updates and rollbacks");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::labels::{STACK_LABEL, ServiceSettings, UPDATE_STRATEGY};
    use crate::objects::{EndpointSpec, PortConfig, UpdateConfig, UpdateOrder};

    /// Returns the error for a service with one label, or an empty text.
    fn problem(key: &str, value: &str, change: impl FnOnce(&mut ServiceSpec)) -> String {
        let mut spec = ServiceSpec {
            name: "shop_web".into(),
            labels: [(STACK_LABEL.into(), "shop".into()), (key.into(), value.into())].into(),
            mode: ServiceMode::Replicated { replicas: 1 },
            task: Arc::default(),
            update: None,
            rollback: None,
            endpoint: EndpointSpec::default(),
        };
        change(&mut spec);

        let applied = apply_network_labels(&spec.labels, Arc::make_mut(&mut spec.task));
        applied.and_then(|()| ServiceSettings::parse(&spec)).err().map(|it| it.problem).unwrap_or_default()
    }

    #[test]
    fn network_owner_is_in_the_stack_and_has_all_network_settings() {
        let key = NETWORK_OWNER.key;

        assert_eq!(problem(key, "shop_vpn", |_| ()), "");
        assert!(problem(key, "blog_vpn", |_| ()).contains("same stack"));
        assert!(problem(key, "shop_web", |_| ()).contains("another service"));
        assert!(
            problem(key, "shop_vpn", |it| it.endpoint.ports.push(PortConfig::default())).contains("ports")
        );
    }

    #[test]
    fn static_address_is_rejected_if_two_tasks_could_need_it() {
        let problem = |change: fn(&mut ServiceSpec)| problem(STATIC_ADDRESSES.key, "10.0.0.5", change);
        let changes: [fn(&mut ServiceSpec); 4] = [
            |it| it.mode = ServiceMode::Replicated { replicas: 2 },
            |it| it.mode = ServiceMode::Global,
            |it| it.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() }),
            |it| drop(it.labels.insert(UPDATE_STRATEGY.key.into(), "canary".into())),
        ];

        assert_eq!(problem(|_| ()), "");
        for change in changes {
            assert!(problem(change).contains("address"), "{}", problem(change));
        }
    }
}
