//! Finds the stack of the Compose project in the current directory, whose services and volumes
//! have short names.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_api_types::v1::Release;
use shoal_api_types::v1::operations::{InspectRelease, ListStacks, ListVolumes};
use shoal_stack::deploy::paths::volume_name;

use crate::args::{CliCommand, ProjectName};
use crate::client::Client;
use crate::compose::{self, Dialect, Host, Sources};
use crate::error::{CliError, ClientError, Outcome};

/// Returns the variables of this process, without those that are not UTF-8.
pub(crate) fn environment() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Returns the name that the flag, `COMPOSE_PROJECT_NAME` or the files give the project.
pub(crate) fn stack_name(flag: &ProjectName) -> Outcome<String> {
    stack_name_in(flag, environment())
}

fn stack_name_in(flag: &ProjectName, environment: BTreeMap<String, String>) -> Outcome<String> {
    let explicit = flag.project_name.as_ref().or_else(|| environment.get("COMPOSE_PROJECT_NAME"));
    if let Some(name) = explicit.filter(|it| !it.is_empty()) {
        return Ok(name.clone());
    }

    let sources = Sources { environment, dialect: Dialect::Compose, ..Sources::default() };
    let name = compose::identify(&Sources { host: Host::decrypting(), ..sources })
        .map_err(|error| error.to_string().replace(": specify one with -f", ""))
        .and_then(|it| it.name.ok_or_else(|| "it has no name".to_owned()));
    name.map_err(|cause| {
        CliError::Usage(format!(
            "failed to find the project: {cause}\nName its stack with -p, or run `shoal stack ls`."
        ))
    })
}

pub(crate) async fn latest_release(client: &Client, stack: &str) -> Outcome<Option<Release>> {
    match client.call(InspectRelease { name: stack.to_owned(), number: "latest".into() }).await {
        Err(CliError::Client(error)) if error.is_not_found() => Ok(None),
        release => release.map(Some),
    }
}

/// Replaces the short service names in a command. Outside a deployed project, nothing changes.
pub(crate) async fn expand_names<'a>(
    command: &mut CliCommand,
    client: &impl AsyncFn() -> Outcome<&'a Client>,
) -> Outcome {
    let (flag, names) = match command {
        CliCommand::Exec(args) => (&args.project, std::slice::from_mut(&mut args.task)),
        CliCommand::Run(args) => (&args.project, std::slice::from_mut(&mut args.service)),
        CliCommand::PortForward(args) => (&args.project, std::slice::from_mut(&mut args.service)),
        CliCommand::Ps(args) => (&args.project, args.services.as_mut_slice()),
        CliCommand::Logs(args) if args.stack.is_none() => (&args.project, args.services.as_mut_slice()),
        CliCommand::Volume(command) => return Box::pin(expand_volumes(command.volume_names(), client)).await,
        _ => return Ok(()),
    };
    let Some(short) = ShortNames::find(client().await?, flag, environment(), names).await? else {
        return Ok(());
    };

    for name in names {
        short.expand(name);
    }
    if let CliCommand::Logs(args) = command {
        match &mut args.task {
            Some(slot) if slot.contains('.') => short.expand(slot),
            None if args.services.is_empty() => args.stack = Some(short.stack),
            _ => {}
        }
    }
    Ok(())
}

async fn expand_volumes<'a>(
    names: Vec<&mut String>,
    client: &impl AsyncFn() -> Outcome<&'a Client>,
) -> Outcome {
    if names.is_empty() {
        return Ok(());
    }
    let Ok(stack) = stack_name(&ProjectName { project_name: None }) else { return Ok(()) };

    let client = client().await?;
    let volumes = if_available(client, client.call(ListVolumes {}).await).await?.unwrap_or_default();
    let existing: BTreeSet<_> = volumes.into_iter().map(|volume| volume.name).collect();

    for name in names {
        *name = full_volume_name(&stack, name, &existing)?;
    }
    Ok(())
}

/// Expands a volume's key in the Compose file, or a path of the project such as `./data`.
fn full_volume_name(stack: &str, name: &str, existing: &BTreeSet<String>) -> Outcome<String> {
    let path = name.trim_start_matches("./").trim_end_matches('/');
    let mut candidates = vec![name.to_owned(), format!("{stack}_{name}"), volume_name(stack, path)];
    candidates.retain(|candidate| existing.contains(candidate));

    match &candidates[..] {
        [] => Ok(name.to_owned()),
        [only] => Ok(only.clone()),
        _ => Err(CliError::Usage(format!(
            "invalid volume {name:?}: it can mean {}. Use the full name, outside the project's directory if \
             necessary",
            candidates.join(" or ")
        ))),
    }
}

/// Returns `None` if the node has no releases for this user, like a worker.
async fn if_available<T>(client: &Client, response: Outcome<T>) -> Outcome<Option<T>> {
    let error = match response {
        Ok(value) => return Ok(Some(value)),
        Err(error) => error,
    };

    let has_none = match rejection_status(&error) {
        Some(400 | 403 | 404) => true,
        Some(503) => {
            let info = Box::pin(client.get_as::<Value>("/info")).await;
            info.is_ok_and(|info| info["Swarm"]["ControlAvailable"] == false)
        }
        _ => false,
    };
    if has_none { Ok(None) } else { Err(error) }
}

