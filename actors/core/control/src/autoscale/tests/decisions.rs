//! Tests of scaling decisions and their messages.

use shoal_model::{Promotion, UpdateState, UpdateStatus};

use super::*;

const BY_CONNECTIONS: [(&str, &str); 2] = [("shoal.scale", "1..100"), ("shoal.scale.connections", "10")];

#[test]
fn replicas_match_kubernetes_hpa_examples() {
    for (replicas, connections, expected) in [
        // Twice the target doubles the replicas, and half the target halves them.
        (4, 80.0, 8),
        (4, 20.0, 2),
        // 50 replicas at 90% with a target of 75%.
        (50, 50.0 * 10.0 * 90.0 / 75.0, 60),
        // One replica at 305% with a target of 50% reaches 7 in two steps.
        (1, 10.0 * 305.0 / 50.0, 7),
        // Deviations within 10% are ignored.
        (10, 109.0, 10),
        (10, 91.0, 10),
        (10, 112.0, 12),
        (10, 0.0, 1),
        (10, 5000.0, 100),
    ] {
        let mut web = Simulated::new(replicas, &BY_CONNECTIONS);
        web.minutes(6, connections);
        assert_eq!(
            web.replicas(),
            expected,
            "wrong replica count starting from {replicas} replicas with {connections} connections"
        );
    }
}

#[test]
fn scaling_decisions_state_their_reason() {
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    assert_eq!(web.pass(30.0).to_string(), "stays at 3: connections are at 100% of target");
    assert_eq!(web.decide(&[]).to_string(), "waiting for new metrics");
    assert_eq!(web.pass(120.0).to_string(), "3 -> 7: connections are at 400% of target");
    assert_eq!(web.pass(120.0).to_string(), "7 -> 12: connections are at 171% of target");
    web.pass(20.0);
    web.pass(20.0);
    assert_eq!(web.minutes(2, 20.0), [""; 0]);
    assert_eq!(web.pass(20.0).to_string(), "stays at 12: peak demand in the last 5 min");
    assert_eq!(web.minutes(4, 20.0).last().unwrap(), "12 -> 2: peak demand in the last 5 min");
    assert_eq!(web.minutes(1, 9000.0).len(), 4);
    let last = web.minutes(2, 9000.0);
    assert_eq!(last.last().unwrap(), "96 -> 100: connections are at 938% of target");
    assert_eq!(web.pass(9000.0).to_string(), "stays at 100: shoal.scale allows 1 to 100");
}

#[test]
fn new_leader_scales_up_immediately_but_down_only_after_five_minutes() {
    let mut web = Simulated::new(6, &BY_CONNECTIONS);
    assert_eq!(web.pass(20.0).to_string(), "stays at 6: observing the load for 5 min before scaling down");
    assert_eq!(web.minutes(4, 20.0), [""; 0]);
    assert_eq!(web.minutes(1, 20.0), ["6 -> 2: peak demand in the last 5 min"]);
    web.scaler = Scaler::default();
    assert_eq!(web.pass(60.0).replicas, Some(6));
}

#[test]
fn missing_metrics_block_scale_down_but_not_scale_up() {
    let sample = |connections| Sample::default().with(Metric::Connections, connections);
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    assert_eq!(web.decide(&[]).to_string(), "waiting for metrics from 3 of 3 tasks");
    for _ in 0..40 {
        web.now = web.now.plus(SAMPLE_INTERVAL);
        assert_eq!(web.decide(&[sample(9.0)]).to_string(), "waiting for metrics from 2 of 3 tasks");
    }
    for _ in 0..40 {
        web.now = web.now.plus(SAMPLE_INTERVAL);
        assert_eq!(web.decide(&[sample(30.0)]).replicas, None);
    }
    web.now = web.now.plus(SAMPLE_INTERVAL);
    assert_eq!(web.decide(&[sample(90.0)]).replicas, Some(7));
}

#[test]
fn scaler_ignores_nan_negative_and_huge_metrics() {
    for lie in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY, -5.0, 1e30, f32::MAX] {
        let mut web = Simulated::new(3, &BY_CONNECTIONS);
        assert_eq!(web.pass(lie.into()).to_string(), "waiting for metrics from 3 of 3 tasks", "{lie}");
        assert_eq!(web.minutes(10, lie.into()), [""; 0]);
    }
}

#[test]
fn scaler_ignores_stale_metrics() {
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    let sample = Sample::default().with(Metric::Connections, 90.0);
    let task = TaskLoad { running_since: Timestamp(0), newest: Some((web.now, sample)), worker: None };
    let load = ServiceLoad {
        service: &web.service,
        tasks: &[task; 3],
        external: None,
        waiting: false,
        has_pending_tasks: false,
        manually_scaled_at: None,
    };
    let later = web.now.plus(Duration::from_secs(45));
    assert_eq!(web.scaler.decide(&web.options, &load, later).replicas, None);
    assert_eq!(web.scaler.decide(&web.options, &load, web.now).replicas, Some(7));
}

#[test]
fn scaler_ignores_cpu_usage_of_just_started_tasks() {
    let mut web = Simulated::new(4, &[("shoal.scale", "1..9"), ("shoal.scale.cpu", "50%")]);
    let busy = Sample::default().with(Metric::Cpu, 0.9);
    web.tasks = vec![web.now; 4];
    assert_eq!(web.decide(&[busy; 4]).to_string(), "waiting for metrics from 4 of 4 tasks");
    web.now = web.now.plus(Duration::from_secs(30));
    assert_eq!(web.decide(&[busy; 4]).to_string(), "4 -> 8: cpu is at 180% of target");
}

