//! Turns a create request into a pending cluster container, by resolving the image, networks,
//! volumes and containers that it refers to.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde_json::{Map, Value, json};
use shoal_model::limits::SERVICE_BYTES_MAX;
use shoal_model::{
    ClusterContainer, ClusterContainerSpec, ClusterVolume, ContainerId, CreateRequest, Expression,
    ExpressionKind, Node, NodeId, NodeRestriction, Platform, PortConfig, Reference, ResolvedImage, Resources,
    RestrictionCause, Secret,
};
use shoal_state::store::State;

use super::find::find;
use super::json::{self, items, text};
use super::settings::{self, Storage};
use super::{addresses, socket};
use crate::cluster::{images, networks, volumes};
use crate::context::Context;
use crate::engine::engines::{self, LIST_TIMEOUT};
use crate::engine::fleet::{is_manager, silent_manager};
use crate::engine::remote;
use crate::http::error::HttpError;
use crate::http::path::ApiVersion;
use crate::http::query::{Query, escape};
use crate::lookup;

/// Maximum number of volumes, networks or containers that a request refers to. Resolving each
/// reference may take a request to every node.
const REFERENCES_MAX: usize = 128;
/// Maximum number of exposed ports that are taken from a worker's image.
const WORKER_PORTS_MAX: usize = 64;
/// Maximum number of JSON values in an image's description.
const IMAGE_VALUES_MAX: usize = 20_000;

/// A container that is ready to be scheduled.
pub(super) struct Draft {
    /// `None` if the client did not specify a name.
    pub(super) name: Option<String>,
    pub(super) spec: ClusterContainerSpec,
    pub(super) ports: Vec<PortConfig>,
    /// The volumes that the cluster does not have yet.
    pub(super) volumes: Vec<ClusterVolume>,
    pub(super) request: CreateRequest,
    /// Warnings about differences between the container and the client's request.
    pub(super) warnings: Vec<String>,
}

impl Draft {
    /// Validates a create request and resolves its references. If no node has the image, the draft
    /// gets an image restriction that excludes every node.
    pub(super) async fn new(
        context: &Context,
        state: &State,
        version: Option<ApiVersion>,
        query: &Query,
        bytes: &[u8],
    ) -> Result<Self, HttpError> {
        let name = query.get("name").map(settings::container_name).transpose()?.map(str::to_owned);
        let mut body = json::create_request(bytes)?;
        let image = text(&body["Image"]).to_owned();
        if image.is_empty() {
            return Err(HttpError::field("Image", "missing required field: expected an image name"));
        }
        let (directives, labels) = settings::directives(&mut body)?;
        let is_client = !has_constraint(&directives.expressions)
            && socket::admit_client(
                &mut body["HostConfig"],
                name.as_deref(),
                &context.server.cluster_sockets,
            );
        let requested = body["HostConfig"].clone();
        let of_privileges =
            is_client.then(|| socket::drop_privileges(state, &mut body["HostConfig"])).flatten();
        let spec = ClusterContainerSpec {
            image,
            service_environment: settings::service_environment(state, &body, &labels)?,
            labels,
            expressions: directives.expressions,
            permissions: settings::permissions(state, &body["HostConfig"])?,
            resources: settings::resources(state, &mut body["HostConfig"], &Resources::default()),
            ..ClusterContainerSpec::default()
        };
        let mut resolver =
            Resolver { context, state, spec, body, is_rescheduled: directives.reschedule, warning: None };
        let exposed = resolver.image().await?;
        let ports = settings::ports(&mut resolver.body, &exposed)?;
        resolver.image_affinities().await;
        resolver.networks().await.map_err(not_a_missing_image)?;
        resolver.dependencies().await.map_err(not_a_missing_image)?;
        let volumes = resolver.storage(is_client).await?;
        let Resolver { mut spec, body, warning, .. } = resolver;
        spec.requested_settings = settings::rewritten(&requested, &body["HostConfig"], &ports)?;
        let request = CreateRequest {
            api_version: version.map(|version| version.to_string()).unwrap_or_default(),
            platform: query.get("platform").unwrap_or_default().to_owned(),
            body: Secret(body.to_string().into_bytes()),
        };
        if (directives.reschedule || !volumes.is_empty()) && request.body.0.len() > SERVICE_BYTES_MAX {
            return Err(HttpError::too_large(SERVICE_BYTES_MAX));
        }
        spec.reschedule_request = directives.reschedule.then(|| request.clone());
        let warnings = warning.into_iter().chain(of_privileges).collect();
        Ok(Self { name, spec, ports, volumes, request, warnings })
    }

