use std::collections::BTreeMap;
use std::sync::Arc;

use hyper::Uri;
use shoal_core::autoscale::{SCALE_LABEL, ScaleOptions};
use shoal_core::failure_policy::{self, AT_MOST_ONE_LABEL, DELAY_LABEL};
use shoal_core::figures::check_silence;
use shoal_core::heal::{HEAL_LABELS, HealOptions};
use shoal_core::mesh;
use shoal_core::model::limits::{
    COUNTED_MAX, COUNTED_PER_SLOT_MAX, HOST_PORTS_MAX, PLACEMENTS_MAX, PLACES_MAX, REPLICAS_MAX,
    SERVICE_BYTES_MAX,
};
use shoal_core::model::{
    HostAccess, LogDriver, PortMode, Service, ServiceMode, ServiceSpec, TaskSpec, UpdateConfig, UpdateState,
    UpdateStatus,
};

use shoal_core::orchestrator::{
    JobOptions, RELEASE_LABELS, ReleaseSettings, has_newest_spec, progress_deadline, rebalances,
};
use shoal_core::scheduler::priority;
use shoal_core::storage::DISPOSABLE_LABEL;
use shoal_core::store::State;

use super::super::clock;
use super::super::decode::refuse;
use super::super::error::HttpError;
use super::super::types::{self, Driver, Empty, Endpoint, Replicated, ReplicatedJob, ServiceStatus, version};
use super::container::{container, container_json};
use super::network::{attachments, targets_json, virtual_ips};
use super::policy::{placement, placement_json, restart, restart_json, update, update_json};
use super::ports::{endpoint, endpoint_json, port_json};
use super::resources::{resources, resources_json};
use super::{count, few, filled, nanos, signed, small, templates, validate};
use crate::likeness::nearest;

/// Read a service's specification, checked. An empty name is left for the caller to fill; networks are those of the state.
///
/// # Errors
/// 400 that names the field and the remedy; 404 if a network is not there.
pub(in crate::http) fn service_spec(
    json: types::ServiceSpec,
    state: &State,
) -> Result<ServiceSpec, HttpError> {
    let name = json.name.unwrap_or_default();
    if !name.is_empty() {
        validate::name("Spec.Name", &name)?;
    }
    let mode = mode("Spec.Mode", json.mode.unwrap_or_default())?;
    let task = json.task_template.ok_or_else(|| {
        HttpError::field("Spec.TaskTemplate", "it is missing: a ContainerSpec with an Image is wanted")
    })?;
    let mut task = task_spec("Spec.TaskTemplate", task, state)?;
    if task.networks.is_empty() && task.container.options.engine_network.is_none() {
        // The older place of the same field: it counts where the newer one is empty.
        (task.networks, task.container.options.engine_network) =
            attachments("Spec.Networks", json.networks, state)?;
    }
    if mode.is_job() && json.update_config.is_some() {
        return Err(HttpError::field(
            "Spec.UpdateConfig",
            "Jobs may not have an update config: a changed one runs anew",
        ));
    }
    if mode.is_global() && task.placement.max_replicas > 0 {
        return Err(HttpError::field(
            "Spec.TaskTemplate.Placement.MaxReplicas",
            "it is for replicated services: a global one has one task on each node anyway",
        ));
    }
    let labels = json.labels.unwrap_or_default();
    let wrong =
        |error: mesh::OptionsError| HttpError::field(&format!("Spec.Labels.{}", error.label), error.problem);
    known_settings(&labels).map_err(wrong)?;
    mesh::Options::of_labels(&labels).map_err(wrong)?;
    progress_deadline(&labels).map_err(wrong)?;
    priority(&labels).map_err(wrong)?;
    rebalances(&labels).map_err(wrong)?;
    JobOptions::of_new_labels(&labels).map_err(wrong)?;
    if let Some(label) = JobOptions::label_of(&labels).filter(|_| !mode.is_job()) {
        return Err(HttpError::field(
            &format!("Spec.Labels.{label}"),
            "only jobs have it: use the mode replicated-job or global-job, or leave the label out",
        ));
    }
    let mut endpoint = endpoint("Spec.EndpointSpec", json.endpoint_spec.unwrap_or_default())?;
    mesh::read_places(&labels, &mut endpoint.ports).map_err(wrong)?;
    // The store derives this too. Without it, an unchanged service would compare as changed.
    task.container.options.lease = failure_policy::lease(&labels);
    let spec = ServiceSpec {
        name,
        labels,
        mode,
        task: Arc::new(task),
        update: json.update_config.map(|c| update("Spec.UpdateConfig", c, false)).transpose()?,
        rollback: json.rollback_config.map(|c| update("Spec.RollbackConfig", c, true)).transpose()?,
        endpoint,
    };
    ReleaseSettings::of(&spec).map_err(wrong)?;
    failure_policy::validate_service(&spec).map_err(wrong)?;
    scaled(&spec).map_err(wrong)?;
    let healing = HealOptions::of(&spec).map_err(wrong)?;
    check_silence(&spec.labels).map_err(wrong)?;
    for (label, url) in
        [("shoal.heal.call", healing.call.as_ref()), ("shoal.scale.url", spec.labels.get("shoal.scale.url"))]
    {
        if url.is_some_and(|url| url.parse::<Uri>().map_or(true, |url| url.host().is_none())) {
            return Err(wrong(mesh::OptionsError::new(
                label,
                "it cannot be read as an address such as http://pager:8080/told",
            )));
        }
    }
    templates::check(&spec)?;
    host_access(&spec, state)?;
    small("Spec", &spec, SERVICE_BYTES_MAX)?;
    few_in_all(&spec)?;
    Ok(spec)
}

