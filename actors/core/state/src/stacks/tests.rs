use proptest::prelude::*;
use shoal_model::labels::STACK_LABEL;
use shoal_model::release::{Input, StepStatus};
use shoal_model::variables::{PROJECT, Usage, Variable, Variables};
use shoal_model::{Author, EngineNetwork, MountKind, ReleaseId, ServiceId, TaskSpec, Timestamp};

use super::*;
use crate::auth::tests::create_tenant;
use crate::releases::{Progress, ReleaseWrite};
use crate::store::{ApplyError, Expect};
use crate::testkit::{self, Cluster};

const STACK: &str = "shop";

fn service(key: &str, id: u128) -> ReleaseService {
    let spec = ServiceSpec {
        labels: [(STACK_LABEL.into(), STACK.into())].into(),
        task: Arc::new(TaskSpec { engine_network: Some(EngineNetwork::None), ..TaskSpec::default() }),
        ..testkit::service(id, &format!("{STACK}_{key}")).spec
    };
    ReleaseService::new(key, ServiceId::from_u128(id), spec)
}

fn release(cluster: &mut Cluster, settings: ProjectSettings) -> Release {
    let id = ReleaseId::from_u128(cluster.next_id());
    Release {
        project: Some(settings.into()),
        ..Release::new(id, STACK, Author::Cluster, vec![service("web", 1)])
    }
}

/// Returns the write that sets one variable, on the basis of the current record.
fn setting(cluster: &Cluster, name: &str, value: &str, release: Option<ReleaseId>) -> Write {
    let record = record(&cluster.state, STACK);
    let mut variables = Variables::clone(&record.variables);
    variables.set(&Key::new(PROJECT, name), Some(Variable { value: value.into(), is_override: false }));

    StackWrite::Variables {
        stack: STACK.into(),
        version: record.version,
        variables: variables.into(),
        release,
    }
    .into()
}

fn submit(cluster: &mut Cluster, password: &str, settings: ProjectSettings) -> ReleaseId {
    let release = release(cluster, settings);
    let id = release.id;

    cluster.write_all(vec![
        setting(cluster, "PASSWORD", password, Some(id)),
        ReleaseWrite::Submit(release).into(),
    ]);
    id
}

fn enter(cluster: &mut Cluster, id: ReleaseId, phase: ReleasePhase) {
    let progress = Progress { phase: Some(phase), ..Progress::of(cluster.state.releases.get(id).unwrap()) };
    cluster.write(ReleaseWrite::Progress(progress).into());
}

fn deploy(cluster: &mut Cluster, password: &str, settings: ProjectSettings, result: ReleasePhase) {
    let id = submit(cluster, password, settings);
    enter(cluster, id, ReleasePhase::Running);
    enter(cluster, id, result);
}

fn deployed(password: &str) -> Cluster {
    let mut cluster = Cluster::at(Timestamp(1));
    deploy(&mut cluster, password, ProjectSettings::default(), ReleasePhase::Succeeded);
    cluster
}

fn value(state: &State, name: &str) -> Option<String> {
    record(state, STACK).variables.value(&Key::new(PROJECT, name)).map(str::to_owned)
}

fn with_values(value: &str) -> ProjectSettings {
    let values = std::collections::BTreeMap::from([("web".to_owned(), value.to_owned())]);
    ProjectSettings { routes: values.clone(), backups: values, ..ProjectSettings::default() }
}

#[test]
fn only_a_successful_release_changes_the_variables() {
    for (result, expected) in
        [(ReleasePhase::Succeeded, "new"), (ReleasePhase::Failed, "old"), (ReleasePhase::RolledBack, "old")]
    {
        let mut cluster = deployed("old");
        deploy(&mut cluster, "new", ProjectSettings::default(), result);

        assert_eq!(value(&cluster.state, "PASSWORD").unwrap(), expected, "{result:?}");
        assert!(record(&cluster.state, STACK).fallbacks.is_empty());
    }
}

