//! `shoal service …`.

use std::collections::BTreeMap;

use serde_json::Value;

use super::args::{ConvergeArgs, CreateArgs, ListArgs, PsArgs, ServiceVerb, UpdateArgs};
use super::client::{Client, ClientError, encode, filters};
use super::error::{CliError, Outcome};
use super::output::{self, Format, items, number, text};
use super::progress::{Goal, Watch, is_job, is_scheduled};
use super::spec::json::{edit_list, put};
use super::versions::{self, Version};
use super::{explain, logs, network, registry, spec, tasks};

pub(crate) async fn run(client: &Client, verb: ServiceVerb) -> Outcome {
    match verb {
        ServiceVerb::Create(flags) => create(client, &flags).await,
        ServiceVerb::Ls { filter, list } => ls(client, &filter, list).await,
        ServiceVerb::Logs(flags) => logs::run(client, &flags).await,
        ServiceVerb::Ps { services, ps } => ps_of(client, &services, &ps).await,
        ServiceVerb::Inspect { services, pretty, .. } => inspect(client, &services, pretty).await,
        ServiceVerb::Scale { targets, converge } => scale(client, &targets, &converge).await,
        ServiceVerb::Update(flags) => update(client, &flags).await,
        ServiceVerb::Schedules { service, format } => schedules(client, service.as_deref(), format).await,
        ServiceVerb::Explain { service, all, format } => explain::run(client, &service, all, format).await,
        ServiceVerb::Promote { service, all, converge } => promote(client, &service, all, &converge).await,
        ServiceVerb::Rollback { service, converge } => update(client, &back(service, converge)).await,
        ServiceVerb::Rm { services, converge } => rm(client, &services, &converge).await,
    }
}

/// Slots of a release that are shown by number.
const SLOTS_SHOWN_MAX: usize = 20;

