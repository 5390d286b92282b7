//! The requests that deploy a stack. All are prepared and validated before the first is sent.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_api_types::v1::PlanResponse;
use shoal_api_types::{self as types, ServiceSpec, Swarm};
use shoal_model::labels::ALLOW;

use crate::api::{Request, Transport, WithJson, decode, dry_run, encode, forecast, get, get_list};
use crate::compose::{
    ComposeError, Content, ContentSource, Host, Kind, Location, Network, Project, Service, blocked_by_cycles,
    familiar_image,
};
use crate::json::{edit_list, number, put, text};
use crate::objects::list_in_stack;
use crate::versions::{Origin, Step, Version};
use crate::{Cause, Error, Result, placement, references, versions};

const IMAGE: &str = "/TaskTemplate/ContainerSpec/Image";
/// One base64-encoded byte, sent instead of secret or config data in dry runs.
const PLACEHOLDER_DATA: &str = "eA==";

/// The versions of secrets and configs, by their keys in the stack file.
pub type Versions = BTreeMap<(Kind, String), Version>;

/// A service as it exists in the cluster.
pub type Deployed = WithJson<types::Service>;

/// All changes of a deployment. They are applied in the order of the fields.
pub struct Changes {
    /// Networks that do not exist yet.
    pub networks: Vec<(Network, Request)>,
    pub contents: Vec<(Content, Step)>,
    /// Services that are removed because the file omits them, with their names.
    pub removals: Vec<(String, Request)>,
    pub services: Vec<Service>,
    /// The stack's services before the deployment, by name.
    pub existing: BTreeMap<String, Deployed>,
}

impl Changes {
    /// Compares the project with the cluster. Writes nothing. With `prune`, the deployment removes
    /// the stack's services that are not in the project.
    pub async fn prepare(api: &dyn Transport, stack: &str, project: Project, prune: bool) -> Result<Self> {
        let Project { mut services, networks, contents, host, .. } = project;
        let existing: Vec<Deployed> = list_in_stack(api, "/services?", stack).await?;
        let existing: BTreeMap<String, Deployed> =
            existing.into_iter().map(|it| (it.name().to_owned(), it)).collect();
        drop_forbidden_host_access(api, &mut services).await?;
        // Deploy services that publish new ports last, because a port can move to another service
        // only after its owner has released it.
        services.sort_by_cached_key(|service| {
            let before = existing.get(&service.name).map(|it| published_ports(it.spec_json()));
            !published_ports(&service.spec).is_subset(&before.unwrap_or_default())
        });
        let removals = existing
            .iter()
            .filter(|(name, _)| prune && !services.iter().any(|service| service.name == **name))
            .map(|(name, it)| (name.clone(), Request::delete(format!("/services/{}", encode(it.id())))))
            .collect();
        let networks = new_networks(api, stack, networks).await?;
        let contents = content_steps(api, host, contents).await?;
        Ok(Self { networks, contents, removals, services, existing })
    }

    /// Returns the keys of the services that must release a port before `service` can publish it.
    pub fn port_owners<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a String> {
        let wanted = published_ports(&service.spec);
        let frees_port = move |other: &&Service| {
            let Some(before) = self.existing.get(&other.name) else { return false };
            !(&published_ports(before.spec_json()) - &published_ports(&other.spec)).is_disjoint(&wanted)
        };
        self.services.iter().filter(frees_port).map(|other| &other.key)
    }

    /// Rejects a deployment in which a service takes over a port from one that depends on it.
    pub fn check_order(&self) -> Result {
        let waits =
            self.services.iter().map(|it| (&it.key, it.needs.keys().chain(self.port_owners(it)).collect()));
        let blocked = blocked_by_cycles(waits.collect());
        let mut blocked = self.services.iter().filter(|service| blocked.contains(&service.key));
        let Some((service, owner)) = blocked.find_map(|it| Some((it, self.port_owners(it).next()?))) else {
            return Ok(());
        };
        let problem = format!(
            "Spec.EndpointSpec.Ports: a port is still published by {owner}, which waits for this service \
             through depends_on. Remove the dependency, or deploy once with --detach"
        );
        Err(Error::conflict(service.rejection(&problem)))
    }

    /// Builds the request that creates a service, or updates it if it exists as `before`.
    pub fn service_request(
        &self,
        service: &Service,
        before: Option<&Deployed>,
        versions: &Versions,
    ) -> Request {
        let mut spec = service.spec.clone();
        for kind in [Kind::Secret, Kind::Config] {
            let grants = service.grants.iter().filter(|grant| grant.kind == kind).filter_map(|grant| {
                let (content, _) =
                    self.contents.iter().find(|(it, _)| it.kind == kind && it.key == grant.key)?;
                let version = versions.get(&(kind, grant.key.clone()))?;
                Some(versions::grant(kind.noun(), &content.name, version, &grant.file))
            });
            edit_list(&mut spec, references::names(kind.noun()).list, |list| list.extend(grants));
        }
        let path = match before {
            None => "/services/create".to_owned(),
            Some(before) => {
                keep_unmanaged_fields(&mut spec, before.spec(), service.specifies_replicas);
                let version = before.version_index();
                let id = encode(before.id());
                format!("/services/{id}/update?version={version}&resolveImage=always&ifChanged=true")
            }
        };
        Request { registry_auth: service.registry_auth.clone(), ..Request::post(path, spec) }
    }

