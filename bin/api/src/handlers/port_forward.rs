//! `/shoal/v1/tasks/{name}/forward`: connects a client to a TCP port of a task.

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use shoal_actors::engine::{EngineConnection, ForwardRequest};
use shoal_api_types::v1::operations::ForwardPort;
use shoal_api_types::v1::{Integer, Tunnel};
use shoal_model::{AuditKind, ObjectId, Quoted, Task};
use shoal_state::auth::Permission;

use super::forward::{self, AUDIT_WAIT};
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::input::Upgrade;
use crate::http::listen::ConnectionPermit;
use crate::http::reply::{Handled, Reply};

const BUFFER_BYTES: usize = 64 << 10;

pub(crate) async fn open(context: &Context, upgrade: Upgrade<ForwardPort>) -> Handled<Tunnel> {
    let Upgrade { operation: ForwardPort { name, port }, connection, permit } = upgrade;
    let state = context.api.state()?;
    let task = forward::find_by_name(&state, &name)
        .ok_or_else(|| HttpError::not_found(format!("task {name} not found")))?;
    context.require_exec(&state, &task)?;

    let port = parse_port(port.as_ref().map_or("", Integer::as_str))?;
    let client = connection
        .ok_or_else(|| HttpError::invalid("invalid request: expected the header `Upgrade: tcp`"))?;

    // A failed connection has no effect, so it needs no record of an unknown result.
    context.set_recorded();
    let target = format!("port {port} of {}", task.slot_name());
    let server = connect(context, &task, port).await.map_err(|mut error| {
        error.message = format!("failed to connect to {target}: {}", error.message);
        error
    })?;

    if context.server.forwards.insert(context.client().await.name, task.id, port) {
        let description = format!("forwarded a connection to {target}");
        let recorded =
            context.spawn_record(AuditKind::Exec, Some(ObjectId::Service(task.service_id)), description);
        let _ = tokio::time::timeout(AUDIT_WAIT, recorded).await;
    }

    tokio::spawn(splice(context.clone(), client, server, permit));
    Ok(Reply::upgraded())
}

fn parse_port(text: &str) -> Result<u16, HttpError> {
    let port = text.parse::<u16>().ok().filter(|port| *port != 0);
    port.ok_or_else(|| HttpError::invalid(format!("invalid port {}: expected 1 to 65535", Quoted(text))))
}

async fn connect(context: &Context, task: &Task, port: u16) -> Result<EngineConnection, HttpError> {
    let node = task.node_id.ok_or_else(|| HttpError::conflict("it has no node"))?;
    let request = ForwardRequest {
        container: forward::container_id(task).to_owned(),
        port,
        allows_host_network: context.allows(Permission::Administer),
    };

    Ok(context.api.connect_port(node, request).await?)
}

/// Copies bytes until both ends have closed, the credentials are revoked or the server stops.
async fn splice(
    context: Context,
    client: OnUpgrade,
    mut server: EngineConnection,
    _permit: Option<ConnectionPermit>,
) {
    let Ok(mut client) = client.await.map(TokioIo::new) else { return };

    tokio::select! {
        biased;
        () = context.identity.connection.revoked() => {}
        () = context.stopped() => {}
        _ = tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES) => {}
    }
}
