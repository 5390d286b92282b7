//! Checks that autoscaled services stay within their replica limits and do not oscillate.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::{ServiceId, Timestamp};
use shoal_state::store::State;

/// Window in which a service may reverse its scaling direction at most once.
const REVERSAL_COOLDOWN: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct Seen {
    newest: Timestamp,
    direction: Option<Ordering>,
    reversed_at: Option<Timestamp>,
    count: u64,
}

#[derive(Debug, Default)]
pub struct Scaling(BTreeMap<ServiceId, Seen>);

impl Scaling {
    /// Checks new scaling decisions. Must be called every second or two, so that no decision is
    /// missed.
    pub fn observe(&mut self, state: &State) -> Vec<String> {
        let mut found = Vec::new();
        for service in state.services() {
            let (Some(status), Some(options)) = (state.scale(service.id), service.spec.settings().scale())
            else {
                continue;
            };
            let seen = self.0.entry(service.id).or_default();
            if status.at <= seen.newest {
                continue;
            }
            let name = &service.spec.name;
            (seen.newest, seen.count) = (status.at, seen.count + 1);
            if !(options.min..=options.max).contains(&status.to) {
                found.push(format!(
                    "service {name:?} was scaled to {}, outside its limits: {}",
                    status.to, status.why
                ));
            }
            let direction = status.to.cmp(&status.from);
            if seen.direction.replace(direction).is_some_and(|before| before != direction) {
                let reversed_at = seen.reversed_at.replace(status.at);
                if reversed_at.is_some_and(|at| status.at.since(at) < REVERSAL_COOLDOWN) {
                    let why = &status.why;
                    found.push(format!(
                        "service {name:?} is flapping: scaling reversed twice within 10 min ({why})"
                    ));
                }
            }
        }
        found
    }

    /// Returns how many times a service was scaled.
    #[must_use]
    pub fn count(&self, service: ServiceId) -> u64 {
        self.0.get(&service).map_or(0, |seen| seen.count)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_model::{EndpointSpec, ScaleStatus, Service, ServiceMode, ServiceSpec};
    use shoal_state::store::{Command, Write};

    use super::*;

    #[test]
    fn oscillation_and_scaling_outside_limits_are_reported() {
        let id = ServiceId::from_u128(1);
        let labels = [("shoal.scale", "2..5"), ("shoal.scale.requests", "10")];
        let spec = ServiceSpec {
            name: "web".into(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            mode: ServiceMode::Replicated { replicas: 2 },
            task: Arc::default(),
            update: None,
            rollback: None,
            endpoint: EndpointSpec::default(),
        };
        let (mut state, mut checker) = (State::default(), Scaling::default());
        let mut write = |write: Write| {
            let index = state.applied() + 1;
            state
                .apply(index, 1, Command { writes: vec![write], ..Command::default() })
                .expect("the command should apply");
            checker.observe(&state).len()
        };
        write(Write::ServiceCreate(Box::new(Service::new(id, spec))));
        let mut scale = |minute: u64, from, to| {
            write(Write::Scale(
                id,
                ScaleStatus { at: Timestamp(minute * 60_000), from, to, why: String::new() },
            ))
        };
        let found = [(1, 2, 4), (2, 4, 5), (20, 5, 3), (29, 3, 4), (38, 4, 2), (60, 2, 1), (70, 1, 6)]
            .map(|(minute, from, to)| scale(minute, from, to));
        assert_eq!(found, [0, 0, 0, 1, 1, 1, 1]);
    }
}