/// Compare the service with what its labels say of scaling.
fn scaled(spec: &ServiceSpec) -> Result<(), mesh::OptionsError> {
    let Some(options) = ScaleOptions::of_labels(&spec.labels)? else { return Ok(()) };
    options.fit(spec)
}

/// Refuse power over hosts that the cluster does not allow.
fn host_access(spec: &ServiceSpec, state: &State) -> Result<(), HttpError> {
    let access = HostAccess::of_labels(&spec.task.container.labels).map_err(|error| {
        HttpError::field(&format!("Spec.TaskTemplate.ContainerSpec.Labels.{}", error.label), error.problem)
    })?;
    let cluster = state.cluster().map(|cluster| cluster.spec.labels.clone()).unwrap_or_default();
    match access.forbidden_by(&cluster) {
        None => Ok(()),
        Some(power) => Err(HttpError::forbidden(format!(
            "this cluster lets no service have {power} of its hosts: shoal swarm update --allow {power} changes that"
        ))),
    }
}

/// What a service can say beyond Docker's fields. Whoever mistypes one learns it, and not that a job ran at once.
const SETTINGS: [&str; 19] = [
    AT_MOST_ONE_LABEL,
    DELAY_LABEL,
    DISPOSABLE_LABEL,
    "shoal.drain",
    "shoal.job.deadline",
    "shoal.priority",
    "shoal.progress-deadline",
    "shoal.proxy-protocol",
    "shoal.rebalance",
    "shoal.schedule",
    "shoal.schedule.late",
    "shoal.schedule.overlap",
    "shoal.schedule.zone",
    "shoal.silence",
    "shoal.update.canary",
    "shoal.update.keep",
    "shoal.update.promotion",
    "shoal.update.strategy",
    "shoal.update.watch",
];

fn known_settings(labels: &BTreeMap<String, String>) -> Result<(), mesh::OptionsError> {
    // These tell themselves what they do not know.
    let is_judged = |label: &str| {
        [RELEASE_LABELS, mesh::PLACE_LABEL, SCALE_LABEL, HEAL_LABELS]
            .iter()
            .any(|begin| label.starts_with(begin))
    };
    let unknown = |label: &&String| {
        label.starts_with("shoal.") && !is_judged(label) && !SETTINGS.contains(&label.as_str())
    };
    let Some(label) = labels.keys().find(unknown) else { return Ok(()) };
    if label == failure_policy::DRAIN_DEADLINE_LABEL {
        return Err(mesh::OptionsError::new(label, "only supported on nodes"));
    }
    let nearest = nearest(SETTINGS, label).map_or("", |(known, _)| known);
    Err(mesh::OptionsError::new(label, format!("there is no such setting; did you mean {nearest}?")))
}

