//! Default address pools, from which networks without an explicit subnet are allocated.

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

/// The default pool.
const POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 128, 0, 0), 9);
/// Default subnet prefix length for the default pool. Gives 4,093 addresses for tasks and services.
const SIZE: u8 = 20;
/// Default subnet prefix length for user-specified pools, as in Docker.
const CUSTOM_POOL_SUBNET_SIZE: u8 = 24;
/// Longest subnet prefix. Smaller subnets cannot hold a gateway, a service and a task.
const SIZE_MAX: u8 = 29;
/// Shortest pool prefix. Larger pools are probably typos and would take addresses that hosts need.
const PREFIX_MIN: u8 = 8;
const POOLS_MAX: usize = 16;

/// The pools that subnets are allocated from, and the size of those subnets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressPools {
    /// Pools in order of use.
    pub pools: Vec<Ipv4Net>,
    /// Prefix length of each subnet.
    pub size: u8,
}

impl Default for AddressPools {
    fn default() -> Self {
        Self { pools: vec![POOL], size: SIZE }
    }
}

/// Error returned for an invalid address pool configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PoolsError {
    #[error("{0}")]
    Pool(String),
    /// The subnet prefix length is invalid.
    #[error("{0}")]
    Size(String),
}

impl AddressPools {
    /// Parses pools and a subnet prefix length, using defaults for whichever is omitted.
    ///
    /// # Errors
    /// Returns an error if a pool or the prefix length is invalid.
    pub fn new(texts: &[String], size: Option<i64>) -> Result<Self, PoolsError> {
        let usual = if texts.is_empty() { SIZE } else { CUSTOM_POOL_SUBNET_SIZE };
        let size = size.map_or(Ok(usual), |size| {
            u8::try_from(size).ok().filter(|size| (1..=SIZE_MAX).contains(size)).ok_or(size)
        });
        let size = size.map_err(|size| {
            PoolsError::Size(format!("invalid subnet prefix length {size}: expected 1 to {SIZE_MAX}"))
        })?;
        if texts.len() > POOLS_MAX {
            return Err(PoolsError::Pool(format!(
                "too many address pools ({}): expected at most {POOLS_MAX}",
                texts.len()
            )));
        }
        let mut pools: Vec<Ipv4Net> = Vec::with_capacity(texts.len().max(1));
        for text in texts {
            let pool = Self::pool(text).map_err(PoolsError::Pool)?;
            if let Some(other) = pools.iter().find(|other| other.contains(&pool) || pool.contains(*other)) {
                return Err(PoolsError::Pool(format!(
                    "address pools {pool} and {other} overlap: specify each address only once"
                )));
            }
            pools.push(pool);
        }
        if pools.is_empty() {
            pools.push(POOL);
        }
        if let Some(pool) = pools.iter().find(|pool| pool.prefix_len() > size) {
            return Err(PoolsError::Size(format!(
                "invalid subnet prefix length {size}: a /{size} subnet does not fit into {pool}, \
                 use a longer prefix"
            )));
        }
        Ok(Self { pools, size })
    }

    fn pool(text: &str) -> Result<Ipv4Net, String> {
        let pool = match text.parse::<IpNet>() {
            Ok(IpNet::V4(pool)) => pool.trunc(),
            Ok(IpNet::V6(_)) => {
                return Err(format!(
                    "invalid address pool {text:?}: expected IPv4, because IPv6 subnets are \
                     allocated from the cluster's own range in fd00::/8"
                ));
            }
            Err(_) => {
                return Err(format!("invalid address pool {text:?}: expected a subnet such as 10.64.0.0/10"));
            }
        };
        if pool.prefix_len() < PREFIX_MIN {
            return Err(format!(
                "address pool {pool} is too large: expected a prefix length of at least {PREFIX_MIN}, \
                 such as 10.0.0.0/8"
            ));
        }
        let first = pool.network();
        let is_valid =
            !first.is_loopback() && !first.is_multicast() && !first.is_link_local() && first.octets()[0] != 0;
        if is_valid {
            Ok(pool)
        } else {
            Err(format!("address pool {pool} is reserved and cannot be used for containers"))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn new(pools: &[&str], size: Option<i64>) -> Result<AddressPools, PoolsError> {
        AddressPools::new(&pools.iter().map(ToString::to_string).collect::<Vec<_>>(), size)
    }

    #[test]
    fn custom_pools_use_docker_default_subnet_size() {
        assert_eq!(new(&[], None), Ok(AddressPools::default()));
        assert_eq!(new(&[], Some(22)).unwrap().size, 22);
        let named = new(&["10.20.0.7/16", "172.16.0.0/12"], None).unwrap();
        assert_eq!((named.pools[0].to_string(), named.size), ("10.20.0.0/16".to_owned(), 24));
    }

    #[test]
    fn invalid_pools_and_sizes_are_rejected() {
        for (pools, size, expected) in [
            (&["10.0.0.0"][..], None, "expected a subnet"),
            (&["fd00::/8"], None, "expected IPv4"),
            (&["127.0.0.0/8"], None, "cannot be used for containers"),
            (&["224.0.0.0/8"], None, "cannot be used for containers"),
            (&["0.0.0.0/0"], None, "is too large"),
            (&["10.0.0.0/8", "10.1.0.0/16"], None, "overlap"),
            (&["10.1.0.0/16"; 17], None, "at most 16"),
        ] {
            assert!(
                matches!(new(pools, size), Err(PoolsError::Pool(why)) if why.contains(expected)),
                "{pools:?}"
            );
        }
        for (pools, size, expected) in [
            (&[][..], Some(0), "1 to 29"),
            (&[], Some(30), "1 to 29"),
            (&[], Some(-1), "1 to 29"),
            (&["10.1.0.0/25"], None, "a longer prefix"),
            (&["10.1.0.0/16"], Some(12), "a longer prefix"),
        ] {
            assert!(
                matches!(new(pools, size), Err(PoolsError::Size(why)) if why.contains(expected)),
                "expected a size error for pools {pools:?}, subnet size {size:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn pool_parsing_never_panics(pools in prop::collection::vec(".*", 0..4), size in prop::option::of(any::<i64>())) {
            let _ = AddressPools::new(&pools, size);
        }
    }
}