#[test]
fn unavailable_external_metric_blocks_scale_down() {
    let queue = [("shoal.scale.url", "http://queue/"), ("shoal.scale.value", "100")];
    let mut web = Simulated::new(6, &[BY_CONNECTIONS, queue].concat());
    web.external = Some(250.0);
    assert_eq!(web.minutes(3, 10.0), [""; 0]);
    web.external = None;
    assert_eq!(web.minutes(20, 10.0), [""; 0]);
    assert_eq!(web.pass(10.0).to_string(), "stays at 6: the external metric is unavailable");
    // Other metrics can still scale the service up.
    assert_eq!(web.pass(120.0).replicas, Some(12));
    web.external = Some(250.0);
    web.minutes(6, 10.0);
    assert_eq!(web.replicas(), 3);
}

#[test]
fn scaling_pauses_during_rollout() {
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    for state in [UpdateState::Updating, UpdateState::AwaitsPromotion(Promotion::Switch)] {
        web.service.update = Some(UpdateStatus::new(state, web.now));
        assert_eq!(web.minutes(10, 900.0), [""; 0]);
        assert_eq!(web.pass(900.0).to_string(), "waiting for the update to finish");
    }
    web.service.update = Some(UpdateStatus::new(UpdateState::Completed, web.now));
    assert_eq!(web.pass(900.0).replicas, Some(7));
}

#[test]
fn manual_replica_count_is_kept_for_five_minutes() {
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    web.minutes(6, 30.0);
    web.scale(8);
    assert_eq!(web.pass(30.0).to_string(), "stays at 8: scaled manually less than 5 min ago");
    assert_eq!(web.minutes(4, 300.0), [""; 0]);
    assert_eq!([(); 3].map(|()| web.pass(300.0).replicas), [None, None, Some(16)]);
    // The manual count is also kept if the user immediately reverts the autoscaler's change.
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    assert_eq!(web.pass(60.0).replicas, Some(6));
    web.scale(3);
    assert_eq!(web.minutes(4, 60.0), [""; 0]);
}

#[test]
fn only_running_tasks_count_toward_load() {
    let mut web = Simulated::new(6, &BY_CONNECTIONS);
    web.tasks.truncate(2);
    web.minutes(6, 20.0);
    assert_eq!(web.replicas(), 2);
    web.tasks.clear();
    assert_eq!(web.pass(0.0).to_string(), "waiting for a running task");
}

#[test]
fn manual_replica_count_is_clamped_to_range_and_zero_disables_autoscaling() {
    let mut web = Simulated::new(3, &[("shoal.scale", "2..10"), ("shoal.scale.connections", "10")]);
    web.pass(30.0);
    web.scale(1);
    assert_eq!(web.pass(30.0).to_string(), "1 -> 2: shoal.scale allows 2 to 10");
    web.scale(40);
    assert_eq!(web.pass(30.0).to_string(), "40 -> 10: shoal.scale allows 2 to 10");
    web.scale(0);
    web.waiting = true;
    assert_eq!(web.minutes(60, 0.0), [""; 0]);
    let off = "disabled because the service was manually scaled to 0: scale it to 2 or more to re-enable";
    assert_eq!(web.pass(0.0).to_string(), off);
}

#[test]
fn idle_service_scales_to_zero() {
    let mut web = Simulated::new(4, &[("shoal.scale", "0..5"), ("shoal.scale.connections", "10")]);
    web.minutes(2, 3.0);
    assert_eq!((0..6).filter_map(|_| web.pass(0.0).replicas).collect::<Vec<_>>(), []);
    assert_eq!(web.pass(0.0).to_string(), "4 -> 0: idle for 90 s");
    assert_eq!(web.pass(0.0).to_string(), "stays at 0: the service is idle");
    web.waiting = true;
    assert_eq!(web.decide(&[]).to_string(), "0 -> 1: a client is waiting");
    web.waiting = false;
    // An update resets the idle timer, because traffic is not evaluated during it.
    web.minutes(1, 0.0);
    web.service.update = Some(UpdateStatus::new(UpdateState::Updating, web.now));
    web.pass(5.0);
    web.pass(5.0);
    web.service.update = None;
    assert_eq!(web.minutes(1, 0.0), [""; 0]);
    assert_eq!(web.minutes(10, 1.0), [""; 0]);
    // Unknown traffic does not count as idle.
    assert_eq!((0..40).filter_map(|_| web.pass(f64::NAN).replicas).collect::<Vec<_>>(), []);
}

#[test]
fn client_scales_service_up_after_manual_scale_to_zero() {
    let mut web = Simulated::new(2, &[("shoal.scale", "0..5"), ("shoal.scale.connections", "10")]);
    web.pass(10.0);
    web.scale(0);
    assert_eq!(web.minutes(5, 0.0), [""; 0]);
    web.waiting = true;
    assert_eq!(web.pass(0.0).to_string(), "0 -> 1: a client is waiting");
}

#[test]
fn queue_consumer_scales_to_zero_while_queue_is_empty() {
    let labels = [("shoal.scale", "0..9"), ("shoal.scale.url", "http://q"), ("shoal.scale.value", "10")];
    let mut worker = Simulated::new(2, &labels);
    worker.service.spec.endpoint.ports.clear();
    worker.external = Some(0.0);
    assert_eq!(worker.minutes(3, f64::NAN), ["2 -> 0: idle for 90 s"]);
    worker.external = None;
    assert_eq!(worker.pass(0.0).to_string(), "stays at 0: the external metric is unavailable");
    worker.external = Some(11.0);
    assert_eq!(worker.pass(0.0).to_string(), "0 -> 2: the external metric reports pending work");
}
