use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;
use shoal_control::orchestrator::hold_reason;
use shoal_control::problems::join_reasons;
use shoal_model::labels::{TASK_ROLE, TASK_TRAFFIC};
use shoal_model::{EngineInfo, PortConfig, Service, ServiceId, Slot, Task, TaskSpec, TaskState, TaskStatus};
use shoal_state::protection::unprotected_mounts_of;
use shoal_state::storage::pinned_volumes;
use shoal_state::store::State;

use super::network::{attachment_json, ingress_attachment};
use super::ports::port_json;
use super::resources::generic_json;
use super::service::task_spec_json;
use super::{non_default, redact};
use crate::clock;
use shoal_api_types::{self as types, ContainerStatus, PortStatus, version};

/// Converts a task to JSON. Its labels come from its service, if that still exists.
pub(crate) fn task_json(task: &Task, state: &State) -> types::Task {
    types::Task { spec: Some(task_spec_json(&task.spec)), ..without_spec(task, state) }
}

/// A task in a list response, with a shared pre-serialized specification.
#[derive(Debug, Serialize)]
pub(crate) struct ListedTask {
    #[serde(rename = "Spec", serialize_with = "shared")]
    spec: Arc<RawValue>,
    #[serde(flatten)]
    pub(crate) rest: types::Task,
}

fn shared<S: Serializer>(value: &Arc<RawValue>, serializer: S) -> Result<S::Ok, S::Error> {
    value.serialize(serializer)
}

/// Caches the last serialized task specification. Consecutive tasks often share it, and it makes up
/// most of the response.
#[derive(Debug, Default)]
pub(crate) struct SpecCache(Mutex<Option<CachedSpec>>);

/// A specification, the service for which it was redacted, and its JSON.
type CachedSpec = (Arc<TaskSpec>, Option<ServiceId>, Arc<RawValue>);

impl SpecCache {
    /// Converts a task, without its confidential values if `is_hidden` is set.
    pub(crate) fn task_json(
        &self,
        task: &Task,
        state: &State,
        is_hidden: bool,
    ) -> Result<ListedTask, serde_json::Error> {
        let hidden_for = is_hidden.then_some(task.service_id);
        let mut last = self.0.lock();
        let spec = match &*last {
            Some((spec, hidden, written)) if Arc::ptr_eq(spec, &task.spec) && *hidden == hidden_for => {
                Arc::clone(written)
            }
            _ => {
                let mut json = task_spec_json(&task.spec);
                if is_hidden {
                    redact::task_spec(&mut json, state.service(task.service_id));
                }
                let written = Arc::from(serde_json::value::to_raw_value(&json)?);
                *last = Some((Arc::clone(&task.spec), hidden_for, Arc::clone(&written)));
                written
            }
        };
        let mut rest = without_spec(task, state);
        rest.labels.iter_mut().filter(|_| is_hidden).for_each(redact::labels);
        Ok(ListedTask { spec, rest })
    }
}

fn labels(task: &Task, service: Option<&Service>, state: &State) -> types::Map {
    let mut labels = service.map(|service| service.spec.labels.clone()).unwrap_or_default();
    let rollout = state.rollout(task.service_id).filter(|_| task.is_live());
    if let Some(role) = rollout.and_then(|rollout| rollout.role_of(task)) {
        labels.insert(TASK_ROLE.key.to_owned(), role.as_str().to_owned());
    }
    if rollout.is_some_and(|rollout| rollout.withholds(task)) {
        labels.insert(TASK_TRAFFIC.key.to_owned(), "none".to_owned());
    }
    labels
}

