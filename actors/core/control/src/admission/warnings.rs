//! Warnings about an admitted spec.

use shoal_agent::mesh::hostname_warning;
use shoal_model::labels::{
    SCALE, ScaleOptions, container_label_warning, rollout_label_warning, start_first_warning,
};
use shoal_model::{ServiceSpec, TaskSpec, Timestamp};
use shoal_state::store::State;

use super::confinement;

/// Returns the warnings that are specific to a request, followed by those that `spec` always gets.
pub(super) fn collect<const N: usize>(
    state: &State,
    spec: &ServiceSpec,
    specific: [Option<String>; N],
) -> Vec<String> {
    let general = [
        start_first_warning(spec),
        hostname_warning(state, spec),
        container_label_warning(spec),
        rollout_label_warning(spec),
    ];
    specific.into_iter().chain(general).flatten().collect()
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
    (has_alias(requested) && !has_alias(&spec.task)).then(|| {
        format!(
            "the short name of {0} does not resolve in shared networks, because the stack has a deployer: \
             connect to {0}, or add a network of the stack",
            spec.name
        )
    })
}

/// Returns the warning for an edit of `old` from which confinement has dropped `NET_RAW` again.
/// `docker service update --cap-add` only removes a dropped capability from the inspected spec.
pub(super) fn net_raw(old: &ServiceSpec) -> Option<String> {
    (!confinement::has_default(&old.task.container)).then(|| {
        "NET_RAW stays dropped, because the stack has a deployer: an administrator can grant it with \
         `shoal service update --cap-add NET_RAW`"
            .to_owned()
    })
}
