//! The `shoal node add` command.

use shoal_api_types::{Node, Service};

use super::membership::{self, AUTO_PROMOTE_LABEL};
use super::session::{accept, inspect, resumable};
use super::source::Source;
use super::versions::Versions;
use super::{join, plan};
use crate::args::{Role, SetupArgs};
use crate::client::Client;
use crate::commands::ingress;
use crate::error::Outcome;
use crate::objects::get_list;
use crate::output;

pub(crate) async fn run(client: &Client, setup: &SetupArgs, role: Option<Role>) -> Outcome {
    let SetupArgs { hosts, options } = setup;
    join::join_token(client, Role::Worker).await?;
    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    let services: Vec<Service> = get_list(client, "/services").await?;
    let source = Source::open(&options.install).await?;
    let (sessions, facts) = inspect(hosts, join::interface(options)).await;

    let ids: Vec<&str> = facts.iter().flatten().map(|facts| facts.node_id.as_str()).collect();
    let growth = membership::grow(&nodes, &services, &ids, role);
    let versions = Versions::fetch(client).await?;
    let goal = join::goal(options, &source, &nodes, Some(versions), growth.new_managers);
    let plans = accept(&sessions, plan::setup(&facts, &goal))?;
    if growth.lacks_managers {
        print_status!(
            "warning: the cluster will not survive the loss of a manager, because its workers keep their \
             role: use `shoal node promote` to reach three managers"
        );
    }

    let promotion =
        |node: &&Node| format!("{}: promote to manager, which gives it all secrets", node.hostname());
    let mut more: Vec<String> = growth.promoted.iter().map(promotion).collect();
    more.extend((!services.is_empty()).then(|| join::SPREAD.to_owned()));
    let files = join::propose(&sessions, &plans, &source, &more, options.install.yes).await?;

    let label = (role == Some(Role::Worker)).then(|| (AUTO_PROMOTE_LABEL.to_owned(), "false".to_owned()));
    let mut changed = Box::pin(join::execute(client, &sessions, &plans, &files, label.as_slice())).await?;
    for node in growth.promoted {
        changed.retain(|it| it.id() != node.id());
        changed.push(join::promote(client, node).await.map_err(resumable)?);
    }
    let spread = if services.is_empty() { Ok(()) } else { join::spread(client).await };

    let diagnosis = join::diagnose(client, &changed, &nodes).await;
    for node in changed {
        output::print(&output::sanitize(&format!("Node {} is a {}.", node.hostname(), node.role())));
    }
    ingress::print_delegation(client).await;
    diagnosis.and(spread)
}
