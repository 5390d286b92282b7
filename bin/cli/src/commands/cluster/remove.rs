//! The `shoal node rm` command, which is also the second half of `shoal node replace`.
//!
//! The command plans, asks and runs SSH. The leader does the rest, and records it, so any administrator
//! can repeat the command to continue.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use shoal_api_types::v1::{DepartingNode, Departure, DepartureRequest};
use shoal_api_types::{Node, Service, SystemInfo};
use shoal_model::labels::SSH_LABEL;

use super::facts::Facts;
use super::membership::{self, is_down, is_ready};
use super::plan::{self, Checked};
use super::session::{Session, accept, inspect, resumable, wait};
use super::volumes::{self, RemovalPlan};
use super::{departure, maintenance};
use crate::args::{BackupCommand, CaArgs, NodeRemove, RemovalArgs};
use crate::client::{Client, encode};
use crate::commands::ingress;
use crate::commands::{backup, ca, container};
use crate::error::{CliError, Outcome};
use crate::host::SshHost;
use crate::objects::{change_node, find_node, get_list};
use crate::output::{self, sanitize};
use crate::spec::json::put;

const UNINSTALL: &str = "uninstall Shoal and delete its replicas (Docker and its volumes stay)";
/// Without `--force`, the command still refuses to discard a copy that remains.
const START_EMPTY: &str = "shoal volume pin VOLUME NODE --allow-empty";

pub(crate) async fn run(client: &Client, args: &NodeRemove) -> Outcome {
    client.follow_managers();
    if args.cancel {
        return Box::pin(cancel(client, &args.nodes)).await;
    }

    // The departures come second, so that they include a node that is removed in between. Nothing may keep
    // a compromised node in the cluster, not even a failure to list them.
    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    let is_member = |name: &String| nodes.iter().any(|node| membership::is_named(node, name));
    let earlier = if args.nodes.iter().all(is_member) { Vec::new() } else { departure::list(client).await? };

    let (mut ids, mut removed) = (Vec::new(), Vec::new());
    for name in &args.nodes {
        // A user can mean either entry of a host that has joined again.
        if nodes.iter().filter(|node| node.hostname() == name).count() > 1 {
            return Err(refused(format!("invalid node {name:?}: several nodes match, so specify an ID")));
        }

        match departure::find_removed(&earlier, name, &nodes) {
            Some(found) => removed.push(found),
            None => ids.push(find_node(client, name).await?.id().to_owned()),
        }
    }

    // A node that has joined since the first list must not be skipped.
    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    let mut leaving: Vec<Node> =
        nodes.iter().filter(|node| ids.iter().any(|id| id == node.id())).cloned().collect();
    if leaving.len() < ids.iter().collect::<BTreeSet<_>>().len() {
        return Err(resumable(CliError::failed("the cluster has just removed one of the nodes")));
    }
    membership::sort_for_demotion(&mut leaving);

    let managers = membership::check_quorum(&nodes, &leaving, 0).map_err(refused)?;
    if depends_on(client, &leaving).await? {
        return Err(refused(
            "the command is connected to a node that it removes: select another manager with --host",
        ));
    }

    let mut finished = Vec::new();
    if args.force {
        warn_of_two_managers(&leaving, managers);
        Box::pin(remove_at_once(client, &leaving)).await?;
        leaving
            .iter()
            .filter(|it| it.is_manager())
            .for_each(|node| advise_on_dns(node.hostname(), node.addr()));
    } else if !leaving.is_empty() {
        finished.push(Box::pin(remove_in_order(client, &leaving, managers, args)).await?);
    }

    for (_, node) in &removed {
        Box::pin(resume(node, args.force || args.removal.keep_installed, args.yes)).await?;
    }
    let is_resumed = |node: &DepartingNode| removed.iter().any(|(_, it)| it.id == node.id);
    finished.extend(earlier.iter().filter(|it| it.nodes.iter().all(is_resumed)).cloned());

    args.nodes.iter().for_each(|name| output::print(name));
    for node in finished.iter().flat_map(|it| &it.nodes).filter(|node| node.was_manager) {
        advise_on_dns(&node.hostname, &node.addr);
    }

    ingress::print_delegation(client).await;
    settle_keys(client, &args.removal).await?;
    for departure in &finished {
        departure::forget(client, departure).await?;
    }
    Ok(())
}

