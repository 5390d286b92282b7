//! The choice of a task: balancing, sessions, retries and draining.

use std::collections::BTreeSet;

use shoal_agent::mesh::{OpenConnections, Reach};
use shoal_model::TaskId;

use super::fixture::{
    Call, Fixture, REQUEST, RESPONSE, Stub, advance, backend, call, full, get, post, response, settle,
};
use crate::mesh::Presence;

/// Returns the tasks that get several such requests.
async fn tasks_of(fixture: &Fixture, request: impl Fn() -> Call) -> BTreeSet<TaskId> {
    let mut tasks = BTreeSet::new();
    for _ in 0..4 {
        tasks.insert(fixture.forward(request()).await.task);
    }
    tasks
}

#[tokio::test]
async fn requests_of_one_connection_are_spread_over_the_tasks() {
    let mut fixture = Fixture::without_task();
    let tasks = [fixture.start_task("app", Stub::ok()), fixture.start_task("app", Stub::ok())];

    let mut session = fixture.session(&get("http://a.test/")).await;
    for _ in 0..4 {
        session.send(get("http://a.test/")).await;
    }

    let received = fixture.received();
    assert_eq!(tasks.map(|task| received.iter().filter(|request| request.task == task).count()), [2, 2]);
}

#[tokio::test]
async fn clients_share_a_connection_to_a_task_until_it_has_been_idle() {
    let fixture = Fixture::with_app();
    let first = fixture.forward(get("http://a.test/")).await.connection;

    advance(1).await;
    assert_eq!(fixture.forward(get("http://a.test/").sent_by("203.0.113.9")).await.connection, first);

    advance(2).await;
    assert_ne!(fixture.forward(get("http://a.test/")).await.connection, first);
}

#[tokio::test]
async fn session_stays_with_its_task_until_that_leaves() {
    let mut fixture = Fixture::new();
    fixture.deploy("app", "shoal.route=a.test:PORT/https\nshoal.route.sticky=true");
    let tasks = [fixture.start_task("app", Stub::ok()), fixture.start_task("app", Stub::ok())];
    let cookie_of = |task| format!("shoal_task={task}; Path=/; HttpOnly; SameSite=Lax; Secure");

    let reply = fixture.send(get("https://a.test/")).await;
    let own = fixture.received()[0].task;
    assert_eq!(reply.header("set-cookie"), cookie_of(own));

    let in_session = || get("https://a.test/").header("cookie", &format!("a=b; shoal_task={own}"));
    assert_eq!(tasks_of(&fixture, in_session).await, [own].into());
    assert_eq!(fixture.send(in_session()).await.header("set-cookie"), "");

    let other = tasks.into_iter().find(|task| *task != own).unwrap();
    fixture.set_tasks("app", &[other]);
    assert_eq!(fixture.send(in_session()).await.header("set-cookie"), cookie_of(other));
}

#[tokio::test]
async fn session_leaves_a_task_that_is_only_kept_for_a_rollback() {
    let mut fixture = Fixture::new();
    fixture.deploy("app", "shoal.route=a.test:PORT/http\nshoal.route.sticky=true");
    let old = fixture.start_task("app", Stub::ok());
    let in_session = || get("http://a.test/").header("cookie", &format!("shoal_task={old}"));
    assert_eq!(tasks_of(&fixture, in_session).await, [old].into());

    let promoted = fixture.start_task("app", Stub::ok());
    fixture.change_route("app", |route| {
        route.backends = vec![backend(promoted, Reach::Up)].into();
        route.others = vec![backend(old, Reach::Up)].into();
    });

    assert_eq!(tasks_of(&fixture, in_session).await, [promoted].into());
}

#[tokio::test]
async fn preview_host_reaches_the_revision_that_awaits_promotion() {
    let mut fixture = Fixture::new();
    fixture.deploy("app", "shoal.route=a.test:PORT/http\nshoal.route.preview=next.test");
    let live = fixture.start_task("app", Stub::ok());
    assert_eq!(tasks_of(&fixture, || get("http://next.test/")).await, [live].into());

    let next = fixture.start_task("app", Stub::ok());
    fixture.set_tasks("app", &[live]);
    fixture.change_route("app", |route| {
        route.others = vec![backend(next, Reach::Up)].into();
        route.http.previews = Some(vec![next]);
    });

    assert_eq!(tasks_of(&fixture, || get("http://next.test/")).await, [next].into());
    assert_eq!(tasks_of(&fixture, || get("http://a.test/")).await, [live].into());
}

#[tokio::test]
async fn any_request_moves_on_from_a_task_that_refuses_the_connection() {
    let mut fixture = Fixture::without_task();
    fixture.add_task("app");
    let listening = fixture.start_task("app", Stub::ok());

    assert_eq!(tasks_of(&fixture, || post("http://a.test/", "order")).await, [listening].into());
    assert_eq!(fixture.stats("app").retries, 1);
}

#[tokio::test]
async fn request_gets_503_if_no_task_starts_listening() {
    let mut fixture = Fixture::without_task();
    fixture.add_task("app");

    let mut client = fixture.connect(REQUEST).await;
    advance(10).await;

    assert_eq!(client.read_status().await, 503);
    assert_eq!(fixture.stats("app").refused, 1);
}

