use std::sync::Arc;

use hyper::Uri;
use shoal_model::labels::{
    HostAccess, LabelError, ServiceSettings, URL_LABELS, apply_bind_address_labels, apply_network_labels,
};
use shoal_model::limits::{
    COUNTED_MAX, COUNTED_PER_SLOT_MAX, HOST_PORTS_MAX, NETWORK_ATTACHMENTS_MAX, PLACEMENTS_MAX, REPLICAS_MAX,
    SERVICE_BYTES_MAX,
};
use shoal_model::{
    LogDriver, Notation, PortMode, RegistryAuth, ResolvedImage, RestartPolicy, Secret, Service, ServiceMode,
    ServiceSpec, TaskSpec, UpdateConfig, UpdateState, UpdateStatus,
};

use shoal_model::has_latest_spec;
use shoal_state::store::State;

use super::container::{container, container_json};
use super::network::{attachments, check_reachable, targets_json, virtual_ips};
use super::policy::{placement, placement_json, restart, restart_json, update, update_json};
use super::ports::{endpoint, endpoint_json, port_json};
use super::resources::{resources, resources_json};
use super::{check_count, count, ignored, nanos, non_default, notation, signed, small, templates, validate};
use crate::http::error::HttpError;
use crate::{clock, permissions};
use shoal_api_types as types;
use shoal_api_types::{Driver, Empty, Endpoint, Replicated, ReplicatedJob, ServiceStatus, version};

/// Maximum size of encoded registry credentials.
const REGISTRY_AUTH_BYTES_MAX: usize = 64 << 10;

#[cfg(any(test, fuzzing))]
pub(crate) fn service_spec(json: types::ServiceSpec, state: &State) -> Result<ServiceSpec, HttpError> {
    service_spec_with_warnings(json, state).map(|(spec, _)| spec)
}

/// Converts and validates a service specification, and returns a warning for each setting that it
/// ignores. Networks are looked up in `state`. An empty name is left for the caller to fill in.
///
/// # Errors
/// Returns 400 with the invalid field and a remedy, or 404 if a network does not exist.
pub(crate) fn service_spec_with_warnings(
    mut json: types::ServiceSpec,
    state: &State,
) -> Result<(ServiceSpec, Vec<String>), HttpError> {
    let written = notation::outline(&mut json)?;
    let warnings = ignored::remove(&mut json);
    let name = json.name.unwrap_or_default();
    if !name.is_empty() {
        validate::name("Spec.Name", &name)?;
    }
    let mode = mode("Spec.Mode", json.mode.unwrap_or_default())?;
    let task = json.task_template.ok_or_else(|| {
        HttpError::field(
            "Spec.TaskTemplate",
            "missing required field: expected a ContainerSpec with an Image",
        )
    })?;
    let mut task = task_spec("Spec.TaskTemplate", task, state)?;
    if task.networks.is_empty() && task.engine_network.is_none() {
        // Fall back to the deprecated `Spec.Networks` field.
        (task.networks, task.engine_network) = attachments("Spec.Networks", json.networks, state)?;
    }
    if mode.is_job() && json.update_config.is_some() {
        return Err(HttpError::field(
            "Spec.UpdateConfig",
            "Jobs may not have an update config: updating a job runs it again",
        ));
    }
    let labels = json.labels.unwrap_or_default();
    let endpoint = endpoint("Spec.EndpointSpec", json.endpoint_spec.unwrap_or_default())?;
    // The lease is how long an at-most-one task may run while its node is disconnected. The store
    // derives it from the labels. Do the same here, or an unchanged service would differ from the
    // stored one.
    task.lease = shoal_model::labels::lease(&labels);
    apply_network_labels(&labels, &mut task)?;
    let mut spec = ServiceSpec {
        name,
        labels,
        mode,
        task: Arc::new(task),
        update: json.update_config.map(|c| update("Spec.UpdateConfig", c)).transpose()?,
        rollback: json.rollback_config.map(|c| update("Spec.RollbackConfig", c)).transpose()?,
        endpoint,
    };
    ServiceSettings::parse(&spec)?;
    apply_bind_address_labels(&spec.labels, &mut spec.endpoint.ports)?;
    check_urls(&spec)?;
    templates::check(&spec)?;
    host_access(&spec, state)?;
    check_reachable(&spec, state)?;
    // Recording how the client wrote the spec (its `Notation`) adds to the size. Check the size
    // before, to bound the cost of recording, and again afterwards.
    small("Spec", &spec, SERVICE_BYTES_MAX)?;
    let notation = notation::record(&written, &notation::outline(&mut spec_json(&spec))?)?;
    Arc::make_mut(&mut spec.task).notation = notation;
    small("Spec", &spec, SERVICE_BYTES_MAX)?;
    check_total_limits(&spec)?;
    Ok((spec, warnings))
}

