use std::net::Ipv4Addr;

use proptest::prelude::*;
use shoal_model::version::ShoalVersion;
use shoal_model::{
    AttachmentId, Mount, MountKind, Node, NodeState, NodeStatus, ObjectId, ServiceId, Slot, TaskId,
    TaskStatus, Timestamp,
};

use super::super::{Command, NewTask, Write};
use super::*;
use crate::testkit::check::check;
use crate::testkit::{service, task};

fn network(id: u128, name: &str, subnets: &[&str]) -> Network {
    let pools = subnets.iter().map(|subnet| Pool::new(subnet.parse().unwrap(), None).unwrap()).collect();
    let spec = NetworkSpec { name: name.into(), attachable: true, pools, ..NetworkSpec::default() };
    Network { id: NetworkId::from_u128(id), spec, ..Network::default() }
}

fn apply(state: &mut State, writes: Vec<Write>) -> Result<(), ApplyError> {
    state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() })?;
    assert_eq!(check(state), []);
    Ok(())
}

fn in_networks(id: u128, networks: &[u128]) -> Service {
    let mut service = service(id, &format!("s{id}"));
    Arc::make_mut(&mut service.spec.task).networks = attachments(networks);
    service
}

fn attachments(networks: &[u128]) -> Vec<NetworkAttachment> {
    let attachment = |id: &u128| NetworkAttachment::new(NetworkId::from_u128(*id), Vec::new());
    networks.iter().map(attachment).collect()
}

fn place(state: &mut State, id: u128, service: u128) -> Result<Vec<IpAddr>, ApplyError> {
    let mut new = task(id, service);
    let spec = Arc::clone(&state.service(ServiceId::from_u128(service)).unwrap().spec.task);
    let object = Arc::make_mut(&mut new);
    object.spec = spec;
    object.slot = Slot::Replica(id.try_into().unwrap());
    let (id, node) = (new.id, NodeId::from_u128(1));
    let assign =
        Write::TaskAssign { id, node, ports: vec![], message: String::new(), at: Timestamp::default() };
    apply(state, vec![Write::TaskCreate(new.into()), assign])?;
    Ok(state.task(id).unwrap().networks.iter().flat_map(|n| n.addresses.clone()).collect())
}

fn end(state: &mut State, id: u128) {
    let status = TaskStatus { state: TaskState::Failed, ..TaskStatus::default() };
    apply(state, vec![Write::TaskStatus(TaskId::from_u128(id), status)]).unwrap();
}

fn with(networks: Vec<Network>) -> State {
    let mut state = State::default();
    let node = Node { id: NodeId::from_u128(1), ..Node::default() };
    apply(&mut state, vec![Write::NodeCreate(Box::new(node))]).unwrap();
    for network in networks {
        apply(&mut state, vec![Write::NetworkCreate(Box::new(network))]).unwrap();
    }
    state
}

fn ips(addresses: &[&str]) -> Vec<IpAddr> {
    addresses.iter().map(|address| address.parse().unwrap()).collect()
}

#[test]
fn allocated_subnets_never_overlap() {
    let mut state =
        with(vec![network(1, "a", &[]), network(2, "b", &["10.128.16.0/20"]), network(3, "c", &[])]);
    let subnets: Vec<String> = state.networks().map(|n| n.spec.pools[0].subnet.to_string()).collect();
    assert_eq!(subnets, ["10.128.0.0/20", "10.128.16.0/20", "10.128.32.0/20"]);
    let error = apply(&mut state, vec![Write::NetworkCreate(Box::new(network(4, "d", &["10.128.17.0/24"])))]);
    let expected = "subnet 10.128.17.0/24 overlaps with network 'b': choose another subnet, or omit it";
    assert_eq!(error.unwrap_err().to_string(), expected);
    let both = network(4, "d", &["10.1.0.0/16", "10.1.2.0/24"]);
    assert!(apply(&mut state, vec![Write::NetworkCreate(Box::new(both))]).is_err());
    let error = apply(&mut state, vec![Write::NetworkCreate(Box::new(network(4, "a", &[])))]);
    assert_eq!(error.unwrap_err(), ApplyError::NetworkNameTaken("a".into()));
}