fn advise_on_dns(hostname: &str, addr: &str) {
    print_status!("Remove the DNS records that point to {} ({}).", sanitize(hostname), sanitize(addr));
}

async fn cancel(client: &Client, names: &[String]) -> Outcome {
    let all = departure::list(client).await?;

    let mut found = Vec::new();
    for name in names {
        let own = departure::find_unfinished(&all, name);
        found.push(own.ok_or_else(|| refused(format!("node {name} is not being removed")))?);
    }
    for departure in &found {
        departure::forget(client, departure).await?;
    }

    // The leader can have taken its last steps meanwhile.
    for former in found.iter().flat_map(|departure| &departure.nodes) {
        let name = sanitize(&former.hostname);
        let node = find_node(client, &former.id).await.map_err(|it| it.failed_to(&format!("keep {name}")))?;

        output::print(&format!(
            "Canceled the removal of {name}. A move or a restore that has begun continues, unless you stop it with \
             `shoal volume cancel`."
        ));
        if node.availability() == "drain" {
            print_status!("To give it tasks again, run `shoal node update --availability active {name}`.");
        }
        if former.was_manager && !node.is_manager() {
            print_status!("To make it a manager again, run `shoal node promote {name}`.");
        }
    }
    Ok(())
}

/// Finishes the work on the host of a node that the cluster has already removed.
pub(super) async fn resume(node: &DepartingNode, keep_installed: bool, yes: bool) -> Outcome {
    print_status!("{}: already removed from the cluster", sanitize(&node.hostname));
    let Some(address) = node.ssh_address.as_deref().filter(|_| !keep_installed) else { return Ok(()) };

    let invalid = || CliError::Failed(format!("invalid SSH address {address:?}: pass --keep-installed"));
    let hosts = [SshHost::parse(address).ok_or_else(invalid)?];
    let (sessions, facts) = inspect(&hosts, "").await;
    let check = |facts: Checked<Facts>| match facts {
        Ok(facts) if is_another_node(&facts, &node.id) => {
            Err("it may have become another node: pass --keep-installed".to_owned())
        }
        Ok(_) => Ok(()),
        Err(problem) => Err(format!("{problem}, or pass --keep-installed")),
    };
    accept(&sessions, facts.into_iter().map(check).collect())?;

    print_status!("\nPlan:\n  {}: {UNINSTALL}", hosts[0]);
    if !yes {
        output::confirm("")?;
    }
    uninstall(&node.id, &node.addr, &sessions[0]).await.map_err(resumable)
}

/// A node that has learned of its removal reports an error, and can lack its ID.
fn is_another_node(facts: &Facts, id: &str) -> bool {
    let is_removed = facts.state == "error" && facts.node_id.is_empty();
    facts.has_identity && facts.node_id != id && !is_removed
}

async fn remove_at_once(client: &Client, leaving: &[Node]) -> Outcome {
    // Nothing may keep a compromised node in the cluster, not even a failure to list its data.
    match volumes::losses(client, &ids(leaving)).await {
        Ok(losses) => report_losses(&losses),
        Err(error) => print_status!("warning: failed to list the data that is lost: {error}"),
    }
    expel(client, leaving).await
}

async fn remove_in_order(
    client: &Client,
    leaving: &[Node],
    managers: usize,
    args: &NodeRemove,
) -> Outcome<Departure> {
    let mut removal = Removal::plan(client, leaving, Mode::Remove, &args.removal).await?;
    warn_of_two_managers(leaving, managers);
    for node in leaving.iter().filter(|node| is_ready(node)) {
        let evacuation = maintenance::preview(client, node).await.map_err(refused)?;
        removal.lines.extend(membership::stranded_tasks(&evacuation));
    }

    print_status!("\nPlan:");
    for line in &removal.lines {
        print_status!("  {}", sanitize(line));
    }
    if removal.affects_services && !args.yes {
        output::confirm("")?;
    }

    interruptible(&args.nodes.join(" "), removal.execute(client)).await
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Remove,
    /// A new node joins first.
    Replace,
    /// The same, but without SSH, and the data that cannot be saved is given up.
    ReplaceByForce,
}

