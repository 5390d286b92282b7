//! Tests of the routes and listeners against a fake [`Discovery`]. Expected JSON and error texts
//! are responses of Consul 1.7.3.

mod catalog;
#[expect(dead_code, reason = "the API's tests use the rest")]
#[path = "../../../api/src/tests/fake.rs"]
mod fake;
#[expect(dead_code, reason = "the API's tests use the rest")]
#[path = "../../../api/src/tests/harness.rs"]
mod harness;
mod kv;
mod listeners;
mod protocol;
mod registration;

use std::sync::Arc;
use std::time::Duration;

use hyper::HeaderMap;
use parking_lot::Mutex;
use serde_json::Value;
use shoal_actors::discovery::{AgentInfo, Discovery};
use shoal_model::BoxFuture;
use shoal_state::discovery::{Body, Mutation, Operation, Query, Request, RequestError, Response, Source};
use tokio::sync::watch;

use crate::ConsulApi;

const INDEX: u64 = 15;
const LEADER: &str = "10.0.0.1:2377";

/// Records requests, and responds to all of them except status queries with the same result.
struct Manager {
    result: Mutex<Result<Arc<Body>, RequestError>>,
    requests: Mutex<Vec<Request>>,
    agent: watch::Sender<AgentInfo>,
    /// While true, requests do not complete. Each waiting request holds a receiver.
    is_blocked: watch::Sender<bool>,
}

impl Discovery for Manager {
    fn request(&self, request: Request) -> BoxFuture<'_, Result<Response, RequestError>> {
        Box::pin(async move {
            let is_status = matches!(request.operation, Operation::Read { query: Query::Status, .. });
            self.requests.lock().push(request);
            drop(self.is_blocked.subscribe().wait_for(|is_blocked| !is_blocked).await);
            let mut body = self.result.lock().clone()?;
            if is_status && !matches!(*body, Body::Status { .. }) {
                body = Arc::new(Body::Status { leader: Some(LEADER.into()), managers: vec![LEADER.into()] });
            }
            let last_contact = Duration::from_millis(7);
            Ok(Response { index: INDEX, has_leader: true, last_contact, datacenter: "dc1".into(), body })
        })
    }

    fn agent(&self) -> watch::Receiver<AgentInfo> {
        self.agent.subscribe()
    }
}

struct Fixture {
    manager: Arc<Manager>,
    api: Arc<ConsulApi>,
}

#[derive(Debug)]
struct Reply {
    status: u16,
    headers: HeaderMap,
    text: String,
}

impl Reply {
    fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    fn outcome(&self) -> (u16, &str) {
        (self.status, &self.text)
    }
}

impl Fixture {
    fn new(body: Body) -> Self {
        let manager = Arc::new(Manager {
            result: Mutex::new(Ok(Arc::new(body))),
            requests: Mutex::default(),
            agent: watch::Sender::default(),
            is_blocked: watch::Sender::default(),
        });
        Self { api: ConsulApi::new(manager.clone()), manager }
    }

    fn failing(error: impl Into<RequestError>) -> Self {
        let fixture = Self::new(Body::None);
        *fixture.manager.result.lock() = Err(error.into());
        fixture
    }

    async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        let mut request = hyper::Request::builder().method(method).uri(format!("/v1/{path}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(body.to_owned().into()).unwrap();
        let (head, body) = crate::routes::handle(&self.api, Source::Host, request).await.into_parts();
        let text = String::from_utf8(axum::body::to_bytes(body, usize::MAX).await.unwrap().into()).unwrap();
        Reply { status: head.status.as_u16(), headers: head.headers, text }
    }

    async fn get(&self, path: &str) -> Reply {
        self.send("GET", path, &[], "").await
    }

    async fn put(&self, path: &str, body: &str) -> Reply {
        self.send("PUT", path, &[], body).await
    }

    /// Asserts that a `PUT` fails without reaching the manager.
    async fn assert_rejected(&self, path: &str, body: &str, status: u16, part: &str) {
        let reply = self.put(path, body).await;
        assert!(reply.status == status && reply.text.contains(part), "{path} {body:.80}: {reply:?}");
        assert!(self.manager.requests.lock().is_empty(), "{path} {body:.80}");
    }

    fn request(&self) -> Request {
        self.manager.requests.lock().pop().expect("the manager should have received a request")
    }

    fn query(&self) -> Query {
        let Operation::Read { query, .. } = self.request().operation else { panic!("expected a read") };
        query
    }

    fn mutation(&self) -> Mutation {
        let Operation::Write(mutation) = self.request().operation else { panic!("expected a write") };
        mutation
    }
}
