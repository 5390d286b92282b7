use std::collections::BTreeMap;

use shoal_agent::image::Resolution;
use shoal_model::labels::{SCALE_REQUESTS, UPDATE_CANARY};
use shoal_model::{
    ContainerSpec, ContentId, ContentKind, Digest, EndpointSpec, Grant, Promotion, RegistryAuth,
    ResolvedImage, Rollout, RolloutStage, Secret, TaskSpec, Timestamp,
};
use shoal_state::store::Command;

use super::*;

const WEB: ServiceId = ServiceId::from_u128(1);
const IMAGE: ResolvedImage = ResolvedImage::Registry(Digest([7; 32]));
const FACTS: Facts = Facts { now: Timestamp(1_000), is_fresh: true, image: ImageFact::Skipped };

fn spec(image: &str) -> ServiceSpec {
    let container = ContainerSpec { image: image.into(), ..ContainerSpec::default() };
    ServiceSpec {
        name: "web".into(),
        labels: BTreeMap::new(),
        mode: ServiceMode::Replicated { replicas: 3 },
        task: Arc::new(TaskSpec { container, ..TaskSpec::default() }),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    }
}

fn labeled(key: &str, value: &str, spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { labels: [(key.to_owned(), value.to_owned())].into(), ..spec }
}

fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    &mut Arc::make_mut(&mut spec.task).container
}

fn apply(state: &mut State, expects: Vec<Expect>, writes: Vec<Write>) {
    state.apply(state.applied() + 1, 1, Command { expects, writes, ..Command::default() }).unwrap();
}

/// Admits and applies an administrator's request, and returns its warnings.
fn submit(state: &mut State, request: ServiceRequest) -> Vec<String> {
    let Admitted { expects, writes, warnings } = admit(state, None, request, &FACTS).unwrap();
    apply(state, expects, writes);
    warnings
}

fn with_service(spec: ServiceSpec) -> State {
    let mut state = State::default();
    submit(&mut state, ServiceRequest::Create { id: WEB, spec });
    state
}

fn web(state: &State) -> &Service {
    state.service(WEB).unwrap()
}

fn update(state: &State, update: impl Into<Update>) -> ServiceRequest {
    ServiceRequest::Update { target: Target::of(web(state)), update: update.into() }
}

fn change(state: &mut State, to: impl Into<Update>) -> Vec<String> {
    let request = update(state, to);
    submit(state, request)
}

fn rollback(state: &State) -> ServiceRequest {
    ServiceRequest::Rollback { target: Target::of(web(state)) }
}

fn promotion(state: &State, spec: ServiceSpec) -> ServiceRequest {
    ServiceRequest::Promote { target: Target::of(web(state)), update: spec.into(), how: Promote::All }
}

fn rejection(state: &State, request: ServiceRequest) -> AdmissionError {
    admit(state, None, request, &FACTS).unwrap_err()
}

fn awaiting_promotion() -> State {
    let canary = |image| labeled(UPDATE_CANARY.key, "1", spec(image));
    let mut state = with_service(canary("app:1"));
    change(&mut state, canary("app:2"));
    let rollout =
        Rollout { old_from: 1, old_until: 2, revision: 2, stage: RolloutStage::Canary { promoted: 0 } };
    let status =
        UpdateStatus::new(UpdateState::AwaitsPromotion(Promotion::Step { step: 1, steps: 1 }), FACTS.now);
    let writes = vec![Write::Rollout(WEB, Some(rollout)), Write::ServiceUpdate(WEB, Some(status))];
    apply(&mut state, Vec::new(), writes);
    state
}

#[test]
fn every_request_is_authorized_before_the_image_lookup() {
    let (state, facts) = (awaiting_promotion(), Facts { image: ImageFact::Pending, ..FACTS });
    for request in [
        ServiceRequest::Create { id: ServiceId::from_u128(2), spec: spec("app:3") },
        update(&state, spec("app:3")),
        rollback(&state),
        promotion(&state, web(&state).spec.clone()),
    ] {
        let decided = admit(&state, Some("shop"), request, &facts);
        assert!(matches!(decided, Err(AdmissionError::Denied(_))), "{decided:?}");
    }
}

