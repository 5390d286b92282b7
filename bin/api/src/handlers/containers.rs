//! Container creation, start and renaming, and network connect and disconnect.
//!
//! For cluster networks, the managers allocate an attachment with the container's addresses.
//! Requests for other networks are passed to the engine.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use serde_json::{Map, Value, json};
use shoal_actors::api::{ApiError, LocalState};
use shoal_agent::attach::{self, AttachRequest};
use shoal_model::{Attachment, AttachmentId, NetworkRequest, NodeId, SHORT_ID_LEN, TaskNetwork};
use shoal_runtime_docker as runtime;

use super::container_views::with_body;
use super::networks::{inspect_engine_network, reject_cluster_bridge};
use super::{network_instances, socket_mounts};
use crate::context::Context;
use crate::engine::identities::{engine_networks, may_have_instance};
use crate::engine::proxy::{self, EngineOf};
use crate::engine::{engines, remote};
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::{Query, escape};
use crate::lookup;

/// Timeout for inspecting a container on another node.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a worker waits for the managers' warnings about a new container.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of JSON values in a container's description.
const INSPECT_VALUES_MAX: usize = 200_000;

/// Identifies the engine that has a container, and the container's attachment ID.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Host {
    pub(crate) engine: EngineOf,
    /// The attachment ID of a cluster container. `None` for other containers, whose attachments
    /// get a random ID.
    pub(crate) attachment: Option<AttachmentId>,
}

impl Host {
    pub(crate) const LOCAL: Self = Self { engine: EngineOf::ThisNode, attachment: None };

    fn has_engine(self, context: &Context) -> bool {
        self.engine != EngineOf::ThisNode || context.server.engine.is_configured()
    }

    async fn attach(
        self,
        context: &Context,
        request: AttachRequest,
    ) -> Result<Vec<Arc<Attachment>>, ApiError> {
        match self.engine {
            EngineOf::ThisNode => context.api.attach(request).await,
            EngineOf::Node(node) | EngineOf::LogsOf(node) => context.api.attach_on(node, request).await,
        }
    }

    fn node(self, context: &Context) -> Option<NodeId> {
        match self.engine {
            EngineOf::ThisNode => context.api.local().node_id,
            EngineOf::Node(node) | EngineOf::LogsOf(node) => Some(node),
        }
    }

    async fn get(self, context: &Context, path: &str) -> Result<(StatusCode, Bytes), HttpError> {
        match self.engine {
            EngineOf::ThisNode => {
                context.server.engine.fetch(path).await.map(|(status, _, bytes)| (status, bytes))
            }
            EngineOf::Node(node) | EngineOf::LogsOf(node) => {
                let request = engines::request(Method::GET, path, Bytes::new())?;
                engines::fetch_within(context, node, request, INSPECT_TIMEOUT, body::BODY_BYTES_MAX).await
            }
        }
    }
}

/// The relevant fields of the engine's container inspect response.
struct Container {
    id: String,
    name: String,
    /// `None` unless the user set a hostname.
    hostname: Option<String>,
    is_task: bool,
    /// The whole response.
    description: Value,
}

impl Container {
    /// Returns the container's ID and name.
    fn names(&self) -> (String, String) {
        (self.id.clone(), self.name.clone())
    }

    /// Returns the container's endpoint settings in a network, or null if it is not connected.
    fn endpoint(&self, network: &str) -> &Value {
        &self.description["NetworkSettings"]["Networks"][network]
    }
}

