//! Reads the definition of a service in one cluster, and translates it for the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};
use shoal_model::labels::{LABEL_PREFIX, MIGRATE_CONSTRAINT, MIGRATE_RUN, MIGRATE_STANDBY, Storage};
use shoal_model::{
    EndpointSpec, Mount, MountKind, Pool, ServiceId, ServiceMode, ServiceSpec, Slot, TaskSpec,
};
use shoal_stack::references;

use super::plan::Findings;
use super::standby::{CONSTRAINTS, Definition, Facts, NETWORKS, NO_NODE, is_standby, is_unschedulable, take};
use super::state::{
    Cluster, PREDEFINED_NETWORKS, Side, Snapshot, hostname, id, is_active, is_running, may_run, name,
};
use crate::objects::decode;
use crate::output::{items, number, text};
use crate::spec::json::{edit_list, object, put};

pub(super) const NOUNS: [&str; 2] = ["secrets", "configs"];
const IMAGE: &str = "TaskTemplate/ContainerSpec/Image";
/// Swarm's address pool, which its API omits unless it was configured.
const SWARM_POOL: &str = "10.0.0.0/8";
/// The network option in which Swarm stores the VXLAN IDs that it has allocated.
const VXLAN_IDS: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// The network create requests that the target's standby services have recorded, by name.
type Recorded = BTreeMap<String, Value>;

/// Returns the definition of a service of the source cluster, or `None` if its standby label is
/// damaged.
pub(super) fn define(snapshot: &Snapshot, service: &Value, recorded: &Recorded) -> Option<Definition> {
    let mut definition = if is_standby(&service["Spec"]) {
        Definition::from_standby(&service["Spec"])?
    } else {
        define_active(&snapshot.source, service, recorded)
    };
    let labels = object(&mut definition.spec, "Labels");
    labels.remove(MIGRATE_RUN.key);
    labels.remove(MIGRATE_STANDBY.key);
    if let Some(added) = labels.remove(MIGRATE_CONSTRAINT.key) {
        edit_list(&mut definition.spec, CONSTRAINTS, |list| list.retain(|constraint| *constraint != added));
    }
    // By removing a host from both clusters, the operator confirms that nothing runs there.
    let nodes = || snapshot.source.nodes.iter().chain(&snapshot.target.nodes);
    definition.facts.writers.retain(|host| nodes().any(|node| hostname(node) == host));
    for (_, volume) in owned_volumes(&definition.spec) {
        let Some(known) = snapshot.volume(&volume) else { continue };
        // Shoal's pin outranks its tasks, because it changes when the volume moves.
        let pin = known.pins.iter().find(|pin| pin.service == name(service));
        let pinned = pin.map(|pin| &pin.node).or_else(|| only(known.pins.iter().map(|pin| &pin.node)));
        if let Some(host) = pinned.filter(|_| snapshot.source.side == Side::Shoal) {
            definition.facts.volumes.insert(volume, host.clone());
        } else if let Some(host) = only(known.copies.iter().map(|copy| &copy.node)) {
            definition.facts.volumes.entry(volume).or_insert_with(|| host.clone());
        }
    }
    Some(definition)
}

/// Returns the only distinct item, if there is exactly one.
pub(super) fn only<T: PartialEq>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|first| items.all(|item| item == *first))
}

