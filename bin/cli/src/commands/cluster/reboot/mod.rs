//! The `shoal cluster reboot` command.
//!
//! Only one node can have a maintenance window, which therefore also excludes concurrent commands.
//! Each host records its reboot until the command has completed, so that a repeat can skip it.

mod plan;
#[cfg(test)]
mod tests;

use std::time::Duration;

use shoal_api_types::v1::Evacuation;
use shoal_api_types::{Node, Swarm};
use shoal_model::units::format_duration;
use tokio::time::timeout;

use self::plan::{Reboot, has_window};
use super::facts::Facts;
use super::plan::{Checked, Degraded, ssh_host};
use super::rolling::Rolling;
use super::session::{Session, accept, inspect, resumable, wait_for};
use super::{maintenance, volumes};
use crate::args::ClusterReboot;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::host::SshHost;
use crate::objects::{find_node, get_list};
use crate::output::{self, counted, sanitize};

/// Time by which a maintenance window outlasts the timeout of the step in progress.
const WINDOW_MARGIN: Duration = Duration::from_secs(30);

pub(crate) async fn run(client: &Client, args: &ClusterReboot) -> Outcome {
    client.follow_managers();

    let mut run =
        Run { client, args, rolling: Rolling::new(client, "reboot", args.timeout), members: Degraded::new() };
    let mut ids = Vec::new();
    for name in &args.nodes {
        ids.push(find_node(client, name).await?.id().to_owned());
    }

    // This precedes all waits, because an interrupted command can have left a manager locked.
    let cluster: Swarm = client.get_as("/swarm").await?;
    if cluster.spec.has_autolock() {
        print_status!("Warning: autolock is on. Run `shoal cluster unlock` on each manager after its boot.");
    }

    let nodes = run.ready_nodes().await?;
    let selected = plan::select(&nodes, &ids).map_err(|problem| run.rolling.rejected(&problem))?;
    run.check_quorum(&nodes, &selected)?;
    let (sessions, plans) = run.check_hosts(&selected).await?;

    let mut hosts: Vec<(&Session, &Reboot<'_>)> = sessions.iter().zip(&plans).collect();
    run.print_plan(&hosts).await?;
    run.rolling.record_degraded(args.allow_degraded).await?;
    run.record_members(&selected).await?;
    if !args.yes {
        output::confirm("")?;
    }

    hosts.retain(|(_, plan)| plan.boot.is_some() || has_window(plan.node));
    Box::pin(run.execute(&hosts)).await?;
    forget_reboots(&sessions).await;

    let skipped = plans.iter().filter(|plan| plan.boot.is_none()).count();
    let earlier = if skipped == 0 { String::new() } else { format!(" Already rebooted: {skipped}.") };
    output::print(&format!(
        "Rebooted {} of {}.{earlier}",
        plans.len() - skipped,
        counted(nodes.len(), "node")
    ));
    Ok(())
}

struct Run<'a> {
    client: &'a Client,
    args: &'a ClusterReboot,
    rolling: Rolling<'a>,
    /// The services that lacked members in the catalog before the first change.
    members: Degraded,
}