/// A removal that has passed the checks.
pub(super) struct Removal<'a> {
    leaving: &'a [Node],
    /// The hosts to uninstall Shoal from.
    logins: Vec<(&'a Node, Session)>,
    /// Whether tasks or data move. Otherwise only the entries of dead nodes are deleted.
    affects_services: bool,
    is_forced: bool,
    data: RemovalPlan,
    pub(super) lines: Vec<String>,
}

impl<'a> Removal<'a> {
    /// Changes nothing.
    pub(super) async fn plan(
        client: &Client,
        leaving: &'a [Node],
        mode: Mode,
        args: &RemovalArgs,
    ) -> Outcome<Self> {
        let is_forced = mode == Mode::ReplaceByForce;
        if !is_forced {
            leaving.iter().try_for_each(membership::check_settled).map_err(refused)?;
        }

        if leaving.iter().any(is_ready) {
            check_no_maintenance(client, leaving).await.map_err(refused)?;
        }

        let data = plan_data(client, leaving, mode, &args.leave_data).await?;
        let logins = if is_forced || args.keep_installed { Vec::new() } else { log_in(leaving).await? };
        warn_of_stranded(client, leaving).await?;

        let mut lines = data.lines.clone();
        lines.extend(departure::check_removal(client, ids(leaving)).await.map_err(refused)?);
        let affects_services = leaving.iter().any(is_ready) || !lines.is_empty();
        let has_login = |node: &Node| logins.iter().any(|(it, _)| it.id() == node.id());
        lines.extend(data.losses.iter().map(|loss| format!("lose {loss}")));
        lines.extend(leaving.iter().map(|node| describe(node, has_login(node))));
        lines.extend(args.rotate_keys.then(|| "rotate the backup key and the root CA".to_owned()));

        Ok(Self { leaving, logins, affects_services, is_forced, data, lines })
    }

    /// Returns the completed departure, which the caller has to [forget](departure::forget).
    pub(super) async fn execute(&self, client: &Client) -> Outcome<Departure> {
        let purpose = if self.is_forced { Departure::FORCED_REMOVAL } else { Departure::REMOVAL };
        let request = DepartureRequest {
            nodes: Some(ids(self.leaving)),
            purpose: Some(purpose.to_owned()),
            losses: Some(self.data.confirmed.clone()),
            uninstall: Some(self.logins.iter().map(|(node, _)| node.id().to_owned()).collect()),
            ..DepartureRequest::default()
        };
        let started = departure::start(client, request).await.map_err(resumable)?;
        let completed = Box::pin(departure::follow(client, started)).await.map_err(resumable)?;

        report_losses(&self.data.losses);
        for node in self.leaving {
            print_status!("{}: removed from the cluster", name(node));
        }
        self.uninstall().await?;

        if self.affects_services
            && let Err(error) = Box::pin(volumes::await_replicas(client)).await
        {
            print_status!("warning: not all volumes have their replicas again: {error}");
        }
        Ok(completed)
    }

    async fn uninstall(&self) -> Outcome {
        let hosts = self.logins.iter().map(|(node, session)| uninstall(node.id(), node.addr(), session));
        let errors: Vec<String> =
            join_all(hosts).await.into_iter().filter_map(Result::err).map(|it| it.to_string()).collect();
        if errors.is_empty() {
            return Ok(());
        }

        Err(CliError::Failed(format!(
            "{}\nThe cluster has removed the node. Fix the cause and repeat the command.",
            errors.join("\n")
        )))
    }
}