fn here(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

async fn create(client: &Client, flags: &CreateArgs) -> Outcome {
    let env = spec::environment(&flags.env_file, &flags.env, &here)?;
    let mut body = spec::create(flags, env)?;
    grants(client, &mut body, "secrets", &flags.secret, &[]).await?;
    grants(client, &mut body, "configs", &flags.config, &[]).await?;
    let headers = registry_headers(flags.shared.with_registry_auth, flags.image())?;
    let created = client.post_with("/services/create", &headers, &body).await.map_err(by_flag)?;
    let id = text(&created, "/ID");
    output::print(id);
    let name = flags.name.as_deref().unwrap_or(id);
    if is_scheduled(&body) {
        return schedules(client, Some(id), Format::Table).await;
    }
    warn(&created);
    if flags.converge.detach {
        return Ok(());
    }
    let goal = if is_job(&body) { Goal::Finished } else { Goal::Stable };
    Watch::new(client, id, name, &flags.converge).of_new_service().until(goal).await
}

/// Give a service secrets or configs, the newest versions of what is asked for by name, and take others away.
async fn grants(client: &Client, spec: &mut Value, noun: &str, add: &[Value], remove: &[String]) -> Outcome {
    let names = versions::names(noun);
    let mut added = Vec::new();
    for wanted in add {
        let newest = versions::existing(client, noun, text(wanted, "/Source")).await?.swap_remove(0);
        let (id, name) = (text(&newest, "/ID").to_owned(), text(&newest, "/Spec/Name").to_owned());
        added.push(versions::grant(noun, &Version { id, name, is_new: false }, &wanted["File"]));
    }
    let is_of = |kept: &Value, gone: &String| {
        kept[names.name].as_str().is_some_and(|name| versions::number_of(name, gone).is_some())
    };
    edit_list(spec, names.list, |list| {
        list.retain(|kept| !remove.iter().any(|gone| is_of(kept, gone)));
        spec::replace(list, added.into_iter(), |a, b| a["File"]["Name"] == b["File"]["Name"]);
    });
    Ok(())
}

pub(super) fn registry_headers(wanted: bool, image: &str) -> Outcome<Vec<(&'static str, String)>> {
    if !wanted {
        return Ok(Vec::new());
    }
    Ok(registry::auth_for(image)?.map(|auth| ("x-registry-auth", auth)).into_iter().collect())
}

/// Which flag gives a field of the API; what stands behind it (a number in a list) does not matter.
const FLAGS: [(&str, &str); 17] = [
    ("Spec.Name", "--name"),
    ("Spec.Mode.Replicated.Replicas", "--replicas"),
    ("Spec.EndpointSpec.Ports", "--publish"),
    ("Spec.TaskTemplate.Resources.Limits.MemoryBytes", "--limit-memory"),
    ("Spec.TaskTemplate.Resources.Limits.NanoCPUs", "--limit-cpu"),
    ("Spec.TaskTemplate.Resources.Limits.Pids", "--limit-pids"),
    ("Spec.TaskTemplate.Resources.Reservations.MemoryBytes", "--reserve-memory"),
    ("Spec.TaskTemplate.Resources.Reservations.NanoCPUs", "--reserve-cpu"),
    ("Spec.TaskTemplate.Placement.Constraints", "--constraint"),
    ("Spec.TaskTemplate.Networks", "--network"),
    ("Spec.TaskTemplate.RestartPolicy.MaxAttempts", "--restart-max-attempts"),
    ("Spec.TaskTemplate.ContainerSpec.Env", "--env"),
    ("Spec.TaskTemplate.ContainerSpec.Mounts", "--mount"),
    ("Spec.TaskTemplate.ContainerSpec.Hostname", "--hostname"),
    ("Spec.TaskTemplate.ContainerSpec.StopSignal", "--stop-signal"),
    ("Spec.TaskTemplate.ContainerSpec.StopGracePeriod", "--stop-grace-period"),
    ("Spec.TaskTemplate.ContainerSpec.Healthcheck", "--health-cmd"),
];

/// The node names the field of its API that is wrong; whoever typed a flag knows that.
fn by_flag(error: ClientError) -> CliError {
    let told = error.to_string();
    let named = FLAGS.iter().find_map(|(field, flag)| {
        let (behind, problem) = told.strip_prefix(field)?.split_once(": ")?;
        (behind.is_empty() || behind.starts_with('.')).then(|| format!("{flag}: {problem}"))
    });
    named.map_or(CliError::Client(error), CliError::Usage)
}

pub(super) fn warn(answer: &Value) {
    for warning in answer.get("Warnings").map(items).unwrap_or_default() {
        say!("warning: {}", warning.as_str().unwrap_or_default());
    }
}

async fn watch(client: &Client, id: &str, name: &str, flags: &ConvergeArgs, goal: Goal) -> Outcome {
    if flags.detach { Ok(()) } else { Watch::new(client, id, name, flags).until(goal).await }
}

async fn ls(client: &Client, filter: &[(String, String)], list: ListArgs) -> Outcome {
    show(&client.get(&format!("/services?status=true&{}", grouped(filter))).await?, list);
    Ok(())
}

/// `?filters=` with the values of each key together.
fn grouped(filter: &[(String, String)]) -> String {
    let mut keys: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (key, value) in filter {
        keys.entry(key).or_default().push(value);
    }
    let pairs: Vec<(&str, &[&str])> = keys.iter().map(|(key, values)| (*key, &values[..])).collect();
    filters(&pairs)
}

/// Print a list of services.
pub(super) fn show(services: &Value, list: ListArgs) {
    if list.quiet {
        items(services).iter().for_each(|service| output::print(text(service, "/ID")));
    } else if list.format == Format::Json {
        output::print(&output::json(services));
    } else {
        output::print(&table(items(services)));
    }
}

/// The table of `service ls`.
pub(crate) fn table(services: &[Value]) -> String {
    let mut rows: Vec<Vec<String>> = services
        .iter()
        .map(|service| {
            let mode = service.pointer("/Spec/Mode").and_then(Value::as_object);
            let mode = match mode.and_then(|mode| mode.keys().next()).map_or("", String::as_str) {
                "ReplicatedJob" => "replicated job".to_owned(),
                "GlobalJob" => "global job".to_owned(),
                mode => mode.to_lowercase(),
            };
            let count = |name: &str| number(service, &format!("/ServiceStatus/{name}")).unwrap_or_default();
            let done = match number(service, "/Spec/Mode/ReplicatedJob/TotalCompletions") {
                Some(all) => format!(" ({}/{all} completed)", count("CompletedTasks")),
                None if is_job(&service["Spec"]) => format!(" ({} completed)", count("CompletedTasks")),
                None => String::new(),
            };
            let ports = service.pointer("/Spec/EndpointSpec/Ports").map(items).unwrap_or_default();
            let ports: Vec<String> = ports.iter().map(|port| port_of(&service["Spec"], port)).collect();
            let image = text(service, "/Spec/TaskTemplate/ContainerSpec/Image");
            vec![
                text(service, "/ID").chars().take(12).collect(),
                text(service, "/Spec/Name").to_owned(),
                mode,
                format!("{}/{}{done}", count("RunningTasks"), count("DesiredTasks")),
                image.split('@').next().unwrap_or_default().to_owned(),
                ports.join(", "),
            ]
        })
        .collect();
    rows.sort_by(|a, b| a[1].cmp(&b[1]));
    output::table(&["ID", "NAME", "MODE", "RUNNING", "IMAGE", "PORTS"], &rows)
}

fn port_of(spec: &Value, port: &Value) -> String {
    let published = number(port, "/PublishedPort").map_or_else(|| "*".to_owned(), |p| p.to_string());
    let target = number(port, "/TargetPort").unwrap_or_default();
    // Of the two modes this one needs no word.
    let mode = match text(port, "/PublishMode") {
        "host" => "host:",
        _ => "",
    };
    let summary = format!("{mode}{published}->{target}/{}", text(port, "/Protocol"));
    match spec::places::of(spec, port) {
        "" => summary,
        at => format!("{summary} at {at}"),
    }
}

async fn find(client: &Client, service: &str) -> Outcome<Value> {
    Ok(client.get(&format!("/services/{}", encode(service))).await?)
}

async fn ps_of(client: &Client, services: &[String], flags: &PsArgs) -> Outcome {
    let mut found = Vec::new();
    for service in services {
        let service = find(client, service).await?;
        let list =
            client.get(&format!("/tasks?{}", filters(&[("service", &[text(&service, "/ID")])]))).await?;
        found.extend(items(&list).iter().cloned());
    }
    tasks::print(client, found, flags).await
}

async fn inspect(client: &Client, services: &[String], pretty: bool) -> Outcome {
    let mut found = Vec::new();
    for service in services {
        found.push(client.get(&format!("/services/{}?insertDefaults=true", encode(service))).await?);
    }
    if pretty {
        let is_in_one = |service: &Value| !places(service).is_empty();
        let networks = if found.iter().any(is_in_one) { client.get("/networks").await? } else { Value::Null };
        for service in &found {
            let filter = filters(&[("service", &[text(service, "/ID")]), ("desired-state", &["running"])]);
            let tasks = client.get(&format!("/tasks?{filter}")).await?;
            output::print(&describe(service, items(&networks), items(&tasks)));
        }
    } else {
        output::print(&output::json(&Value::Array(found)));
    }
    Ok(())
}

/// The networks that a service asks for.
fn places(service: &Value) -> &[Value] {
    service.pointer("/Spec/TaskTemplate/Networks").map(items).unwrap_or_default()
}

/// A place in a network: its name, the service's virtual addresses there, further names.
fn place(service: &Value, attachment: &Value, networks: &[Value]) -> String {
    let target = text(attachment, "/Target");
    let network = networks.iter().find(|network| text(network, "/Id") == target);
    let mut description = vec![network.map_or(target, |network| text(network, "/Name")).to_owned()];
    let addresses = service.pointer("/Endpoint/VirtualIPs").map(items).unwrap_or_default();
    let own = addresses.iter().filter(|address| text(address, "/NetworkID") == target);
    description.extend(own.map(|address| text(address, "/Addr").to_owned()));
    let aliases = attachment.get("Aliases").map(items).unwrap_or_default();
    let aliases: Vec<&str> = aliases.iter().filter_map(Value::as_str).collect();
    if !aliases.is_empty() {
        description.push(format!("as {}", aliases.join(" and ")));
    }
    description.join(" ")
}

/// The tasks of each release while two run, such as `canary 1; stable 1, 2, 3`.
fn releases(tasks: &[Value]) -> String {
    let mut slots: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for task in tasks.iter().filter(|task| !tasks::release(task).is_empty()) {
        let slot =
            number(task, "/Slot").map_or_else(|| text(task, "/NodeID").to_owned(), |slot| slot.to_string());
        slots.entry(tasks::release(task)).or_default().push(slot);
    }
    let of_release = |(release, mut slots): (&str, Vec<String>)| {
        slots.sort_by_key(|slot| (slot.len(), slot.clone()));
        let more = slots.len().saturating_sub(SLOTS_SHOWN_MAX);
        slots.truncate(SLOTS_SHOWN_MAX);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!("{release} {}{more}", slots.join(", "))
    };
    slots.into_iter().map(of_release).collect::<Vec<_>>().join("; ")
}

fn describe(service: &Value, networks: &[Value], tasks: &[Value]) -> String {
    let container = "/Spec/TaskTemplate/ContainerSpec";
    let list = |pointer: String| {
        let found = service.pointer(&pointer).map(items).unwrap_or_default();
        found.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" ")
    };
    let completions = number(service, "/Spec/Mode/ReplicatedJob/TotalCompletions");
    let mode = match number(service, "/Spec/Mode/Replicated/Replicas") {
        _ if is_job(&service["Spec"]) => match completions {
            Some(completions) => format!("replicated job, {completions} tasks that end"),
            None => "global job, a task that ends on each node".to_owned(),
        },
        Some(replicas) => format!("replicated, {replicas} tasks"),
        None if service.pointer("/Spec/Mode/Global").is_some() => "global, a task on each node".to_owned(),
        None => String::new(),
    };
    let mounts = service.pointer(&format!("{container}/Mounts")).map(items).unwrap_or_default();
    let mount = |mount: &Value| {
        let source = text(mount, "/Source");
        let from = if source.is_empty() { String::new() } else { format!(" {source}") };
        format!("{}{from} at {}", text(mount, "/Type"), text(mount, "/Target"))
    };
    let ports = service.pointer("/Spec/EndpointSpec/Ports").map(items).unwrap_or_default();
    let state = match text(service, "/UpdateStatus/Awaits") {
        "" => text(service, "/UpdateStatus/State"),
        // Docker's word for it would say that it is done.
        _ => "waiting",
    };
    let update = format!("{state} {}", text(service, "/UpdateStatus/Message"));
    let lines = [
        ("ID", text(service, "/ID").to_owned()),
        ("Name", text(service, "/Spec/Name").to_owned()),
        ("Mode", mode),
        ("Image", text(service, &format!("{container}/Image")).to_owned()),
        ("Command", list(format!("{container}/Command"))),
        ("Arguments", list(format!("{container}/Args"))),
        ("Mounts", mounts.iter().map(mount).collect::<Vec<_>>().join(", ")),
        ("Constraints", list("/Spec/TaskTemplate/Placement/Constraints".to_owned())),
        ("Ports", ports.iter().map(|port| port_of(&service["Spec"], port)).collect::<Vec<_>>().join(", ")),
        (
            "Networks",
            places(service)
                .iter()
                .map(|attachment| place(service, attachment, networks))
                .collect::<Vec<_>>()
                .join(", "),
        ),
        ("Endpoint", text(service, "/Spec/EndpointSpec/Mode").to_owned()),
        ("Update", update.trim().to_owned()),
        ("Releases", releases(tasks)),
        ("Created", text(service, "/CreatedAt").to_owned()),
        ("Changed", text(service, "/UpdatedAt").to_owned()),
    ];
    lines.iter().filter(|(_, v)| !v.is_empty()).map(|(name, value)| format!("{name:<14}{value}\n")).collect()
}

