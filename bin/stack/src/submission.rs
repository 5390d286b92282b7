//! The request that submits a project as a release, and the location of its rejections in the file.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_api_types::v1::operations::{InspectStack, SubmitRelease};
use shoal_api_types::v1::{
    ErrorResponse, PlanResponse, ProjectSettings, Rejection, ReleaseCode, ReleaseInput, ReleaseRequest,
    ReleaseService, StackVariables,
};
use shoal_api_types::{self as types, ContentSpec, GrantedConfig, GrantedSecret, Swarm};
use shoal_model::labels::ALLOW;

use crate::api::{Request, Transport, decode, forecast, get, outcome, plain, warnings};
use crate::compose::{ComposeError, Content, ContentSource, Kind, Project, Service};
use crate::{Cause, Error, Result, named};

/// The parts of a release that do not come from the project.
#[derive(Clone, Default)]
pub struct Options {
    /// Remove the stack's services that are not in the project.
    pub prune: bool,
    /// The text of the stack file, to store with the release.
    pub source: Option<String>,
    pub commit: Option<String>,
    /// Whether the release is stored even if it changes nothing.
    pub is_forced: bool,
    pub code: Option<ReleaseCode>,
    /// The stack's variables from now on, with the version that they were made from.
    pub variables: Option<StackVariables>,
    pub input: Option<ReleaseInput>,
    /// The release whose input the project was rendered from, if this is a rollback.
    pub rollback_to: Option<u32>,
    /// The hosts that the user has named, which an administrator grants to the stack's tenant.
    pub granted_hosts: Vec<String>,
    /// The stack's persistent settings, if it is a Compose project.
    pub settings: Option<ProjectSettings>,
    /// Accept that the stack was deployed in the other dialect.
    pub change_dialect: bool,
    /// The number that the stack's latest release must have, or 0 if it must have none.
    pub expected_release: Option<u32>,
    /// Do not resolve deployed tags again.
    pub keep_images: bool,
    /// `keep` or `replace`, for the files that both the project and an application have changed.
    pub conflicts: Option<String>,
    pub accepted: Accepted,
}

/// The changes that the user has confirmed as intended.
#[derive(Debug, Clone, Default)]
pub struct Accepted {
    /// The volumes and host directories whose data services may no longer see.
    pub left_data: Vec<String>,
    /// Whether the new tasks may answer with 4xx where the old ones have succeeded.
    pub client_errors: bool,
}

/// A release that is ready to be submitted or planned.
pub struct Submission {
    project: Project,
    operation: SubmitRelease,
}

impl Submission {
    /// Reads the project's secrets and configs, and checks its external objects. Writes nothing.
    pub async fn prepare(
        api: &dyn Transport,
        stack: &str,
        mut project: Project,
        mut options: Options,
    ) -> Result<Self> {
        if project.services.is_empty() {
            let problem = format!(
                "no services to deploy: add one, or activate a profile with --profile. To remove the stack, \
                 run `shoal stack rm {stack}`"
            );
            return Err(project.location.error(problem).into());
        }

        check_host_access(api, &mut project).await?;
        named::resolve(api, stack, &mut project).await?;

        if options.code.is_some() && options.variables.is_none() && is_version_0_4(api, stack).await? {
            (options.code, options.is_forced) = (None, false);
        }

        let operation = SubmitRelease { name: stack.to_owned(), request: request(&project, options)? };
        Ok(Self { project, operation })
    }

    /// Returns the operation that submits the release. Repeating it adds no second release.
    pub fn operation(&self) -> &SubmitRelease {
        &self.operation
    }

    /// Validates the release and predicts its effects. The returned plan submits it.
    pub async fn plan(&self, api: &dyn Transport) -> Result<PlanResponse> {
        let plan = forecast(api, Request::of(&self.operation)).await?;
        for response in &plan.responses {
            let rejections = decode::<ErrorResponse>(&response.body).unwrap_or_default().rejections;
            if !rejections.is_empty() {
                return Err(self.rejected(&rejections));
            }
            warnings(&outcome(response.clone())?).for_each(|warning| api.warn(warning));
        }
        Ok(plan)
    }