async fn plan_data(client: &Client, leaving: &[Node], mode: Mode, left: &[String]) -> Outcome<RemovalPlan> {
    let all = match volumes::list(client, &ids(leaving)).await {
        Ok(all) => all,
        Err(error) if error.is_temporary() => return Err(refused(error.failed_to("check the data"))),
        Err(error) => {
            return Err(refused(format!(
                "failed to check the data: {error}; `shoal node rm --force` skips this check"
            )));
        }
    };

    let (left, others) = volumes::split_left(all, left).map_err(refused)?;
    let mut data = RemovalPlan::new(&others, mode != Mode::Remove);
    if data.losses.is_empty() || mode == Mode::ReplaceByForce {
        data.abandon(&left);
        return Ok(data);
    }

    let remedy = if leaving.iter().all(is_down) {
        "To keep this data, bring its host back first"
    } else {
        "Save or delete this data first"
    };
    let alternative = match mode {
        Mode::Remove => "--force gives all of it up, and also moves no other volume",
        Mode::Replace | Mode::ReplaceByForce => "--force gives all of it up",
    };
    Err(refused(format!(
        "{}\n{remedy}. `--leave-data VOLUME` gives up one volume. {alternative}.",
        describe_losses(&data.losses)
    )))
}

/// A remaining node in maintenance is about to go down, so the quorum and the tasks cannot rely on it.
async fn check_no_maintenance(client: &Client, leaving: &[Node]) -> Outcome {
    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    let mut staying = nodes.iter().filter(|node| leaving.iter().all(|it| it.id() != node.id()));

    let Some(node) = staying.find(|node| node.maintenance_until().is_some()) else { return Ok(()) };
    Err(CliError::Failed(format!("node {} is in maintenance: wait until that has ended", name(node))))
}

async fn uninstall(id: &str, addr: &str, session: &Session) -> Outcome {
    // The ID becomes part of a path that is deleted.
    if id.is_empty() || !id.chars().all(|it| it.is_ascii_alphanumeric()) {
        return Err(session.failed("uninstall Shoal", "the node has an invalid ID"));
    }

    let facts = session.change("uninstall Shoal", &["uninstall", id, addr]).await?;
    if !facts.kept_replicas.is_empty() {
        print_status!(
            "warning: {} keeps the replicas of an earlier node in {}: delete them unless you need their data",
            session.host,
            sanitize(&facts.kept_replicas)
        );
    }
    Ok(())
}

fn describe(node: &Node, has_login: bool) -> String {
    let steps = [
        (is_ready(node), "move its tasks away"),
        (node.is_manager(), "demote"),
        (true, "remove from the cluster"),
        (has_login, UNINSTALL),
        (!has_login, "leave the host as it is"),
    ];
    let steps: Vec<&str> = steps.into_iter().filter_map(|(applies, step)| applies.then_some(step)).collect();
    format!("{} ({}): {}", node.hostname(), node.state(), steps.join(", "))
}

fn describe_losses(losses: &[String]) -> String {
    let lines: Vec<String> = losses.iter().map(|loss| sanitize(loss)).collect();
    format!("the cluster would lose the last copy of this data:\n  {}", lines.join("\n  "))
}

fn report_losses(losses: &[String]) {
    for loss in losses {
        print_status!("warning: lost: {}", sanitize(loss));
    }

    if !losses.is_empty() {
        print_status!(
            "Services that use a lost volume wait for it. If it has no replica or backup, start them without \
             their data: {START_EMPTY}"
        );
    }
}

/// Logs in to the live hosts that were set up over SSH, and checks that they are these nodes.
async fn log_in(leaving: &[Node]) -> Outcome<Vec<(&Node, Session)>> {
    let nodes: Vec<&Node> =
        leaving.iter().filter(|node| is_ready(node) && node.labels().contains_key(SSH_LABEL)).collect();
    let hosts = nodes.iter().copied().map(plan::ssh_host).collect::<Checked<Vec<_>>>().map_err(refused)?;
    let (sessions, facts) = inspect(&hosts, "").await;

    let check = |(node, facts): (&&Node, Checked<Facts>)| match facts {
        Ok(facts) if facts.node_id == node.id() => Ok(()),
        Ok(_) => Err(format!(
            "it is not node {}: correct the label {SSH_LABEL}, or pass --keep-installed",
            name(node)
        )),
        Err(problem) => Err(format!("{problem}, or pass --keep-installed")),
    };
    accept(&sessions, nodes.iter().zip(facts).map(check).collect())?;

    Ok(nodes.into_iter().zip(sessions).collect())
}

