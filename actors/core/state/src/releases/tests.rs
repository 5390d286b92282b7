use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::{MIN_VERSION, ROTATED_BY, STACK_LABEL};
use shoal_model::release::{FailureCause, ProjectSettings, RELEASES_MAX, ReleasePhase, ReleaseService};
use shoal_model::{
    AuditRecord, Author, Content, ContentId, ContentKind, ContentSpec, EngineNetwork, Grant, JoinTokens,
    Meta, ReleaseId, Secret, Service, ServiceId, ServiceSpec, Timestamp, UpdateState, UpdateStatus,
};

use super::*;
use crate::apply::Restoration;
use crate::auth::tests::create_tenant;
use crate::rollback::{Scope, restored_spec, with_manual_rotations};
use crate::store::{ApplyError, Expect};
use crate::tenancy::{Quota, Tenant};
use crate::testkit::{self, Cluster};

const WEB: ServiceId = ServiceId::from_u128(1);
const DB: ServiceId = ServiceId::from_u128(2);

/// Returns a cluster with the first version of the secret `shop_key`.
fn cluster() -> Cluster {
    let mut cluster = Cluster::at(Timestamp(1));
    cluster.write(secret(1, "stack"));
    cluster
}

/// Creates a version of `shop_key`, whose number is also its ID.
fn secret(version: u128, rotated_by: &str) -> Write {
    let spec = ContentSpec {
        kind: ContentKind::Secret,
        name: if version == 1 { "shop_key".into() } else { format!("shop_key.{version}") },
        labels: [(STACK_LABEL.into(), "shop".into()), (ROTATED_BY.key.into(), rotated_by.into())].into(),
        is_template: false,
        data: Secret(vec![1]),
    };
    Write::ContentCreate(Box::new(Content { meta: Meta::default(), id: ContentId::from_u128(version), spec }))
}

fn versions(cluster: &Cluster) -> Vec<u128> {
    cluster.state.contents(ContentKind::Secret).map(|it| it.id.as_u128()).collect()
}

fn spec(name: &str) -> ServiceSpec {
    ServiceSpec {
        labels: [(STACK_LABEL.into(), "shop".into())].into(),
        task: Arc::new(TaskSpec { engine_network: Some(EngineNetwork::None), ..TaskSpec::default() }),
        ..testkit::service(0, name).spec
    }
}

fn web(image: u128, secret: u128) -> ServiceSpec {
    let mut spec = spec("shop_web");
    let container = &mut Arc::make_mut(&mut spec.task).container;
    container.image = format!("web:{image}");
    container.grants.push(Grant {
        kind: ContentKind::Secret,
        content: ContentId::from_u128(secret),
        name: if secret == 1 { "shop_key".into() } else { format!("shop_key.{secret}") },
        target: "key".into(),
        uid: 0,
        gid: 0,
        mode: 0o444,
    });
    spec
}

fn release(cluster: &mut Cluster, web: ServiceSpec) -> Release {
    let services = vec![ReleaseService::new("web", WEB, web), ReleaseService::new("db", DB, spec("shop_db"))];
    Release::new(ReleaseId::from_u128(cluster.next_id()), "shop", Author::Cluster, services)
}

fn submit(cluster: &mut Cluster, web: ServiceSpec) {
    let release = release(cluster, web);
    cluster.write(ReleaseWrite::Submit(release).into());
}

/// Returns the write that moves the latest release to `phase`.
fn entering(cluster: &Cluster, phase: ReleasePhase) -> Write {
    let latest = cluster.state.releases.latest("shop").unwrap();
    ReleaseWrite::Progress(Progress { phase: Some(phase), ..Progress::of(latest) }).into()
}

fn run_until(cluster: &mut Cluster, web: ServiceSpec, phase: ReleasePhase) {
    submit(cluster, web);
    cluster.write(entering(cluster, ReleasePhase::Running));
    cluster.write(entering(cluster, phase));
}

fn phases(state: &State) -> Vec<ReleasePhase> {
    state.releases.of_stack("shop").map(|it| it.status.phase).collect()
}

/// Creates or updates a service, and retains the revision.
fn put(cluster: &mut Cluster, id: ServiceId, spec: ServiceSpec) {
    let write = match cluster.state.service(id) {
        Some(_) => Write::ServiceSpec(id, spec),
        None => Write::ServiceCreate(Box::new(Service::new(id, spec))),
    };
    cluster.write_all(vec![write, Write::audit(ObjectId::Service(id), AuditRecord::by_cluster("changed"))]);
}

