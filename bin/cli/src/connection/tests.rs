//! Tests of failover and host selection against stub servers.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};

use super::context::DockerContext;
use super::select::Selector;
use super::tls::{Pem, TlsFiles};
use super::{Connection, Scope};
use crate::client_tests::new_ca;
use crate::connection::{ConnectionArgs, STALE};
use crate::{Client, Host, Outcome};

#[derive(Clone, Copy)]
enum Behavior {
    Healthy,
    Engine,
    Unavailable,
    Stale,
    Hung,
    /// Serves reads, but closes the connection after it has received a write.
    CrashesOnWrite,
    /// Serves reads, but responds to writes with 503.
    CannotCommit,
    /// Reports the ID of its cluster, and one manager with this SSH address.
    Member {
        cluster: &'static str,
        manager: &'static str,
    },
}

#[derive(Clone)]
struct Stub {
    host: Host,
    behavior: Behavior,
    writes: Arc<Mutex<usize>>,
}

impl Stub {
    async fn tcp(behavior: Behavior) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = Host::Plain(listener.local_addr().unwrap().to_string());
        let stub = Self { host, behavior, writes: Arc::default() };
        let server = stub.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                server.serve(stream);
            }
        });
        stub
    }

    fn unix(path: &Path, behavior: Behavior) -> Self {
        let listener = UnixListener::bind(path).unwrap();
        let stub = Self { host: Host::Unix(path.to_owned()), behavior, writes: Arc::default() };
        let server = stub.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                server.serve(stream);
            }
        });
        stub
    }

    fn serve(&self, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        let stub = self.clone();
        let service = service_fn(move |request| stub.clone().respond(request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }

    async fn respond(self, request: Request<Incoming>) -> std::io::Result<Response<Full<Bytes>>> {
        let is_write = request.method() != Method::GET;
        *self.writes.lock() += usize::from(is_write);
        let component = if matches!(self.behavior, Behavior::Engine) { "Engine" } else { "Shoal" };
        let body = match (self.behavior, request.uri().path()) {
            (Behavior::Member { cluster, .. }, "/swarm") => json!({"ID": cluster}),
            (Behavior::Member { manager, .. }, "/info") => json!({"Swarm": {"NodeID": manager}}),
            (Behavior::Member { manager, .. }, "/nodes") => {
                json!([{"Spec": {"Role": "manager", "Labels": {"ssh-address": manager}}}])
            }
            _ => json!({"Components": [{"Name": component, "Version": "1"}]}),
        };
        let response = match self.behavior {
            Behavior::Hung => std::future::pending().await,
            Behavior::CrashesOnWrite if is_write => return Err(std::io::Error::other("crashed")),
            Behavior::CannotCommit if is_write => Response::builder().status(503),
            Behavior::Unavailable => Response::builder().status(503),
            Behavior::Stale => Response::builder().header(STALE, "no leader"),
            _ => Response::builder(),
        };
        Ok(response.body(Full::new(body.to_string().into())).unwrap())
    }

    fn writes(&self) -> usize {
        *self.writes.lock()
    }
}

fn down() -> Host {
    Host::Unix("/nowhere/down.sock".into())
}

fn client(first: &Host, others: &[&Host]) -> Client {
    Connection::new(first.clone(), others.iter().map(|&host| host.clone()).collect(), None).into()
}

#[tokio::test]
async fn requests_skip_managers_that_are_down_unavailable_or_stale() {
    let [unavailable, stale] = [Stub::tcp(Behavior::Unavailable).await, Stub::tcp(Behavior::Stale).await];
    let healthy = Stub::tcp(Behavior::Healthy).await;
    let others = [&unavailable.host, &stale.host, &healthy.host];
    let (reader, writer) = (client(&down(), &others), client(&down(), &others));
    reader.get("/services").await.unwrap();
    writer.post("/services/create", &json!({})).await.unwrap();
    assert_eq!([&reader.host(), &writer.host()], [&healthy.host; 2]);
    assert_eq!([unavailable.writes(), stale.writes(), healthy.writes()], [0, 0, 1]);
}

#[tokio::test]
async fn read_leaves_a_manager_that_hangs() {
    let [hung, healthy] = [Stub::tcp(Behavior::Hung).await, Stub::tcp(Behavior::Healthy).await];
    let client = client(&hung.host, &[&healthy.host]).with_timeout(std::time::Duration::MAX);
    client.get("/services").await.unwrap();
    assert_eq!(client.host(), healthy.host);
}

#[tokio::test]
async fn write_that_may_have_been_applied_is_not_repeated() {
    for behavior in [Behavior::CrashesOnWrite, Behavior::CannotCommit] {
        let [first, second] = [Stub::tcp(behavior).await, Stub::tcp(Behavior::Healthy).await];
        let error = client(&first.host, &[&second.host]).post("/a", &Value::Null).await.unwrap_err();
        assert_eq!([first.writes(), second.writes()], [1, 0]);
        assert!(!error.is_unreachable() || error.to_string().contains("may have been applied"), "{error}");
    }
}

#[tokio::test]
async fn stale_data_is_returned_if_no_manager_has_a_quorum() {
    let [unavailable, stale] = [Stub::tcp(Behavior::Unavailable).await, Stub::tcp(Behavior::Stale).await];
    client(&unavailable.host, &[&stale.host]).get("/services").await.unwrap();
}

#[tokio::test]
async fn error_names_every_unreachable_manager() {
    let other = Host::Unix("/nowhere/other.sock".into());
    let error = client(&down(), &[&other]).get("/services").await.unwrap_err().to_string();
    assert!(
        error.contains("down.sock: No such file") && error.contains("other.sock: No such file"),
        "{error}"
    );
}

/// A home directory with a local node's socket and the Docker contexts `current` and `other`.
struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        for name in ["current", "other"] {
            let id =
                crate::output::hex(ring::digest::digest(&ring::digest::SHA256, name.as_bytes()).as_ref());
            let dir = home.path().join(".docker/contexts/meta").join(id);
            std::fs::create_dir_all(&dir).unwrap();
            let metadata = json!({"Endpoints": {"docker": {"Host": format!("ssh://{name}")}}});
            std::fs::write(dir.join("meta.json"), metadata.to_string()).unwrap();
        }
        std::fs::write(home.path().join(".docker/config.json"), r#"{"currentContext": "current"}"#).unwrap();
        std::fs::write(home.path().join("local"), "").unwrap();
        Self(home)
    }

    fn local(&self) -> Host {
        Host::Unix(self.0.path().join("local"))
    }

    async fn connect(&self, flags: &str, variables: &[(&str, &str)], scope: Scope) -> Outcome<Connection> {
        let args: ConnectionArgs =
            clap::Parser::parse_from(["shoal"].into_iter().chain(flags.split_whitespace()));
        let env = |name: &str| match name {
            "HOME" => Some(self.0.path().display().to_string()),
            _ => variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()),
        };
        Selector { args: &args, scope, env: &env }.connect(self.local()).await
    }

    /// Makes `current` a context that follows the managers.
    fn store(&self, hosts: &[String]) {
        let context = DockerContext { hosts: hosts.to_vec(), tls: TlsFiles::default() };
        context.store("current", "", &self.0.path().join(".docker")).unwrap();
    }

    /// Runs a command that sends one request. Returns the hosts of the context afterwards.
    async fn run(&self, method: Method, path: &str) -> Vec<String> {
        let client = Client::from(self.connect("--context current", &[], Scope::Cluster).await.unwrap());
        client.send(method, path, &[], Bytes::new()).await.unwrap();

        DockerContext::load("current", Some(self.0.path().join(".docker").as_path())).unwrap().hosts
    }

    /// Starts or replaces a manager, and returns its address.
    fn serve(&self, cluster: &'static str, manager: &'static str) -> String {
        let path = self.0.path().join("tunnel");
        let _ = std::fs::remove_file(&path);
        Stub::unix(&path, Behavior::Member { cluster, manager }).host.to_string()
    }

    async fn host(&self, flags: &str, variables: &[(&str, &str)]) -> Host {
        self.connect(flags, variables, Scope::Cluster).await.unwrap().host()
    }
}