/// Warns about the workloads and the traffic that no other node takes over.
async fn warn_of_stranded(client: &Client, leaving: &[Node]) -> Outcome {
    let services: Vec<Service> = get_list(client, "/services").await?;

    for node in leaving {
        let name = name(node);
        for service in membership::tied_services(node, &services) {
            print_status!("warning: service {service} can run only on {name}: change its constraint");
        }
        if node.is_manager() && is_ready(node) {
            print_status!("warning: if DNS records point to {name}, remove them first");
        }
        container::warn_of_staying(client, node.id(), &name).await;
    }
    Ok(())
}

/// `managers` is the number that remains. Call this after all checks have passed.
pub(super) fn warn_of_two_managers(leaving: &[Node], managers: usize) {
    if managers == 2 && leaving.iter().any(Node::is_manager) {
        print_status!(
            "warning: two managers remain, and the cluster needs both: add a third with `shoal node add` or \
             `shoal node promote`"
        );
    }
}

/// Returns whether the client can reach the cluster only through one of these nodes.
pub(super) async fn depends_on(client: &Client, nodes: &[Node]) -> Outcome<bool> {
    let info: SystemInfo = client.get_as("/info").await?;
    let is_connected = nodes.iter().any(|node| node.id() == info.node_id());
    Ok(is_connected && !client.can_fail_over(nodes).await)
}

/// Demotes and deletes the nodes. A live one is deleted before it leaves, so that it is never
/// reported as down.
async fn expel(client: &Client, leaving: &[Node]) -> Outcome {
    for node in leaving {
        demote(client, node).await?;
    }

    for node in leaving {
        print_status!("{}: remove from the cluster", name(node));
        client.delete(&format!("/nodes/{}?force=true", encode(node.id()))).await?;
    }
    Ok(())
}

/// Makes a node a worker, and waits until it no longer counts for the quorum.
pub(super) async fn demote(client: &Client, node: &Node) -> Outcome {
    let nodes: Vec<Node> = get_list(client, "/nodes").await?;

    if nodes.iter().any(|it| it.id() == node.id() && it.is_manager()) {
        print_status!("{}: demote", name(node));
        change_node(client, node.id(), |spec| put(spec, "Role", "worker")).await?;
    }

    let is_demoted = async || match find_node(client, node.id()).await {
        Ok(found) if found.reachability().is_empty() => Ok(()),
        Ok(_) => Err(format!("{} is still a manager", name(node))),
        Err(error) => Err(error.to_string()),
    };
    wait(is_demoted)
        .await
        .map_err(|reason| CliError::Failed(format!("failed to demote {}: {reason}", name(node))))
}

/// Rotates the keys that a former manager knows, or shows the cluster's advice about them. It is not
/// the default, because it invalidates the join tokens and backups that the operator has stored.
pub(super) async fn settle_keys(client: &Client, args: &RemovalArgs) -> Outcome {
    if args.rotate_keys {
        let rotated = Box::pin(rotate_keys(client)).await;
        return rotated.map_err(|error| error.failed_to("rotate the keys after the removal"));
    }

    // The removal has succeeded even if the advice is unavailable.
    let info: SystemInfo = client.get_as("/info").await.unwrap_or_default();
    for warning in info.warnings() {
        print_status!("warning: {warning}");
    }
    Ok(())
}

async fn rotate_keys(client: &Client) -> Outcome {
    // The backup key goes first, because the old one would reveal the new CA's key in a backup.
    print_status!("The new backup key is:");
    Box::pin(backup::run(client, BackupCommand::Key { rotate: true })).await?;
    Box::pin(ca::run(client, &CaArgs { rotate: true, ..CaArgs::default() })).await?;

    print_status!("Take a backup with the new keys: shoal cluster backup create");
    Ok(())
}

/// Explains at Ctrl-C that the removal goes on.
pub(super) async fn interruptible<T>(nodes: &str, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let message = format!(
        "interrupted: the cluster continues. Repeat the command to finish, or stop it with `shoal node rm \
         --cancel {nodes}`"
    );

    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(CliError::NotConverged(message)),
        done = work => done,
    }
}