fn define_active(cluster: &Cluster, service: &Value, recorded: &Recorded) -> Definition {
    let (mut spec, mut facts) = (service["Spec"].clone(), Facts::default());
    let deprecated = take(&mut spec, "Networks").unwrap_or_default();
    edit_list(&mut spec, NETWORKS, |attachments| {
        if attachments.is_empty() {
            attachments.extend_from_slice(items(&deprecated));
        }
        for attachment in attachments {
            let Some(network) = cluster.network(text(attachment, "/Target")) else { continue };
            let name = text(network, "/Name");
            put(attachment, "Target", name);
            if !PREDEFINED_NETWORKS.contains(&name) {
                facts.networks.insert(name.to_owned(), network_request(cluster, network, recorded.get(name)));
            }
        }
    });
    keep_assigned_ports(&mut spec, service);
    // Swarm would pull the tag, which may name a newer image by now.
    if service["ResolvedImage"]["Source"] == "registry" && !image(&spec).contains('@') {
        let pinned = format!("{}@{}", image(&spec), text(service, "/ResolvedImage/Digest"));
        put(&mut spec, IMAGE, pinned);
    }

    let tasks = || cluster.tasks_of(service);
    facts.running = tasks().filter(|task| is_running(task) && task["DesiredState"] == "running").count();
    if storage(&spec, 1).is_writable {
        let hosts = tasks().filter(|task| may_run(task)).filter_map(|task| cluster.host_of(task));
        facts.writers = hosts.map(str::to_owned).collect();
    }
    for (slot, volume) in owned_volumes(&spec) {
        let has_run = |task: &&Value| !text(task, "/Status/ContainerStatus/ContainerID").is_empty();
        let in_slot = tasks().filter(has_run).filter(|task| slot.is_none() || number(task, "/Slot") == slot);
        let latest = in_slot.max_by_key(|task| (is_running(task), text(task, "/CreatedAt")));
        if let Some(host) = latest.and_then(|task| cluster.host_of(task)) {
            facts.volumes.insert(volume, host.to_owned());
        }
    }
    Definition { spec, facts }
}

/// Writes the ports that the cluster has chosen into the spec, because clients depend on them.
fn keep_assigned_ports(spec: &mut Value, service: &Value) {
    edit_list(spec, "EndpointSpec/Ports", |ports| {
        let mut assigned = items(&service["Endpoint"]["Ports"]).to_vec();
        assigned.retain(|it| !ports.iter().any(|port| ingress_port(port) == ingress_port(it)));
        for port in ports.iter_mut().filter(|it| it["PublishMode"] != "host" && ingress_port(it).is_none()) {
            let is_same =
                |it: &Value| it["TargetPort"] == port["TargetPort"] && protocol(it) == protocol(port);
            if let Some(index) = assigned.iter().position(is_same) {
                put(port, "PublishedPort", assigned.remove(index)["PublishedPort"].take());
            }
        }
    });
}

fn protocol(port: &Value) -> &str {
    port["Protocol"].as_str().filter(|protocol| !protocol.is_empty()).unwrap_or("tcp")
}

/// Formats a port of the routing mesh, such as `8080/tcp`.
pub(super) fn ingress_port(port: &Value) -> Option<String> {
    let published = number(port, "/PublishedPort").filter(|it| *it > 0 && port["PublishMode"] != "host")?;
    Some(format!("{published}/{}", protocol(port)))
}

/// Builds the request that creates an equivalent network.
fn network_request(cluster: &Cluster, network: &Value, recorded: Option<&Value>) -> Value {
    let mut request = json!({});
    for field in ["Name", "Driver", "Scope", "Internal", "Attachable", "EnableIPv6", "Labels", "Options"] {
        if !network[field].is_null() {
            put(&mut request, field, network[field].clone());
        }
    }
    object(&mut request, "Options").remove(VXLAN_IDS);
    // Engines before 25.0 otherwise accept a second network with the same name.
    put(&mut request, "CheckDuplicate", true);
    if !text(network, "/ConfigFrom/Network").is_empty() {
        put(&mut request, "ConfigFrom", network["ConfigFrom"].clone());
        return request;
    }
    let mut ipam = network["IPAM"].clone();
    edit_list(&mut ipam, "Config", |pools| {
        pools.retain(|pool| !is_allocated(cluster, network, pool, recorded))
    });
    put(&mut request, "IPAM", ipam);
    request
}

