//! `shoal stack deploy` against the API, alone and compared with `docker stack deploy`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use serde_json::Value;
use shoal_model::ContentKind;

use super::fake::Fake;
use super::harness::Server;
use shoal_cli::{Outcome, run_quietly};

const CORPUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/stacks");
/// The stacks in the test corpus. Together they use every key that both clients support.
const STACKS: [&[&str]; 6] = [
    &["process.yml"],
    &["values.yml"],
    &["storage.yml"],
    &["networks.yml"],
    &["deploy.yml"],
    &["base.yml", "override.yml"],
];
/// Minimum Docker CLI version. Older ones lack keys used in the corpus and use a different YAML
/// parser.
const DOCKER_VERSION_MIN: u32 = 28;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Client {
    Docker,
    Shoal,
}

/// Returns both clients. Panics if the Docker CLI is missing or too old.
fn both_clients() -> [Client; 2] {
    let output = Command::new("docker").arg("--version").output().expect("failed to run docker").stdout;
    let major = String::from_utf8_lossy(&output).split([' ', '.']).find_map(|word| word.parse::<u32>().ok());
    assert!(major >= Some(DOCKER_VERSION_MIN), "expected version {DOCKER_VERSION_MIN} or later of docker");

    [Client::Docker, Client::Shoal]
}

struct Cluster {
    fake: Arc<Fake>,
    server: Server,
}

impl Cluster {
    /// Starts a cluster with a network, a secret and a config, all named `shared`.
    async fn start() -> Self {
        let fake = Fake::manager();
        let cluster = Self { server: Server::start(&fake, None).await, fake };
        cluster.shoal(&["network", "create", "shared"]).await.unwrap();
        cluster.content("secret", "create", "shared", "first").await;
        cluster.content("config", "create", "shared", "first").await;
        cluster
    }

