//! The outcomes of requests, from which the managers judge a route.

use shoal_agent::traffic::Counts;

use super::fixture::{Fixture, REQUEST, Stub, advance, get, response, settle};

#[tokio::test]
async fn errors_are_counted_by_task_and_client_and_redirects_are_not_successes() {
    let mut fixture = Fixture::new();
    fixture.deploy("app", "shoal.route=a.test:PORT/https");
    let task = fixture.start_task("app", Stub::responding(|_| response(500, &[], "")));

    for client in ["203.0.113.1", "203.0.113.1", "203.0.113.2"] {
        fixture.send(get("https://a.test/").sent_by(client)).await;
    }
    fixture.send(get("http://a.test/")).await;
    fixture.deploy("other", "shoal.route=b.test:PORT/http");

    let route = fixture.responses().remove(0);
    assert_eq!(route.all.total(), Counts { successes: 0, errors: 3 });
    assert_eq!(route.all.without_worst_client().errors, 1);
    assert_eq!(route.tasks, [(task, route.all)]);
}

#[tokio::test]
async fn request_that_its_client_gives_up_is_a_failure_but_not_an_error() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let client = fixture.connect(REQUEST).await;
    let _unanswered = task.accept_request().await;

    advance(2).await;
    drop(client);
    settle().await;

    let route = fixture.responses().remove(0);
    assert_eq!((route.all.failure_ages.len(), route.all.total()), (1, Counts::default()));
}
