//! The retained releases of all stacks.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::Timestamp;
use shoal_model::fields::VariantSince;
use shoal_model::one_off::Overrides;
use shoal_model::release::{Release, ReleaseFailure, ReleasePhase, ReleaseService, StepStatus};
use shoal_model::version::ShoalVersion;
use shoal_model::{Author, ContainerSpec, ReleaseId, TaskSpec};

use crate::difference::Difference;

/// A change to the releases of a stack. The rules and quotas of tenants apply to all writes of its
/// command, even if the leader proposes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "`Write` boxes it")]
pub enum ReleaseWrite {
    /// Adds a waiting release with the stack's next number, and supersedes the one that was
    /// waiting. Rejected if its ID or request ID exists, or if it needs a missing object.
    Submit(Release),
    /// Records the leader's work. Rejected if the release has ended, or if it would become the
    /// second active one of its stack.
    Progress(Progress),
    /// Ends a waiting release, or asks the leader to end an active one. Rejected if it has ended.
    Cancel { id: ReleaseId, by: Author },
    /// Removes all releases of a stack, and their jobs.
    RemoveAll { stack: String },
    /// Removes the releases, uploads and objects of a preview. Ignored for any other stack.
    RemovePreview {
        stack: String,
        /// Rejects the write if a release has renewed the preview in the meantime.
        only_if_expired: bool,
    },
    /// Makes the migrations of the volume's stacks due again, if they have run since its data was saved.
    DataRestored(#[serde(with = "VariantSince::<5>")] RestoredData),
}

/// A volume that has got all or some of its files from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredData {
    pub volume: String,
    /// When the backup was taken.
    pub at: Timestamp,
}

/// The changes to the status of a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub id: ReleaseId,
    /// The `Meta::revision` that the release must still have.
    pub since: u64,
    pub phase: Option<ReleasePhase>,
    /// Ignored if the release already has a failure.
    pub failure: Option<ReleaseFailure>,
    /// The steps that begin or change.
    pub steps: Vec<StepStatus>,
}

impl Progress {
    /// Returns a write that is based on `release`, and changes nothing yet.
    #[must_use]
    pub fn of(release: &Release) -> Self {
        Self { id: release.id, since: release.meta.revision, phase: None, failure: None, steps: Vec::new() }
    }
}

/// A part of the table in a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ReleaseRecord {
    /// One of the distinct services of a stack's releases. It precedes them.
    Service { stack: String, service: Arc<ReleaseService> },
    /// A release without its services, and their positions among those of its stack.
    Release { release: Box<Release>, services: Vec<u32> },
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Releases {
    by_id: OrdMap<ReleaseId, Arc<Release>>,
    services: OrdMap<String, StackServices>,
    /// An index by stack and number.
    by_number: OrdMap<(String, u32), ReleaseId>,
}

/// The distinct services of a stack's releases, so that each is stored and counted once.
#[derive(Debug, Clone, Default, Eq)]
struct StackServices(Vec<Arc<ReleaseService>>);

impl PartialEq for StackServices {
    fn eq(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.0.iter().zip(&other.0).all(|(a, b)| is_identical(a, b))
    }
}

impl Releases {
    /// The first version that has releases.
    pub const SINCE: ShoalVersion = ShoalVersion::new(0, 4);

    #[must_use]
    pub fn get(&self, id: ReleaseId) -> Option<&Arc<Release>> {
        self.by_id.get(&id)
    }