/// Requests an attachment to the cluster networks among `networks`. Returns `None` if there are
/// none, in which case the engine handles the request.
async fn enter(
    context: &Context,
    host: Host,
    container: (String, String),
    networks: Vec<NetworkRequest>,
    addresses: Vec<IpAddr>,
) -> Result<Option<Arc<Attachment>>, HttpError> {
    if networks.is_empty() || !host.has_engine(context) || context.api.local().state != LocalState::Active {
        return Ok(None);
    }
    let id = host.attachment.unwrap_or_else(|| context.with_rng(|rng| AttachmentId::random(rng)));
    let names: Vec<String> = networks.iter().map(|wanted| wanted.network.clone()).collect();
    // A static address in an engine network must not depend on the managers.
    let addresses = if addresses.is_empty()
        || host.engine == EngineOf::ThisNode && are_engine_networks(context, &names).await
    {
        Vec::new()
    } else {
        release_removed_holders(context, host, &addresses).await;
        addresses
    };
    let request = AttachRequest::Attach { id, container, networks, addresses };
    let error = match host.attach(context, request).await {
        Ok(attachments) => return Ok(attachments.into_iter().next()),
        Err(error) => error,
    };
    // Without a manager, the names cannot be resolved in the cluster. Networks local to the engine
    // must keep working regardless.
    let unknown = error.is_transient() || matches!(error, ApiError::NotInCluster);
    if unknown && host.engine == EngineOf::ThisNode && are_engine_networks(context, &names).await {
        Ok(None)
    } else {
        Err(error.into())
    }
}

/// Releases the attachments of the host's removed containers that hold any of `addresses`. The node
/// does so by itself, but not before a script that replaces a container needs the address again.
async fn release_removed_holders(context: &Context, host: Host, addresses: &[IpAddr]) {
    for holder in host.attach(context, AttachRequest::List).await.unwrap_or_default() {
        let holds = holder.networks.iter().flat_map(|it| &it.addresses).any(|it| addresses.contains(it));
        let is_created = holds && !holder.container.is_empty();
        if is_created && matches!(inspect(context, host, &holder.container).await, Ok(None)) {
            leave(context, host, &holder, None).await;
        }
    }
}

/// Returns whether all `names` are engine networks that do not back a cluster network.
async fn are_engine_networks(context: &Context, names: &[String]) -> bool {
    for name in names {
        let Some(network) = inspect_engine_network(context, name).await else { return false };
        if network["Labels"].get(runtime::BRIDGE_LABEL).is_some() {
            return false;
        }
    }
    true
}

/// Releases an attachment made by [`enter`], or only its entry for `network`. On failure, it is
/// released when the node next reconciles its containers.
async fn leave(context: &Context, host: Host, attachment: &Attachment, network: Option<&TaskNetwork>) {
    let network = network.map(|membership| membership.network.id);
    if let Err(error) = host.attach(context, AttachRequest::Detach { id: attachment.id, network }).await {
        tracing::info!(%error, container = attachment.title(), "failed to release network attachment, will retry later");
    }
}

/// `POST /containers/create`
pub(crate) async fn create(
    context: &Arc<Context>,
    request: Request<Body>,
) -> Result<HttpResponse, HttpError> {
    let (parts, incoming) = request.into_parts();
    let mut bytes = body::read(incoming).await?;
    // Leave it to the engine to reject a malformed body.
    let mut wanted: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    runtime::json::fold_create_request(&mut wanted)?;
    let mut warnings = Vec::new();
    if let Some((replaced, warning)) = socket_mounts::replace(context, &wanted).await? {
        bytes = replaced.to_string().into();
        wanted = replaced;
        warnings.extend(warning);
    }
    let (networks, addresses) = (runtime::wanted(&wanted), runtime::wanted_addresses(&wanted));
    let name = Query::parse(parts.uri.query())?.get("name").unwrap_or_default().to_owned();
    let (Some(attachment), Value::Object(mut wanted)) =
        (enter(context, Host::LOCAL, (String::new(), name), networks, addresses).await?, wanted)
    else {
        return add_warnings(proxy::forward_read(context, parts, bytes).await?, warnings).await;
    };
    if let Err(problem) = runtime::attach_on_create(&mut wanted, &attachment) {
        leave(context, Host::LOCAL, &attachment, None).await;
        return Err(HttpError::field("NetworkingConfig.EndpointsConfig", problem));
    }
    let response = make(context, parts, Value::Object(wanted), &attachment).await?;
    if response.status().is_success() {
        warnings.extend(name_warnings(context, attachment.id).await);
    }
    add_warnings(response, warnings).await
}

