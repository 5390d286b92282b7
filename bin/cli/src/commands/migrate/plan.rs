//! Computes the remaining work of a migration from the observed state of both clusters. Resuming
//! an interrupted migration, in either direction, is therefore the same as planning a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;
use shoal_api_types::v1::operations::{PinVolume, UnpinVolume};
use shoal_api_types::v1::{Diagnosis, Ingress, IngressRequest, PinRequest};
use shoal_model::ingress::{Declaration, TraefikSettings};
use shoal_model::labels::{LABEL_PREFIX, SCHEDULE};
use shoal_model::version_number;
use shoal_stack::api::Request;
use shoal_stack::traefik::{self, Traefik};

use super::secrets::is_reader;
use super::service::{self, NOUNS, constraints, content_ids, ingress_port, is_job, only, volume_names};
use super::standby::{Definition, NO_NODE, is_standby, owner};
use super::state::{PREDEFINED_NETWORKS, Side, Snapshot, hostname, id, is_active, may_run, name};
use crate::compose::STACK_LABEL;
use crate::output::{items, sanitize, text};

/// The checks of `shoal doctor` that find conflicts between Shoal and a host's configuration.
const HOST_CHECKS: [&str; 5] = ["kernel", "firewall", "mtu", "networking", "connectivity"];

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Incompatibilities that prevent the migration.
    pub(super) problems: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Findings {
    pub(super) fn problem(&mut self, message: String) {
        self.problems.push(message);
    }

    pub(super) fn warning(&mut self, message: String) {
        self.warnings.push(message);
    }

    /// Adds the host conflicts that `shoal doctor` has found. They may not affect the stacks that
    /// move, so they are warnings.
    pub(super) fn add_host_conflicts(&mut self, diagnosis: &Diagnosis) {
        for node in &diagnosis.nodes {
            let conflicts = node.findings.iter().filter(|it| HOST_CHECKS.contains(&it.check.as_str()));
            for it in conflicts.filter(|it| matches!(it.status.as_str(), "warning" | "error")) {
                self.warning(sanitize(&format!("host {}: {}. {}", node.name, it.message, it.remedy)));
            }
        }
    }
}

pub(super) struct Plan {
    pub(super) to: Side,
    pub(super) labels: Vec<NodeLabels>,
    pub(super) contents: Vec<Content>,
    pub(super) groups: Vec<Group>,
    /// The services that an earlier run has started without seeing their tasks run. Maps the name
    /// to the number of tasks that ran in the source.
    pub(super) unconfirmed: BTreeMap<String, usize>,
    /// Findings that belong to no group.
    pub(super) findings: Findings,
}

/// The labels that a node of the target cluster lacks.
pub(super) struct NodeLabels {
    pub(super) id: String,
    pub(super) host: String,
    pub(super) labels: Vec<(String, String)>,
}

/// A secret or config to copy, or a secret to compare with the target's secret of the same name.
pub(super) struct Content {
    /// `secrets` or `configs`.
    pub(super) noun: &'static str,
    pub(super) original: Value,
    pub(super) existing: Option<Value>,
}

/// Stacks that move together because they share networks or volumes.
#[derive(Default)]
pub(super) struct Group {
    /// The stacks that have not moved completely. A service without a stack counts as one.
    pub(super) stacks: BTreeSet<String>,
    pub(super) members: Vec<Member>,
    pub(super) networks: BTreeMap<String, Network>,
    /// Requests that pin volumes in Shoal.
    pub(super) pins: Vec<Request>,
    /// The hosts whose engines must confirm that the services have stopped.
    pub(super) hosts: BTreeSet<String>,
    pub(super) findings: Findings,
}

/// A service of the source cluster.
pub(super) struct Member {
    pub(super) source: Value,
    pub(super) target: Option<Value>,
    pub(super) definition: Definition,
    /// The definition for the target cluster, if the service is to start there.
    pub(super) translated: Option<Definition>,
}

impl Member {
    pub(super) fn name(&self) -> &str {
        name(&self.source)
    }

    fn stack(&self) -> &str {
        self.source["Spec"]["Labels"][STACK_LABEL].as_str().unwrap_or_else(|| self.name())
    }

    fn is_active(&self) -> bool {
        !is_standby(&self.source["Spec"])
    }

    /// Returns whether the service has yet to start in the target. A service is created there
    /// before it stops in the source, so a standby service without a counterpart was removed on
    /// purpose.
    fn is_pending(&self) -> bool {
        self.is_active() || self.target.as_ref().is_some_and(|target| is_standby(&target["Spec"]))
    }