fn without_spec(task: &Task, state: &State) -> types::Task {
    let service = state.service(task.service_id).map(Arc::as_ref);
    let job = service.filter(|service| service.spec.mode.is_job());
    let attachments = task.networks.iter().filter_map(|membership| attachment_json(membership, state));
    let attachments = attachments.chain(ingress_attachment(task, service, state));
    types::Task {
        id: Some(task.id.to_string()),
        version: version(task.meta.revision),
        created_at: Some(clock::text(task.meta.created_at)),
        updated_at: Some(clock::text(task.meta.updated_at)),
        name: None,
        labels: Some(labels(task, service, state)),
        spec: None,
        service_id: Some(task.service_id.to_string()),
        slot: match task.slot {
            // Docker numbers a job's slots from 0 and omits slot 0.
            Slot::Replica(number) if job.is_some() => Some(number - 1).filter(|slot| *slot > 0),
            Slot::Replica(number) => Some(number),
            Slot::Node(_) => None,
        },
        node_id: task
            .node_id
            .or(match task.slot {
                Slot::Node(node) => Some(node),
                Slot::Replica(_) => None,
            })
            .map(|id| id.to_string()),
        status: Some(status_json(task, state)),
        desired_state: Some(desired_state(task, service).as_str().to_owned()),
        networks_attachments: non_default(&attachments.collect()),
        generic_resources: task
            .node_id
            .and_then(|_| generic_json(&task.spec.resources.reservations.generic, &EngineInfo::default())),
        job_iteration: job.and_then(|job| version(task.spec_version.min(job.task_spec_version))),
    }
}

/// Returns the desired state to report: `complete` for job tasks that have not failed or been
/// stopped, and at least `shutdown` for other tasks that have ended.
pub(crate) fn desired_state(task: &Task, service: Option<&Service>) -> TaskState {
    let may_complete = task.status.state <= TaskState::Complete;
    if task.desired == TaskState::Running
        && may_complete
        && service.is_some_and(|service| service.spec.mode.is_job())
    {
        return TaskState::Complete;
    }
    if task.status.state.is_terminal() { task.desired.max(TaskState::Shutdown) } else { task.desired }
}

/// Returns a port as published on the task's node, with the number that the engine chose if none
/// was set. Returns `None` until that number is known.
fn port_on_node(task: &Task, port: &PortConfig) -> Option<types::Port> {
    let chosen = task.status.container.as_ref().and_then(|container| {
        container
            .ports
            .iter()
            .find(|chosen| (chosen.protocol, chosen.target) == (port.protocol, port.target_port))
    });
    match chosen.filter(|_| port.published_port == 0) {
        Some(chosen) => Some(port_json(&PortConfig { published_port: chosen.published, ..port.clone() })),
        None => (port.published_port != 0).then(|| port_json(port)),
    }
}

fn status_json(task: &Task, cluster: &State) -> types::TaskStatus {
    let TaskStatus { state, at, message, error, container } = &task.status;
    let (hold, stop) = (hold_reason(cluster, task), cluster.stop_record(task.id));
    let held_service = cluster.service(task.service_id).filter(|_| hold.is_some());
    let stop_reason = |is_routine| stop.filter(|it| it.is_routine == is_routine).map(|it| it.reason.as_str());
    // Docker clients display `Err`, so use it for the reason why a task is pending.
    let err = if error.is_empty() && *state == TaskState::Pending { message } else { error };
    let held = task.status.state == TaskState::Running || task.status.state == TaskState::Starting;
    types::TaskStatus {
        timestamp: Some(clock::text(*at)),
        state: Some(state.as_str().to_owned()),
        message: Some(join_reasons([Some(message.as_str()), stop_reason(true)])),
        err: non_default(&join_reasons([Some(err.as_str()), stop_reason(false), hold.as_deref()])),
        hold_volumes: held_service.and_then(|service| non_default(&pinned_volumes(cluster, service, task))),
        hold_reason: hold,
        unprotected_mounts: non_default(
            &unprotected_mounts_of(cluster, task).iter().map(ToString::to_string).collect(),
        ),
        stop_reason: stop.map(|record| record.reason.clone()),
        container_status: container.as_ref().map(|c| ContainerStatus {
            container_id: Some(c.container_id.clone()),
            pid: Some(c.pid.unwrap_or_default()),
            exit_code: Some(c.exit_code.unwrap_or_default()),
        }),
        port_status: Some(PortStatus {
            ports: if held {
                non_default(&task.ports.iter().filter_map(|port| port_on_node(task, port)).collect())
            } else {
                None
            },
        }),
    }
}