#[test]
fn image_is_requested_and_then_recorded() {
    let mut state = with_service(spec("app:1"));
    let decide = |image| admit(&state, None, update(&state, spec("app:2")), &Facts { image, ..FACTS });
    let Err(AdmissionError::NeedsImage(lookup)) = decide(ImageFact::Pending) else { panic!("no lookup") };
    assert_eq!(*lookup, ImageLookup { base: Some(spec("app:1")), spec: spec("app:2") });

    let resolution = Resolution { image: IMAGE, warning: Some("old".into()) };
    let Admitted { expects, writes, warnings } = decide(ImageFact::Resolved(resolution)).unwrap();
    apply(&mut state, expects, writes);
    assert_eq!(web(&state).spec.task.container.resolved_image, Some(IMAGE));
    assert_eq!(warnings, ["old"]);
}

#[test]
fn scaling_and_rollback_need_no_image_lookup() {
    let mut state = with_service(spec("app:1"));
    change(&mut state, spec("app:2"));
    let scaled = ServiceSpec { mode: ServiceMode::Replicated { replicas: 5 }, ..spec("app:2") };
    for request in [update(&state, scaled), rollback(&state)] {
        admit(&state, None, request, &Facts { image: ImageFact::Pending, ..FACTS }).unwrap();
    }
}

#[test]
fn update_inherits_the_name_image_and_credentials_of_its_base() {
    let mut first = spec("app:1");
    container(&mut first).resolved_image = Some(IMAGE);
    container(&mut first).registry_auth = Some(RegistryAuth::Header(Secret(b"first".to_vec())));
    let mut state = with_service(first.clone());
    let mut second = spec("app:2");
    container(&mut second).registry_auth = Some(RegistryAuth::Header(Secret(b"second".to_vec())));
    change(&mut state, second.clone());
    assert_eq!(web(&state).spec, second);

    let unnamed = ServiceSpec { name: String::new(), ..spec("app:1") };
    change(&mut state, Update { base: Base::Previous, ..unnamed.into() });
    assert_eq!(web(&state).spec, first);
}

#[test]
fn autoscaled_service_keeps_its_replicas_unless_they_are_specified() {
    let scaled = |replicas| {
        let labels = [(SCALE.key.into(), "2..5".into()), (SCALE_REQUESTS.key.into(), "10".into())].into();
        ServiceSpec { labels, mode: ServiceMode::Replicated { replicas }, ..spec("app:1") }
    };
    let mut state = with_service(scaled(4));
    change(&mut state, Update { specifies_replicas: false, ..scaled(1).into() });
    assert_eq!(web(&state).spec.mode.slots(), Some(4));
    let warnings = change(&mut state, scaled(9));
    assert!(warnings[0].contains("the service will run 5"), "{warnings:?}");
}

fn if_changed(spec: ServiceSpec) -> Update {
    Update { skips_unchanged: true, ..spec.into() }
}

#[test]
fn identical_spec_gets_a_version_and_becomes_the_rollback_target() {
    let mut state = with_service(spec("app:1"));
    change(&mut state, spec("app:2"));
    let revision = web(&state).task_spec_version;
    change(&mut state, spec("app:2"));
    assert_eq!(web(&state).previous_spec, Some(spec("app:2")));
    assert_eq!((web(&state).meta.spec_version, web(&state).task_spec_version), (state.applied(), revision));
}

#[test]
fn skipped_update_is_committed_only_to_confirm_a_stale_read() {
    let state = with_service(spec("app:1"));
    for is_fresh in [true, false] {
        let facts = Facts { is_fresh, ..FACTS };
        let admitted = admit(&state, None, update(&state, if_changed(spec("app:1"))), &facts).unwrap();
        assert_eq!((admitted.needs_commit(), admitted.writes.len()), (!is_fresh, 0));
    }
}

#[test]
fn identical_spec_runs_a_job_again() {
    let job = ServiceSpec { mode: ServiceMode::GlobalJob, ..spec("app:1") };
    let mut state = with_service(job.clone());
    change(&mut state, if_changed(job));
    assert_eq!(web(&state).task_spec_version, state.applied());
}

#[test]
fn rollback_restores_the_previous_spec_and_a_skipped_update_clears_its_status() {
    let mut state = with_service(spec("app:1"));
    assert!(matches!(rejection(&state, rollback(&state)), AdmissionError::NoPreviousSpec(WEB)));
    change(&mut state, spec("app:2"));
    let request = rollback(&state);
    submit(&mut state, request);
    let rolled_back = web(&state).clone();
    assert_eq!(rolled_back.spec, spec("app:1"));
    assert_eq!(rolled_back.update.unwrap().state, UpdateState::RollbackStarted(RollbackCause::User));

    change(&mut state, if_changed(spec("app:1")));
    assert!(web(&state).update.is_none());
    assert_eq!(web(&state).previous_spec, rolled_back.previous_spec);
}