/// Converts registry credentials, which keep the client's encoding.
pub(crate) fn registry_auth(path: &str, encoded: Option<&[u8]>) -> Result<Option<RegistryAuth>, HttpError> {
    let bytes = encoded.unwrap_or_default();
    if bytes.len() > REGISTRY_AUTH_BYTES_MAX {
        return Err(HttpError::field(path, "too long"));
    }
    // Nodes send them to their engines in a header.
    if bytes.iter().any(u8::is_ascii_control) {
        return Err(HttpError::field(path, "invalid credentials: expected base64"));
    }

    // Some clients send empty credentials: `e30=` is `{}` in base64.
    let is_empty = bytes.is_empty() || bytes == b"e30=" || bytes == b"e30";
    Ok((!is_empty).then(|| RegistryAuth::Header(Secret(bytes.to_vec()))))
}

/// Checks the limits of a service that would have the tasks of a retained revision. A revision that
/// does not exist passes.
pub(crate) fn check_restored(state: &State, service: &Service, revision: u32) -> Result<(), HttpError> {
    let Some((_, task)) = state.revisions(service.id).find(|(number, _)| *number == revision) else {
        return Ok(());
    };
    let spec = ServiceSpec { task: Arc::clone(task), ..service.spec.clone() };
    small("Spec", &spec, SERVICE_BYTES_MAX)?;
    check_total_limits(&spec)
}

/// Checks that the HTTP client can parse the URLs that managers will request.
fn check_urls(spec: &ServiceSpec) -> Result<(), LabelError> {
    for key in URL_LABELS {
        if let Some(problem) = spec.labels.get(key).and_then(|url| url_problem(url)) {
            return Err(LabelError::new(key, problem));
        }
    }
    Ok(())
}

/// Returns why `url` cannot be requested. The text omits the URL, which may contain a secret.
fn url_problem(url: &str) -> Option<&'static str> {
    let uri = url.parse::<Uri>().unwrap_or_default();
    let Some(authority) = uri.authority() else {
        return Some("invalid URL: expected an address such as http://pager:8080/alerts");
    };
    if authority.as_str().contains('@') {
        Some("invalid URL: a user name or password before the host is not supported")
    } else if authority.port_u16().is_none() && authority.as_str() != authority.host() {
        Some("invalid URL: expected a port number up to 65535")
    } else {
        None
    }
}

/// Rejects host access that the cluster does not allow.
fn host_access(spec: &ServiceSpec, state: &State) -> Result<(), HttpError> {
    HostAccess::from_labels(&spec.task.container.labels).map_err(|error| {
        HttpError::field(&format!("Spec.TaskTemplate.ContainerSpec.Labels.{}", error.label), error.problem)
    })?;
    permissions::check_service(state.permissions(), spec)
}

/// Enforces the limits that depend on the number of tasks.
fn check_total_limits(spec: &ServiceSpec) -> Result<(), HttpError> {
    // For an autoscaled service, use the maximum replica count.
    let scaled = spec.settings().scale().map_or(1, |options| options.max);
    let tasks = spec.mode.slots().map_or(TASKS_OF_GLOBAL, |slots| slots.max(scaled));
    let host_ports = spec.endpoint.ports_in(PortMode::Host).count() as u64;
    for (field, items, all) in [
        ("Spec.TaskTemplate.Networks", spec.task.networks.len() as u64, NETWORK_ATTACHMENTS_MAX),
        ("Spec.EndpointSpec.Ports", host_ports, HOST_PORTS_MAX),
    ] {
        if items * tasks > all {
            let problem =
                format!("too many entries ({items}) for {tasks} tasks: the maximum is {}", all / tasks);
            return Err(HttpError::field(field, problem));
        }
    }
    let restart = &spec.task.restart;
    let most = COUNTED_PER_SLOT_MAX.min(COUNTED_MAX / tasks);
    if !restart.window.is_zero() && restart.max_attempts > most {
        let problem = format!(
            "too many attempts ({}) to track within a window for {tasks} tasks: the maximum is \
             {most}; omit Window or MaxAttempts",
            restart.max_attempts
        );
        return Err(HttpError::field("Spec.TaskTemplate.RestartPolicy.MaxAttempts", problem));
    }
    Ok(())
}