#[test]
fn dual_stack_network_gets_subnet_per_family() {
    let mut dual = network(0x1_0007, "d", &[]);
    dual.spec.ipv6 = true;
    let mut state = with(vec![dual]);
    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(1, &[0x1_0007])))]).unwrap();
    assert_eq!(
        state.service(ServiceId::from_u128(1)).unwrap().networks[0].addresses,
        ips(&["10.128.0.2", "fd00:0:0:7::2"])
    );
    assert_eq!(place(&mut state, 1, 1).unwrap(), ips(&["10.128.0.3", "fd00:0:0:7::3"]));
}

#[test]
fn subnet_containing_node_address_is_used_only_on_request() {
    let mut state = with(vec![]);
    let description = shoal_model::NodeDescription { addr: "10.128.3.4:7300".into(), ..Default::default() };
    apply(&mut state, vec![Write::NodeDescription(NodeId::from_u128(1), description)]).unwrap();
    apply(&mut state, vec![Write::NetworkCreate(Box::new(network(1, "a", &[])))]).unwrap();
    assert_eq!(state.network_named("a").unwrap().spec.pools[0].subnet.to_string(), "10.128.16.0/20");
    apply(&mut state, vec![Write::NetworkCreate(Box::new(network(2, "b", &["10.128.3.0/24"])))]).unwrap();
}

#[test]
fn released_address_is_reused_last() {
    let mut state = with(vec![network(1, "a", &["10.0.9.0/29"])]);
    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(1, &[1])))]).unwrap();
    assert_eq!(state.service(ServiceId::from_u128(1)).unwrap().networks[0].addresses, ips(&["10.0.9.2"]));
    assert_eq!(place(&mut state, 1, 1).unwrap(), ips(&["10.0.9.3"]));
    end(&mut state, 1);
    assert_eq!(place(&mut state, 2, 1).unwrap(), ips(&["10.0.9.4"]));
    assert_eq!(place(&mut state, 3, 1).unwrap(), ips(&["10.0.9.5"]));
    assert_eq!(place(&mut state, 4, 1).unwrap(), ips(&["10.0.9.6"]));
    assert_eq!(place(&mut state, 5, 1).unwrap(), ips(&["10.0.9.3"]));
    assert_eq!(state.free_addresses(NetworkId::from_u128(1)).0, 0);
    let full = place(&mut state, 6, 1).unwrap_err();
    assert_eq!(full, ApplyError::NoAddressLeft("a".into()));
    end(&mut state, 3);
    assert_eq!(state.free_addresses(NetworkId::from_u128(1)).0, 1);
    assert_eq!(place(&mut state, 6, 1).unwrap(), ips(&["10.0.9.5"]));
}

#[test]
fn addresses_are_allocated_only_from_ip_range() {
    let mut small = network(1, "a", &[]);
    let pool = |gateway: Option<&str>, range: &str| {
        let pool = Pool::new("10.0.9.0/24".parse().unwrap(), gateway.map(|ip| ip.parse().unwrap())).unwrap();
        pool.within(range.parse().unwrap())
    };
    for (gateway, range, expected) in [
        (None, "10.0.10.0/28", "is outside subnet 10.0.9.0/24"),
        (None, "10.0.8.0/23", "is outside subnet"),
        (None, "10.0.9.0/31", "is too small"),
        (Some("10.0.9.8"), "10.0.9.8/31", "is too small"),
        (None, "10.0.9.8/32", "is too small"),
        (None, "fd00::/64", "is outside subnet"),
    ] {
        let why = pool(gateway, range).unwrap_err();
        assert!(why.contains(expected), "wrong error for range {range}: {why}");
    }
    small.spec.pools = vec![pool(Some("10.0.9.9"), "10.0.9.8/30").unwrap()];
    let mut state = with(vec![small]);
    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(1, &[1])))]).unwrap();
    assert_eq!(state.service(ServiceId::from_u128(1)).unwrap().networks[0].addresses, ips(&["10.0.9.8"]));
    assert_eq!(state.free_addresses(NetworkId::from_u128(1)).0, 2);
    assert_eq!(place(&mut state, 1, 1).unwrap(), ips(&["10.0.9.10"]));
    assert_eq!(place(&mut state, 2, 1).unwrap(), ips(&["10.0.9.11"]));
    let full = NoAddress::Full { network: "a".into(), subnet: "10.0.9.8/30".parse().unwrap() };
    assert_eq!(state.free_addresses(NetworkId::from_u128(1)), (0, full));
    assert!(place(&mut state, 3, 1).is_err());
    assert!(check(&state).is_empty());
}