impl Run<'_> {
    async fn ready_nodes(&self) -> Outcome<Vec<Node>> {
        let nodes: Vec<Node> = get_list(self.client, "/nodes").await?;
        if nodes.iter().any(has_window) {
            self.rolling.await_recovery(self.args.allow_degraded).await?;
        }

        self.rolling.ready_nodes().await
    }

    fn check_quorum(&self, nodes: &[Node], selected: &[&Node]) -> Outcome {
        let Some(loss) = plan::quorum_loss(nodes, selected) else { return Ok(()) };
        if !self.args.force {
            return Err(self.rolling.rejected(&format!(
                "{loss}; grow to three managers with `shoal node add`, or pass --force to accept that"
            )));
        }

        print_status!("Warning: {loss}. Meanwhile, it accepts no changes and replaces no tasks.");
        Ok(())
    }

    async fn record_members(&mut self, nodes: &[&Node]) -> Outcome {
        let Some(node) = nodes.first() else { return Ok(()) };
        // After an interrupted command, the members on its last host can still be rejoining.
        if has_window(node) && !self.args.allow_degraded {
            let rejoined = self.await_preview(node, |it| plan::check_members(it, &self.members)).await;
            return rejoined.map_err(|reason| {
                self.rolling.rejected(&format!("{reason}; repair it, or pass --allow-degraded"))
            });
        }

        let evacuation = maintenance::preview(self.client, node).await?;
        let Err(problem) = plan::check_members(&evacuation, &self.members) else { return Ok(()) };
        if !self.args.allow_degraded {
            return Err(self.rolling.rejected(&format!("{problem}; repair it, or pass --allow-degraded")));
        }

        print_status!("Warning: {problem}.");
        self.members = evacuation.unready.into_iter().map(|it| (it.name, it.ready_tasks)).collect();
        Ok(())
    }

    async fn check_hosts<'n>(&self, nodes: &[&'n Node]) -> Outcome<(Vec<Session>, Vec<Reboot<'n>>)> {
        let hosts: Checked<Vec<SshHost>> = nodes.iter().copied().map(ssh_host).collect();
        let (sessions, logins) = inspect(&hosts.map_err(CliError::Failed)?, "").await;
        accept(&sessions, logins)?;

        let mut plans = Vec::new();
        for (session, &node) in sessions.iter().zip(nodes) {
            plans.push(self.facts(session).await.and_then(|facts| Reboot::new(node, facts)));
        }

        let plans = accept(&sessions, plans)?;
        Ok((sessions, plans))
    }

    async fn print_plan(&self, hosts: &[(&Session, &Reboot<'_>)]) -> Outcome {
        let steps = if self.args.run.is_some() { "run the command, reboot" } else { "reboot" };

        let mut has_switchovers = false;
        print_status!("\nPlan:");
        for (session, plan) in hosts {
            if plan.boot.is_none() {
                print_status!("  {}: already rebooted by a command that did not complete", session.host);
                continue;
            }

            let evacuation = maintenance::preview(self.client, plan.node).await?;
            let switch = volumes::plan_switchovers(self.client, plan.node.id()).await?;
            print_status!("  {}: move tasks off {}, {steps}", session.host, sanitize(plan.node.hostname()));
            for work in &evacuation.unfinished {
                print_status!("    wait for {}", sanitize(work));
            }
            let interruptions = plan::interruptions(&evacuation, &switch.services);
            for line in switch.lines.iter().chain(&interruptions).chain(&evacuation.visitors) {
                print_status!("    {}", sanitize(line));
            }
            has_switchovers |= !switch.services.is_empty();
        }
        if has_switchovers {
            print_status!("  Delete the outdated volumes that these switchovers leave.");
        }
        print_status!("  Finally, spread the replicas of stateless services.");
        print_status!("Tasks and volumes that move to a later host move again when it reboots.");
        Ok(())
    }

    async fn execute<'n>(&self, hosts: &[(&Session, &Reboot<'n>)]) -> Outcome {
        for (_, plan) in hosts.iter().filter(|(_, plan)| plan.boot.is_some()) {
            self.await_current_work(plan.node).await?;
        }
        self.await_replicas().await?;

        let maintain = async |session: &Session, plan: &Reboot<'n>| self.maintain(session, plan).await;
        self.rolling.for_each(hosts, maintain).await?;

        if let Err(error) = Box::pin(volumes::finish_switchovers(self.client)).await {
            print_status!("Warning: failed to delete the outdated copies of volumes: {error}");
        }

        maintenance::spread(self.client).await.map_err(resumable)
    }

    /// Finds endless work before the first change. Later work is ignored, because a frequent cron job
    /// may leave the node only during its window.
    async fn await_current_work(&self, node: &Node) -> Outcome {
        let current = maintenance::preview(self.client, node).await?.unfinished;

        let ended = self.await_preview(node, |it| plan::check_ended(it, &current)).await;
        ended.map_err(|reason| self.rolling.rejected(&format!("{reason}; to wait longer, pass --timeout")))
    }

    async fn maintain(&self, session: &Session, plan: &Reboot<'_>) -> Outcome {
        let node = plan.node;
        if let Some(boot) = &plan.boot {
            self.hold_window(node).await?;
            if let Err(error) = Box::pin(self.prepare(session, node)).await {
                self.cancel(session, node, boot).await;
                return Err(error);
            }

            // After a failure from here on, the window expires, and the cluster reports the node.
            let facts = self.reboot(session, boot).await?;
            self.rolling.await_return(session, &facts.installed).await?;
        }

        maintenance::end(self.client, node).await?;
        let rejoined = self.await_preview(node, |it| plan::check_members(it, &self.members)).await;
        rejoined.map_err(|reason| session.failed("return to a healthy cluster", &reason))?;
        self.await_replicas().await?;

        print_status!("{}: ready after the reboot", session.host);
        Ok(())
    }

    /// Takes the work off a node and runs the user's command, which can restart the engine.
    async fn prepare(&self, session: &Session, node: &Node) -> Outcome {
        maintenance::await_evacuation(self.client, node, self.args.timeout).await?;

        self.await_health(session, node).await?;
        self.limited("switch the volumes over", volumes::switch_over(self.client, node.id())).await?;
        self.await_health(session, node).await?;

        if let Some(command) = &self.args.run {
            print_status!("{}: run the command", session.host);
            let result = session.call(&["run_command", command.as_str()], self.args.timeout).await;
            result.map_err(|error| session.failed("run the command", &error))?;
            self.await_health(session, node).await?;
        }
        Ok(())
    }

    async fn await_preview(&self, node: &Node, check: impl Fn(&Evacuation) -> Checked<()>) -> Checked<()> {
        let attempt = async || match maintenance::preview(self.client, node).await {
            Ok(evacuation) => check(&evacuation),
            Err(error) => Err(error.to_string()),
        };
        Box::pin(wait_for(self.args.timeout, attempt)).await
    }

    /// Waits for unfinished work and a healthy cluster, and leaves a whole window for the next step.
    async fn await_health(&self, session: &Session, node: &Node) -> Outcome {
        self.hold_window(node).await?;
        let check = |it: &Evacuation| {
            plan::check_ended(it, &it.unfinished).and_then(|()| plan::check_members(it, &self.members))
        };
        self.await_preview(node, check).await.map_err(|reason| {
            session.failed("start the reboot", &format!("{reason}; to wait longer, pass --timeout"))
        })?;

        self.hold_window(node).await?;
        self.rolling.await_health(session).await?;
        self.hold_window(node).await?;
        self.confirm_quorum(session, node).await
    }

    /// Managers can have been demoted or removed since the plan.
    async fn confirm_quorum(&self, session: &Session, node: &Node) -> Outcome {
        if self.args.force {
            return Ok(());
        }

        let nodes: Vec<Node> = get_list(self.client, "/nodes").await?;
        plan::check_quorum_without(&nodes, node.id())
            .map_err(|problem| session.failed("start the reboot", &problem))
    }

    /// Ends the window of a host that stays up, unless a command may still be working on it.
    async fn cancel(&self, session: &Session, node: &Node, boot: &str) {
        let is_idle =
            |facts: Facts| facts.boot == boot && facts.recorded_boot != boot && !facts.is_command_running;

        if !self.facts(session).await.is_ok_and(is_idle) || maintenance::end(self.client, node).await.is_err()
        {
            print_status!(
                "{}: stays in maintenance for up to {}",
                session.host,
                format_duration(self.window())
            );
        }
    }

    /// Reboots a host, and returns its facts after the boot.
    async fn reboot(&self, session: &Session, boot: &str) -> Outcome<Facts> {
        session.change("reboot", &["record_reboot", boot, self.command()]).await?;
        match session.query(&["reboot_host"]).await {
            Ok(facts) if facts.reboot_error.is_empty() => {}
            Ok(facts) => return Err(session.failed("reboot", &facts.reboot_error)),
            // The shutdown can end the connection before the response.
            Err(error) => {
                print_status!("{}: disconnected, as expected in a shutdown ({error})", session.host)
            }
        }

        let host = &session.host;
        let has_booted = async || match self.facts(session).await {
            Ok(facts) if !facts.boot.is_empty() && facts.boot != boot => Ok(facts),
            Ok(_) => Err(format!("{host} has not shut down")),
            Err(error) => Err(format!("{host} is not reachable ({error})")),
        };
        wait_for(self.args.timeout, has_booted).await.map_err(|reason| session.failed("reboot", &reason))
    }

    /// Starts or extends the node's window.
    async fn hold_window(&self, node: &Node) -> Outcome {
        maintenance::begin(self.client, node, self.window()).await
    }

    async fn await_replicas(&self) -> Outcome {
        self.limited("update the replicas of volumes", volumes::await_replicas(self.client)).await
    }

    async fn limited<T>(&self, action: &str, step: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        timeout(self.args.timeout, Box::pin(step)).await.map_err(|_| {
            let limit = format_duration(self.args.timeout);
            CliError::Failed(format!("failed to {action} within {limit}: pass a longer --timeout"))
        })?
    }

    async fn facts(&self, session: &Session) -> Checked<Facts> {
        session.query(&["reboot_facts", self.command()]).await
    }

    fn command(&self) -> &str {
        self.args.run.as_deref().unwrap_or_default()
    }

    fn window(&self) -> Duration {
        self.args.timeout + WINDOW_MARGIN
    }
}

/// A failure is only a warning, because repeating the command would reboot the other hosts again.
async fn forget_reboots(sessions: &[Session]) {
    for session in sessions {
        if let Err(error) = session.call_durably(&["forget_reboot"]).await {
            let error = session.failed("remove /var/lib/shoal-reboot", &error);
            print_status!("Warning: {error}. For a day, the same command skips this host.");
        }
    }
}
