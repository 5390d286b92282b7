//! Turns the facts about hosts into steps, or into problems with remedies. Does no I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;

use shoal_api_types::{Node, Service};
use shoal_model::constraint::normalize_arch;
use shoal_model::labels::SSH_LABEL;
use shoal_model::version::ShoalVersion;

use super::facts::Facts;
use super::versions::{Versions, minor};
use crate::args::Role;
use crate::host::SshHost;
use crate::output::sanitize;

/// `packaging/build` rejects a release that needs a newer version.
const GLIBC_MIN: &str = "2.35";
const ENGINE_MIN: &str = "20.10";
/// The prefix and the suffix of a package's file name, and its format and architecture.
const PACKAGE_NAMES: [[&str; 4]; 6] = [
    ["shoal_", "_amd64.deb", "deb", "x86_64"],
    ["shoal_", "_arm64.deb", "deb", "aarch64"],
    ["shoal-", "-1.x86_64.rpm", "rpm", "x86_64"],
    ["shoal-", "-1.aarch64.rpm", "rpm", "aarch64"],
    ["shoal-cli-", "-image-amd64.tar.gz", "image", "x86_64"],
    ["shoal-cli-", "-image-arm64.tar.gz", "image", "aarch64"],
];

/// A result for one host. The error is a problem and its remedy.
pub(super) type Checked<T> = Result<T, String>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Package {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) format: &'static str,
    machine: &'static str,
    /// `None` for a local file that no `SHA256SUMS` lists.
    pub(super) sha256: Option<String>,
}

impl Package {
    /// Returns `None` unless `name` is a file name that `packaging/build` writes.
    pub(super) fn parse(name: &str, sha256: Option<&str>) -> Option<Self> {
        PACKAGE_NAMES.into_iter().find_map(|[prefix, suffix, format, machine]| {
            let version = name.strip_prefix(prefix)?.strip_suffix(suffix)?;
            version.chars().all(|c| c.is_ascii_alphanumeric() || ".~-".contains(c)).then(|| Self {
                name: name.to_owned(),
                version: version.replace('~', "-"),
                format,
                machine,
                sha256: sha256.map(str::to_lowercase),
            })
        })
    }

    /// Returns the packages in the text of a `SHA256SUMS` file.
    pub(super) fn list(sums: &str) -> Vec<Self> {
        let lines = sums.lines().filter_map(|line| line.split_once(' '));
        lines.filter_map(|(sum, name)| Self::parse(name.trim_start_matches([' ', '*']), Some(sum))).collect()
    }
}

/// A change to a host. Repeating it has no further effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    InstallDocker,
    Install(Package),
    /// Has the name of the firewall, and the address to advertise.
    OpenFirewall(String, String),
    /// Lets a user other than root reach the API socket, as the saved context does.
    GrantAccess(String),
    ServeDockerSocket,
    Start,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InstallDocker => f.write_str("install the distribution's Docker Engine"),
            Self::Install(package) => write!(f, "install Shoal {}", package.version),
            Self::OpenFirewall(firewall, _) => write!(f, "open UDP port 2377 in {firewall}"),
            Self::GrantAccess(user) => write!(f, "add {user} to the docker group"),
            Self::ServeDockerSocket => f.write_str("serve docker.sock"),
            Self::Start => f.write_str("start shoal-node"),
        }
    }
}

/// How a prepared host becomes a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Membership {
    /// The host is already the node with this ID.
    Keep(String),
    Create(Ipv4Addr),
    Join(Role, Ipv4Addr),
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keep(_) => f.write_str("already in the cluster"),
            Self::Create(address) => write!(f, "create the cluster at {address}"),
            Self::Join(role, address) => write!(f, "join as a {role} at {address}"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Setup {
    pub(super) steps: Vec<Step>,
    pub(super) membership: Membership,
}

pub(super) struct Goal<'a> {
    /// The cluster's nodes. Empty if the first host creates the cluster.
    pub(super) nodes: &'a [Node],
    /// `None` if the first host creates the cluster.
    pub(super) versions: Option<Versions>,
    pub(super) packages: &'a [Package],
    /// The number of new nodes that become managers. They are the first ones.
    pub(super) new_managers: usize,
    /// Whether hosts may join a cluster that has nodes other than these hosts.
    pub(super) may_extend: bool,
    pub(super) allow_swarm: bool,
    pub(super) keep_docker_socket: bool,
    /// Whether the user has named the interface to advertise.
    pub(super) has_interface: bool,
}

