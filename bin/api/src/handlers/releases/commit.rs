//! Admits a converted release, and commits it with its networks, secrets and configs.

use hyper::StatusCode;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use shoal_api_types::v1;
use shoal_control::release_admission::{AdmittedRelease, admit_release, unchanged_release};
use shoal_model::labels::SCALE;
use shoal_model::problems::{Object, Problem, ProblemKind};
use shoal_model::release::Release;
use shoal_model::variables::Variables;
use shoal_model::{ObjectId, ReleaseId};
use shoal_state::releases::ReleaseWrite;
use shoal_state::stacks::{self, StackWrite};
use shoal_state::store::{Expect, State, Write};
use shoal_wire::codec;

use super::error::SubmitError;
use crate::access::redact::audience;
use crate::commit::CHANGE_BYTES_MAX;
use crate::context::Context;
use crate::convert::release::release_json;
use crate::http::error::HttpError;
use crate::{audit, clock};

/// Space that is reserved for the audit record of each write.
const RECORD_BYTES: usize = 1 << 10;

/// An admitted release whose images are resolved.
pub(super) struct Prepared {
    pub(super) release: Release,
    /// The writes of its networks, secrets and configs.
    pub(super) setup: Vec<Write>,
    /// The client's view of the state after `setup`.
    pub(super) state: State,
    /// The number that the stack's newest release must have.
    pub(super) expected_release: Option<u32>,
    /// The stack's variables from now on, and the version that they replace.
    pub(super) variables: Option<(Variables, u64)>,
    /// Whether the release is stored even if the stack already matches it.
    pub(super) is_forced: bool,
    pub(super) warnings: Vec<String>,
}

/// Runs [`admit_release`] on a blocking thread, and records a denial.
pub(super) async fn admit(
    context: &Context,
    state: &State,
    release: &Release,
) -> Result<AdmittedRelease, SubmitError> {
    // A request can be far larger than a release, and each `pre_start` command copies its service.
    checked_size(&Write::from(ReleaseWrite::Submit(release.clone())))?;

    let tenant = context.tenant_for(state.tenants().of_stack(&release.stack)).map(str::to_owned);
    let mut rng = StdRng::seed_from_u64(context.with_rng(|rng| rng.next_u64()));
    let (copy, tried) = (state.clone(), release.clone());

    let work = Box::new(move || admit_release(&copy, tenant.as_deref(), &tried, clock::now(), &mut rng));
    let decided = context.server.plan_queue.run_blocking(context.restricted_user(), work).await;
    let decided =
        decided.map_err(|error| HttpError::internal(format!("failed to check the release: {error}")))?;

    decided.map_err(SubmitError::from).inspect_err(|error| {
        let HttpError { status, message } = error.summary();
        if status == StatusCode::FORBIDDEN {
            context.record_denial(message);
        }
    })
}

impl Prepared {
    /// Commits the release, unless the stack already matches it.
    pub(super) async fn commit(self, context: &Context) -> Result<v1::ReleaseAccepted, SubmitError> {
        let unchanged = unchanged_release(&self.state, &self.release).filter(|_| !self.is_forced);

        let mut groups = Vec::from_iter(self.setup.iter().map(|write| vec![write.clone()]));
        if unchanged.is_none() {
            self.check_other_owners(context).await?;
            groups.push(
                self.variables_write(Some(self.release.id)).into_iter().chain([self.submission()]).collect(),
            );
        } else {
            groups.extend(self.variables_write(None).map(|write| vec![write]));
        }

        for batch in batches(groups)? {
            let mut expects = self.plan_preconditions(context);
            if let (Some(number), Some(Write::Release(_))) = (self.expected_release, batch.last()) {
                expects.push(Expect::LatestRelease { stack: self.release.stack.clone(), number });
            }
            context.propose(expects, batch).await?;
        }

        let release = match unchanged {
            Some(release) => release_json(&self.state, release, audience(context)),
            None => read_back(context, self.release.id).await?,
        };
        // Nothing has changed since that release, so what it has observed still applies.
        let steps = unchanged.into_iter().flat_map(|release| &release.status.steps);
        let observed: Vec<_> =
            steps.filter_map(|it| Some(format!("{}: {}", it.service, it.warning.as_ref()?))).collect();

        Ok(v1::ReleaseAccepted {
            release,
            is_unchanged: unchanged.is_some(),
            outages: unchanged.map(|release| outages(context, &self.state, release)).unwrap_or_default(),
            created: self.setup.iter().filter_map(audit::created_name).collect(),
            warnings: self.warnings.into_iter().chain(observed).collect(),
        })
    }

