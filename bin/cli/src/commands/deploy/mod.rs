//! `shoal deploy`: builds a Compose project and submits it as one release.
//!
//! [`run`] has the order of the stages. All validation comes before the build, and
//! nothing is sent before the build has succeeded. [`shoal_stack::deploy`] has the decisions.

mod build;
pub(crate) mod build_node;
mod engine;
mod files;
mod guard;
mod import;
mod inputs;
mod report;
mod variables;

use std::collections::BTreeMap;

use serde_json::{Value, json};
use shoal_api_types::v1::operations::{ListStacks, ListTenants, Whoami};
use shoal_api_types::v1::{Forecast, ProjectSettings};
use shoal_api_types::{Node, Service, ServiceSpec};
use shoal_model::preview::tenant_name;
use shoal_model::variables::{Key, PROJECT, Variables};
use shoal_stack::api::Transport;
use shoal_stack::deploy::copy::Sharing;
use shoal_stack::deploy::record::{self, Record};
use shoal_stack::deploy::secrets::LocalSecrets;
use shoal_stack::deploy::variables::data_warnings;
use shoal_stack::deploy::{Kind, addresses, copy, losses, settings};
use shoal_stack::submission::Accepted;
use shoal_stack::submission::{Options, Submission};

use self::build::{Builds, with_pending_images};
use self::files::Paths;
use self::inputs::Inputs;
use self::variables::{Rendered, Settled, Settlement};
use super::stack::code::Code;
use super::stack::deploy::{add_credentials, release};
use crate::args::{DeployArgs, RememberedArgs};
use crate::client::{Client, filters};
use crate::compose::{self, ContentSource, Project};
use crate::error::{CliError, Outcome};
use crate::host::Host;
use crate::objects::get_list;
use crate::output;
use crate::transport::WithoutWarnings;

/// The number of times that other releases may come first.
const SUBMISSIONS_MAX: usize = 8;

pub(crate) async fn run(client: &Client, flags: &DeployArgs) -> Outcome {
    let mut inputs = Inputs::find(flags)?;
    Box::pin(inputs.select_preview(client)).await?;
    let (mut deployment, mut project, mut paths) = Box::pin(Deployment::prepare(client, &inputs)).await?;
    let (stack, options) = (&inputs.stack, deployment.options.clone());

    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    let builds = Builds::plan(stack, &mut project, &nodes, flags)?;
    for service in &mut project.services {
        if flags.with_registry_auth || flags.builds.push && service.build.is_some() {
            add_credentials(service)?;
        }
    }

    if flags.dry_run {
        let (_, forecast) = plan(client, stack, with_pending_images(&project, &nodes), options).await?;
        Box::pin(deployment.report(&project, &forecast, &nodes)).await;
        if builds.is_some() {
            print_status!("Nothing was built, so every service with a build counts as changed.");
        }
        return Ok(());
    }

    import::check(&paths.imports).await?;
    if let Some(builds) = builds {
        plan(&WithoutWarnings(client), stack, with_pending_images(&project, &nodes), options).await?;
        Box::pin(builds.run(client, &mut project, flags.converge.quiet)).await?;
    }

    Box::pin(deployment.catch_up()).await?;
    let (_, forecast) = plan(client, stack, project.clone(), deployment.options.clone()).await?;
    paths.upload(client, stack).await?;
    if forecast.has_changes {
        Box::pin(deployment.report(&project, &forecast, &nodes)).await;
    }

    import::run(client, stack, &project, &forecast, &paths.imports).await?;
    Box::pin(deployment.release(&project)).await?;
    if inputs.preview.is_none() {
        report::anonymous_volumes(client, &project).await;
    }

    if !flags.converge.detach
        && let Err(error) = report::addresses(client, stack, &nodes).await
    {
        print_status!("warning: failed to list the addresses: {error}");
    }
    Ok(())
}

/// Leaves out the null fields that the Docker API has in its responses.
fn printed(spec: &ServiceSpec) -> Value {
    let mut json = json!(spec);
    if let Some(Value::Object(fields)) = json.pointer_mut("/TaskTemplate/ContainerSpec/Privileges") {
        fields.retain(|_, value| !value.is_null());
    }
    json
}