pub(super) const fn default_managers(hosts: usize) -> usize {
    if hosts >= 3 { 3 } else { 1 }
}

pub(super) fn manager_count(requested: Option<usize>, hosts: usize) -> Result<usize, String> {
    match requested {
        None => Ok(default_managers(hosts)),
        Some(count @ (1 | 3 | 5 | 7)) if count <= hosts => Ok(count),
        Some(count) => {
            Err(format!("invalid --managers \"{count}\": expected 1, 3, 5 or 7, and at most one per host"))
        }
    }
}

/// Returns the index of a manager of the cluster that an earlier `cluster create` has started. That
/// is the first host. If its check failed, another one keeps the others from being seen as foreign.
pub(super) fn earlier_manager(hosts: &[Checked<Facts>]) -> Option<usize> {
    let index = hosts.iter().position(|host| host.as_ref().is_ok_and(|facts| facts.is_manager))?;
    (index == 0 || hosts[0].is_err()).then_some(index)
}

/// Plans `cluster create` and `node add`, with one result for each host.
pub(super) fn setup(hosts: &[Checked<Facts>], goal: &Goal<'_>) -> Vec<Checked<Setup>> {
    let is_listed = |node: &Node| hosts.iter().flatten().any(|facts| facts.node_id == node.id());
    let may_join = goal.may_extend || hosts.iter().any(Result::is_err) || goal.nodes.iter().all(is_listed);
    let mut joined = 0;
    let mut versions = goal.versions;
    let plan = |(index, facts): (usize, &Checked<Facts>)| -> Checked<Setup> {
        let facts = facts.as_ref().map_err(String::clone)?;
        check_unique(facts, &hosts[..index])?;
        let access = (!facts.user.is_empty()).then(|| Step::GrantAccess(facts.user.clone()));
        if let Some(node) = member(facts, goal.nodes)? {
            if goal.has_interface && node.addr() != facts.address {
                return Err(format!(
                    "its node advertises {} instead of {:?}: omit --advertise-interface, or start again \
                     after `shoal cluster leave --force` on the host, which deletes the node's cluster data",
                    sanitize(node.addr()),
                    facts.address
                ));
            }
            let membership = Membership::Keep(facts.node_id.clone());
            return Ok(Setup { steps: Vec::from_iter(access), membership });
        }
        if !may_join {
            return Err("the first host is in a cluster with other nodes: use `shoal node add`".into());
        }
        let (mut steps, version) = installation(facts, goal)?;
        versions.get_or_insert_with(|| Versions::created_by(version)).check(version)?;
        steps.extend(access.into_iter().chain([Step::Start]));
        let address = address(facts, goal.nodes)?;
        joined += 1;
        let membership = match joined {
            1 if goal.nodes.is_empty() => Membership::Create(address),
            count if count <= goal.new_managers => Membership::Join(Role::Manager, address),
            _ => Membership::Join(Role::Worker, address),
        };
        Ok(Setup { steps, membership })
    };
    hosts.iter().enumerate().map(plan).collect()
}

