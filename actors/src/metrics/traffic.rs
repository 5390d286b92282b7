//! Traffic rates of this node's published ports, computed between samples.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_agent::metrics::Sample;
use shoal_agent::metrics_cache::REPORT_ITEMS_MAX;
use shoal_model::{Metric, TaskId};
use shoal_net::mesh::PortStats;

/// Traffic counters of a service or task. Except for `open`, the counters only grow. They are reset
/// when the port is published again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counters {
    open: u64,
    accepted: u64,
    refused: u64,
    received: u64,
    sent: u64,
    responses: u64,
    responses_us: u64,
    /// Number of responses, including those whose latency was not measured.
    responded: u64,
    errors: u64,
}

impl Counters {
    fn add(&mut self, port: &PortStats) {
        self.open += port.open;
        self.accepted += port.accepted;
        self.refused += port.refused;
        self.received += port.bytes_in;
        self.sent += port.bytes_out;
        self.responses += port.first_byte.count();
        self.responses_us += port.first_byte.sum_us;
        self.responded += port.responses;
        self.errors += port.errors;
    }
}

/// Converts traffic counters into rates.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    services: BTreeMap<String, Counters>,
    /// `None` before the first call. The proxy's counters are older than this daemon.
    tasks: Option<BTreeMap<TaskId, Counters>>,
}

impl Traffic {
    /// Returns the traffic served by each local task in the `elapsed` time since the previous call.
    pub(super) fn of_tasks(
        &mut self,
        tasks: &[(TaskId, PortStats)],
        elapsed: Duration,
    ) -> BTreeMap<TaskId, Sample> {
        let before = self.tasks.take();
        let counted = self.tasks.insert(BTreeMap::new());
        let rates = |(id, served): &(TaskId, PortStats)| {
            let now = counted.entry(*id).or_default();
            now.add(served);
            let before = before.as_ref().map_or(*now, |before| before.get(id).copied().unwrap_or_default());
            (*id, sample(&before, now, elapsed))
        };
        tasks.iter().map(rates).collect()
    }

    /// Returns each service's traffic in the `elapsed` time since the previous call. Services that
    /// are new since then or had no traffic are omitted.
    pub(super) fn sample<'a>(
        &mut self,
        ports: impl IntoIterator<Item = &'a PortStats>,
        elapsed: Duration,
    ) -> Vec<(String, Sample)> {
        let mut now: BTreeMap<String, Counters> = BTreeMap::new();
        for port in ports {
            now.entry(port.service.clone()).or_default().add(port);
        }
        let before = std::mem::replace(&mut self.services, now);
        let known = self.services.iter().filter_map(|(name, now)| Some((name, before.get(name)?, now)));
        // Skip services without traffic.
        let is_used = |(_, before, now): &(&String, &Counters, &Counters)| now.open > 0 || **before != **now;
        known
            .filter(is_used)
            .take(REPORT_ITEMS_MAX)
            .map(|(name, before, now)| (name.clone(), sample(before, now, elapsed)))
            .collect()
    }
}

fn sample(before: &Counters, now: &Counters, elapsed: Duration) -> Sample {
    let rate = |before: u64, now: u64| now.saturating_sub(before) as f32 / elapsed.as_secs_f32().max(0.001);
    let responses = now.responses.saturating_sub(before.responses);
    let responded = rate(before.responded, now.responded);
    let sample = Sample::default()
        .with(Metric::Connections, now.open as f32)
        // A keep-alive connection carries many requests, so count its responses. A connection that
        // is not parsed or gets no response counts as one request.
        .with(Metric::Requests, rate(before.accepted, now.accepted).max(responded))
        .with(Metric::Refused, rate(before.refused, now.refused))
        .with(Metric::Received, rate(before.received, now.received))
        .with(Metric::Sent, rate(before.sent, now.sent))
        .with(Metric::Responses, responded)
        .with(Metric::Errors, rate(before.errors, now.errors));
    if responses == 0 {
        return sample;
    }
    let seconds = now.responses_us.saturating_sub(before.responses_us) as f32 / 1e6;
    sample.with(Metric::Latency, seconds / responses as f32)
}

#[cfg(test)]
mod tests {
    use shoal_net::mesh::LatencyHistogram;

    use super::*;

    fn port(accepted: u64, responses: u64, us: u64) -> PortStats {
        let mut first_byte = LatencyHistogram { sum_us: us, ..LatencyHistogram::default() };
        first_byte.counts[0] = responses;
        PortStats { service: "web".into(), accepted, open: 3, first_byte, ..PortStats::default() }
    }

    #[test]
    fn keep_alive_requests_count_towards_request_rate() {
        let (mut traffic, ten) = (Traffic::default(), Duration::from_secs(10));
        traffic.sample(&[port(3, 0, 0)], ten);
        let reported = traffic.sample(&[PortStats { responses: 500, ..port(3, 0, 0) }], ten);
        assert_eq!(reported[0].1.get(Metric::Requests), Some(50.0));
    }

    #[test]
    fn task_traffic_from_before_the_daemon_started_is_not_counted() {
        let (mut traffic, [old, new]) = (Traffic::default(), [1, 2].map(TaskId::from_u128));
        let mut requests = |tasks: &[(TaskId, PortStats)]| -> Vec<_> {
            let samples = traffic.of_tasks(tasks, Duration::from_secs(10));
            samples.values().map(|sample| sample.get(Metric::Requests)).collect()
        };
        assert_eq!(requests(&[(old, port(500, 0, 0))]), [Some(0.0)]);
        assert_eq!(requests(&[(old, port(510, 0, 0)), (new, port(20, 0, 0))]), [Some(1.0), Some(2.0)]);
    }

    #[test]
    fn rates_are_computed_since_previous_sample() {
        let (mut traffic, ten) = (Traffic::default(), Duration::from_secs(10));
        assert_eq!(traffic.sample(&[port(100, 50, 1_000_000)], ten), []);
        // Two ports of one service.
        let ports = [port(150, 60, 3_000_000), port(50, 0, 0)];
        let [(name, web)] = &traffic.sample(&ports, ten)[..] else { panic!("expected exactly one service") };
        let get = |metric| web.get(metric);
        assert_eq!(
            (name.as_str(), get(Metric::Requests), get(Metric::Connections)),
            ("web", Some(10.0), Some(6.0))
        );
        assert_eq!(get(Metric::Latency), Some(0.2));
        assert_eq!(
            traffic.sample(&[PortStats { service: "web".into(), ..PortStats::default() }], ten).len(),
            1
        );
        assert_eq!(traffic.sample(&[PortStats { service: "web".into(), ..PortStats::default() }], ten), []);
        let after_restart = traffic.sample(&[port(0, 0, 0)], ten);
        assert_eq!(
            (after_restart[0].1.get(Metric::Requests), after_restart[0].1.get(Metric::Latency)),
            (Some(0.0), None)
        );
    }
}
