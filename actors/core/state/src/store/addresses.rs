//! IP address management: network subnets, service virtual IPs and task addresses.
//!
//! Addresses are allocated when a log entry is applied and are stored in the state, so a leader
//! election never changes them.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use shoal_faults::{Bug, is_injected};
use shoal_model::{
    AddressPools, EndpointMode, Network, NetworkAttachment, NetworkId, NetworkSpec, NodeId, Pool, Service,
    ServiceNetwork, ServiceSpec, Task, TaskNetwork, TaskState,
};

use super::{ApplyError, State};

/// The reason a task cannot get an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoAddress {
    NetworkGone(NetworkId),
    Full {
        network: String,
        subnet: IpNet,
    },
    /// The task's static address is still in use.
    Taken(IpAddr),
}

impl fmt::Display for NoAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NetworkGone(id) => write!(f, "network {id} no longer exists"),
            Self::Full { network, subnet } => write!(f, "no free address in network '{network}' ({subnet})"),
            Self::Taken(address) => write!(f, "waiting for the address {address}, which is still in use"),
        }
    }
}

pub(crate) fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

/// Returns the first subnet of `pool` with the prefix length `size` that overlaps none of `taken`,
/// which is sorted by first address. This runs in Raft's `apply`, so it must stay linear.
fn first_free(pool: Ipv4Net, size: u8, taken: &[IpNet]) -> Option<Ipv4Net> {
    let mut subnet = Ipv4Net::new(pool.network(), size).ok()?;
    for &other in taken {
        if let IpAddr::V4(last) = other.broadcast()
            && overlap(other, subnet.into())
        {
            // Continue after the candidate subnet that contains the last conflicting address.
            let last = Ipv4Net::new(last, size).ok()?.broadcast();
            subnet = Ipv4Net::new(u32::from(last).checked_add(1)?.into(), size).ok()?;
        }
    }
    pool.contains(&subnet).then_some(subnet)
}

impl State {
    /// Describes a network whose addresses overlap `subnet`, for error messages.
    fn conflict(&self, subnet: IpNet) -> Option<String> {
        let network =
            self.networks().find(|it| it.spec.pools.iter().any(|pool| overlap(pool.subnet, subnet)));
        network.map(|network| format!("network '{}'", network.spec.name))
    }

