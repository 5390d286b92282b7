//! Generic resources from the engine's `node-generic-resources` setting. Counts them by kind and
//! assigns named resources, such as individual GPUs, to tasks. Assignments are recorded in
//! container labels.

use std::collections::{BTreeMap, BTreeSet};

use bollard::Docker;
use bollard::models::{ContainerCreateBody, GenericResources};
use bollard::query_parameters::ListContainersOptionsBuilder;
use parking_lot::Mutex;
use shoal_agent::task::ControllerError;
use shoal_model::{Task, TaskId};

use crate::call::{INSPECT_TIMEOUT, within};
use crate::labels;

/// Prefix of the environment variable for each resource kind, as in Docker.
const ENV_PREFIX: &str = "DOCKER_RESOURCE_";

/// Named resources as pairs of kind and name.
pub(crate) type Names = BTreeSet<(String, String)>;

/// Returns the number of resources of each kind. Each named resource counts as one.
pub(crate) fn amounts(resources: GenericResources) -> BTreeMap<String, u64> {
    let mut amounts = BTreeMap::<String, u64>::new();
    for (kind, _) in names(&resources) {
        *amounts.entry(kind).or_default() += 1;
    }
    for counted in resources.into_iter().filter_map(|resource| resource.discrete_resource_spec) {
        let count = counted.value.and_then(|count| u64::try_from(count).ok()).unwrap_or_default();
        *amounts.entry(counted.kind.unwrap_or_default()).or_default() += count;
    }
    amounts
}

pub(crate) fn names(resources: &GenericResources) -> Names {
    let named = resources.iter().filter_map(|resource| resource.named_resource_spec.clone());
    named.filter_map(|named| Some((named.kind?, named.value?))).collect()
}

/// Picks free named resources in name order. Returns them and the task's environment variables,
/// which hold the names, or the count for unnamed kinds.
fn choose(
    wanted: &BTreeMap<String, u64>,
    there: &Names,
    taken: &Names,
) -> Result<(Names, Vec<String>), ControllerError> {
    let (mut chosen, mut env) = (Names::new(), Vec::new());
    for (kind, count) in wanted.iter().filter(|(_, count)| **count > 0) {
        let name = format!("{ENV_PREFIX}{}", kind.to_uppercase());
        if !there.iter().any(|(of, _)| of == kind) {
            env.push(format!("{name}={count}"));
            continue;
        }
        let free = there.difference(taken).filter(|(of, _)| of == kind);
        let own: Vec<_> = free.take(usize::try_from(*count).unwrap_or(usize::MAX)).cloned().collect();
        if (own.len() as u64) < *count {
            let why = format!(
                "not enough {kind}: {count} requested, {} available until another container exits",
                own.len()
            );
            return Err(ControllerError::Unavailable(why));
        }
        let values: Vec<&str> = own.iter().map(|(_, value)| value.as_str()).collect();
        env.push(format!("{name}={}", values.join(",")));
        chosen.extend(own);
    }
    Ok((chosen, env))
}

fn written(names: &Names) -> String {
    let pairs: Vec<String> = names.iter().map(|(kind, name)| format!("{kind}={name}")).collect();
    pairs.join(",")
}

fn read(label: &str) -> Names {
    let pairs = label.split(',').filter_map(|pair| pair.split_once('='));
    pairs.map(|(kind, name)| (kind.to_owned(), name.to_owned())).collect()
}

/// Resources reserved for containers that are still being created and so have no labels yet.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    to: Mutex<BTreeMap<TaskId, Names>>,
    assign_lock: tokio::sync::Mutex<()>,
}

/// Guard that holds a reservation until container creation succeeds or fails.
pub(crate) struct Reservation<'a>(&'a Reservations, TaskId);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.to.lock().remove(&self.1);
    }
}

impl Reservations {
    /// Assigns the task's reserved generic resources and adds them to the request's environment and
    /// labels.
    pub(crate) async fn assign(
        &self,
        docker: &Docker,
        task: &Task,
        body: &mut ContainerCreateBody,
    ) -> Result<Option<Reservation<'_>>, ControllerError> {
        let wanted = &task.spec.resources.reservations.generic;
        if wanted.is_empty() {
            return Ok(None);
        }
        let _choosing = self.assign_lock.lock().await;
        let info = within(INSPECT_TIMEOUT, docker.info()).await.map_err(crate::call::Failure::unavailable)?;
        let live = ["created", "restarting", "running", "paused"].map(str::to_owned).to_vec();
        let filters =
            [("label".to_owned(), vec![labels::RESOURCES.to_owned()]), ("status".to_owned(), live)].into();
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let listed = within(INSPECT_TIMEOUT, docker.list_containers(Some(options))).await;
        let mut taken: Names = self.to.lock().values().flatten().cloned().collect();
        for container in listed.map_err(crate::call::Failure::unavailable)? {
            taken.extend(read(container.labels.unwrap_or_default().get(labels::RESOURCES).map_or("", |l| l)));
        }
        let there = names(&info.generic_resources.unwrap_or_default());
        let (chosen, env) = choose(wanted, &there, &taken)?;
        body.env.get_or_insert_default().extend(env);
        if !chosen.is_empty() {
            body.labels.get_or_insert_default().insert(labels::RESOURCES.to_owned(), written(&chosen));
        }
        self.to.lock().insert(task.id, chosen);
        Ok(Some(Reservation(self, task.id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine() -> GenericResources {
        let json = r#"[{"NamedResourceSpec":{"Kind":"gpu","Value":"A"}},{"NamedResourceSpec":{"Kind":"gpu","Value":"B"}},
            {"DiscreteResourceSpec":{"Kind":"ssd","Value":3}}]"#;
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn named_resources_are_assigned_exclusively() {
        assert_eq!(amounts(engine()), [("gpu".to_owned(), 2), ("ssd".to_owned(), 3)].into());
        let there = names(&engine());
        let wanted = |gpus, ssds| [("gpu".to_owned(), gpus), ("ssd".to_owned(), ssds)].into();
        let (first, env) = choose(&wanted(1, 2), &there, &Names::new()).unwrap();
        assert_eq!(env, ["DOCKER_RESOURCE_GPU=A", "DOCKER_RESOURCE_SSD=2"]);
        let taken = read(&written(&first));
        assert_eq!(taken, first);
        assert_eq!(choose(&wanted(1, 0), &there, &taken).unwrap().1, ["DOCKER_RESOURCE_GPU=B"]);
        assert!(matches!(choose(&wanted(2, 0), &there, &taken), Err(ControllerError::Unavailable(_))));
    }
}
