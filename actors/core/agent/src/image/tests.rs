use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use shoal_model::labels::{IMAGE_SOURCE, STACK_LABEL};
use shoal_model::{
    ContainerSpec, Digest, EndpointSpec, EngineImage, ManagerStatus, Node, NodeDescription, NodeId,
    NodeState, NodeStatus, Reference, ResolvedImage, Service, ServiceId, ServiceMode, ServiceSpec, Slot,
    Task, TaskId, TaskSpec, TaskState, TaskStatus,
};
use shoal_state::store::{Command, State, Write};

use super::*;

const NAME: &str = "registry.example/app:1";
const REGISTRY: ResolvedImage = ResolvedImage::Registry(Digest([1; 32]));

fn node(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

fn local(number: u128, id: u8) -> EngineImage {
    EngineImage { node: node(number), id: Digest([id; 32]), digest: None, size: 1000 }
}

fn container(name: &str, image: Option<ResolvedImage>) -> ContainerSpec {
    ContainerSpec { image: name.to_owned(), resolved_image: image, ..ContainerSpec::default() }
}

fn spec(name: &str, image: Option<ResolvedImage>) -> ServiceSpec {
    ServiceSpec {
        name: "app".to_owned(),
        labels: [].into(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::new(TaskSpec { container: container(name, image), ..TaskSpec::default() }),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    }
}

/// Nodes 1 and 2 are managers, and nodes 3 to 5 are workers.
fn cluster(writes: impl IntoIterator<Item = Write>) -> State {
    let nodes = (1..=5).map(|number| {
        Write::NodeCreate(Box::new(Node {
            id: node(number),
            manager: (number <= 2).then(|| ManagerStatus { addr: String::new() }),
            status: NodeStatus { state: NodeState::Ready, ..NodeStatus::default() },
            ..Node::default()
        }))
    });
    let mut state = State::default();
    state.apply(1, 1, Command { writes: nodes.chain(writes).collect(), ..Command::default() }).unwrap();
    state
}

fn create(spec: ServiceSpec) -> Write {
    Write::ServiceCreate(Box::new(Service::new(ServiceId::from_u128(9), spec)))
}

#[test]
fn image_reference_is_split_into_repository_and_tag_or_digest() {
    for (name, repository, version, exact) in [
        ("db", "db", "latest", "db:latest"),
        ("busybox:1", "busybox", "1", "busybox:1"),
        ("host:5000/a/b", "host:5000/a/b", "latest", "host:5000/a/b:latest"),
        ("host:5000/a/b:2", "host:5000/a/b", "2", "host:5000/a/b:2"),
        ("a/b@sha256:ff", "a/b", "sha256:ff", "a/b@sha256:ff"),
        ("host:5000/b:2@sha256:ff", "host:5000/b", "sha256:ff", "host:5000/b:2@sha256:ff"),
        ("0123456789ab", "0123456789ab", "latest", "0123456789ab"),
    ] {
        let reference = Reference::parse(name);
        assert_eq!(
            (reference.repository, reference.version(), &*reference.exact()),
            (repository, version, exact)
        );
    }
}

#[test]
fn familiar_name_has_a_tag_and_no_default_registry() {
    for (name, familiar) in [
        ("docker.io/library/db:1", "db:1"),
        ("library/db", "db:latest"),
        ("index.docker.io/a/b@sha256:ff", "a/b@sha256:ff"),
        ("host:5000/library/b", "host:5000/library/b:latest"),
        ("docker.io/a.b/c:1", "docker.io/a.b/c:1"),
        ("sha256:0123456789ab", "sha256:0123456789ab"),
    ] {
        assert_eq!(Reference::parse(name).familiar(), familiar);
    }
}

#[test]
fn digest_in_image_name_is_equivalent_to_same_resolved_digest() {
    let pinned = container(&format!("nginx:latest@{}", Digest([1; 32])), None);
    for (name, image, expected) in [
        ("docker.io/library/nginx", Some(REGISTRY), true),
        ("nginx:latest", Some(ResolvedImage::Registry(Digest([2; 32]))), false),
        ("nginx:1", Some(REGISTRY), false),
        ("nginx:latest", Some(ResolvedImage::Unresolved), false),
        ("nginx:latest", None, false),
    ] {
        assert_eq!(
            pinned.is_equivalent_to(&container(name, image)),
            expected,
            "wrong equivalence for name {name}, resolved image {image:?}"
        );
    }
}

#[test]
fn container_specs_are_compared_by_image_id_not_by_source_node() {
    let of = |image| container(NAME, Some(ResolvedImage::Engine(image)));
    assert!(!of(local(1, 7)).is_equivalent_to(&of(local(1, 8))));
    assert!(of(local(1, 7)).is_equivalent_to(&of(local(2, 7))));
}

#[test]
fn image_is_resolved_again_according_to_refresh_mode() {
    type Change = fn(&mut ServiceSpec);
    let cases: [(Change, [bool; 3]); 6] = [
        (|spec| spec.mode = ServiceMode::Replicated { replicas: 2 }, [true, false, false]),
        (|spec| Arc::make_mut(&mut spec.task).container.env.push("A=1".into()), [true, true, false]),
        (|spec| Arc::make_mut(&mut spec.task).force_update += 1, [true; 3]),
        (|spec| Arc::make_mut(&mut spec.task).container.image = "other".into(), [true; 3]),
        (|spec| drop(spec.labels.insert(IMAGE_SOURCE.key.into(), "h3".into())), [true; 3]),
        (|spec| Arc::make_mut(&mut spec.task).container.image = "app@sha256:ff".into(), [false; 3]),
    ];
    let old = spec(NAME, Some(REGISTRY));
    for (index, (change, expected)) in cases.into_iter().enumerate() {
        let mut new = spec(NAME, None);
        change(&mut new);
        inherit(&old, &mut new);
        let modes = [Refresh::Always, Refresh::OnReplacement, Refresh::OnChange];
        assert_eq!(
            modes.map(|mode| needs_resolution(Some(&old), &new, mode)),
            expected,
            "wrong `needs_resolution` results for case {index}"
        );
    }
}

#[test]
fn failed_registry_lookup_falls_back_to_known_image_with_a_warning() {
    let (old, new) = (ResolvedImage::Engine(local(1, 7)), local(1, 8));
    let other = ServiceSpec { name: "other".to_owned(), ..spec(NAME, Some(REGISTRY)) };
    let foreign = ServiceSpec { labels: [(STACK_LABEL.into(), "shop".into())].into(), ..other.clone() };
    for (existing, cached, expected, warning) in [
        (Some(spec(NAME, Some(REGISTRY))), Some(new), REGISTRY, "keeps its current image"),
        (Some(spec(NAME, Some(old))), Some(new), ResolvedImage::Engine(new), "copy on manager"),
        (Some(spec(NAME, Some(old))), Some(local(2, 8)), ResolvedImage::Engine(local(2, 8)), "instead of"),
        (Some(spec(NAME, Some(old))), None, old, "keeps its current image"),
        (Some(other), None, REGISTRY, "image of service other"),
        (Some(foreign), None, ResolvedImage::Unresolved, IMAGE_SOURCE.key),
        (Some(spec("another:1", Some(REGISTRY))), None, ResolvedImage::Unresolved, IMAGE_SOURCE.key),
        (None, None, ResolvedImage::Unresolved, IMAGE_SOURCE.key),
    ] {
        let error = LookupError::Unreachable("down".to_owned());
        let resolution =
            resolve_without_registry(&cluster(existing.map(create)), &spec(NAME, None), &error, cached);
        assert_eq!(resolution.image, expected, "{warning}");
        assert!(resolution.warning.unwrap().contains(warning), "{warning}");
    }
}

#[test]
fn locally_built_image_resolves_without_a_warning() {
    let error = LookupError::Unreachable("down".to_owned());
    let resolution = resolve_without_registry(&cluster([]), &spec("app:1", None), &error, Some(local(1, 7)));
    assert_eq!(resolution, ResolvedImage::Engine(local(1, 7)).into());
}

#[test]
fn denied_docker_hub_lookup_warns_only_for_namespaced_image() {
    let cached = EngineImage { digest: Some(local(1, 7).id), ..local(1, 7) };
    let error = LookupError::Rejected("denied".to_owned());
    let warns =
        |name| resolve_without_registry(&cluster([]), &spec(name, None), &error, Some(cached)).warning;
    assert!(warns("acme/app").is_some() && warns("app").is_none());
}

#[test]
fn image_source_node_does_not_count_as_down_after_leaving_cluster() {
    let down = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
    let state = cluster([Write::NodeStatus(node(2), down)]);
    let is_down =
        |source| is_source_down(&state, &container(NAME, Some(ResolvedImage::Engine(local(source, 7)))));
    assert_eq!([1, 2, 9].map(is_down), [false, true, false]);
}

#[test]
fn image_transfer_size_is_limited_by_free_disk_space() {
    let bytes = |size, free| TransferLimits::for_size(size).within(size, free).bytes;
    assert_eq!([bytes(None, 4 << 30), bytes(None, 1 << 40)], [1 << 30, 16 << 30]);
    assert_eq!([bytes(Some(1 << 30), 4 << 30), bytes(Some(1 << 30), 16 << 30)], [2 << 30, 4 << 30]);
}

#[test]
fn slow_client_may_upload_but_a_trickle_times_out() {
    let wait = Duration::from_secs(60);
    for (bytes, is_accepted) in [(128 << 10, true), (100, false)] {
        let mut budget = TransferBudget::new(TransferLimits::for_upload(1 << 30));
        (0..100).for_each(|_| budget.record(bytes, wait));
        assert_eq!(budget.allowance > wait, is_accepted);
    }
}

#[test]
fn image_transfer_waits_for_the_export_of_a_busy_engine() {
    let (size, rate) = (200 << 20, 2 << 20);
    let budget = TransferBudget::new(TransferLimits::for_size(Some(size)));
    assert!(budget.allowance > Duration::from_secs(size / rate));
}

#[test]
fn worker_image_is_not_reused_after_image_source_label_is_removed() {
    let mut named = spec(NAME, Some(ResolvedImage::Engine(local(3, 7))));
    named.labels.insert(IMAGE_SOURCE.key.to_owned(), "h3".to_owned());
    let error = LookupError::Rejected("denied".to_owned());
    let resolution = resolve_without_registry(&cluster([create(named)]), &spec(NAME, None), &error, None);
    assert_eq!(resolution.image, ResolvedImage::Unresolved);
}

#[test]
fn resolved_image_is_never_fetched_by_its_tag() {
    let pulled = EngineImage { digest: Some(Digest([1; 32])), ..local(1, 7) };
    for image in [REGISTRY, ResolvedImage::Engine(local(1, 7)), ResolvedImage::Engine(pulled)] {
        for step in steps(&container(NAME, Some(image))) {
            if let Step::Cached(name) | Step::Pull(name) = step {
                assert!(name.contains("sha256:"), "{name}");
            }
        }
    }
}

#[test]
fn image_is_fetched_from_source_node_then_managers_then_nodes_running_it() {
    let image = Some(ResolvedImage::Engine(local(2, 7)));
    let running = |number, image| {
        let task = Task::new(
            TaskId::from_u128(number),
            ServiceId::from_u128(9),
            "app",
            Slot::Replica(1),
            spec(NAME, image).task,
        );
        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        Write::TaskCreate(Task { node_id: Some(node(number)), status, ..task }.into())
    };
    let state = cluster([running(3, image), running(4, Some(REGISTRY)), running(5, image)]);
    let mut asked = Vec::new();
    while let Some(offer) = offer(&state, &container(NAME, image), Some(local(1, 8)), node(5), &asked) {
        assert_eq!((offer.id, offer.size), (Digest([7; 32]), Some(1000)));
        asked.push(offer.holder);
    }
    assert_eq!(asked, [2, 1, 3].map(node));
    assert_eq!(offer(&state, &container(NAME, Some(ResolvedImage::Unresolved)), None, node(1), &[]), None);
}

#[test]
fn worker_cannot_become_image_source_by_changing_hostname() {
    let rename = |number, hostname: &str| {
        let description = NodeDescription { hostname: hostname.to_owned(), ..NodeDescription::default() };
        Write::NodeDescription(node(number), description)
    };
    let (full_id, short_id) = (node(2).to_string(), node(2).to_string()[..12].to_owned());
    let state = cluster([rename(3, &short_id), rename(4, &full_id), rename(5, "builder")]);
    assert_eq!(source_node(&state, &full_id, None), Ok(node(2)));
    assert_eq!(source_node(&state, &short_id, None), Err(SourceError::Ambiguous(short_id)));
    assert_eq!(source_node(&state, "builder", None), Ok(node(5)));
    let from_another_node = Some(ResolvedImage::Engine(local(1, 7)));
    assert_eq!(
        source_node(&state, "builder", from_another_node),
        Err(SourceError::Changed("builder".into()))
    );
}

proptest! {
    #[test]
    fn digest_round_trips_through_text(bytes: [u8; 32]) {
        prop_assert_eq!(Digest(bytes).to_string().parse(), Ok(Digest(bytes)));
    }

    #[test]
    fn fast_start_of_image_transfer_does_not_extend_stall_timeout(size: Option<u64>, burst: usize) {
        let mut pace = TransferBudget::new(TransferLimits::for_size(size));
        pace.record(burst, Duration::ZERO);
        pace.record(1, Duration::from_secs(29));
        prop_assert!(pace.allowance < Duration::from_secs(2));
    }
}
