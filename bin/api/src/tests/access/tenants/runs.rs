//! Tests of one-off commands.

use shoal_model::{ContainerStatus, Slot, TaskId, TaskState, TaskStatus, Timestamp};
use shoal_state::store::NewTask;
use shoal_state::testkit::assign;

use super::*;
use crate::tests::fake::OWN;

const RUNS: &str = "/shoal/v1/services/shop_db/runs";

/// Returns a team whose deployer has started a command in a database without replicas, and its job.
async fn with_run() -> (Team, String) {
    let team = Team::new().await;
    let database = service_with("shop", "db", [volume("shop_data", json!({})), replicas(0)]);
    team.create(&team.deployer, "services", &database).await;

    let reply = team.call(&team.deployer, "POST", RUNS, &json!({"Command": ["login", "hunter2"]})).await;
    assert_ok(&reply);
    (team, reply.json()["Name"].as_str().unwrap().to_owned())
}

fn report(team: &Team, task: TaskId, state: TaskState, exit_code: Option<i64>) {
    let container = Some(ContainerStatus { container_id: "c0ffee".into(), exit_code, ..Default::default() });
    team.fake.apply(vec![Write::TaskStatus(task, TaskStatus { state, container, ..Default::default() })]);
}

fn prepare_task(team: &Team, service: &str, number: u128) -> TaskId {
    let (id, service) = (TaskId::from_u128(number), team.fake.now().service_named(service).unwrap().id);
    let task = NewTask { desired: TaskState::Ready, ..NewTask::new(id, service, Slot::Replica(1)) };
    team.fake.apply(vec![Write::TaskCreate(task), assign(id, OWN, Timestamp(0))]);
    report(team, id, TaskState::Ready, None);
    id
}

#[tokio::test]
async fn run_is_audited_unlisted_and_immutable() {
    let (team, job) = with_run().await;

    let audit = team.get(ROOT, "/shoal/v1/audit").await.json().to_string();
    assert!(audit.contains(&job) && !audit.contains("hunter2"), "{audit}");
    assert_eq!(team.get(ROOT, "/services").await.json().as_array().unwrap().len(), 1);
    assert_rejected(&team.patch(ROOT, &format!("/services/{job}"), image("b")).await, 409, &["one-off"]);
}

#[tokio::test]
async fn invalid_run_creates_nothing() {
    let (team, _) = with_run().await;

    for (request, text) in [
        (json!({}), "command is required"),
        (json!({"Entrypoint": [""]}), "entrypoint is empty"),
        (json!({"Command": ["a"], "Env": ["=1"]}), "Env.0"),
    ] {
        assert_rejected(&team.call(&team.deployer, "POST", RUNS, &request).await, 400, &[text]);
    }
    assert_eq!(team.fake.now().services().len(), 2);
}

#[tokio::test]
async fn deployer_reaches_only_the_runs_of_its_tenant() {
    let (team, job) = with_run().await;
    team.remove_tasks();
    team.fake.set_engine(OWN, "/nonexistent".as_ref());
    let other = team.add_deployer("olga", "blog").await;
    let status = async |token: &Token, path: &str| team.call(token, "POST", path, &json!({})).await.status;

    assert_eq!(status(&other, RUNS).await, 404);
    assert_eq!(status(&other, &format!("/shoal/v1/runs/{job}/wait")).await, 404);

    let of_run = format!("/containers/{}/attach", prepare_task(&team, &job, 1));
    let of_service = format!("/containers/{}/attach", prepare_task(&team, "shop_db", 2));
    assert!(status(&team.deployer, &of_run).await >= 500, "it should be sent to the missing engine");
    for (token, path) in [(&other, &of_run), (&team.viewer, &of_run), (&team.deployer, &of_service)] {
        assert_eq!(status(token, path).await, 403, "{path}");
    }
}

#[tokio::test]
async fn exit_code_is_reported_unless_the_command_was_stopped() {
    for (state, code, expected) in [(TaskState::Failed, 7, json!(7)), (TaskState::Shutdown, 0, Value::Null)] {
        let (team, job) = with_run().await;
        team.fake.disable_reconciling();
        team.remove_tasks();
        let task = prepare_task(&team, &job, 1);
        let path = format!("/shoal/v1/runs/{job}/wait?start=true");

        assert_ok(&team.call(&team.deployer, "POST", &path, &Value::Null).await);
        assert_eq!(team.fake.now().task(task).unwrap().desired, TaskState::Running);

        report(&team, task, state, Some(code));
        let run = team.call(&team.deployer, "POST", &path, &Value::Null).await.json();
        assert_eq!((&run["State"], &run["ExitCode"]), (&json!("ended"), &expected));
    }
}

#[tokio::test]
async fn command_is_hidden_from_viewers_even_after_its_job_is_removed() {
    let (team, job) = with_run().await;
    team.fake.disable_reconciling();
    team.remove_tasks();
    let task = format!("/tasks/{}", prepare_task(&team, &job, 1));
    let reveals = async |token: &Token, path: &str| {
        let reply = team.call(token, "GET", path, &Value::Null).await;
        assert_ok(&reply);
        reply.json().to_string().contains("hunter2")
    };

    for path in ["/tasks", &task, &format!("/services/{job}")] {
        assert!(reveals(&team.deployer, path).await && !reveals(&team.viewer, path).await, "{path}");
    }

    team.fake.apply(vec![Write::ServiceRemove(team.fake.now().service_named(&job).unwrap().id)]);
    assert!(!reveals(&team.viewer, &task).await);
}