#[test]
fn edit_of_an_outdated_version_is_rejected() {
    let mut cluster = deployed("old");
    let [first, second] = ["A", "B"].map(|name| setting(&cluster, name, "1", None));

    cluster.write(first.clone());

    assert_eq!(cluster.try_write(second), Err(ApplyError::OutdatedVariables { stack: STACK.into() }));
    assert_eq!(cluster.try_write(first), Ok(()), "a repeated request should succeed");
}

#[test]
fn release_that_was_rolled_back_leaves_its_backups_but_not_its_routes() {
    for (result, expected) in
        [(ReleasePhase::RolledBack, "old"), (ReleasePhase::Failed, "new"), (ReleasePhase::Succeeded, "new")]
    {
        let mut cluster = Cluster::at(Timestamp(1));
        deploy(&mut cluster, "", with_values("old"), ReleasePhase::Succeeded);
        deploy(&mut cluster, "", with_values("new"), result);

        let settings = settings(&cluster.state, STACK).unwrap();
        assert_eq!(settings.routes["web"], expected);
        assert_eq!(settings.backups["web"], "new");
    }
}

#[test]
fn record_outlives_the_releases_until_it_is_removed() {
    let mut cluster = Cluster::at(Timestamp(1));
    deploy(&mut cluster, "old", with_values("daily"), ReleasePhase::Succeeded);
    let remove = || Write::from(StackWrite::Remove { stack: STACK.into() });

    assert_eq!(cluster.try_write(remove()), Err(ApplyError::StackInUse { stack: STACK.into() }));

    cluster.write(ReleaseWrite::RemoveAll { stack: STACK.into() }.into());
    assert_eq!(value(&cluster.state, "PASSWORD").unwrap(), "old");
    assert_eq!(*settings(&cluster.state, STACK).unwrap(), with_values("daily"));

    cluster.write(remove());
    assert!(record(&cluster.state, STACK).is_empty());
}

/// Ends a release with a volume and this password, which leaves its service in `step`.
fn fail(cluster: &mut Cluster, password: &str, step: StepPhase) {
    let key = Key::new(PROJECT, "PASSWORD");
    let mut variables = Variables::default();
    variables.set(&key, Some(Variable { value: password.into(), is_override: false }));
    let input = Input { files: None, variables, usage: Usage { keys: [key].into(), ..Usage::default() } };

    let mut release = Release { input: Some(input.into()), ..release(cluster, ProjectSettings::default()) };
    let task = Arc::make_mut(&mut Arc::make_mut(&mut release.services[0]).spec.task);
    task.container.mounts.push(testkit::data_mount(MountKind::Volume, "shop_data"));

    let id = release.id;
    cluster.write_all(vec![
        setting(cluster, "PASSWORD", password, Some(id)),
        ReleaseWrite::Submit(release).into(),
    ]);

    let steps = vec![StepStatus::new("shop_web", StepKind::Deploy, step, StepChange::Updated)];
    let progress = Progress::of(cluster.state.releases.get(id).unwrap());
    cluster.write(
        ReleaseWrite::Progress(Progress { phase: Some(ReleasePhase::Failed), steps, ..progress }).into(),
    );
}

#[test]
fn variable_is_pending_while_a_failed_release_has_left_another_value() {
    for (step, expected) in [(StepPhase::RolledBack, 0), (StepPhase::Kept, 1), (StepPhase::Failed, 1)] {
        let mut cluster = deployed("old");
        fail(&mut cluster, "new", step);

        assert_eq!(pending_variables(&cluster.state, STACK).len(), expected, "{step:?}");
    }
}

#[test]
fn removal_keeps_the_password_of_a_first_release_that_has_failed() {
    let mut cluster = Cluster::at(Timestamp(1));
    fail(&mut cluster, "initial", StepPhase::Succeeded);
    assert_eq!(value(&cluster.state, "PASSWORD"), None);

    cluster.write(ReleaseWrite::RemoveAll { stack: STACK.into() }.into());
    assert_eq!(value(&cluster.state, "PASSWORD").unwrap(), "initial");
}

