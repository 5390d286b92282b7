use std::sync::Arc;

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use shoal_model::labels::{ROTATED_BY, SCALE, STACK_LABEL};
use shoal_model::one_off::Overrides;
use shoal_model::release::{
    Condition, Input, InputFiles, PathKind, ProjectSettings, StepChange, StepKind, StepPhase, StepStatus,
};
use shoal_model::variables::{Key, PROJECT, Usage, Variable, Variables};
use shoal_model::{
    Author, Content, ContentId, ContentKind, ContentSpec, Meta, MountKind, Network, NetworkAttachment,
    NetworkId, NetworkSpec, Pool, ReleaseId, ResolvedImage, Secret,
};
use shoal_state::releases::Progress;
use shoal_state::stacks::{self, StackWrite};
use shoal_state::testkit::catalog::port;
use shoal_state::testkit::{self, Cluster, data_mount};

use super::*;
use crate::admission::Target;

const NOW: Timestamp = Timestamp(1_000);

fn service(id: u128, key: &str, image: &str) -> ReleaseService {
    let mut service = testkit::service(id, &format!("shop_{key}"));
    service.spec.labels.insert(STACK_LABEL.into(), "shop".into());
    Arc::make_mut(&mut service.spec.task).container.image = image.into();
    ReleaseService::new(key, service.id, service.spec)
}

fn published(mut service: ReleaseService) -> ReleaseService {
    service.spec.endpoint.ports = vec![port(8080, 80)];
    service
}

fn needing(key: &str, service: ReleaseService) -> ReleaseService {
    ReleaseService { needs: [(key.to_owned(), Condition::Started)].into(), ..service }
}

fn author() -> Author {
    Author::Client { name: "eva".into(), node: "h1".into() }
}

fn release(cluster: &mut Cluster, services: Vec<ReleaseService>) -> Release {
    Release::new(ReleaseId::from_u128(cluster.next_id()), "shop", author(), services)
}

fn deploy(cluster: &mut Cluster, services: Vec<ReleaseService>, phase: ReleasePhase) {
    let release = release(cluster, services);
    store(cluster, &release, phase);
}

/// Stores a release that has written all of its services, and ended in `phase`.
fn store(cluster: &mut Cluster, release: &Release, phase: ReleasePhase) {
    cluster.write(ReleaseWrite::Submit(release.clone()).into());

    let mut steps = Vec::new();
    for service in &release.services {
        let name = &service.spec.name;
        let change = cluster.state.service_named(name).map_or(StepChange::Created, |_| StepChange::Updated);
        steps.push(StepStatus::new(name, StepKind::Deploy, StepPhase::Succeeded, change));

        let mut trial = Trial::new(&cluster.state, None, NOW);
        trial.submit(service_request(&cluster.state, service)).unwrap();
        cluster.state = trial.state;
    }

    let progress = Progress::of(cluster.state.releases().get(release.id).unwrap());
    cluster.write(ReleaseWrite::Progress(Progress { phase: Some(phase), steps, ..progress }).into());
}

fn rejections(cluster: &mut Cluster, services: Vec<ReleaseService>, prune: bool) -> String {
    let release = Release { prune, ..release(cluster, services) };
    match admit_release(&cluster.state, None, &release, NOW, &mut ChaCha8Rng::seed_from_u64(1)) {
        Ok(_) => String::new(),
        Err(ReleaseError::Services(all)) => {
            all.iter().map(|it| format!("{}: {}", it.key, it.reason)).collect::<Vec<_>>().join("\n")
        }
        Err(error) => error.to_string(),
    }
}

fn roll_back(cluster: &Cluster, to: Option<u32>) -> Result<Rollback, RollbackError> {
    rollback(&cluster.state, "shop", to, None, author(), &mut ChaCha8Rng::seed_from_u64(1))
}

