//! The requests that deploy a stack. All are prepared and validated before the first is sent.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_api_types::{self as types, ServiceSpec, Swarm};
use shoal_core::labels::ALLOW;

use super::list_in_stack;
use crate::args::StackDeploy;
use crate::client::{Client, ClientError, encode};
use crate::commands::content;
use crate::commands::service::registry_headers;
use crate::compose::{
    ComposeError, Content, ContentSource, Kind, Network, Project, Service, blocked_by_cycles, familiar_image,
};
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, decode};
use crate::output::{number, text};
use crate::planning::{Request, dry_run};
use crate::spec::json::{edit_list, put};
use crate::spec::placement;
use crate::versions::{self, Origin, Step, Version};

const IMAGE: &str = "/TaskTemplate/ContainerSpec/Image";
/// One base64-encoded byte, sent instead of secret or config data in dry runs.
const PLACEHOLDER_DATA: &str = "eA==";

/// The versions of secrets and configs, by their keys in the stack file.
pub(super) type Versions = BTreeMap<(Kind, String), Version>;

/// A service as it exists in the cluster.
pub(super) type Deployed = WithJson<types::Service>;

/// All changes of a deployment. They are applied in the order of the fields.
pub(super) struct Changes {
    /// Networks that do not exist yet.
    pub(super) networks: Vec<(Network, Request)>,
    pub(super) contents: Vec<(Content, Step)>,
    /// Services that `--prune` removes, with their names.
    pub(super) removals: Vec<(String, Request)>,
    pub(super) services: Vec<Service>,
    /// The stack's services before the deployment, by name.
    pub(super) existing: BTreeMap<String, Deployed>,
    /// Registry credentials by service name.
    headers: BTreeMap<String, Vec<(&'static str, String)>>,
}

impl Changes {
    /// Compares the project with the cluster. Writes nothing.
    pub(super) async fn prepare(
        client: &Client,
        stack: &str,
        project: Project,
        flags: &StackDeploy,
    ) -> Outcome<Self> {
        let Project { mut services, networks, contents, .. } = project;
        let existing: Vec<Deployed> = list_in_stack(client, "/services?", stack).await?;
        let existing: BTreeMap<String, Deployed> =
            existing.into_iter().map(|it| (it.name().to_owned(), it)).collect();
        drop_forbidden_host_access(client, &mut services).await?;
        // Deploy services that publish new ports last, because a port can move to another service
        // only after its owner has released it.
        services.sort_by_cached_key(|service| {
            let before = existing.get(&service.name).map(|it| published_ports(it.spec_json()));
            !published_ports(&service.spec).is_subset(&before.unwrap_or_default())
        });
        let mut headers = BTreeMap::new();
        for service in &services {
            let image = text(&service.spec, IMAGE);
            headers.insert(service.name.clone(), registry_headers(flags.with_registry_auth, image)?);
        }
        let removals = existing
            .iter()
            .filter(|(name, _)| flags.prune && !services.iter().any(|service| service.name == **name))
            .map(|(name, it)| (name.clone(), Request::delete(format!("/services/{}", encode(it.id())))))
            .collect();
        let networks = new_networks(client, stack, networks).await?;
        let contents = content_steps(client, contents).await?;
        Ok(Self { networks, contents, removals, services, existing, headers })
    }

    /// Returns the keys of the services that must release a port before `service` can publish it.
    pub(super) fn port_owners<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a String> {
        let wanted = published_ports(&service.spec);
        let frees_port = move |other: &&Service| {
            let Some(before) = self.existing.get(&other.name) else { return false };
            !(&published_ports(before.spec_json()) - &published_ports(&other.spec)).is_disjoint(&wanted)
        };
        self.services.iter().filter(frees_port).map(|other| &other.key)
    }

    /// Rejects a deployment in which a service takes over a port from one that depends on it.
    pub(super) fn check_order(&self) -> Outcome {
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
        Err(CliError::Failed(format!("{}\nNothing was changed.", service.rejection(&problem))))
    }

    /// Builds the request that creates a service, or updates it if it exists as `before`.
    pub(super) fn service_request(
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
            edit_list(&mut spec, versions::names(kind.noun()).list, |list| list.extend(grants));
        }
        let path = match before {
            None => "/services/create".to_owned(),
            Some(before) => {
                keep_unmanaged_fields(&mut spec, before.spec(), service.specifies_replicas);
                let version = before.version_index();
                format!("/services/{}/update?version={version}&resolveImage=always", encode(before.id()))
            }
        };
        let headers = self.headers.get(&service.name).cloned().unwrap_or_default();
        Request { headers, ..Request::post(path, spec) }
    }

