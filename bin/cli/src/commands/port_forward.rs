//! `shoal port-forward`: forwards the connections to a local port to a task.

use std::net::Ipv4Addr;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use shoal_api_types::Task;
use shoal_api_types::v1::operations::ForwardPort;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};

use super::logs::until_interrupted;
use crate::args::PortForwardArgs;
use crate::client::{Client, encode};
use crate::error::{CliError, ClientError, Outcome};
use crate::{names, output};

/// Further connections wait. A manager allows 128 for each user, and other commands need some.
const CONNECTIONS_MAX: usize = 100;
const BUFFER_BYTES: usize = 64 << 10;

pub(crate) async fn run(client: &Client, args: &PortForwardArgs) -> Outcome {
    let PortForwardArgs { service, ports, .. } = args;
    let forwarder = Forwarder { client, args, task: Mutex::new(select_task(client, service).await?) };

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, ports.local)).await.map_err(|error| {
        CliError::Failed(format!(
            "failed to listen on port {}: {error}: specify another local port, or 0:{} for any",
            ports.local, ports.task
        ))
    })?;
    let address = listener.local_addr().map_err(CliError::failed)?;
    output::print(&format!(
        "Forwarding {address} to port {} of {service}. Press Ctrl-C to stop.",
        ports.task
    ));

    until_interrupted(forwarder.serve(listener)).await
}

/// Returns the ID of a service's healthy task, or of the task in a slot such as `web.1`.
async fn select_task(client: &Client, name: &str) -> Outcome<String> {
    if name.contains('.') {
        return Ok(client.get_as::<Task>(&format!("/tasks/{}", encode(name))).await?.id().to_owned());
    }
    names::healthy_task(client, &names::service(client, name).await?).await
}

struct Forwarder<'a> {
    client: &'a Client,
    args: &'a PortForwardArgs,
    /// The ID of the task that gets all connections, for as long as it accepts them.
    task: Mutex<String>,
}

impl Forwarder<'_> {
    /// Forwards connections until the user is denied. Other errors only end their connection.
    async fn serve(&self, listener: TcpListener) -> Outcome {
        let mut connections = FuturesUnordered::new();

        loop {
            tokio::select! {
                biased;
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                    let failed = |error| CliError::Failed(format!("failed to accept a connection: {error}"));
                    connections.push(self.forward(accepted.map_err(failed)?.0));
                }
                Some(outcome) = connections.next() => match outcome {
                    Ok(()) => {}
                    Err(error @ CliError::Client(ClientError::Rejected { status: 401 | 403, .. })) => return Err(error),
                    Err(error) => print_status!("warning: {error}"),
                },
            }
        }
    }

    async fn forward(&self, mut local: TcpStream) -> Outcome {
        let mut remote = self.connect().await?;
        let _ = local.set_nodelay(true);

        // In a shared task, busy connections would use up Tokio's budget and starve the others.
        let copy = tokio::spawn(async move {
            // Either end may reset the connection, which is not a failure of this command.
            let _ = copy_bidirectional_with_sizes(&mut local, &mut remote, BUFFER_BYTES, BUFFER_BYTES).await;
        });
        copy.await.map_err(CliError::failed)
    }

    /// Connects to the current task, or else to the one that has replaced it.
    async fn connect(&self) -> Outcome<TokioIo<Upgraded>> {
        let open = |name: String| {
            self.client
                .call_for_tunnel(ForwardPort { name, port: Some(u32::from(self.args.ports.task).into()) })
        };

        let current = self.task.lock().clone();
        let error = match open(current.clone()).await {
            Ok(tunnel) => return Ok(tunnel),
            Err(error) => error,
        };

        let replacement = select_task(self.client, &self.args.service).await?;
        if replacement == current {
            return Err(error);
        }
        self.task.lock().clone_from(&replacement);
        open(replacement).await
    }
}