/// Runs `shoal deploy --print`, which does not contact a node.
pub(crate) async fn print(flags: &DeployArgs) -> Outcome {
    let inputs = Inputs::find(flags)?;
    let Rendered { loaded, mut project, .. } = Rendered::of(&inputs, None, true)?;
    report::sources(&loaded, &inputs.stack, &[]);

    let kind = kind_of(&inputs, None);
    convert(None, &inputs, &kind, &mut project, &mut ProjectSettings::default(), &[], false).await?;

    let Project { services, networks, .. } = &project;
    output::print(&output::json(&json!({
        "Name": inputs.stack,
        "Services": BTreeMap::from_iter(services.iter().map(|service| (&service.key, printed(&service.spec)))),
        "Networks": Vec::from_iter(networks.iter().filter_map(|network| network.body.as_ref())),
    })));
    Ok(())
}

/// Fails if Compose has the project in the node's own engine, as it can with `shoal demo up`. Both use the
/// same names for volumes and networks, so two databases would write to the same files.
async fn check_compose_is_down(client: &Client, stack: &str) -> Outcome {
    // Only the node's socket always gives access to its engine.
    if !matches!(client.host(), Host::Unix(_) | Host::Ssh(_)) {
        return Ok(());
    }

    // A task can inherit the first label from its image, but not the second.
    let project = format!("com.docker.compose.project={stack}");
    let filter = filters(&[("label", &[&project, "com.docker.compose.config-hash"])]);
    let found = get_list::<Value>(client, &format!("/containers/json?all=true&{filter}")).await;
    if found.is_ok_and(|containers| !containers.is_empty()) {
        return Err(CliError::Failed(format!(
            "Compose has containers of {stack} in the node's engine: run `docker compose down` there first, \
             which keeps the volumes, or deploy a copy with -p NAME"
        )));
    }
    Ok(())
}

/// Lists a deployer's stacks. A CI job's directory often gives the project another name.
async fn check_may_create(client: &Client, stack: &str) -> Outcome {
    let user = client.call(Whoami {}).await?;
    if user.tenants.is_empty() {
        return Ok(());
    }

    let tenants = client.call(ListTenants {}).await?;
    let own: Vec<String> =
        tenants.into_iter().filter(|it| user.tenants.contains(&it.name)).flat_map(|it| it.stacks).collect();
    if own.iter().any(|it| it == stack) {
        return Ok(());
    }

    if own.contains(&tenant_name(stack)) {
        return Err(CliError::Failed(format!(
            "user {} may not deploy the stack {stack}: pass --preview NAME to deploy a preview of it",
            user.name
        )));
    }
    Err(CliError::Failed(format!(
        "user {} may not deploy the stack {stack}: pass -p with one of its stacks ({}), or ask an \
         administrator for access",
        user.name,
        own.join(", ")
    )))
}

/// Asks the cluster whether it would accept the project, and what would change.
async fn plan(
    api: &dyn Transport,
    stack: &str,
    project: Project,
    options: Options,
) -> Outcome<(Submission, Forecast)> {
    let submission = Submission::prepare(api, stack, project, options).await?;
    let mut forecast = submission.plan(api).await?.forecast.unwrap_or_default();

    forecast.objects.retain(|object| object.kind != "release");
    Ok((submission, forecast))
}

/// Only a flag changes the kind of an existing stack, because a copy has other volumes.
fn kind_of(inputs: &Inputs<'_>, stored: Option<&ProjectSettings>) -> Kind {
    if let Some(preview) = &inputs.preview {
        return Kind::Preview(preview.clone());
    }

    // The directory of a source is not named after its project.
    let has_other_name =
        !inputs.is_confined() && inputs.own_name.as_ref().is_some_and(|own| *own != inputs.stack);
    let is_copy = inputs.flags.remembered.copy.or_else(|| Some(stored?.is_copy)).unwrap_or(has_other_name);
    if is_copy { Kind::Copy } else { Kind::Original }
}