    /// Returns a pending record with a new ID.
    pub(super) fn container(&self, context: &Context, name: String) -> ClusterContainer {
        let id = context.with_rng(|rng| ContainerId::random(rng));
        let (spec, ports) = (Arc::new(self.spec.clone()), self.ports.clone());
        ClusterContainer { id, name, spec, ports, ..ClusterContainer::default() }
    }

    /// Returns the nodes that have the image. Returns `None` if a manager has it, because any node
    /// can then get a copy.
    pub(super) fn image_holders(&self) -> Option<&BTreeSet<NodeId>> {
        self.spec.restrictions.iter().find(|it| it.cause == RestrictionCause::Image).map(|it| &it.nodes)
    }

    /// Keeps the container away from a node that has failed to create it.
    pub(super) fn avoid(&mut self, state: &State, failed: NodeId) {
        let nodes = state.nodes().map(|node| node.id).filter(|node| *node != failed).collect();
        self.spec.restrictions.push(NodeRestriction { cause: RestrictionCause::FailedCreate, nodes });
    }

    /// Changes the draft as if the client had pulled the image.
    pub(super) fn assume_pulled(&mut self) {
        self.spec.restrictions.retain(|restriction| restriction.cause != RestrictionCause::Image);
    }
}

struct Resolver<'a> {
    context: &'a Context,
    state: &'a State,
    spec: ClusterContainerSpec,
    body: Value,
    is_rescheduled: bool,
    warning: Option<String>,
}

/// Turns a 404 into a 400, because clients respond to any 404 by pulling the image.
fn not_a_missing_image(error: HttpError) -> HttpError {
    if error.status == StatusCode::NOT_FOUND { HttpError::invalid(error.message) } else { error }
}

fn check_count(count: usize, kind: &str) -> Result<(), HttpError> {
    if count > REFERENCES_MAX {
        return Err(HttpError::invalid(format!("too many {kind}: expected at most {REFERENCES_MAX}")));
    }
    Ok(())
}

/// Returns whether the client has selected nodes with a hard constraint.
fn has_constraint(expressions: &[Expression]) -> bool {
    expressions.iter().any(|it| it.kind == ExpressionKind::Constraint && !it.is_soft)
}

fn exposed_ports(image: &Value) -> impl Iterator<Item = String> {
    image["Config"]["ExposedPorts"].as_object().into_iter().flat_map(Map::keys).cloned()
}

fn has_several_platforms(state: &State) -> bool {
    let mut platforms = state.nodes().filter_map(|node| Some(&node.description.as_ref()?.platform));
    platforms.next().is_some_and(|first| platforms.any(|other| other != first))
}

/// Splits a link into the container and its alias. Inspect shows links as `/db:/web/alias`.
fn split_link(link: &str) -> (&str, &str) {
    let (container, alias) = link.split_once(':').unwrap_or((link, link));
    (container.trim_start_matches('/'), alias.rsplit('/').next().unwrap_or(alias))
}

