//! Whether services that are scaled by their load stay within their limits, and do not swing.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use shoal_core::autoscale::ScaleOptions;
use shoal_core::model::{ServiceId, Timestamp};
use shoal_core::store::State;

/// Within this a service turns from growing to shrinking, or back, once at most.
const CALM: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct Seen {
    newest: Timestamp,
    way: Option<Ordering>,
    turned_at: Option<Timestamp>,
    count: u64,
}

#[derive(Debug, Default)]
pub struct Scaling(BTreeMap<ServiceId, Seen>);

impl Scaling {
    /// To be shown each state within a second or two.
    pub fn look(&mut self, state: &State) -> Vec<String> {
        let mut found = Vec::new();
        for service in state.services() {
            let (Some(status), Ok(Some(options))) =
                (state.scale(service.id), ScaleOptions::of_labels(&service.spec.labels))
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
                found.push(format!("{name} is scaled to {}, outside its limits: {}", status.to, status.why));
            }
            let way = status.to.cmp(&status.from);
            if seen.way.replace(way).is_some_and(|before| before != way) {
                let turned_at = seen.turned_at.replace(status.at);
                if turned_at.is_some_and(|at| status.at.since(at) < CALM) {
                    let why = &status.why;
                    found.push(format!("{name} swings: it turned twice within 10 min, because {why}"));
                }
            }
        }
        found
    }

    /// How often a service was scaled.
    #[must_use]
    pub fn count(&self, service: ServiceId) -> u64 {
        self.0.get(&service).map_or(0, |seen| seen.count)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_core::model::{EndpointSpec, ScaleStatus, Service, ServiceMode, ServiceSpec};
    use shoal_core::store::{Command, Write};

    use super::*;

    #[test]
    fn a_service_that_swings_or_leaves_its_limits_is_found() {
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
            state.apply(index, 1, Command { writes: vec![write], ..Command::default() }).expect("legal");
            checker.look(&state).len()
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