#[test]
fn update_of_an_old_version_is_rejected_at_admission_and_at_commit() {
    let mut state = with_service(spec("app:1"));
    let request = update(&state, spec("app:3"));
    let Admitted { expects, writes, .. } = admit(&state, None, request.clone(), &FACTS).unwrap();
    change(&mut state, spec("app:2"));
    assert!(matches!(rejection(&state, request), AdmissionError::OutOfSequence));
    assert!(state.apply(9, 1, Command { expects, writes, ..Command::default() }).is_err());
}

#[test]
fn update_cannot_change_the_name_or_mode_or_use_a_removed_secret() {
    let state = with_service(spec("app:1"));
    let reject = |spec: ServiceSpec| rejection(&state, update(&state, spec));
    assert!(matches!(reject(ServiceSpec { name: "api".into(), ..spec("app:1") }), AdmissionError::Renamed));
    let global = ServiceSpec { mode: ServiceMode::Global, ..spec("app:1") };
    assert!(matches!(reject(global), AdmissionError::ModeChanged));
    let (mut granted, content, name) = (spec("app:1"), ContentId::from_u128(5), String::from("key"));
    let grant =
        Grant { kind: ContentKind::Secret, content, target: name.clone(), name, uid: 0, gid: 0, mode: 0 };
    container(&mut granted).grants.push(grant);
    assert!(reject(granted).to_string().contains("requires secret key, which was removed"));
}

#[test]
fn promotion_needs_a_waiting_rollout_and_an_unchanged_spec() {
    let plain = with_service(spec("app:1"));
    assert!(matches!(rejection(&plain, promotion(&plain, spec("app:1"))), AdmissionError::Promotion(_)));
    let mut state = awaiting_promotion();
    assert!(matches!(rejection(&state, promotion(&state, spec("app:3"))), AdmissionError::Label(_)));
    let request = promotion(&state, web(&state).spec.clone());
    submit(&mut state, request);
    assert_eq!(state.rollout(WEB).unwrap().stage, RolloutStage::Promoted);
}

#[test]
fn rolling_update_cannot_deploy_a_revision_that_awaits_promotion() {
    let state = awaiting_promotion();
    assert!(matches!(rejection(&state, update(&state, spec("app:2"))), AdmissionError::AwaitsPromotion(_)));
    admit(&state, None, update(&state, spec("app:1")), &FACTS).unwrap();
}

#[test]
fn traefik_warning_is_given_once_and_only_if_the_label_helps() {
    let network = shoal_model::NetworkId::from_u128(1);
    let attachment = shoal_model::NetworkAttachment::new(network, Vec::new());
    let proxied = |labels: &[(&str, &str)]| {
        let mut spec = labeled("traefik.enable", "true", spec("app:1"));
        spec.labels.extend(labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        Arc::make_mut(&mut spec.task).networks = vec![attachment.clone()];
        spec
    };
    let (mut state, plain) = (State::default(), proxied(&[]));
    assert_eq!(warnings::traefik(&state, None, &plain), None, "one node cannot fail over");
    let node = |id| shoal_model::Node { id: shoal_model::NodeId::from_u128(id), ..Default::default() };
    apply(&mut state, Vec::new(), [1, 2].map(|id| Write::NodeCreate(Box::new(node(id)))).into());
    assert!(warnings::traefik(&state, None, &plain).unwrap().contains("traefik.swarm.lbswarm=true"));
    assert_eq!(warnings::traefik(&state, Some(&plain), &plain), None);
    let blue_green = proxied(&[("shoal.update.strategy", "blue-green")]);
    assert!(warnings::traefik(&state, Some(&plain), &blue_green).unwrap().contains("a promotion"));
    let single = ServiceSpec { mode: ServiceMode::Replicated { replicas: 1 }, ..plain };
    let sticky = proxied(&[("traefik.http.services.web.loadbalancer.sticky.cookie", "true")]);
    for spec in [single, sticky, proxied(&[("traefik.swarm.lbswarm", "true")])] {
        assert_eq!(warnings::traefik(&state, None, &spec), None, "{:?}", spec.labels);
    }
}