#[tokio::test]
async fn flags_precede_shoal_variables_and_docker_settings() {
    let home = Home::new();
    let variables = [
        ("SHOAL_HOST", "ssh://shoal"),
        ("SHOAL_CONTEXT", "current"),
        ("DOCKER_HOST", "ssh://docker"),
        ("DOCKER_CONTEXT", "other"),
    ];
    for (skipped, expected) in ["shoal", "current", "docker", "other", "current"].into_iter().enumerate() {
        assert_eq!(home.host("", &variables[skipped..]).await.to_string(), format!("ssh://{expected}"));
    }
    assert_eq!(home.host("-H ssh://flag", &variables).await.to_string(), "ssh://flag");
    assert_eq!(home.host("--context other", &variables).await.to_string(), "ssh://other");
    assert_eq!(home.host("--context default", &variables).await, home.local());
    assert_eq!(home.connect("", &variables[2..], Scope::WithoutDocker).await.unwrap().host(), home.local());
    for flags in ["--context missing", "--context other -H ssh://flag"] {
        assert_eq!(home.connect(flags, &[], Scope::Cluster).await.err().unwrap().code(), 2);
    }
}

#[tokio::test]
async fn docker_host_is_ignored_if_it_is_an_engine_but_not_if_it_is_down() {
    let home = Home::new();
    let socket = |name, behavior| Stub::unix(&home.0.path().join(name), behavior).host;
    let select = async |host: &Host| {
        home.host("", &[("DOCKER_HOST", &host.to_string().replace("http://", "tcp://"))]).await
    };
    let engines = [socket("docker.sock", Behavior::Engine), Stub::tcp(Behavior::Engine).await.host, down()];
    for host in engines.iter().chain([&socket("cluster.sock", Behavior::Healthy)]) {
        assert_eq!(select(host).await, home.local(), "{host}");
    }
    let stopped = [Host::Unix("/nowhere/shoal.sock".into()), Host::Plain("127.0.0.1:1".into())];
    for host in stopped.iter().chain([&socket("tunnel", Behavior::Healthy)]) {
        assert_eq!(&select(host).await, host);
    }
}