/// Applies the flags to `settings`, and completes the specs except for the images that are built.
/// Also returns the hosts that the flags name.
async fn convert(
    client: Option<&Client>,
    inputs: &Inputs<'_>,
    kind: &Kind,
    project: &mut Project,
    settings: &mut ProjectSettings,
    deployed: &[ServiceSpec],
    awaits_upgrade: bool,
) -> Outcome<(Paths, Vec<String>)> {
    let RememberedArgs { route, backup, path, copy: _ } = &inputs.flags.remembered;
    let usage = |flag: &'static str| move |problem: String| CliError::Usage(format!("{flag}: {problem}"));

    // The host names of a preview follow from its routes, and are not routes themselves.
    let routed = if kind.preview().is_some() { &[] } else { deployed };
    settings.is_copy = !matches!(kind, Kind::Original);
    project.warnings.extend(settings::unknown_routes(settings, project, routed, route));

    let earlier = settings.clone();
    let hosts = settings::remember_routes(settings, project, routed, route).map_err(usage("--route"))?;
    if matches!(kind, Kind::Original) && !deployed.is_empty() {
        project.warnings.extend(settings::overridden_routes(project, &earlier, settings));
    }
    settings::remember_backups(settings, project, backup).map_err(usage("--backup"))?;

    let isolated = kind.isolate(project, &inputs.stack, settings).map_err(invalid)?;
    report::kind(&inputs.stack, kind, &isolated.notes);

    let is_preview = kind.preview().is_some();
    let target = files::Target {
        stack: &inputs.stack,
        remembered: &settings.paths,
        deployed,
        awaits_upgrade,
        is_preview,
    };
    let mut paths = files::resolve(client, target, project, path).await?;
    settings.paths = std::mem::take(&mut paths.remembered);
    isolated.complete(project);
    settings::check_removed_routes(project, route).map_err(usage("--route"))?;

    print_warnings(project);
    Ok((paths, hosts))
}

/// A deployment that the user has agreed to, and what it assumes about the stack.
struct Deployment<'a> {
    client: &'a Client,
    inputs: &'a Inputs<'a>,
    record: Record,
    code: Code,
    settings: ProjectSettings,
    variables: Variables,
    /// The project with the local data of its secrets, and how that compared with the cluster's.
    secrets: (Project, LocalSecrets),
    options: Options,
    new_ports: Vec<String>,
}

impl<'a> Deployment<'a> {
    /// Loads the project for its stack, and asks all questions. It changes nothing.
    async fn prepare(client: &'a Client, inputs: &'a Inputs<'a>) -> Outcome<(Self, Project, Paths)> {
        let Inputs { flags, stack, .. } = inputs;
        let record = fetch_record(client, inputs).await?;
        let kind = kind_of(inputs, record.stack.settings.as_ref());
        check_compose_is_down(client, stack).await?;

        let services: Vec<Service> = get_list(client, "/services?status=true").await?;
        let deployed = Vec::from_iter(services.iter().map(|service| service.spec().clone()));
        let protected = protected_specs(&record, &kind, &services);

        // The files of an outdated checkout can lack variables, so this question comes first.
        let code = Code::of_checkout(&inputs.directory, &[].into());
        let replaces_commit = guard::check_commit(inputs, &code, record.stack.live_release.as_ref())?;

        let settlement = Settlement {
            client,
            inputs,
            record: &record,
            kind: &kind,
            deployed: &deployed,
            protected: &protected,
        };
        let Settled { rendered, variables, secrets, replaces_secrets } = Box::pin(settlement.run()).await?;
        let Rendered { loaded, mut project, findings } = rendered;
        let ignored = findings.untracked_files.iter().filter(|_| record.variables.is_only_source());
        report::sources(&loaded, stack, &Vec::from_iter(ignored));

        let profiles = flags.profile.iter().cloned().collect();
        let earlier = record.stack.settings.clone().unwrap_or_default();
        let has_input = record.variables.is_complete && record.stack.live_release.is_some();
        let selection = loaded.selection(&profiles).record(&earlier.selection, has_input);
        let selection = selection.map_err(|error| CliError::Usage(error.to_string()))?;

        let mut settings =
            ProjectSettings { selection, is_copy: !matches!(kind, Kind::Original), ..earlier.clone() };
        if flags.project.project_name.is_none() && !settings.is_copy && !flags.env_file.is_empty() {
            let mut values = findings.local_values.clone();
            values.retain(|name, value| {
                variables.value(&Key::new(PROJECT, name)).is_some_and(|it| it != value)
            });

            let files = settings::changes_env_files(&earlier, &settings).then_some(&settings);
            check_not_meant_for_copy(client, stack, files, &values).await?;
        }

        let (paths, hosts) = convert(
            Some(client),
            inputs,
            &kind,
            &mut project,
            &mut settings,
            &deployed,
            record.stack.awaits_upgrade,
        )
        .await?;
        let with_local_secrets = project.clone();
        secrets.apply(&mut project, replaces_secrets);
        decrypt_build_secrets(&mut project)?;

        let sharing = match flags.remembered.copy {
            Some(false) => Sharing::ExternalVolumesAndHostPaths,
            _ if code.commit.is_some() || inputs.is_confined() => Sharing::Nothing,
            _ => Sharing::ExternalVolumes,
        };
        copy::check_takeover(&mut project, stack, &deployed, sharing).map_err(invalid)?;
        losses::check_variables(&project, &deployed, loaded.unset_variables()).map_err(invalid)?;
        project.warnings.extend(data_warnings(&project, &deployed));
        print_warnings(&mut project);

        let code = if inputs.is_confined() {
            Code::of_source(&inputs.directory, flags.source.commit.clone())
        } else {
            let mut local_files = findings.untracked_files.clone();
            local_files.extend(local_secret_files(&with_local_secrets));
            Code::of_checkout(&inputs.directory, &local_files)
        };

        // The API returns the files of a release, and must not return the data of a secret.
        let has_inline_secret =
            project.contents.iter().any(|it| it.is_inline && it.kind == compose::Kind::Secret);
        let files = (!has_inline_secret).then(|| loaded.input_files(&profiles));
        let is_stored = kind.preview().is_none() && !record.is_legacy;

        let options = Options {
            prune: flags.remove_orphans || kind.preview().is_some(),
            commit: code.commit.clone(),
            // Otherwise, every later deployment would ask about the same commit.
            is_forced: replaces_commit,
            code: Some(code.details.clone()),
            variables: is_stored.then(|| record.replacement(&variables)),
            input: is_stored.then(|| record::input(files, &findings.usage, &variables)),
            granted_hosts: if is_stored && !inputs.is_confined() { hosts } else { Vec::new() },
            settings: Some(settings.clone()),
            change_dialect: flags.change_dialect,
            expected_release: flags.source.expect_release,
            // An unrelated commit must not restart a database because its tag has moved.
            keep_images: inputs.is_confined(),
            accepted: Accepted {
                left_data: [flags.accept.leave_data.as_slice(), &paths.covered_volumes].concat(),
                ..flags.accept.clone().into()
            },
            conflicts: flags.conflicts.clone().filter(|_| !record.stack.awaits_upgrade),
            ..Options::default()
        };

        let new_ports = addresses::new_ports(&project, &deployed);
        let secrets = (with_local_secrets, secrets);
        Ok((
            Self { client, inputs, record, code, settings, variables, secrets, options, new_ports },
            project,
            paths,
        ))
    }