/// Write a changed specification, on the version that was read.
async fn write(
    client: &Client,
    service: &Value,
    spec: &Value,
    query: &str,
    headers: &[(&str, String)],
) -> Outcome {
    let version = number(service, "/Version/Index").unwrap_or_default();
    let path = format!("/services/{}/update?version={version}{query}", encode(text(service, "/ID")));
    warn(&client.post_with(&path, headers, spec).await.map_err(by_flag)?);
    Ok(())
}

async fn schedules(client: &Client, service: Option<&str>, format: Format) -> Outcome {
    let query = service.map(|service| format!("?service={}", encode(service))).unwrap_or_default();
    let found = client.get(&format!("/shoal/v1/schedules{query}")).await?;
    match format {
        Format::Json => output::print(&output::json(&found)),
        Format::Table => output::print(&scheduled(items(&found))),
    }
    Ok(())
}

fn scheduled(schedules: &[Value]) -> String {
    let row = |schedule: &Value| {
        let runs = schedule.get("Runs").map(items).unwrap_or_default();
        let active = runs.iter().filter(|run| run["IsOver"] == false).count();
        let skipped = schedule.get("Skipped").map(items).unwrap_or_default();
        let skipped = skipped.last().map(|skipped| {
            let (count, due) = (number(skipped, "/Count").unwrap_or_default(), text(skipped, "/Due"));
            format!("{count} until {due}: {}", text(skipped, "/Reason"))
        });
        vec![
            text(schedule, "/Name").to_owned(),
            text(schedule, "/Schedule").to_owned(),
            text(schedule, "/Next").to_owned(),
            runs.last().map(|run| text(run, "/Began").to_owned()).unwrap_or_default(),
            active.to_string(),
            skipped.unwrap_or_default(),
        ]
    };
    let rows: Vec<Vec<String>> = schedules.iter().map(row).collect();
    output::table(&["NAME", "SCHEDULE", "NEXT RUN", "LAST RUN", "RUNNING", "LEFT OUT"], &rows)
}

