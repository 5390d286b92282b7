//! The settings that a node passes to its network driver through the engine.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{NetworkId, NetworkInfo, NetworkKind};

/// The MTU of an overlay network without the MTU option, and the largest possible one.
pub const OVERLAY_MTU: u16 = 1500;

const INTERNAL: &str = "internal";
const TENANT: &str = "tenant=";

/// Everything that the driver needs to connect a container, apart from its addresses. The engine
/// stores it with the container, so the container can start while the daemon is down.
///
/// The text form is `NETWORK_ID MTU GATEWAY... [internal] [tenant=NAME]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointOption {
    pub network: NetworkId,
    pub mtu: u16,
    pub gateways: Vec<IpAddr>,
    pub is_internal: bool,
    /// The owner of a task that is kept away from the hosts.
    pub tenant: Option<String>,
}

impl EndpointOption {
    /// The key in an endpoint's driver options.
    pub const KEY: &str = "shoal.endpoint";

    #[must_use]
    pub fn new(network: &NetworkInfo, tenant: Option<String>) -> Self {
        let mtu = if let NetworkKind::Overlay { mtu } = network.kind { mtu } else { None };
        Self {
            network: network.id,
            mtu: mtu.unwrap_or(OVERLAY_MTU),
            gateways: network.pools.iter().map(|pool| pool.gateway).collect(),
            is_internal: network.internal,
            tenant,
        }
    }
}

impl fmt::Display for EndpointOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.network, self.mtu)?;
        self.gateways.iter().try_for_each(|gateway| write!(f, " {gateway}"))?;
        if self.is_internal {
            write!(f, " {INTERNAL}")?;
        }
        self.tenant.iter().try_for_each(|tenant| write!(f, " {TENANT}{tenant}"))
    }
}

impl FromStr for EndpointOption {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("invalid {} {text:?}: expected a network ID, an MTU and gateways", Self::KEY);
        let mut words = text.split(' ');
        let network = words.next().and_then(|word| word.parse().ok()).ok_or_else(invalid)?;
        let mtu = words.next().and_then(|word| word.parse().ok()).ok_or_else(invalid)?;
        let mut option = Self { network, mtu, gateways: Vec::new(), is_internal: false, tenant: None };
        for word in words {
            match word.strip_prefix(TENANT) {
                Some(tenant) => option.tenant = Some(tenant.to_owned()),
                None if word == INTERNAL => option.is_internal = true,
                None => option.gateways.push(word.parse().map_err(|_| invalid())?),
            }
        }
        if option.gateways.is_empty() { Err(invalid()) } else { Ok(option) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_round_trips_through_text() {
        for (is_internal, tenant) in [(false, None), (true, None), (true, Some("internal".to_owned()))] {
            let gateways = vec!["10.1.0.1".parse().unwrap(), "fd00::1".parse().unwrap()];
            let network = NetworkId::from_u128(7);
            let option = EndpointOption { network, mtu: 1400, gateways, is_internal, tenant };
            assert_eq!(option.to_string().parse(), Ok(option));
        }
    }

    #[test]
    fn incomplete_option_is_rejected() {
        let id = NetworkId::from_u128(7);
        for text in [String::new(), format!("{id}"), format!("{id} 1500"), format!("{id} 1500 10.1.0.1 x")] {
            assert!(text.parse::<EndpointOption>().is_err(), "{text}");
        }
    }
}
