//! Unknown or unsupported input is rejected with an error that names it, never silently ignored.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use shoal_tests::clients::{empty_service, services};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;

use super::{both, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("unsupported_fields_are_rejected_by_name", unsupported_fields),
    both("commands_for_wrong_node_role_are_rejected", wrong_node_role),
];

fn unsupported_fields(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let cases: [(&str, Value, &str); 5] = [
        ("/Replica", json!(3), "Replica"),
        ("/TaskTemplate/ContainerSpec/Imagee", json!("x"), "Imagee"),
        ("/Mode/Replicated/Replicsa", json!(1), "Replicsa"),
        ("/TaskTemplate/Placement", json!({"Constraint": []}), "Constraint"),
        (
            "/EndpointSpec",
            json!({"Ports": [{"TargetPort": 80, "Protocol": "sctp", "PublishMode": "ingress"}]}),
            "EndpointSpec.Ports.0.Protocol",
        ),
    ];
    for (pointer, value, word) in cases {
        let mut spec = empty_service("odd");
        let (parent, field) = pointer.rsplit_once('/').unwrap_or(("", pointer));
        if let Some(object) = spec.pointer_mut(parent).and_then(Value::as_object_mut) {
            object.insert(field.to_owned(), value);
        }
        let response = cluster.api(1).call("POST", "/services/create", Some(&spec))?;
        ensure!(
            response.status == 400,
            "expected status 400 for {pointer}, got {}: {}",
            response.status,
            response.text()
        );
        ensure_contains(&response.text(), word)?;
    }
    let create = ["service", "create", "--init", "--detach", "--name", "odd"];
    let label = ["--label", "shoal.drain=soon", "busybox:latest"];
    ensure_contains(&cluster.docker_fails(1, &[&create[..], &label].concat())?, "Spec.Labels.shoal.drain")?;
    let network =
        cluster.docker_fails(1, &["network", "create", "--driver", "overlay", "--ingress", "net"])?;
    ensure_contains(&network, "Ingress")?;
    let privileged = ["--container-label", "shoal.privileged=true", "busybox:latest"];
    let privileged = cluster.docker_fails(1, &[&create[..], &privileged].concat())?;
    ensure_contains(&privileged, "shoal swarm update --allow privileged")?;
    let constraint = cluster
        .docker_fails(1, &[&create[..], &["--constraint", "node.colour==red", "busybox:latest"]].concat())?;
    ensure_contains(&constraint, "node.colour")?;
    ensure!(
        services(&cluster.api(1))?.is_empty(),
        "a rejected request created a service: {:?}",
        services(&cluster.api(1))?
    );
    Ok(())
}

fn wrong_node_role(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    ensure_contains(
        &cluster.docker_fails(2, &["node", "ls"])?,
        "Worker nodes can't be used to view or modify cluster state",
    )?;
    ensure_contains(
        &cluster.docker_fails(2, &["service", "create", "--init", "busybox:latest"])?,
        "This node is not a swarm manager",
    )?;
    ensure_contains(&cluster.docker_fails(2, &["swarm", "init"])?, "already part of a swarm")?;
    cluster.start(3)?;
    ensure_contains(&cluster.docker_fails(3, &["node", "ls"])?, "not a swarm manager")?;
    ensure_contains(&cluster.docker_fails(3, &["swarm", "leave"])?, "not part of a swarm")?;
    ensure_contains(&cluster.docker_fails(1, &["swarm", "leave"])?, "--force")?;
    ensure_contains(&cluster.docker_fails(1, &["node", "rm", "h2"])?, "not down")
}