    /// Validates all requests in a dry run and reports every rejection with its file and line.
    pub async fn validate(&self, api: &dyn Transport) -> Result {
        self.validate_with(api, rand::random()).await.map(drop)
    }

    /// Validates the deployment and predicts its effects. The returned plan applies it, and the
    /// `extra` requests, as one atomic change. A plan cannot follow the order of `depends_on`.
    pub async fn plan(&self, api: &dyn Transport, extra: Vec<Request>) -> Result<PlanResponse> {
        let seed = rand::random();
        let services = self.validate_with(api, seed).await?;
        // With the same order and seed as in the validation, new secrets and configs get the IDs that
        // the services refer to.
        let mut requests: Vec<Request> = self.networks.iter().map(|(_, request)| request.clone()).collect();
        requests.extend(self.contents.iter().filter_map(|(_, step)| match step {
            Step::Create(request) => Some(request.clone()),
            Step::Keep { relabel, .. } => relabel.clone(),
        }));
        requests.extend(self.removals.iter().map(|(_, request)| request.clone()));
        requests.extend(services.into_iter().chain(extra));
        forecast(api, seed, &requests).await
    }

    /// Removes the versions of the stack's secrets and configs that the deployment made unnecessary.
    pub async fn prune_versions(&self, api: &dyn Transport) -> Result {
        let services = get_list(api, "/services").await?;
        for (content, _) in &self.contents {
            if content.source != ContentSource::External {
                versions::prune(api, content.kind.noun(), &content.name, &services).await?;
            }
        }
        Ok(())
    }

    /// Returns the validated requests for the services.
    async fn validate_with(&self, api: &dyn Transport, seed: u64) -> Result<Vec<Request>> {
        let mut rejections = Rejections::default();
        let mut setup: Vec<Request> = self.networks.iter().map(|(_, request)| request.clone()).collect();
        for (content, step) in &self.contents {
            let Step::Create(request) = step else { continue };
            // Validate each item's data separately, because the total may exceed the request size
            // limit.
            for response in dry_run(api, seed, std::slice::from_ref(request)).await? {
                rejections.record(response, |problem| content.location.error(problem));
            }
            let mut request = request.clone();
            put(&mut request.body, "Data", PLACEHOLDER_DATA);
            setup.push(request);
        }
        rejections.finish()?;

        // Services refer to secrets and configs by ID, so an initial dry run has to produce the
        // IDs.
        let mut responses = dry_run(api, seed, &setup).await?.into_iter();
        for ((network, _), response) in self.networks.iter().zip(&mut responses) {
            rejections.record(response, |problem| network.location.error(problem));
        }
        let mut versions = Versions::new();
        for (content, step) in &self.contents {
            let version = match step {
                Step::Keep { version, .. } => Some(version.clone()),
                Step::Create(request) => responses
                    .next()
                    .and_then(|response| {
                        rejections.record(response, |problem| content.location.error(problem))
                    })
                    .map(|response| versions::created(request, &response))
                    .transpose()?,
            };
            versions.extend(version.map(|version| ((content.kind, content.key.clone()), version)));
        }
        rejections.finish()?;

        setup.extend(self.removals.iter().map(|(_, request)| request.clone()));
        let request = |it: &Service| self.service_request(it, self.existing.get(&it.name), &versions);
        let requests: Vec<Request> = self.services.iter().map(request).collect();
        let mut responses = dry_run(api, seed, &[&setup[..], &requests].concat()).await?.into_iter();
        for response in responses.by_ref().take(setup.len()) {
            response?;
        }
        for (service, response) in self.services.iter().zip(responses) {
            rejections.record(response, |problem| service.rejection(problem));
        }
        rejections.finish().map(|()| requests)
    }
}

#[derive(Default)]
struct Rejections {
    errors: Vec<ComposeError>,
    cause: Cause,
}

impl Rejections {
    fn record(
        &mut self,
        response: Result<Value>,
        locate: impl FnOnce(&str) -> ComposeError,
    ) -> Option<Value> {
        let error = match response {
            Ok(body) => return Some(body),
            Err(error) => error,
        };
        self.cause = self.cause.max(error.file_cause());
        self.errors.push(locate(&error.to_string()));
        None
    }

    fn finish(&self) -> Result {
        if self.errors.is_empty() {
            return Ok(());
        }
        Err(Error::File { errors: self.errors.clone(), cause: self.cause })
    }
}

