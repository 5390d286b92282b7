//! What clients did through this node's published ports since the sample before.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_core::figures::{Figure, Sample, TOLD_MAX};
use shoal_core::model::TaskId;
use shoal_net::mesh::PortStats;

/// Counters of a service or task: they only grow, unless it is published anew.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counters {
    open: u64,
    accepted: u64,
    refused: u64,
    received: u64,
    sent: u64,
    answers: u64,
    answers_us: u64,
    /// Timed or not.
    answered: u64,
    errors: u64,
}

impl Counters {
    fn add(&mut self, port: &PortStats) {
        self.open += port.open;
        self.accepted += port.accepted;
        self.refused += port.refused;
        self.received += port.bytes_in;
        self.sent += port.bytes_out;
        self.answers += port.first_byte.count();
        self.answers_us += port.first_byte.sum_us;
        self.answered += port.answers;
        self.errors += port.errors;
    }
}

/// Makes rates of counters.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    services: BTreeMap<String, Counters>,
    tasks: BTreeMap<TaskId, Counters>,
}

impl Traffic {
    /// What each task of this node served, `elapsed` after the call before.
    pub(super) fn of_tasks(
        &mut self,
        tasks: &[(TaskId, PortStats)],
        elapsed: Duration,
    ) -> BTreeMap<TaskId, Sample> {
        let before = std::mem::take(&mut self.tasks);
        let rates = |(id, served): &(TaskId, PortStats)| {
            let now = self.tasks.entry(*id).or_default();
            now.add(served);
            (*id, sample(&before.get(id).copied().unwrap_or_default(), now, elapsed))
        };
        tasks.iter().map(rates).collect()
    }

    /// The figures of each service, `elapsed` after the call before. None for those that were not there then.
    pub(super) fn sample(&mut self, ports: &[PortStats], elapsed: Duration) -> Vec<(String, Sample)> {
        let mut now: BTreeMap<String, Counters> = BTreeMap::new();
        for port in ports {
            now.entry(port.service.clone()).or_default().add(port);
        }
        let before = std::mem::replace(&mut self.services, now);
        let known = self.services.iter().filter_map(|(name, now)| Some((name, before.get(name)?, now)));
        // Of ports without clients there is nothing to tell.
        let is_used = |(_, before, now): &(&String, &Counters, &Counters)| now.open > 0 || **before != **now;
        known
            .filter(is_used)
            .take(TOLD_MAX)
            .map(|(name, before, now)| (name.clone(), sample(before, now, elapsed)))
            .collect()
    }
}

fn sample(before: &Counters, now: &Counters, elapsed: Duration) -> Sample {
    let rate = |before: u64, now: u64| now.saturating_sub(before) as f32 / elapsed.as_secs_f32().max(0.001);
    let answers = now.answers.saturating_sub(before.answers);
    let answered = rate(before.answered, now.answered);
    let sample = Sample::default()
        .with(Figure::Connections, now.open as f32)
        // A kept connection brings many requests. One that is not followed, or not answered, counts as one.
        .with(Figure::Requests, rate(before.accepted, now.accepted).max(answered))
        .with(Figure::Refused, rate(before.refused, now.refused))
        .with(Figure::Received, rate(before.received, now.received))
        .with(Figure::Sent, rate(before.sent, now.sent))
        .with(Figure::Answers, answered)
        .with(Figure::Errors, rate(before.errors, now.errors));
    if answers == 0 {
        return sample;
    }
    let seconds = now.answers_us.saturating_sub(before.answers_us) as f32 / 1e6;
    sample.with(Figure::Latency, seconds / answers as f32)
}

#[cfg(test)]
mod tests {
    use shoal_net::mesh::Times;

    use super::*;

    fn port(accepted: u64, answers: u64, us: u64) -> PortStats {
        let mut first_byte = Times { sum_us: us, ..Times::default() };
        first_byte.counts[0] = answers;
        PortStats { service: "web".into(), accepted, open: 3, first_byte, ..PortStats::default() }
    }

    #[test]
    fn requests_over_kept_connections_are_requests() {
        let (mut traffic, ten) = (Traffic::default(), Duration::from_secs(10));
        traffic.sample(&[port(3, 0, 0)], ten);
        let told = traffic.sample(&[PortStats { answers: 500, ..port(3, 0, 0) }], ten);
        assert_eq!(told[0].1.get(Figure::Requests), Some(50.0));
    }

    #[test]
    fn rates_are_those_since_the_sample_before() {
        let (mut traffic, ten) = (Traffic::default(), Duration::from_secs(10));
        assert_eq!(traffic.sample(&[port(100, 50, 1_000_000)], ten), []);
        // Two ports of one service.
        let ports = [port(150, 60, 3_000_000), port(50, 0, 0)];
        let [(name, web)] = &traffic.sample(&ports, ten)[..] else { panic!("one service") };
        let get = |figure| web.get(figure);
        assert_eq!(
            (name.as_str(), get(Figure::Requests), get(Figure::Connections)),
            ("web", Some(10.0), Some(6.0))
        );
        assert_eq!(get(Figure::Latency), Some(0.2));
        assert_eq!(
            traffic.sample(&[PortStats { service: "web".into(), ..PortStats::default() }], ten).len(),
            1
        );
        assert_eq!(traffic.sample(&[PortStats { service: "web".into(), ..PortStats::default() }], ten), []);
        let after_restart = traffic.sample(&[port(0, 0, 0)], ten);
        assert_eq!(
            (after_restart[0].1.get(Figure::Requests), after_restart[0].1.get(Figure::Latency)),
            (Some(0.0), None)
        );
    }
}
