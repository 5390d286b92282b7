//! Tests of the requests that commands send, against a stub node.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::UnixListener;

use crate::client::Client;
use crate::{Outcome, run_quietly};

/// Starts a stub node, and returns the list to which it adds the requested paths.
///
/// `respond` gets the path and the number of earlier requests for it. It returns `None` for status
/// 404, and `Value::Null` for an empty body. A number is returned as the status.
pub(crate) fn serve(socket: &Path, respond: fn(&str, usize) -> Option<Value>) -> Arc<Mutex<Vec<String>>> {
    let listener = UnixListener::bind(socket).unwrap();
    let paths = Arc::new(Mutex::new(Vec::<String>::new()));
    let seen = Arc::clone(&paths);
    let service = service_fn(move |request: Request<Incoming>| {
        let (path, mut seen) = (request.uri().path(), seen.lock());
        let body = respond(path, seen.iter().filter(|earlier| *earlier == path).count());
        seen.push(path.to_owned());
        let status = body.as_ref().map_or(404, |body| body.as_u64().unwrap_or(200));
        let response = Response::builder().status(u16::try_from(status).unwrap());
        let body = body.filter(|body| !body.is_null()).map(|body| Bytes::from(format!("{body}\n")));
        std::future::ready(Ok::<_, Infallible>(response.body(Full::new(body.unwrap_or_default())).unwrap()))
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    paths
}

/// Runs a command and returns its outcome and the paths that it requested.
pub(crate) async fn run(command: &str, respond: fn(&str, usize) -> Option<Value>) -> (Outcome, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("node.sock");
    let paths = serve(&socket, respond);

    let host = format!("unix://{}", socket.display());
    let args: Vec<&str> = ["shoal", "--host", &host].into_iter().chain(command.split(' ')).collect();
    let outcome = run_quietly(&args).await;
    (outcome, std::mem::take(&mut *paths.lock()))
}

fn service(name: &str) -> Value {
    json!({"ID": format!("{name}-id"), "Spec": {"Name": name}})
}

fn task(id: &str, state: &str) -> Value {
    json!({"ID": id, "DesiredState": state, "Status": {"State": state}})
}

#[tokio::test]
async fn exec_in_a_service_uses_its_only_running_task() {
    let (outcome, paths) = run("exec --detach db ls", |path, _| match path {
        "/services/db" => Some(service("db")),
        "/tasks" => Some(json!([task("old", "shutdown"), task("new", "running")])),
        "/containers/new/exec" => Some(json!({"Id": "e"})),
        "/exec/e/start" => Some(Value::Null),
        _ => None,
    })
    .await;
    outcome.unwrap();
    assert_eq!(paths, ["/services/db", "/tasks", "/containers/new/exec", "/exec/e/start"]);
}

#[tokio::test]
async fn exec_in_a_service_avoids_unhealthy_and_unreachable_tasks() {
    let (outcome, _) = run("exec --detach db ls", |path, _| match path {
        "/services/db" => Some(service("db")),
        "/tasks" => {
            let [mut unhealthy, mut lost, healthy] = ["a", "b", "c"].map(|id| task(id, "running"));
            unhealthy["Status"]["Err"] = json!("unhealthy container");
            lost["NodeID"] = json!("n");
            Some(json!([unhealthy, lost, healthy]))
        }
        "/nodes" => Some(json!([{"ID": "n", "Status": {"State": "down"}}])),
        "/containers/c/exec" => Some(json!({"Id": "e"})),
        "/exec/e/start" => Some(Value::Null),
        _ => None,
    })
    .await;
    outcome.unwrap();
}

#[tokio::test]
async fn mistyped_service_gets_a_suggestion_even_if_it_is_an_id_prefix() {
    for command in ["exec worke ls", "logs worke", "logs --follow worke"] {
        let (outcome, _) = run(command, |path, _| match path {
            "/services/worke" => Some(service("worker")),
            "/services" => Some(json!([service("db"), service("worker")])),
            "/shoal/v1/logs" => Some(Value::Null),
            _ => None,
        })
        .await;
        assert_eq!(outcome.unwrap_err().to_string(), "service worke not found: did you mean worker?");
    }
}

#[tokio::test]
async fn mistyped_stack_gets_a_suggestion() {
    let (outcome, _) = run("stack ps shpo", |path, _| match path {
        "/services" => Some(json!([{"Spec": {"Labels": {"com.docker.stack.namespace": "shop"}}}])),
        _ => Some(json!([])),
    })
    .await;
    assert_eq!(outcome.unwrap_err().to_string(), "nothing found in stack shpo: did you mean shop?");
}

#[tokio::test]
async fn logs_of_a_removed_service_are_still_searched() {
    let (outcome, _) = run("logs old", |path, _| match path {
        "/shoal/v1/logs" => Some(json!({"Text": "bye"})),
        _ => None,
    })
    .await;
    outcome.unwrap();
}

#[tokio::test]
async fn logs_that_are_not_retained_are_read_from_the_tasks_unless_filtered() {
    for (command, reads_tasks) in [("logs web", true), ("logs --grep error web", false)] {
        let (outcome, paths) = run(command, |path, _| match path {
            "/services/web" => Some(service("web")),
            "/shoal/v1/logs" | "/services/web-id/logs" => Some(Value::Null),
            _ => None,
        })
        .await;

        outcome.unwrap();
        assert_eq!(paths.iter().any(|path| path == "/services/web-id/logs"), reads_tasks, "{command}");
    }
}

#[tokio::test]
async fn stack_logs_reads_every_service_even_if_one_fails() {
    let (outcome, mut paths) = run("stack logs --tail 5 shop", |path, _| match path {
        "/services" => Some(json!([service("db"), service("web")])),
        "/services/web-id/logs" => Some(Value::Null),
        "/tasks" => Some(json!([])),
        _ => None,
    })
    .await;
    paths.sort();
    assert_eq!(paths, ["/services", "/services/db-id/logs", "/services/web-id/logs", "/tasks"]);
    assert_eq!(outcome.unwrap_err().code(), 1);
}

#[tokio::test]
async fn forced_run_of_a_scheduled_job_starts_before_the_schedule_is_shown() {
    let (outcome, paths) = run("service update --force backup", |path, earlier| match path {
        "/services/backup" => Some(json!({"ID": "s", "Spec": {
            "Labels": {"shoal.schedule": "@daily"}, "Mode": {"ReplicatedJob": {}},
        }})),
        "/services/s/update" => Some(json!({})),
        "/tasks" if earlier < 2 => Some(json!([task("old", "complete")])),
        "/tasks" => Some(json!([task("old", "complete"), task("new", "running")])),
        "/shoal/v1/schedules" => Some(json!([])),
        _ => None,
    })
    .await;
    outcome.unwrap();
    assert_eq!(paths[1..], ["/tasks", "/services/s/update", "/tasks", "/tasks", "/shoal/v1/schedules"]);
}

#[tokio::test]
async fn kv_commands_fail_on_a_missing_key_or_a_false_condition() {
    let (outcome, paths) = run("kv get app/a", |_, _| None).await;
    assert_eq!(outcome.unwrap_err().to_string(), "key app/a not found");
    assert_eq!(paths, ["/shoal/v1/consul/v1/kv/app/a"]);
    assert!(run("kv ls app/", |_, _| None).await.0.is_ok());
    assert!(run("kv put --cas 3 a 1", |_, _| Some(json!(true))).await.0.is_ok());
    let (outcome, _) = run("kv put --cas 3 a 1", |_, _| Some(json!(false))).await;
    assert!(outcome.unwrap_err().to_string().contains("modify index is not 3"));
    let (outcome, _) = run("kv put --cas 0 a 1", |_, _| Some(json!(false))).await;
    assert_eq!(outcome.unwrap_err().to_string(), "failed to change key a: it already exists");
}

fn release(phase: &str) -> Value {
    json!({"Stack": "shop", "Number": 2, "Phase": phase, "FinishedAt": (phase != "running").then_some("then")})
}

/// Accepts a rollback of `shop` as release 2, and then reports it as `watched`.
fn rollback_response(path: &str, watched: Value) -> Option<Value> {
    match path.strip_prefix("/shoal/v1/stacks/shop/")? {
        "releases" => Some(json!([])),
        "rollback" => Some(json!({"Release": release("running")})),
        "releases/2" => Some(watched),
        _ => None,
    }
}

#[tokio::test]
async fn release_is_submitted_and_watched_across_elections() {
    let (outcome, paths) = run("stack rollback --quiet shop", |path, earlier| match earlier {
        0 if !path.ends_with("releases") => Some(json!(503)),
        _ => rollback_response(path, release("succeeded")),
    })
    .await;

    outcome.unwrap();
    assert_eq!(paths.len(), 6, "{paths:?}");
}

#[tokio::test]
async fn exit_code_follows_the_result_of_the_release() {
    let code = async |flags: &str, respond: fn(&str, usize) -> Option<Value>| {
        run(&format!("stack rollback {flags} shop"), respond).await.0.map_err(|error| error.code())
    };

    assert_eq!(code("--detach", |path, _| rollback_response(path, release("failed"))).await, Ok(()));
    assert_eq!(code("-q", |path, _| rollback_response(path, release("rolled_back"))).await, Err(1));
    assert_eq!(code("-q", |path, _| rollback_response(path, release("superseded"))).await, Err(1));
    assert_eq!(code("--timeout 10ms", |path, _| rollback_response(path, release("running"))).await, Err(3));
    let stuck = |path: &str, _| {
        rollback_response(
            path,
            json!({"Phase": "failed", "FinishedAt": "then", "Failure": {"IsStuck": true}}),
        )
    };
    assert_eq!(code("-q", stuck).await, Err(4));
}

#[tokio::test]
async fn detach_waits_only_for_services_that_can_start() {
    let (outcome, paths) = run("stack rollback --detach shop", |path, earlier| {
        let db = json!({"Key": "db", "Phase": if earlier == 0 { "waiting" } else { "running" }});
        let web = json!({"Key": "web", "Phase": "waiting", "Progress": "waiting for db"});
        rollback_response(path, json!({"Phase": "running", "Steps": [db, web]}))
    })
    .await;

    outcome.unwrap();
    assert_eq!(paths.len(), 5, "{paths:?}");
}

#[tokio::test]
async fn prune_without_an_active_service_sends_no_request() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("compose.yaml");
    std::fs::write(&file, "services: {web: {image: web, profiles: [production]}}").unwrap();

    let (outcome, paths) =
        run(&format!("stack deploy --prune -c {} shop", file.display()), |_, _| None).await;
    assert!(outcome.unwrap_err().to_string().contains("compose.yaml:1: services: no services to deploy"));
    assert!(paths.is_empty(), "{paths:?}");
}

#[tokio::test]
async fn interrupted_stream_distinguishes_a_lost_connection_from_a_rejection() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("node.sock");
    serve(&socket, |_, earlier| Some(if earlier == 0 { json!({}) } else { json!(401) }));
    let client = Client::new(format!("unix://{}", socket.display()).parse().unwrap());

    for expected in ["failed to read the log: lost the connection to ", "the log was closed: "] {
        let error = Box::pin(client.interrupted("log")).await.to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}