fn check_unique(facts: &Facts, earlier: &[Checked<Facts>]) -> Checked<()> {
    let Facts { hostname, address, node_id, .. } = facts;
    for other in earlier.iter().flatten() {
        // Nodes have already chosen their names and addresses.
        let is_same_node = !node_id.is_empty() && other.node_id == *node_id;
        if is_same_node || (node_id.is_empty() && other.hostname == *hostname) {
            return Err(format!(
                "an earlier host also has the hostname {hostname:?}: list each host once, or rename this one \
                 with `hostnamectl set-hostname NAME`"
            ));
        }
        if node_id.is_empty() && !address.is_empty() && other.address == *address {
            return Err(format!(
                "an earlier host also has the address {address}: select another with --advertise-interface"
            ));
        }
    }
    Ok(())
}

/// Returns the host's node, or `None` if the host is in no cluster.
fn member<'a>(facts: &Facts, nodes: &'a [Node]) -> Checked<Option<&'a Node>> {
    match (facts.state.as_str(), nodes.iter().find(|node| node.id() == facts.node_id)) {
        ("active", Some(node)) => Ok(Some(node)),
        ("active", None) => Err("it is a node of another cluster: omit the host, or remove it from that \
                                 cluster and run `shoal cluster leave` on it"
            .into()),
        ("", _) if facts.has_identity => {
            Err("it has the data of a node, but no daemon responds: run `shoal doctor` on the host".into())
        }
        ("" | "inactive", _) => Ok(None),
        (state, _) => Err(format!("its node has the state {state:?}: run `shoal doctor` on the host")),
    }
}

/// Returns the steps that prepare a host, and the version that it then has.
fn installation(facts: &Facts, goal: &Goal<'_>) -> Checked<(Vec<Step>, ShoalVersion)> {
    let Facts { machine, glibc, .. } = facts;
    if !matches!(machine.as_str(), "x86_64" | "aarch64") {
        return Err(format!("invalid architecture {machine:?}: expected x86_64 or aarch64"));
    }
    if !facts.has_systemd || is_older(glibc, GLIBC_MIN) {
        let found = if facts.has_systemd { format!("has glibc {glibc:?}") } else { "runs no systemd".into() };
        return Err(format!(
            "the host {found}: expected systemd and glibc {GLIBC_MIN} or later, as in Debian 12 and \
             Ubuntu 22.04"
        ));
    }
    let mut steps = Vec::new();
    match facts.engine.as_deref() {
        None if facts.format == "deb" || facts.distribution == "fedora" => steps.push(Step::InstallDocker),
        None => return Err("Docker Engine is missing, and this distribution has none: install it".into()),
        Some("") => {
            return Err("`docker info` fails: start the engine with `systemctl enable --now docker`".into());
        }
        Some(version) if is_older(version, ENGINE_MIN) => {
            return Err(format!("invalid Docker Engine version {version:?}: expected {ENGINE_MIN} or later"));
        }
        Some(_) if facts.is_in_swarm && !goal.allow_swarm => {
            return Err("it is in a Docker Swarm: pass --allow-swarm to run Shoal next to it".into());
        }
        Some(_) => {}
    }
    let mut version = &facts.installed;
    // A manual installation is used if there is no package to compare it with.
    if facts.installed.is_empty() || !(goal.packages.is_empty() || facts.format.is_empty()) {
        let package = package(facts, goal.packages)?;
        version = &package.version;
        steps.extend((package.version != facts.installed).then(|| Step::Install(package.clone())));
    }

    let version = minor(version)?;
    if version < ShoalVersion::PREVIOUS {
        return Err(format!(
            "the host would get {version}, which this CLI cannot set up: specify {} or later with --package",
            ShoalVersion::PREVIOUS
        ));
    }

    steps.extend(
        (!facts.firewall.is_empty())
            .then(|| Step::OpenFirewall(facts.firewall.clone(), facts.address.clone())),
    );
    // The scripts that manage a Swarm still need the engine.
    if !(goal.keep_docker_socket || facts.is_in_swarm) {
        steps.push(Step::ServeDockerSocket);
    }
    Ok((steps, version))
}