fn rejection_status(error: &CliError) -> Option<u16> {
    if let CliError::Client(ClientError::Rejected { status, .. }) = error { Some(*status) } else { None }
}

/// Returns whether one of the names is a short name in any deployed project.
async fn may_be_short(client: &Client, names: &[String]) -> Outcome<bool> {
    let stacks = client.call(ListStacks {}).await;
    for stack in if_available(client, stacks).await?.unwrap_or_default() {
        let short = ShortNames::deployed(client, stack.name).await?;
        if short.is_some_and(|short| names.iter().any(|name| short.contains(name))) {
            return Ok(true);
        }
    }
    Ok(false)
}

struct ShortNames {
    stack: String,
    /// The keys of the services. `None` if the user named the stack: no name may then reach another.
    keys: Option<BTreeSet<String>>,
}

impl ShortNames {
    /// Fails if `names` may be short but cannot be resolved, because they could reach other services.
    async fn find(
        client: &Client,
        flag: &ProjectName,
        environment: BTreeMap<String, String>,
        names: &[String],
    ) -> Outcome<Option<Self>> {
        match stack_name_in(flag, environment.clone()) {
            Ok(stack) if flag.project_name.is_some() => Ok(Some(Self { stack, keys: None })),
            Ok(stack) => Box::pin(Self::deployed(client, stack)).await,
            Err(error) => {
                let is_ambiguous = !names.is_empty()
                    && compose::is_in_project(environment)
                    && Box::pin(may_be_short(client, names)).await?;
                if is_ambiguous { Err(error) } else { Ok(None) }
            }
        }
    }

    async fn deployed(client: &Client, stack: String) -> Outcome<Option<Self>> {
        let release = latest_release(client, &stack).await;
        let release = if_available(client, release).await?.flatten().filter(|it| it.project.is_some());
        Ok(release.map(|it| Self { stack, keys: Some(it.steps.into_iter().map(|step| step.key).collect()) }))
    }

    fn contains(&self, name: &str) -> bool {
        match &self.keys {
            Some(keys) => keys.contains(name.split('.').next().unwrap_or_default()),
            None => !name.starts_with(&format!("{}_", self.stack)),
        }
    }

    /// Expands a service's key, or a slot such as `web.1`.
    fn expand(&self, name: &mut String) {
        if self.contains(name) {
            *name = format!("{}_{name}", self.stack);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_api_types::v1::{ProjectSettings, ReleaseStep, StackSummary};

    use super::*;
    use crate::command_tests::serve;
    use crate::host::Host;

    #[test]
    fn short_volume_name_expands_only_if_it_is_unique() {
        let existing =
            ["shop_db", "shop_path-uploads", "shop_cache", "cache", "other"].map(str::to_owned).into();
        let expand = |name| full_volume_name("shop", name, &existing).ok();

        for (name, full) in
            [("db", "shop_db"), ("./uploads", "shop_path-uploads"), ("other", "other"), ("x", "x")]
        {
            assert_eq!(expand(name).as_deref(), Some(full));
        }
        assert_eq!(expand("cache"), None);
    }

    /// The project `shop` has the service `db`, and the release of `blog` cannot be read.
    fn respond(path: &str, _: usize) -> Option<Value> {
        let stack = StackSummary { name: "shop".into(), ..StackSummary::default() };
        let steps = vec![ReleaseStep { key: "db".into(), ..ReleaseStep::default() }];
        let release = Release { project: Some(ProjectSettings::default()), steps, ..Release::default() };

        match path {
            "/shoal/v1/stacks" => Some(json!([stack])),
            "/shoal/v1/stacks/shop/releases/latest" => Some(json!(release)),
            "/shoal/v1/stacks/blog/releases/latest" => Some(json!(500)),
            _ => None,
        }
    }

    #[tokio::test]
    async fn name_that_may_be_short_fails_if_the_project_or_its_release_is_unreadable() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("node.sock");
        serve(&socket, respond);
        let client = Client::new(Host::Unix(socket));

        for (variable, value, name, expected) in [
            ("COMPOSE_PROJECT_NAME", "shop", "db", Ok(true)),
            ("COMPOSE_PROJECT_NAME", "undeployed", "db", Ok(false)),
            ("COMPOSE_PROJECT_NAME", "blog", "db", Err(())),
            ("COMPOSE_FILE", "missing.yaml", "db", Err(())),
            ("COMPOSE_FILE", "missing.yaml", "shop_db", Ok(false)),
        ] {
            let environment = [(variable.to_owned(), value.to_owned())].into();
            let flag = ProjectName { project_name: None };
            let found = ShortNames::find(&client, &flag, environment, &[name.to_owned()]).await;

            assert_eq!(found.map(|short| short.is_some()).map_err(drop), expected, "{value}, {name}");
        }
    }

    #[test]
    fn other_stacks_are_reachable_unless_the_stack_was_named() {
        let expanded = |keys| {
            let short = ShortNames { stack: "shop".into(), keys };
            ["web", "web.2", "shop_web", "blog_db"].map(str::to_owned).map(|mut name| {
                short.expand(&mut name);
                name
            })
        };

        assert_eq!(
            expanded(Some(["web".to_owned()].into())),
            ["shop_web", "shop_web.2", "shop_web", "blog_db"]
        );
        assert_eq!(expanded(None), ["shop_web", "shop_web.2", "shop_web", "shop_blog_db"]);
    }
}