/// Assumed number of tasks of a global service, which has one per node.
const TASKS_OF_GLOBAL: u64 = 1_000;

fn mode(path: &str, json: types::ServiceMode) -> Result<ServiceMode, HttpError> {
    let named = [
        json.replicated.is_some(),
        json.global.is_some(),
        json.replicated_job.is_some(),
        json.global_job.is_some(),
    ];
    if named.into_iter().filter(|is_named| *is_named).count() > 1 {
        let problem = "must specify only one of Replicated, Global, ReplicatedJob and GlobalJob";
        return Err(HttpError::field(path, problem));
    }
    if json.global_job.is_some() {
        return Ok(ServiceMode::GlobalJob);
    }
    // The presence of `ReplicatedJob` selects the mode, even if it has no fields.
    if let Some(job) = json.replicated_job {
        let read = |field: &str, number: Option<i64>, missing: u64| match number {
            Some(number) => count(&format!("{path}.ReplicatedJob.{field}"), Some(number), REPLICAS_MAX),
            None => Ok(missing),
        };
        let concurrent = read("MaxConcurrent", job.max_concurrent, 1)?;
        let completions = read("TotalCompletions", job.total_completions, concurrent)?;
        if concurrent == 0 && completions > 0 {
            let problem = "must be at least 1, or the job can never complete";
            return Err(HttpError::field(&format!("{path}.ReplicatedJob.MaxConcurrent"), problem));
        }
        return Ok(ServiceMode::ReplicatedJob { completions, concurrent });
    }
    match (json.replicated, json.global) {
        (_, Some(Empty {})) => Ok(ServiceMode::Global),
        (replicated, None) => Ok(ServiceMode::Replicated {
            replicas: match replicated.and_then(|r| r.replicas) {
                Some(replicas) => {
                    count(&format!("{path}.Replicated.Replicas"), Some(replicas), REPLICAS_MAX)?
                }
                None => 1,
            },
        }),
    }
}

fn task_spec(path: &str, json: types::TaskSpec, state: &State) -> Result<TaskSpec, HttpError> {
    let at = |field: &str| format!("{path}.{field}");
    if let Some(runtime) = json.runtime.as_deref().filter(|r| !matches!(*r, "" | "container")) {
        return Err(HttpError::field(
            &at("Runtime"),
            format!("unsupported runtime {runtime:?}: expected container"),
        ));
    }
    let spec = json.container_spec.ok_or_else(|| {
        HttpError::field(&at("ContainerSpec"), "missing required field: expected an object with an Image")
    })?;
    let container = container(&at("ContainerSpec"), spec, state)?;
    let (networks, engine_network) = attachments(&at("Networks"), json.networks, state)?;

    let mut placement = placement(&at("Placement"), json.placement.unwrap_or_default())?;
    if !container.uploaded_image.is_empty() {
        placement.platforms = container.uploaded_platforms();
    }

    Ok(TaskSpec {
        container,
        resources: resources(&at("Resources"), json.resources)?,
        restart: restart(&at("RestartPolicy"), json.restart_policy)?,
        placement,
        log_driver: log_driver(&at("LogDriver"), json.log_driver.unwrap_or_default())?,
        networks,
        engine_network,
        network_owner: None,
        static_addresses: Vec::new(),
        lease: None,
        confinement: None,
        force_update: count(&at("ForceUpdate"), json.force_update, u64::MAX)?,
        notation: Notation::default(),
        job_name: None,
    })
}

/// Converts and validates a log driver.
pub(super) fn log_driver(path: &str, json: Driver) -> Result<Option<LogDriver>, HttpError> {
    let (name, options) = (json.name.unwrap_or_default(), json.options.unwrap_or_default());
    // Options without a name apply to the engine's default driver.
    check_count(&format!("{path}.Options"), options.len(), PLACEMENTS_MAX)?;
    Ok(non_default(&LogDriver { name, options }))
}