/// Returns the warnings about a new container's names in cluster networks.
pub(crate) async fn name_warnings(context: &Context, id: AttachmentId) -> Vec<String> {
    if let Ok(state) = context.api.state() {
        return state.attachment(id).map(|it| attach::warnings(&state, it)).unwrap_or_default();
    }
    let response = tokio::time::timeout(WARNINGS_TIMEOUT, context.api.name_warnings(id)).await;
    response.ok().and_then(Result::ok).unwrap_or_default()
}

/// Adds warnings to the engine's response to a create request.
async fn add_warnings(response: HttpResponse, warnings: Vec<String>) -> Result<HttpResponse, HttpError> {
    if warnings.is_empty() || !response.status().is_success() {
        return Ok(response);
    }
    let (head, content) = response.into_parts();
    let bytes = body::collect(content, body::ENGINE_BYTES_MAX).await?;
    let mut created: Map<String, Value> = serde_json::from_slice(&bytes).unwrap_or_default();
    let own = created.get("Warnings").and_then(Value::as_array).cloned().unwrap_or_default();
    created.insert(
        "Warnings".to_owned(),
        own.into_iter().chain(warnings.into_iter().map(Value::from)).collect(),
    );
    Ok(with_body(head, body::full(Value::Object(created).to_string())))
}

/// Creates the container on the engine and reports its ID to the managers. If it is unknown
/// whether the container exists, the attachment is kept until the node next reconciles its
/// containers.
async fn make(
    context: &Arc<Context>,
    parts: Parts,
    wanted: Value,
    attachment: &Attachment,
) -> Result<HttpResponse, HttpError> {
    let response = proxy::forward_read(context, parts, wanted.to_string().into()).await?;
    if !response.status().is_success() {
        leave(context, Host::LOCAL, attachment, None).await;
        return Ok(response);
    }
    let (head, content) = response.into_parts();
    let bytes = body::collect(content, body::ENGINE_BYTES_MAX).await?;
    let response: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let id = response["Id"].as_str().unwrap_or_default();
    if let Err(error) = report_created(context, attachment, id).await {
        // Remove the container: the client sees the creation as failed, and the addresses may soon
        // be reassigned.
        if remove(context, id).await {
            leave(context, Host::LOCAL, attachment, None).await;
        }
        return Err(error);
    }
    Ok(Response::from_parts(head, body::full(bytes)))
}

/// Reports the ID and name of the attachment's container to the managers.
async fn report_created(context: &Context, attachment: &Attachment, id: &str) -> Result<(), HttpError> {
    let container = inspect(context, Host::LOCAL, id).await?;
    let container =
        container.ok_or_else(|| HttpError::conflict("the container was removed during the request"))?;
    context.api.attach(AttachRequest::Created { id: attachment.id, container: container.names() }).await?;
    Ok(())
}

/// Force-removes a container. Returns whether it is gone.
async fn remove(context: &Context, id: &str) -> bool {
    let request = Request::builder()
        .method(Method::DELETE)
        .uri(format!("/containers/{}?force=1&v=1", escape(id)))
        .header(hyper::header::HOST, "docker")
        .body(body::full(Bytes::new()));
    let Ok(request) = request else { return false };
    match context.server.engine.send(request).await {
        Ok(response) => response.status().is_success() || response.status() == StatusCode::NOT_FOUND,
        Err(error) => {
            tracing::warn!(id, %error, "failed to remove container after its network attachment failed");
            false
        }
    }
}

/// Inspects a container. Returns `None` if it does not exist.
async fn inspect(context: &Context, host: Host, name_or_id: &str) -> Result<Option<Container>, HttpError> {
    let (status, bytes) = host.get(context, &format!("/containers/{}/json", escape(name_or_id))).await?;
    if status == StatusCode::NOT_FOUND {
        return Ok(None);
    }
    let invalid = || {
        HttpError::internal(format!(
            "failed to inspect container {name_or_id}: unexpected engine response (status {status})"
        ))
    };
    let container: Value = remote::parse(&bytes, INSPECT_VALUES_MAX).unwrap_or_default();
    let text = |field: &str| container[field].as_str().map(ToOwned::to_owned).ok_or_else(invalid);
    Ok(Some(Container {
        id: text("Id")?,
        name: text("Name")?.trim_start_matches('/').to_owned(),
        hostname: runtime::hostname(&container),
        is_task: runtime::is_task(&container),
        description: container,
    }))
}