    fn is_unconfirmed(&self) -> bool {
        let spec = self.target.as_ref().map(|target| &target["Spec"]);
        !self.is_pending() && spec.is_some_and(|spec| !is_standby(spec) && owner(spec).is_some())
    }

    /// Returns the resources that this service may share with others.
    fn links(&self) -> BTreeSet<(&'static str, String)> {
        let networks = self.definition.facts.networks.keys().map(|name| ("network", name.clone()));
        let volumes = volume_names(&self.definition.spec).into_iter().map(|name| ("volume", name));
        networks.chain(volumes).chain([("stack", self.stack().to_owned())]).collect()
    }
}

pub(super) struct Network {
    /// The network's ID in the source cluster, unless it was removed there.
    pub(super) source: Option<String>,
    /// The request that creates it in the target cluster, unless it exists there.
    pub(super) create: Option<Value>,
}

impl Plan {
    /// Plans the migration of these stacks, or of everything if `stacks` is empty.
    pub(super) fn new(snapshot: &Snapshot, stacks: &[String]) -> Self {
        let mut findings = Findings::default();
        let members = members(snapshot, &mut findings);
        for stack in stacks.iter().filter(|stack| !members.iter().any(|it| it.stack() == *stack)) {
            findings.problem(format!("stack {stack} not found in {}", snapshot.source.side));
        }
        let unconfirmed = members
            .iter()
            .filter(|it| {
                it.is_unconfirmed() && (stacks.is_empty() || stacks.iter().any(|name| name == it.stack()))
            })
            .map(|it| (it.name().to_owned(), it.definition.facts.running))
            .collect();
        let mut groups = Vec::new();
        for members in connected(members) {
            let pending = members.iter().filter(|member| member.is_pending());
            let names: BTreeSet<String> = pending.map(|member| member.stack().to_owned()).collect();
            if !names.iter().any(|name| stacks.is_empty() || stacks.contains(name)) {
                continue;
            }
            let mut group = Group { stacks: names, members, ..Group::default() };
            if !stacks.is_empty() && !group.stacks.iter().all(|name| stacks.contains(name)) {
                group.findings.problem(format!(
                    "these stacks share networks or volumes and must move together: name all of them ({})",
                    join(&group.stacks, " ")
                ));
            }
            group.complete(snapshot);
            groups.push(group);
        }
        let contents = contents(snapshot, &groups, stacks.is_empty(), &mut findings);
        let is_locked = |settings: &Value| settings["Spec"]["EncryptionConfig"]["AutoLockManagers"] == true;
        let copies_secrets = contents.iter().any(|it| it.noun == "secrets" && it.existing.is_none());
        if copies_secrets && is_locked(&snapshot.source.settings) && !is_locked(&snapshot.target.settings) {
            let (from, to) = (snapshot.source.side, snapshot.target.side);
            findings.problem(format!(
                "autolock protects the secrets in {from}, but is off in {to}: run `docker swarm update \
                 --autolock=true` against {to}, or turn it off in {from}"
            ));
        }
        let labels = node_labels(snapshot, &groups, &mut findings);
        if stacks.is_empty() {
            let is_moved = |name: &str| groups.iter().any(|group| group.networks.contains_key(name));
            let networks = snapshot.source.networks.iter().map(|network| text(network, "/Name"));
            for name in networks.filter(|name| !is_moved(name) && !PREDEFINED_NETWORKS.contains(name)) {
                findings
                    .warning(format!("network {name} has no services and stays in {}", snapshot.source.side));
            }
        }
        Self { to: snapshot.target.side, labels, contents, groups, unconfirmed, findings }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.contents.is_empty() && self.labels.is_empty()
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = &String> {
        self.groups.iter().flat_map(|group| &group.findings.problems).chain(&self.findings.problems)
    }

    pub(super) fn secrets(&self) -> impl Iterator<Item = &Value> {
        self.contents.iter().filter(|content| content.noun == "secrets").map(|content| &content.original)
    }
}

fn members(snapshot: &Snapshot, findings: &mut Findings) -> Vec<Member> {
    let mut members = Vec::new();
    let standby = snapshot.target.services.iter().filter_map(|it| Definition::from_standby(&it["Spec"]));
    let recorded = standby.flat_map(|definition| definition.facts.networks).collect();
    for source in snapshot.source.services.iter().filter(|service| !is_reader(service)) {
        let Some(definition) = service::define(snapshot, source, &recorded) else {
            let (name, side) = (name(source), snapshot.source.side);
            findings
                .problem(format!("service {name} in {side} has a damaged standby label: remove the service"));
            continue;
        };
        let target = snapshot.target.service(name(source)).cloned();
        members.push(Member { source: source.clone(), target, definition, translated: None });
    }
    members
}

/// Splits the services into the smallest sets that share nothing, ordered by name.
fn connected(members: Vec<Member>) -> Vec<Vec<Member>> {
    let mut sets: Vec<(BTreeSet<_>, Vec<Member>)> = Vec::new();
    for member in members {
        let (mut links, mut joined) = (member.links(), vec![member]);
        let (linked, others): (Vec<_>, Vec<_>) =
            sets.into_iter().partition(|(it, _)| !it.is_disjoint(&links));
        for (more, members) in linked {
            links.extend(more);
            joined.extend(members);
        }
        joined.sort_by(|one, other| one.name().cmp(other.name()));
        sets = others;
        sets.push((links, joined));
    }
    let mut sets: Vec<Vec<Member>> = sets.into_iter().map(|(_, members)| members).collect();
    sets.sort_by_cached_key(|members| members.first().map(|member| member.name().to_owned()));
    sets
}

impl Group {
    /// Returns the services that start in the target cluster, with their definitions there.
    pub(super) fn starting(&self) -> impl Iterator<Item = (&Member, &Definition)> {
        self.members.iter().filter_map(|member| Some((member, member.translated.as_ref()?)))
    }