#[tokio::test]
async fn idempotent_request_is_repeated_after_its_task_closes_the_connection() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let mut client = fixture.connect(REQUEST).await;

    let first = task.accept().await.read_head().await;
    let mut server = task.accept().await;
    assert_eq!(server.read_head().await, first);

    server.write(RESPONSE).await;
    assert_eq!(client.read_status().await, 200);
}

#[tokio::test]
async fn request_is_delivered_at_most_twice() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let mut client = fixture.connect(REQUEST).await;

    task.respond("").await;
    task.respond("").await;
    assert_eq!(client.read_status().await, 502);
}

#[tokio::test]
async fn request_that_may_have_had_an_effect_is_not_repeated() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");

    for request in [call("POST", "http://a.test/"), call("PUT", "http://a.test/").body(full("a"))] {
        // A repeated request would wait for a response forever.
        let (reply, ()) = tokio::join!(fixture.send(request), task.respond(""));
        assert_eq!(reply.status, 502);
    }
}

#[tokio::test]
async fn error_of_a_task_is_passed_on_without_a_retry() {
    let mut fixture = Fixture::without_task();
    fixture.start_task("app", Stub::responding(|_| response(503, &[], "maintenance")));
    fixture.set_middleware("retry.attempts=3");

    let reply = fixture.send(get("http://a.test/")).await;
    assert_eq!(reply.status, 503);
    assert_eq!(reply.body, "maintenance");
    assert_eq!(fixture.received().len(), 1);
}

#[tokio::test]
async fn draining_task_finishes_its_request_and_gets_no_other() {
    let mut fixture = Fixture::without_task();
    let old = fixture.start_manual_task("app");
    let mut client = fixture.connect(REQUEST).await;
    let mut server = old.accept_request().await;

    let new = fixture.start_task("app", Stub::ok());
    assert_eq!(fixture.mesh.drain(old.id), OpenConnections { requests: 1, all: 1 });
    assert_eq!(tasks_of(&fixture, || get("http://a.test/")).await, [new].into());

    fixture.set_tasks("app", &[new]);
    server.write(RESPONSE).await;
    client.read_until("hello").await;

    assert_eq!(server.read_to_end().await, "");
    assert_eq!(fixture.mesh.drain(old.id), OpenConnections::default());
}

#[tokio::test]
async fn idle_connection_to_a_draining_task_is_closed() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let mut client = fixture.connect(REQUEST).await;

    let mut server = task.accept_request().await;
    server.write(RESPONSE).await;
    client.read_until("hello").await;
    assert!(server.is_open().await);

    assert_eq!(fixture.mesh.drain(task.id), OpenConnections::default());
    assert_eq!(server.read_to_end().await, "");
}

#[tokio::test]
async fn request_waits_for_the_replacement_of_the_last_task() {
    let mut fixture = Fixture::without_task();
    fixture.change_route("app", |route| route.options.is_replacing = true);

    let mut client = fixture.connect(REQUEST).await;
    advance(20).await;
    fixture.start_task("app", Stub::ok());

    assert_eq!(client.read_status().await, 200);
}

#[tokio::test]
async fn request_waits_for_the_first_task_of_a_service_that_scales_from_zero() {
    let mut fixture = Fixture::without_task();
    fixture.scale_from_zero();

    let mut client = fixture.connect(REQUEST).await;
    advance(20).await;
    fixture.start_task("app", Stub::ok());

    assert_eq!(client.read_status().await, 200);
}

#[tokio::test]
async fn requests_leave_a_task_whose_node_is_given_up() {
    let mut fixture = Fixture::without_task();
    let lost = fixture.start_manual_task("app");

    let mut waiting = fixture.connect(REQUEST).await;
    let _silent = lost.accept_request().await;

    let mut downloading = fixture.connect(REQUEST).await;
    let mut interrupted = lost.accept_request().await;
    interrupted.write("HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\npart").await;
    downloading.read_until("part").await;

    let other = fixture.start_task("app", Stub::ok());
    fixture.change_route("app", |route| {
        route.backends = vec![backend(other, Reach::Up)].into();
        route.others = vec![backend(lost.id, Reach::Abandoned)].into();
    });

    assert_eq!(waiting.read_status().await, 200);
    assert_eq!(downloading.read_to_end().await, "");
}

#[tokio::test]
async fn retired_proxy_closes_a_connection_only_after_a_response() {
    let fixture = Fixture::with_app();
    let mut client = fixture.connect(REQUEST).await;
    client.read_until("hello").await;

    fixture.mesh.retire();
    settle().await;
    client.write(REQUEST).await;

    assert!(client.read_head().await.contains("connection: close\r\n"));
    assert_eq!(client.read_to_end().await, "hello");
}

#[tokio::test]
async fn stopping_node_serves_a_last_request_and_then_closes_idle_connections() {
    let fixture = Fixture::with_app();
    let mut busy = fixture.connect(REQUEST).await;
    busy.read_until("hello").await;
    let mut idle = fixture.connect(REQUEST).await;
    idle.read_until("hello").await;

    fixture.mesh.set_presence(Presence::Closing);
    settle().await;
    busy.write(REQUEST).await;

    assert!(busy.read_head().await.contains("connection: close\r\n"));
    assert_eq!(busy.read_to_end().await, "hello");

    advance(2).await;
    assert_eq!(idle.read_to_end().await, "");
}