    /// Returns an error with the file, line and key of each of the cluster's rejections.
    pub fn rejected(&self, rejections: &[Rejection]) -> Error {
        Error::File {
            errors: rejections.iter().map(|rejection| self.trace(rejection)).collect(),
            cause: rejections.iter().map(|it| Cause::of_status(it.status)).max().unwrap_or_default(),
        }
    }

    fn trace(&self, Rejection { kind, name, message, .. }: &Rejection) -> ComposeError {
        let Project { services, networks, contents, location, .. } = &self.project;
        let message = plain(message);
        let problem = types::terms::reword_error(message, &[]);

        let found = match kind.as_str() {
            "service" => services.iter().find(|it| it.key == *name).map(|it| it.rejection(message)),
            "network" => networks.iter().find(|it| it.name == *name).map(|it| it.location.error(&problem)),
            kind => contents
                .iter()
                .find(|it| it.kind.singular() == kind && it.name == *name)
                .map(|it| it.location.error(&problem)),
        };
        found.unwrap_or_else(|| location.error(format!("{kind} {name}: {problem}")))
    }
}

/// That version rejects a request with fields that it does not know.
async fn is_version_0_4(api: &dyn Transport, stack: &str) -> Result<bool> {
    match Request::of(&InspectStack { name: stack.to_owned() }).send(api).await {
        Err(Error::Rejected { status, .. }) => Ok(status == 404),
        response => response.map(|_| false),
    }
}

fn request(project: &Project, options: Options) -> Result<ReleaseRequest> {
    let Options {
        prune,
        source,
        commit,
        is_forced,
        code,
        variables,
        input,
        rollback_to,
        granted_hosts,
        settings,
        change_dialect,
        expected_release,
        keep_images,
        conflicts,
        accepted,
    } = options;

    // Both are omitted for version 0.4.
    let is_current = code.is_some() || variables.is_some();
    let may_tolerate_exits = project.dialect.is_compose() && is_current;
    let services = project.services.iter().map(|service| ReleaseService {
        tolerates_exits: (may_tolerate_exits && service.has_restart_policy()).then_some(true),
        is_built: (is_current && service.build.is_some()).then_some(true),
        ..release_service(service, &project.contents)
    });
    Ok(ReleaseRequest {
        request_id: Some(rand::random()),
        services: Some(services.collect()),
        networks: Some(project.networks.iter().filter_map(|it| it.body.clone()).collect()),
        secrets: Some(content_specs(project, Kind::Secret)?),
        configs: Some(content_specs(project, Kind::Config)?),
        prune: Some(prune),
        force: is_forced.then_some(true),
        commit,
        code,
        variables,
        input,
        rollback_to,
        granted_hosts: Some(granted_hosts).filter(|hosts| !hosts.is_empty()),
        source,
        project: settings,
        change_dialect: Some(change_dialect),
        expected_release,
        keep_images: keep_images.then_some(true),
        conflicts,
        leave_data: Some(accepted.left_data).filter(|names| !names.is_empty()),
        accept_client_errors: accepted.client_errors.then_some(true),
    })
}

/// Refers to secrets and configs by name, because the cluster chooses their versions.
fn release_service(service: &Service, contents: &[Content]) -> ReleaseService {
    let mut spec = service.spec.clone();
    let container = spec.container_mut();

    for grant in &service.grants {
        let Some(content) = contents.iter().find(|it| it.is_granted_by(grant)) else { continue };
        let (name, file) = (Some(content.name.clone()), Some(grant.file.clone()));
        let id = if let ContentSource::Deployed(id) = &content.source { Some(id.clone()) } else { None };

        match grant.kind {
            Kind::Secret => {
                let secret = GrantedSecret { secret_name: name, secret_id: id, file };
                container.secrets.get_or_insert_default().push(secret);
            }
            Kind::Config => {
                let config = GrantedConfig { config_name: name, config_id: id, file, runtime: None };
                container.configs.get_or_insert_default().push(config);
            }
        }
    }

    let needs = service.needs.iter().map(|(key, condition)| (key.clone(), condition.as_str().to_owned()));
    ReleaseService {
        key: Some(service.key.clone()),
        spec: Some(spec),
        registry_auth: service.registry_auth.clone(),
        depends_on: Some(needs.collect()),
        pre_start: Some(service.pre_start.clone()),
        tolerates_exits: None,
        is_built: None,
    }
}