/// Refuse what is too much only because there are so many tasks.
fn few_in_all(spec: &ServiceSpec) -> Result<(), HttpError> {
    // As many as its load may ask for.
    let scaled = ScaleOptions::of_labels(&spec.labels).ok().flatten().map_or(1, |options| options.max);
    let tasks = spec.mode.slots().map_or(TASKS_OF_GLOBAL, |slots| slots.max(scaled));
    let host_ports = spec.endpoint.ports_in(PortMode::Host).count() as u64;
    for (field, items, all) in [
        ("Spec.TaskTemplate.Networks", spec.task.networks.len() as u64, PLACES_MAX),
        ("Spec.EndpointSpec.Ports", host_ports, HOST_PORTS_MAX),
    ] {
        if items * tasks > all {
            let problem =
                format!("{items} are too many for {tasks} tasks: {} at most are taken", all / tasks);
            return Err(HttpError::field(field, problem));
        }
    }
    let restart = &spec.task.restart;
    let most = COUNTED_PER_SLOT_MAX.min(COUNTED_MAX / tasks);
    if !restart.window.is_zero() && restart.max_attempts > most {
        let problem = format!(
            "{} are too many to be counted within a window for {tasks} tasks: {most} at most are taken; leave Window out, or \
             MaxAttempts",
            restart.max_attempts
        );
        return Err(HttpError::field("Spec.TaskTemplate.RestartPolicy.MaxAttempts", problem));
    }
    Ok(())
}

/// Taken for the number of a global service's tasks, of which there is one on each node.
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
    // A job with no numbers is still a job: what counts is that it is there.
    if let Some(job) = json.replicated_job {
        let read = |field: &str, number: Option<i64>, missing: u64| match number {
            Some(number) => count(&format!("{path}.ReplicatedJob.{field}"), Some(number), REPLICAS_MAX),
            None => Ok(missing),
        };
        let concurrent = read("MaxConcurrent", job.max_concurrent, 1)?;
        let completions = read("TotalCompletions", job.total_completions, concurrent)?;
        if concurrent == 0 && completions > 0 {
            let problem = "with none at once nothing is ever done: 1 at least is wanted";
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
    refuse(&at("PluginSpec"), json.plugin_spec.as_ref(), "plugins as services are not supported")?;
    refuse(
        &at("NetworkAttachmentSpec"),
        json.network_attachment_spec.as_ref(),
        "attachments are not supported yet",
    )?;
    if let Some(runtime) = json.runtime.as_deref().filter(|r| !matches!(*r, "" | "container")) {
        return Err(HttpError::field(
            &at("Runtime"),
            format!("{runtime:?} is not supported: container is wanted"),
        ));
    }
    let spec = json.container_spec.ok_or_else(|| {
        HttpError::field(&at("ContainerSpec"), "it is missing: one with an Image is wanted")
    })?;
    let mut container = container(&at("ContainerSpec"), spec, state)?;
    let (networks, engine_network) = attachments(&at("Networks"), json.networks, state)?;
    container.options.engine_network = engine_network;
    container.options.names_restart_window =
        json.restart_policy.as_ref().is_some_and(|policy| policy.window == Some(0));
    Ok(TaskSpec {
        container,
        resources: resources(&at("Resources"), json.resources)?,
        restart: restart(&at("RestartPolicy"), json.restart_policy)?,
        placement: placement(&at("Placement"), json.placement.unwrap_or_default())?,
        log_driver: log_driver(&at("LogDriver"), json.log_driver.unwrap_or_default())?,
        networks,
        force_update: count(&at("ForceUpdate"), json.force_update, u64::MAX)?,
    })
}

/// Read where output goes.
pub(super) fn log_driver(path: &str, json: Driver) -> Result<Option<LogDriver>, HttpError> {
    let (name, options) = (json.name.unwrap_or_default(), json.options.unwrap_or_default());
    // Options without a driver are for the engine's default.
    few(&format!("{path}.Options"), options.len(), PLACEMENTS_MAX)?;
    Ok(filled(&LogDriver { name, options }))
}

pub(in crate::http) fn spec_json(spec: &ServiceSpec) -> types::ServiceSpec {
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
        task_template: Some(task_spec_json(&spec.task)),
        mode: Some(mode),
        update_config: spec.update.as_ref().map(update_json),
        rollback_config: spec.rollback.as_ref().map(update_json),
        networks: None,
        endpoint_spec: Some(endpoint_json(&spec.endpoint)),
    }
}

