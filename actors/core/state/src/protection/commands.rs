//! The permissions, time limits and output of the commands in a service's labels.

use std::fmt;
use std::time::Duration;

use shoal_model::labels::{PointCommands, VOLUME_AFTER, VOLUME_BEFORE, VOLUME_COMMAND_TIMEOUT};
use shoal_model::units::format_duration;
use shoal_model::{ServiceSpec, Task};

use crate::auth::{Permission, Role};
use crate::storage::VolumeError;
use crate::store::State;
use crate::tables::protection::Failure;

/// The longest time for which a tenant's command may run.
const TENANT_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// Nodes of all versions use these words, so they must not change.
const EXITED: &str = "exited with code ";

/// The end of the message about a command that has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandExit {
    pub code: i64,
    /// Confidential, because a program can print its credentials or its data.
    pub output: String,
}

impl fmt::Display for CommandExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.output.trim() {
            "" => write!(f, "{EXITED}{}", self.code),
            output => write!(f, "{EXITED}{}: {output}", self.code),
        }
    }
}

/// Returns a message without the output of its [`CommandExit`], if it has one.
#[must_use]
pub fn without_output(message: &str) -> &str {
    let end = message.find(EXITED).and_then(|start| Some(start + message[start..].find(':')?));
    end.map_or(message, |end| &message[..end])
}

impl Failure {
    /// Returns the part of the message that is not confidential.
    #[must_use]
    pub fn summary(&self) -> &str {
        without_output(&self.message)
    }
}

/// Returns the least trusted role that can have written a spec. Every change of a tenant's service
/// confines it, so an adopted one has an administrator's spec until then.
fn author(spec: &ServiceSpec) -> Role {
    let confinement = spec.task.confinement.as_ref();
    confinement.map_or(Role::Administrator, |it| Role::deployer(it.tenant.clone()))
}

/// Returns the time limit of a command for which a service requests this one.
#[must_use]
pub fn command_timeout(spec: &ServiceSpec, requested: Duration) -> Duration {
    if author(spec).allows(Permission::Administer) { requested } else { requested.min(TENANT_TIMEOUT_MAX) }
}

pub(super) fn timeout_warning(spec: &ServiceSpec) -> Option<String> {
    let requested = PointCommands::of(&spec.labels)?.timeout;
    let limit = command_timeout(spec, requested);
    (limit < requested)
        .then(|| format!("{VOLUME_COMMAND_TIMEOUT} is limited to {} for a tenant", format_duration(limit)))
}

/// Returns the commands to run in a task. Fails if their author could not use `exec` there.
pub(super) fn commands_of(state: &State, task: &Task) -> Result<Option<PointCommands>, VolumeError> {
    let Some(spec) = state.service(task.service_id).map(|service| &service.spec) else { return Ok(None) };
    let Some(commands) = PointCommands::of(&spec.labels) else { return Ok(None) };

    if !author(spec).allows(Permission::for_exec(task)) {
        return Err(VolumeError::Conflict(format!(
            "a tenant's commands cannot run in task {}, which is not isolated from its host: complete the \
             update of {}, or remove {VOLUME_BEFORE} and {VOLUME_AFTER}",
            task.slot_name(),
            spec.name
        )));
    }
    Ok(Some(PointCommands { timeout: command_timeout(spec, commands.timeout), ..commands }))
}

#[cfg(test)]
mod tests {
    use shoal_model::{ServiceId, TaskId};

    use super::*;
    use crate::auth::tests::create_tenant;
    use crate::tenancy::confine;
    use crate::testkit::Cluster;
    use crate::testkit::catalog::service;

    #[test]
    fn output_is_removed_regardless_of_its_content() {
        for output in ["", "secret", "a: b", "secret exited with code 1: secret"] {
            let message = format!("on node h2: it {}", CommandExit { code: -1, output: output.into() });
            assert!(message.ends_with(output));
            assert_eq!(without_output(&message), "on node h2: it exited with code -1");
        }
        assert_eq!(without_output("on node h2: timed out"), "on node h2: timed out");
    }

    #[test]
    fn commands_of_a_tenant_run_only_in_isolated_tasks_and_for_a_limited_time() {
        let mut cluster = Cluster::with_consul_api();
        cluster.deploy(service(1, "shop_db", Vec::new(), &[]));
        let mut state = cluster.state.clone();
        let mut task = Task::clone(state.task(TaskId::from_u128(1)).unwrap());
        let timeout = |state: &State, task: &Task| commands_of(state, task).map(|it| it.unwrap().timeout);

        let mut db = state.service(ServiceId::from_u128(1)).unwrap().as_ref().clone();
        db.spec.labels.insert(VOLUME_BEFORE.key.into(), "sync".into());
        db.spec.labels.insert(VOLUME_COMMAND_TIMEOUT.key.into(), "2h".into());
        state.services.insert(db.id, db.clone().into());
        assert_eq!(timeout(&state, &task), Ok(TENANT_TIMEOUT_MAX * 2));
        assert_eq!(timeout_warning(&db.spec), None);

        let mut with_tenant = Cluster::with_consul_api();
        with_tenant.write(create_tenant("shop"));
        confine(&with_tenant.state, None, &mut db.spec);
        state.services.insert(db.id, db.clone().into());
        assert!(timeout(&state, &task).unwrap_err().to_string().contains("not isolated"));

        task.spec = db.spec.task.clone();
        assert_eq!(timeout(&state, &task), Ok(TENANT_TIMEOUT_MAX));
        assert!(timeout_warning(&db.spec).is_some());
    }
}