impl Resolver<'_> {
    fn restrict(&mut self, cause: RestrictionCause, nodes: impl IntoIterator<Item = NodeId>) {
        self.spec.restrictions.push(NodeRestriction { cause, nodes: nodes.into_iter().collect() });
    }

    /// Resolves the image. Returns its exposed ports if the request needs them.
    async fn image(&mut self) -> Result<Vec<String>, HttpError> {
        let needs_ports = settings::uses_exposed_ports(&self.body);
        if let Some((image, warning)) =
            images::newest::find(self.context, self.state, &self.spec.image).await?
        {
            self.warning = warning;
            self.spec.resolved_image = Some(ResolvedImage::Engine(image));
            if !needs_ports && !has_several_platforms(self.state) {
                return Ok(Vec::new());
            }
            let target = format!("/images/{}/json", image.id);
            let reply = engines::fetch(self.context, image.node, Method::GET, &target, Bytes::new()).await?;
            let (StatusCode::OK, bytes) = reply else { return Err(no_such_image(&self.spec.image)) };
            let image: Value = remote::parse(&bytes, IMAGE_VALUES_MAX)?;
            let [os, architecture] = ["Os", "Architecture"].map(|field| text(&image[field]).to_owned());
            self.spec.platform = (!architecture.is_empty()).then_some(Platform { os, architecture });
            return Ok(exposed_ports(&image).filter(|_| needs_ports).collect());
        }
        self.image_on_workers(needs_ports).await
    }

    /// Restricts the container to the nodes that claim to have its image, which is never copied to
    /// other nodes. Returns the image's exposed ports if `needs_ports` is set.
    async fn image_on_workers(&mut self, needs_ports: bool) -> Result<Vec<String>, HttpError> {
        let name = self.spec.image.clone();
        let target = format!("/images/{}/json", escape(&Reference::parse(&name).exact()));
        let replies = engines::gather(self.context, self.state, Method::GET, &target, LIST_TIMEOUT).await;
        let silent = silent_manager(&replies).filter(|_| !self.is_constrained()).cloned();
        let parse = |(node, reply): (_, engines::Reply)| match reply {
            Ok((StatusCode::OK, bytes)) => Some((node, remote::parse(&bytes, IMAGE_VALUES_MAX).ok()?)),
            _ => None,
        };
        let mut holders: Vec<(Arc<Node>, Value)> = replies.into_iter().filter_map(parse).collect();
        if holders.iter().any(|(node, _)| is_manager(node)) {
            // The first lookup has missed this manager.
            holders.retain(|(node, _)| is_manager(node));
        } else if let Some((worker, _)) = holders.first() {
            if let Some(manager) = silent {
                return Err(HttpError::unavailable(format!(
                    "failed to find image {name}: manager {} did not respond; pull the image, or accept \
                     a worker's copy with constraint:node=={}",
                    manager.name(),
                    worker.id
                )));
            }
            self.warning = (!self.is_constrained()).then(|| {
                format!("image {name} exists only on workers: using an unverified copy; pull or build it")
            });
        }
        self.restrict(RestrictionCause::Image, holders.iter().map(|(node, _)| node.id));
        let exposed = holders.iter().flat_map(|(_, image)| exposed_ports(image).take(WORKER_PORTS_MAX));
        Ok(exposed.filter(|_| needs_ports).collect())
    }

    fn is_constrained(&self) -> bool {
        has_constraint(&self.spec.expressions)
    }

    async fn image_affinities(&mut self) {
        for expression in self.spec.expressions.clone().into_iter().filter(|it| it.is_image_affinity()) {
            let holders = images::holders(self.context, self.state, &expression).await;
            let nodes = self.state.nodes().map(|node| node.id);
            let passing: Vec<_> = nodes.filter(|node| expression.passes(holders.contains(node))).collect();
            self.restrict(RestrictionCause::ImageAffinity(expression), passing);
        }
    }

    /// Checks that the networks exist, and pins the container to the node of any node-local network
    /// that it uses.
    async fn networks(&mut self) -> Result<(), HttpError> {
        let wanted = shoal_runtime_docker::wanted(&self.body);
        check_count(wanted.len(), "networks")?;
        for network in wanted.into_iter().map(|wanted| wanted.network) {
            let overlay = lookup::network(self.state, &network).ok();
            let is_exact =
                overlay.as_ref().is_some_and(|it| it.spec.name == network || it.id.to_string() == network);
            let local =
                if is_exact { None } else { networks::locate(self.context, self.state, &network).await? };
            let name = match (local, overlay) {
                (Some((node, _)), _) => {
                    self.restrict(RestrictionCause::Network(network.clone()), [node]);
                    network.rsplit('/').next().unwrap_or(&network).to_owned()
                }
                (None, Some(overlay)) => {
                    let endpoints = self.body.pointer_mut("/NetworkingConfig/EndpointsConfig");
                    if let Some(endpoint) = endpoints.and_then(|endpoints| endpoints.get_mut(&network)) {
                        addresses::take(endpoint, &overlay, &mut self.spec.addresses)?;
                    }
                    overlay.spec.name.clone()
                }
                (None, None) => return Err(HttpError::not_found(format!("network {network} not found"))),
            };
            if self.body["HostConfig"]["NetworkMode"] == network {
                self.body["HostConfig"]["NetworkMode"] = json!(name);
            }
            if let Some(Value::Object(endpoints)) = self.body.pointer_mut("/NetworkingConfig/EndpointsConfig")
                && let Some(mut endpoint) = endpoints.remove(&network)
            {
                // Remove the cluster's network ID. The engine would prefer it to the name, but
                // knows an overlay only by the ID of its local bridge.
                endpoint.as_object_mut().and_then(|endpoint| endpoint.remove("NetworkID"));
                endpoints.insert(name, endpoint);
            }
        }
        Ok(())
    }

    /// Requires the container to run on the same node as the containers whose namespaces, volumes
    /// or legacy links it uses.
    async fn dependencies(&mut self) -> Result<(), HttpError> {
        let mut host = self.body["HostConfig"].take();
        check_count(items(&host["VolumesFrom"]).chain(items(&host["Links"])).count(), "linked containers")?;
        for field in ["NetworkMode", "PidMode", "IpcMode"] {
            if let Some(other) = text(&host[field]).strip_prefix("container:") {
                host[field] = json!(format!("container:{}", self.depend_on(other).await?));
            }
        }
        for from in json::items_mut(&mut host, "VolumesFrom") {
            let (other, mode) = text(from).split_at(text(from).find(':').unwrap_or_else(|| text(from).len()));
            *from = json!(format!("{}{mode}", self.depend_on(other).await?));
        }
        // Links require the same node only on the default bridge. In other networks, a link is just
        // a DNS alias.
        if matches!(text(&host["NetworkMode"]), "" | "default" | "bridge") {
            for link in json::items_mut(&mut host, "Links") {
                let (other, alias) = split_link(text(link));
                let other = self.depend_on(other).await.map_err(|error| match error.status {
                    StatusCode::NOT_FOUND => {
                        HttpError::invalid(format!("could not get container for {other}: {error}"))
                    }
                    _ => error,
                })?;
                *link = json!(format!("{other}:{alias}"));
            }
        }
        self.body["HostConfig"] = host;
        Ok(())
    }

    /// Adds a dependency on the container `wanted`. Returns a name or ID by which the engine knows
    /// that container.
    async fn depend_on(&mut self, wanted: &str) -> Result<String, HttpError> {
        let found = find(self.context, wanted).await?;
        let node = found.existing_node()?;
        match &found.record {
            Some(record) if self.spec.dependencies.contains(&record.id) => {}
            Some(record) => self.spec.dependencies.push(record.id),
            None => self.restrict(RestrictionCause::Dependency(found.name.clone()), [node]),
        }
        // Rescheduling changes a container's ID but not its name.
        Ok(if self.is_rescheduled || wanted == found.name { found.name } else { found.id })
    }

    /// Resolves the mounts. Returns the volumes to record. `is_client` is true if the only mount
    /// is the cluster socket.
    async fn storage(&mut self, is_client: bool) -> Result<Vec<ClusterVolume>, HttpError> {
        let storage = Storage::of(&self.body["HostConfig"])?;
        check_count(storage.volumes.len(), "volumes")?;
        self.spec.has_writable_mount = storage.is_writable;
        if let Some(path) = storage.host_path.filter(|_| !self.is_constrained()) {
            let cause = if is_client { RestrictionCause::ClusterSocket } else { RestrictionCause::BindMount };
            self.restrict(cause(path), self.context.api.local().node_id);
        }
        let (recorded, unknown): (Vec<_>, Vec<_>) =
            storage.volumes.into_values().partition(|it| self.state.cluster_volume(&it.name).is_some());
        self.spec.volumes.extend(recorded.into_iter().map(|volume| volume.name));
        // Image and volume restrictions come from the nodes' reports, not from the client.
        let is_chosen = |cause: &_| !matches!(cause, RestrictionCause::Image | RestrictionCause::Volume(_));
        let selects_node = self.spec.expressions.iter().any(|it| !it.is_soft)
            || !self.spec.dependencies.is_empty()
            || self.spec.restrictions.iter().any(|it| it.nodes.len() == 1 && is_chosen(&it.cause));
        let mut new = Vec::new();
        for volume in unknown {
            let holders = volumes::holders(self.context, self.state, &volume.name, selects_node).await?;
            if holders.is_empty() {
                self.spec.volumes.push(volume.name.clone());
                new.push(volume);
            } else {
                self.restrict(RestrictionCause::Volume(volume.name), holders);
            }
        }
        Ok(new)
    }
}

/// The error that makes clients pull the image.
pub(super) fn no_such_image(name: &str) -> HttpError {
    HttpError::not_found(format!("No such image: {}", Reference::parse(name).exact()))
}
