use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use shoal_model::ObjectId;
use shoal_model::*;
use shoal_state::store::{ApplyError, Command, State, Write};
use shoal_state::testkit::check::check;

use super::*;
use crate::dns::{NameTable, Scope};
use crate::mesh::Route;

const HERE: NodeId = NodeId::from_u128(1);
const THERE: NodeId = NodeId::from_u128(2);

fn network(id: u128, name: &str, attachable: bool) -> Write {
    let pools = vec![Pool::new(format!("10.9.{id}.0/29").parse().unwrap(), None).unwrap()];
    let spec = NetworkSpec { name: name.into(), attachable, pools, ..NetworkSpec::default() };
    Write::NetworkCreate(Box::new(Network { id: NetworkId::from_u128(id), spec, ..Network::default() }))
}

fn state() -> State {
    let node = |id| Write::NodeCreate(Box::new(Node { id, ..Node::default() }));
    let mut state = State::default();
    let writes = vec![
        node(HERE),
        node(THERE),
        network(1, "open", true),
        network(2, "more", true),
        network(3, "shut", false),
    ];
    apply(&mut state, writes).unwrap();
    state
}

fn apply(state: &mut State, writes: Vec<Write>) -> Result<(), ApplyError> {
    state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() })?;
    assert_eq!(check(state), []);
    Ok(())
}

fn id(id: u128) -> AttachmentId {
    AttachmentId::from_u128(id)
}

fn names(container: &str, name: &str) -> (String, String) {
    (container.to_owned(), name.to_owned())
}

fn enter(number: u128, container: &str, networks: &[&str]) -> AttachRequest {
    let wanted = |name: &&str| NetworkRequest { network: (*name).to_owned(), aliases: vec!["alias".into()] };
    AttachRequest::Attach {
        id: id(number),
        container: names(container, container),
        networks: networks.iter().map(wanted).collect(),
        addresses: Vec::new(),
    }
}

/// Plans a request, applies its writes and returns the response.
fn submit(
    state: &mut State,
    node: NodeId,
    submit: &AttachRequest,
) -> Result<Vec<Arc<Attachment>>, AttachError> {
    let mut plan = plan(state, node, submit)?;
    if !plan.writes.is_empty() {
        apply(state, std::mem::take(&mut plan.writes))?;
    }
    Ok(plan.response(state))
}

fn addresses(attachment: &Attachment) -> Vec<String> {
    attachment
        .networks
        .iter()
        .flat_map(|membership| membership.addresses.iter().map(ToString::to_string))
        .collect()
}

#[test]
fn attach_assigns_stable_address_per_network() {
    let mut state = state();
    let response = submit(&mut state, HERE, &enter(7, "", &["open", "nobodys", "bridge"])).unwrap();
    assert_eq!(addresses(&response[0]), ["10.9.1.2"]);
    // A retry, as after a lost response, returns the same address.
    let response = submit(&mut state, HERE, &enter(7, "", &["open"])).unwrap();
    assert_eq!(addresses(&response[0]), ["10.9.1.2"]);
    submit(&mut state, HERE, &AttachRequest::Created { id: id(7), container: names("c0ffee", "box") })
        .unwrap();
    // Attach the same container to a second network, using a different attachment ID.
    let more = AttachRequest::Attach {
        id: id(8),
        container: names("c0ffee", "box"),
        networks: vec![NetworkRequest { network: NetworkId::from_u128(2).to_string(), aliases: vec![] }],
        addresses: Vec::new(),
    };
    let response = submit(&mut state, HERE, &more).unwrap();
    assert_eq!(
        (response[0].id, addresses(&response[0])),
        (id(7), vec!["10.9.1.2".to_owned(), "10.9.2.2".into()])
    );
    assert_eq!(submit(&mut state, HERE, &AttachRequest::List).unwrap().len(), 1);
    assert_eq!(submit(&mut state, THERE, &AttachRequest::List).unwrap(), []);
    let leave = |network: Option<u128>| AttachRequest::Detach {
        id: id(7),
        network: network.map(NetworkId::from_u128),
    };
    submit(&mut state, HERE, &leave(Some(1))).unwrap();
    assert_eq!(addresses(state.attachment(id(7)).unwrap()), ["10.9.2.2"]);
    assert_eq!(plan(&state, HERE, &leave(Some(1))).unwrap().writes, []);
    submit(&mut state, HERE, &leave(None)).unwrap();
    assert_eq!(state.attachments().len(), 0);
    assert_eq!(plan(&state, HERE, &leave(None)).unwrap().writes, []);
}