/// Parses a connect or disconnect request. A malformed body has no fields, and is left to the
/// engine to reject.
fn connect_request(bytes: &[u8]) -> Result<Map<String, Value>, HttpError> {
    let mut request = serde_json::from_slice(bytes).unwrap_or_default();
    runtime::json::fold_connect_request(&mut request)?;
    Ok(if let Value::Object(fields) = request { fields } else { Map::new() })
}

/// Inspects the container named in a connect or disconnect request. Returns `None` if the request is
/// left to the engine.
async fn container_of(
    context: &Context,
    host: Host,
    request: &Map<String, Value>,
) -> Result<Option<Container>, HttpError> {
    let name_or_id = request.get("Container").and_then(Value::as_str);
    let Some(name_or_id) = name_or_id.filter(|_| host.has_engine(context)) else { return Ok(None) };
    let Some(container) = inspect(context, host, name_or_id).await? else {
        // A forced disconnect removes an endpoint that has outlived its container.
        let is_forced =
            request.iter().any(|(key, value)| key.eq_ignore_ascii_case("Force") && *value == true);
        let missing = HttpError::not_found(format!("No such container: {name_or_id}"));
        return if is_forced { Ok(None) } else { Err(missing) };
    };
    // A network that cannot be restored must not prevent a forced disconnect.
    let _ = restore_networks(context, host, &container).await;
    Ok(Some(container))
}

/// Prepares a container for `POST /containers/{id}/start` or `restart`. Repeating a failed start would
/// be too late, because the engine then closes the container's streams and applies `--rm`.
pub(crate) async fn prepare_start(context: &Context, host: Host, name_or_id: &str) -> Result<(), HttpError> {
    let Some(node) = host.node(context).filter(|_| host.has_engine(context)) else { return Ok(()) };
    if context.api.state().is_ok_and(|state| state.attachments_of_node(node).next().is_none()) {
        return Ok(());
    }
    match inspect(context, host, name_or_id).await {
        Ok(Some(container)) => restore_networks(context, host, &container).await,
        // The engine reports the problem in its response to the start.
        _ => Ok(()),
    }
}

/// Restores the instances of a stopped container's cluster networks, which a prune on the engine's own
/// socket removes. The container remembers the ID of the old instance, so it is also connected again.
async fn restore_networks(context: &Context, host: Host, container: &Container) -> Result<(), HttpError> {
    let description = &container.description;
    if container.is_task || description["State"]["Running"] == true || !may_have_instance(description) {
        return Ok(());
    }
    let Ok((StatusCode::OK, listed)) = host.get(context, "/networks").await else { return Ok(()) };
    let listed: Vec<Value> = remote::parse(&listed, INSPECT_VALUES_MAX)?;
    let is_lost = |name: &&String| {
        // The ID is empty until the first start.
        let id = &container.endpoint(name)["NetworkID"];
        !listed.iter().any(|network| network["Name"] == **name && (*id == "" || network["Id"] == *id))
    };
    let connected = description["NetworkSettings"]["Networks"].as_object().into_iter().flat_map(Map::keys);
    let lost: Vec<&String> = connected.filter(is_lost).collect();
    if lost.is_empty() {
        return Ok(());
    }
    let Some(attachment) = attachment_of(context, host, container).await else { return Ok(()) };
    enter_again(context, host, container.names(), &attachment).await?;
    for name in lost {
        let Some(membership) = attachment_in(&attachment, name) else { continue };
        let settings =
            runtime::enter(container.endpoint(name).clone(), membership).map_err(HttpError::internal)?;
        let content = json!({"Container": container.id, "EndpointConfig": settings}).to_string();
        let path = format!("/networks/{}/connect", escape(name));
        // The engine replaces an endpoint whose network is gone.
        let request = engines::request(Method::POST, &path, content.into())?;
        let status = proxy::send_to(context, host.engine, request).await?.status();
        if !status.is_success() {
            tracing::warn!(%status, container = container.name, network = name, "failed to reconnect container");
        }
    }
    Ok(())
}