#[test]
fn newer_release_supersedes_the_waiting_one_and_awaits_the_active_one() {
    let mut cluster = cluster();
    run_until(&mut cluster, web(1, 1), ReleasePhase::Running);
    submit(&mut cluster, web(2, 1));
    submit(&mut cluster, web(3, 1));

    assert!(cluster.try_write(entering(&cluster, ReleasePhase::Running)).is_err());
    assert_eq!(
        phases(&cluster.state),
        [ReleasePhase::Running, ReleasePhase::Superseded, ReleasePhase::Waiting]
    );
    assert_eq!(cluster.state.needs(), Releases::SINCE);
}

#[test]
fn retried_submission_is_not_a_second_release() {
    let mut cluster = cluster();
    let first = Release { request_id: Some(7), ..release(&mut cluster, web(1, 1)) };
    let retry = Release { request_id: Some(7), ..release(&mut cluster, web(1, 1)) };
    let exists = ApplyError::Exists(ObjectId::Release(first.id));

    cluster.write(ReleaseWrite::Submit(first).into());
    assert_eq!(cluster.try_write(ReleaseWrite::Submit(retry).into()), Err(exists));
}

#[test]
fn progress_that_missed_a_cancellation_is_rejected() {
    let mut cluster = cluster();
    run_until(&mut cluster, web(1, 1), ReleasePhase::Running);
    let outdated = entering(&cluster, ReleasePhase::Succeeded);

    cluster.write(ReleaseWrite::Cancel { id: ReleaseId::from_u128(1), by: Author::Cluster }.into());
    assert!(matches!(cluster.try_write(outdated), Err(ApplyError::OutOfSequence(_))));
}

#[test]
fn history_keeps_successful_releases_and_stores_each_service_once() {
    let mut cluster = cluster();
    for image in 1..=15 {
        let phase = if image <= 3 { ReleasePhase::Succeeded } else { ReleasePhase::Failed };
        run_until(&mut cluster, web(image, 1), phase);
        assert_eq!(State::from_records(cluster.state.records()).unwrap(), cluster.state);
    }

    let releases = cluster.state.releases();
    assert!(releases.of_stack("shop").map(|it| it.number).eq((2..=3).chain(8..=15)));
    assert_eq!(releases.services_of("shop").len(), RELEASES_MAX + 1);
}

#[test]
fn removing_services_one_by_one_stops_the_releases_and_then_removes_them() {
    let mut cluster = cluster();
    put(&mut cluster, WEB, web(1, 1));
    put(&mut cluster, DB, spec("shop_db"));
    run_until(&mut cluster, web(2, 1), ReleasePhase::Running);
    submit(&mut cluster, web(3, 1));

    cluster.write(Write::ServiceRemove(WEB));
    let active = cluster.state.releases.active("shop").unwrap();
    assert_eq!(active.status.failure.as_ref().unwrap().cause, FailureCause::Removed);
    assert_eq!(phases(&cluster.state), [ReleasePhase::Running, ReleasePhase::Failed]);

    cluster.write(Write::ServiceRemove(DB));
    assert_eq!(cluster.state.releases, Releases::default());
    cluster.write(Write::ContentRemove(ContentId::from_u128(1)));
}

#[test]
fn stack_without_services_is_removed_with_its_other_objects() {
    let mut cluster = cluster();
    run_until(&mut cluster, web(1, 1), ReleasePhase::Failed);

    cluster.write(Write::ContentRemove(ContentId::from_u128(1)));
    assert_eq!(cluster.state.releases, Releases::default());
}

#[test]
fn only_an_unfinished_release_prevents_the_removal_of_a_secret() {
    let mut cluster = cluster();
    put(&mut cluster, DB, spec("shop_db"));
    submit(&mut cluster, web(1, 1));
    let removal = Write::ContentRemove(ContentId::from_u128(1));
    assert!(matches!(cluster.try_write(removal.clone()), Err(ApplyError::ContentInUse { .. })));

    cluster.write(entering(&cluster, ReleasePhase::Succeeded));
    assert_eq!(cluster.try_write(removal), Ok(()));
}

#[test]
fn restore_fails_unfinished_releases() {
    let mut cluster = cluster();
    cluster.write(Write::Cluster(testkit::cluster_record(&[])));
    run_until(&mut cluster, web(1, 1), ReleasePhase::Running);
    submit(&mut cluster, web(2, 1));

    let restored = cluster.state.restored(Restoration {
        epoch: 1_000,
        backup_at: Timestamp(1),
        now: Timestamp(2),
        node: testkit::node_id(1),
        hostname: "h1".into(),
        addr: "192.0.2.1:2377".into(),
        key: [1; 32],
        tokens: JoinTokens::default(),
        next_tokens: None,
    });
    assert_eq!(phases(&restored.unwrap()), [ReleasePhase::Failed; 2]);
}

