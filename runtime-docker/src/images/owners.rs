//! Stores for whom this node has added each image to its engine. [`shoal_agent::image::owners`] has
//! the rules.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bollard::Docker;
use bollard::query_parameters::ListContainersOptionsBuilder;
use parking_lot::Mutex;
use shoal_agent::image::owners::{ImageOwners, LocalImageFacts, Pull, is_service_of};
use shoal_agent::task::{ControllerError, Progress};
use shoal_model::{ImageUser, RegistryAuth};

use super::cleanup::{list_images, now};
use super::pull::{self, PullError};
use super::{Images, Inspected, id_of, inspect};
use crate::call::{Failure, INSPECT_TIMEOUT, within};
use crate::durable::Stored;
use crate::labels;

/// How often the records of removed images are dropped.
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct Owners {
    records: Stored<ImageOwners>,
    /// The unfinished pulls that this process is still waiting for.
    running: Mutex<Vec<Pull>>,
    pruned_at: Mutex<Option<Instant>>,
}

impl Owners {
    /// Loads `file`. If it is unusable, tenants prove their access to fetched images again.
    pub(crate) fn open(file: PathBuf) -> Self {
        Self { records: Stored::open(file), ..Self::default() }
    }

    /// Changes the records, and returns once they are durable.
    pub(super) async fn change(&self, change: impl FnOnce(&mut ImageOwners)) -> Result<(), ControllerError> {
        change(&mut self.records.lock());

        self.records.save().await.map_err(|error| {
            ControllerError::Unavailable(format!("failed to record the owner of an image: {error}"))
        })
    }

    /// Drops the records of removed images. Does nothing if called too soon.
    pub(crate) async fn prune(&self, docker: &Docker) -> Result<(), ControllerError> {
        let is_recent = self.pruned_at.lock().is_some_and(|at| at.elapsed() < PRUNE_INTERVAL);
        if is_recent || self.records.lock().is_empty() {
            return Ok(());
        }
        *self.pruned_at.lock() = Some(Instant::now());

        let listed_at = now();
        let stored = list_images(docker).await.map_err(Failure::unavailable)?;
        self.change(|records| records.forget_missing(|id| stored.contains_key(id), listed_at)).await
    }
}

/// Marks a pull as running until it is dropped.
struct RunningPull<'a> {
    owners: &'a Owners,
    pull: &'a Pull,
}

impl<'a> RunningPull<'a> {
    fn new(owners: &'a Owners, pull: &'a Pull) -> Self {
        owners.running.lock().push(pull.clone());
        Self { owners, pull }
    }
}

impl Drop for RunningPull<'_> {
    fn drop(&mut self) {
        remove_one(&mut self.owners.running.lock(), self.pull);
    }
}

fn remove_one(pulls: &mut Vec<Pull>, pull: &Pull) {
    if let Some(at) = pulls.iter().position(|it| it == pull) {
        pulls.remove(at);
    }
}

impl Images {
    pub(super) fn facts(&self, image: &Inspected) -> LocalImageFacts {
        LocalImageFacts {
            id: image.id.clone(),
            references: image.references.clone(),
            build_stack: image.build_stack.clone(),
            was_fetched: self.cleanup.as_ref().is_some_and(|cleanup| cleanup.has_fetched(&image.id)),
        }
    }

    /// Returns whether `user` may run an image of the engine by its name or ID.
    pub(crate) async fn permits(
        &self,
        docker: &Docker,
        image: &Inspected,
        user: &ImageUser,
    ) -> Result<bool, ControllerError> {
        let ImageUser::Tenant(stacks) = user else { return Ok(true) };

        self.record_unfinished(docker, None).await?;
        let facts = self.facts(image);
        if self.owners.records.lock().permits(&facts, user) {
            return Ok(true);
        }

        // A stack keeps its images when a tenant adopts it, and when its node is upgraded from a
        // version without records, even if its registry credentials have expired since.
        let filters = [("ancestor".to_owned(), vec![image.id.clone()])].into();
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let users = within(INSPECT_TIMEOUT, docker.list_containers(Some(options))).await;
        let is_in_use = users.map_err(Failure::unavailable)?.iter().any(|container| {
            let service = container.labels.as_ref().and_then(labels::workload_name);
            container.image_id.as_ref() == Some(&image.id)
                && service.is_some_and(|it| is_service_of(stacks, it))
        });

        if is_in_use {
            self.owners.change(|records| records.grant(&image.id, user, now())).await?;
        }
        Ok(is_in_use)
    }

    /// Restricts the images that pulls other than `own` have added, but not recorded so far. No
    /// tenant gets them here, because the successful pull of a name can have been another party's.
    async fn record_unfinished(&self, docker: &Docker, own: Option<&Pull>) -> Result<(), ControllerError> {
        let mut unfinished = self.owners.records.lock().unfinished.clone();
        own.into_iter().for_each(|own| remove_one(&mut unfinished, own));

        for pull in unfinished {
            let has_ended = !self.owners.running.lock().contains(&pull);
            let image = inspect(docker, &pull.name).await?.map(|image| self.facts(&image));

            let recording = self.owners.change(|records| {
                if let Some(image) = image {
                    records.record_unverified_pull(&pull, &image, now());
                }
                if has_ended {
                    remove_one(&mut records.unfinished, &pull);
                }
            });
            recording.await?;
        }
        Ok(())
    }

    /// Pulls `name`, and records that `user` may run the image.
    pub(super) async fn pull_for(
        &self,
        docker: &Docker,
        name: &str,
        auth: Option<&RegistryAuth>,
        user: &ImageUser,
        progress: &Progress,
    ) -> Result<(), PullError> {
        // An earlier pull of the name would otherwise look like an administrator's.
        self.record_unfinished(docker, None).await?;

        let pull = Pull {
            name: name.to_owned(),
            has_credentials: auth.is_some(),
            earlier_id: id_of(docker, name).await?,
            earlier_ids: list_images(docker).await.map_err(Failure::unavailable)?.into_keys().collect(),
        };
        let running = RunningPull::new(&self.owners, &pull);
        if pull.has_credentials {
            self.owners.change(|records| records.unfinished.push(pull.clone())).await?;
        }

        let result = Box::pin(self.pull_and_record(docker, &pull, auth, user, progress)).await;
        drop(running);
        result.and(self.record_unfinished(docker, None).await.map_err(PullError::from))
    }

    async fn pull_and_record(
        &self,
        docker: &Docker,
        pull: &Pull,
        auth: Option<&RegistryAuth>,
        user: &ImageUser,
        progress: &Progress,
    ) -> Result<(), PullError> {
        pull::pull(docker, &pull.name, auth, progress).await?;
        self.record_unfinished(docker, Some(pull)).await?;
        let Some(image) = inspect(docker, &pull.name).await? else { return Ok(()) };
        let image = self.facts(&image);

        let was_cached = self.owners.records.lock().was_cached(pull, &image);
        if was_cached {
            self.owners.change(|records| records.record_unverified_pull(pull, &image, now())).await?;
            if self.owners.records.lock().permits(&image, user) {
                return Ok(());
            }
            pull::require_access(docker, &pull.name, auth).await?;
        }
        Ok(self.owners.change(|records| records.record_pull(pull, user, &image, now())).await?)
    }
}