#[test]
fn stack_keeps_the_dialect_of_its_latest_release_through_a_rollback() {
    let mut cluster = Cluster::at(NOW);
    let check =
        |cluster: &Cluster| [false, true].map(|is_project| check_dialect(&cluster.state, "shop", is_project));
    assert_eq!(check(&cluster), [Ok(()), Ok(())]);

    deploy(&mut cluster, vec![service(1, "web", "a")], ReleasePhase::Succeeded);
    assert_eq!(check(&cluster), [Ok(()), Err(DialectError::IsStack("shop".into()))]);

    let project =
        Release { project: Some(Arc::default()), ..release(&mut cluster, vec![service(1, "web", "a")]) };
    assert!(unchanged_release(&cluster.state, &project).is_none());
    cluster.write(ReleaseWrite::Submit(project).into());
    assert_eq!(check(&cluster), [Err(DialectError::IsProject("shop".into())), Ok(())]);
    assert!(roll_back(&cluster, Some(1)).unwrap().release.project.is_some());
}

#[test]
fn rollback_restores_the_selected_files_and_keeps_other_settings() {
    let selection = |file: &str| [("env-file".to_owned(), vec![file.to_owned()])].into();
    let first = ProjectSettings { selection: selection("production.env"), ..ProjectSettings::default() };
    let paths = [("data".to_owned(), PathKind::Volume)].into();
    let second = ProjectSettings { selection: selection("qa.env"), paths, ..ProjectSettings::default() };

    let mut cluster = Cluster::at(NOW);
    for settings in [&first, &second] {
        let project = Some(Arc::new(settings.clone()));
        let release = Release { project, ..release(&mut cluster, vec![service(1, "web", "a")]) };
        store(&mut cluster, &release, ReleasePhase::Succeeded);
    }

    let restored = roll_back(&cluster, Some(1)).unwrap().release.project.unwrap();
    assert_eq!(*restored, ProjectSettings { selection: first.selection, ..second });
}

#[test]
fn deployed_digest_applies_only_to_the_same_tag() {
    let resolved = Some(ResolvedImage::Registry(format!("sha256:{:064}", 1).parse().unwrap()));
    let with_command = |image: &str| {
        let command = Overrides { image: format!("tool-{image}"), ..Overrides::default() };
        ReleaseService { pre_start: vec![command], ..service(1, "web", image) }
    };

    let mut first = with_command("a:1");
    first.pre_start[0].resolved_image = resolved;
    Arc::make_mut(&mut first.spec.task).container.resolved_image = resolved;
    let mut cluster = Cluster::at(NOW);
    cluster.add_node(1);
    deploy(&mut cluster, vec![first], ReleasePhase::Succeeded);

    for (image, expected) in [("a:1", resolved), ("a:2", None)] {
        let next = release(&mut cluster, vec![with_command(image)]);
        let admitted =
            admit_release(&cluster.state, None, &next, NOW, &mut ChaCha8Rng::seed_from_u64(1)).unwrap();

        let found = admitted.images.iter().map(|it| it.deployed(&cluster.state, "shop"));
        assert_eq!(Vec::from_iter(found), [expected; 2], "{image}");
    }
}

#[test]
fn inconsistent_definitions_are_rejected() {
    let (web, db) = (service(1, "web", "a"), service(2, "db", "a"));
    let awaiting = ReleaseService { needs: [("db".to_owned(), Condition::Completed)].into(), ..web.clone() };
    let foreign = ReleaseService::new("x", web.id, testkit::service(1, "x").spec);

    for (services, expected) in [
        (vec![], "expected at least one service"),
        (vec![web.clone(), web.clone()], "web: Key: "),
        (vec![awaiting, db.clone()], "db: Spec.Mode: expected a job"),
        (vec![foreign], "namespace: expected shop"),
        (vec![needing("db", web.clone())], "web: DependsOn: invalid dependency \"db\""),
        (
            vec![needing("db", web.clone()), needing("web", db.clone())],
            "services web, db wait for each other",
        ),
        (vec![published(web), published(db)], "8080"),
    ] {
        let found = rejections(&mut Cluster::at(NOW), services, true);
        assert!(found.contains(expected), "{expected}: {found}");
    }
}