fn change_tenant(cluster: &mut Cluster, change: impl FnOnce(&mut Tenant)) {
    let mut tenant = cluster.state.tenants.get("shop").unwrap().clone();
    change(&mut tenant);
    cluster.write(Write::Tenant(tenant.into()));
}

#[test]
fn releases_belong_to_the_tenant_of_their_stack() {
    let mut cluster = cluster();
    cluster.write_all(vec![create_tenant("shop"), create_tenant("blog")]);
    submit(&mut cluster, web(1, 1));
    assert_eq!(cluster.state.view_of(["shop"]).releases, cluster.state.releases);
    assert_eq!(cluster.state.view_of(["blog"]).releases, Releases::default());

    let writes = [
        ReleaseWrite::Submit(release(&mut cluster, web(2, 1))),
        ReleaseWrite::Cancel { id: ReleaseId::from_u128(1), by: Author::Cluster },
        ReleaseWrite::RemoveAll { stack: "shop".into() },
    ];
    let is_allowed = |tenant: &str, write| {
        cluster.clone().try_commit(vec![Expect::Tenant(tenant.into())], vec![write]).is_ok()
    };
    for write in writes.map(Write::from) {
        assert!(is_allowed("shop", write.clone()) && !is_allowed("blog", write.clone()), "{write:?}");
    }
    assert!(!is_allowed("shop", entering(&cluster, ReleasePhase::Succeeded)));

    change_tenant(&mut cluster, |tenant| tenant.stacks.clear());
    assert_eq!(cluster.state.releases, Releases::default());
}

#[test]
fn quotas_apply_to_the_history_and_to_the_writes_of_the_leader() {
    let mut cluster = cluster();
    cluster.write(create_tenant("shop"));
    submit(&mut cluster, web(1, 1));
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::State, 1));

    let submission = ReleaseWrite::Submit(release(&mut cluster, web(2, 1)));
    assert!(matches!(cluster.try_write(submission.into()), Err(ApplyError::Denied(_))));

    let creation = Write::ServiceCreate(Box::new(Service::new(WEB, web(1, 1))));
    let step = vec![creation, entering(&cluster, ReleasePhase::Running)];
    assert!(matches!(cluster.try_commit(Vec::new(), step), Err(ApplyError::Denied(_))));
    assert_eq!(cluster.try_write(entering(&cluster, ReleasePhase::Failed)), Ok(()));
}

#[test]
fn secret_versions_last_as_long_as_their_releases() {
    let mut cluster = cluster();
    for version in 2..=14 {
        cluster.write(secret(version, "stack"));
        run_until(&mut cluster, web(1, version), ReleasePhase::Succeeded);
    }

    assert_eq!(versions(&cluster), Vec::from_iter(5..=14));
}

#[test]
fn secret_versions_last_as_long_as_their_revisions_once_all_managers_prune() {
    let rotated = |mut cluster: Cluster| {
        for version in 2..=14 {
            cluster.pass(Duration::from_secs(3600));
            cluster.write(secret(version, "update"));
            put(&mut cluster, WEB, web(1, version));
        }
        versions(&cluster)
    };
    assert_eq!(rotated(cluster()), Vec::from_iter(1..=14));

    let mut upgraded = cluster();
    upgraded.state.needs = Releases::SINCE;
    assert_eq!(rotated(upgraded), Vec::from_iter([1].into_iter().chain(5..=14)));
}

#[test]
fn service_rollback_keeps_a_rotated_secret_unless_it_undoes_the_rotation() {
    let secret_after_return_to_first = |later_revisions: &[(u128, u128)]| {
        let mut cluster = cluster();
        cluster.write_all(vec![secret(2, "update"), secret(3, "update")]);
        put(&mut cluster, WEB, web(1, 1));
        for (image, secret) in later_revisions {
            put(&mut cluster, WEB, web(*image, *secret));
        }

        let current = &cluster.state.service(WEB).unwrap().spec;
        let restored = restored_spec(&cluster.state, Some(current), &web(1, 1), Scope::Service);
        restored.task.container.grants[0].content.as_u128()
    };

    assert_eq!(secret_after_return_to_first(&[(1, 2), (2, 2)]), 2);
    assert_eq!(secret_after_return_to_first(&[(2, 1), (2, 2)]), 2);
    assert_eq!(secret_after_return_to_first(&[(1, 2), (2, 2), (1, 2)]), 2);
    assert_eq!(secret_after_return_to_first(&[(1, 2)]), 1);
    assert_eq!(secret_after_return_to_first(&[(1, 2), (1, 3)]), 1);
    assert_eq!(secret_after_return_to_first(&[(1, 2), (1, 1), (2, 1)]), 1);
}