    fn complete(&mut self, snapshot: &Snapshot) {
        let hosts = snapshot.source.ready_nodes().map(hostname).filter(|host| snapshot.has_engine(host));
        self.hosts = hosts.map(str::to_owned).collect();
        for member in self.members.iter_mut().filter(|member| member.is_pending()) {
            self.hosts.extend(member.definition.facts.writers.iter().cloned());
            check_service(snapshot, member, &mut self.findings);
            member.translated = Some(service::translate(snapshot, &member.definition, &mut self.findings));
        }
        self.plan_networks(snapshot);
        self.plan_volumes(snapshot);
    }

    fn plan_networks(&mut self, snapshot: &Snapshot) {
        let Snapshot { source, target, engines, .. } = snapshot;
        let pending = || self.members.iter().filter(|member| member.is_pending());
        let networks: BTreeMap<_, _> = pending().flat_map(|it| &it.definition.facts.networks).collect();
        for (name, request) in networks {
            let exists = target.network(name).is_some();
            let is_used =
                pending().any(|it| it.is_active() && it.definition.facts.networks.contains_key(name));
            if exists && is_used {
                self.findings.problem(format!(
                    "network {name} exists in both clusters: remove it from {}",
                    target.side
                ));
            }
            for engine in engines.iter().filter(|_| !exists) {
                let attached = engine.standalone_containers.iter().filter(|it| it.networks.contains(name));
                let containers: Vec<&str> = attached.map(|container| container.name.as_str()).collect();
                if !containers.is_empty() {
                    self.findings.problem(format!(
                        "network {name} has standalone containers on host {} ({}): remove or disconnect \
                         them, and create them again after the migration",
                        engine.node,
                        containers.join(", ")
                    ));
                }
            }
            for engine in engines.iter().filter(|engine| !exists && engine.local_networks.contains(name)) {
                self.findings.problem(format!(
                    "host {} has a local network named {name}: remove it with `docker network rm`",
                    engine.node
                ));
            }
            // Swarm accepts such a network, but never starts its tasks. Shoal has a dry run.
            if !exists
                && target.side == Side::Swarm
                && let Some(other) = target.networks.iter().find(|other| service::overlap(request, other))
            {
                self.findings.problem(format!(
                    "the subnet of network {name} overlaps network {} in Swarm: remove that network",
                    text(other, "/Name")
                ));
            }
            let source = source.network(name).map(|network| text(network, "/Id").to_owned());
            self.networks
                .insert(name.clone(), Network { source, create: (!exists).then(|| request.clone()) });
        }
    }