pub(super) fn task_spec_json(task: &TaskSpec) -> types::TaskSpec {
    types::TaskSpec {
        container_spec: Some(container_json(&task.container)),
        resources: resources_json(&task.resources),
        restart_policy: Some(restart_json(&task.restart, task.container.options.names_restart_window)),
        placement: Some(placement_json(&task.placement)),
        log_driver: task
            .log_driver
            .as_ref()
            .map(|d| Driver { name: filled(&d.name), options: filled(&d.options) }),
        networks: filled(&targets_json(task)),
        force_update: Some(signed(task.force_update)),
        runtime: Some("container".to_owned()),
        ..types::TaskSpec::default()
    }
}

/// Which run of a job its tasks belong to: the one that began when its task was last changed.
fn job_status(service: &Service, state: &State) -> Option<types::JobStatus> {
    if !service.spec.mode.is_job() {
        return None;
    }
    let of_run = state.tasks_of_service(service.id).filter(|task| has_newest_spec(service, task));
    let begun = of_run.map(|task| task.meta.created_at).min().unwrap_or(service.meta.updated_at);
    Some(types::JobStatus {
        job_iteration: version(service.task_spec_version),
        last_execution: Some(clock::text(begun)),
    })
}

/// Write a service, with its addresses in the networks of the state.
pub(in crate::http) fn service_json(
    service: &Service,
    state: &State,
    status: Option<ServiceStatus>,
) -> types::Service {
    let endpoint = &service.spec.endpoint;
    types::Service {
        id: Some(service.id.to_string()),
        version: version(service.meta.spec_version),
        created_at: Some(clock::text(service.meta.created_at)),
        updated_at: Some(clock::text(service.meta.updated_at)),
        spec: Some(spec_json(&service.spec)),
        previous_spec: service.previous_spec.as_ref().map(spec_json),
        endpoint: Some(Endpoint {
            spec: Some(endpoint_json(endpoint)),
            ports: filled(&endpoint.ports.iter().map(port_json).collect()),
            virtual_ips: filled(&virtual_ips(service, state)),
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
    }
}

fn update_status_json(update: &UpdateStatus, state: &State) -> types::UpdateStatus {
    // The task itself says how it failed, as long as it is remembered.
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

/// A rollback has names of its own.
pub(in crate::http) fn update_state_name(update: &UpdateStatus) -> &'static str {
    match update.state {
        UpdateState::Updating => "updating",
        UpdateState::Paused(_) => "paused",
        // Docker's client has no word for an update that waits for somebody. With this one it ends, and calls it no failure; there is no
        // time at which it was completed.
        UpdateState::Completed | UpdateState::AwaitsPromotion(_) => "completed",
        UpdateState::RollbackStarted(_) | UpdateState::RollingBack(_) => "rollback_started",
        UpdateState::RollbackPaused(_) => "rollback_paused",
        UpdateState::RollbackCompleted(_) => "rollback_completed",
    }
}

/// Fill in the defaults of what is absent.
pub(in crate::http) fn insert_defaults(service: &mut types::Service) {
    let Some(spec) = &mut service.spec else { return };
    spec.update_config.get_or_insert_with(|| update_json(&UpdateConfig::default()));
    spec.rollback_config.get_or_insert_with(|| update_json(&UpdateConfig::default()));
    if let Some(container) = spec.task_template.as_mut().and_then(|t| t.container_spec.as_mut()) {
        let grace = shoal_core::model::ContainerSpec::default().stop_grace();
        container.stop_grace_period.get_or_insert_with(|| nanos(grace));
    }
}
