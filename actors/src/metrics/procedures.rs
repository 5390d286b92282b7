//! The Prometheus metrics of the procedures that the leader carries out: departures and restores.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use shoal_state::departures::DeparturePhase;
use shoal_state::protection::RestoreResult;
use shoal_state::store::State;

/// Encodes the number of stored departures and restores. Every state has a series, even if it is zero.
pub(crate) fn encode(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let help = "Number of procedures that take nodes out of service in each state";
    by_state(encoder, "shoal_store_departures", help, &departures(state))?;

    let help = "Number of restores of volumes in each state";
    by_state(encoder, "shoal_store_volume_restores", help, &restores(state))
}

fn departures(state: &State) -> [(&'static str, i64); 4] {
    let (mut awaiting, mut running, mut stopped, mut completed) = (0, 0, 0, 0);
    for departure in state.departures().iter() {
        match departure.phase {
            DeparturePhase::AwaitingSuccessor => awaiting += 1,
            DeparturePhase::Running => running += 1,
            DeparturePhase::Stopped(_) => stopped += 1,
            DeparturePhase::Completed => completed += 1,
        }
    }

    [("awaiting-successor", awaiting), ("running", running), ("stopped", stopped), ("completed", completed)]
}

fn restores(state: &State) -> [(&'static str, i64); 3] {
    let (mut running, mut succeeded, mut failed) = (0, 0, 0);
    for restore in state.protection().restores.values() {
        match restore.result {
            None => running += 1,
            Some(RestoreResult::Succeeded(_)) => succeeded += 1,
            Some(RestoreResult::Failed(_)) => failed += 1,
        }
    }

    [("running", running), ("succeeded", succeeded), ("failed", failed)]
}

fn by_state(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    counts: &[(&str, i64)],
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for &(state, count) in counts {
        ConstGauge::new(count).encode(family.encode_family(&[("state", state)])?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use shoal_control::departures::new_departure;
    use shoal_control::volume_protection::{fail_restore, new_restore};
    use shoal_model::{DepartureId, NodeId, RestoreId};
    use shoal_state::departures::{Departure, DeparturePurpose, DepartureWrite};
    use shoal_state::protection::{RestoreRequest, RestoreWrite};
    use shoal_state::store::{Command, Write};

    use super::*;

    fn write(state: &mut State, write: Write) {
        state.apply(state.applied() + 1, 1, Command { writes: vec![write], ..Command::default() }).unwrap();
    }

    #[test]
    fn departures_are_counted_by_phase() {
        let mut state = State::default();
        let phases =
            [DeparturePhase::Running, DeparturePhase::Running, DeparturePhase::Stopped("loss".into())];

        for (number, phase) in (1..).zip(phases) {
            let id = DepartureId::from_u128(number);
            let new = new_departure(&state, id, DeparturePurpose::Removal, Vec::new(), Vec::new());
            write(&mut state, DepartureWrite::Start(Departure { phase, ..new }).into());
        }

        let expected = [("awaiting-successor", 0), ("running", 2), ("stopped", 1), ("completed", 0)];
        assert_eq!(departures(&state), expected);
    }

    #[test]
    fn restores_are_counted_by_result() {
        let mut state = State::default();

        for number in 1..=3 {
            let volume = format!("data{number}");
            let request = RestoreRequest {
                volume: volume.clone(),
                backup: None,
                node: NodeId::default(),
                new_name: None,
                is_forced: false,
            };
            let restore =
                new_restore(&state, RestoreId::from_u128(number), request, [volume].into()).unwrap();
            write(&mut state, RestoreWrite::Start(Box::new(restore)).into());
        }
        write(&mut state, fail_restore(RestoreId::from_u128(1), "canceled"));

        assert_eq!(restores(&state), [("running", 2), ("succeeded", 0), ("failed", 1)]);
    }
}