    /// Validates all requests in a dry run and reports every rejection with its file and line.
    pub(super) async fn validate(&self, client: &Client) -> Outcome {
        let (seed, mut rejections) = (rand::random(), Rejections::default());
        let mut setup: Vec<Request> = self.networks.iter().map(|(_, request)| request.clone()).collect();
        for (content, step) in &self.contents {
            let Step::Create(request) = step else { continue };
            // Validate each item's data separately, because the total may exceed the request size
            // limit.
            for response in dry_run(client, seed, [request]).await? {
                rejections.record(response, |problem| content.location.error(problem));
            }
            let mut request = request.clone();
            put(&mut request.body, "Data", PLACEHOLDER_DATA);
            setup.push(request);
        }
        rejections.finish()?;

        // Services refer to secrets and configs by ID, so an initial dry run has to produce the
        // IDs.
        let mut responses = dry_run(client, seed, &setup).await?.into_iter();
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
        let mut responses = dry_run(client, seed, setup.iter().chain(&requests)).await?.into_iter();
        for response in responses.by_ref().take(setup.len()) {
            response?;
        }
        for (service, response) in self.services.iter().zip(responses) {
            rejections.record(response, |problem| service.rejection(problem));
        }
        rejections.finish()
    }
}

#[derive(Default)]
struct Rejections {
    messages: Vec<String>,
    /// Whether a request was invalid in itself, rather than in conflict with the cluster's state.
    is_invalid: bool,
}

impl Rejections {
    fn record(
        &mut self,
        response: Result<Value, ClientError>,
        locate: impl FnOnce(&str) -> ComposeError,
    ) -> Option<Value> {
        let error = match response {
            Ok(body) => return Some(body),
            Err(error) => error,
        };
        self.is_invalid |= matches!(error, ClientError::Rejected { status: 400, .. });
        self.messages.push(locate(&error.to_string()).to_string());
        None
    }

    fn finish(&self) -> Outcome {
        if self.messages.is_empty() {
            return Ok(());
        }
        let message = format!("{}\nNothing was changed.", self.messages.join("\n"));
        Err(if self.is_invalid { CliError::Usage(message) } else { CliError::Failed(message) })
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
    // Shoal 0.1 did not normalize image names. Keep the deployed spelling, because changing it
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
async fn drop_forbidden_host_access(client: &Client, services: &mut [Service]) -> Outcome {
    if services.iter().all(|service| service.host_access.is_empty()) {
        return Ok(());
    }
    let cluster: Swarm = client.get_as("/swarm").await?;
    let allowed = cluster.spec.labels().get(ALLOW.key).map_or("", String::as_str);
    let allowed: Vec<&str> = allowed.split(',').map(str::trim).collect();
    for warning in services.iter_mut().flat_map(|service| service.restrict_host_access(&allowed)) {
        print_status!("warning: {warning}");
    }
    Ok(())
}

async fn new_networks(
    client: &Client,
    stack: &str,
    wanted: Vec<Network>,
) -> Outcome<Vec<(Network, Request)>> {
    let existing: Vec<types::Network> = list_in_stack(client, "/networks?", stack).await?;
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
                print_status!("warning: {}", network.location.error(problem));
            }
            (Some(_), Some(_)) => {}
            // These networks are predefined on every Docker engine.
            (None, _) if matches!(name.as_str(), "host" | "bridge" | "none") => {}
            (None, _) => match client.get(&format!("/networks/{}", encode(name))).await {
                Err(error) if error.is_not_found() => {
                    let problem = format!(
                        "external network {name} not found: create it with `shoal network create {name}`"
                    );
                    return Err(CliError::failed(network.location.error(problem)));
                }
                found => drop(found?),
            },
        }
    }
    Ok(new)
}

fn network_differs(wanted: &types::Network, existing: &types::Network) -> bool {
    let flags = |it: &types::Network| (it.is_attachable(), it.is_internal(), it.has_ipv6());
    let has_subnet = |subnet: &str| existing.subnets().iter().any(|it| it.subnet() == subnet);
    flags(wanted) != flags(existing) || !wanted.subnets().iter().all(|it| has_subnet(it.subnet()))
}

async fn content_steps(client: &Client, wanted: Vec<Content>) -> Outcome<Vec<(Content, Step)>> {
    let mut steps = Vec::new();
    for content in wanted {
        let (noun, name) = (content.kind.noun(), &content.name);
        let data = match &content.source {
            ContentSource::External => {
                let version = versions::current(client, noun, name).await.map_err(|error| match error {
                    CliError::Failed(problem) => CliError::failed(content.location.error(problem)),
                    other => other,
                })?;
                steps.push((content, Step::Keep { version, relabel: None, is_rotated: false }));
                continue;
            }
            ContentSource::File(path) => content::read(path)
                .map_err(|error| CliError::Usage(content.location.error(error).to_string()))?,
            ContentSource::Text(text) => text.clone().into_bytes(),
        };
        let step =
            versions::prepare(client, noun, name, &data, decode(&content.body)?, Origin::Stack).await?;
        if let Step::Keep { version, is_rotated: true, .. } = &step {
            let problem = format!(
                "keeping {}, which superseded the data in this stack: run `shoal {} update {name} FILE` to \
                 restore it",
                version.name,
                content.kind.singular()
            );
            print_status!("warning: {}", content.location.error(problem));
        }
        steps.push((content, step));
    }
    Ok(steps)
}