async fn scale(client: &Client, targets: &[(String, u64)], flags: &ConvergeArgs) -> Outcome {
    let mut begun = Vec::new();
    for (name, replicas) in targets {
        let service = find(client, name).await?;
        if !service.pointer("/Spec/Mode/Replicated").is_some_and(Value::is_object) {
            return Err(CliError::Failed(format!("{name}: only services of mode replicated have a scale")));
        }
        let mut spec = service["Spec"].clone();
        put(&mut spec, "Mode/Replicated/Replicas", *replicas);
        write(client, &service, &spec, "", &[]).await?;
        output::print(&format!("{name} scaled to {replicas}"));
        begun.push((text(&service, "/ID").to_owned(), name));
    }
    for (id, name) in begun {
        watch(client, &id, name, flags, Goal::Reached).await?;
    }
    Ok(())
}

async fn update(client: &Client, flags: &UpdateArgs) -> Outcome {
    let service = find(client, &flags.service).await?;
    let mut spec = service["Spec"].clone();
    let env = spec::environment(&[], &flags.env_add, &here)?;
    let flags = &with_network_ids(client, flags).await?;
    spec::update(&mut spec, flags, &env)?;
    grants(client, &mut spec, "secrets", &flags.secret_add, &flags.secret_rm).await?;
    grants(client, &mut spec, "configs", &flags.config_add, &flags.config_rm).await?;
    let changed = spec != service["Spec"];
    if flags.rollback && changed {
        return Err(CliError::Usage(
            "--rollback goes back and changes nothing else: leave the other flags away".into(),
        ));
    }
    if !flags.rollback && !changed && client.is_planning() {
        return Ok(());
    }
    if !flags.rollback && !changed && !flags.shared.with_registry_auth {
        return Err(CliError::Usage(
            "nothing to change: what was asked for is so already; --force makes new tasks".into(),
        ));
    }
    let query = if flags.rollback { "&rollback=previous" } else { "" };
    let image = text(&spec, "/TaskTemplate/ContainerSpec/Image").to_owned();
    let headers = registry_headers(flags.shared.with_registry_auth, &image)?;
    write(client, &service, &spec, query, &headers).await?;
    output::print(&flags.service);
    if is_scheduled(&spec) {
        return schedules(client, Some(text(&service, "/ID")), Format::Table).await;
    }
    let goal = match flags.rollback {
        _ if is_job(&service["Spec"]) => Goal::Finished,
        true => Goal::RolledBack,
        false => Goal::Stable,
    };
    watch(client, text(&service, "/ID"), &flags.service, &flags.converge, goal).await
}

