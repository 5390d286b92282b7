//! The records of the procedures that take nodes out of service.

use std::time::Duration;

use shoal_model::{DepartureId, MoveId, Role};
use shoal_state::departures::{
    Attempt, ConfirmedLoss, DepartingNode, Departure, DeparturePhase, DeparturePurpose, DepartureWrite,
    Departures,
};

use super::*;

pub(crate) fn departures() -> Vec<u8> {
    let (id, moving) = (DepartureId::from_u128(1), MoveId::from_u128(2));
    let departure = Departure {
        id,
        purpose: DeparturePurpose::ForcedRemoval,
        phase: DeparturePhase::Stopped("a".into()),
        nodes: vec![DepartingNode {
            id: node(3),
            hostname: "b".into(),
            addr: "c".into(),
            former_role: Role::Manager,
            ssh_address: Some("d".into()),
            shares_engine: true,
        }],
        confirmed: vec![ConfirmedLoss {
            node: node(3),
            volumes: ["e".to_owned()].into(),
            name: "f".into(),
            writes: Some(Duration::from_secs(4)),
        }],
        attempted: [(node(3), "e".to_owned())].into(),
        moves: [moving].into(),
        epoch: Some(5),
        requested_at: Timestamp(6),
    };

    let attempt = Some(Attempt { node: node(3), volumes: ["e".to_owned()].into(), moving: Some(moving) });
    let writes = [
        DepartureWrite::Start(departure.clone()),
        DepartureWrite::Advance { id, phase: DeparturePhase::Completed, attempt },
        DepartureWrite::Remove(id),
    ];

    let record = Record::Departure(departure.into());
    codec::encode(&(writes.map(Write::from), record), Departures::SINCE).unwrap()
}