/// Returns whether the cluster chose a subnet, rather than the user. Such a subnet is not kept:
/// the other cluster may have given it to another network, and has its own size and pool.
fn is_allocated(cluster: &Cluster, network: &Value, pool: &Value, recorded: Option<&Value>) -> bool {
    let Some(Pool { subnet, .. }) = parse_pool(text(pool, "/Subnet")) else { return false };
    let mut ranges: Vec<&str> =
        items(&cluster.settings["DefaultAddrPool"]).iter().filter_map(Value::as_str).collect();
    if ranges.is_empty() {
        ranges.push(SWARM_POOL);
    }
    let lists = |pools: &Value| items(pools).iter().any(|it| it["Subnet"] == pool["Subnet"]);
    let is_requested = match cluster.side {
        // Swarm shows the subnets that the user asked for only in the attachments of tasks.
        Side::Swarm => cluster.tasks.iter().flat_map(|task| items(&task["NetworksAttachments"])).any(|it| {
            it["Network"]["ID"] == network["Id"] && lists(&it["Network"]["Spec"]["IPAMOptions"]["Configs"])
        }),
        // Shoal does not store who chose a subnet. Only an earlier migration shows that the user did not.
        Side::Shoal => recorded.is_none_or(|request| lists(&request["IPAM"]["Config"])),
    };
    !is_requested
        && number(&cluster.settings, "/SubnetSize").is_none_or(|size| size == u64::from(subnet.prefix_len()))
        && ranges.into_iter().filter_map(parse_pool).any(|range| range.subnet.contains(&subnet))
}

fn parse_pool(subnet: &str) -> Option<Pool> {
    Pool::new(subnet.parse().ok()?, None).ok()
}

/// Returns whether two networks or create requests have addresses in common.
pub(super) fn overlap(one: &Value, other: &Value) -> bool {
    let subnets = |network: &Value| -> Vec<_> {
        let pools = items(&network["IPAM"]["Config"]).iter();
        pools.filter_map(|pool| Some(parse_pool(text(pool, "/Subnet"))?.subnet)).collect()
    };
    let others = subnets(other);
    subnets(one).iter().any(|one| others.iter().any(|other| one.contains(other) || other.contains(one)))
}

pub(super) fn image(spec: &Value) -> &str {
    text(spec, "/TaskTemplate/ContainerSpec/Image")
}

pub(super) fn is_job(spec: &Value) -> bool {
    spec["Mode"]["ReplicatedJob"].is_object() || spec["Mode"]["GlobalJob"].is_object()
}

pub(super) fn replicas(spec: &Value) -> Option<u64> {
    spec["Mode"]["Replicated"].is_object().then(|| number(spec, "/Mode/Replicated/Replicas").unwrap_or(1))
}

fn mounts(spec: &Value) -> &[Value] {
    items(&spec["TaskTemplate"]["ContainerSpec"]["Mounts"])
}

pub(super) fn constraints(spec: &Value) -> impl Iterator<Item = &str> {
    items(&spec["TaskTemplate"]["Placement"]["Constraints"]).iter().filter_map(Value::as_str)
}

/// Classifies the mounts of one slot by the rules of Shoal's scheduler.
fn storage(spec: &Value, slot: u64) -> Storage {
    let mount = |mount: &Value| {
        let driver = &mount["VolumeOptions"]["DriverConfig"];
        let options = decode(&driver["Options"]).unwrap_or_default();
        Mount {
            kind: match text(mount, "/Type") {
                "volume" => MountKind::Volume,
                "tmpfs" => MountKind::Tmpfs,
                _ => MountKind::Bind,
            },
            source: text(mount, "/Source").to_owned(),
            target: text(mount, "/Target").to_owned(),
            read_only: mount["ReadOnly"] == true,
            volume_driver: Some((text(driver, "/Name").to_owned(), options)),
            ..Mount::default()
        }
    };
    let mut task = TaskSpec::default();
    task.container.mounts = mounts(spec).iter().map(mount).collect();
    let spec = ServiceSpec {
        name: text(spec, "/Name").to_owned(),
        labels: decode(&spec["Labels"]).unwrap_or_default(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    };
    Storage::of_slot(ServiceId::default(), &spec, Slot::Replica(slot))
}

/// Returns the local volumes that one task owns, with the slot if the name depends on it.
fn owned_volumes(spec: &Value) -> Vec<(Option<u64>, String)> {
    let Some(replicas) = replicas(spec) else { return Vec::new() };
    let first = storage(spec, 1).volumes;
    let slots = if first.iter().any(|mount| mount.is_per_slot) { replicas.max(1) } else { 1 };
    let mounts =
        (1..=slots).flat_map(|slot| storage(spec, slot).volumes.into_iter().map(move |it| (slot, it)));
    let owned = mounts.filter(|(_, mount)| mount.is_per_slot || replicas <= 1);
    owned.map(|(slot, mount)| (mount.is_per_slot.then_some(slot), mount.name)).collect()
}

/// Returns the names of all named volumes, whether local or shared.
pub(super) fn volume_names(spec: &Value) -> BTreeSet<String> {
    let sources = mounts(spec).iter().filter(|it| it["Type"] == "volume").map(|it| text(it, "/Source"));
    let plain = sources.filter(|source| !source.is_empty() && !source.contains("{{")).map(str::to_owned);
    plain.chain(owned_volumes(spec).into_iter().map(|(_, name)| name)).collect()
}

/// Returns the IDs of the secrets or configs that a spec refers to.
pub(super) fn content_ids<'a>(spec: &'a Value, noun: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let names = references::names(noun);
    let references = spec.pointer(&format!("/{}", names.list)).map_or(&[][..], items);
    references.iter().filter_map(move |reference| reference[names.id].as_str())
}

