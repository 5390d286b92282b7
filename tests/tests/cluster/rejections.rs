//! Unknown or unsupported input causes an error or a warning that names it, and is never silently
//! ignored.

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
    let cases: [(&str, Value, &str, u16); 5] = [
        ("/Replica", json!(3), "Replica", 201),
        ("/TaskTemplate/ContainerSpec/Imagee", json!("x"), "Imagee", 201),
        ("/Mode/Replicated/Replicsa", json!(1), "Replicsa", 201),
        ("/TaskTemplate/Placement", json!({"Constraint": []}), "Constraint", 201),
        (
            "/EndpointSpec",
            json!({"Ports": [{"TargetPort": 80, "Protocol": "sctp", "PublishMode": "ingress"}]}),
            "EndpointSpec.Ports.0.Protocol",
            400,
        ),
    ];
    for (pointer, value, word, status) in cases {
        let mut spec = empty_service("odd");
        let (parent, field) = pointer.rsplit_once('/').unwrap_or(("", pointer));
        if let Some(object) = spec.pointer_mut(parent).and_then(Value::as_object_mut) {
            object.insert(field.to_owned(), value);
        }
        let response = cluster.api(1).call("POST", "/services/create", Some(&spec))?;
        ensure!(
            response.status == status,
            "expected status {status} for {pointer}, got {}: {}",
            response.status,
            response.text()
        );
        ensure_contains(&response.text(), word)?;
        if status == 201 {
            cluster.api(1).delete("/services/odd")?;
        }
    }
    let create = ["service", "create", "--init", "--detach", "--name", "odd"];
    let label = ["--label", "shoal.drain=soon", "busybox:latest"];
    ensure_contains(&cluster.docker_fails(1, &[&create[..], &label].concat())?, "Spec.Labels.shoal.drain")?;
    let network = ["network", "create", "--driver", "overlay", "--ingress", "--attachable", "net"];
    ensure_contains(&cluster.docker_fails(1, &network)?, "Ingress")?;
    let privileged = ["--container-label", "shoal.privileged=true", "busybox:latest"];
    let privileged = cluster.docker_fails(1, &[&create[..], &privileged].concat())?;
    ensure_contains(&privileged, "shoal cluster update --allow privileged")?;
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