pub(super) fn refused(problem: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("{problem}\nNothing was changed."))
}

fn ids(nodes: &[Node]) -> Vec<String> {
    nodes.iter().map(|node| node.id().to_owned()).collect()
}

pub(super) fn name(node: &Node) -> String {
    sanitize(node.hostname())
}

#[cfg(all(test, unix))]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};
    use tokio::process::Command;

    use super::{Facts, START_EMPTY, is_another_node};
    use crate::command_tests::run;
    use crate::process;

    /// Responds like a manager that lacks Shoal's routes, and whose worker `w` is in `state`.
    fn respond(path: &str, state: &str) -> Option<Value> {
        let worker = json!({"ID": "w", "Spec": {"Role": "worker"}, "Status": {"State": state}});
        let manager = json!({"ID": "m", "Spec": {"Role": "manager"}, "ManagerStatus": {"Leader": true}});
        match path {
            "/nodes" => Some(json!([manager, worker])),
            "/nodes/w" => Some(worker),
            "/info" => Some(json!({})),
            "/services" => Some(json!([])),
            _ => None,
        }
    }

    #[tokio::test]
    async fn removal_is_refused_if_the_data_cannot_be_listed() {
        let (down, _) = run("node rm --yes w", |path, _| respond(path, "down")).await;
        let (ready, _) = run("node rm --yes w", |path, _| respond(path, "ready")).await;

        for outcome in [down, ready] {
            assert!(outcome.unwrap_err().to_string().contains("failed to check the data"));
        }
    }

    #[tokio::test]
    async fn refusal_for_a_dead_node_asks_for_its_host() {
        let (outcome, _) = run("node rm --yes w", |path, _| match path {
            "/shoal/v1/node-data" => Some(json!([{"Name": "volume data on w", "Action": "lose"}])),
            _ => respond(path, "down"),
        })
        .await;

        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("bring its host back"), "{error}");
    }

    #[tokio::test]
    async fn forced_removal_without_a_leader_is_refused() {
        let (outcome, paths) = run("node rm --force w", |path, _| {
            let mut response = respond(path, "down")?;
            if let Some(leader) = response.pointer_mut("/0/ManagerStatus/Leader") {
                *leader = false.into();
            }
            Some(response)
        })
        .await;

        assert!(outcome.unwrap_err().to_string().contains("recover the quorum"));
        assert!(!paths.iter().any(|path| path.contains("node-data")), "{paths:?}");
    }

    #[tokio::test]
    async fn hint_for_a_lost_volume_pins_it() {
        let (_, paths) = run(START_EMPTY.trim_start_matches("shoal "), |_, _| Some(json!({}))).await;

        assert!(paths.iter().any(|path| path == "/shoal/v1/volumes/VOLUME/pin"), "{paths:?}");
    }

    #[test]
    fn resumed_removal_spares_a_host_that_has_joined_again() {
        let hosts = [("active", "old"), ("error", ""), ("active", "new"), ("locked", ""), ("", "")];
        let spared = hosts.map(|(state, id)| {
            let facts =
                Facts { has_identity: true, state: state.into(), node_id: id.into(), ..Facts::default() };
            is_another_node(&facts, "old")
        });

        assert_eq!(spared, [false, false, true, true, true]);
    }

    #[tokio::test]
    async fn repeated_uninstallation_makes_only_the_removed_node_leave() {
        for (id, state, expected) in
            [("old", "active", Some("left")), ("", "inactive", Some("")), ("new", "active", None)]
        {
            let info = json!({"NodeID": id, "LocalNodeState": state});
            let script = format!(
                "{}\njson() {{ echo '{info}'; }}\nquietly() {{ printf left; }}\nleave_cluster old\n",
                include_str!("host.sh")
            );

            let output =
                process::run(&mut Command::new("sh"), script.as_bytes(), 1024, Duration::from_secs(60)).await;
            assert_eq!(output.ok().as_deref(), expected.map(str::as_bytes), "{info}");
        }
    }
}
