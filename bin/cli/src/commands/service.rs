//! The `shoal service` commands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;
use shoal_api_types::v1::Schedule;
use shoal_api_types::v1::operations::ListSchedules;
use shoal_api_types::{
    Mount, Network, NetworkTarget, Port, Service, ServiceCreated, ServiceSpec, Task, terms,
};
use shoal_model::labels::{
    FAILURE_DELAY, HEAL_WEBHOOK, JOB_DEADLINE, PLACEMENT_STRATEGY, PRIORITY, ROUTE, SCALE, SCHEDULE,
    UPDATE_PROMOTE, UPDATE_STRATEGY,
};
use shoal_model::version_number;
use shoal_stack::references;
use tokio::time::{Instant, sleep};

use crate::args::{ConvergeArgs, CreateArgs, ListArgs, PsArgs, ServiceCommand, UpdateArgs};
use crate::client::{Client, encode, filters};
use crate::commands::{explain, logs, network};
use crate::error::{CliError, ClientError, Outcome};
use crate::objects::{WithJson, decode, get_list, get_tasks, without_json};
use crate::output::{self, Format, counted, text};
use crate::progress::{Goal, Watch, is_scheduled};
use crate::spec::json::{edit_list, put};
use crate::{registry, spec, tasks, versions};

pub(crate) async fn run(client: &Client, subcommand: ServiceCommand) -> Outcome {
    match subcommand {
        ServiceCommand::Create(flags) => create(client, &flags).await,
        ServiceCommand::Ls { filter, list } => ls(client, &filter, list).await,
        ServiceCommand::Logs(flags) => Box::pin(logs::run(client, &flags)).await,
        ServiceCommand::Ps { services, ps } => list_tasks(client, &services, &ps).await,
        ServiceCommand::Inspect { services, pretty, .. } => inspect(client, &services, pretty).await,
        ServiceCommand::Scale { targets, converge } => scale(client, &targets, &converge).await,
        ServiceCommand::Update(flags) => update(client, &flags).await,
        ServiceCommand::Schedules { service, format } => schedules(client, service.as_deref(), format).await,
        ServiceCommand::Explain { service, all, format } => explain::run(client, &service, all, format).await,
        ServiceCommand::Promote { service, all, converge } => promote(client, &service, all, &converge).await,
        ServiceCommand::Rollback { service, to: Some(revision), converge } => {
            restore(client, &service, revision, &converge).await
        }
        ServiceCommand::Rollback { service, to: None, converge } => {
            update(client, &back(service, converge)).await
        }
        ServiceCommand::Rm { services, converge } => rm(client, &services, &converge).await,
    }
}

/// Maximum number of slots listed per revision.
const SLOTS_SHOWN_MAX: usize = 20;

/// How long `update --force` waits for a scheduled job to start. The run starts later if the job
/// forbids overlapping runs and one is active.
const RUN_START_TIMEOUT: Duration = Duration::from_secs(3);
const RUN_START_POLL: Duration = Duration::from_millis(50);

