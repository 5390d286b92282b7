//! Serves the requests of the traffic side, which a client may have taken over.
//!
//! A request names its destination by its meaning, and the addresses come from the routes.

use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_agent::mesh::{Backend, Route, RouteOwner};
use shoal_model::{BoxFuture, Protocol, ServiceId, TaskId};
use shoal_wire::v1::ConnectRequest;
use socket2::{Socket, Type};

use super::client_addresses::set_transparent;
use super::listen::destination;
use super::local_tasks::{Target, Targets};
use super::{Host, begin, new_socket, peers};
use crate::host::namespace::inside;
use crate::mesh::datagram_socket::{self, Ends};
use crate::mesh::messages::{Entrance, Outcome, Refusal, Reply, Request, RequestSink, TaskPath, Way};
use crate::mesh::table::has_target;
use crate::mesh::wake::LEADERLESS_TIMEOUT;
use crate::mesh::{NO_SCTP, raw};

impl RequestSink for Host {
    fn request(&self, request: Request) -> BoxFuture<'_, Outcome> {
        Box::pin(self.serve(request))
    }
}

impl Host {
    async fn serve(&self, request: Request) -> Outcome {
        let pass = |socket: Socket| -> Outcome { Ok((Reply::Done, Some(socket.into()))) };
        match request {
            Request::Task { owner, request, way } => self.open_task(owner, &request, way).await,
            Request::Peer { owner, task } => pass(peers::connect(self, &self.find(owner, task)?.1)?),
            Request::External { host, port, index } => {
                let addr = self.external.address((host, port), index).await?;
                pass(begin(new_socket(addr, Type::STREAM)?, addr)?)
            }
            Request::Replies { entrance, is_ipv6 } => pass(self.open_replies(entrance, is_ipv6)?),
            Request::Retain { entrance, ends } => pass(self.retain(entrance, ends)?),
            Request::Destination(ends) => {
                Ok((Reply::Destination(destination(Entrance::Forwarded, Protocol::Udp, ends)), None))
            }
            Request::Reject { entrance, ends, length } => {
                match entrance {
                    Entrance::Forwarded => self.forwarded_rejections.send(ends, length),
                    Entrance::Bound | Entrance::Local => self.local_rejections.send(ends, length),
                }
                Ok((Reply::Done, None))
            }
            Request::Relocate(task) => {
                self.local_tasks.relocate(task);
                Ok((Reply::Done, None))
            }
            Request::Wake(service) => self.wake(service).await,
        }
    }

    fn find(&self, owner: RouteOwner, task: TaskId) -> Result<(Arc<Route>, Arc<Backend>), Refusal> {
        let table = self.table();
        let route = table.route(owner).ok_or(Refusal::Gone)?;
        Ok((Arc::clone(route), Arc::clone(route.task(task).ok_or(Refusal::Gone)?)))
    }

    async fn open_task(&self, owner: RouteOwner, request: &ConnectRequest, way: Way) -> Outcome {
        let ConnectRequest { task, port, protocol, .. } = *request;
        let (route, backend) = self.find(owner, task)?;
        if backend.node != self.node || !has_target(&route, protocol, port) {
            return Err(Refusal::Denied(format!(
                "task {task} does not accept traffic on port {port} on this node"
            )));
        }
        let kind = match protocol {
            Protocol::Tcp => Type::STREAM,
            Protocol::Udp => Type::DGRAM,
            Protocol::Sctp => return Err(Refusal::Denied(NO_SCTP.into())),
        };

        let Targets { transparent, direct, fallbacks } =
            self.targets(&route, request).await.map_err(Refusal::Failed)?;
        if self.open_ports.would_loop(protocol, direct.addr) {
            let port = direct.addr.port();
            return Err(Refusal::Denied(format!(
                "port {port} on this host is the published port, not a task's port"
            )));
        }

        let transparent = transparent.filter(|_| way == Way::Transparent);
        let kept = transparent.and_then(|target| self.clients.connect(&target, kind, request));
        let path = TaskPath {
            is_transparent: kept.is_some(),
            has_ipv4: direct.addr.is_ipv4(),
            fallbacks: fallbacks.len(),
        };

        let target = match way {
            Way::Transparent | Way::Direct => &direct,
            Way::Fallback(index) => fallbacks.get(index).ok_or(Refusal::Gone)?,
        };
        let socket = match kept {
            Some(socket) => socket,
            None => begin(target.socket(kind)?, target.addr)?,
        };
        Ok((Reply::Task(path), Some(socket.into())))
    }

    /// Returns the addresses of a task on this node. A cluster container is reached through the port
    /// that its engine publishes, because the container's own address can change with every start.
    async fn targets(&self, route: &Route, request: &ConnectRequest) -> Result<Targets, String> {
        if !route.is_container() {
            let addresses = self.local_tasks.addresses(request.task).await;
            let targets =
                Targets::of(addresses.as_deref().unwrap_or_default(), self.overlay.as_ref(), route, request);
            let unreachable = "the task's container has no address that is reachable from this host";
            return targets.ok_or_else(|| addresses.err().unwrap_or_else(|| unreachable.into()));
        }
        let mut ports = route.ports.iter();
        let port = ports.find(|port| (port.protocol, port.target_port) == (request.protocol, request.port));
        let addr =
            (Ipv4Addr::LOCALHOST, port.ok_or("the container does not publish this port")?.published_port);
        Ok(Targets {
            transparent: None,
            direct: Target { addr: addr.into(), namespace: None },
            fallbacks: Vec::new(),
        })
    }

    fn open_replies(&self, entrance: Entrance, is_ipv6: bool) -> Result<Socket, Refusal> {
        if self.ingress.is_none() || !self.table().published().any(|(protocol, ..)| protocol == Protocol::Udp)
        {
            return Err(Refusal::Denied("no UDP port is captured".into()));
        }
        Ok(inside(self.namespace_of(entrance), || raw::open(is_ipv6, socket2::Protocol::UDP))?)
    }

    /// Returns a socket for one flow. The kernel prefers it to the listener, because it is connected.
    fn retain(&self, entrance: Entrance, (client, server): Ends) -> Result<Socket, Refusal> {
        if !*self.retired.borrow() || self.table().at_any_address(Protocol::Udp, server.port()).is_none() {
            return Err(Refusal::Denied("only a retired proxy keeps the flows of published ports".into()));
        }

        let socket = inside(self.namespace_of(entrance), || new_socket(server, Type::DGRAM))?;
        set_transparent(&socket, server)?;
        socket.set_reuse_address(true)?;
        Ok(begin(datagram_socket::bind(socket, server)?, client)?)
    }

    async fn wake(&self, service: ServiceId) -> Outcome {
        let has_clients = self.table().route(RouteOwner::Service(service)).is_some_and(|it| it.has_clients());
        let hold =
            if has_clients { self.wake_requests.hold(service, LEADERLESS_TIMEOUT).await } else { None };
        Ok((Reply::Hold(hold), None))
    }
}
