//! Checks that the samples decode to the values that were encoded.

use super::*;

#[test]
fn route_options_round_trip_with_any_balancing_mode() {
    for balance in [Balance::RoundRobin, Balance::PerRequest, Balance::LeastConnections, Balance::Local] {
        let options = Options { balance, drain_delay: Duration::from_secs(45), ..route().options };
        let bytes = codec::encode(&options, ShoalVersion::BASE).unwrap();
        assert_eq!(codec::decode::<Options>(&bytes, ShoalVersion::BASE).unwrap(), options);
    }
}

#[test]
fn explicit_default_drain_timeout_survives_encoding() {
    for is_drain_set in [false, true] {
        let options = Options { is_drain_set, balance: Balance::Local, ..Options::default() };
        let bytes = codec::encode(&options, ShoalVersion::BASE).unwrap();
        assert_eq!(codec::decode::<Options>(&bytes, ShoalVersion::BASE).unwrap(), options);
    }
}

#[test]
fn network_kinds_survive_encoding() {
    for network in networks_of_new_kinds() {
        assert_eq!(
            codec::decode::<Network>(
                &codec::encode(&network, ShoalVersion::BASE).unwrap(),
                ShoalVersion::BASE
            )
            .unwrap(),
            network
        );
        let info = network.info();
        assert_eq!(
            codec::decode::<NetworkInfo>(
                &codec::encode(&info, ShoalVersion::BASE).unwrap(),
                ShoalVersion::BASE
            )
            .unwrap(),
            info
        );
    }
}

#[test]
fn catalog_round_trips_through_the_snapshot_encoding() {
    let state = catalog_state();
    let restored = decoded(&records(&state));
    assert_eq!((restored.catalog(), restored.catalog().counts()), (state.catalog(), (1, 1, 1)));
}

#[test]
fn task_spec_and_container_status_round_trip() {
    let read = codec::decode::<TaskSpec>(&bytes(&full_task_spec()), ShoalVersion::BASE).unwrap();
    assert_eq!(read, full_task_spec());
    assert_eq!(read.notation.overrides, full_task_spec().notation.overrides);
    assert_eq!(
        codec::decode::<[ResolvedImage; 3]>(&bytes(&resolved_images()), ShoalVersion::BASE).unwrap(),
        resolved_images()
    );
    assert_eq!(
        codec::decode::<ContainerStatus>(&bytes(&with_port()), ShoalVersion::BASE).unwrap(),
        with_port()
    );
}

#[test]
fn state_round_trips() {
    let state = state();
    assert_eq!(decoded(&records(&state)), state);
}

/// Checks that `bytes_max`, which estimates a write's size before encoding, is an upper bound.
#[test]
fn encoded_write_never_exceeds_bytes_max() {
    let texts = |length: usize| {
        let text = "w".repeat(length);
        let status = TaskStatus {
            state: TaskState::Failed,
            at: Timestamp(u64::MAX),
            message: text.clone(),
            error: text.clone(),
            container: Some(ContainerStatus {
                container_id: text.clone(),
                pid: Some(u32::MAX),
                exit_code: Some(i64::MIN),
                fault: ContainerFault::OutOfMemory,
                ports: Vec::new(),
                mounts: Vec::new(),
                is_host_stopping: false,
            }),
        };
        let port = PortConfig { name: text.clone(), ..port() };
        let id = TaskId::from_u128(u128::MAX);
        let failure = UpdateFailure::NoNode { task: id, why: text.clone() };
        let state = UpdateState::RollingBack(RollbackCause::Failure(failure));
        let update = UpdateStatus { state, unplaced: Some(text.clone()), ..service().update.unwrap() };
        vec![
            Write::TaskStatus(id, status),
            Write::TaskAssign {
                id,
                node: node(u128::MAX),
                ports: vec![port; 9],
                message: text,
                at: Timestamp(u64::MAX),
            },
            Write::ServiceUpdate(ServiceId::from_u128(u128::MAX), Some(update)),
            Write::TaskDesired(id, TaskState::Remove),
        ]
    };
    for write in [0, 1, 300, 70_000].into_iter().flat_map(texts).chain(create_task_command().writes) {
        let most = write.bytes_max().unwrap();
        assert!(bytes(&write).len() <= most, "{} > {most}: {write:?}", bytes(&write).len());
    }
}
