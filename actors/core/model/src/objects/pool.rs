//! The address range of a network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::NodeId;

/// Minimum number of usable addresses in a subnet: the gateway, one service and one task.
const ADDRESSES_MIN: u128 = 3;
/// Minimum number of allocatable addresses in an IP range, excluding the gateway.
const IP_RANGE_MIN: u128 = 2;
/// Minimum prefix lengths of IPv4 and IPv6 subnets. A shorter prefix is probably a typo, and its
/// route could cut hosts off from their own network.
const PREFIX_MIN_V4: u8 = 8;
const PREFIX_MIN_V6: u8 = 16;

/// An address pool of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    pub subnet: IpNet,
    /// The address of the network's bridge, which is the same on every node.
    pub gateway: IpAddr,
    /// The sub-range to allocate addresses from. `None` means the whole subnet.
    pub range: Option<IpNet>,
}

impl Pool {
    /// Creates a pool for `subnet`. The gateway defaults to the first usable address. Use
    /// [`Pool::within`] to restrict allocation to a sub-range.
    ///
    /// # Errors
    /// Returns an error if the subnet is too small, too large or reserved, or if the gateway is not
    /// one of its usable addresses.
    pub fn new(subnet: IpNet, gateway: Option<IpAddr>) -> Result<Self, String> {
        let subnet = subnet.trunc();
        let usable = places(subnet);
        if usable.is_empty() || usable.end() - usable.start() + 1 < ADDRESSES_MIN {
            return Err(format!("subnet {subnet} is too small: expected at least three usable addresses"));
        }
        if subnet.prefix_len() < if subnet.addr().is_ipv4() { PREFIX_MIN_V4 } else { PREFIX_MIN_V6 } {
            return Err(format!(
                "subnet {subnet} is too large: it would make other addresses in that range \
                 unreachable from the hosts"
            ));
        }
        let is_valid = !subnet.network().is_loopback()
            && !subnet.network().is_multicast()
            && !subnet.network().is_unspecified()
// The nodes' tunnel addresses are in this range.
&& !matches!(subnet.network(), IpAddr::V4(first) if first >= NodeId::TUNNEL_RANGE.0);
        if !is_valid {
            return Err(format!("subnet {subnet} is reserved and cannot be used for containers"));
        }
        let gateway = gateway.unwrap_or_else(|| at(subnet, 1));
        let pool = Self { subnet, gateway, range: None };
        if !pool.is_usable(gateway) {
            return Err(format!("gateway {gateway} is not a usable address in {subnet}"));
        }
        Ok(pool)
    }

    /// Creates a pool for a subnet that is known to be valid, with the default gateway.
    #[must_use]
    pub fn of_valid(subnet: IpNet) -> Self {
        Self { subnet, gateway: at(subnet, 1), range: None }
    }

    /// Returns whether `address` is in the subnet, and is neither its first nor its last address.
    #[must_use]
    pub fn is_usable(&self, address: IpAddr) -> bool {
        self.subnet.contains(&address)
            && places(self.subnet).contains(&(number(address) - number(self.subnet.network())))
    }

    /// Returns the address at an offset in the subnet.
    #[must_use]
    pub fn address_at(&self, offset: u128) -> IpAddr {
        at(self.subnet, offset)
    }

    /// Restricts allocation to `range`.
    ///
    /// # Errors
    /// Returns an error if the range is outside the subnet or too small.
    pub fn within(self, range: IpNet) -> Result<Self, String> {
        let range = range.trunc();
        if !self.subnet.contains(&range) {
            return Err(format!("IP range {range} is outside subnet {}", self.subnet));
        }
        let pool = Self { range: Some(range), ..self };
        if pool.capacity() < IP_RANGE_MIN {
            return Err(format!(
                "IP range {range} is too small: expected at least two addresses besides the gateway"
            ));
        }
        Ok(pool)
    }

    /// Returns the subnet offsets to allocate from. They may include the gateway's.
    #[must_use]
    pub fn offsets(&self) -> std::ops::RangeInclusive<u128> {
        let all = places(self.subnet);
        let Some(range) = self.range else { return all };
        let base = number(self.subnet.network());
        let place = |address: IpAddr| number(address).saturating_sub(base);
        place(range.network()).max(*all.start())..=place(range.broadcast()).min(*all.end())
    }

    /// Returns the number of allocatable addresses.
    #[must_use]
    pub fn capacity(&self) -> u128 {
        let places = self.offsets();
        if places.is_empty() {
            return 0;
        }
        let gateway = number(self.gateway).saturating_sub(number(self.subnet.network()));
        let all = (places.end() - places.start()).saturating_add(1);
        all - u128::from(places.contains(&gateway))
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u32::from(v4).into(),
        IpAddr::V6(v6) => v6.into(),
    }
}

/// Returns the address at offset `place` in the subnet.
fn at(subnet: IpNet, place: u128) -> IpAddr {
    match subnet {
        IpNet::V4(net) => {
            let base = u32::from(net.network());
            Ipv4Addr::from(base.wrapping_add(u32::try_from(place).unwrap_or(u32::MAX))).into()
        }
        IpNet::V6(net) => Ipv6Addr::from(u128::from(net.network()).wrapping_add(place)).into(),
    }
}

/// Returns the usable offsets of a subnet: all but the first and the last.
fn places(subnet: IpNet) -> std::ops::RangeInclusive<u128> {
    let last = number(subnet.broadcast()) - number(subnet.network());
    1..=last.saturating_sub(1)
}