/// Returns the address that a new node advertises.
fn address(facts: &Facts, nodes: &[Node]) -> Checked<Ipv4Addr> {
    let Facts { hostname, address, .. } = facts;
    if let Some(node) = nodes.iter().find(|node| node.hostname() == hostname || node.addr() == address) {
        return Err(format!(
            "node {} has the same hostname or address: change this host's, or run `shoal node replace` if it \
             replaces that node",
            sanitize(node.id())
        ));
    }
    address.parse::<Ipv4Addr>().ok().filter(|ip| !ip.is_loopback()).ok_or_else(|| {
        "found no IPv4 address to advertise: name an interface that has one with --advertise-interface".into()
    })
}

/// Returns the newest archives of the CLI's image for the nodes' architectures.
pub(super) fn images<'a>(packages: &'a [Package], nodes: &[Node]) -> Vec<&'a Package> {
    let is_used = |machine: &str| {
        nodes.iter().any(|node| normalize_arch(node.architecture()) == normalize_arch(machine))
    };
    let matching = packages.iter().filter(|it| it.format == "image" && is_used(it.machine));

    let newest = matching.clone().max_by_key(|it| order(&it.version));
    matching.filter(|it| newest.is_some_and(|newest| newest.version == it.version)).collect()
}

/// Returns the newest package for a host.
fn package<'a>(facts: &Facts, packages: &'a [Package]) -> Checked<&'a Package> {
    let Facts { format, machine, installed, .. } = facts;
    if format.is_empty() {
        return Err("it has neither apt-get nor dnf: install the tar archive manually".into());
    }
    let matching = packages.iter().filter(|it| it.format == format && it.machine == machine);
    match matching.max_by_key(|it| order(&it.version)) {
        None => Err(format!("there is no {format} package for {machine}: specify one with --package")),
        Some(it) if is_older(&it.version, installed) => Err(format!(
            "it has Shoal {installed}, which is newer than {}: specify a later version with --package",
            it.version
        )),
        Some(it) => Ok(it),
    }
}

/// Orders versions as Semantic Versioning does. A pre-release precedes its release.
fn order(version: &str) -> impl Ord + use<> {
    let (release, suffix) = version.split_once('-').unwrap_or((version, ""));
    let numbers: Vec<u32> = release.split('.').map_while(|number| number.parse().ok()).collect();
    let parts = suffix.split('.').map(|part| part.parse::<u32>().map_err(|_| part.to_owned()));
    (numbers, suffix.is_empty(), parts.collect::<Vec<_>>())
}

pub(super) fn is_older(version: &str, other: &str) -> bool {
    order(version) < order(other)
}

/// Lower ranks restart first: workers, followers, then the leader. This causes only one election.
pub(super) fn rank(node: &Node) -> u8 {
    u8::from(node.is_manager()) + u8::from(node.is_leader())
}

#[derive(Debug)]
pub(super) struct Upgrade {
    pub(super) rank: u8,
    pub(super) version: String,
    /// Empty if the node already runs the version.
    pub(super) steps: Vec<Step>,
}

/// Plans `cluster upgrade`, with one result for each host. `minimum` is the cluster's minimum
/// version.
pub(super) fn upgrade(
    hosts: &[Checked<Facts>],
    nodes: &[Node],
    minimum: ShoalVersion,
    packages: &[Package],
) -> Vec<Checked<Upgrade>> {
    let plan = |(index, facts): (usize, &Checked<Facts>)| -> Checked<Upgrade> {
        let facts = facts.as_ref().map_err(String::clone)?;
        let node = member(facts, nodes)?.ok_or("it is not a node of this cluster: check the address")?;
        check_unique(facts, &hosts[..index])?;
        let package = package(facts, packages)?;
        Versions { minimum, running: minor(&facts.running)? }.check(minor(&package.version)?)?;

        let mut steps = Vec::new();
        steps.extend((facts.installed != package.version).then(|| Step::Install(package.clone())));
        steps.extend((!steps.is_empty() || facts.running != package.version).then_some(Step::Start));
        Ok(Upgrade { rank: rank(node), version: package.version.clone(), steps })
    };
    hosts.iter().enumerate().map(plan).collect()
}