    /// Returns the releases of all stacks, ordered by ID.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Release>> {
        self.by_id.values()
    }

    /// Returns the active and the waiting releases of all stacks, ordered by ID.
    pub fn unfinished(&self) -> impl Iterator<Item = &Arc<Release>> {
        self.iter().filter(|release| !release.status.phase.is_finished())
    }

    /// Returns the stacks that have releases, in alphabetical order.
    pub fn stacks(&self) -> impl Iterator<Item = &str> {
        self.services.keys().map(String::as_str)
    }

    /// Returns the releases of a stack, oldest first.
    pub fn of_stack<'a>(
        &'a self,
        stack: &str,
    ) -> impl DoubleEndedIterator<Item = &'a Arc<Release>> + use<'a> {
        let numbers = self.by_number.range((stack.to_owned(), 0)..=(stack.to_owned(), u32::MAX));
        numbers.filter_map(|(_, id)| self.get(*id))
    }

    #[must_use]
    pub fn numbered(&self, stack: &str, number: u32) -> Option<&Arc<Release>> {
        self.of_stack(stack).find(|release| release.number == number)
    }

    /// Returns the release that was submitted with this request ID.
    #[must_use]
    pub fn requested(&self, stack: &str, request_id: u64) -> Option<&Arc<Release>> {
        self.of_stack(stack).find(|release| release.request_id == Some(request_id))
    }

    #[must_use]
    pub fn latest(&self, stack: &str) -> Option<&Arc<Release>> {
        self.of_stack(stack).next_back()
    }

    #[must_use]
    pub fn active(&self, stack: &str) -> Option<&Arc<Release>> {
        self.of_stack(stack).rfind(|release| release.status.phase.is_active())
    }

    #[must_use]
    pub fn waiting(&self, stack: &str) -> Option<&Arc<Release>> {
        self.latest(stack).filter(|release| release.status.phase == ReleasePhase::Waiting)
    }

    #[must_use]
    pub fn last_successful(&self, stack: &str) -> Option<&Arc<Release>> {
        self.of_stack(stack).rfind(|release| release.status.phase == ReleasePhase::Succeeded)
    }

    /// Returns the last successful release that precedes the one with this number.
    #[must_use]
    pub fn last_successful_before(&self, stack: &str, number: u32) -> Option<&Arc<Release>> {
        self.of_stack(stack).rfind(|it| it.number < number && it.status.phase == ReleasePhase::Succeeded)
    }

    /// Returns the releases of a stack that a limit may remove, oldest first. The newest one and the
    /// last two successful ones stay, so that failed attempts never displace the target of a rollback.
    pub fn evictable<'a>(&'a self, stack: &str) -> impl Iterator<Item = &'a Arc<Release>> + use<'a> {
        let successful = self.of_stack(stack).rev().filter(|it| it.status.phase == ReleasePhase::Succeeded);
        let kept: Vec<_> = successful.take(2).chain(self.latest(stack)).map(|it| it.id).collect();

        self.of_stack(stack).filter(move |it| it.status.phase.is_finished() && !kept.contains(&it.id))
    }

    /// Returns the distinct services of a stack's releases.
    #[must_use]
    pub fn services_of(&self, stack: &str) -> &[Arc<ReleaseService>] {
        self.services.get(stack).map_or(&[], |services| &services.0)
    }

    /// Returns the distinct task specs of all releases.
    pub fn task_specs(&self) -> impl Iterator<Item = &Arc<TaskSpec>> {
        self.services.values().flat_map(|services| &services.0).map(|service| &service.spec.task)
    }

    /// Returns the images that the `pre_start` commands of all releases name themselves.
    pub fn command_images(&self) -> impl Iterator<Item = ContainerSpec> {
        let services = self.services.values().flat_map(|services| &services.0);
        services.flat_map(|service| &service.pre_start).filter_map(Overrides::image_spec)
    }

    /// Adds a release, which from then on shares its services with the others of its stack.
    pub(crate) fn insert(&mut self, mut release: Release) {
        let StackServices(known) = self.services.entry(release.stack.clone()).or_default();
        for service in &mut release.services {
            match known.iter().find(|other| is_identical(other, service)) {
                Some(other) => *service = Arc::clone(other),
                None => known.push(Arc::clone(service)),
            }
        }

        self.put(Arc::new(release));
    }

    /// Stores a release whose services the table already has.
    pub(crate) fn put(&mut self, release: Arc<Release>) {
        self.by_number.insert((release.stack.clone(), release.number), release.id);
        self.by_id.insert(release.id, release);
    }

    pub(crate) fn remove(&mut self, release: &Release) {
        let stack = &release.stack;
        self.by_id.remove(&release.id);
        self.by_number.remove(&(stack.clone(), release.number));

        let used: Vec<_> = self.of_stack(stack).flat_map(|other| &other.services).collect();
        let mut kept = self.services_of(stack).to_vec();
        kept.retain(|service| used.iter().any(|other| Arc::ptr_eq(other, service)));
        if kept.is_empty() {
            self.services.remove(stack);
        } else {
            self.services.insert(stack.clone(), StackServices(kept));
        }
    }

    /// Adds the releases that `all` has for a stack.
    pub(crate) fn copy_stack(&mut self, all: &Self, stack: &str) {
        if let Some(services) = all.services.get(stack) {
            self.services.insert(stack.to_owned(), services.clone());
        }
        for release in all.of_stack(stack) {
            self.put(Arc::clone(release));
        }
    }

    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, ReleaseRecord> {
        let Self { by_id, services, by_number: _ } = self;

        let mut list = Difference::new();
        list.flat_map(services, &other.services, |stack, services| {
            services
                .0
                .iter()
                .map(move |it| ReleaseRecord::Service { stack: stack.clone(), service: it.clone() })
        });
        list.map(by_id, &other.by_id, |_, release| self.record_of(release));
        list
    }

    fn record_of(&self, release: &Release) -> ReleaseRecord {
        let known = self.services_of(&release.stack);
        let mut release = Box::new(release.clone());

        // Every service is known. Otherwise the record is rejected when it is read back.
        let positions = release.services.drain(..).map(|service| {
            let found = (0..).zip(known).find(|(_, other)| Arc::ptr_eq(other, &service));
            found.map_or(u32::MAX, |(position, _)| position)
        });
        let services = positions.collect();
        ReleaseRecord::Release { release, services }
    }

    /// Adds a record of a snapshot. The error is the ID of a release that lacks a service.
    pub(crate) fn restore(&mut self, record: ReleaseRecord) -> Result<(), ReleaseId> {
        match record {
            ReleaseRecord::Service { stack, service } => {
                self.services.entry(stack).or_default().0.push(service)
            }
            ReleaseRecord::Release { mut release, services } => {
                let known = self.services_of(&release.stack);
                let found: Option<Vec<_>> =
                    services.iter().map(|at| known.get(*at as usize).cloned()).collect();
                release.services = found.ok_or(release.id)?;
                self.put(release.into());
            }
        }
        Ok(())
    }
}

/// Returns whether one service can be stored in place of the other. `==` ignores the notation.
fn is_identical(a: &Arc<ReleaseService>, b: &Arc<ReleaseService>) -> bool {
    a == b && a.spec.task.notation.overrides == b.spec.task.notation.overrides
}