#[test]
fn stack_rollback_undoes_only_a_rotation_by_the_latest_release() {
    for (rotated_by, releases, expected) in [("update", 2, 2), ("stack", 2, 1), ("stack", 3, 2)] {
        let mut cluster = cluster();
        run_until(&mut cluster, web(1, 1), ReleasePhase::Succeeded);
        cluster.write(secret(2, rotated_by));
        for image in 2..=releases {
            run_until(&mut cluster, web(image, 2), ReleasePhase::Succeeded);
        }

        let restored = restored_spec(&cluster.state, Some(&web(releases, 2)), &web(1, 1), Scope::Stack);
        assert_eq!(restored, web(1, expected), "{releases} releases, rotated by {rotated_by}");
    }
}

#[test]
fn waiting_release_gets_only_manual_rotations() {
    let mut cluster = cluster();
    cluster.write_all(vec![secret(2, "update"), secret(3, "stack")]);

    assert_eq!(with_manual_rotations(&cluster.state, None, &web(1, 1)), web(1, 2));
}

#[test]
fn versions_are_found_for_a_name_with_uppercase_letters() {
    let mut cluster = cluster();
    let Write::ContentCreate(mut content) = secret(2, "update") else { unreachable!() };
    content.spec.name = "DB_PASSWORD.2".into();
    cluster.write(Write::ContentCreate(content));

    assert_eq!(cluster.state.content_versions(ContentKind::Secret, "DB_PASSWORD").len(), 1);
}

#[test]
fn secret_of_another_stack_is_not_a_rotation() {
    let mut cluster = cluster();
    let Write::ContentCreate(mut content) = secret(2, "update") else { unreachable!() };
    content.spec.labels.insert(STACK_LABEL.into(), "blog".into());
    cluster.write(Write::ContentCreate(content));

    assert_eq!(with_manual_rotations(&cluster.state, None, &web(1, 1)), web(1, 1));
}

#[test]
fn project_keeps_only_its_settings_and_deployed_specs_when_its_owner_changes() {
    let mut cluster = cluster();
    let routes = [("web".into(), "unchecked.test:80".into())].into();
    let settings = ProjectSettings { is_copy: true, routes, ..ProjectSettings::default() };
    for image in [1, 2] {
        let release = Release {
            project: Some(settings.clone().into()),
            source: Some("password".into()),
            ..release(&mut cluster, web(image, 1))
        };
        let cancel = ReleaseWrite::Cancel { id: release.id, by: Author::Cluster };
        cluster.write_all(vec![ReleaseWrite::Submit(release).into(), cancel.into()]);
    }
    cluster
        .write(Write::ServiceCreate(Service { spec: web(3, 1), ..testkit::service(1, "shop_web") }.into()));

    cluster.write(create_tenant("shop"));
    let kept = cluster.state.releases.latest("shop").unwrap();
    assert_eq!((cluster.state.releases.iter().len(), kept.number, &kept.source), (1, 2, &None));
    assert_eq!(kept.project.as_deref(), Some(&settings));
    assert_eq!(Vec::from_iter(kept.services.iter().map(|it| &it.spec.task.container.image)), ["web:3"]);

    change_tenant(&mut cluster, |tenant| tenant.stacks.clear());
    let returned = cluster.state.releases.latest("shop").unwrap().project.as_ref().unwrap();
    assert!(returned.is_copy && returned.routes.is_empty());
}

#[test]
fn secret_of_an_unfinished_update_cannot_be_removed() {
    let mut cluster = cluster();
    cluster.write(Write::Cluster(testkit::cluster_record(&[(MIN_VERSION.key, "0.5")])));

    let (id, removal) = (ServiceId::from_u128(2), Write::ContentRemove(ContentId::from_u128(1)));
    cluster.write(Write::ServiceCreate(Service::new(id, web(1, 1)).into()));
    cluster.write(Write::ServiceSpec(id, spec("shop_web")));

    for (state, is_removed) in [(UpdateState::Updating, false), (UpdateState::Completed, true)] {
        cluster.write(Write::ServiceUpdate(id, Some(UpdateStatus::new(state, cluster.now))));
        assert_eq!(cluster.try_write(removal.clone()).is_ok(), is_removed);
    }
}