/// Builds a write that sets the cluster's default address pools.
fn from_pools(pools: &[&str], size: Option<i64>) -> Write {
    let pools: Vec<String> = pools.iter().map(|pool| (*pool).to_owned()).collect();
    let cluster = shoal_model::Cluster {
        meta: Default::default(),
        id: Default::default(),
        spec: shoal_model::ClusterSpec {
            address_pools: AddressPools::new(&pools, size).unwrap(),
            ..Default::default()
        },
        root_ca: Default::default(),
        tokens: Default::default(),
    };
    Write::Cluster(Box::new(cluster))
}

#[test]
fn network_creation_fails_while_pools_are_exhausted() {
    let mut state = with(vec![]);
    apply(&mut state, vec![from_pools(&["10.50.0.0/28", "10.60.0.0/29"], Some(29))]).unwrap();
    let create = |state: &mut State, id: u128, subnets: &[&str]| {
        let network = network(id, &format!("n{id}"), subnets);
        apply(state, vec![Write::NetworkCreate(Box::new(network))])?;
        Ok(state.network(NetworkId::from_u128(id)).unwrap().spec.pools[0].subnet.to_string())
    };
    for (id, subnet) in [(1, "10.50.0.0/29"), (2, "10.50.0.8/29"), (3, "10.60.0.0/29")] {
        assert_eq!(create(&mut state, id, &[]).as_deref(), Ok(subnet));
    }
    let before = state.clone();
    assert_eq!(create(&mut state, 4, &[]), Err(ApplyError::NoSubnetLeft));
    assert!(
        state.networks().eq(before.networks()),
        "expected a rejected command to leave the networks unchanged"
    );
    assert!(ApplyError::NoSubnetLeft.to_string().contains("specify a subnet"));
    // An explicit subnet needs no free pool space and may lie outside all pools.
    assert_eq!(create(&mut state, 5, &["10.70.0.0/24"]).as_deref(), Ok("10.70.0.0/24"));
    apply(&mut state, vec![Write::NetworkRemove(NetworkId::from_u128(2))]).unwrap();
    assert_eq!(create(&mut state, 6, &[]).as_deref(), Ok("10.50.0.8/29"));
    assert_eq!(create(&mut state, 7, &[]), Err(ApplyError::NoSubnetLeft));
}

#[test]
fn subnets_are_allocated_from_cluster_pools() {
    let mut state = with(vec![]);
    apply(&mut state, vec![from_pools(&["172.30.0.0/23", "10.64.0.0/10"], None)]).unwrap();
    let description = shoal_model::NodeDescription { addr: "172.30.0.9:7300".into(), ..Default::default() };
    apply(&mut state, vec![Write::NodeDescription(NodeId::from_u128(1), description)]).unwrap();
    let mut create = |id, subnets: &[&str]| {
        let network = network(id, &format!("n{id}"), subnets);
        apply(&mut state, vec![Write::NetworkCreate(Box::new(network))]).unwrap();
        state.network(NetworkId::from_u128(id)).unwrap().spec.pools[0].subnet.to_string()
    };
    // The first pool contains a node's address, and half of the second is taken by network 1.
    assert_eq!(create(1, &["10.64.0.0/11"]), "10.64.0.0/11");
    assert_eq!(create(2, &[]), "172.30.1.0/24");
    assert_eq!(create(3, &["10.96.0.128/25"]), "10.96.0.128/25");
    assert_eq!(create(4, &[]), "10.96.1.0/24");
}

#[test]
fn service_keeps_virtual_ip_across_updates() {
    let mut state = with(vec![network(1, "a", &[]), network(2, "b", &[])]);
    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(1, &[1])))]).unwrap();
    let id = ServiceId::from_u128(1);
    let of = |state: &State| -> Vec<IpAddr> {
        state.service(id).unwrap().networks.iter().flat_map(|n| n.addresses.clone()).collect()
    };
    let change = |state: &mut State, change: &dyn Fn(&mut ServiceSpec)| {
        let mut spec = state.service(id).unwrap().spec.clone();
        change(&mut spec);
        apply(state, vec![Write::ServiceSpec(id, spec)])
    };
    change(&mut state, &|spec| Arc::make_mut(&mut spec.task).networks = attachments(&[2, 1])).unwrap();
    assert_eq!(of(&state), ips(&["10.128.16.2", "10.128.0.2"]));
    change(&mut state, &|spec| Arc::make_mut(&mut spec.task).networks = attachments(&[2])).unwrap();
    assert_eq!(of(&state), ips(&["10.128.16.2"]));
    change(&mut state, &|spec| spec.endpoint.mode = EndpointMode::Dnsrr).unwrap();
    assert_eq!(of(&state), ips(&[]));
    let unknown = change(&mut state, &|spec| Arc::make_mut(&mut spec.task).networks = attachments(&[3]));
    assert_eq!(unknown, Err(ApplyError::NoSuchNetwork(NetworkId::from_u128(3))));
}