fn here(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

async fn create(client: &Client, flags: &CreateArgs) -> Outcome {
    let env = spec::environment(&flags.env_file, &flags.env, &here)?;
    let mut body = spec::create(flags, env)?;
    grants(client, &mut body, "secrets", &flags.secret, &[]).await?;
    grants(client, &mut body, "configs", &flags.config, &[]).await?;
    let headers = registry_headers(flags.shared.with_registry_auth, flags.image())?;
    let created = client.post_with("/services/create", &headers, &body).await.map_err(with_flag_name)?;
    let id = &decode::<ServiceCreated>(&created)?.id;
    output::print(id);
    let name = flags.name.as_deref().unwrap_or(id);
    warn(client, &created);
    let spec: ServiceSpec = decode(&body)?;
    if is_scheduled(&spec) {
        return schedules(client, Some(id), Format::Table).await;
    }
    if flags.converge.detach {
        return Ok(());
    }
    let goal = if spec.is_job() { Goal::Finished } else { Goal::Stable };
    Watch::new(client, id, name, &flags.converge).for_new_service().until(goal).await?;
    if spec.labels().contains_key(ROUTE.key) {
        super::ingress::print_urls(client, name).await;
    }
    Ok(())
}

/// Adds and removes secrets or configs in a specification. Added names resolve to their latest
/// version.
async fn grants(client: &Client, spec: &mut Value, noun: &str, add: &[Value], remove: &[String]) -> Outcome {
    let names = references::names(noun);
    let mut added = Vec::new();
    for wanted in add {
        let current = versions::current(client, noun, text(wanted, "/Source")).await?;
        added.push(versions::grant(noun, text(wanted, "/Source"), &current, &wanted["File"]));
    }
    let belongs_to = |kept: &Value, gone: &String| {
        kept[names.name].as_str().is_some_and(|name| version_number(name, gone).is_some())
    };
    edit_list(spec, names.list, |list| {
        list.retain(|kept| !remove.iter().any(|gone| belongs_to(kept, gone)));
        spec::replace(list, added.into_iter(), |a, b| a["File"]["Name"] == b["File"]["Name"]);
    });
    Ok(())
}

pub(crate) fn registry_headers(wanted: bool, image: &str) -> Outcome<Vec<(&'static str, String)>> {
    if !wanted {
        return Ok(Vec::new());
    }
    Ok(registry::auth_for(image)?.map(|auth| ("x-registry-auth", auth)).into_iter().collect())
}

/// Replaces the API field name in an error with the flag that the user typed.
fn with_flag_name(error: ClientError) -> CliError {
    let error_text = error.to_string();
    let named = terms::split_field(&error_text)
        .and_then(|(field, problem)| Some(format!("{}: {problem}", terms::flag(field)?)));
    named.map_or(CliError::Client(error), CliError::Usage)
}

pub(crate) fn warn(client: &Client, response: &Value) {
    for warning in client.take_warnings(response) {
        print_status!("warning: {warning}");
    }
}

async fn watch(client: &Client, id: &str, name: &str, flags: &ConvergeArgs, goal: Goal) -> Outcome {
    if flags.detach { Ok(()) } else { Watch::new(client, id, name, flags).until(goal).await }
}

async fn ls(client: &Client, filter: &[(String, String)], list: ListArgs) -> Outcome {
    show(get_list(client, &format!("/services?status=true&{}", grouped(filter))).await?, list);
    Ok(())
}

/// Builds the `filters=` query parameter, grouping values by key.
fn grouped(filter: &[(String, String)]) -> String {
    let mut keys: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (key, value) in filter {
        keys.entry(key).or_default().push(value);
    }
    let pairs: Vec<(&str, &[&str])> = keys.iter().map(|(key, values)| (*key, &values[..])).collect();
    filters(&pairs)
}

/// Prints a list of services.
pub(crate) fn show(services: Vec<WithJson<Service>>, list: ListArgs) {
    if list.quiet {
        services.iter().for_each(|service| output::print(service.id()));
    } else if list.format == Format::Json {
        output::print(&output::json(&services));
    } else {
        output::print(&table(&without_json(services)));
    }
}

/// Returns the number of tasks that should be running now, which excludes the completed ones.
fn unfinished_tasks(service: &Service) -> u64 {
    let spec = service.spec();
    let total = spec.total_completions().or_else(|| spec.replicas()).unwrap_or(u64::MAX);
    service.desired_tasks().min(total.saturating_sub(service.completed_tasks()))
}

/// Formats the table of `service ls`.
pub(crate) fn table(services: &[Service]) -> String {
    let mut rows: Vec<Vec<String>> = services
        .iter()
        .map(|service| {
            let spec = service.spec();
            let completed = service.completed_tasks();
            let done = match spec.total_completions() {
                Some(all) => format!(" ({completed}/{all} completed)"),
                None if spec.is_job() || completed > 0 => format!(" ({completed} completed)"),
                None if service.awaits_promotion() => " (awaiting promotion)".to_owned(),
                None => String::new(),
            };
            let image = service.spec().image();
            vec![
                service.id().chars().take(12).collect(),
                service.name().to_owned(),
                mode_name(spec).to_owned(),
                format!("{}/{}{done}", service.running_tasks(), unfinished_tasks(service)),
                image.split('@').next().unwrap_or_default().to_owned(),
                published(service),
            ]
        })
        .collect();
    rows.sort_by(|a, b| a[1].cmp(&b[1]));
    output::table(&["ID", "NAME", "MODE", "RUNNING", "IMAGE", "PORTS"], &rows)
}

fn mode_name(spec: &ServiceSpec) -> &'static str {
    match spec {
        _ if spec.is_replicated() => "replicated",
        _ if spec.is_global() => "global",
        _ if spec.is_replicated_job() => "replicated job",
        _ if spec.is_job() => "global job",
        _ => "",
    }
}

