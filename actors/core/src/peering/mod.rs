//! Peering between independent clusters, each of which is one datacenter.