#[test]
fn services_of_a_network_follow_updates_and_removals() {
    let mut state = with(vec![network(1, "a", &[]), network(2, "b", &[])]);
    let id = ServiceId::from_u128(1);

    for (write, expected) in [
        (Write::ServiceCreate(Box::new(in_networks(1, &[1]))), [1, 0]),
        (Write::ServiceSpec(id, in_networks(1, &[2]).spec), [0, 1]),
        (Write::ServiceRemove(id), [0, 0]),
    ] {
        apply(&mut state, vec![write]).unwrap();
        assert_eq!([1, 2].map(|it| state.services_of_network(NetworkId::from_u128(it)).count()), expected);
    }
    assert!(state.services_by_network.is_empty());
}

#[test]
fn network_cannot_be_removed_until_its_services_are_removed() {
    let mut state = with(vec![network(1, "a", &[])]);
    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(1, &[1])))]).unwrap();
    place(&mut state, 1, 1).unwrap();
    let remove = || vec![Write::NetworkRemove(NetworkId::from_u128(1))];
    let error = apply(&mut state, remove()).unwrap_err();
    assert_eq!(error.to_string(), "network 'a' is in use by service 's1'");
    apply(&mut state, vec![Write::ServiceRemove(ServiceId::from_u128(1))]).unwrap();
    // A stopping task does not block removal, but its subnet stays reserved.
    apply(&mut state, remove()).unwrap();
    let range = |state: &State| state.network(NetworkId::from_u128(2)).unwrap().spec.pools[0].subnet;
    apply(&mut state, vec![Write::NetworkCreate(Box::new(network(2, "a", &[])))]).unwrap();
    assert_eq!(range(&state).to_string(), "10.128.16.0/20");
    assert_eq!(
        apply(&mut state, remove()),
        Err(ApplyError::NotFound(ObjectId::Network(NetworkId::from_u128(1))))
    );
}

#[test]
fn network_removal_does_not_wait_for_down_node() {
    let mut state = with(vec![network(1, "a", &["10.5.0.0/24"])]);
    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(1, &[1])))]).unwrap();
    let held = place(&mut state, 1, 1).unwrap();
    let down = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
    apply(&mut state, vec![Write::NodeStatus(NodeId::from_u128(1), down)]).unwrap();
    let remove = || vec![Write::NetworkRemove(NetworkId::from_u128(1))];
    apply(&mut state, remove()).unwrap_err();
    let is_leaving = Write::TaskDesired(TaskId::from_u128(1), TaskState::Remove);
    apply(&mut state, vec![Write::ServiceRemove(ServiceId::from_u128(1)), is_leaving]).unwrap();
    apply(&mut state, remove()).unwrap();
    assert_eq!(state.retired_on(NodeId::from_u128(1)).count(), 1);
    // The subnet can be requested explicitly, but the lost task's address stays reserved.
    apply(&mut state, vec![Write::NetworkCreate(Box::new(network(2, "b", &["10.5.0.0/24"])))]).unwrap();
    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(2, &[2])))]).unwrap();
    let given = place(&mut state, 2, 2).unwrap();
    assert!(
        !given.iter().any(|address| held.contains(address)),
        "a reserved address was reused: assigned {given:?}, reserved {held:?}"
    );
}