    fn node_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.nodes().filter_map(|node| Some(node.description.as_ref()?.addr.parse::<SocketAddr>().ok()?.ip()))
    }

    /// Returns the ranges that automatic allocation avoids, sorted by their first address: those in
    /// use, those of removed networks whose bridges may still exist, and the nodes' addresses, which
    /// containers in an overlapping network could not reach.
    fn taken_ranges(&self) -> Vec<IpNet> {
        let pools = (self.networks().flat_map(|network| &network.spec.pools))
            .chain(self.retired_networks().flat_map(|network| &network.pools));
        let nodes = self.node_addresses().map(IpNet::from);
        let mut taken: Vec<_> = pools.map(|pool| pool.subnet).chain(nodes).collect();
        taken.sort_by_cached_key(IpNet::network);
        taken
    }

    /// Returns the first free subnet in the cluster's address pools.
    fn free_subnet(&self) -> Option<IpNet> {
        let usual = AddressPools::default();
        let wanted = self.cluster().map_or(&usual, |cluster| &cluster.spec.address_pools);
        let taken = self.taken_ranges();
        wanted.pools.iter().find_map(|pool| first_free(*pool, wanted.size, &taken)).map(IpNet::from)
    }

    /// Validates the user's subnets and allocates any missing ones.
    pub(crate) fn allocate_pools(&self, id: NetworkId, spec: &mut NetworkSpec) -> Result<(), ApplyError> {
        for (place, pool) in spec.pools.iter().enumerate() {
            if let Some(owner) = self.conflict(pool.subnet) {
                return Err(ApplyError::SubnetTaken { subnet: pool.subnet.to_string(), owner });
            }
            if let Some(other) = spec.pools[..place].iter().find(|other| overlap(other.subnet, pool.subnet)) {
                let owner = format!("{} of the same network", other.subnet);
                return Err(ApplyError::SubnetTaken { subnet: pool.subnet.to_string(), owner });
            }
        }
        let has =
            |spec: &NetworkSpec, v4: bool| spec.pools.iter().any(|pool| pool.subnet.addr().is_ipv4() == v4);
        if !has(spec, true) {
            let subnet = self.free_subnet().ok_or(ApplyError::NoSubnetLeft)?;
            spec.pools.insert(0, Pool::of_valid(subnet));
        }
        if spec.ipv6 && !has(spec, false) {
            // Unique local address: `fd`, 40 bits of the cluster ID, and 16 bits of the network ID.
            let cluster = self.cluster().map_or(0, |cluster| cluster.id.as_u128());
            let first = 0xfd << 120 | (cluster & ((1 << 40) - 1)) << 80;
            let preferred = id.as_u128() & 0xffff;
            let taken = self.taken_ranges();
            let subnet = (0..=0xffffu128).find_map(|step| {
                let base = first | ((preferred + step) & 0xffff) << 64;
                let subnet = IpNet::V6(Ipv6Net::new(Ipv6Addr::from(base), 64).ok()?);
                taken.iter().all(|other| !overlap(*other, subnet)).then_some(subnet)
            });
            let subnet = subnet.ok_or(ApplyError::NoSubnetLeft)?;
            spec.pools.push(Pool::of_valid(subnet));
        }
        Ok(())
    }

    /// Returns the number of free addresses in the network, and the reason to report once they run
    /// out.
    #[must_use]
    pub fn free_addresses(&self, id: NetworkId) -> (usize, NoAddress) {
        let Some(network) = self.network(id) else { return (0, NoAddress::NetworkGone(id)) };
        if network.spec.kind.local().is_some() {
            // Only the engines know how many addresses are left.
            return (usize::MAX, NoAddress::NetworkGone(id));
        }
        let counts = network.spec.pools.iter().map(|pool| {
            let places = pool.offsets();
            let taken = pool.address_at(*places.start())..=pool.address_at(*places.end());
            let taken = self.addresses.range(taken).count();
            let all = usize::try_from(pool.capacity()).unwrap_or(usize::MAX);
            (all.saturating_sub(taken), pool.range.unwrap_or(pool.subnet))
        });
        counts.min().map_or((0, NoAddress::NetworkGone(id)), |(count, subnet)| {
            (count, NoAddress::Full { network: network.spec.name.clone(), subnet })
        })
    }

    /// Returns the next free address in the network's pool at index `range`, and the offset at
    /// which the next search starts. It avoids the addresses in `spared`.
    fn free(&self, network: &Network, range: usize, spared: &[IpAddr]) -> Option<(IpAddr, u128)> {
        let pool = network.spec.pools.get(range)?;
        let places = pool.offsets();
        let (first, last) = (*places.start(), *places.end());
        let forgets = is_injected(Bug::AddressAllocatedTwice);
        let known = network.cursors.get(range).filter(|_| !forgets);
        let cursor = known.copied().unwrap_or(first).clamp(first, last);
        let is_free = |place: &u128| {
            let address = pool.address_at(*place);
            address != pool.gateway && (forgets || !self.addresses.contains(&address))
        };
        // The scan stops at the first free address, so its cost is bounded by the number of
        // allocated addresses, even in a huge subnet.
        let free = || (cursor..=last).chain(first..cursor).filter(is_free);
        // A slot without a task loses its address only if the network is otherwise full.
        let is_spare = |place: &u128| {
            let address = pool.address_at(*place);
            !self.kept_addresses.contains_key(&address)
                && !spared.contains(&address)
                && !self.is_address_reserved(network, address)
        };
        let place = free().find(is_spare).or_else(|| free().next())?;
        Some((pool.address_at(place), if place >= last { first } else { place + 1 }))
    }

    /// Allocates one address from each pool of the network. An address in `fixed` is used for the
    /// pool whose subnet contains it, even if it is outside the pool's range.
    fn take(
        &mut self,
        id: NetworkId,
        fixed: &[IpAddr],
        spared: &[IpAddr],
    ) -> Result<Vec<IpAddr>, ApplyError> {
        let network = self.network(id).cloned().ok_or(ApplyError::NoSuchNetwork(id))?;
        let mut taken = Vec::with_capacity(network.spec.pools.len());
        let mut cursors = network.cursors.clone();
        cursors.resize(network.spec.pools.len(), 0);
        for (range, (pool, cursor)) in network.spec.pools.iter().zip(&mut cursors).enumerate() {
            if let Some(&address) = fixed.iter().find(|address| pool.subnet.contains(*address)) {
                if !pool.is_usable(address) || address == pool.gateway || self.addresses.contains(&address) {
                    return Err(ApplyError::AddressTaken(address));
                }
                taken.push(address);
                continue;
            }
            let full = || ApplyError::NoAddressLeft(network.spec.name.clone());
            let (address, next) = self.free(&network, range, spared).ok_or_else(full)?;
            *cursor = next;
            taken.push(address);
        }
        for address in &taken {
            self.addresses.insert(*address);
            self.kept_addresses.remove(address);
        }
        if let Some(network) = self.networks.get_mut(&id) {
            Arc::make_mut(network).cursors = cursors;
        }
        Ok(taken)
    }

    /// Allocates a service's virtual IPs. Existing ones are kept, and unused ones are released.
    pub(crate) fn allocate_vips(
        &mut self,
        before: &[ServiceNetwork],
        spec: &ServiceSpec,
    ) -> Result<Vec<ServiceNetwork>, ApplyError> {
        let mut networks: Vec<ServiceNetwork> = Vec::with_capacity(spec.task.networks.len());
        for attachment in &spec.task.networks {
            let id = attachment.network;
            if self.network(id).is_none() {
                return Err(ApplyError::NoSuchNetwork(id));
            }
            if networks.iter().any(|network| network.network == id) {
                continue;
            }
            let had = before.iter().find(|had| had.network == id);
            let addresses = match (spec.endpoint.mode, had) {
                (EndpointMode::Dnsrr, _) => Vec::new(),
                (EndpointMode::Vip, Some(had)) if !had.addresses.is_empty() => had.addresses.clone(),
                (EndpointMode::Vip, _) => self.take(id, &[], &spec.task.static_addresses)?,
            };
            networks.push(ServiceNetwork { network: id, addresses });
        }
        let had = before.iter().flat_map(|had| had.addresses.iter().copied());
        let keeps = |address: &IpAddr| networks.iter().any(|network| network.addresses.contains(address));
        self.release(had.filter(|address| !keeps(address)));
        Ok(networks)
    }

    pub(crate) fn release(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        for address in addresses {
            self.addresses.remove(&address);
        }
    }

    /// Allocates addresses in each `wanted` network that is not already in `before`. Returns the
    /// old and new attachments together. `fixed` has the static addresses.
    pub(crate) fn allocate_addresses(
        &mut self,
        before: &[TaskNetwork],
        wanted: &[NetworkAttachment],
        fixed: &[IpAddr],
    ) -> Result<Vec<TaskNetwork>, ApplyError> {
        let mut places = before.to_vec();
        for attachment in wanted {
            let id = attachment.network;
            if places.iter().any(|place| place.network.id == id) {
                continue;
            }
            let info = Arc::new(self.network(id).ok_or(ApplyError::NoSuchNetwork(id))?.info());
            let addresses = self.take(id, fixed, &[])?;
            places.push(TaskNetwork { network: info, aliases: attachment.aliases.clone(), addresses });
        }
        Ok(places)
    }

    /// Describes a service, task or container that uses the network, for error messages.
    pub(crate) fn user_of(&self, id: NetworkId) -> Option<String> {
        let wants = |spec: &ServiceSpec| spec.task.networks.iter().any(|attachment| attachment.network == id);
        let service = self.services().find(|service| {
            // An update in progress may still roll back to the previous spec.
            let is_leaving = service.update.as_ref().is_some_and(|update| update.state.is_under_way());
            wants(&service.spec) || is_leaving && service.previous_spec.as_ref().is_some_and(wants)
        });
        if let Some(service) = service {
            return Some(format!("service '{}'", service.spec.name));
        }
        let is_in = |places: &[TaskNetwork]| places.iter().any(|place| place.network.id == id);
        // Stopping tasks do not block removal. The subnets stay reserved until they have stopped.
        let is_kept =
            |task: &Task| task.desired <= TaskState::Running && self.service(task.service_id).is_some();
        let mut holders = self.tasks().filter(|task| holds(task) && is_in(&task.networks));
        if let Some(task) = holders.find(|task| is_kept(task)) {
            return Some(format!("task {}", task.name()));
        }
        let attachment = self.attachments().find(|attachment| is_in(&attachment.networks))?;
        let node = self.node(attachment.node).map(|node| node.name().to_owned()).unwrap_or_default();
        Some(format!("container '{}' on node {node}", attachment.title()))
    }

    /// Returns the node's tasks that hold addresses.
    pub fn attached_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_of_node(node).filter(|task| holds(task))
    }
}

/// Returns whether a task holds addresses, which it does until it is known to have ended.
pub(crate) fn holds(task: &Task) -> bool {
    !task.networks.is_empty() && task.occupies_node()
}

pub(crate) fn vips_of(service: &Service) -> impl Iterator<Item = IpAddr> + '_ {
    service.networks.iter().flat_map(|network| network.addresses.iter().copied())
}

pub(crate) fn addresses_of(task: &Task) -> impl Iterator<Item = IpAddr> + '_ {
    attachment_addresses(&task.networks)
}

pub(crate) fn attachment_addresses(places: &[TaskNetwork]) -> impl Iterator<Item = IpAddr> + '_ {
    places.iter().flat_map(|place| place.addresses.iter().copied())
}

#[cfg(test)]
#[path = "addresses_tests.rs"]
mod tests;