/// Label that goes on with an update that waits. The cluster takes it as an order, and does not keep it.
const PROMOTE_LABEL: &str = "shoal.update.promote";

async fn promote(client: &Client, name: &str, all: bool, flags: &ConvergeArgs) -> Outcome {
    let service = find(client, name).await?;
    let mut spec = service["Spec"].clone();
    put(&mut spec, &format!("Labels/{PROMOTE_LABEL}"), if all { "all" } else { "next" });
    write(client, &service, &spec, "", &[]).await?;
    output::print(name);
    watch(client, text(&service, "/ID"), name, flags, Goal::Stable).await
}

/// The flags of `service update --rollback`.
fn back(service: String, converge: ConvergeArgs) -> UpdateArgs {
    UpdateArgs { service, converge, rollback: true, ..UpdateArgs::default() }
}

/// The flags with the ids of networks, as specifications hold them.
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
    let mut begun = Vec::new();
    for name in services {
        let service = find(client, name).await?;
        client.delete(&format!("/services/{}", encode(name))).await?;
        output::print(name);
        begun.push((text(&service, "/ID").to_owned(), name));
    }
    for (id, name) in begun {
        watch(client, &id, name, flags, Goal::Gone).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::args::{Cli, Verb};

    #[test]
    fn a_rollback_is_the_update_that_goes_back_and_changes_nothing_else() {
        use clap::Parser as _;
        let args = ["shoal", "service", "rollback", "--detach", "web"];
        let cli = Cli::try_parse_from(args).expect("parses");
        let Verb::Service(ServiceVerb::Rollback { service, converge }) = cli.verb else { panic!("rollback") };
        let flags = back(service, converge);
        assert!(flags.rollback && flags.converge.detach && flags.service == "web", "{flags:?}");
        let mut spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
        let before = spec.clone();
        spec::update(&mut spec, &flags, &[]).expect("nothing to change");
        assert_eq!(spec, before);
        assert!(Cli::try_parse_from(["shoal", "service", "rollback", "web", "--image", "b"]).is_err());
    }

    #[test]
    fn what_the_node_refuses_is_told_by_its_flag() {
        let refused = |message: &str| by_flag(ClientError::Refused { status: 400, message: message.into() });
        let memory = refused("Spec.TaskTemplate.Resources.Limits.MemoryBytes: at least 4MiB").to_string();
        assert_eq!(memory, "--limit-memory: at least 4MiB");
        assert_eq!(refused("Spec.EndpointSpec.Ports.0.TargetPort: 0").to_string(), "--publish: 0");
        assert_eq!(refused("Spec.NameOfIt: odd").to_string(), "Spec.NameOfIt: odd");
    }

    #[test]
    fn a_description_names_networks_addresses_and_aliases() {
        let service = json!({
            "Spec": {
                "Name": "web",
                "Labels": {"shoal.publish.8080": "10.0.0.0/8"},
                "TaskTemplate": {"Networks": [{"Target": "n1", "Aliases": ["www", "w"]}, {"Target": "n2"}]},
                "EndpointSpec": {"Mode": "vip", "Ports": [
                    {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"}]},
            },
            "Endpoint": {"VirtualIPs": [{"NetworkID": "n1", "Addr": "10.128.0.2/20"}]},
        });
        let task = |slot: u64, release: &str| json!({"Slot": slot, "Labels": {"shoal.release": release}});
        let tasks = [task(10, "stable"), task(9, "stable"), task(9, "canary"), json!({"Slot": 3})];
        let text = describe(&service, &[json!({"Id": "n1", "Name": "back"})], &tasks);
        assert!(text.contains("Releases      canary 9; stable 9, 10\n"), "{text}");
        assert!(
            text.contains("Networks      back 10.128.0.2/20 as www and w, n2\nEndpoint      vip\n"),
            "{text}"
        );
        assert!(text.contains("Ports         8080->80/tcp at 10.0.0.0/8\n"), "{text}");
    }
}