/// Formats a service's ports and the routes in Shoal's label.
fn published(service: &Service) -> String {
    let ports = service.ports().iter().map(|port| port_of(service.spec(), port));
    let routes = service.spec().labels().get(ROUTE.key).into_iter().flat_map(|routes| routes.split(','));
    Vec::from_iter(ports.chain(routes.map(|route| route.trim().to_owned()))).join(", ")
}

fn port_of(spec: &ServiceSpec, port: &Port) -> String {
    let published = port.published_port().map_or_else(|| "*".to_owned(), |p| p.to_string());
    let target = port.target_port().unwrap_or_default();
    // Ingress is the default mode, so it is not shown.
    let mode = match port.publish_mode() {
        "host" => "host:",
        _ => "",
    };
    let summary = format!("{mode}{published}->{target}/{}", port.protocol());
    match spec::placement::of(spec, port) {
        "" => summary,
        at => format!("{summary} at {at}"),
    }
}

async fn find(client: &Client, service: &str) -> Outcome<WithJson<Service>> {
    client.get_as(&format!("/services/{}", encode(service))).await
}

async fn list_tasks(client: &Client, services: &[String], flags: &PsArgs) -> Outcome {
    let mut found = Vec::new();
    for service in services {
        let service = find(client, service).await?;
        found
            .extend(get_list(client, &format!("/tasks?{}", filters(&[("service", &[service.id()])]))).await?);
    }
    tasks::print(client, found, flags).await
}

async fn inspect(client: &Client, services: &[String], pretty: bool) -> Outcome {
    let mut found: Vec<WithJson<Service>> = Vec::new();
    for service in services {
        found.push(client.get_as(&format!("/services/{}?insertDefaults=true", encode(service))).await?);
    }
    if pretty {
        let has_networks = found.iter().any(|service| !service.spec().networks().is_empty());
        let networks = if has_networks { get_list(client, "/networks").await? } else { Vec::new() };
        for service in &found {
            let tasks =
                get_tasks(client, &[("service", &[service.id()]), ("desired-state", &["running"])]).await?;
            output::print(&describe(service, &networks, &tasks));
        }
    } else {
        output::print(&output::json(&found));
    }
    Ok(())
}

/// Formats a network attachment: the network's name, the service's virtual IPs and its aliases.
fn format_attachment(service: &Service, attachment: &NetworkTarget, networks: &[Network]) -> String {
    let target = attachment.target();
    let network = networks.iter().find(|network| network.id() == target);
    let mut description = vec![network.map_or(target, Network::name).to_owned()];
    let own = service.virtual_ips().iter().filter(|address| address.network_id() == target);
    description.extend(own.map(|address| address.addr().to_owned()));
    let aliases = attachment.aliases();
    if !aliases.is_empty() {
        description.push(format!("as {}", aliases.join(" and ")));
    }
    description.join(" ")
}

/// Formats the slots of each revision during a rollout, such as `canary 1; stable 1, 2, 3`.
fn revisions(tasks: &[Task]) -> String {
    let mut slots: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for task in tasks.iter().filter(|task| !tasks::rollout_role(task).is_empty()) {
        let slot = task.slot.map_or_else(|| task.node_id().to_owned(), |slot| slot.to_string());
        slots.entry(tasks::rollout_role(task)).or_default().push(slot);
    }
    let format_revision = |(rollout_role, mut slots): (&str, Vec<String>)| {
        slots.sort_by_key(|slot| (slot.len(), slot.clone()));
        let more = slots.len().saturating_sub(SLOTS_SHOWN_MAX);
        slots.truncate(SLOTS_SHOWN_MAX);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!("{rollout_role} {}{more}", slots.join(", "))
    };
    slots.into_iter().map(format_revision).collect::<Vec<_>>().join("; ")
}

