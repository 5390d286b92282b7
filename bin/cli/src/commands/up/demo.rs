//! The demo service.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};
use shoal_api_types::v1::IngressRequest;
use shoal_api_types::v1::operations::{InspectIngress, ListRoutes, UpdateIngress};
use shoal_model::labels::ROUTE;

use super::engine::PROCESS;
use super::image::{IMAGE, PROGRAM};
use crate::args::ConvergeArgs;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::host::Host;
use crate::output;
use crate::output::{number, text};
use crate::progress::{Goal, Watch};

pub(crate) const NAME: &str = "demo";
/// Port that the demo containers listen on.
pub(crate) const PORT: u16 = 8080;
/// Browsers and curl resolve all names below `localhost` to this machine.
const HOST: &str = "demo.localhost";
/// The first candidates for the ingress's HTTP and HTTPS ports, which need no privileges.
const INGRESS_PORTS: (u16, u16) = (8880, 8443);
/// Timeout for a request to the demo, which is only slow while its tasks are starting.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const LINE_CHARS_MAX: usize = 80;
const TIMEOUT_NANOS: i64 = 120_000_000_000;

/// Returns the environment entry that marks the demo's plain processes, so that `down` can find
/// them even if their node is gone.
pub(crate) fn mark(root: &std::path::Path) -> String {
    format!("SHOAL_DEMO_DIR={}", root.display())
}

/// Returns the first free port of the hundred that start at `first`.
fn free_port(first: u16) -> Outcome<u16> {
    let is_free = |port: &u16| std::net::TcpListener::bind(("0.0.0.0", *port)).is_ok();
    let last = first + 99;
    (first..=last).find(is_free).ok_or_else(|| {
        CliError::Failed(format!(
            "no free port for the demo between {first} and {last}: use --no-demo to skip it"
        ))
    })
}

/// Enables the ingress with the local CA, unless it has been set up before.
pub(crate) async fn enable_ingress(client: &Client) -> Outcome {
    if client.call(InspectIngress {}).await?.root_certificate.is_empty() {
        let (http_port, https_port) = (Some(free_port(INGRESS_PORTS.0)?), Some(free_port(INGRESS_PORTS.1)?));
        let (enabled, acme_directory) = (Some(true), Some(String::new()));
        let request =
            IngressRequest { enabled, http_port, https_port, acme_directory, ..IngressRequest::default() };
        client.call(UpdateIngress { request }).await?;
    }
    Ok(())
}

/// Returns the URLs at which the ingress serves the demo.
pub(crate) async fn urls(client: &Client) -> Outcome<Vec<String>> {
    let mut routes = client.call(ListRoutes {}).await?;
    routes.retain(|route| route.service == NAME && route.status != "off");
    Ok(routes.into_iter().flat_map(|route| route.urls).collect())
}

/// Returns the demo service's published port, if it has one.
pub(crate) fn published(services: &[Value]) -> Option<u16> {
    let demo = services.iter().find(|service| text(service, "/Spec/Name") == NAME)?;
    u16::try_from(number(demo, "/Spec/EndpointSpec/Ports/0/PublishedPort")?).ok()
}

pub(crate) fn spec(engine: &str, replicas: u64, program: &str, (mark, published): (&str, u16)) -> Value {
    let task = format!("{}={{{{.Task.Name}}}}", crate::demo::TASK_VARIABLE);
    let container = if engine == PROCESS {
        // Plain processes share this host's ports, so each one binds a free port.
        let args = ["demo-server", "--listen", "127.0.0.1:0"];
        json!({"Image": IMAGE, "Command": [program], "Args": args, "Env": [task, mark]})
    } else {
        let args = ["demo-server", "--listen", &format!("0.0.0.0:{PORT}")];
        json!({"Image": IMAGE, "Command": [PROGRAM], "Args": args, "Env": [task]})
    };
    let mut spec = json!({
        "Name": NAME,
        "TaskTemplate": {"ContainerSpec": container},
        "Mode": {"Replicated": {"Replicas": replicas}},
    });
    // Plain processes listen on arbitrary free ports, so there is no target port to publish.
    if engine != PROCESS {
        spec["EndpointSpec"] = json!({"Ports": [{"TargetPort": PORT, "PublishedPort": published}]});
        spec["Labels"] = json!({ROUTE.key: format!("{HOST}:{PORT}/http,{HOST}:{PORT}/https")});
    }
    spec
}

