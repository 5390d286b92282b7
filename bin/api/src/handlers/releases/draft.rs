//! Converts a request to a release. Its networks, secrets and configs go to a copy of the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::json;
use shoal_api_types::{self as types, Map, v1};
use shoal_control::release_admission::choose_version;
use shoal_model::labels::{ROUTE, STACK_LABEL, stack_of};
use shoal_model::release::{Release, ReleaseService};
use shoal_model::{ContentId, ContentKind, ReleaseId, ServiceId};
use shoal_state::store::{State, Write};

use super::error::{Rejections, SubmitError};
use crate::context::Context;
use crate::convert::content::{content_spec, content_warning};
use crate::convert::release_request::{bind_contents, check_key, needs, pre_start, project_settings};
use crate::convert::{network, registry_auth, stack};
use crate::engine::swarm_conflicts;
use crate::handlers::dry_run_cluster::PlannedCluster;
use crate::handlers::{networks, services, tenant_change};
use crate::http::error::HttpError;
use crate::lookup;

pub(super) struct Draft<'a> {
    stack: &'a str,
    cluster: Arc<PlannedCluster>,
    /// The client's context, which reads and writes the copy.
    pub(super) planning: Context,
    pub(super) warnings: Vec<String>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(context: &Context, state: State, stack: &'a str) -> Self {
        let cluster = Arc::new(PlannedCluster::new(Arc::clone(&context.api), state));
        let is_validating = context.dry_run.as_ref().is_some_and(|it| it.is_validating);
        let seed = context.with_rng(|rng| rng.next_u64());
        let planning = context.planning(cluster.clone(), seed, is_validating);

        Self { stack, cluster, planning, warnings: Vec::new() }
    }

    pub(super) fn state(&self) -> Result<State, HttpError> {
        Ok(self.planning.api.state()?)
    }

    /// Returns the writes of the networks, secrets and configs.
    pub(super) fn setup(&self) -> Vec<Write> {
        self.cluster.changes().writes
    }

    pub(super) async fn convert(&mut self, request: &v1::ReleaseRequest) -> Result<Release, SubmitError> {
        self.grant_hosts(request.granted_hosts.as_deref().unwrap_or_default()).await?;
        self.add_objects(request).await?;

        let mut rejections = Rejections::default();
        let mut services = Vec::new();
        for json in request.services.as_deref().unwrap_or_default() {
            let key = json.key.as_deref().unwrap_or_default();
            match self.service(key, json).await {
                Ok(service) => services.push(service),
                Err(error) => rejections.add_service(key, None, error),
            }
            // A large stack must not block the thread's other requests.
            tokio::task::yield_now().await;
        }
        rejections.finish()?;

        let author = self.planning.client().await.author();
        let id = self.planning.with_rng(|rng| ReleaseId::random(rng));
        Ok(Release {
            request_id: request.request_id,
            commit: request.commit.clone(),
            code: request.code.as_ref().map(stack::code).transpose()?.map(Arc::new),
            input: request.input.as_ref().map(stack::input).transpose()?.map(Arc::new),
            source: request.source.as_deref().map(Arc::from),
            project: request.project.as_ref().map(project_settings).transpose()?.map(Arc::new),
            prune: request.prune.unwrap_or_default(),
            ..Release::new(id, self.stack, author, services)
        })
    }

    /// An administrator who names a host for a stack has decided that its tenant may use it.
    async fn grant_hosts(&mut self, hosts: &[String]) -> Result<(), HttpError> {
        let state = self.state()?;
        let owner = state.tenants().of_stack(self.stack).filter(|it| it.previews.is_none());
        let Some(tenant) = owner.filter(|_| !self.planning.is_deployer()) else { return Ok(()) };

        let grants =
            Vec::from_iter(hosts.iter().filter(|it| !tenant.has_host(it)).map(|it| format!("host:{it}")));
        if grants.is_empty() {
            return Ok(());
        }

        for service in state.services() {
            let holder = stack_of(&service.spec.labels).and_then(|stack| state.tenants().of_stack(stack));
            let mut routes = ROUTE.stored(&service.spec.labels).unwrap_or_default().into_iter();

            if holder.is_none_or(|it| it.name != tenant.name)
                && let Some(route) = routes.find(|it| hosts.contains(&it.host) && !tenant.has_host(&it.host))
            {
                return Err(HttpError::conflict(format!(
                    "host {} is served by {}, which is not in tenant {}: choose another name, or remove it there",
                    route.host, service.spec.name, tenant.name
                )));
            }
        }

        self.warnings.push(format!("tenant {} gets the grant {}", tenant.name, grants.join(", ")));
        let request = v1::TenantRequest { grants_add: Some(grants), ..v1::TenantRequest::default() };
        let change = tenant_change::prepare(&self.planning, &state, tenant, request)?;
        self.planning.propose(Vec::new(), change.writes).await.map(drop)
    }

    async fn add_objects(&mut self, request: &v1::ReleaseRequest) -> Result<(), SubmitError> {
        let mut rejections = Rejections::default();

        for json in request.networks.as_deref().unwrap_or_default() {
            let name = json.name.as_deref().unwrap_or_default();
            if let Err(error) = self.add_network(name, json).await {
                rejections.add("network", name, error);
            }
        }

        for (kind, contents) in
            [(ContentKind::Secret, &request.secrets), (ContentKind::Config, &request.configs)]
        {
            let mut names = BTreeSet::new();
            for json in contents.as_deref().unwrap_or_default() {
                let name = json.name.as_deref().unwrap_or_default();
                let added = if names.insert(name) {
                    self.add_content(kind, json).await
                } else {
                    Err(HttpError::field("Spec.Name", format!("another {kind} of the release has this name")))
                };
                if let Err(error) = added {
                    rejections.add(&kind.to_string(), name, error);
                }
            }
        }
        rejections.finish()
    }

    async fn add_network(&mut self, name: &str, json: &types::NetworkCreate) -> Result<(), HttpError> {
        let is_own = |labels: &Map| stack_of(labels) == Some(self.stack);
        if lookup::network(&self.state()?, name)
            .is_ok_and(|it| it.spec.name == name && is_own(&it.spec.labels))
        {
            return Ok(());
        }

        self.check_label("Labels", json.labels.as_ref())?;
        let body = json!(json).to_string();
        networks::create_cluster_network(&self.planning, body.as_bytes()).await?;
        self.warnings.extend(network::warning(json).into_iter().map(|it| format!("network {name}: {it}")));
        Ok(())
    }

    async fn add_content(&mut self, kind: ContentKind, json: &types::ContentSpec) -> Result<(), HttpError> {
        self.check_label("Spec.Labels", json.labels.as_ref())?;
        let spec = content_spec(kind, json.clone())?;

        let id = self.planning.with_rng(|rng| ContentId::random(rng));
        let choice = choose_version(&self.state()?, spec, id);
        if let Some(write) = choice.write {
            self.planning.propose(Vec::new(), vec![write]).await?;
        }

        self.warnings.extend(content_warning(json).into_iter().chain(choice.warning));
        Ok(())
    }

    /// Without the label, the object would outlive its stack.
    fn check_label(&self, path: &str, labels: Option<&Map>) -> Result<(), HttpError> {
        if labels.and_then(stack_of) == Some(self.stack) {
            return Ok(());
        }
        Err(HttpError::field(&format!("{path}.{STACK_LABEL}"), format!("expected {}", self.stack)))
    }

    async fn service(&mut self, key: &str, json: &v1::ReleaseService) -> Result<ReleaseService, HttpError> {
        check_key(key)?;
        let state = self.state()?;

        let mut written = json.spec.clone().unwrap_or_default();
        let name = written.name.take().filter(|it| !it.is_empty());
        let name = written.name.insert(name.unwrap_or_else(|| format!("{}_{key}", self.stack)));
        let existing = state.service_named(name);
        bind_contents(&mut written, &state)?;

        swarm_conflicts::check_service(&self.planning, &written, existing.map(|it| &it.spec)).await?;
        services::check_network_scopes(&self.planning, &written, &state).await?;

        let credentials = registry_auth("RegistryAuth", json.registry_auth.as_deref().map(str::as_bytes))?;
        let (spec, warnings) = services::convert_spec(&self.planning, written.clone(), credentials, &state)?;
        self.warnings.extend(warnings.iter().map(|warning| format!("{key}: {warning}")));

        Ok(ReleaseService {
            key: key.to_owned(),
            id: existing.map_or_else(|| self.planning.with_rng(|rng| ServiceId::random(rng)), |it| it.id),
            spec,
            specifies_replicas: written.mode.is_some() && services::specifies_replicas(&written),
            needs: needs(json)?,
            pre_start: pre_start(json.pre_start.as_deref().unwrap_or_default(), &written, &state)?,
            is_built: json.is_built.unwrap_or_default() && self.planning.can_store_stacks(&state),
            tolerates_exits: json.tolerates_exits.unwrap_or_default()
                && self.planning.can_store_stacks(&state),
        })
    }
}
