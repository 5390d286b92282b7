//! The metrics of published ports, the ingress, overlay networks and DNS.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::encoding::{EncodeMetric as _, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use shoal_model::Timestamp;
use shoal_net::mesh::{LATENCY_BUCKETS_US, LatencyHistogram, PortStats, REJECTION_REASONS};
use shoal_net::overlay::PeerStats;
use shoal_state::ingress;
use shoal_state::store::State;

use super::writer::MetricsWriter;
use crate::node::Node;

type PortMetricFn = fn(&PortStats) -> u64;

/// Mesh counters, labeled by service and port.
const MESH_COUNTERS: [(&str, &str, PortMetricFn); 8] = [
    ("shoal_mesh_connections", "Number of client connections to a published port on this node", |p| {
        p.accepted
    }),
    ("shoal_mesh_refused", "Number of client connections rejected because no task was available", |p| {
        p.refused
    }),
    (
        "shoal_mesh_retries",
        "Number of failed connection attempts to a task that were retried on another task",
        |p| p.retries,
    ),
    (
        "shoal_mesh_moved_connections",
        "Number of times a connection was moved to another task between requests",
        |p| p.moved,
    ),
    (
        "shoal_mesh_dropped_datagrams",
        "Number of client datagrams dropped because the task read them too slowly",
        |p| p.dropped,
    ),
    ("shoal_mesh_connect_microseconds", "Total time spent connecting to tasks", |p| p.connect.sum_us),
    ("shoal_mesh_received_bytes", "Number of bytes received from clients", |p| p.bytes_in),
    ("shoal_mesh_sent_bytes", "Number of bytes sent to clients", |p| p.bytes_out),
];
type PortHistogramFn = fn(&PortStats) -> &LatencyHistogram;

const MESH_HISTOGRAMS: [(&str, &str, PortHistogramFn); 2] = [
    ("shoal_mesh_connect_seconds", "Time to connect to a task", |p| &p.connect),
    (
        "shoal_mesh_first_byte_seconds",
        "Time from the first byte of an HTTP/1 request to the first byte of its response",
        |p| &p.first_byte,
    ),
];
const MESH_GAUGES: [(&str, &str, PortMetricFn); 3] = [
    ("shoal_mesh_open_connections", "Number of open client connections", |p| p.open),
    ("shoal_mesh_backends", "Number of tasks that receive the port's traffic", |p| p.backends as u64),
    ("shoal_mesh_port_unavailable", "Whether this node is unable to serve the port", |p| {
        u64::from(!p.error.is_empty())
    }),
];

pub(super) fn mesh(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(stats) = node.mesh_stats() else { return Ok(()) };
    out.counter(
        "shoal_mesh_served",
        "Number of connections from other nodes to tasks on this node",
        stats.served,
    )?;
    out.counter(
        "shoal_mesh_served_refused",
        "Number of connections from other nodes rejected because the task is not on this node or \
         is stopping",
        stats.served_rejected,
    )?;
    out.counter(
        "shoal_mesh_cut_connections",
        "Number of connections reset because their task's node has failed",
        stats.cut,
    )?;
    out.gauge(
        "shoal_mesh_ejected_tasks",
        "Number of task ports that get no traffic from this node, because they fail its probes",
        stats.outliers.iter().filter(|outlier| outlier.is_ejected).count() as u64,
    )?;
    out.counter(
        "shoal_mesh_evicted_connections",
        "Number of connections, flows and requests closed because their client was above its share",
        stats.evicted,
    )?;
    out.counter(
        "shoal_mesh_kept_addresses",
        "Number of connections and flows to tasks on this node that preserved the client's source \
         address",
        stats.kept,
    )?;
    for (name, help, of) in MESH_COUNTERS {
        out.by_port(name, help, MetricType::Counter, &stats.ports, |port, encoder| {
            ConstCounter::new(of(port)).encode(encoder)
        })?;
    }
    for (name, help, of) in MESH_HISTOGRAMS {
        out.by_port(name, help, MetricType::Histogram, &stats.ports, |port, encoder| {
            histogram(of(port), encoder)
        })?;
    }
    for (name, help, of) in MESH_GAUGES {
        out.by_port(name, help, MetricType::Gauge, &stats.ports, |port, encoder| {
            ConstGauge::new(i64::try_from(of(port)).unwrap_or(i64::MAX)).encode(encoder)
        })?;
    }
    out.counter("shoal_mesh_proxy_restarts", "Number of restarts of the sandboxed proxy", stats.restarts)?;

    let help = "Whether the node watches the connections of its tasks, because someone looks at them";
    out.gauge("shoal_mesh_connections_watched", help, node.is_watching_connections().into())?;
    rejections(out, &stats.rejected)?;
    routes(out, &stats.routes)
}