/// Translates a definition for the target cluster. References to secrets and configs that the target
/// does not have yet are left out.
pub(super) fn translate(snapshot: &Snapshot, definition: &Definition, findings: &mut Findings) -> Definition {
    let Snapshot { source, target, .. } = snapshot;
    let (mut translated, service) = (definition.clone(), text(&definition.spec, "/Name"));
    let spec = &mut translated.spec;
    for noun in NOUNS {
        let names = references::names(noun);
        edit_list(spec, names.list, |references| {
            references.retain_mut(|reference| {
                let original = source.contents(noun).iter().find(|it| it["ID"] == reference[names.id]);
                let copy =
                    original.and_then(|it| target.contents(noun).iter().find(|copy| name(copy) == name(it)));
                let Some(copy) = copy else { return false };
                put(reference, names.id, id(copy));
                put(reference, names.name, name(copy));
                true
            });
        });
    }
    edit_list(spec, CONSTRAINTS, |constraints| {
        for constraint in constraints {
            let original = constraint.as_str().unwrap_or_default().to_owned();
            let Some(node) = source.nodes.iter().find(|node| original.contains(id(node))) else { continue };
            match target.node_on(hostname(node)) {
                Some(other) => *constraint = original.replace(id(node), id(other)).into(),
                None => findings.problem(format!(
                    "{service}: the constraint {original} names host {}, which is not a ready {} node",
                    hostname(node),
                    target.side
                )),
            }
        }
    });
    // Every write to a job starts a new run.
    if is_job(spec) && !is_unschedulable(&spec["TaskTemplate"]) {
        edit_list(spec, CONSTRAINTS, |list| list.push(NO_NODE.into()));
    }
    let homes: BTreeSet<&String> = definition.facts.volumes.values().collect();
    match (target.side, homes.first(), homes.len()) {
        (Side::Swarm, Some(host), 1) => {
            let constraint = format!("node.hostname=={host}");
            if !constraints(spec).any(|existing| existing.replace(' ', "") == constraint) {
                findings.warning(format!(
                    "{service} gets the constraint {constraint}, where its data is: add it to the stack \
                     file before you deploy that to Swarm again"
                ));
                edit_list(spec, CONSTRAINTS, |list| list.push(constraint.as_str().into()));
                object(spec, "Labels").insert(MIGRATE_CONSTRAINT.key.to_owned(), constraint.into());
            }
        }
        (Side::Swarm, _, 2..) => findings.problem(format!(
            "{service} has volumes on several hosts, and Swarm cannot keep each task with its volume: \
             move them to one host with `shoal volume move`"
        )),
        (Side::Shoal, _, 2..) => findings.warning(format!(
            "{service} has volumes on several hosts, and cannot move back to Swarm until they are on one"
        )),
        _ => {}
    }
    translated
}