#[derive(Debug, Clone)]
enum Op {
    Network(u128, bool),
    RemoveNetwork(u128),
    Service(u128, Vec<u128>),
    Attach(u128, Vec<u128>, bool),
    RemoveService(u128),
    Place(u128, u128),
    End(u128),
    Forget(u128),
    Enter(u128, Vec<u128>),
    Leave(u128, Option<u128>),
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let few = || 1..4u128;
    let some = || prop::collection::vec(1..4u128, 0..3);
    let act = prop_oneof![
        (few(), any::<bool>()).prop_map(|(id, small)| Op::Network(id, small)),
        few().prop_map(Op::RemoveNetwork),
        (few(), some()).prop_map(|(id, networks)| Op::Service(id, networks)),
        (few(), some(), any::<bool>()).prop_map(|(id, networks, vip)| Op::Attach(id, networks, vip)),
        few().prop_map(Op::RemoveService),
        (1..20u128, few()).prop_map(|(id, service)| Op::Place(id, service)),
        (1..20u128).prop_map(Op::End),
        (1..20u128).prop_map(Op::Forget),
        (few(), some()).prop_map(|(id, networks)| Op::Enter(id, networks)),
        (few(), prop::option::of(few())).prop_map(|(id, network)| Op::Leave(id, network)),
    ];
    prop::collection::vec(act, 1..60)
}

proptest! {
    #[test]
    fn first_free_subnet_matches_exhaustive_search(
        size in 21u8..=29, ranges in prop::collection::vec((0u32..2048, 21u8..=32), 0..12),
    ) {
        let base = u32::from(Ipv4Addr::new(10, 50, 0, 0));
        let net = |offset: u32, length| Ipv4Net::new((base + offset).into(), length).unwrap().trunc();
        let mut taken: Vec<IpNet> = ranges.iter().map(|&(at, length)| net(at, length).into()).collect();
        taken.sort_by_key(IpNet::network);
        let pool = net(1024, 22);
        let is_free = |subnet: &Ipv4Net| taken.iter().all(|other| !overlap(*other, (*subnet).into()));
        let expected = pool.subnets(size).ok().and_then(|mut subnets| subnets.find(is_free));
        prop_assert_eq!(first_free(pool, size, &taken), expected);
    }

    /// Pools yield exactly as many subnets as fit, subnets never overlap, and released ones are
    /// reused.
    #[test]
    fn subnet_of_removed_network_is_reused_when_pool_is_exhausted(
        size in 24u8..=29, length in 22u8..=26, back in any::<prop::sample::Index>(),
    ) {
        let mut state = with(vec![]);
        let pool = format!("10.50.0.0/{length}");
        apply(&mut state, vec![from_pools(&[&pool], Some(size.max(length).into()))]).unwrap();
        let capacity = 1usize << (size.max(length) - length);
        let create = |state: &mut State, id: usize| {
            let network = network(id as u128, &format!("n{id}"), &[]);
            apply(state, vec![Write::NetworkCreate(Box::new(network))])
        };
        for id in 1..=capacity {
            prop_assert_eq!(create(&mut state, id), Ok(()));
        }
        prop_assert_eq!(create(&mut state, capacity + 1), Err(ApplyError::NoSubnetLeft));
        let left = NetworkId::from_u128(back.index(capacity) as u128 + 1);
        apply(&mut state, vec![Write::NetworkRemove(left)]).unwrap();
        prop_assert_eq!(create(&mut state, capacity + 2), Ok(()));
        prop_assert_eq!(create(&mut state, capacity + 3), Err(ApplyError::NoSubnetLeft));
    }

    #[test]
    fn no_address_is_ever_allocated_twice(ops in ops()) {
        let mut state = with(vec![]);
        for act in ops {
            // Rejections are fine. The `apply` helper checks the invariants after each successful
            // command.
            let _ = match act {
                Op::Network(id, small) => {
                    // Network IDs are never reused in practice, so skip IDs that a task still
                    // refers to.
                    let is_in = |task: &&Arc<Task>| task.networks.iter().any(|place| place.network.id.as_u128() == id);
                    if state.tasks().any(|task| is_in(&task)) { continue }
                    let subnet = format!("10.9.{id}.0/29");
                    let subnets: &[&str] = if small { &[&subnet] } else { &[] };
                    apply(&mut state, vec![Write::NetworkCreate(Box::new(network(id, &format!("n{id}"), subnets)))])
                }
                Op::RemoveNetwork(id) => apply(&mut state, vec![Write::NetworkRemove(NetworkId::from_u128(id))]),
                Op::Service(id, networks) => {
                    if state.tasks_of_service(ServiceId::from_u128(id)).next().is_some() { continue }
                    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(id, &networks)))])
                }
                Op::Attach(id, networks, vip) => {
                    let id = ServiceId::from_u128(id);
                    let Some(service) = state.service(id) else { continue };
                    let mut spec = service.spec.clone();
                    Arc::make_mut(&mut spec.task).networks = attachments(&networks);
                    spec.endpoint.mode = if vip { EndpointMode::Vip } else { EndpointMode::Dnsrr };
                    apply(&mut state, vec![Write::ServiceSpec(id, spec)])
                }
                Op::RemoveService(id) => apply(&mut state, vec![Write::ServiceRemove(ServiceId::from_u128(id))]),
                Op::Place(_, service) if state.service(ServiceId::from_u128(service)).is_none() => continue,
                Op::Place(id, service) => place(&mut state, id, service).map(drop),
                Op::End(id) => {
                    let status = TaskStatus { state: TaskState::Shutdown, ..TaskStatus::default() };
                    apply(&mut state, vec![Write::TaskStatus(TaskId::from_u128(id), status)])
                }
                Op::Forget(id) => {
                    let ended = state.task(TaskId::from_u128(id)).is_some_and(|task| task.status.state.is_terminal());
                    if !ended { continue }
                    apply(&mut state, vec![Write::TaskRemove(TaskId::from_u128(id))])
                }
                Op::Enter(id, networks) => {
                    let id = AttachmentId::from_u128(id);
                    let networks = attachments(&networks);
                    apply(&mut state, vec![Write::Attach { id, node: NodeId::from_u128(1), networks, addresses: Vec::new() }])
                }
                Op::Leave(id, network) => {
                    let id = AttachmentId::from_u128(id);
                    apply(&mut state, vec![Write::Detach { id, network: network.map(NetworkId::from_u128) }])
                }
            };
            let expected: usize = state.services().flat_map(|s| &s.networks).map(|n| n.addresses.len()).sum::<usize>()
                + state.tasks().filter(|task| holds(task)).flat_map(|t| &t.networks).map(|n| n.addresses.len()).sum::<usize>()
                + state.attachments().flat_map(|a| &a.networks).map(|n| n.addresses.len()).sum::<usize>();
            prop_assert_eq!(state.addresses.len(), expected);
        }
    }
}