/// Converts a service specification to JSON as the client wrote it.
pub(crate) fn written_spec_json(spec: &ServiceSpec) -> types::ServiceSpec {
    notation::restore(spec_json(spec), &spec.task.notation)
}

/// Converts a task specification to JSON as the client wrote it.
pub(super) fn task_spec_json(task: &TaskSpec) -> types::TaskSpec {
    let spec = types::ServiceSpec { task_template: Some(template_json(task)), ..Default::default() };
    notation::restore(spec, &task.notation).task_template.unwrap_or_default()
}

/// Converts a service specification to normalized JSON, regardless of how the client wrote it, so
/// that equivalent specifications produce the same output.
pub(crate) fn spec_json(spec: &ServiceSpec) -> types::ServiceSpec {
    let mode = match spec.mode {
        ServiceMode::Replicated { replicas } => types::ServiceMode {
            replicated: Some(Replicated { replicas: Some(signed(replicas)) }),
            ..types::ServiceMode::default()
        },
        ServiceMode::Global => types::ServiceMode { global: Some(Empty {}), ..types::ServiceMode::default() },
        ServiceMode::ReplicatedJob { completions, concurrent } => types::ServiceMode {
            replicated_job: Some(ReplicatedJob {
                max_concurrent: Some(signed(concurrent)),
                total_completions: Some(signed(completions)),
            }),
            ..types::ServiceMode::default()
        },
        ServiceMode::GlobalJob => {
            types::ServiceMode { global_job: Some(Empty {}), ..types::ServiceMode::default() }
        }
    };
    types::ServiceSpec {
        name: Some(spec.name.clone()),
        labels: Some(spec.labels.clone()),
        task_template: Some(template_json(&spec.task)),
        mode: Some(mode),
        update_config: spec.update.as_ref().map(update_json),
        rollback_config: spec.rollback.as_ref().map(update_json),
        networks: None,
        endpoint_spec: Some(endpoint_json(&spec.endpoint)),
    }
}

fn template_json(task: &TaskSpec) -> types::TaskSpec {
    types::TaskSpec {
        container_spec: Some(container_json(&task.container)),
        resources: resources_json(&task.resources),
        restart_policy: Some(restart_json(&task.restart)),
        placement: Some(placement_json(&task.placement)),
        log_driver: task
            .log_driver
            .as_ref()
            .map(|d| Driver { name: non_default(&d.name), options: non_default(&d.options) }),
        networks: non_default(&targets_json(task)),
        force_update: Some(signed(task.force_update)),
        runtime: Some("container".to_owned()),
        ..types::TaskSpec::default()
    }
}

/// Returns a job's current iteration, which began when its task template last changed.
fn job_status(service: &Service, state: &State) -> Option<types::JobStatus> {
    if !service.spec.mode.is_job() {
        return None;
    }
    let run_tasks = state.tasks_of_service(service.id).filter(|task| has_latest_spec(service, task));
    let started = run_tasks.map(|task| task.meta.created_at).min().unwrap_or(service.meta.updated_at);
    Some(types::JobStatus {
        job_iteration: version(service.task_spec_version),
        last_execution: Some(clock::text(started)),
    })
}

/// Converts a service to JSON, including its virtual IPs.
pub(crate) fn service_json(
    service: &Service,
    state: &State,
    status: Option<ServiceStatus>,
) -> types::Service {
    let endpoint = &service.spec.endpoint;
    let spec = written_spec_json(&service.spec);
    let endpoint_spec = spec.endpoint_spec.clone().unwrap_or_else(|| endpoint_json(endpoint));
    types::Service {
        id: Some(service.id.to_string()),
        version: version(service.meta.spec_version),
        created_at: Some(clock::text(service.meta.created_at)),
        updated_at: Some(clock::text(service.meta.updated_at)),
        spec: Some(spec),
        previous_spec: service.previous_spec.as_ref().map(written_spec_json),
        endpoint: Some(Endpoint {
            spec: Some(endpoint_spec),
            ports: non_default(&endpoint.ports.iter().map(port_json).collect()),
            virtual_ips: non_default(&virtual_ips(service, state)),
        }),
        update_status: service.update.as_ref().map(|update| update_status_json(update, state)),
        job_status: job_status(service, state),
        service_status: status,
        scale_status: state.scale(service.id).map(|scale| types::ScaleStatus {
            at: Some(clock::text(scale.at)),
            from: Some(signed(scale.from)),
            to: Some(signed(scale.to)),
            reason: Some(scale.why.clone()),
        }),
        resolved_image: resolved_image_json(&service.spec),
    }
}