    /// Prints the plan.
    async fn report(&self, project: &Project, forecast: &Forecast, nodes: &[Node]) {
        report::changes(forecast, &self.new_ports);

        if self.record.stack.latest_release == 0 && self.inputs.preview.is_none() {
            report::survival(project.clone(), forecast, nodes).await;
        }
    }

    /// Repeats the checks that a release or an edit since the last call could have invalidated.
    async fn catch_up(&mut self) -> Outcome {
        let Self { client, inputs, record, .. } = self;
        let now = Record::fetch(*client, &inputs.stack, &inputs.variables_owner()).await?;
        guard::check_record(record, &now, &self.variables, &self.settings)?;

        let commit =
            |record: &Record| record.stack.live_release.as_ref().map(|release| release.commit.clone());
        if commit(&now) != commit(record) {
            guard::check_commit(inputs, &self.code, now.stack.live_release.as_ref())?;
        }

        let (project, secrets) = &self.secrets;
        if now.stack.latest_release != record.stack.latest_release
            && !secrets.still_holds(*client, project).await?
        {
            return Err(guard::outdated(&inputs.stack, "secrets"));
        }

        self.options.variables = self.options.variables.as_ref().map(|_| now.replacement(&self.variables));
        self.options.expected_release = inputs.flags.source.expect_release.or(Some(now.stack.latest_release));
        *record = now;
        Ok(())
    }

    /// Submits the release, and waits for its result. A source handles other releases itself.
    async fn release(&mut self, project: &Project) -> Outcome {
        let (client, Inputs { stack, flags, .. }) = (self.client, self.inputs);

        let mut attempt = 1;
        loop {
            let api = WithoutWarnings(client);
            let submission = Submission::prepare(&api, stack, project.clone(), self.options.clone()).await?;

            match release(client, &submission, &flags.converge).await {
                Err(error)
                    if error.is_outdated() && !self.inputs.is_confined() && attempt < SUBMISSIONS_MAX =>
                {
                    self.catch_up().await?;
                }
                result => return result,
            }
            attempt += 1;
        }
    }
}

async fn fetch_record(client: &Client, inputs: &Inputs<'_>) -> Outcome<Record> {
    let record = Record::fetch(client, &inputs.stack, &inputs.variables_owner()).await?;
    if record.stack.latest_release > 0 || inputs.preview.is_some() {
        return Ok(record);
    }

    match client.call(ListStacks {}).await {
        Err(CliError::Client(error)) if error.is_not_found() => Err(CliError::Failed(format!(
            "{} is not a node of Shoal 0.4 or later: upgrade the cluster",
            client.host()
        ))),
        Err(error) => Err(error),
        Ok(_) => check_may_create(client, &inputs.stack).await.map(|()| record),
    }
}