#[test]
fn service_outside_the_stack_is_not_taken_over() {
    let mut cluster = Cluster::at(NOW);
    cluster.write(Write::ServiceCreate(Box::new(testkit::service(9, "shop_web"))));

    assert!(rejections(&mut cluster, vec![service(1, "web", "a")], false).contains("outside this stack"));
}

#[test]
fn renamed_service_is_rejected_while_the_earlier_one_has_its_data() {
    for (kind, source, is_data) in [
        (MountKind::Volume, "shop_data", true),
        (MountKind::Bind, "/srv/db", true),
        (MountKind::Bind, "/run/docker.sock", false),
    ] {
        let [old, new] = [service(1, "db", "a"), service(2, "pg", "a")].map(|mut it| {
            Arc::make_mut(&mut it.spec.task).container.mounts = vec![data_mount(kind, source)];
            it
        });
        let mut cluster = Cluster::at(NOW);
        deploy(&mut cluster, vec![old.clone()], ReleasePhase::Succeeded);

        let mut is_rejected = |services, project, prune| {
            let release = Release { project, prune, ..release(&mut cluster, services) };
            definition::check(&cluster.state, &release).is_err()
        };
        let project = || Some(Arc::default());
        assert_eq!(is_rejected(vec![new.clone()], project(), false), is_data, "{source}");
        assert_eq!(is_rejected(vec![new.clone()], project(), true), source == "/srv/db", "{source}");
        assert!(!is_rejected(vec![old, new.clone()], project(), true), "shared on purpose");
        assert!(!is_rejected(vec![new], None, true), "a stack file");
    }
}

#[test]
fn static_address_must_be_in_the_subnet_and_is_kept_from_virtual_ips() {
    let mut cluster = Cluster::at(NOW);
    cluster.add_node(1);
    let id = NetworkId::from_u128(1);
    let spec = NetworkSpec {
        name: "shop_default".into(),
        labels: [(STACK_LABEL.into(), "shop".into())].into(),
        pools: vec![Pool::new("172.20.0.0/24".parse().unwrap(), None).unwrap()],
        ..NetworkSpec::default()
    };
    cluster.write(Write::NetworkCreate(Box::new(Network { id, spec, ..Network::default() })));

    let mut rejected = |addresses: [&str; 2]| {
        let services = [service(1, "a", "a"), service(2, "b", "a")].into_iter().zip(addresses);
        let services = services.map(|(mut service, address)| {
            let task = Arc::make_mut(&mut service.spec.task);
            task.networks = vec![NetworkAttachment::new(id, Vec::new())];
            task.static_addresses = vec![address.parse().unwrap()];
            service
        });
        rejections(&mut cluster, services.collect(), false)
    };

    assert_eq!(rejected(["172.20.0.3", "172.20.0.2"]), "");
    assert!(rejected(["172.20.0.3", "172.20.0.3"]).contains("is in use"));
    assert!(rejected(["172.20.0.3", "172.20.0.1"]).contains("invalid address"));
    assert!(rejected(["172.20.0.3", "172.21.0.2"]).contains("invalid address"));
}

#[test]
fn port_moves_only_if_its_owner_releases_it() {
    let mut cluster = Cluster::at(NOW);
    cluster.add_node(1);
    let (old, new) = (service(1, "old", "a"), published(service(2, "new", "a")));
    deploy(&mut cluster, vec![published(old.clone())], ReleasePhase::Succeeded);

    assert_eq!(rejections(&mut cluster, vec![new.clone(), old], false), "");
    assert_eq!(rejections(&mut cluster, vec![new.clone()], true), "");
    assert!(rejections(&mut cluster, vec![new], false).contains("8080"));
}

#[test]
fn rollback_returns_only_to_successful_releases() {
    let mut cluster = Cluster::at(NOW);
    let mut default_after = |phase| {
        let image = format!("a:{}", cluster.next_id());
        deploy(&mut cluster, vec![service(1, "web", &image)], phase);
        roll_back(&cluster, None).ok().map(|it| it.release.origin)
    };

    assert_eq!(default_after(ReleasePhase::Succeeded), None);
    assert_eq!(default_after(ReleasePhase::Succeeded), Some(Origin::Rollback { to: 1 }));
    assert_eq!(default_after(ReleasePhase::Failed), Some(Origin::Rollback { to: 2 }));
    assert_eq!(default_after(ReleasePhase::Succeeded), Some(Origin::Rollback { to: 2 }));

    let error = roll_back(&cluster, Some(3)).unwrap_err();
    assert_eq!(error, RollbackError::InvalidTarget { number: 3, successful: vec![1, 2, 4] });
}

