//! Tasks that fail or hang, and the probes that find them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use shoal_agent::traffic::ProbeFailure;
use shoal_model::TaskId;

use super::fixture::{Fixture, REQUEST, Received, Stub, advance, bounded, get, post, response};
use crate::mesh::outliers::due_examinations;

/// Starts the probes on the test's runtime, which has the frozen clock.
fn examine(fixture: &Fixture) {
    for examination in due_examinations(&fixture.mesh.traffic.shared) {
        tokio::spawn(examination);
    }
}

/// Runs the periodic checks once per second until the proxy reports these outliers, each with its
/// failure and whether it is ejected.
async fn await_outliers(fixture: &Fixture, expected: &[(TaskId, ProbeFailure, bool)]) {
    let outliers = || {
        Vec::from_iter(fixture.mesh.stats().outliers.iter().map(|it| (it.task, it.failure, it.is_ejected)))
    };

    bounded(async {
        while outliers() != expected {
            examine(fixture);
            advance(1).await;
        }
    })
    .await;
}

/// Runs the examinations that are due to their end, and returns their number.
async fn complete_examinations(fixture: &Fixture) -> usize {
    bounded(join_all(due_examinations(&fixture.mesh.traffic.shared))).await.len()
}

async fn statuses(fixture: &Fixture, count: usize) -> Vec<u16> {
    let mut statuses = Vec::new();
    for _ in 0..count {
        statuses.push(fixture.connect(REQUEST).await.read_status().await);
    }
    statuses
}

#[tokio::test]
async fn hung_task_loses_its_traffic_to_its_peer() {
    let mut fixture = Fixture::without_task();
    let hung = fixture.start_manual_task("app");
    let _client = fixture.connect(REQUEST).await;
    let _request = hung.accept_request().await;
    fixture.start_task("app", Stub::ok());

    await_outliers(&fixture, &[(hung.id, ProbeFailure::TimedOut, true)]).await;

    assert_eq!(statuses(&fixture, 4).await, [200; 4]);
}

#[tokio::test]
async fn requests_to_the_last_task_get_504_if_it_hangs() {
    let mut fixture = Fixture::without_task();
    let hung = fixture.start_manual_task("app");
    let mut client = fixture.connect(REQUEST).await;
    let _request = hung.accept_request().await;

    await_outliers(&fixture, &[(hung.id, ProbeFailure::TimedOut, false)]).await;

    let tick = async {
        loop {
            examine(&fixture);
            advance(1).await;
        }
    };
    tokio::select! {
        biased;
        status = client.read_status() => assert_eq!(status, 504),
        () = tick => {}
    }
}

#[tokio::test]
async fn failing_task_returns_once_its_probe_passes() {
    let mut fixture = Fixture::with_app();
    let is_broken = Arc::new(AtomicBool::new(true));
    let breaks = Arc::clone(&is_broken);
    let stub =
        Stub::responding(move |_| response(if breaks.load(Ordering::Relaxed) { 500 } else { 201 }, &[], ""));
    let task = fixture.start_task("app", stub);

    statuses(&fixture, 6).await;
    await_outliers(&fixture, &[(task, ProbeFailure::ServerError, true)]).await;

    // The start of an update must not return the task.
    fixture.change_route("app", |route| route.options.is_updating = true);
    advance(10).await;
    assert_eq!(complete_examinations(&fixture).await, 1);
    assert_eq!(statuses(&fixture, 4).await, [200; 4]);

    is_broken.store(false, Ordering::Relaxed);
    await_outliers(&fixture, &[]).await;
    assert!(statuses(&fixture, 2).await.contains(&201));
}

#[tokio::test]
async fn failing_task_keeps_its_traffic_during_an_update() {
    let mut fixture = Fixture::with_app();
    fixture.start_task("app", Stub::responding(|_| response(500, &[], "")));
    fixture.change_route("app", |route| route.options.is_updating = true);
    statuses(&fixture, 6).await;

    assert_eq!(complete_examinations(&fixture).await, 1);

    assert_eq!(fixture.mesh.stats().outliers, []);
    assert!(statuses(&fixture, 2).await.contains(&500));
}

#[tokio::test]
async fn hostile_requests_only_cause_a_probe() {
    let mut fixture = Fixture::without_task();
    let crash =
        || Stub::responding(|request| response(if request.target() == "/" { 200 } else { 500 }, &[], ""));
    let tasks = [fixture.start_task("app", crash()), fixture.start_task("app", crash())];
    for _ in 0..6 {
        fixture.send(get("http://a.test/crash")).await;
    }
    fixture.received();

    assert_eq!(complete_examinations(&fixture).await, tasks.len());

    let probes = fixture.received_exactly::<2>();
    assert!(probes.iter().all(|probe| probe.target() == "/" && probe.header("host") == "a.test"));
    assert_eq!(fixture.mesh.stats().outliers, []);
}

#[tokio::test]
async fn slow_upload_raises_no_suspicion() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let _client = fixture.connect("PUT / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 9000000\r\n\r\nx").await;
    let _request = task.accept_request().await;

    advance(5).await;
    assert_eq!(complete_examinations(&fixture).await, 0);
}

#[tokio::test]
async fn failing_requests_do_not_change_the_probe() {
    let mut fixture = Fixture::without_task();
    let rejects_grpc = |request: &Received| {
        response(if request.header("content-type").is_empty() { 200 } else { 500 }, &[], "")
    };
    fixture.start_task("app", Stub::responding(rejects_grpc));

    statuses(&fixture, 1).await;
    for _ in 0..3 {
        fixture
            .send(post("http://a.test/", "x").header("content-type", "application/grpc").http2(true))
            .await;
    }
    fixture.received();

    assert_eq!(complete_examinations(&fixture).await, 1);
    let [probe] = fixture.received_exactly();
    assert_eq!(probe.head.version, hyper::Version::HTTP_11);
}