/// Creates the demo service if it does not exist, and waits until it is running.
pub(crate) async fn deploy(client: &Client, spec: impl Fn(u16) -> Value) -> Outcome {
    let id = match client.get(&format!("/services/{NAME}")).await {
        Ok(service) => text(&service, "/ID").to_owned(),
        Err(error) if error.is_not_found() => {
            let published = free_port(PORT)?;
            if published != PORT {
                output::print(&format!("Port {PORT} is in use. The demo uses port {published} instead."));
            }
            let created = client.post("/services/create", &spec(published)).await?;
            text(&created, "/ID").to_owned()
        }
        Err(error) => return Err(error.into()),
    };
    let flags = ConvergeArgs { timeout: Some(TIMEOUT_NANOS), ..ConvergeArgs::default() };
    Watch::new(client, &id, NAME, &flags).until(Goal::Reached).await
}

/// Sends a request to the demo at `at`. Returns one line: the responding task's name, or the error.
pub(crate) async fn response(at: &str) -> String {
    let client = Client::new(Host::Plain(at.to_owned())).with_timeout(RESPONSE_TIMEOUT);
    match client.send(Method::GET, "/", &[], Bytes::new()).await {
        Ok(response) => line(&response.body),
        Err(error) => format!("({error})"),
    }
}

/// Returns the first line of a response body, truncated and without control characters.
fn line(page: &[u8]) -> String {
    let text = String::from_utf8_lossy(page);
    let first = text.lines().next().unwrap_or_default();
    output::sanitize(first).chars().take(LINE_CHARS_MAX).collect()
}

/// Returns the path of this executable, which runs the demo when tasks are plain processes.
pub(crate) fn program() -> Outcome<String> {
    let own = std::env::current_exe().map_err(CliError::failed)?;
    Ok(own.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demo_spec_uses_image_for_docker_and_own_binary_for_processes() {
        let docker = spec("unix:///var/run/docker.sock", 6, "/bin/shoal", ("M=1", 8085));
        let process = spec(PROCESS, 6, "/bin/shoal", ("M=1", 8085));
        let named = json!({"Spec": {"Name": NAME, "EndpointSpec": docker["EndpointSpec"]}});
        assert_eq!((published(&[named]), published(&[])), (Some(8085), None));
        let container = |spec: &Value| spec["TaskTemplate"]["ContainerSpec"].clone();
        assert_eq!(container(&docker)["Command"], json!([PROGRAM]));
        assert_eq!(container(&process)["Command"], json!(["/bin/shoal"]));
        assert_eq!(container(&docker)["Env"], json!(["SHOAL_DEMO_TASK={{.Task.Name}}"]));
        assert_eq!(container(&process)["Env"][1], "M=1");
        assert_eq!(docker["Mode"]["Replicated"]["Replicas"], 6);
    }

    #[tokio::test]
    async fn demo_response_is_first_line_or_error() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("the socket should bind");
        let at = listener.local_addr().expect("the socket should have an address").to_string();
        let serve = async {
            use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
            let (mut stream, _) = listener.accept().await.expect("a client should connect");
            let _ = stream.read(&mut [0; 1024]).await;
            let page = b"HTTP/1.1 200 OK\r\ncontent-length: 13\r\n\r\ndemo.3.x\nmore";
            stream.write_all(page).await.expect("the response should be sent");
        };
        let (responded, ()) = tokio::join!(response(&at), serve);
        assert_eq!(responded, "demo.3.x");
        drop(listener);
        let responded = response(&at).await;
        assert!(responded.starts_with('(') && responded.contains(&at), "{responded}");
        assert_eq!(line(b"a\x1b[31mb\xff\nc"), "a[31mb\u{fffd}");
    }
}