/// Reports the mounts whose data a service's tasks would not find in the target cluster.
pub(super) fn check_storage(
    snapshot: &Snapshot,
    service: &Value,
    definition: &Definition,
    findings: &mut Findings,
) {
    let (Definition { spec, facts }, Snapshot { source, target, .. }) = (definition, snapshot);
    let (name, to) = (name(service), target.side);
    for host in
        facts.writers.iter().filter(|host| !snapshot.has_engine(host) || source.node_on(host).is_none())
    {
        findings.problem(format!(
            "{name} may be writing to a mount on host {host}, which is not ready in both clusters: start \
             Docker and Shoal there, or remove its node from both clusters"
        ));
    }
    for (volume, host) in &facts.volumes {
        let has_copy = snapshot.volume(volume).is_some_and(|it| it.copies.iter().any(|it| it.node == *host));
        let role = |cluster: &Cluster| cluster.node_on(host).map(|node| node["Spec"]["Role"].clone());
        let problem = if !target.node_on(host).is_some_and(is_active) {
            format!("is not a ready and active {to} node")
        } else if !has_copy {
            "does not report it: see `shoal volume ls`".to_owned()
        } else if constraints(spec).any(|it| it.contains("node.role")) && role(source) != role(target) {
            format!("has another role in {to} than the service's constraint allows: promote or demote it")
        } else {
            continue;
        };
        findings.problem(format!("{name}: volume {volume} is on host {host}, which {problem}"));
    }
    let owned = owned_volumes(spec);
    for (_, volume) in owned.iter().filter(|(_, volume)| !facts.volumes.contains_key(volume)) {
        if snapshot.volume(volume).is_some_and(|known| known.copies.len() > 1) {
            findings.problem(format!(
                "{name}: several hosts have volume {volume}, and no task shows which copy is current: \
                 start the service on the right host, or remove the other copies"
            ));
        }
    }
    let mut slots = source.tasks_of(service).filter(|task| task["DesiredState"] == "running");
    if owned.iter().any(|(slot, _)| slot.is_some())
        && slots.any(|task| number(task, "/Slot") > replicas(spec))
    {
        findings.problem(format!(
            "{name} names volumes by slot, and its slots have gaps, so tasks would start with other \
             volumes: scale it up until the gaps are filled"
        ));
    }
    let is_unconstrained = constraints(spec).next().is_none() && facts.volumes.is_empty();
    let may_change_hosts = replicas(spec).is_some() && is_unconstrained && target.nodes.len() > 1;
    for mount in mounts(spec).iter().filter(|mount| mount["Type"] != "tmpfs") {
        let (from, path) = (text(mount, "/Source"), text(mount, "/Target"));
        if from.contains(".Node.ID") || from.contains(".Service.ID") {
            findings
                .problem(format!("{name}: the mount source {from} contains an ID, which differs in {to}"));
        } else if from.is_empty() {
            findings
                .warning(format!("{name}: the anonymous volume at {path} starts empty, as after an update"));
        } else if mount["Type"] != "volume" && may_change_hosts && !from.ends_with(".sock") {
            findings.warning(format!(
                "{name} mounts {from} and may start on another host: add a constraint if the hosts differ"
            ));
        }
    }
    if replicas(spec) > Some(1) {
        for mount in storage(spec, 1).volumes.iter().filter(|mount| !mount.is_per_slot) {
            findings.warning(format!(
                "{name}: each host has its own copy of volume {}, and the replicas may start on other hosts",
                mount.name
            ));
        }
    }
}

/// Reports the features of Shoal that a service loses in Swarm.
pub(super) fn check_for_swarm(service: &Value, definition: &Definition, findings: &mut Findings) {
    let (spec, name) = (&definition.spec, name(service));
    let labels = [&spec["Labels"], &spec["TaskTemplate"]["ContainerSpec"]["Labels"]];
    let keys = labels.into_iter().filter_map(Value::as_object).flat_map(|labels| labels.keys());
    let settings: Vec<&str> = keys.map(String::as_str).filter(|key| key.starts_with(LABEL_PREFIX)).collect();
    if !settings.is_empty() {
        findings.warning(format!("{name}: Swarm ignores the labels {}", settings.join(", ")));
    }
    if service["ResolvedImage"]["Source"] == "node" {
        findings.warning(format!(
            "{name}: image {} is not in a registry, and Swarm needs it under that name on each host",
            image(spec)
        ));
    }
}
