//! Warnings about an admitted spec.

use shoal_agent::attach::takeover_warning;
use shoal_agent::mesh::{hostname_warning, is_behind_traefik};
use shoal_model::labels::{
    GATEWAY, Labels, SCALE, ScaleOptions, Strategy, VOLUME_BACKUP, VOLUME_REPLICAS, container_label_warning,
    read_only_socket_warning, rollout_label_warning, start_first_warning,
};
use shoal_model::{
    EndpointMode, MountKind, NetworkSpec, Service, ServiceId, ServiceSpec, TaskSpec, Timestamp,
};
use shoal_state::store::State;
use shoal_state::{ingress, protection, tenancy};

use super::ambiguous_names;

/// Returns the warnings that are specific to a request, followed by those that `spec` always gets.
pub(super) fn collect<const N: usize>(
    state: &State,
    id: ServiceId,
    spec: &ServiceSpec,
    specific: [Option<String>; N],
) -> Vec<String> {
    let networks = spec.task.networks.iter().filter_map(|it| state.network(it.network));
    let current = state.service(id).map(|service| &service.spec.labels);
    let general = [
        current.and_then(|current| ended_backups(current, &spec.labels)),
        current.and_then(|current| ended_replication(current, &spec.labels)),
        start_first_warning(spec),
        hostname_warning(state, spec),
        container_label_warning(spec),
        rollout_label_warning(spec),
        read_only_socket(spec),
        takeover_warning(state, spec),
        ineffective_gateway(spec, networks.map(|it| &it.spec)),
    ];

    let owner = tenancy::service_owner(state, state.service(id).map(AsRef::as_ref), spec);
    let routes = ingress::warnings(state, owner, &Service::new(id, spec.clone()));

    specific
        .into_iter()
        .chain(general)
        .flatten()
        .chain(ambiguous_names::warnings(state, owner, spec))
        .chain(routes)
        .chain(protection::warnings(state, spec))
        .collect()
}

/// A deployment or a rollback replaces all labels, also those that were added by other means.
fn ended_backups(current: &Labels, new: &Labels) -> Option<String> {
    (VOLUME_BACKUP.is_set(current) && !VOLUME_BACKUP.is_set(new)).then(|| {
        format!(
            "this change ends the service's backups: to continue them, run `shoal deploy --backup \
             INTERVAL`, or restore the label {VOLUME_BACKUP}"
        )
    })
}

fn ended_replication(current: &Labels, new: &Labels) -> Option<String> {
    let replicas = VOLUME_REPLICAS.stored(current).unwrap_or(0);

    (replicas > 0 && !VOLUME_REPLICAS.is_set(new)).then(|| {
        format!(
            "this change ends the replication of the service's volumes: to continue it, restore the label \
             {VOLUME_REPLICAS}={replicas}, in a Compose file under `deploy.labels`"
        )
    })
}

fn read_only_socket(spec: &ServiceSpec) -> Option<String> {
    let mounts = spec.task.container.mounts.iter();
    mounts
        .filter(|it| it.kind == MountKind::Bind && it.read_only)
        .find_map(|it| read_only_socket_warning(&it.source))
}

/// Returns a warning if a gateway in `networks` cannot route one of its subnets.
fn ineffective_gateway<'a>(
    spec: &ServiceSpec,
    networks: impl IntoIterator<Item = &'a NetworkSpec>,
) -> Option<String> {
    let subnets = GATEWAY.stored(&spec.labels)?;
    let overlays: Vec<_> = networks.into_iter().filter(|it| it.kind.is_overlay()).collect();
    if overlays.is_empty() {
        return Some(format!("{GATEWAY} has no effect without an overlay network: add that of its clients"));
    }

    subnets.iter().find_map(|subnet| {
        let network = overlays.iter().find(|it| it.pools.iter().any(|pool| pool.subnet.contains(subnet)))?;
        Some(format!(
            "{GATEWAY} has no effect for {subnet}, which belongs to network {}: list the subnets behind \
             the gateway, or give the network another subnet",
            network.name
        ))
    })
}

/// Returns a warning for a scheduled job, because the Docker CLI waits for a new job to finish.
pub(super) fn first_run(spec: &ServiceSpec, now: Timestamp) -> Option<String> {
    let schedule = spec.settings().job().ok()?.schedule?;
    let at = schedule.local_time(schedule.next_after(now)?);
    Some(format!("the first run is due at {at}; the Docker CLI waits indefinitely unless you use --detach"))
}