/// Returns the specs whose variables are only in them. Until a release has succeeded, a user is still
/// correcting those of the services that do not run.
fn protected_specs(record: &Record, kind: &Kind, services: &[Service]) -> Vec<ServiceSpec> {
    let has_only_failed = record.stack.latest_release > 0 && record.stack.live_release.is_none();
    let is_protected = |service: &&Service| !has_only_failed || service.running_tasks() > 0;

    let services = services.iter().filter(|_| kind.preview().is_none()).filter(is_protected);
    services.map(|service| service.spec().clone()).collect()
}

/// Returns an error if `--env-file` belongs to a copy of a project, whose `-p` the user has forgotten.
/// The copy then has the same tracked `files`, or stores one of the `values` in which it differs from this stack.
async fn check_not_meant_for_copy(
    client: &Client,
    stack: &str,
    files: Option<&ProjectSettings>,
    values: &BTreeMap<String, String>,
) -> Outcome {
    if files.is_none() && values.is_empty() {
        return Ok(());
    }

    for other in
        client.call(ListStacks {}).await?.iter().filter(|it| it.name != stack && it.release.is_some())
    {
        let record = match Record::fetch(client, &other.name, &other.name).await.map_err(CliError::from) {
            // A stack that the user may not read must not block this one.
            Err(error) if error.is_forbidden() => continue,
            record => record?,
        };
        let Some(settings) = record.stack.settings.filter(|it| it.is_copy) else { continue };

        let is_stored = |(name, value): (&String, &String)| {
            record.variables.value(&Key::new(PROJECT, name)) == Some(value)
        };
        if files.is_some_and(|it| settings::is_copy_with_same_env_files(&settings, it))
            || values.iter().any(is_stored)
        {
            return Err(CliError::Usage(format!(
                "this --env-file belongs to the stack {0}, but the command would deploy {stack}: pass `-p {0}`, \
                 or `-p {stack}` if that is intended",
                other.name
            )));
        }
    }
    Ok(())
}

/// Returns the untracked files of secrets, by their path in the project.
fn local_secret_files(project: &Project) -> impl Iterator<Item = String> {
    project.contents.iter().filter(|content| content.is_local).filter_map(|content| {
        let ContentSource::File(path) = &content.source else { return None };
        Some(path.strip_prefix(&project.directory).ok()?.to_str()?.replace('\\', "/"))
    })
}

/// Buildx would read the ciphertext from the file.
fn decrypt_build_secrets(project: &mut Project) -> Outcome {
    for build in project.services.iter_mut().filter_map(|service| service.build.as_mut()) {
        for secret in &mut build.secrets {
            let ContentSource::File(path) = &secret.source else { continue };
            let Ok(data) = compose::Host::Local.read_data(path) else { continue };

            let failed =
                |cause: std::io::Error| invalid(build.location.error(format!("{}: {cause}", path.display())));
            if let Some(plaintext) = project.host.decrypted(path, &data).map_err(failed)? {
                secret.source = ContentSource::Text(std::io::read_to_string(&plaintext[..]).map_err(failed)?);
            }
        }
    }
    Ok(())
}

fn print_warnings(project: &mut Project) {
    for warning in project.warnings.drain(..) {
        print_status!("warning: {warning}");
    }
}

fn invalid(error: impl Into<shoal_stack::Error>) -> CliError {
    error.into().into()
}

#[cfg(test)]
mod tests {
    use shoal_api_types::v1::{Tenant, User};

    use super::*;
    use crate::command_tests::serve;

    fn respond(path: &str, _: usize) -> Option<Value> {
        let user = User { tenants: vec!["team".into()], ..User::default() };
        let tenant = Tenant { name: "team".into(), stacks: vec!["shop".into()], ..Tenant::default() };

        Some(if path.ends_with("/whoami") { json!(user) } else { json!([tenant]) })
    }

    #[tokio::test]
    async fn error_for_another_project_name_lists_the_deployers_stacks() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("node.sock");
        serve(&socket, respond);
        let client = Client::new(Host::Unix(socket));

        check_may_create(&client, "shop").await.unwrap();
        let result = check_may_create(&client, "workspace").await;
        assert!(matches!(result, Err(CliError::Failed(message)) if message.contains("(shop)")));
    }
}