pub(super) fn resolved_image_json(spec: &ServiceSpec) -> Option<types::ResolvedImage> {
    if let Some(image) = spec.task.container.uploaded_image.values().next() {
        return Some(types::ResolvedImage {
            source: Some("upload".to_owned()),
            digest: Some(image.id.to_string()),
            node_id: None,
        });
    }

    let (source, digest, node) = match spec.task.container.resolved_image? {
        ResolvedImage::Registry(digest) => ("registry", Some(digest), None),
        ResolvedImage::Engine(image) => ("node", Some(image.id), Some(image.node)),
        ResolvedImage::Unresolved => ("each-node", None, None),
    };
    Some(types::ResolvedImage {
        source: Some(source.to_owned()),
        digest: digest.map(|digest| digest.to_string()),
        node_id: node.map(|node| node.to_string()),
    })
}

fn update_status_json(update: &UpdateStatus, state: &State) -> types::UpdateStatus {
    // Add the failed task's error, if the task is still in the history.
    let task = update.state.failed_task().and_then(|task| state.task(task));
    let why = task.map(|task| task.status.error.as_str()).filter(|why| !why.is_empty());
    types::UpdateStatus {
        state: Some(update_state_name(update).to_owned()),
        started_at: Some(clock::text(update.started_at)),
        completed_at: update.completed_at.map(clock::text),
        message: Some(why.map_or_else(|| update.to_string(), |why| format!("{update}: {why}"))),
        awaits: update.state.awaits_promotion().then(|| "promotion".to_owned()),
    }
}

/// Returns Docker's name for the state of an update or rollback.
pub(crate) fn update_state_name(update: &UpdateStatus) -> &'static str {
    match update.state {
        UpdateState::Updating => "updating",
        UpdateState::Paused(_) => "paused",
        // Docker has no state for an update that awaits promotion. `completed` makes its CLI exit
        // without reporting a failure. `CompletedAt` stays unset.
        UpdateState::Completed | UpdateState::AwaitsPromotion(_) => "completed",
        UpdateState::RollbackStarted(_) | UpdateState::RollingBack(_) => "rollback_started",
        UpdateState::RollbackPaused(_) => "rollback_paused",
        UpdateState::RollbackCompleted(_) => "rollback_completed",
    }
}

/// Fills in defaults for missing fields, as requested by `insertDefaults=true`.
pub(crate) fn insert_defaults(service: &mut types::Service) {
    let Some(spec) = &mut service.spec else { return };
    let default = update_json(&UpdateConfig::default());
    for config in [&mut spec.update_config, &mut spec.rollback_config] {
        let config = config.get_or_insert_with(|| default.clone());
        config.monitor = config.monitor.or(default.monitor);
    }
    let Some(task) = &mut spec.task_template else { return };
    task.resources.get_or_insert_default();
    task.placement.get_or_insert_default();
    let default = restart_json(&RestartPolicy::default());
    let restart = task.restart_policy.get_or_insert_with(|| default.clone());
    restart.delay = restart.delay.or(default.delay);
    if let Some(container) = &mut task.container_spec {
        let grace = shoal_model::ContainerSpec::default().stop_grace();
        container.stop_grace_period.get_or_insert_with(|| nanos(grace));
        container.dns_config.get_or_insert_default();
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn urls_with_credentials_or_invalid_ports_are_rejected() {
        for url in ["http://bob:secret@pager/", "http://pager:99999/", "http://", "http://a b/"] {
            assert!(super::url_problem(url).is_some(), "{url}");
        }
        for url in ["https://pager/a@b", "http://[fd00::1]/", "http://[fd00::1]:80?q=1"] {
            assert_eq!(super::url_problem(url), None, "{url}");
        }
    }
}