/// Formats the label `key` and its sub-labels (`key.*`), such as `2..10, cpu=70%` for
/// `shoal.scale`. The webhook's URL is omitted because it may contain a token.
fn settings(spec: &ServiceSpec, key: &str) -> String {
    let settings = spec.labels().iter().filter_map(|(label, value)| match label.strip_prefix(key)? {
        "" => Some(value.clone()),
        rest if label == HEAL_WEBHOOK.key => rest.strip_prefix('.').map(str::to_owned),
        rest => Some(format!("{}={value}", rest.strip_prefix('.')?)),
    });
    settings.collect::<Vec<_>>().join(", ")
}

/// Formats the autoscaler's last change of the replica count, with its reason.
fn last_scaling(service: &Service) -> Option<String> {
    let status = service.scale_status.as_ref()?;
    let (at, reason) = (status.at.as_ref()?, status.reason.as_ref()?);
    Some(format!("{} -> {} at {at}: {reason}", status.from?, status.to?))
}

fn describe(service: &Service, networks: &[Network], tasks: &[Task]) -> String {
    let spec = service.spec();
    let mode = match (spec.replicas(), spec.total_completions()) {
        (_, Some(completions)) => format!("replicated job, {}", counted(completions, "completion")),
        _ if spec.is_job() => "global job, one completion per node".to_owned(),
        (Some(replicas), _) => format!("replicated, {}", counted(replicas, "task")),
        _ if spec.is_global() => "global, one task per node".to_owned(),
        _ => String::new(),
    };
    let mount = |mount: &Mount| match mount.source() {
        "" => format!("{} at {}", mount.kind(), mount.target()),
        source => format!("{} {source} at {}", mount.kind(), mount.target()),
    };
    let attachments =
        spec.networks().iter().map(|attachment| format_attachment(service, attachment, networks));
    let lines = [
        ("ID", service.id().to_owned()),
        ("Name", service.name().to_owned()),
        ("Mode", mode),
        ("Image", spec.image().to_owned()),
        ("Digest", service.image_digest().to_owned()),
        ("Command", spec.command().join(" ")),
        ("Arguments", spec.args().join(" ")),
        ("Mounts", spec.mounts().iter().map(mount).collect::<Vec<_>>().join(", ")),
        ("Constraints", spec.constraints().join(" ")),
        ("Ports", published(service)),
        ("Networks", attachments.collect::<Vec<_>>().join(", ")),
        ("Endpoint", service.endpoint_mode().to_owned()),
        ("Autoscaling", settings(spec, SCALE.key)),
        ("Last scaling", last_scaling(service).unwrap_or_default()),
        ("Schedule", settings(spec, SCHEDULE.key)),
        ("Job", settings(spec, JOB_DEADLINE.group())),
        ("Rollout", settings(spec, UPDATE_STRATEGY.group())),
        ("Self-healing", settings(spec, HEAL_WEBHOOK.group())),
        ("Placement", settings(spec, PLACEMENT_STRATEGY.group())),
        ("Priority", settings(spec, PRIORITY.key)),
        ("Node failure", settings(spec, FAILURE_DELAY.group())),
        ("Update", service.update_message().to_owned()),
        ("Slots", revisions(tasks)),
        ("Created", service.created_at().to_owned()),
        ("Changed", service.updated_at().to_owned()),
    ];
    lines.iter().filter(|(_, v)| !v.is_empty()).map(|(name, value)| format!("{name:<14}{value}\n")).collect()
}

/// Writes an updated specification, using the version of `service` for optimistic locking.
async fn write(
    client: &Client,
    service: &Service,
    spec: &Value,
    query: &str,
    headers: &[(&str, String)],
) -> Outcome {
    let version = service.version_index();
    let path = format!("/services/{}/update?version={version}{query}", encode(service.id()));
    warn(client, &client.post_with(&path, headers, spec).await.map_err(with_flag_name)?);
    Ok(())
}

async fn schedules(client: &Client, service: Option<&str>, format: Format) -> Outcome {
    let query = ListSchedules { service: service.map(str::to_owned) };
    match format {
        Format::Json => output::print(&output::json(&client.call_json(query).await?)),
        Format::Table => output::print(&scheduled(&client.call(query).await?)),
    }
    Ok(())
}