    /// Without a release, there is a write only if the variables change.
    fn variables_write(&self, release: Option<ReleaseId>) -> Option<Write> {
        let (variables, version) = self.variables.clone()?;
        let stack = self.release.stack.clone();

        let is_needed = release.is_some() || *stacks::record(&self.state, &stack).variables != variables;
        is_needed
            .then(|| StackWrite::Variables { stack, version, variables: variables.into(), release }.into())
    }

    /// The state machine assigns the number. A saved plan uses the expected one to detect that
    /// another release came first.
    fn submission(&self) -> Write {
        let number = self.state.releases().latest(&self.release.stack).map_or(1, |it| it.number + 1);
        ReleaseWrite::Submit(Release { number, ..self.release.clone() }).into()
    }

    /// Repeats the admission of a deployer's release on the whole state, because its view has
    /// neither the ports of other owners nor the state's size.
    async fn check_other_owners(&self, context: &Context) -> Result<(), SubmitError> {
        if !context.is_deployer() || context.dry_run.is_some() {
            return Ok(());
        }

        let mut whole = context.server.node.state().map_err(HttpError::from)?;
        let setup = context.command(Vec::new(), self.setup.clone());
        whole.apply(whole.applied() + 1, 0, setup).map_err(HttpError::from)?;
        admit(context, &whole, &self.release).await.map(drop)
    }

    /// Makes a saved plan depend on the services that it would leave alone, whose later changes it
    /// would undo unseen. The cluster itself keeps changing autoscaled and scheduled ones.
    fn plan_preconditions(&self, context: &Context) -> Vec<Expect> {
        if context.dry_run.is_none() {
            return Vec::new();
        }

        let existing = self.release.services.iter().filter_map(|it| self.state.service_named(&it.spec.name));
        let stable = existing.filter(|it| !it.spec.is_scheduled() && !SCALE.is_set(&it.spec.labels));
        stable.map(|service| Expect::Exists(ObjectId::Service(service.id))).collect()
    }
}

/// Returns the problems of the routes to a release's services.
fn outages(context: &Context, state: &State, release: &Release) -> Vec<String> {
    let is_own = |problem: &Problem| match problem.subject.object() {
        Object::Service(name) => release.service_named(name).is_some(),
        _ => false,
    };

    let mut problems = context.api.problems(state, clock::now());
    problems
        .retain(|it| matches!(it.kind, ProblemKind::RouteFailing | ProblemKind::RouteInvalid) && is_own(it));
    problems.iter().map(|problem| format!("{} {}", problem.sentence(), problem.remedy())).collect()
}

/// Returns the encoded size of a write, and rejects a release that does not fit in one command.
fn checked_size(write: &Write) -> Result<usize, HttpError> {
    let bytes = codec::size(write).map_err(|error| HttpError::internal(error.to_string()))?;
    if bytes > CHANGE_BYTES_MAX && matches!(write, Write::Release(_)) {
        return Err(HttpError::invalid(format!(
            "invalid release of {bytes} bytes: expected at most {CHANGE_BYTES_MAX} without its secrets and \
             configs. Split the stack"
        )));
    }
    Ok(bytes)
}

/// Combines groups of writes into as few commands as the Raft log allows.
fn batches(groups: Vec<Vec<Write>>) -> Result<Vec<Vec<Write>>, HttpError> {
    let mut batches: Vec<Vec<Write>> = Vec::new();
    let mut used = 0;

    for group in groups {
        let bytes =
            group.iter().map(|it| Ok(checked_size(it)? + RECORD_BYTES)).sum::<Result<usize, HttpError>>()?;
        used += bytes;
        match batches.last_mut() {
            Some(batch) if used <= CHANGE_BYTES_MAX => batch.extend(group),
            _ => {
                batches.push(group);
                used = bytes;
            }
        }
    }
    Ok(batches)
}

async fn read_back(context: &Context, id: ReleaseId) -> Result<v1::Release, HttpError> {
    let (state, release) = context.committed_release(id).await?;
    Ok(release_json(&state, &release, audience(context)))
}