#[test]
fn default_rollback_skips_identical_releases_unless_the_latest_has_failed() {
    let mut cluster = Cluster::at(NOW);
    let mut default_after = |image: &str, phase| {
        deploy(&mut cluster, vec![service(1, "web", image)], phase);
        roll_back(&cluster, None).ok().map(|it| it.release.origin)
    };

    assert_eq!(default_after("a:1", ReleasePhase::Succeeded), None);
    assert_eq!(default_after("a:1", ReleasePhase::Succeeded), None);
    assert_eq!(default_after("a:2", ReleasePhase::Succeeded), Some(Origin::Rollback { to: 2 }));
    assert_eq!(default_after("a:2", ReleasePhase::Failed), Some(Origin::Rollback { to: 3 }));
    assert_eq!(default_after("a:2", ReleasePhase::Succeeded), Some(Origin::Rollback { to: 2 }));
}

#[test]
fn default_rollback_restores_a_service_that_was_omitted_and_later_pruned() {
    let mut cluster = Cluster::at(NOW);
    let (web, worker) = (service(1, "web", "a"), service(2, "worker", "a"));
    let removal = Write::ServiceRemove(worker.id);
    for services in [vec![web.clone(), worker], vec![web.clone()], vec![web]] {
        deploy(&mut cluster, services, ReleasePhase::Succeeded);
    }
    cluster.write(removal);

    assert_eq!(roll_back(&cluster, None).unwrap().release.origin, Origin::Rollback { to: 1 });
}

#[test]
fn rollback_keeps_autoscaled_counts_and_warns_about_migrations() {
    let mut cluster = Cluster::at(NOW);
    let mut first = service(1, "web", "a:1");
    first.spec.labels.insert(SCALE.key.into(), "1-5".into());
    let pre_start = vec![Overrides { command: vec!["migrate".into()], ..Overrides::default() }];
    deploy(&mut cluster, vec![first], ReleasePhase::Succeeded);
    deploy(
        &mut cluster,
        vec![ReleaseService { pre_start, ..service(1, "web", "a:2") }],
        ReleasePhase::Succeeded,
    );

    let Rollback { release, warnings, .. } = roll_back(&cluster, None).unwrap();

    assert_eq!(release.services[0].spec.task.container.image, "a:1");
    assert!(!release.services[0].specifies_replicas);
    assert_eq!(warnings, ["migrations are not undone: release 1 must work with the current data"]);
}

#[test]
fn rollback_removes_added_services_unless_they_have_data() {
    let prunes = |mounts| {
        let mut cluster = Cluster::at(NOW);
        let (web, mut added) = (service(1, "web", "a"), service(2, "added", "a"));
        Arc::make_mut(&mut added.spec.task).container.mounts = mounts;
        deploy(&mut cluster, vec![web.clone()], ReleasePhase::Succeeded);
        deploy(&mut cluster, vec![web, added], ReleasePhase::Succeeded);
        roll_back(&cluster, Some(1)).unwrap().release.prune
    };

    assert!(prunes(Vec::new()));
    assert!(!prunes(vec![data_mount(MountKind::Volume, "shop_data")]));
}