/// Repeats an attachment's request with the given container ID and name. The managers check the name,
/// and the node creates the instances that its engine lacks.
async fn enter_again(
    context: &Context,
    host: Host,
    container: (String, String),
    attachment: &Attachment,
) -> Result<(), HttpError> {
    let wanted = |membership: &TaskNetwork| NetworkRequest {
        network: membership.network.id.to_string(),
        aliases: Vec::new(),
    };
    enter(context, host, container, attachment.networks.iter().map(wanted).collect(), Vec::new())
        .await
        .map(drop)
}

/// Rewrites the request path to use `network`, the network's name on the engine.
fn renamed(parts: &mut Parts, network: &str, action: &str) -> Result<(), HttpError> {
    let path = parts.uri.path();
    let version = path.strip_prefix("/v").and_then(|rest| rest.split('/').next());
    let version = version.map(|version| format!("/v{version}")).unwrap_or_default();
    let uri = format!("{version}/networks/{}/{action}", escape(network));
    parts.uri = uri.parse().map_err(|_| HttpError::invalid(format!("invalid request path {uri:?}")))?;
    Ok(())
}

/// Fetches the container's attachment from the managers.
///
/// Also returns `None` if no manager is reachable. The engine then handles the request alone, and
/// the addresses of a disconnected container are released later.
async fn attachment_of(context: &Context, host: Host, container: &Container) -> Option<Arc<Attachment>> {
    let all = host.attach(context, AttachRequest::List).await.unwrap_or_default();
    all.into_iter().find(|attachment| attachment.container == container.id)
}

fn attachment_in<'a>(attachment: &'a Attachment, network: &str) -> Option<&'a TaskNetwork> {
    attachment.networks.iter().find(|membership| runtime::is_named(membership, network))
}

/// Returns the engine's name for `wanted`, if this node knows it as a cluster network.
async fn instance_name(context: &Context, host: Host, wanted: &str) -> Option<String> {
    let local = if host.engine == EngineOf::ThisNode { engine_networks(context).await } else { Vec::new() };
    if let Some(instance) = network_instances::find(&local, wanted) {
        return instance["Name"].as_str().map(ToOwned::to_owned);
    }
    let name = lookup::network(&context.api.state().ok()?, wanted).ok()?.spec.name.clone();
    // A shorter prefix could be the name of one of the engine's networks.
    (name == wanted || wanted.len() >= SHORT_ID_LEN).then_some(name)
}

/// Forwards a request for a non-cluster network to the engine.
async fn pass_on(
    context: &Arc<Context>,
    host: Host,
    parts: Parts,
    bytes: Bytes,
    network: &str,
) -> Result<HttpResponse, HttpError> {
    if host.engine == EngineOf::ThisNode {
        reject_cluster_bridge(context, network).await?;
    }
    proxy::forward_read_to(context, host.engine, parts, bytes).await
}