#[tokio::test]
async fn certificates_come_from_a_context_file_or_docker_cert_path() {
    let home = Home::new();
    let ca = Pem { origin: String::new(), data: new_ca("a").pem().into() };
    std::fs::write(home.0.path().join("ca.pem"), &ca.data).unwrap();
    let hosts = vec!["tcp://a:1".into()];
    let context = DockerContext { hosts, tls: TlsFiles { ca: Some(ca), ..TlsFiles::default() } };
    let file = home.0.path().join("ci");
    std::fs::write(&file, context.to_archive("ci", "", Vec::new()).unwrap()).unwrap();
    let expected = Host::Tls("a:1".into());
    assert_eq!(home.host(&format!("--context {}", file.display()), &[]).await, expected);
    let variables = [("DOCKER_CERT_PATH", home.0.path().to_str().unwrap())];
    assert_eq!(home.host("-H tcp://a:1", &variables).await, expected);
    assert!(home.connect("-H tcp://a:1", &[], Scope::Cluster).await.is_err());
}

#[tokio::test]
async fn node_commands_do_not_fail_over() {
    let healthy = Stub::tcp(Behavior::Healthy).await;
    let flags = format!("-H {},{}", down(), healthy.host);
    let client = Client::from(Home::new().connect(&flags, &[], Scope::Node).await.unwrap());
    assert!(client.post("/swarm/leave", &Value::Null).await.is_err() && healthy.writes() == 0);
}

#[tokio::test]
async fn context_learns_managers_and_starts_with_the_host_that_works() {
    let home = Home::new();
    let tunnel = home.serve("one", "new");
    home.store(&[down().to_string(), tunnel.clone(), "ssh://removed".into()]);

    let hosts = home.run(Method::GET, "/services").await;

    assert_eq!(hosts, [tunnel, down().to_string(), "ssh://new".to_owned()]);
}

#[tokio::test]
async fn recent_context_is_refreshed_only_by_a_change_of_a_node() {
    let home = Home::new();
    home.store(&[home.serve("one", "a")]);
    home.run(Method::GET, "/services").await;
    home.serve("one", "b");

    assert_eq!(home.run(Method::GET, "/services").await[1..], ["ssh://a"]);
    assert_eq!(home.run(Method::DELETE, "/nodes/a").await[1..], ["ssh://b"]);
}

#[tokio::test]
async fn context_does_not_follow_a_host_into_another_cluster() {
    let home = Home::new();
    home.store(&[home.serve("one", "a")]);
    home.run(Method::GET, "/services").await;
    home.serve("two", "b");

    assert_eq!(home.run(Method::DELETE, "/nodes/c").await[1..], ["ssh://a"]);
}

#[tokio::test]
async fn former_manager_is_left_only_for_a_host_that_responds() {
    let [old, new] = [Stub::tcp(Behavior::Healthy).await, Stub::tcp(Behavior::Healthy).await];
    let connection = Connection::new(old.host.clone(), Vec::new(), None);

    connection.replace_hosts(vec![down()]).await;
    assert_eq!(connection.hosts(), [old.host, down()]);

    connection.replace_hosts(vec![down(), new.host.clone()]).await;
    assert_eq!(connection.hosts(), [new.host, down()]);
}

#[tokio::test]
async fn context_with_several_managers_does_not_name_a_node() {
    let home = Home::new();
    home.store(&["ssh://a".into(), "ssh://b".into()]);

    assert_eq!(home.connect("", &[], Scope::NamedNode).await.err().unwrap().code(), 2);
}

#[tokio::test]
async fn only_a_reachable_manager_that_stays_can_take_over() {
    let other = Stub::tcp(Behavior::Member { cluster: "one", manager: "b" }).await;
    let node = |id: &str| serde_json::from_value::<shoal_api_types::Node>(json!({"ID": id})).unwrap();

    assert!(client(&down(), &[&other.host]).can_fail_over(&[node("a")]).await);
    assert!(!client(&down(), &[&other.host]).can_fail_over(&[node("b")]).await);
    assert!(!client(&other.host, &[&down()]).can_fail_over(&[node("a")]).await);
}