/// Copies into `spec` the fields of the deployed spec `before` that the stack file does not
/// control.
fn keep_unmanaged_fields(spec: &mut Value, before: &ServiceSpec, specifies_replicas: bool) {
    if !specifies_replicas
        && let Some(replicas) = before.replicas()
        && spec.pointer("/Mode/Replicated").is_some()
    {
        put(spec, "Mode/Replicated/Replicas", replicas);
    }
    if let Some(forced) = before.force_update() {
        put(spec, "TaskTemplate/ForceUpdate", forced);
    }
    // Other clients may not normalize image names. Keep the deployed spelling, because changing it
    // would restart the tasks.
    if familiar_image(before.image()) == text(spec, IMAGE) {
        put(spec, &IMAGE[1..], before.image());
    }
}

fn published_ports(spec: &Value) -> BTreeSet<u64> {
    placement::ports(spec).iter().filter_map(|port| number(port, "/PublishedPort")).collect()
}

/// Removes host access such as `privileged` from the services, with a warning, unless the cluster
/// allows it.
async fn drop_forbidden_host_access(api: &dyn Transport, services: &mut [Service]) -> Result {
    if services.iter().all(|service| service.host_access.is_empty()) {
        return Ok(());
    }
    let cluster: Swarm = get(api, "/swarm").await?;
    let allowed = cluster.spec.labels().get(ALLOW.key).map_or("", String::as_str);
    let allowed: Vec<&str> = allowed.split(',').map(str::trim).collect();
    for warning in services.iter_mut().flat_map(|service| service.restrict_host_access(&allowed)) {
        api.warn(warning);
    }
    Ok(())
}

async fn new_networks(
    api: &dyn Transport,
    stack: &str,
    wanted: Vec<Network>,
) -> Result<Vec<(Network, Request)>> {
    let existing: Vec<types::Network> = list_in_stack(api, "/networks?", stack).await?;
    let mut new = Vec::new();
    for network in wanted {
        let name = &network.name;
        match (&network.body, existing.iter().find(|it| it.name() == name)) {
            (Some(body), None) => {
                let request = Request::post("/networks/create", body.clone());
                new.push((network, request));
            }
            (Some(body), Some(existing)) if network_differs(&decode(body)?, existing) => {
                let problem = "the existing network has other settings and is kept: remove the stack \
                               and deploy it again to apply them";
                api.warn(network.location.error(problem).to_string());
            }
            (Some(_), Some(_)) => {}
            // These networks are predefined on every Docker engine.
            (None, _) if matches!(name.as_str(), "host" | "bridge" | "none") => {}
            (None, _) => match get::<Value>(api, &format!("/networks/{}", encode(name))).await {
                Err(Error::Rejected { status: 404, .. }) => {
                    let problem = format!(
                        "external network {name} not found: create it with `shoal network create {name}`"
                    );
                    return Err(Error::conflict(network.location.error(problem)));
                }
                found => drop(found.map_err(|error| locate(error, &network.location))?),
            },
        }
    }
    Ok(new)
}

/// Attributes a missing object or a missing permission to a key of the stack file.
fn locate(error: Error, location: &Location) -> Error {
    let cause = error.file_cause();
    match error {
        Error::Failed(message) | Error::Rejected { status: 403, message } => {
            Error::File { errors: vec![location.error(message)], cause }
        }
        other => other,
    }
}

fn network_differs(wanted: &types::Network, existing: &types::Network) -> bool {
    let flags = |it: &types::Network| (it.is_attachable(), it.is_internal(), it.has_ipv6());
    let has_subnet = |subnet: &str| existing.subnets().iter().any(|it| it.subnet() == subnet);
    flags(wanted) != flags(existing) || !wanted.subnets().iter().all(|it| has_subnet(it.subnet()))
}

async fn content_steps(
    api: &dyn Transport,
    host: Host,
    wanted: Vec<Content>,
) -> Result<Vec<(Content, Step)>> {
    let mut steps = Vec::new();
    for content in wanted {
        let (noun, name) = (content.kind.noun(), &content.name);
        let located = |error| locate(error, &content.location);
        let data = match &content.source {
            ContentSource::External => {
                let version = versions::current(api, noun, name).await.map_err(located)?;
                steps.push((content, Step::Keep { version, relabel: None, is_rotated: false }));
                continue;
            }
            ContentSource::File(path) => host
                .read_data(path)
                .map_err(|error| content.location.error(format!("{}: {error}", path.display())))?,
            ContentSource::Text(text) => text.clone().into_bytes(),
        };
        let step = versions::prepare(api, noun, name, &data, decode(&content.body)?, Origin::Stack)
            .await
            .map_err(located)?;
        if let Step::Keep { version, is_rotated: true, .. } = &step {
            let problem = format!(
                "keeping {}, which superseded the data in this stack: run `shoal {} update {name} FILE` to \
                 restore it",
                version.name,
                content.kind.singular()
            );
            api.warn(content.location.error(problem).to_string());
        }
        steps.push((content, step));
    }
    Ok(steps)
}