#[test]
fn rotated_secret_stays_until_the_file_changes() {
    let secret = |name: &str, data: &str| ContentSpec {
        kind: ContentKind::Secret,
        name: name.into(),
        labels: [].into(),
        is_template: false,
        data: Secret(data.into()),
    };
    let current_after = |cluster: &mut Cluster, data: &str| {
        let id = ContentId::from_u128(cluster.next_id());
        let choice = choose_version(&cluster.state, secret("key", data), id);
        cluster.write_all(choice.write.into_iter().collect());
        cluster.state.content_versions(ContentKind::Secret, "key")[0].spec.name.clone()
    };
    let mut cluster = Cluster::at(NOW);

    assert_eq!(["a", "a", "b"].map(|data| current_after(&mut cluster, data)), ["key", "key", "key.2"]);

    let spec =
        ContentSpec { labels: [(ROTATED_BY.key.into(), "update".into())].into(), ..secret("key.3", "c") };
    let rotated = Content { meta: Meta::default(), id: ContentId::from_u128(99), spec };
    cluster.write(Write::ContentCreate(Box::new(rotated)));

    assert_eq!(["b", "b", "d"].map(|data| current_after(&mut cluster, data)), ["key.3", "key.3", "key.4"]);
}

fn labeled(labels: &[(&str, &str)]) -> ReleaseService {
    let mut service = service(1, "web", "a");
    service.spec.labels.extend(labels.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())));
    service
}

#[test]
fn rollback_keeps_backups_and_their_retention() {
    let current = labeled(&[("shoal.volume.backup", "hourly"), ("shoal.volume.backup.keep", "last=99")]);

    for earlier in [("shoal.volume.disposable", "*"), ("shoal.volume.backup", "weekly")] {
        let mut cluster = Cluster::at(NOW);
        deploy(&mut cluster, vec![labeled(&[earlier])], ReleasePhase::Succeeded);
        deploy(&mut cluster, vec![current.clone()], ReleasePhase::Succeeded);

        assert_eq!(
            roll_back(&cluster, Some(1)).unwrap().release.services[0].spec.labels,
            current.spec.labels
        );
    }
}

#[test]
fn rollback_keeps_added_host_names_but_never_without_their_middleware() {
    let earlier = labeled(&[("shoal.route", "a.test:80")]);
    let taken = ["a.test".to_owned()];
    let routes_after = |current: &[(&str, &str)]| {
        let mut restored = earlier.spec.labels.clone();
        crate::admission::kept_settings::keep_routes(&labeled(current).spec.labels, &mut restored, &taken);
        restored["shoal.route"].clone()
    };

    let both = ("shoal.route", "a.test:81,b.test:80");
    assert_eq!(routes_after(&[both]), "a.test:80/https,b.test:80/https");
    assert_eq!(routes_after(&[both, ("shoal.route.middlewares", "auth")]), "a.test:80");
}

#[test]
fn rollback_recreates_a_service_with_its_last_backup_schedule() {
    let last = labeled(&[("shoal.volume.backup", "hourly")]);
    let mut cluster = Cluster::at(NOW);
    for web in [labeled(&[]), last.clone()] {
        deploy(&mut cluster, vec![web, service(2, "other", "a")], ReleasePhase::Succeeded);
    }
    cluster.write(Write::ServiceRemove(last.id));

    let restored = roll_back(&cluster, Some(1)).unwrap().release;
    assert_eq!(restored.service("web").unwrap().spec.labels, last.spec.labels);
}

#[test]
fn deployment_or_service_rollback_that_ends_protection_warns() {
    for label in [("shoal.volume.backup", "daily"), ("shoal.volume.replicas", "1")] {
        let mut cluster = Cluster::at(NOW);
        deploy(&mut cluster, vec![labeled(&[])], ReleasePhase::Succeeded);
        deploy(&mut cluster, vec![labeled(&[label])], ReleasePhase::Succeeded);

        let state = &cluster.state;
        let warns = |request: ServiceRequest| {
            let warnings = Trial::new(state, None, NOW).submit(request).unwrap();
            warnings.iter().any(|it| it.starts_with("this change ends") && it.contains(label.0))
        };

        assert!(warns(service_request(state, &labeled(&[]))));
        assert!(warns(ServiceRequest::Rollback {
            target: Target::of(state.service_named("shop_web").unwrap())
        }));
        assert!(!warns(service_request(state, &labeled(&[label, ("team", "a")]))));
    }
}