/// Creates a network and returns its allocated subnet.
fn chosen(state: &mut State, id: u128) -> IpNet {
    apply(state, vec![Write::NetworkCreate(Box::new(network(id, &format!("n{id}"), &[])))]).unwrap();
    state.network(NetworkId::from_u128(id)).unwrap().spec.pools[0].subnet
}

#[test]
fn subnet_of_removed_network_is_reserved_until_nodes_clean_it_up() {
    let mut state = with(vec![]);
    apply(
        &mut state,
        vec![Write::NodeCreate(Box::new(Node { id: NodeId::from_u128(2), ..Node::default() }))],
    )
    .unwrap();
    let range = chosen(&mut state, 1);
    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(1, &[1])))]).unwrap();
    place(&mut state, 1, 1).unwrap();
    let cleared = |node: u128| Write::NetworkCleared {
        network: NetworkId::from_u128(1),
        node: NodeId::from_u128(node),
    };
    // `NetworkCleared` is ignored while the network exists, because the node may be about to get
    // another task in it.
    apply(&mut state, vec![cleared(1)]).unwrap();
    end(&mut state, 1);
    let remove = |id| Write::NetworkRemove(NetworkId::from_u128(id));
    apply(&mut state, vec![Write::ServiceRemove(ServiceId::from_u128(1)), remove(1)]).unwrap();
    assert_eq!(state.retired_on(NodeId::from_u128(1)).count(), 1);
    assert_eq!(state.retired_on(NodeId::from_u128(2)).count(), 0);
    assert_ne!(chosen(&mut state, 2), range);
    apply(&mut state, vec![cleared(1), remove(2)]).unwrap();
    assert_eq!(state.retired_networks().len(), 0);
    assert_eq!(chosen(&mut state, 3), range, "expected the subnet to be reused once the node has cleaned up");
}

#[test]
fn subnet_awaiting_cleanup_can_be_requested_and_is_freed_by_node_removal() {
    let mut state = with(vec![network(1, "a", &["10.5.0.0/24"])]);
    apply(&mut state, vec![Write::ServiceCreate(Box::new(in_networks(1, &[1])))]).unwrap();
    place(&mut state, 1, 1).unwrap();
    end(&mut state, 1);
    let gone =
        vec![Write::ServiceRemove(ServiceId::from_u128(1)), Write::NetworkRemove(NetworkId::from_u128(1))];
    apply(&mut state, gone).unwrap();
    apply(&mut state, vec![Write::NetworkCreate(Box::new(network(2, "a", &["10.5.0.0/24"])))]).unwrap();
    assert_eq!(state.retired_networks().len(), 1);
    apply(&mut state, vec![Write::NodeRemove(NodeId::from_u128(1))]).unwrap();
    assert_eq!(state.retired_networks().len(), 0);
}