/// Returns the project's own secrets or configs, with their data.
fn content_specs(project: &Project, kind: Kind) -> Result<Vec<ContentSpec>> {
    let mut specs = Vec::new();
    for content in project.contents.iter().filter(|content| content.kind == kind) {
        let Some(data) = content.data(&project.host)? else { continue };
        specs.push(ContentSpec {
            name: Some(content.name.clone()),
            data: Some(STANDARD.encode(data)),
            ..content.body.clone()
        });
    }
    Ok(specs)
}

/// Removes host access such as `privileged` from the services, with a warning, unless the cluster
/// allows it. Compose would apply it, so that dialect fails instead.
async fn check_host_access(api: &dyn Transport, project: &mut Project) -> Result {
    let services = &mut project.services;
    if services.iter().all(|service| service.host_access.is_empty()) {
        return Ok(());
    }
    let cluster: Swarm = get(api, "/swarm").await?;
    let allowed = cluster.spec.labels().get(ALLOW.key).map_or("", String::as_str);
    let allowed: Vec<&str> = allowed.split(',').map(str::trim).collect();
    if project.dialect.is_compose() {
        let errors: Vec<_> = services.iter().flat_map(|it| it.forbidden_host_access(&allowed)).collect();
        return if errors.is_empty() { Ok(()) } else { Err(Error::File { errors, cause: Cause::Denied }) };
    }

    for warning in services.iter_mut().flat_map(|service| service.restrict_host_access(&allowed)) {
        api.warn(warning);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::compose::{load_untrusted, project};

    const FILE: &str = "services:
  db: {image: db}
  web:
    image: web
    depends_on: [db]
    configs: [conf]
    pre_start:
      - command: first
      - command: second
configs:
  conf: {content: x}
";

    fn submission(text: &str) -> Result<Submission> {
        let project = project(&mut load_untrusted(text)?, "app", &Default::default())?;
        let operation = SubmitRelease { name: "app".into(), request: request(&project, Options::default())? };
        Ok(Submission { project, operation })
    }

    #[test]
    fn request_leaves_versions_and_replica_counts_to_the_cluster() {
        let request = json!(submission(FILE).unwrap().operation.request);

        let web = &request["Services"][1];
        let grant = &web["Spec"]["TaskTemplate"]["ContainerSpec"]["Configs"][0];
        assert_eq!((&grant["ConfigName"], &grant["ConfigID"]), (&json!("app_conf"), &Value::Null));
        assert_eq!(web["Spec"]["Mode"], json!({"Replicated": {}}));
        assert_eq!(web["DependsOn"], json!({"db": "service_started"}));
        assert_eq!(request["Configs"][0]["Data"], "eA==");
        assert_eq!(request["Networks"][0]["Name"], "app_default");
    }

    #[test]
    fn rejections_name_file_line_and_key() {
        let rejections = [
            ("service", "web", 409, "Spec.TaskTemplate.ContainerSpec.Image: a"),
            ("service", "db", 403, "Spec.TaskTemplate.Resources.Limits.MemoryBytes: e"),
            ("service", "web", 400, "DependsOn: b"),
            ("service", "web", 403, "PreStart.1: c"),
            ("config", "app_conf", 409, "d"),
        ]
        .map(|(kind, name, status, message)| Rejection {
            kind: kind.into(),
            name: name.into(),
            status,
            message: message.into(),
        });
        let error = submission(FILE).unwrap().rejected(&rejections);

        let expected = "stack.yml:4: services.web.image: a\n\
                        stack.yml:2: services.db: deploy.resources.limits.memory: e\n\
                        stack.yml:5: services.web.depends_on: b\n\
                        stack.yml:9: services.web.pre_start[1]: c\n\
                        stack.yml:11: configs.conf: d\n\
                        Nothing was changed.";
        assert_eq!(error.to_string(), expected);
        assert!(matches!(error, Error::File { cause: Cause::Invalid, .. }));
    }

    #[test]
    fn negative_file_mode_is_rejected_at_its_key() {
        let error =
            submission(&FILE.replace("[conf]", "[{source: conf, mode: -1}]")).err().unwrap().to_string();
        assert!(error.starts_with("stack.yml:6: services.web.configs[0]: mode: "), "{error}");
    }
}
