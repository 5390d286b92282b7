//! The demo service: an HTTP server that responds with its task's name.

use std::future::ready;
use std::net::SocketAddr;

use hyper::Response;
use tokio::net::TcpListener;

use crate::http_server;
use crate::platform::Signals;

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
    let body = format!("{name}\n");

    tokio::select! {
        biased;
        _ = signals.next() => {}
        () = http_server::serve(listener, move |_| ready(Response::new(body.clone()))) => {}
    }
    println!("{name} stopping");
    Ok(())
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