fn rejections(out: &mut MetricsWriter<'_>, counts: &[u64]) -> fmt::Result {
    let (name, help) = ("shoal_ingress_rejected", "Number of requests that were rejected at a limit");
    let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (reason, count) in REJECTION_REASONS.into_iter().zip(counts) {
        ConstCounter::new(*count).encode(encoder.encode_family(&[("reason", reason)])?)?;
    }
    Ok(())
}

/// The counters of the ingress, labeled by service.
const ROUTE_COUNTERS: [(&str, &str, PortMetricFn); 4] = [
    ("shoal_ingress_requests", "Number of requests that this node's ingress has responded to", |it| {
        it.responses
    }),
    ("shoal_ingress_errors", "Number of responses with a status of 500 or above", |it| it.errors),
    ("shoal_ingress_refused", "Number of requests that no task has accepted", |it| it.refused),
    ("shoal_ingress_retries", "Number of failed attempts to send a request to a task", |it| it.retries),
];

fn routes(out: &mut MetricsWriter<'_>, routes: &[PortStats]) -> fmt::Result {
    for (name, help, of) in ROUTE_COUNTERS {
        let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for route in routes {
            ConstCounter::new(of(route))
                .encode(encoder.encode_family(&[("service", route.service.as_str())])?)?;
        }
    }
    let (name, help) =
        ("shoal_ingress_first_byte_seconds", "Time from a request's head to its response's head");
    let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
    routes.iter().try_for_each(|it| {
        histogram(&it.first_byte, encoder.encode_family(&[("service", it.service.as_str())])?)
    })
}

pub(super) fn ingress(out: &mut MetricsWriter<'_>, state: &State, now: Timestamp) -> fmt::Result {
    let routes = state.ingress().enabled().map(|_| ingress::routes(state)).unwrap_or_default();
    let invalid = routes.iter().filter(|route| route.action.is_err()).count() as u64;
    out.gauge("shoal_ingress_invalid_routes", "Number of routes that reject their requests", invalid)?;
    let alerts = ingress::certificate_problems(state, &routes, now).len() as u64;
    out.gauge(
        "shoal_ingress_certificate_alerts",
        "Number of certificates that fail or are about to expire",
        alerts,
    )?;
    let (name, help) =
        ("shoal_ingress_certificate_expiry_timestamp_seconds", "Expiry of a certificate that is in use");
    let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
    let hosts = routes.iter().filter(|route| route.is_https).flat_map(|route| route.rule.hosts());
    let used = hosts.filter_map(|host| ingress::serving(state, host, now));
    let expiries: BTreeMap<_, _> =
        used.filter_map(|(name, it)| Some((name, it.issued.as_ref()?.not_after))).collect();
    expiries.into_iter().try_for_each(|(name, at)| {
        ConstGauge::new((at.0 / 1_000) as i64).encode(encoder.encode_family(&[("name", name.as_str())])?)
    })
}

fn histogram(times: &LatencyHistogram, mut encoder: MetricEncoder<'_>) -> fmt::Result {
    let ends = LATENCY_BUCKETS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::MAX]);
    let buckets: Vec<(f64, u64)> = ends.zip(times.counts).collect();
    encoder.encode_histogram::<NoLabelSet>(times.sum_us as f64 / 1e6, times.count(), &buckets, None)
}

type PeerMetricFn = fn(&PeerStats) -> u64;