/// Deploys a project whose service has the stored variable `PASSWORD`.
fn deploy_with_password(cluster: &mut Cluster, password: &str, files: Option<InputFiles>) {
    let key = Key::new(PROJECT, "PASSWORD");
    let mut variables = Variables::default();
    variables.set(&key, Some(Variable { value: password.into(), is_override: false }));

    let mut web = service(1, "web", &format!("web:{password}"));
    Arc::make_mut(&mut web.spec.task).container.env = vec![format!("PASSWORD={password}")];
    let input = Input {
        files,
        variables: variables.clone(),
        usage: Usage { keys: [key].into(), ..Usage::default() },
    };
    let release =
        Release { project: Some(Arc::default()), input: Some(input.into()), ..release(cluster, vec![web]) };

    let version = stacks::record(&cluster.state, "shop").version;
    cluster.write(
        StackWrite::Variables { stack: "shop".into(), version, variables: variables.into(), release: None }
            .into(),
    );
    store(cluster, &release, ReleasePhase::Succeeded);
}

#[test]
fn rollback_to_other_variables_needs_a_choice() {
    let mut cluster = Cluster::at(NOW);
    deploy_with_password(&mut cluster, "retired", None);
    deploy_with_password(&mut cluster, "current", None);

    let error = roll_back(&cluster, None).unwrap_err().to_string();
    assert!(error.contains("PASSWORD") && !error.contains("retired"), "{error}");

    for (choice, expected) in [(VariableChoice::Keep, "current"), (VariableChoice::Replace, "retired")] {
        let rng = &mut ChaCha8Rng::seed_from_u64(1);
        let back = rollback(&cluster.state, "shop", None, Some(choice), author(), rng).unwrap();
        let container = &back.release.services[0].spec.task.container;

        assert_eq!(container.image, "web:retired");
        assert_eq!(container.env, [format!("PASSWORD={expected}")]);
        assert_eq!(back.variables.unwrap().value(&Key::new(PROJECT, "PASSWORD")), Some(expected));
    }
}

#[test]
fn only_a_client_keeps_the_variables_of_a_release_that_has_its_files() {
    let mut cluster = Cluster::at(NOW);
    deploy_with_password(&mut cluster, "retired", Some(InputFiles::default()));
    deploy_with_password(&mut cluster, "current", Some(InputFiles::default()));

    let rng = &mut ChaCha8Rng::seed_from_u64(1);
    let result = rollback(&cluster.state, "shop", None, Some(VariableChoice::Keep), author(), rng);

    assert!(matches!(result, Err(RollbackError::Variables { number: 1, .. })));
}

#[test]
fn service_commands_keep_the_settings_that_the_stack_stores() {
    let mut cluster = Cluster::at(NOW);
    let stored = [("shoal.route", "a.test:80"), ("shoal.volume.backup", "daily")];
    let settings = ProjectSettings {
        routes: [("web".into(), "a.test:80".into())].into(),
        backups: [("*".into(), "daily".into())].into(),
        ..ProjectSettings::default()
    };
    for (labels, settings) in [(&[][..], ProjectSettings::default()), (&stored, settings)] {
        let mut web = service(1, "web", "web:1");
        web.spec.labels.extend(labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));

        let release = Release { project: Some(settings.into()), ..release(&mut cluster, vec![web]) };
        store(&mut cluster, &release, ReleasePhase::Succeeded);
    }
    let web = Arc::clone(cluster.state.service_named("shop_web").unwrap());
    let target = Target::of(&web);

    for (key, _) in stored {
        let mut spec = web.spec.clone();
        spec.labels.remove(key);

        let request = ServiceRequest::Update { target, update: spec.into() };
        let error = Trial::new(&cluster.state, None, NOW).submit(request).map(drop).unwrap_err().to_string();
        assert!(error.contains("shoal deploy --"), "{error}");
    }

    let mut trial = Trial::new(&cluster.state, None, NOW);
    trial.submit(ServiceRequest::Rollback { target }).unwrap();
    let labels = &trial.state.service(web.id).unwrap().spec.labels;
    assert!(stored.iter().all(|(key, _)| labels.contains_key(*key)), "{labels:?}");
}