    fn host(&self) -> String {
        format!("unix://{}", self.server.socket().display())
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.server.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    async fn shoal(&self, args: &[&str]) -> Outcome {
        run_quietly(&[&["shoal", "--host", &self.host()], args].concat()).await
    }

    /// Runs `shoal <kind> <verb>` for a secret or config with the given data.
    async fn content(&self, kind: &str, subcommand: &str, name: &str, data: &str) {
        let file = self.write("data", data);
        let detach: &[&str] = if subcommand == "update" { &["--detach"] } else { &[] };
        self.shoal(&[&[kind, subcommand, name, file.to_str().unwrap()], detach].concat()).await.unwrap();
    }

    /// Deploys the stack `app` with the variables of the corpus.
    async fn deploy(&self, client: Client, files: &[PathBuf]) -> Outcome {
        let variables = format!("{CORPUS}/variables.env");
        let mut args = vec!["stack", "deploy", "--detach", "--prune", "app"];
        args.extend(files.iter().flat_map(|file| ["-c", file.to_str().unwrap()]));
        if client == Client::Shoal {
            self.shoal(&[&args[..], &["--env-file", &variables]].concat()).await?;
            self.fake.run_releases();
            return Ok(());
        }
        let variables = std::fs::read_to_string(variables).unwrap();
        let variables = variables.lines().filter_map(|line| line.split_once('='));
        let mut command = Command::new("docker");
        command.args(["--host", &self.host()]).args(args).args(["--resolve-image", "never"]);
        command.env("DOCKER_CONFIG", self.server.dir.path());
        command.envs(variables.map(|(name, value)| (name, value.trim_matches('\''))));
        let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        assert!(output.status.success(), "{files:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    async fn get(&self, path: &str) -> Value {
        self.server.call("GET", path, "").await.json()
    }

    /// Returns the data of the only secret or config of `app_web`, and the revision of the
    /// service's tasks.
    fn granted(&self) -> (String, u64) {
        let state = self.fake.now();
        let service = state.service_named("app_web").unwrap();
        let content = state.content(service.spec.task.container.grants[0].content).unwrap();
        (String::from_utf8(content.spec.data.0.clone()).unwrap(), service.task_spec_version)
    }
}

#[tokio::test]
#[ignore = "needs version 28 or later of the Docker CLI"]
async fn redeploy_with_other_client_changes_nothing() {
    let [docker, shoal] = both_clients();
    for names in STACKS {
        let files: Vec<PathBuf> = names.iter().map(|name| Path::new(CORPUS).join(name)).collect();
        for (first, second) in [(docker, shoal), (shoal, docker)] {
            let cluster = Cluster::start().await;
            cluster.deploy(first, &files).await.unwrap();
            let (services, networks) = (cluster.get("/services").await, cluster.get("/networks").await);
            let earlier = cluster.fake.now();
            cluster.deploy(second, &files).await.unwrap();
            for before in services.as_array().unwrap() {
                let after = cluster.get(&format!("/services/{}", before["ID"].as_str().unwrap())).await;
                assert_eq!(
                    after["Spec"].to_string(),
                    before["Spec"].to_string(),
                    "{names:?}: {second:?} after {first:?}"
                );
                // Every deployment runs a job again.
                if before["JobStatus"].is_null() {
                    let name = before["Spec"]["Name"].as_str().unwrap();
                    let [old, new] = [&earlier, &cluster.fake.now()]
                        .map(|state| state.service_named(name).unwrap().task_spec_version);
                    assert_eq!(old, new, "{name}");
                    // As in Swarm, a deployment with Docker's client gives each service a new version.
                    assert!(second == Client::Docker || after == *before, "{after}");
                }
            }
            assert_eq!(cluster.fake.now().services().count(), services.as_array().unwrap().len());
            assert_eq!(cluster.get("/networks").await, networks);
        }
    }
}

#[tokio::test]
async fn rejected_stack_changes_nothing() {
    let cluster = Cluster::start().await;
    cluster.write("key", "first");
    let valid = "secrets: {key: {file: key, labels: [a=1]}}\nservices:\n  a: {image: a, secrets: [key]}\n  old: {image: a}";
    cluster.deploy(Client::Shoal, &[cluster.write("stack.yml", valid)]).await.unwrap();
    cluster
        .shoal(&["service", "create", "--detach", "--name", "owner", "--publish", "81:80", "a"])
        .await
        .unwrap();
    let applied = cluster.fake.now().applied();
    for (service, code, expected) in [
        (
            "deploy:\n      labels:\n        shoal.schedul: x",
            2,
            ":9: services.z.deploy.labels.shoal.schedul: unknown label",
        ),
        (
            "deploy: {placement: {constraints: [node.role == worker, node.x]}}",
            2,
            ":7: services.z.deploy.placement.constraints[1]: ",
        ),
        ("labels: {shoal.privileged: 'true'}", 1, ":6: services.z: "),
        ("stop_signal: SIGNONE", 2, ":7: services.z.stop_signal: "),
        ("ports: ['81:80']", 2, ":7: services.z.ports: "),
        ("ports: ['82:80']", 2, "port '82' is already in use by service 'app_a'"),
        ("secrets: [absent]", 1, ":1: secrets.absent: "),
        ("configs: [empty]\nconfigs: {empty: {content: ''}}", 2, ":8: configs.empty: "),
        ("networks: [n]\nnetworks: {n: {name: shared}}", 1, ":8: networks.n: "),
    ] {
        // The invalid service follows valid changes: a label, a new secret, an update, a new
        // service and the removal of `old`.
        let text = format!(
            "secrets: {{key: {{file: key, labels: [a=2]}}, new: {{content: x}}, absent: {{external: true}}}}\n\
             services:\n  a: {{image: b, secrets: [key, new], ports: ['82:80']}}\n  b: {{image: b}}\n  z:\n    image: a\n    {service}"
        );
        let error =
            cluster.deploy(Client::Shoal, &[cluster.write("stack.yml", &text)]).await.expect_err(service);
        assert!(
            error.to_string().contains(expected) && error.code() == code,
            "{service}: exit {}: {error}",
            error.code()
        );
        assert_eq!(cluster.fake.now().applied(), applied, "{service}");
    }
}

#[tokio::test]
async fn detached_deploy_does_not_wait_for_dependencies() {
    let cluster = Cluster::start().await;
    cluster.fake.disable_reconciling();
    let text = "services: {web: {image: a, depends_on: {db: {condition: service_healthy}}}, db: {image: a}}";
    let file = cluster.write("stack.yml", text);

    cluster.shoal(&["stack", "deploy", "--detach", "-c", file.to_str().unwrap(), "app"]).await.unwrap();

    assert_eq!(cluster.fake.now().releases().waiting("app").unwrap().services.len(), 2);
}

#[tokio::test]
async fn redeploy_can_move_port_between_services() {
    let cluster = Cluster::start().await;
    for (a, b) in [("", "'80:80'"), ("'80:80'", "")] {
        let text = format!("services: {{a: {{image: a, ports: [{a}]}}, b: {{image: a, ports: [{b}]}}}}");
        cluster.deploy(Client::Shoal, &[cluster.write("stack.yml", &text)]).await.unwrap();
    }
    assert_eq!(cluster.get("/services/app_a").await["Endpoint"]["Ports"][0]["PublishedPort"], 80);
}

#[tokio::test]
async fn host_access_keys_apply_only_if_allowed() {
    let cluster = Cluster::start().await;
    let files =
        [cluster.write("stack.yml", "services: {a: {image: a, privileged: true, devices: [/dev/fuse]}}")];
    let applied = || {
        let state = cluster.fake.now();
        let labels = &state.service_named("app_a").unwrap().spec.task.container.labels;
        ["shoal.privileged", "shoal.devices"].map(|label| labels.contains_key(label))
    };
    cluster.deploy(Client::Shoal, &files).await.unwrap();
    assert_eq!(applied(), [false, false]);
    cluster.shoal(&["swarm", "update", "--allow", "devices"]).await.unwrap();
    cluster.deploy(Client::Shoal, &files).await.unwrap();
    assert_eq!(applied(), [false, true]);
}

#[tokio::test]
#[ignore = "needs version 28 or later of the Docker CLI"]
async fn redeploy_keeps_rotated_secret_or_config() {
    let clients = both_clients();
    for (kind, source, name) in [
        ("secret", "external: true", "shared"),
        ("config", "external: true", "shared"),
        ("secret", "file: key", "app_shared"),
    ] {
        let cluster = Cluster::start().await;
        cluster.write("key", "first");
        let text =
            format!("services: {{web: {{image: a, {kind}s: [shared]}}}}\n{kind}s: {{shared: {{{source}}}}}");
        let files = [cluster.write("stack.yml", &text)];
        cluster.deploy(Client::Shoal, &files).await.unwrap();
        // The second rotation prunes the first version, and the last one returns to earlier data.
        for data in ["second", "third", "second"] {
            cluster.content(kind, "update", name, data).await;
            let rotated = cluster.granted();
            assert_eq!(rotated.0, data);
            for client in &clients {
                cluster.deploy(*client, &files).await.unwrap();
                assert_eq!(cluster.granted(), rotated, "{client:?}: {kind} with {source}");
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs version 28 or later of the Docker CLI"]
async fn changed_secret_file_is_rolled_out_and_accepted_by_both_clients() {
    let cluster = Cluster::start().await;
    let files = [cluster
        .write("stack.yml", "services: {web: {image: a, secrets: [key]}}\nsecrets: {key: {file: key}}")];
    for data in ["first", "second", "third", "first"] {
        cluster.write("key", data);
        cluster.deploy(Client::Shoal, &files).await.unwrap();
        let deployed = cluster.granted();
        assert_eq!(deployed.0, data);
        for client in both_clients() {
            cluster.deploy(client, &files).await.unwrap();
            assert_eq!(cluster.granted(), deployed, "{client:?}");
        }
    }
}

#[tokio::test]
#[ignore = "needs version 28 or later of the Docker CLI"]
async fn secret_with_numeric_suffix_is_not_treated_as_rotation() {
    let cluster = Cluster::start().await;
    cluster.content("secret", "create", "shared.2", "unrelated").await;
    let text = "services: {web: {image: a, secrets: [shared]}}\nsecrets: {shared: {external: true}}";
    for client in both_clients() {
        cluster.deploy(client, &[cluster.write("stack.yml", text)]).await.unwrap();
        assert_eq!(cluster.granted().0, "first", "{client:?}");
    }
}

#[tokio::test]
async fn rotated_secret_name_stays_taken_until_removed() {
    let cluster = Cluster::start().await;
    cluster.content("secret", "update", "shared", "second").await;
    assert_eq!(cluster.get("/secrets/shared").await["Spec"]["Name"], "shared.2");
    let again = cluster.server.call("POST", "/secrets/create", r#"{"Name": "shared", "Data": "eA=="}"#).await;
    assert_eq!(again.status, 409);
    cluster.shoal(&["secret", "rm", "shared"]).await.unwrap();
    assert_eq!(cluster.fake.now().contents(ContentKind::Secret).count(), 0);
}
