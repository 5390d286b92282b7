//! `shoal deploy`: builds a Compose project and submits it as one release.
//!
//! [`run`] has the order of the stages. All validation comes before the build, and
//! nothing is sent before the build has succeeded. [`shoal_stack::deploy`] has the decisions.

mod build;
mod engine;
mod files;
mod import;
mod inputs;
mod report;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_api_types::v1::operations::{ListReleases, ListStacks, ListTenants, Whoami};
use shoal_api_types::v1::{Forecast, ProjectSettings, StackSummary};
use shoal_api_types::{Node, Service};
use shoal_model::preview::tenant_name;
use shoal_stack::api::Transport;
use shoal_stack::deploy::preview::Preview;
use shoal_stack::deploy::{Kind, addresses, confined, copy, losses, settings};
use shoal_stack::objects::check_name;
use shoal_stack::submission::{Options, Submission};

use self::build::{Builds, with_pending_images};
use self::files::Paths;
use super::stack::deploy::{add_credentials, commit, release};
use crate::args::{DeployArgs, RememberedArgs};
use crate::client::{Client, filters};
use crate::compose::{self, Project, Selection};
use crate::error::{CliError, ClientError, Outcome};
use crate::host::Host;
use crate::objects::get_list;
use crate::output;
use crate::project::latest_release;
use crate::transport::WithoutWarnings;

pub(crate) async fn run(client: &Client, flags: &DeployArgs) -> Outcome {
    let preview = Box::pin(inputs::find_preview(client, flags)).await?;
    let mut deployment = Deployment::load(flags, preview)?;
    deployment.recall(client).await?;
    check_compose_is_down(client, &deployment.stack).await?;
    let mut paths = deployment.convert(Some(client)).await?;
    let new_ports = deployment.compare_with_cluster(client).await?;

    let options = deployment.options();
    let Deployment { stack, mut project, preview, .. } = deployment;
    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    let builds = Builds::plan(&stack, &mut project, &nodes, flags)?;
    for service in &mut project.services {
        if flags.with_registry_auth || flags.builds.push && service.build.is_some() {
            add_credentials(service)?;
        }
    }

    if flags.dry_run {
        let (_, forecast) = plan(client, &stack, with_pending_images(&project, &nodes), options).await?;
        report::changes(&forecast, &new_ports);
        if builds.is_some() {
            print_status!("Nothing was built, so every service with a build counts as changed.");
        }
        return Ok(());
    }

    import::check(&paths.imports).await?;
    if let Some(builds) = builds {
        plan(&WithoutWarnings(client), &stack, with_pending_images(&project, &nodes), options.clone())
            .await?;
        Box::pin(builds.run(client, &mut project, flags.converge.quiet)).await?;
    }

    let (submission, forecast) = plan(client, &stack, project.clone(), options).await?;
    paths.upload(client, &stack).await?;
    if forecast.has_changes {
        report::changes(&forecast, &new_ports);
    }

    import::run(client, &stack, &project, &forecast, &paths.imports).await?;
    release(client, &submission, &flags.converge).await?;
    if preview.is_none() {
        report::anonymous_volumes(client, &project).await;
    }

    if !flags.converge.detach
        && let Err(error) = report::addresses(client, &stack, &nodes).await
    {
        print_status!("warning: failed to list the addresses: {error}");
    }
    Ok(())
}

