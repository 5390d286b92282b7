//! What is decided, and what is told of it.

use super::*;
use crate::model::{Promotion, UpdateState, UpdateStatus};

const BY_CONNECTIONS: [(&str, &str); 2] = [("shoal.scale", "1..100"), ("shoal.scale.connections", "10")];

#[test]
fn replicas_follow_the_documented_examples_of_kubernetes() {
    for (replicas, connections, expected) in [
        // Twice the target doubles, half of it halves.
        (4, 80.0, 8),
        (4, 20.0, 2),
        // 50 replicas at 90 % with a target of 75 %.
        (50, 50.0 * 10.0 * 90.0 / 75.0, 60),
        // One replica at 305 % with a target of 50 %: 7 in the end, in two steps.
        (1, 10.0 * 305.0 / 50.0, 7),
        // Nothing within a tenth.
        (10, 109.0, 10),
        (10, 91.0, 10),
        (10, 112.0, 12),
        (10, 0.0, 1),
        (10, 5000.0, 100),
    ] {
        let mut web = Simulated::new(replicas, &BY_CONNECTIONS);
        web.minutes(6, connections);
        assert_eq!(web.replicas(), expected, "{replicas} with {connections}");
    }
}

#[test]
fn each_decision_says_why() {
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    assert_eq!(web.pass(30.0).to_string(), "stays at 3: connections are at 100 % of their target");
    assert_eq!(web.decide(&[]).to_string(), "waits for the next figures");
    assert_eq!(web.pass(120.0).to_string(), "3 -> 7: connections are at 400 % of their target");
    assert_eq!(web.pass(120.0).to_string(), "7 -> 12: connections are at 171 % of their target");
    web.pass(20.0);
    web.pass(20.0);
    assert_eq!(web.minutes(2, 20.0), [""; 0]);
    assert_eq!(web.pass(20.0).to_string(), "stays at 12: the most that the last 5 min needed");
    assert_eq!(web.minutes(4, 20.0).last().unwrap(), "12 -> 2: the most that the last 5 min needed");
    assert_eq!(web.minutes(1, 9000.0).len(), 4);
    let last = web.minutes(2, 9000.0);
    assert_eq!(last.last().unwrap(), "96 -> 100: connections are at 938 % of their target");
    assert_eq!(web.pass(9000.0).to_string(), "stays at 100: shoal.scale allows 1 to 100");
}

#[test]
fn a_new_leader_grows_at_once_and_shrinks_after_a_full_window() {
    let mut web = Simulated::new(6, &BY_CONNECTIONS);
    assert_eq!(web.pass(20.0).to_string(), "stays at 6: its load is watched for 5 min before it shrinks");
    assert_eq!(web.minutes(4, 20.0), [""; 0]);
    assert_eq!(web.minutes(1, 20.0), ["6 -> 2: the most that the last 5 min needed"]);
    web.scaler = Scaler::default();
    assert_eq!(web.pass(60.0).replicas, Some(6));
}

#[test]
fn missing_figures_are_no_load_for_growing_and_a_full_one_for_shrinking() {
    let sample = |connections| Sample::default().with(Figure::Connections, connections);
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    assert_eq!(web.decide(&[]).to_string(), "waits: no figures of 3 of 3 tasks");
    for _ in 0..40 {
        web.now = web.now.plus(SAMPLE_EVERY);
        assert_eq!(web.decide(&[sample(9.0)]).to_string(), "waits: no figures of 2 of 3 tasks");
    }
    for _ in 0..40 {
        web.now = web.now.plus(SAMPLE_EVERY);
        assert_eq!(web.decide(&[sample(30.0)]).replicas, None);
    }
    web.now = web.now.plus(SAMPLE_EVERY);
    assert_eq!(web.decide(&[sample(90.0)]).replicas, Some(7));
}

#[test]
fn figures_that_cannot_be_true_are_missing() {
    for lie in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY, -5.0, 1e30, f32::MAX] {
        let mut web = Simulated::new(3, &BY_CONNECTIONS);
        assert_eq!(web.pass(lie.into()).to_string(), "waits: no figures of 3 of 3 tasks", "{lie}");
        assert_eq!(web.minutes(10, lie.into()), [""; 0]);
    }
}

#[test]
fn old_figures_are_missing() {
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    let sample = Sample::default().with(Figure::Connections, 90.0);
    let task = TaskLoad { runs_since: Timestamp(0), newest: Some((web.now, sample)) };
    let load = ServiceLoad {
        service: &web.service,
        tasks: &[task; 3],
        outside: None,
        waiting: false,
        is_partial: false,
        scaled_by_hand: None,
    };
    let later = web.now.plus(Duration::from_secs(45));
    assert_eq!(web.scaler.decide(&web.options, &load, later).replicas, None);
    assert_eq!(web.scaler.decide(&web.options, &load, web.now).replicas, Some(7));
}

#[test]
fn a_task_that_starts_needs_its_processor_for_itself() {
    let mut web = Simulated::new(4, &[("shoal.scale", "1..9"), ("shoal.scale.cpu", "50%")]);
    let busy = Sample::default().with(Figure::Cpu, 0.9);
    web.tasks = vec![web.now; 4];
    assert_eq!(web.decide(&[busy; 4]).to_string(), "waits: no figures of 4 of 4 tasks");
    web.now = web.now.plus(Duration::from_secs(30));
    assert_eq!(web.decide(&[busy; 4]).to_string(), "4 -> 8: cpu is at 180 % of its target");
}