/// Returns the minimum version that finalizes these upgrades, unless the cluster already has it.
pub(super) fn final_version(upgrades: &[Upgrade], minimum: ShoalVersion) -> Option<ShoalVersion> {
    let oldest = upgrades.iter().map(|upgrade| minor(&upgrade.version).ok()).min()??;
    (oldest > minimum).then_some(oldest)
}

/// Returns the address at which a node's host accepts SSH connections.
pub(super) fn ssh_host(node: &Node) -> Checked<SshHost> {
    let address = node.labels().get(SSH_LABEL).cloned().unwrap_or_else(|| format!("root@{}", node.addr()));
    SshHost::parse(&address).ok_or_else(|| {
        format!(
            "invalid SSH address {address:?} of node {:?}: expected [USER@]HOST[:PORT] in its label \
             {SSH_LABEL}",
            node.hostname()
        )
    })
}

/// Checks that a restarted daemon runs `version` and has rejoined its cluster.
pub(super) fn check_restarted(facts: &Facts, version: &str) -> Checked<()> {
    match facts.state.as_str() {
        "locked" => Err("the manager is locked: run `shoal cluster unlock` on it".into()),
        "" => Err("the daemon does not respond".into()),
        _ if facts.running != version => Err(format!("the daemon runs version {:?}", facts.running)),
        "active" if facts.has_leader => Ok(()),
        _ => Err("the node has no connection to a leader".into()),
    }
}

pub(super) fn check_node(node: &Node) -> Checked<()> {
    let (name, state) = (node.hostname(), node.state());
    if state != "ready" || !node.conditions().is_empty() {
        let reason = if node.message().is_empty() { state } else { node.message() };
        return Err(sanitize(&format!("node {name} is not ready ({reason})")));
    }
    if node.is_manager() && node.reachability() != "reachable" {
        return Err(sanitize(&format!("manager {name} is not reachable")));
    }
    Ok(())
}

pub(super) fn check_cluster(nodes: &[Node]) -> Checked<()> {
    nodes.iter().try_for_each(check_node)?;
    if nodes.iter().any(Node::is_leader) { Ok(()) } else { Err("the cluster has no leader".into()) }
}

/// The number of running tasks of each service that has fewer than desired, by name.
pub(super) type Degraded = BTreeMap<String, u64>;

pub(super) fn degraded(services: &[Service]) -> Degraded {
    let is_degraded =
        |it: &&Service| !it.spec().is_job() && it.running_tasks() + it.completed_tasks() < it.desired_tasks();
    services.iter().filter(is_degraded).map(|it| (sanitize(it.name()), it.running_tasks())).collect()
}

/// Checks that no service is worse off than in `floors`, which lists those that were degraded before.
pub(super) fn check_services(services: &Degraded, floors: &Degraded) -> Checked<()> {
    match services.iter().find(|(name, running)| floors.get(*name).is_none_or(|floor| *running < floor)) {
        Some((name, _)) => Err(format!("service {name} has fewer running tasks than desired")),
        None => Ok(()),
    }
}

/// Returns the remedy for an error of ssh or of the remote shell.
pub(super) fn login_remedy(error: &str) -> &'static str {
    // ssh never offers to accept a key that has changed.
    if error.contains("has changed and you have requested strict checking") {
        "only if you have reinstalled the host, remove its old key with `ssh-keygen -R HOST`, then connect \
         once with ssh and check the new fingerprint"
    } else if error.contains("Host key verification failed") {
        "connect once with ssh, and accept the host key only if its fingerprint is correct"
    } else if error.contains("sudo: ") {
        "log in as root, or as a user who can run sudo without a password"
    } else if error.contains("Permission denied") {
        "add your public key to the user's authorized_keys file"
    } else {
        "check the address, and that you can log in with ssh"
    }
}