    fn plan_volumes(&mut self, snapshot: &Snapshot) {
        let mounted: BTreeSet<String> = self.starting().flat_map(|(_, it)| volume_names(&it.spec)).collect();
        let moves = snapshot.moves.iter().filter(|it| !matches!(it.state.as_str(), "completed" | "failed"));
        for volume in moves.flat_map(|it| &it.volumes).filter(|volume| mounted.contains(*volume)) {
            self.findings.problem(format!("volume {volume} is being moved: see `shoal volume moves`"));
        }
        let mut in_use = BTreeSet::new();
        for other in snapshot.target.services.iter().filter(|service| !is_standby(&service["Spec"])) {
            let is_member = self.members.iter().any(|member| member.name() == name(other));
            for volume in &volume_names(&other["Spec"]) & &mounted {
                if !is_member {
                    let (name, side) = (name(other), snapshot.target.side);
                    self.findings
                        .problem(format!("volume {volume} is already used by service {name} in {side}"));
                }
                in_use.insert(volume);
            }
        }
        if snapshot.target.side != Side::Shoal {
            return;
        }
        let mut pins = Vec::new();
        // A volume that Shoal already uses may have moved since its location was recorded.
        for volume in mounted.difference(&in_use).filter_map(|name| snapshot.volume(name)) {
            let home = |(member, it): (&Member, &Definition)| {
                Some((member.name().to_owned(), it.facts.volumes.get(&volume.name)?.clone()))
            };
            let homes: BTreeMap<String, String> = self.starting().filter_map(home).collect();
            let pin_to = |host: &str, service: Option<String>| {
                let node = snapshot.target.node_on(host).map(|node| id(node).to_owned());
                let request = PinRequest { node, service, ..PinRequest::default() };
                Request::of(&PinVolume { name: volume.name.clone(), request })
            };
            let pinned = only(volume.pins.iter().map(|pin| &pin.node));
            if let Some(host) = only(homes.values()) {
                if pinned.is_none() && !volume.pins.is_empty() {
                    pins.push(Request::of(&UnpinVolume { name: volume.name.clone() }));
                }
                if pinned != Some(host) {
                    pins.push(pin_to(host, None));
                }
                continue;
            }
            // Services on different hosts have separate data under this name, and their constraints
            // keep them apart. Only pins from an earlier migration can be wrong.
            for pin in &volume.pins {
                if let Some(host) = homes.get(&pin.service).filter(|host| **host != pin.node) {
                    pins.push(pin_to(host, Some(pin.service.clone())));
                }
            }
            let unconstrained = self.starting().filter(|(_, it)| constraints(&it.spec).next().is_none());
            let names = unconstrained.map(|(member, _)| member.name()).filter(|it| homes.contains_key(*it));
            let names = join(names, ", ");
            if !names.is_empty() {
                self.findings.problem(format!(
                    "services use volume {} on different hosts: constrain {names} to the right one",
                    volume.name
                ));
            }
        }
        self.pins = pins;
    }
}

fn check_service(snapshot: &Snapshot, member: &Member, findings: &mut Findings) {
    let (name, to) = (member.name(), snapshot.target.side);
    let Definition { spec, facts } = &member.definition;
    if member.target.as_ref().is_some_and(|target| !is_standby(&target["Spec"])) {
        findings
            .problem(format!("service {name} runs in both clusters: remove the one that you do not need"));
    }
    for port in items(&spec["EndpointSpec"]["Ports"]).iter().filter_map(ingress_port) {
        let publishes = |it: &&Value| {
            items(&it["Endpoint"]["Ports"]).iter().filter_map(ingress_port).any(|it| it == port)
        };
        if let Some(other) = snapshot.target.services.iter().find(publishes) {
            findings.problem(format!(
                "{name}: port {port} is already published by {} in {to}",
                self::name(other)
            ));
        }
    }
    if is_job(spec) {
        check_job(snapshot, member, findings);
    } else if facts.running == 0 && service::replicas(spec) != Some(0) {
        findings
            .warning(format!("{name} has no running task, so the migration does not wait for it to start"));
    }
    service::check_storage(snapshot, &member.source, &member.definition, findings);
    if to == Side::Swarm {
        service::check_for_swarm(&member.source, &member.definition, findings);
    } else {
        check_traefik_labels(snapshot, name, spec, findings);
    }
}

/// Names the labels and options that work with Traefik, but not with the ingress.
fn check_traefik_labels(snapshot: &Snapshot, name: &str, spec: &Value, findings: &mut Findings) {
    let labels = serde_json::from_value(spec["Labels"].clone()).unwrap_or_default();
    let declaration = Declaration::of(
        &labels,
        Some(&TraefikSettings { exposes_by_default: true, ..TraefikSettings::default() }),
    );
    let unsupported = declaration.invalid.iter().chain(declaration.problems()).map(ToString::to_string);
    for problem in unsupported.chain(traefik_obstacles(snapshot, spec)).collect::<BTreeSet<_>>() {
        findings.warning(format!("{name}: before the ingress can replace Traefik: {problem}"));
    }
}

/// Returns the obstacles to the import of a service that runs Traefik, as far as its spec shows.
fn traefik_obstacles(snapshot: &Snapshot, spec: &Value) -> Vec<String> {
    let services = Vec::from_iter(snapshot.source.services.iter().map(|service| &service["Spec"]));
    let original = services.iter().copied().find(|other| other["Name"] == spec["Name"]);
    let Some(traefik) = original.and_then(Traefik::detect) else { return Vec::new() };

    let plan = traefik::import(&traefik::Input {
        traefik,
        is_running: true,
        services: &services,
        ingress: &Ingress::default(),
        flags: &IngressRequest::default(),
        ignored: &[],
        files: BTreeMap::new(),
    });

    // Its files are not read here, and may have the provider and the middlewares.
    let mut obstacles = plan.obstacles;
    if obstacles.iter().any(|it| it.subject == "providers.swarm") {
        obstacles.clear();
    }
    obstacles.retain(|it| {
        !plan.wanted.contains(&it.subject) && !it.subject.ends_with("@file") && it.can_be_ignored
    });

    let advice = "check its configuration with `shoal ingress enable --traefik-labels --dry-run`";
    obstacles.iter().map(ToString::to_string).chain([advice.to_owned()]).collect()
}

fn check_job(snapshot: &Snapshot, member: &Member, findings: &mut Findings) {
    let name = member.name();
    if snapshot.source.side == Side::Shoal && member.definition.spec["Labels"].get(SCHEDULE.key).is_some() {
        findings.problem(format!("job {name} has a schedule, which Swarm does not support: remove the job"));
    } else if snapshot.source.tasks_of(&member.source).any(may_run) {
        findings.problem(format!("job {name} has not finished: wait for it, or remove it"));
    } else {
        findings.warning(format!(
            "job {name} has finished, and gets the constraint {NO_NODE} in {} so that it does not run \
             again: to run it, deploy its stack or use `service update --constraint-rm {NO_NODE} {name}`",
            snapshot.target.side
        ));
    }
}

/// Selects the secrets and configs of the groups and, if `with_unused`, those that no service has.
fn contents(
    snapshot: &Snapshot,
    groups: &[Group],
    with_unused: bool,
    findings: &mut Findings,
) -> Vec<Content> {
    let Snapshot { source, target, .. } = snapshot;
    let mut contents = Vec::new();
    for noun in NOUNS {
        let ids = |is_selected: &dyn Fn(&Member) -> bool| -> BTreeSet<&str> {
            let members = groups.iter().flat_map(Group::starting).filter(|(member, _)| is_selected(member));
            members.flat_map(|(member, _)| content_ids(&member.definition.spec, noun)).collect()
        };
        // The contents of a standby service were compared before it stopped.
        let (needed, unverified) = (ids(&|_| true), ids(&Member::is_active));
        let services = source.services.iter().filter(|service| !is_reader(service));
        let used: BTreeSet<&str> = services.flat_map(|service| content_ids(&service["Spec"], noun)).collect();
        for original in source.contents(noun) {
            let (name, spec) = (name(original), &original["Spec"]);
            let others = || target.contents(noun).iter();
            let existing = others().find(|it| self::name(it) == name);
            let is_wanted = if needed.contains(id(original)) {
                existing.is_none() || unverified.contains(id(original))
            } else {
                let has_version = others().any(|it| version_number(self::name(it), name).is_some());
                with_unused && !used.contains(id(original)) && !has_version
            };
            // A task receives the result of a template or a driver, not the stored value.
            let is_unreadable = noun == "secrets"
                && !(text(spec, "/Templating/Name").is_empty() && text(spec, "/Driver/Name").is_empty());
            if !is_wanted || (is_unreadable && existing.is_some()) {
                continue;
            }
            if is_unreadable {
                let list = if needed.contains(id(original)) {
                    &mut findings.problems
                } else {
                    &mut findings.warnings
                };
                list.push(format!(
                    "secret {name} has a template or a driver, so it cannot be read: create it in {} first",
                    target.side
                ));
            } else if noun == "secrets" || existing.is_none() {
                contents.push(Content { noun, original: original.clone(), existing: existing.cloned() });
            } else if existing.is_some_and(|existing| existing["Spec"]["Data"] != spec["Data"]) {
                findings.problem(differs("config", name, target.side));
            }
        }
    }
    if contents.iter().any(|it| it.noun == "secrets") && !source.node(&source.own_node).is_some_and(is_active)
    {
        findings.problem(format!(
            "secrets are read by a task on this manager, which is paused or drained in {}: activate it \
             for the migration, or use another manager",
            source.side
        ));
    }
    contents
}

pub(super) fn differs(kind: &str, name: &str, side: Side) -> String {
    format!(
        "{kind} {name} exists in {side} with other data: remove it there, with any standby service that uses it"
    )
}

/// Compares the nodes of each host, and returns the labels to copy. Existing labels are never
/// changed, because services in the target cluster may depend on them.
fn node_labels(snapshot: &Snapshot, groups: &[Group], findings: &mut Findings) -> Vec<NodeLabels> {
    let (from, to) = (snapshot.source.side, snapshot.target.side);
    let is_constraint = |key: &str| {
        let mut all = groups.iter().flat_map(Group::starting).flat_map(|(_, it)| constraints(&it.spec));
        all.any(|constraint| constraint.split(['=', '!']).next().is_some_and(|it| it.trim() == key))
    };
    let mut missing = Vec::new();
    for node in snapshot.source.ready_nodes() {
        let host = hostname(node);
        let Some(other) = snapshot.target.node_on(host).filter(|_| snapshot.source.node_on(host).is_some())
        else {
            findings.warning(format!("host {host} is not a ready {to} node, or its hostname is not unique"));
            continue;
        };
        for (field, matters) in [("Availability", true), ("Role", is_constraint("node.role"))] {
            let (ours, theirs) = (text(&node["Spec"][field], ""), text(&other["Spec"][field], ""));
            if matters && ours != theirs {
                findings.warning(format!("host {host} is {ours} in {from}, but {theirs} in {to}"));
            }
        }
        let mut labels = Vec::new();
        for (key, value) in node["Spec"]["Labels"].as_object().into_iter().flatten() {
            match other["Spec"]["Labels"].get(key) {
                _ if key.starts_with(LABEL_PREFIX) => {}
                None => labels.push((key.clone(), text(value, "").to_owned())),
                Some(existing) if existing != value => {
                    let is_used = is_constraint(&format!("node.labels.{key}"));
                    let list = if is_used { &mut findings.problems } else { &mut findings.warnings };
                    list.push(format!(
                        "label {key} of host {host} is {value} in {from}, but {existing} in {to}"
                    ));
                }
                Some(_) => {}
            }
        }
        if !labels.is_empty() {
            missing.push(NodeLabels { id: id(other).to_owned(), host: host.to_owned(), labels });
        }
    }
    missing
}

pub(super) fn join<T: fmt::Display>(items: impl IntoIterator<Item = T>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}

fn write_list<T: fmt::Display>(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    items: impl IntoIterator<Item = T>,
) -> fmt::Result {
    let list = join(items, ", ");
    if list.is_empty() { Ok(()) } else { writeln!(f, "  {title:<13}{list}") }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.warnings.iter().try_for_each(|warning| writeln!(f, "  warning: {warning}"))?;
        self.problems.iter().try_for_each(|problem| writeln!(f, "  incompatible: {problem}"))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Migration from {} to {}", self.to.other(), self.to)?;
        let labels = self.labels.iter().flat_map(|node| {
            node.labels.iter().map(move |(key, value)| format!("{key}={value} on {}", node.host))
        });
        write_list(f, "node labels", labels)?;
        for noun in NOUNS {
            write_list(
                f,
                noun,
                self.contents.iter().filter(|it| it.noun == noun).map(|it| name(&it.original)),
            )?;
        }
        write!(f, "{}", self.findings)?;
        for (number, group) in (1..).zip(&self.groups) {
            writeln!(f, "\nStep {number}: {}", join(&group.stacks, ", "))?;
            write_list(f, "services", group.starting().map(|(member, _)| member.name()))?;
            write_list(f, "networks", group.networks.keys())?;
            let volumes: BTreeSet<_> = group.starting().flat_map(|(_, it)| &it.facts.volumes).collect();
            write_list(
                f,
                "volumes",
                volumes.into_iter().map(|(volume, host)| format!("{volume} on {host}")),
            )?;
            write!(f, "{}", group.findings)?;
        }
        Ok(())
    }
}