fn scheduled(schedules: &[Schedule]) -> String {
    let row = |schedule: &Schedule| {
        let active = schedule.runs.iter().filter(|run| !run.finished).count();
        let skipped = schedule.skipped.last();
        let skipped = skipped.map(|runs| format!("{} until {}: {}", runs.count, runs.due, runs.reason));
        vec![
            schedule.name.clone(),
            schedule.schedule.clone(),
            schedule.next.clone().unwrap_or_default(),
            schedule.runs.last().map(|run| run.started.clone()).unwrap_or_default(),
            schedule.runs.last().and_then(|run| run.result.clone()).unwrap_or_default(),
            active.to_string(),
            skipped.unwrap_or_default(),
        ]
    };
    let rows: Vec<Vec<String>> = schedules.iter().map(row).collect();
    output::table(&["NAME", "SCHEDULE", "NEXT RUN", "LAST RUN", "RESULT", "RUNNING", "SKIPPED"], &rows)
}

async fn scale(client: &Client, targets: &[(String, u64)], flags: &ConvergeArgs) -> Outcome {
    let mut started = Vec::new();
    for (name, replicas) in targets {
        let service = find(client, name).await?;
        if !service.spec().is_replicated() {
            return Err(CliError::Failed(format!("{name}: only replicated services can be scaled")));
        }
        let mut spec = service.spec_json().clone();
        put(&mut spec, "Mode/Replicated/Replicas", *replicas);
        write(client, &service, &spec, "", &[]).await?;
        output::print(&format!("{name} scaled to {replicas}"));
        started.push((service.id().to_owned(), name));
    }
    for (id, name) in started {
        watch(client, &id, name, flags, Goal::Reached).await?;
    }
    Ok(())
}

async fn update(client: &Client, flags: &UpdateArgs) -> Outcome {
    let service = find(client, &flags.service).await?;
    let mut spec = service.spec_json().clone();
    let env = spec::environment(&[], &flags.env_add, &here)?;
    let flags = &with_network_ids(client, flags).await?;
    spec::update(&mut spec, flags, &env)?;
    grants(client, &mut spec, "secrets", &flags.secret_add, &flags.secret_rm).await?;
    grants(client, &mut spec, "configs", &flags.config_add, &flags.config_rm).await?;
    let changed = spec != *service.spec_json();
    if flags.rollback && changed {
        return Err(CliError::Usage(
            "--rollback cannot be combined with flags that change the service: omit the other flags".into(),
        ));
    }
    // The same image name may now resolve to a different digest, which only the manager can check.
    let changed = changed || flags.image.is_some();
    if !flags.rollback && !changed && client.is_planning() {
        return Ok(());
    }
    if !flags.rollback && !changed && !flags.shared.with_registry_auth {
        return Err(CliError::Usage(
            "nothing to change: the service already has these settings; use --force to recreate \
             its tasks"
                .into(),
        ));
    }
    let query = match (flags.rollback, &flags.image) {
        (true, _) => "&rollback=previous",
        (false, Some(_)) => "&resolveImage=always",
        (false, None) => "&resolveImage=changed",
    };
    let image = text(&spec, "/TaskTemplate/ContainerSpec/Image").to_owned();
    let headers = registry_headers(flags.shared.with_registry_auth, &image)?;
    let starts_run = flags.force && is_scheduled(service.spec()) && !client.is_planning();
    let earlier_tasks = if starts_run { Some(task_ids(client, &service).await?) } else { None };
    write(client, &service, &spec, query, &headers).await?;
    output::print(&flags.service);
    if is_scheduled(&decode(&spec)?) {
        if let Some(earlier_tasks) = earlier_tasks {
            wait_for_run(client, &service, &earlier_tasks).await?;
        }
        return schedules(client, Some(service.id()), Format::Table).await;
    }
    let goal = match flags.rollback {
        _ if service.spec().is_job() => Goal::Finished,
        true => Goal::RolledBack,
        false => Goal::Stable,
    };
    watch(client, service.id(), &flags.service, &flags.converge, goal).await
}

async fn task_ids(client: &Client, service: &Service) -> Outcome<BTreeSet<String>> {
    let tasks = get_tasks(client, &[("service", &[service.id()])]).await?;
    Ok(tasks.into_iter().filter_map(|task| task.id).collect())
}