#[test]
fn invalid_attach_requests_are_rejected() {
    let mut state = state();
    let rejected = submit(&mut state, HERE, &enter(7, "", &["shut"])).unwrap_err().to_string();
    assert!(rejected.contains("'shut'") && rejected.contains("--attachable"), "{rejected}");
    let attach_to_unattachable = Write::Attach {
        id: id(7),
        node: HERE,
        networks: vec![NetworkAttachment::new(NetworkId::from_u128(3), vec![])],
        addresses: Vec::new(),
    };
    assert_eq!(
        apply(&mut state, vec![attach_to_unattachable]),
        Err(ApplyError::NotAttachable("shut".into()))
    );
    // A request for a local network such as `bridge` creates no attachment.
    assert_eq!(submit(&mut state, HERE, &enter(7, "", &["bridge"])).unwrap(), []);
    for number in 1..=5 {
        let node = if number < 4 { HERE } else { THERE };
        submit(&mut state, node, &enter(number, "", &["open"])).unwrap();
    }
    let full = submit(&mut state, HERE, &enter(6, "", &["open"])).unwrap_err();
    assert_eq!(full, AttachError::Rejected(ApplyError::NoAddressLeft("open".into())));
    let missing = Err(ApplyError::NotFound(ObjectId::Attachment(id(9))).into());
    assert_eq!(
        submit(&mut state, HERE, &AttachRequest::Created { id: id(9), container: names("c", "c") }),
        missing
    );
    let long = "x".repeat(256);
    assert!(matches!(
        submit(&mut state, HERE, &AttachRequest::Created { id: id(1), container: names("c", &long) }),
        Err(AttachError::LimitExceeded(_))
    ));
}

#[test]
fn node_cannot_modify_other_nodes_attachments() {
    let mut state = state();
    submit(&mut state, HERE, &enter(7, "", &["open"])).unwrap();
    let not_found = Err(AttachError::Rejected(ApplyError::NotFound(ObjectId::Attachment(id(7)))));
    for requested in [
        enter(7, "", &["more"]),
        AttachRequest::Created { id: id(7), container: names("c", "c") },
        AttachRequest::Detach { id: id(7), network: None },
    ] {
        assert_eq!(submit(&mut state, THERE, &requested), not_found, "{requested:?}");
    }
    let outsider = NodeId::from_u128(77);
    assert_eq!(
        submit(&mut state, outsider, &enter(8, "", &["open"])),
        Err(ApplyError::NotFound(ObjectId::Node(outsider)).into())
    );
}

#[test]
fn attached_container_blocks_network_removal_until_its_node_is_removed() {
    let mut state = state();
    submit(&mut state, HERE, &enter(7, "box", &["open"])).unwrap();
    let remove = || vec![Write::NetworkRemove(NetworkId::from_u128(1))];
    let kept = apply(&mut state, remove()).unwrap_err().to_string();
    assert!(kept.starts_with("network 'open' is in use by container 'box' on node"), "{kept}");
    apply(&mut state, vec![Write::NodeRemove(HERE)]).unwrap();
    assert_eq!(state.attachments().len(), 0);
    let late = vec![Write::Attach { id: id(8), node: HERE, networks: Vec::new(), addresses: Vec::new() }];
    assert_eq!(apply(&mut state, late), Err(ApplyError::NodeRemoved(HERE)));
    apply(&mut state, remove()).unwrap();
}

