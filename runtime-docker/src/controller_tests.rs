//! Tests of the controller against a scripted engine.

use serde_json::{Value, json};
use shoal_model::{Network, NetworkInfo, ServiceId, Slot, TaskNetwork, TaskSpec};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixListener;

use super::*;

struct Fixture {
    controller: DockerController,
    /// A task whose container has the ID `c1`.
    task: Task,
    /// The method and path of each request, without the API version and the query.
    requests: Arc<Mutex<Vec<String>>>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Starts an engine that gets the status and body for each request from `respond`.
    fn new(networks: &[&str], mut respond: impl FnMut(&str) -> (u16, Value) + Send + 'static) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine.sock").display().to_string();
        let (listener, requests) = (UnixListener::bind(&socket).unwrap(), Arc::new(Mutex::new(Vec::new())));
        let received = Arc::clone(&requests);
        tokio::spawn(async move {
            loop {
                let (mut stream, mut head) =
                    (BufReader::new(listener.accept().await.unwrap().0), String::new());
                while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
                let length =
                    head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                stream.read_exact(&mut vec![0; length.unwrap_or_default()]).await.unwrap();
                let mut words = head.split([' ', '?']);
                let (method, path) = (words.next().unwrap(), words.next().unwrap());
                let path = path.trim_start_matches("/v1.").trim_start_matches(char::is_numeric);
                let request = format!("{method} {path}");
                let (status, body) = respond(&request);
                received.lock().push(request);
                let response = format!("HTTP/1.1 {status} Status\r\nConnection: close\r\n\r\n{body}");
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        let spec = Arc::new(TaskSpec::default());
        let mut task =
            Task::new(TaskId::from_u128(7), ServiceId::from_u128(3), "job", Slot::Replica(1), spec);
        let membership = |(name, id): (&&str, u128)| TaskNetwork {
            network: Arc::new(NetworkInfo {
                id: NetworkId::from_u128(id),
                name: (*name).into(),
                ..Network::default().info()
            }),
            aliases: Vec::new(),
            addresses: Vec::new(),
        };
        task.networks = networks.iter().zip(1..).map(membership).collect();
        let controller = DockerController::connect(&socket, NodeId::from_u128(1));
        controller.remember(task.id, "c1");
        Self { controller, task, requests, _dir: dir }
    }

    /// Returns the paths of the requests that changed something.
    fn changes(&self) -> Vec<String> {
        self.requests.lock().iter().filter_map(|it| Some(it.strip_prefix("POST ")?.to_owned())).collect()
    }
}

fn container(status: &str) -> (u16, Value) {
    (200, json!({"Id": "c1", "State": {"Status": status, "ExitCode": 0}}))
}

#[tokio::test]
async fn repeated_start_does_not_run_an_exited_job_again() {
    let mut is_started = false;
    let fixture = Fixture::new(&[], move |request| {
        is_started |= request == "POST /containers/c1/start";
        container(if is_started { "exited" } else { "created" })
    });
    for _ in 0..2 {
        assert_eq!(fixture.controller.start(&fixture.task).await.unwrap().exit_code, Some(0));
    }
    assert_eq!(fixture.changes(), ["/containers/c1/start"]);
}

#[tokio::test]
async fn network_is_created_although_another_id_or_name_starts_with_its_name() {
    let other = json!({"Id": "db01", "Name": "db_default"});
    let mut lists = 0;
    let fixture = Fixture::new(&["db"], move |request| match request {
        "GET /networks/db" => (200, other.clone()),
        "GET /networks" => {
            // Only the first list is filtered by name, and the second by label.
            lists += 1;
            (200, if lists == 1 { json!([other]) } else { json!([]) })
        }
        _ => (201, json!({"Id": "f01", "Warning": ""})),
    });
    let Fixture { controller, task, .. } = &fixture;
    let created = controller.bridges.create_for_task(controller.docker().unwrap(), &task.networks).await;
    assert_eq!(created.unwrap().names, networks::Names::new());
    assert_eq!(fixture.changes(), ["/networks/create"]);
}

#[tokio::test]
async fn task_starts_after_a_prune_of_its_networks() {
    // The container has the ID of the removed network `front` until it is connected again.
    let mut is_stale = true;
    let fixture = Fixture::new(&["front", "back"], move |request| {
        is_stale &= request != "POST /networks/front/connect";
        match request {
            "POST /containers/c1/start" if is_stale => (404, json!({"message": "network f00 not found"})),
            "GET /networks" => (200, json!([])),
            "POST /networks/create" => (201, json!({"Id": "f01", "Warning": ""})),
            _ => container("created"),
        }
    });
    fixture.controller.start(&fixture.task).await.unwrap();
    assert_eq!(fixture.changes().iter().filter(|path| *path == "/networks/create").count(), 2);
}