/// Returns a warning if the replica count is outside the service's autoscaling range.
pub(super) fn autoscale_range(spec: &ServiceSpec) -> Option<String> {
    let ScaleOptions { min, max, .. } = spec.settings().scale()?;
    let replicas = spec.mode.slots().filter(|replicas| *replicas > 0 && !(min..=max).contains(replicas))?;
    let kept = replicas.clamp(min, max);
    Some(format!(
        "{SCALE} allows {min} to {max} tasks, so the service will run {kept}: change the label to allow \
         {replicas}"
    ))
}

/// Returns a warning if confinement has removed the only aliases that a service had in `requested`.
pub(super) fn short_name(requested: &TaskSpec, spec: &ServiceSpec) -> Option<String> {
    let has_alias = |task: &TaskSpec| task.networks.iter().any(|it| !it.aliases.is_empty());
    if !has_alias(requested) || has_alias(&spec.task) {
        return None;
    }

    Some(format!(
        "the short name of {0} does not resolve in shared networks, because the stack has a tenant: \
         connect to {0}, or add a network of the stack",
        spec.name
    ))
}

/// Returns a warning if an update replaces the tasks for a reason that is not in the client's spec.
pub(super) fn confinement(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let change = match (&old.task.confinement, &new.task.confinement) {
        (None, Some(added)) => format!("apply the restrictions of tenant {}", added.tenant),
        (Some(removed), None) => format!("lift the restrictions of tenant {}", removed.tenant),
        _ => return None,
    };

    Some(format!("the tasks of {} are replaced to {change}", new.name))
}

/// Returns a warning if Traefik's polling interval delays a switch of traffic that the service
/// relies on. It is not repeated for a service that already had it with the spec `old`.
pub(super) fn traefik(state: &State, old: Option<&ServiceSpec>, spec: &ServiceSpec) -> Option<String> {
    let event = delayed_by_traefik(state, spec)?;
    (old.and_then(|old| delayed_by_traefik(state, old)) != Some(event)).then(|| {
        format!(
            "Traefik polls the task list every 15 s by default, and sends requests to the previous tasks \
             for that long after {event}: add the label traefik.swarm.lbswarm=true (Traefik 2: \
             traefik.docker.lbswarm=true) to switch at once"
        )
    })
}

fn delayed_by_traefik(state: &State, spec: &ServiceSpec) -> Option<&'static str> {
    // The label needs a virtual IP and breaks sticky sessions. Traefik's dashboard uses no task.
    let is_exempt = |(key, value): (&String, &String)| {
        key.starts_with("traefik.") && (key.contains(".sticky") || value == "api@internal")
    };
    let has_virtual_ip = spec.endpoint.mode != EndpointMode::Dnsrr && !spec.task.networks.is_empty();
    let is_polled = is_behind_traefik(&spec.labels) && !state.serves_traefik_labels(spec);
    if !is_polled || !has_virtual_ip || spec.labels.iter().any(is_exempt) {
        return None;
    }
    if spec.settings().rollout().strategy == Strategy::BlueGreen {
        return Some("a promotion, a rollback or a node failure");
    }
    let can_fail_over = spec.mode.slots().is_none_or(|slots| slots > 1) && state.nodes().nth(1).is_some();
    can_fail_over.then_some("a node failure")
}

#[cfg(test)]
mod tests {
    use shoal_model::Pool;
    use shoal_state::testkit;

    use super::*;

    #[test]
    fn gateway_that_cannot_route_causes_a_warning() {
        let pools = vec![Pool::new("10.20.0.0/24".parse().unwrap(), None).unwrap()];
        let back = [NetworkSpec { name: "back".into(), pools, ..NetworkSpec::default() }];
        let warning = |subnets: &str, networks: &[NetworkSpec]| {
            let mut spec = testkit::service(1, "vpn").spec;
            spec.labels.insert(GATEWAY.key.into(), subnets.into());
            ineffective_gateway(&spec, networks)
        };

        assert_eq!(warning("192.168.7.0/24,0.0.0.0/0", &back), None);
        assert!(warning("192.168.7.0/24", &[]).unwrap().contains("without an overlay network"));
        assert!(warning("192.168.7.0/24,10.20.0.0/24", &back).unwrap().contains("belongs to network back"));
    }
}