/// Waits briefly until a scheduled job has a new task, so that its schedule lists the new run.
async fn wait_for_run(client: &Client, service: &Service, earlier_tasks: &BTreeSet<String>) -> Outcome {
    let deadline = Instant::now() + RUN_START_TIMEOUT;
    while task_ids(client, service).await?.is_subset(earlier_tasks) && Instant::now() < deadline {
        sleep(RUN_START_POLL).await;
    }
    Ok(())
}

async fn promote(client: &Client, name: &str, all: bool, flags: &ConvergeArgs) -> Outcome {
    let service = find(client, name).await?;
    let mut spec = service.spec_json().clone();
    put(&mut spec, &format!("Labels/{UPDATE_PROMOTE}"), if all { "all" } else { "next" });
    write(client, &service, &spec, "", &[]).await?;
    output::print(name);
    watch(client, service.id(), name, flags, Goal::Stable).await
}

async fn restore(client: &Client, name: &str, revision: u32, flags: &ConvergeArgs) -> Outcome {
    let service = find(client, name).await?;
    write(client, &service, service.spec_json(), &format!("&rollback={revision}"), &[]).await?;
    output::print(name);
    if is_scheduled(service.spec()) {
        return Ok(());
    }
    watch(
        client,
        service.id(),
        name,
        flags,
        if service.spec().is_job() { Goal::Finished } else { Goal::Stable },
    )
    .await
}

/// Builds the flags equivalent to `service update --rollback`.
fn back(service: String, converge: ConvergeArgs) -> UpdateArgs {
    UpdateArgs { service, converge, rollback: true, ..UpdateArgs::default() }
}

/// Returns the flags with network names resolved to IDs, as specifications store them.
async fn with_network_ids(client: &Client, flags: &UpdateArgs) -> Outcome<UpdateArgs> {
    let mut flags = flags.clone();
    flags.network_rm = network::ids(client, &flags.network_rm).await?;
    let added: Vec<String> = flags.network_add.iter().map(|n| text(n, "/Target").to_owned()).collect();
    for (network, id) in flags.network_add.iter_mut().zip(network::ids(client, &added).await?) {
        put(network, "Target", id);
    }
    Ok(flags)
}