/// Returns a state with two nodes and three free addresses, in which only service 1 has a volume.
fn with_volume(version: ShoalVersion) -> State {
    let mut state = with(vec![network(1, "a", &["10.0.9.0/29"])]).needing(version);
    let mut database = in_networks(1, &[1]);
    let mount = Mount { kind: MountKind::Volume, source: "data".into(), ..Mount::default() };
    Arc::make_mut(&mut database.spec.task).container.mounts.push(mount);

    let writes = vec![
        Write::NodeCreate(Box::new(Node { id: NodeId::from_u128(2), ..Node::default() })),
        Write::ServiceCreate(Box::new(database)),
        Write::ServiceCreate(Box::new(in_networks(2, &[1]))),
    ];
    apply(&mut state, writes).unwrap();
    state
}

/// Assigns a task in the first slot of a service, and returns its address.
fn fill_slot(state: &mut State, id: u128, service: u128, node: u128) -> IpAddr {
    let (id, node) = (TaskId::from_u128(id), NodeId::from_u128(node));
    let writes = vec![
        Write::TaskCreate(NewTask::new(id, ServiceId::from_u128(service), Slot::Replica(1))),
        Write::TaskAssign { id, node, ports: vec![], message: String::new(), at: Timestamp::default() },
    ];
    state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() }).unwrap();
    state.task(id).unwrap().networks[0].addresses[0]
}

fn stop(state: &mut State, id: u128) {
    apply(state, vec![Write::TaskDesired(TaskId::from_u128(id), TaskState::Shutdown)]).unwrap();
}

#[test]
fn only_slot_with_volume_in_upgraded_cluster_keeps_its_address() {
    for (version, service, is_kept) in
        [(ShoalVersion::CURRENT, 1, true), (ShoalVersion::CURRENT, 2, false), (ShoalVersion::BASE, 1, false)]
    {
        let mut state = with_volume(version);
        let first = fill_slot(&mut state, 1, service, 1);
        end(&mut state, 1);
        apply(&mut state, vec![Write::TaskRemove(TaskId::from_u128(1))]).unwrap();

        assert_eq!(fill_slot(&mut state, 2, service, 2) == first, is_kept, "{version}, service {service}");
    }
}

#[test]
fn inherited_address_stays_allocated_until_its_last_task_ends() {
    let mut state = with_volume(ShoalVersion::CURRENT);
    let first = fill_slot(&mut state, 1, 1, 1);
    for id in [2, 3] {
        stop(&mut state, id - 1);
        assert_eq!(fill_slot(&mut state, id, 1, 1), first);
    }

    for id in [2, 1, 3] {
        assert!(state.addresses.contains(&first));
        end(&mut state, id);
    }
    assert!(!state.addresses.contains(&first));
}

#[test]
fn task_that_may_overlap_its_predecessor_gets_another_address() {
    let mut state = with_volume(ShoalVersion::CURRENT);
    let first = fill_slot(&mut state, 1, 1, 1);
    assert_ne!(fill_slot(&mut state.clone(), 2, 1, 1), first, "start-first");

    stop(&mut state, 1);
    assert_ne!(fill_slot(&mut state.clone(), 2, 1, 2), first, "stopping on another node");

    let status = TaskStatus { state: TaskState::Orphaned, ..TaskStatus::default() };
    apply(&mut state, vec![Write::TaskStatus(TaskId::from_u128(1), status)]).unwrap();
    assert_ne!(fill_slot(&mut state, 2, 1, 2), first, "orphaned");
}

#[test]
fn kept_address_is_taken_only_when_network_is_full() {
    let mut state = with_volume(ShoalVersion::CURRENT);
    let kept = fill_slot(&mut state, 1, 1, 1);
    end(&mut state, 1);
    for id in 2..8 {
        assert_ne!(place(&mut state, id, 2).unwrap(), [kept]);
        if id < 6 {
            end(&mut state, id);
        }
    }

    assert_eq!(place(&mut state, 8, 2).unwrap(), [kept]);
    assert!(state.kept_addresses.is_empty());
}