fn container(container: &str, name: &str, label: Option<u128>, networks: &[&str]) -> StandaloneContainer {
    StandaloneContainer {
        id: container.into(),
        name: name.into(),
        attachment: label.map(id),
        networks: networks.iter().map(|name| (*name).to_owned()).collect(),
        ..StandaloneContainer::default()
    }
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn attachment_tracker_reports_created_renamed_and_missing_containers() {
    let mut state = state();
    let mut tracker = AttachmentTracker::default();
    let attachments = submit(&mut state, HERE, &enter(7, "", &["open"])).unwrap();
    assert_eq!(tracker.reconcile(&attachments, &[], seconds(100)), []);
    assert_eq!(tracker.next(seconds(110)), Some(seconds(50)));
    assert_eq!(tracker.reconcile(&attachments, &[], seconds(159)), []);
    assert_eq!(tracker.reconcile(&attachments, &[], seconds(160)), [Step::Gone(id(7))]);
    // The container now exists, but the managers have not recorded it yet.
    let there = [container("c0ffee", "box", Some(7), &["open"])];
    let made = Step::Created(id(7), names("c0ffee", "box"));
    assert_eq!(tracker.reconcile(&attachments, &there, seconds(161)), [made]);
    assert_eq!(tracker.next(seconds(161)), None);
    let attachments =
        submit(&mut state, HERE, &AttachRequest::Created { id: id(7), container: names("c0ffee", "box") })
            .unwrap();
    assert_eq!(tracker.reconcile(&attachments, &there, seconds(162)), []);
    let renamed = [container("c0ffee", "crate", Some(7), &["open"])];
    assert_eq!(
        tracker.reconcile(&attachments, &renamed, seconds(163)),
        [Step::Created(id(7), names("c0ffee", "crate"))]
    );
    // A different container with the same label does not match.
    let forged = [container("f0rged", "box", Some(7), &["open"])];
    assert_eq!(tracker.reconcile(&attachments, &forged, seconds(164)), [Step::Gone(id(7))]);
}

#[test]
fn attachment_is_released_after_a_minute_if_container_does_not_join_network() {
    let mut state = state();
    let mut tracker = AttachmentTracker::default();
    let attachments = submit(&mut state, HERE, &enter(7, "c0ffee", &["open", "more"])).unwrap();
    let there = [container("c0ffee", "c0ffee", None, &["open", "bridge"])];
    assert_eq!(tracker.reconcile(&attachments, &there, seconds(0)), []);
    assert_eq!(
        tracker.reconcile(&attachments, &there, seconds(60)),
        [Step::Left(id(7), NetworkId::from_u128(2))]
    );
    let back = [container("c0ffee", "c0ffee", None, &["open", "more"])];
    assert_eq!(tracker.reconcile(&attachments, &back, seconds(61)), []);
    assert_eq!(tracker.reconcile(&attachments, &there, seconds(62)), []);
}

#[test]
fn disconnected_container_is_released_early_unless_it_connects_again() {
    let attachments = submit(&mut state(), HERE, &enter(7, "box", &["open"])).unwrap();
    let listed = |networks: &[&str]| {
        [StandaloneContainer { state: ContainerState::Running, ..container("box", "box", None, networks) }]
    };
    let mut tracker = AttachmentTracker::default();
    assert_eq!(tracker.reconcile(&attachments, &listed(&["open"]), seconds(0)), []);
    assert_eq!(tracker.reconcile(&attachments, &listed(&[]), seconds(1)), []);
    assert_eq!(tracker.next(seconds(1)), Some(seconds(2)));

    let mut connecting = tracker.clone();
    connecting.expect_connect("box");
    assert_eq!(connecting.reconcile(&attachments, &listed(&[]), seconds(3)), []);

    let left = Step::Left(id(7), NetworkId::from_u128(1));
    assert_eq!(tracker.reconcile(&attachments, &listed(&[]), seconds(3)), [left]);
}

/// Raises the cluster's minimum version to one that stores the states of containers.
fn finalize_upgrade(state: &mut State) {
    apply(state, vec![Write::AttachmentState { id: id(0), has_exited: false }]).unwrap();
}

#[test]
fn stopped_container_loses_its_backend_and_keeps_its_address() {
    let mut state = state();
    finalize_upgrade(&mut state);
    let created = submit(&mut state, HERE, &enter(7, "box", &["open"])).unwrap();

    for (now, report_count, backend_count) in [
        (ContainerState::Created, 0, 1),
        (ContainerState::Exited, 1, 0),
        (ContainerState::Exited, 0, 0),
        (ContainerState::Running, 1, 1),
    ] {
        let listed = [StandaloneContainer { state: now, ..container("box", "box", None, &["open"]) }];
        let attachments = submit(&mut state, HERE, &AttachRequest::List).unwrap();

        let reports = state_reports(&attachments, &listed);
        for report in &reports {
            submit(&mut state, HERE, report).unwrap();
        }

        let attachment = state.attachment(id(7)).unwrap();
        let route = Route::from_attachment(&state, attachment).unwrap();
        assert_eq!((reports.len(), route.backends.len()), (report_count, backend_count), "{now:?}");
        assert_eq!(attachment.networks, created[0].networks);
    }
}

#[test]
fn states_are_stored_only_for_own_containers_in_a_finalized_cluster() {
    let mut state = state();
    submit(&mut state, HERE, &enter(7, "box", &["open"])).unwrap();
    let report = AttachRequest::States(vec![(id(6), true), (id(7), true)]);
    assert_eq!(plan(&state, HERE, &report).unwrap().writes.len(), 0);

    finalize_upgrade(&mut state);
    assert_eq!(plan(&state, THERE, &report).unwrap().writes.len(), 0);
    assert_eq!(plan(&state, HERE, &report).unwrap().writes.len(), 1);

    let flood = AttachRequest::States(vec![(id(7), true); request::STATES_MAX + 1]);
    assert!(matches!(plan(&state, HERE, &flood), Err(AttachError::LimitExceeded(_))));
}

/// Creates a service in the network `open` with the alias `www`.
fn serve(state: &mut State, name: &str) {
    let service = Service::new(ServiceId::from_u128(9), spec(name, 1));
    apply(state, vec![Write::ServiceCreate(Box::new(service))]).unwrap();
}

fn spec(name: &str, network: u128) -> ServiceSpec {
    let networks = vec![NetworkAttachment::new(NetworkId::from_u128(network), vec!["www".into()])];
    let task = TaskSpec { networks, ..TaskSpec::default() };
    ServiceSpec {
        name: name.into(),
        labels: Default::default(),
        mode: ServiceMode::Replicated { replicas: 0 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    }
}

fn with_alias(name: &str, alias: &str) -> AttachRequest {
    AttachRequest::Attach {
        id: id(7),
        container: names("github.com", name),
        networks: vec![NetworkRequest { network: "open".into(), aliases: vec![alias.into()] }],
        addresses: Vec::new(),
    }
}

#[test]
fn service_keeps_the_names_that_a_container_shares() {
    for (name, alias) in [("web", ""), ("box", "WWW"), ("tasks.web", ""), ("box", "web.open")] {
        let mut state = state();
        let placed = submit(&mut state, HERE, &with_alias(name, alias)).unwrap();
        assert_eq!(takeover_warning(&state, &spec("Web", 2)), None);
        assert!(takeover_warning(&state, &spec("Web", 1)).is_some(), "{name} {alias}");
        serve(&mut state, "Web");
        let found = warnings(&state, &placed[0]);
        assert!(found.len() == 1 && found[0].contains("service Web in network open"), "{found:?}");

        // This also holds where names with a dot are published.
        let shared = if alias.is_empty() { name } else { alias };
        let mut container = Route::from_attachment(&state, &placed[0]).unwrap();
        container.networks[0].aliases.push(shared.into());
        let service = Route::of(&state, state.service_named("Web").unwrap()).unwrap();
        let table = NameTable::new(&[container, service].map(|it| (it.owner, Arc::new(it))).into());
        let holder = table.holder(&Scope::one(NetworkId::from_u128(1)), shared).unwrap();
        assert_eq!(holder.name, "Web", "{shared}");
    }
}

proptest! {
    /// After any sequence of requests, each address has one owner and no attachment changes its
    /// node.
    #[test]
    fn random_attach_requests_never_duplicate_addresses_or_change_owner_node(
        asks in prop::collection::vec((0..5u8, 1..6u128, any::<bool>(), 0..4usize), 1..60)
    ) {
        let mut state = state();
        let names_of = ["open", "more", "shut", "bridge"];
        for (kind, number, here, network) in asks {
            let node = if here { HERE } else { THERE };
            let known = state.attachment(id(number)).map(|known| known.node);
            let requested = match kind {
                0 => enter(number, "", &[names_of[network]]),
                1 => enter(number, &format!("c{number}"), &names_of[..network.min(2)]),
                2 => AttachRequest::Created { id: id(number), container: names(&format!("c{number}"), "n") },
                3 => AttachRequest::Detach { id: id(number), network: None },
                _ => AttachRequest::Detach { id: id(number), network: Some(NetworkId::from_u128(network as u128)) },
            };
            // Requests may be rejected. The `apply` helper checks the invariants after each write.
            let result = submit(&mut state, node, &requested);
            if known.is_some_and(|known| known != node) && !matches!(requested, AttachRequest::Attach { .. }) {
                prop_assert!(result.is_err());
            }
            if let (Some(before), Some(after)) = (known, state.attachment(id(number))) {
                prop_assert_eq!(before, after.node);
            }
            let owners: BTreeSet<_> = state.attachments().flat_map(|a| addresses(a)).collect();
            let all: usize = state.attachments().map(|a| addresses(a).len()).sum();
            prop_assert_eq!(owners.len(), all);
        }
    }
}

#[test]
fn dotted_names_of_a_worker_resolve_only_if_the_network_allows_them() {
    for (labels, expected) in
        [(vec![], vec![]), (vec![("shoal.domain-aliases", "allow")], vec!["cache.redis", "api.example.com"])]
    {
        let mut state = state();
        let mut open = Network::clone(state.network_named("open").unwrap());
        open.spec.labels = labels.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        apply(&mut state, vec![Write::NetworkRemove(open.id)]).unwrap();
        let open = Network { id: NetworkId::from_u128(4), spec: open.spec, ..Network::default() };
        apply(&mut state, vec![Write::NetworkCreate(Box::new(open))]).unwrap();
        let placed = submit(&mut state, HERE, &with_alias("api.example.com", "cache.redis")).unwrap();
        let route = Route::from_attachment(&state, &placed[0]).unwrap();
        assert_eq!(route.name, "");
        assert_eq!(route.networks[0].aliases, expected, "a dotted container ID must never resolve");
        assert_eq!(warnings(&state, &placed[0]).len(), 2 - expected.len());
    }
}

#[test]
fn containers_of_one_node_get_at_most_half_of_network_addresses() {
    let mut state = state();
    let pools = vec![Pool::new("10.8.0.0/26".parse().unwrap(), None).unwrap()];
    let spec = NetworkSpec { name: "wide".into(), attachable: true, pools, ..NetworkSpec::default() };
    let wide = Network { id: NetworkId::from_u128(7), spec, ..Network::default() };
    apply(&mut state, vec![Write::NetworkCreate(Box::new(wide))]).unwrap();
    let mut taken = |node: NodeId, from: u128| {
        let enter = |number: u128| enter(number, &format!("c{number}"), &["wide"]);
        (from..from + 40).take_while(|number| submit(&mut state, node, &enter(*number)).is_ok()).count()
    };
    let (here, there) = (taken(HERE, 100), taken(THERE, 200));
    assert_eq!((here, there), (30, 30));
}

#[test]
fn total_alias_size_per_node_is_limited() {
    let mut state = state();
    let pools = vec![Pool::new("10.8.0.0/16".parse().unwrap(), None).unwrap()];
    let spec = NetworkSpec { name: "large".into(), attachable: true, pools, ..NetworkSpec::default() };
    let large = Network { id: NetworkId::from_u128(9), spec, ..Network::default() };
    apply(&mut state, vec![Write::NetworkCreate(Box::new(large))]).unwrap();
    let request = |number, aliases| AttachRequest::Attach {
        id: id(number),
        container: names("", ""),
        networks: vec![NetworkRequest { network: "large".into(), aliases: vec!["a".repeat(60); aliases] }],
        addresses: Vec::new(),
    };
    assert!(request(1, 100_000).check_size().is_err());
    let error = (1..300).find_map(|number| submit(&mut state, HERE, &request(number, 64)).err());
    assert!(error.unwrap().to_string().contains("exceed 2 MiB"));
    assert!(submit(&mut state, THERE, &request(300, 64)).is_ok());
}

#[test]
fn static_address_is_granted_only_while_it_is_free() {
    let mut state = state();
    let at = |number, address: &str| AttachRequest::Attach {
        id: id(number),
        container: names("", ""),
        networks: ["open", "more"]
            .map(|name| NetworkRequest { network: name.into(), aliases: vec![] })
            .into(),
        addresses: vec![address.parse().unwrap()],
    };
    let granted = submit(&mut state, HERE, &at(1, "10.9.1.5")).unwrap();
    assert_eq!(addresses(&granted[0]), ["10.9.1.5", "10.9.2.2"]);
    // In use, the gateway, the broadcast address, and in use in the second network.
    for address in ["10.9.1.5", "10.9.1.1", "10.9.1.7", "10.9.2.2"] {
        let expected = ApplyError::AddressTaken(address.parse().unwrap());
        assert_eq!(submit(&mut state, THERE, &at(2, address)), Err(expected.into()));
    }
    submit(&mut state, HERE, &AttachRequest::Detach { id: id(1), network: None }).unwrap();
    assert_eq!(addresses(&submit(&mut state, THERE, &at(2, "10.9.1.5")).unwrap()[0])[0], "10.9.1.5");
}