async fn rm(client: &Client, services: &[String], flags: &ConvergeArgs) -> Outcome {
    let mut started = Vec::new();
    for name in services {
        let service = find(client, name).await?;
        client.delete(&format!("/services/{}", encode(name))).await?;
        output::print(name);
        started.push((service.id().to_owned(), name));
    }
    for (id, name) in started {
        watch(client, &id, name, flags, Goal::Gone).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::args::{Cli, CliCommand};
    use crate::objects::fixture;

    #[test]
    fn rollback_is_update_with_only_rollback_flag() {
        use clap::Parser as _;
        let args = ["shoal", "service", "rollback", "--detach", "web"];
        let cli = Cli::try_parse_from(args).expect("the arguments should parse");
        let CliCommand::Service(ServiceCommand::Rollback { service, converge, .. }) = cli.subcommand else {
            panic!("rollback")
        };
        let flags = back(service, converge);
        assert!(flags.rollback && flags.converge.detach && flags.service == "web", "{flags:?}");
        let mut spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
        let before = spec.clone();
        spec::update(&mut spec, &flags, &[]).expect("nothing to change");
        assert_eq!(spec, before);
        assert!(Cli::try_parse_from(["shoal", "service", "rollback", "web", "--image", "b"]).is_err());
    }

    #[test]
    fn api_field_in_error_is_replaced_by_flag() {
        let rejected =
            |message: &str| with_flag_name(ClientError::Rejected { status: 400, message: message.into() });
        let memory = rejected("Spec.TaskTemplate.Resources.Limits.MemoryBytes: at least 4MiB").to_string();
        assert_eq!(memory, "--limit-memory: at least 4MiB");
        assert_eq!(rejected("Spec.EndpointSpec.Ports.0.TargetPort: 0").to_string(), "--publish: 0");
        assert_eq!(rejected("Spec.NameOfIt: odd").to_string(), "Spec.NameOfIt: odd");
    }

    #[test]
    fn pretty_inspect_shows_networks_vips_and_aliases() {
        let service = json!({
            "Spec": {
                "Name": "web",
                "Labels": {"shoal.publish.8080": "10.0.0.0/8"},
                "TaskTemplate": {"Networks": [{"Target": "n1", "Aliases": ["www", "w"]}, {"Target": "n2"}]},
            },
            "Endpoint": {
                "Spec": {"Mode": "vip"},
                "Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"}],
                "VirtualIPs": [{"NetworkID": "n1", "Addr": "10.128.0.2/20"}],
            },
        });
        let task =
            |slot: u64, rollout_role: &str| json!({"Slot": slot, "Labels": {"shoal.release": rollout_role}});
        let tasks = [task(10, "stable"), task(9, "stable"), task(9, "canary"), json!({"Slot": 3})];
        let text =
            describe(&fixture(service), &[fixture(json!({"Id": "n1", "Name": "back"}))], &tasks.map(fixture));
        assert!(text.contains("Slots         canary 9; stable 9, 10\n"), "{text}");
        assert!(
            text.contains("Networks      back 10.128.0.2/20 as www and w, n2\nEndpoint      vip\n"),
            "{text}"
        );
        assert!(text.contains("Ports         8080->80/tcp at 10.0.0.0/8\n"), "{text}");
    }

    #[test]
    fn pretty_inspect_shows_settings_from_labels() {
        let service = fixture(json!({"Spec": {"Labels": {
            "shoal.scale": "2..10", "shoal.scale.cpu": "70%", "shoal.scaled": "unrelated",
            "shoal.schedule": "30 2 * * *", "shoal.schedule.zone": "Europe/Berlin",
            "shoal.job.deadline": "30m", "shoal.update.canary": "1,50%", "shoal.priority": "10",
            "shoal.failure.delay": "30s", "shoal.failure.at-most-one": "true",
            "shoal.heal.memory": "90%", "shoal.heal.webhook": "https://example.com/token",
        }}}));
        let expected = [
            "Autoscaling   2..10, cpu=70%",
            "Schedule      30 2 * * *, zone=Europe/Berlin",
            "Job           deadline=30m",
            "Rollout       canary=1,50%",
            "Self-healing  memory=90%, webhook",
            "Priority      10",
            "Node failure  at-most-one=true, delay=30s",
        ];
        assert_eq!(describe(&service, &[], &[]).lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn pretty_inspect_shows_the_last_scaling_decision() {
        let status =
            json!({"At": "2026-01-01T00:00:00Z", "From": 0, "To": 1, "Reason": "a client is waiting"});
        let text = describe(&fixture(json!({"ScaleStatus": status})), &[], &[]);
        assert_eq!(text, "Last scaling  0 -> 1 at 2026-01-01T00:00:00Z: a client is waiting\n");
    }

    #[test]
    fn schedules_show_the_result_of_the_last_run() {
        let run = json!({"Began": "02:30", "IsOver": true, "Result": "failed"});
        let text = scheduled(&[fixture(json!({"Name": "backup", "Runs": [run]}))]);
        let column = |line: usize, word: &str| text.lines().nth(line).unwrap().find(word).unwrap();
        assert_eq!(column(0, "RESULT"), column(1, "failed"), "{text}");
    }

    #[test]
    fn list_does_not_count_a_completed_task_as_missing() {
        for mode in
            [json!({"ReplicatedJob": {"TotalCompletions": 1}}), json!({"Replicated": {"Replicas": 1}})]
        {
            let counts = json!({"RunningTasks": 0, "DesiredTasks": 1, "CompletedTasks": 1});
            let text = table(&[fixture(json!({"Spec": {"Mode": mode}, "ServiceStatus": counts}))]);
            assert!(text.contains("0/0 (1"), "{text}");
        }
    }

    #[test]
    fn list_marks_a_service_that_awaits_promotion() {
        let list = |status: Value| {
            let counts = json!({"RunningTasks": 4, "DesiredTasks": 3});
            table(&[fixture(json!({"ServiceStatus": counts, "UpdateStatus": status}))])
        };
        let waiting = list(json!({"State": "completed", "Awaits": "promotion"}));
        assert!(waiting.ends_with("4/3 (awaiting promotion)\n"), "{waiting}");
        assert!(list(json!({"State": "completed"})).ends_with("4/3\n"));
    }
}
