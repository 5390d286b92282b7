//! The demo service: an HTTP server that responds with its task's name.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use crate::platform::Signals;

/// Maximum number of concurrent connections. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 64;
/// Maximum lifetime of a connection.
const CONNECTION_LIFETIME_MAX: Duration = Duration::from_secs(30);
/// Delay after a failed accept (such as EMFILE), so that the loop does not spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Environment variable that holds the demo task's name.
pub(crate) const TASK_VARIABLE: &str = "SHOAL_DEMO_TASK";

/// Serves HTTP until SIGTERM or SIGINT.
///
/// # Errors
/// Returns an error if binding or installing the signal handlers fails.
pub(crate) async fn serve(listen: SocketAddr) -> std::io::Result<()> {
    let listener = match TcpListener::bind(listen).await {
        // As plain processes, all replicas share the host's ports, so fall back to a free one.
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            TcpListener::bind(SocketAddr::new(listen.ip(), 0)).await?
        }
        other => other?,
    };
    let name = name(std::env::var(TASK_VARIABLE).ok());
    println!("{name} listening on http://{}", listener.local_addr()?);
    let mut signals = Signals::new()?;
    let mut connections = tokio::task::JoinSet::new();
    loop {
        tokio::select! {
            biased;
            _ = signals.next() => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    let response = format!("{name}\n");
                    connections.spawn(tokio::time::timeout(CONNECTION_LIFETIME_MAX, connection(stream, response)));
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
    println!("{name} stopping");
    Ok(())
}

async fn connection(stream: tokio::net::TcpStream, response: String) {
    let service = service_fn(move |_: Request<hyper::body::Incoming>| {
        let response = response.clone();
        async move { Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(response)))) }
    });
    // Ignore errors: clients may disconnect at any time.
    let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
}

/// Returns the task's name, or the hostname (in a container, its ID) if the runtime set none.
fn name(task_name: Option<String>) -> String {
    let host = || std::fs::read_to_string("/proc/sys/kernel/hostname").ok().map(|h| h.trim().to_owned());
    let task_name = task_name.filter(|name| !name.is_empty() && !name.contains("{{"));
    task_name.or_else(host).unwrap_or_else(|| format!("process {}", std::process::id()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexpanded_template_is_not_used_as_name() {
        assert_eq!(name(Some("demo.1.x".into())), "demo.1.x");
        assert_ne!(name(Some("{{.Task.Name}}".into())), "{{.Task.Name}}");
    }
}