#[test]
fn nothing_shrinks_while_a_signal_is_silent() {
    let queue = [("shoal.scale.url", "http://queue/"), ("shoal.scale.value", "100")];
    let mut web = Simulated::new(6, &[BY_CONNECTIONS, queue].concat());
    web.outside = Some(250.0);
    assert_eq!(web.minutes(3, 10.0), [""; 0]);
    web.outside = None;
    assert_eq!(web.minutes(20, 10.0), [""; 0]);
    assert_eq!(web.pass(10.0).to_string(), "stays at 6: no number comes from its url");
    // What the others need is given all the same.
    assert_eq!(web.pass(120.0).replicas, Some(12));
    web.outside = Some(250.0);
    web.minutes(6, 10.0);
    assert_eq!(web.replicas(), 3);
}

#[test]
fn a_release_is_waited_for() {
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    for state in [UpdateState::Updating, UpdateState::AwaitsPromotion(Promotion::Switch)] {
        web.service.update = Some(UpdateStatus::new(state, web.now));
        assert_eq!(web.minutes(10, 900.0), [""; 0]);
        assert_eq!(web.pass(900.0).to_string(), "waits for the update");
    }
    web.service.update = Some(UpdateStatus::new(UpdateState::Completed, web.now));
    assert_eq!(web.pass(900.0).replicas, Some(7));
}

#[test]
fn a_number_that_a_person_chose_stays_for_a_while() {
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    web.minutes(6, 30.0);
    web.scale(8);
    assert_eq!(web.pass(30.0).to_string(), "stays at 8: a person scaled it less than 5 min ago");
    assert_eq!(web.minutes(4, 300.0), [""; 0]);
    assert_eq!([(); 3].map(|()| web.pass(300.0).replicas), [None, None, Some(16)]);
    // Even if it is the number that was there before the scaler's own, and no figures came between.
    let mut web = Simulated::new(3, &BY_CONNECTIONS);
    assert_eq!(web.pass(60.0).replicas, Some(6));
    web.scale(3);
    assert_eq!(web.minutes(4, 60.0), [""; 0]);
}

#[test]
fn tasks_that_do_not_run_have_no_load() {
    let mut web = Simulated::new(6, &BY_CONNECTIONS);
    web.tasks.truncate(2);
    web.minutes(6, 20.0);
    assert_eq!(web.replicas(), 2);
    web.tasks.clear();
    assert_eq!(web.pass(0.0).to_string(), "waits: none of its tasks runs");
}

#[test]
fn a_number_out_of_range_becomes_the_nearest_and_0_is_off() {
    let mut web = Simulated::new(3, &[("shoal.scale", "2..10"), ("shoal.scale.connections", "10")]);
    web.pass(30.0);
    web.scale(1);
    assert_eq!(web.pass(30.0).to_string(), "1 -> 2: shoal.scale allows 2 to 10");
    web.scale(40);
    assert_eq!(web.pass(30.0).to_string(), "40 -> 10: shoal.scale allows 2 to 10");
    web.scale(0);
    web.waiting = true;
    assert_eq!(web.minutes(60, 0.0), [""; 0]);
    let off = "is off, as a person scaled it to 0: 2 or more switch it on again";
    assert_eq!(web.pass(0.0).to_string(), off);
}

#[test]
fn a_service_sleeps_while_nobody_uses_it() {
    let mut web = Simulated::new(4, &[("shoal.scale", "0..5"), ("shoal.scale.connections", "10")]);
    web.minutes(2, 3.0);
    assert_eq!((0..6).filter_map(|_| web.pass(0.0).replicas).collect::<Vec<_>>(), []);
    assert_eq!(web.pass(0.0).to_string(), "4 -> 0: nobody has used it for 90 s");
    assert_eq!(web.pass(0.0).to_string(), "stays at 0: nobody uses it");
    web.waiting = true;
    assert_eq!(web.decide(&[]).to_string(), "0 -> 1: a client waits");
    web.waiting = false;
    // Clients that came during an update were not seen.
    web.minutes(1, 0.0);
    web.service.update = Some(UpdateStatus::new(UpdateState::Updating, web.now));
    web.pass(5.0);
    web.pass(5.0);
    web.service.update = None;
    assert_eq!(web.minutes(1, 0.0), [""; 0]);
    assert_eq!(web.minutes(10, 1.0), [""; 0]);
    // Unknown is not unused.
    assert_eq!((0..40).filter_map(|_| web.pass(f64::NAN).replicas).collect::<Vec<_>>(), []);
}

#[test]
fn a_client_wakes_a_service_that_a_person_put_to_sleep() {
    let mut web = Simulated::new(2, &[("shoal.scale", "0..5"), ("shoal.scale.connections", "10")]);
    web.pass(10.0);
    web.scale(0);
    assert_eq!(web.minutes(5, 0.0), [""; 0]);
    web.waiting = true;
    assert_eq!(web.pass(0.0).to_string(), "0 -> 1: a client waits");
}

#[test]
fn a_worker_sleeps_while_its_queue_is_empty() {
    let labels = [("shoal.scale", "0..9"), ("shoal.scale.url", "http://q"), ("shoal.scale.value", "10")];
    let mut worker = Simulated::new(2, &labels);
    worker.service.spec.endpoint.ports.clear();
    worker.outside = Some(0.0);
    assert_eq!(worker.minutes(3, f64::NAN), ["2 -> 0: nobody has used it for 90 s"]);
    worker.outside = None;
    assert_eq!(worker.pass(0.0).to_string(), "stays at 0: no number comes from its url");
    worker.outside = Some(11.0);
    assert_eq!(worker.pass(0.0).to_string(), "0 -> 2: there is work for it");
}
