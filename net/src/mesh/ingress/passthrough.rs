//! Relays a TLS connection to a task without decrypting it.

use std::io;
use std::sync::Arc;

use shoal_agent::mesh::Route;
use shoal_model::Protocol;
use shoal_model::ingress::Middleware;
use shoal_state::ingress::{Action, HttpRoute, Upstream};
use tokio::net::TcpStream;

use super::caller::Caller;
use super::downstream::Downstream;
use super::socket::Traffic;
use super::upstream::Target;
use crate::mesh::Shared;
use crate::mesh::client::{self, Attempt, ConnectFailure, Connector, Destination, Open};
use crate::mesh::copy::{self, ByteCounts, Ended, Watch};
use crate::mesh::stats::{PortCounters, add};
use crate::mesh::table::Table;

/// Selects a task as for a request, but opens a connection for one client.
struct Dedicated<'a>(Target<'a>);

impl Connector for Dedicated<'_> {
    type Connection = Destination<TcpStream>;
    const PROTOCOL: Protocol = Protocol::Tcp;

    fn target(&self, table: &Table) -> Option<(Arc<Route>, u16)> {
        self.0.target(table)
    }

    async fn connect(
        &self,
        shared: &Arc<Shared>,
        attempt: Attempt<'_>,
    ) -> Result<Self::Connection, ConnectFailure> {
        let peer = &self.0.downstream.peer;
        attempt.open(shared, (peer.addr, peer.server)).await
    }
}

/// Returns `None` if the route is invalid, or does not allow the client.
fn admit<'a>(downstream: &'a Downstream, route: &'a HttpRoute, caller: &Caller) -> Option<Dedicated<'a>> {
    let Ok(Action { middlewares, upstream: Upstream::Service(service, backend) }) = &route.action else {
        return None;
    };

    let allows = |middleware: &Middleware| match middleware {
        Middleware::IpAllowList { ranges, depth, excluded } => caller.is_listed(ranges, *depth, excluded),
        _ => false,
    };
    let target = Target { downstream, service: *service, backend, is_http2: false, login: None };
    middlewares.iter().all(allows).then_some(Dedicated(target))
}

/// Serves a client that has sent `hello`, until its connection ends.
pub(super) async fn serve(
    downstream: &Downstream,
    route: &HttpRoute,
    counters: &PortCounters,
    caller: &Caller,
    mut stream: TcpStream,
    hello: Vec<u8>,
) -> io::Result<()> {
    let shared = &downstream.shared;
    let target = admit(downstream, route, caller).ok_or(io::ErrorKind::PermissionDenied)?;
    add(&counters.accepted, 1);
    let _open = Open::new(counters);

    let turn = counters.rotation.next_turn();
    let Some((destination, mut counted)) = client::find(shared, &target, counters, turn).await else {
        add(&counters.refused, 1);
        return Err(io::ErrorKind::ConnectionRefused.into());
    };

    // Traffic to a remote task is counted by that task's node.
    let (upstream, task) = match destination {
        Destination::Local(upstream) => (upstream, Some(shared.stats.task(counted.task()))),
        Destination::Remote(upstream) => (upstream, None),
    };
    let _open_at_task = task.as_deref().map(Open::new);
    let watch = Watch::default();
    watch.count_for(task.clone(), Vec::new());

    watch.on_request_bytes(&hello);
    copy::write_all(&upstream, &hello).await?;
    add(&counters.bytes_in, hello.len() as u64);
    drop(hello);

    downstream.ledger.start_tunnel();
    downstream.ledger.record(Traffic::default());

    let bytes = ByteCounts { there: &counters.bytes_in, back: &counters.bytes_out };
    if copy::relay(&mut stream, upstream, &mut counted, &watch, bytes, |_| false).await != Ended::Done {
        client::reset(&stream);
    }
    Ok(())
}