/// `POST /networks/{id}/connect`
pub(crate) async fn connect(
    context: &Arc<Context>,
    host: Host,
    request: Request<Body>,
    network: &str,
) -> Result<HttpResponse, HttpError> {
    let (mut parts, incoming) = request.into_parts();
    let bytes = body::read(incoming).await?;
    let mut wanted = connect_request(&bytes)?;
    let settings = wanted.remove("EndpointConfig").unwrap_or_default();
    let aliases = runtime::aliases(&settings);
    let Some(container) = container_of(context, host, &wanted).await? else {
        return pass_on(context, host, parts, bytes, network).await;
    };
    let known = attachment_of(context, host, &container).await;
    if let Some(membership) = known.as_ref().and_then(|known| attachment_in(known, network)) {
        // Already connected. Let the engine return its own error.
        renamed(&mut parts, &membership.network.name, "connect")?;
        return proxy::forward_read_to(context, host.engine, parts, bytes).await;
    }
    let aliases = aliases.into_iter().chain(container.hostname.clone()).collect();
    let requested = NetworkRequest { network: network.to_owned(), aliases };
    let addresses = runtime::static_addresses(&settings);
    let Some(attachment) = enter(context, host, container.names(), vec![requested], addresses).await? else {
        return pass_on(context, host, parts, bytes, network).await;
    };
    let membership = attachment_in(&attachment, network);
    let membership = membership.ok_or_else(|| {
        HttpError::internal(format!("failed to attach to network {network}: no address was allocated"))
    })?;
    let response = if container.is_task {
        let problem = format!("{} is a task: update its service with --network-add", container.name);
        Err(HttpError::forbidden(problem))
    } else {
        match runtime::enter(settings, membership) {
            Ok(settings) => {
                wanted.insert("EndpointConfig".to_owned(), settings);
                renamed(&mut parts, &membership.network.name, "connect")?;
                proxy::forward_read_to(context, host.engine, parts, Value::Object(wanted).to_string().into())
                    .await
            }
            Err(why) => Err(HttpError::field("EndpointConfig", why)),
        }
    };
    // After a transport error the container may be connected, so keep the attachment until the node
    // reconciles its containers.
    if response
        .as_ref()
        .map_or_else(|rejected| rejected.status.is_client_error(), |a| !a.status().is_success())
    {
        leave(context, host, &attachment, Some(membership)).await;
    } else if let Err(error) =
        host.attach(context, AttachRequest::Created { id: attachment.id, container: container.names() }).await
    {
        // The report makes the node reload the container's links. It is needed because connecting a
        // stopped container causes no engine event.
        tracing::info!(%error, container = attachment.title(), "failed to report connected container");
    }
    response
}

/// `POST /networks/{id}/disconnect`
pub(crate) async fn disconnect(
    context: &Arc<Context>,
    host: Host,
    request: Request<Body>,
    network: &str,
) -> Result<HttpResponse, HttpError> {
    let (mut parts, incoming) = request.into_parts();
    let bytes = body::read(incoming).await?;
    let wanted = connect_request(&bytes)?;
    let Some(container) = container_of(context, host, &wanted).await?.filter(|it| !it.is_task) else {
        return pass_on(context, host, parts, bytes, network).await;
    };
    let attachment = attachment_of(context, host, &container).await;
    let membership = attachment.as_ref().and_then(|attachment| attachment_in(attachment, network));
    let (Some(attachment), Some(membership)) = (&attachment, membership) else {
        if let Some(name) = instance_name(context, host, network).await {
            // The engine may have no instance, and would then report that the network does not exist.
            if container.endpoint(&name).is_null() {
                let problem = format!("container {} is not connected to network {name}", container.id);
                return Err(HttpError::internal(problem));
            }
            renamed(&mut parts, &name, "disconnect")?;
        }
        return proxy::forward_read_to(context, host.engine, parts, bytes).await;
    };
    renamed(&mut parts, &membership.network.name, "disconnect")?;
    let response = proxy::forward_read_to(context, host.engine, parts, bytes).await?;
    if response.status().is_success() {
        leave(context, host, attachment, Some(membership)).await;
    }
    Ok(response)
}

/// `POST /containers/{id}/rename?name`
pub(crate) async fn rename(
    context: &Arc<Context>,
    host: Host,
    request: Request<Body>,
    name_or_id: &str,
) -> Result<HttpResponse, HttpError> {
    let name =
        Query::parse(request.uri().query())?.get("name").map(|name| name.trim_start_matches('/').to_owned());
    let container = if host.has_engine(context) { inspect(context, host, name_or_id).await? } else { None };
    let attachment = match &container {
        Some(container) => attachment_of(context, host, container).await,
        None => None,
    };
    // Skip the managers if no name is given or the container is not attached to a cluster network.
    let (Some(name), Some(container), Some(attachment)) = (name, container, attachment) else {
        return proxy::forward_to(context, host.engine, request).await;
    };
    // Check with the managers first. They reject a name that a deployer's service has claimed.
    enter_again(context, host, (container.id.clone(), name), &attachment).await?;
    let response = proxy::forward_to(context, host.engine, request).await;
    if !response.as_ref().is_ok_and(|response| response.status().is_success())
        && let Err(error) = host
            .attach(context, AttachRequest::Created { id: attachment.id, container: container.names() })
            .await
    {
        tracing::info!(%error, container = attachment.title(), "failed to restore container name after failed rename, will retry later");
    }
    response
}
