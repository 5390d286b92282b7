//! Tests for a single host with a faulty disk or engine.

use std::time::Duration;

use shoal_actors::api::{Freshness, InitOptions, LocalState, NodeApi as _};
use shoal_model::time_scale::TimeScale;
use shoal_model::{ClusterSpec, UnlockKey};
use shoal_sim::report::trace::Trace;
use shoal_sim::storage::disk::SimDisk;
use shoal_sim::transport::fabric::{Depth, Fabric};
use shoal_sim::world::host::Host;
use tokio::time::sleep;

use crate::{init_options, run};

const MINUTE: Duration = Duration::from_secs(60);
const KEY: &str = "identity/node.key";
const SYNC: (Duration, Duration) = (Duration::from_micros(50), Duration::from_micros(200));

fn host() -> Host {
    let trace = Trace::new(false);
    let fabric = Fabric::new(Depth::Fast, 1, TimeScale::DEFAULT, trace.clone());
    Host::new(1, 1, SYNC, fabric, trace)
}

#[test]
fn daemon_stops_while_its_leave_waits_for_a_hung_engine() {
    for (unlock_key, state) in
        [(None, LocalState::Active), (Some(UnlockKey::new([7; 32])), LocalState::Locked)]
    {
        run(async move || {
            let mut host = host();
            host.start().await.unwrap();
            let options = InitOptions { unlock_key, ..init_options() };
            host.node().unwrap().init(options).await.unwrap();

            host.stop().await.unwrap();
            host.start().await.unwrap();
            sleep(Duration::from_secs(5)).await;
            let node = host.node().unwrap().clone();
            assert_eq!(node.local().state, state);

            host.engine.set_hung(true);
            let leave = actix_rt::spawn(async move { node.leave(true).await });
            sleep(Duration::from_secs(5)).await;
            assert!(!leave.is_finished(), "the leave should wait for the engine");

            host.stop().await.unwrap();
            assert!(leave.await.unwrap().is_err(), "the interrupted leave should fail");

            host.engine.set_hung(false);
            host.start().await.unwrap();
            host.node().unwrap().leave(true).await.unwrap();
            host.stop().await.unwrap();
        });
    }
}

#[test]
fn forced_cluster_does_not_lock_before_its_key_could_be_read() {
    for (wait, state) in [(Duration::from_secs(1), LocalState::Active), (MINUTE, LocalState::Locked)] {
        run(async move || {
            let mut host = host();
            host.start().await.unwrap();
            host.node().unwrap().init(init_options()).await.unwrap();

            let unlock_key = Some(UnlockKey::new([7; 32]));
            let forced = InitOptions { force_new_cluster: true, unlock_key, ..init_options() };
            host.node().unwrap().init(forced).await.unwrap();
            sleep(wait).await;

            host.kill().await;
            host.start().await.unwrap();
            sleep(Duration::from_secs(1)).await;
            assert_eq!(host.node().unwrap().local().state, state, "after a power loss at {wait:?}");
            host.stop().await.unwrap();
        });
    }
}

#[test]
#[ignore = "long simulation"]
fn renewed_certificate_is_saved_once_disk_has_space() {
    run(async move || {
        let mut host = host();
        // Use a separate disk for the certificate, so that Raft keeps working while that disk
        // is full.
        let disk = SimDisk::new(1, SYNC);
        host.files = disk.clone();
        host.start().await.unwrap();
        let mut spec = ClusterSpec::default();
        spec.ca.node_cert_expiry = 60 * MINUTE;
        host.node().unwrap().init(InitOptions { spec, ..init_options() }).await.unwrap();
        let first = disk.copy()[KEY].clone();

        disk.set_full(true);
        sleep(55 * MINUTE).await;
        assert_eq!(disk.copy()[KEY], first, "the key file should not change while the disk is full");
        disk.set_full(false);
        sleep(MINUTE).await;
        assert_ne!(disk.copy()[KEY], first, "the renewed certificate should be saved once there is space");

        host.kill().await;
        sleep(10 * MINUTE).await;
        host.start().await.unwrap();
        sleep(MINUTE).await;
        let (_, freshness) = host.node().unwrap().read().await.unwrap();
        assert_eq!(freshness, Freshness::Fresh);
        host.stop().await.unwrap();
    });
}