/// Overlay counters, labeled by peer node.
const OVERLAY_COUNTERS: [(&str, &str, PeerMetricFn); 5] = [
    (
        "shoal_overlay_sent_packets",
        "Number of overlay packets sent to a peer node; a large packet counts once",
        |p| p.packets_out,
    ),
    ("shoal_overlay_sent_bytes", "Number of overlay bytes sent to a peer node", |p| p.bytes_out),
    (
        "shoal_overlay_received_packets",
        "Number of overlay packets received from a peer node and forwarded",
        |p| p.packets_in,
    ),
    (
        "shoal_overlay_received_bytes",
        "Number of overlay bytes received from a peer node and forwarded",
        |p| p.bytes_in,
    ),
    (
        "shoal_overlay_lost_packets",
        "Number of overlay packets lost because the send queue was full or the peer node was \
         unreachable",
        |p| p.lost,
    ),
];

pub(super) fn overlay(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(stats) = node.overlay_stats() else { return Ok(()) };
    for (name, help, of) in OVERLAY_COUNTERS.iter().filter(|_| !stats.peers.is_empty()) {
        let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for peer in &stats.peers {
            let labels = [("peer", peer.node.to_string())];
            ConstCounter::new(of(peer)).encode(encoder.encode_family(&labels)?)?;
        }
    }
    let help = "Number of overlay packets dropped because the destination is unknown, on another node or \
         in another network, or the source address is spoofed";
    let mut encoder = out.0.encode_descriptor("shoal_overlay_dropped", help, None, MetricType::Counter)?;
    for (reason, count) in &stats.dropped {
        ConstCounter::new(*count).encode(encoder.encode_family(&[("reason", *reason)])?)?;
    }
    let help = "Number of overlay packets rejected by the kernel's rules because they crossed networks, \
         had a source address outside their network, or were sent to the gateway of another network";
    let mut encoder =
        out.0.encode_descriptor("shoal_overlay_refused_packets", help, None, MetricType::Counter)?;
    for (reason, count) in &stats.refused {
        ConstCounter::new(*count).encode(encoder.encode_family(&[("reason", *reason)])?)?;
    }
    out.counter("shoal_overlay_malformed", "Number of malformed overlay packets received", stats.malformed)?;
    out.gauge(
        "shoal_overlay_unready",
        "Whether this host's overlay rules, routes or tunnel are not set up correctly",
        u64::from(!stats.error.is_empty()),
    )
}

pub(super) fn names(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(stats) = node.dns_stats() else { return Ok(()) };
    out.counter("shoal_names_queries", "Number of DNS queries received", stats.queries)?;
    out.counter(
        "shoal_names_answered",
        "Number of DNS queries answered from cluster records",
        stats.answered,
    )?;
    out.counter(
        "shoal_names_forwarded",
        "Number of DNS queries forwarded to the engine's resolver or the host's DNS servers",
        stats.forwarded,
    )?;
    out.counter(
        "shoal_names_refused",
        "Number of DNS queries refused because the client is not in the network or the query is \
         unsupported",
        stats.refused,
    )?;
    out.counter(
        "shoal_names_failures",
        "Number of DNS queries that failed because no upstream server responded or too many \
         queries were pending",
        stats.failures,
    )?;
    out.counter("shoal_names_malformed", "Number of malformed DNS messages dropped", stats.malformed)?;
    out.counter(
        "shoal_names_refused_connections",
        "Number of DNS TCP connections closed because the connection limit was reached",
        stats.connections_rejected,
    )?;
    out.counter(
        "shoal_names_upstream_answers",
        "Number of responses from the host's DNS servers",
        stats.upstream_responses,
    )?;
    out.counter(
        "shoal_names_upstream_microseconds",
        "Total time spent waiting for responses from the host's DNS servers",
        stats.upstream_us,
    )?;
    let silent = stats.addresses.iter().filter(|address| !address.error.is_empty()).count();
    out.gauge(
        "shoal_names_unserved",
        "Number of addresses on which the DNS server failed to listen",
        silent as u64,
    )
}