#[test]
fn only_the_owner_reads_or_writes_a_record() {
    let mut cluster = deployed("old");
    cluster.write_all(vec![create_tenant(STACK), create_tenant("blog")]);

    for (tenant, is_owner) in [("blog", false), (STACK, true)] {
        assert_eq!(value(&cluster.state.view_of([tenant]), "PASSWORD").is_some(), is_owner);

        let write = setting(&cluster, "A", "1", None);
        assert_eq!(cluster.try_commit(vec![Expect::Tenant(tenant.into())], vec![write]).is_ok(), is_owner);
    }
}

#[test]
fn new_owner_keeps_the_releases_that_it_could_have_made() {
    let mut cluster = deployed("old");

    let mut privileged = release(&mut cluster, ProjectSettings::default());
    Arc::make_mut(&mut Arc::make_mut(&mut privileged.services[0]).spec.task).engine_network =
        Some(EngineNetwork::Host);
    let id = privileged.id;
    cluster.write(ReleaseWrite::Submit(privileged).into());
    enter(&mut cluster, id, ReleasePhase::Running);
    enter(&mut cluster, id, ReleasePhase::Succeeded);

    deploy(&mut cluster, "new", ProjectSettings::default(), ReleasePhase::Succeeded);
    cluster.write(create_tenant(STACK));

    assert_eq!(Vec::from_iter(cluster.state.releases.of_stack(STACK).map(|it| it.number)), [1, 3]);
    assert_eq!(value(&cluster.state, "PASSWORD").unwrap(), "new");
}

#[test]
fn undone_release_declares_no_services() {
    let mut cluster = deployed("old");
    let keys = |cluster: &Cluster| {
        BTreeSet::from_iter(declared_services(&cluster.state, STACK).map(|it| it.key.clone()))
    };

    let mut next = release(&mut cluster, ProjectSettings::default());
    next.services.push(service("db", 2).into());
    let id = next.id;

    cluster.write(ReleaseWrite::Submit(next).into());
    assert_eq!(keys(&cluster), ["db".to_owned(), "web".to_owned()].into());

    enter(&mut cluster, id, ReleasePhase::Running);
    enter(&mut cluster, id, ReleasePhase::RolledBack);
    assert_eq!(keys(&cluster), ["web".to_owned()].into());
}

proptest! {
    /// The actions submit a release, edit another variable, or end the oldest release.
    #[test]
    fn failed_releases_undo_their_own_values_and_no_edit(actions in prop::collection::vec(0..4u8, 0..12)) {
        let mut cluster = deployed("first");
        let (mut password, mut edited) = ("first".to_owned(), None);
        let mut passwords = std::collections::BTreeMap::new();

        for (index, action) in actions.into_iter().chain([3, 3]).enumerate() {
            let text = index.to_string();
            let oldest = cluster.state.releases.of_stack(STACK).find(|it| !it.status.phase.is_finished()).map(|it| it.id);

            match (action, oldest) {
                (0, _) => {
                    let id = submit(&mut cluster, &text, ProjectSettings::default());
                    passwords.insert(id, text);
                    if oldest.is_none() {
                        enter(&mut cluster, id, ReleasePhase::Running);
                    }
                }
                (1, _) => {
                    cluster.write(setting(&cluster, "EDITED", &text, None));
                    edited = Some(text);
                }
                (_, None) => {}
                (_, Some(id)) => {
                    enter(&mut cluster, id, ReleasePhase::Running);
                    enter(&mut cluster, id, if action == 2 { ReleasePhase::Succeeded } else { ReleasePhase::RolledBack });
                    if action == 2 {
                        password.clone_from(&passwords[&id]);
                    }
                }
            }
        }

        prop_assert_eq!(value(&cluster.state, "PASSWORD"), Some(password));
        prop_assert_eq!(value(&cluster.state, "EDITED"), edited);
    }
}
