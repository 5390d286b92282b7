//! Tests for a single host with a faulty disk.

use std::time::Duration;

use shoal_actors::api::{Freshness, InitOptions, NodeApi as _};
use shoal_model::time_scale::TimeScale;
use shoal_model::{Availability, ClusterSpec};
use shoal_sim::hooks;
use shoal_sim::report::trace::Trace;
use shoal_sim::storage::disk::SimDisk;
use shoal_sim::transport::fabric::{Depth, Fabric};
use shoal_sim::world::host::Host;
use tokio::time::sleep;

const MINUTE: Duration = Duration::from_secs(60);
const KEY: &str = "identity/node.key";

#[test]
#[ignore = "long simulation"]
fn renewed_certificate_is_saved_once_disk_has_space() {
    let result = hooks::pinned(1, move || {
        hooks::in_virtual_time(async move {
            let trace = Trace::new(false);
            let fabric = Fabric::new(Depth::Fast, 1, TimeScale::DEFAULT, trace.clone());
            let sync = (Duration::from_micros(50), Duration::from_micros(200));
            let mut host = Host::new(1, 1, sync, fabric, trace);
            // Use a separate disk for the certificate, so that Raft keeps working while that disk
            // is full.
            let disk = SimDisk::new(1, sync);
            host.files = disk.clone();
            host.start().await.unwrap();
            let mut spec = ClusterSpec::default();
            spec.ca.node_cert_expiry = 60 * MINUTE;
            let availability = Availability::Active;
            let init = InitOptions {
                listen: None,
                advertise: None,
                spec,
                availability,
                force_new_cluster: false,
                unlock_key: None,
            };
            host.node().unwrap().init(init).await.unwrap();
            let first = disk.copy()[KEY].clone();

            disk.set_full(true);
            sleep(55 * MINUTE).await;
            assert_eq!(disk.copy()[KEY], first, "the key file should not change while the disk is full");
            disk.set_full(false);
            sleep(MINUTE).await;
            assert_ne!(
                disk.copy()[KEY],
                first,
                "the renewed certificate should be saved once there is space"
            );

            host.kill().await;
            sleep(10 * MINUTE).await;
            host.start().await.unwrap();
            sleep(MINUTE).await;
            let (_, freshness) = host.node().unwrap().read().await.unwrap();
            assert_eq!(freshness, Freshness::Fresh);
            host.stop().await.unwrap();
        });
    });
    assert!(result.is_ok());
}
