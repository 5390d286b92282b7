//! A user's CPU time does not delay other clients. Work that blocks its thread stands for it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::routing::get;
use axum::{Extension, Router};
use futures_util::stream;
use parking_lot::{Condvar, Mutex};
use serde_json::{Value, json};
use tokio::sync::{Notify, oneshot};

use super::{ROOT, Team, add_user, call};
use crate::ServeOptions;
use crate::extension::Context;
use crate::tests::harness::Server;

/// Ends a test that would otherwise hang, because the server's thread is blocked.
const BLOCKED_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Gate {
    entered: Notify,
    is_open: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    /// Blocks the thread until the gate opens.
    fn pass(&self) -> &'static str {
        self.entered.notify_one();

        let mut is_open = self.is_open.lock();
        self.opened.wait_while_for(&mut is_open, |is_open| !*is_open, BLOCKED_MAX);
        if std::mem::take(&mut *is_open) { "passed" } else { "blocked everyone" }
    }

    fn open(&self) {
        *self.is_open.lock() = true;
        self.opened.notify_all();
    }
}

fn routes(gate: &Arc<Gate>) -> Router {
    type Shared = Extension<Arc<Gate>>;

    let handler = async |gate: Shared| gate.pass();
    let body =
        async |gate: Shared| Body::from_stream(stream::once(async move { Ok::<_, Infallible>(gate.pass()) }));
    let task = async |gate: Shared, context: Extension<Arc<Context>>| {
        let (sender, result) = oneshot::channel();
        context.spawn(async move { _ = sender.send(gate.pass()) });
        result.await.unwrap()
    };

    let router = Router::new().route("/ui/handler", get(handler)).route("/ui/body", get(body));
    router.route("/ui/task", get(task)).layer(Extension(Arc::clone(gate)))
}

#[tokio::test]
async fn others_are_served_while_a_user_computes() {
    let (team, gate) = (Team::new().await, Arc::<Gate>::default());
    let options = ServeOptions { extensions: routes(&gate), isolates_users: true, ..Default::default() };
    let server = Server::with(&team.fake, None, options).await;
    let colleague = add_user(&server, json!({"Name": "dora", "Role": "deployer", "Stacks": ["shop"]})).await;
    let colleague = colleague["Token"].as_str().unwrap().to_owned();

    for path in ["/ui/handler", "/ui/body", "/ui/task"] {
        let others = async {
            gate.entered.notified().await;
            for token in [ROOT, &team.administrator, &team.viewer, &colleague] {
                assert_eq!(call(&server, token, "GET", "/services", &Value::Null).await.status, 200);
            }
            gate.open();
        };

        let (reply, ()) = tokio::join!(call(&server, &team.deployer, "GET", path, &Value::Null), others);
        assert_eq!(String::from_utf8_lossy(&reply.body), "passed", "{path}");
    }
}