/// Runs `shoal deploy --print`, which does not contact a node.
pub(crate) async fn print(flags: &DeployArgs) -> Outcome {
    let mut deployment = Deployment::load(flags, None)?;
    deployment.convert(None).await?;

    let Project { services, networks, .. } = &deployment.project;
    output::print(&output::json(&json!({
        "Name": deployment.stack,
        "Services": BTreeMap::from_iter(services.iter().map(|service| (&service.key, &service.spec))),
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

/// A project on its way from the files to complete specs.
struct Deployment<'a> {
    flags: &'a DeployArgs,
    stack: String,
    project: Project,
    preview: Option<Preview>,
    selection: Selection,
    reads_default_env_file: bool,
    unset_variables: BTreeSet<String>,
    /// The settings that the release stores. They take precedence.
    remembered: ProjectSettings,
}

impl<'a> Deployment<'a> {
    fn load(flags: &'a DeployArgs, preview: Option<Preview>) -> Outcome<Self> {
        let mut loaded = inputs::load(flags, preview.as_ref())?;
        let stack = inputs::stack_name(&loaded)?;
        check_name(&stack).map_err(CliError::Usage)?;
        report::sources(&loaded, &stack);

        let profiles = flags.profile.iter().cloned().collect();
        let mut project =
            compose::checked_project(&mut loaded, &stack, &profiles, |it| settings::declared(it).err())
                .map_err(invalid)?;
        project.warnings.extend(loaded.warnings());

        let is_confined = flags.source.confine.is_some();
        if is_confined {
            confined::check(&project, flags.builds.build_node.is_some()).map_err(invalid)?;
            confined::rerun_jobs_on_change(&mut project);
        }

        // The directory of a source is not named after its project.
        let is_copy = !is_confined && loaded.own_name().is_some_and(|own| own != stack);
        Ok(Self {
            flags,
            stack,
            project,
            preview,
            selection: loaded.selection(&profiles),
            reads_default_env_file: loaded.reads_default_env_file(),
            unset_variables: loaded.unset_variables().clone(),
            remembered: ProjectSettings { is_copy, ..ProjectSettings::default() },
        })
    }

    /// Reads the settings of an existing stack. Only a flag makes it a copy, which has other volumes.
    async fn recall(&mut self, client: &Client) -> Outcome {
        let stacks = match client.call(ListStacks {}).await {
            Err(CliError::Client(error)) if error.is_not_found() => {
                return Err(CliError::Failed(format!(
                    "{} is not a node of Shoal 0.4 or later: upgrade the cluster",
                    client.host()
                )));
            }
            stacks => stacks?,
        };

        if stacks.iter().any(|stack| stack.name == self.stack) {
            let releases = client.call(ListReleases { name: self.stack.clone() }).await?;
            self.remembered = settings::recall(&releases);
        } else if self.preview.is_none() {
            check_may_create(client, &self.stack).await?;
        }

        let selection = self.selection.record(&self.remembered.selection, false);
        let selection = selection.map_err(|error| CliError::Usage(error.to_string()))?;
        let next = ProjectSettings { selection, ..self.remembered.clone() };

        let is_named = self.flags.project.project_name.is_some() || self.preview.is_some();
        if !is_named && settings::changes_env_files(&self.remembered, &next) {
            self.check_not_meant_for_copy(client, &stacks, &next).await?;
        }

        self.remembered = next;
        Ok(())
    }

    /// Returns an error if a copy of a project was deployed with the variable files of `next`.
    /// This prevents deploying the copy's credentials to production.
    async fn check_not_meant_for_copy(
        &self,
        client: &Client,
        stacks: &[StackSummary],
        next: &ProjectSettings,
    ) -> Outcome {
        for other in stacks.iter().filter(|it| it.name != self.stack && it.release.is_some()) {
            let release = match latest_release(client, &other.name).await {
                // A stack that the user may not read must not block this one.
                Err(CliError::Client(ClientError::Rejected { status: 403, .. })) => None,
                release => release?,
            };
            let Some(project) = release.and_then(|it| it.project) else { continue };

            if settings::is_copy_with_same_env_files(&project, next) {
                return Err(CliError::Usage(format!(
                    "this --env-file belongs to the stack {0}, but the command would deploy {1}: pass \
                     `-p {0}`, or `-p {1}` if that is intended",
                    other.name, self.stack
                )));
            }
        }
        Ok(())
    }

    /// Completes the specs, except for the images that are built.
    async fn convert(&mut self, client: Option<&Client>) -> Outcome<Paths> {
        let RememberedArgs { route, backup, path, copy } = &self.flags.remembered;
        let Self { stack, project, preview, remembered, reads_default_env_file, .. } = self;
        let usage = |flag: &str, problem: String| CliError::Usage(format!("{flag}: {problem}"));

        remembered.is_copy = preview.is_some() || copy.unwrap_or(remembered.is_copy);
        settings::remember_routes(remembered, project, route).map_err(|it| usage("--route", it))?;
        settings::remember_backups(remembered, project, backup).map_err(|it| usage("--backup", it))?;

        let kind = preview.clone().map_or_else(|| Kind::stored(remembered), Kind::Preview);
        let isolated = kind.isolate(project, stack, remembered).map_err(invalid)?;
        report::kind(stack, &kind, &isolated.notes);
        if matches!(kind, Kind::Copy) && *reads_default_env_file {
            project.warnings.push(format!(
                "{stack} reads .env. If that has production's credentials, name another file with \
                 --env-file, and in each `env_file` key"
            ));
        }

        let mut paths = files::resolve(client, stack, project, &remembered.paths, path).await?;
        remembered.paths = std::mem::take(&mut paths.remembered);
        isolated.complete(project);

        print_warnings(project);
        Ok(paths)
    }

    /// Rejects the use of another stack's data and the loss of variables. Returns the new ports.
    async fn compare_with_cluster(&mut self, client: &Client) -> Outcome<Vec<String>> {
        let services: Vec<Service> = get_list(client, "/services").await?;
        let specs = Vec::from_iter(services.into_iter().filter_map(|service| service.spec));

        let is_original = self.flags.remembered.copy == Some(false);
        copy::check_takeover(&mut self.project, &self.stack, &specs, is_original).map_err(invalid)?;
        losses::check_variables(&self.project, &specs, &self.unset_variables).map_err(invalid)?;

        let replaced = losses::replaced_volumes(&self.project, &specs);
        self.project.warnings.extend(replaced);
        print_warnings(&mut self.project);
        Ok(addresses::new_ports(&self.project, &specs))
    }

    fn options(&self) -> Options {
        Options {
            prune: self.flags.remove_orphans || self.preview.is_some(),
            source: None,
            commit: self.flags.source.commit.clone().or_else(commit),
            settings: Some(self.remembered.clone()),
            change_dialect: self.flags.change_dialect,
            expected_release: self.flags.source.expect_release,
            // An unrelated commit must not restart a database because its tag has moved.
            keep_images: self.flags.source.confine.is_some(),
        }
    }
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
