use serde_json::{Value, json};
use shoal_api_types::{Node, Service};

use super::membership::{
    check_quorum, check_settled, find_replaced, grow, inherited_labels, needs_manager_as_replacement,
    sort_for_demotion, stranded_tasks, tied_services,
};
use crate::args::Role;
use crate::objects::fixture;
use crate::spec::json::put;

/// Returns the nodes `n1`, `n2` and so on: `M` is a manager and `W` a worker. Lowercase ones are down.
fn cluster(roles: &str) -> Vec<Node> {
    let node = |(role, number): (char, u8)| -> Node {
        let (state, reachability) =
            if role.is_uppercase() { ("ready", "reachable") } else { ("down", "unreachable") };
        let manager =
            "Mm".contains(role).then(|| json!({"Leader": number == 1, "Reachability": reachability}));
        let role = if manager.is_some() { "manager" } else { "worker" };

        fixture(json!({
            "ID": format!("n{number}"),
            "Spec": {"Role": role, "Availability": "active", "Labels": {"ssh-address": "host"}},
            "Description": {"Hostname": format!("h{number}")},
            "Status": {"State": state},
            "ManagerStatus": manager,
        }))
    };
    roles.chars().zip(1..).map(node).collect()
}

/// Returns a cluster in which one field of the last node is changed.
fn cluster_with(roles: &str, path: &str, value: Value) -> Vec<Node> {
    let mut nodes = json!(cluster(roles));
    put(&mut nodes[roles.len() - 1], path, value);
    fixture(nodes)
}

fn constrained(constraint: &str) -> Vec<Service> {
    fixture(json!([{"Spec": {"Name": "web", "TaskTemplate": {"Placement": {"Constraints": [constraint]}}}}]))
}

#[test]
fn growing_cluster_gets_the_managers_of_a_new_one() {
    for (roles, hosts, expected) in [
        ("M", vec![""], (0, "")),
        ("M", vec!["", ""], (2, "")),
        ("M", vec!["", "", "", ""], (2, "")),
        ("MW", vec![""], (1, "n2")),
        ("MW", vec!["", ""], (2, "")),
        ("MMM", vec![""], (0, "")),
        ("MMm", vec![""], (0, "")),
        // The command is repeated after an interruption.
        ("MM", vec!["n2", ""], (1, "")),
        ("MWM", vec!["n3"], (0, "n2")),
    ] {
        let nodes = cluster(roles);
        let growth = grow(&nodes, &[], &hosts, None);

        let promoted: String = growth.promoted.iter().map(|node| node.id()).collect();
        assert_eq!((growth.new_managers, promoted.as_str()), expected, "{roles} {hosts:?}");
        assert!(!growth.lacks_managers);
    }
}

#[test]
fn host_with_the_id_of_a_member_promotes_no_chosen_worker() {
    let nodes = cluster("MWW");

    for hosts in [vec!["n1"], vec!["n3"], vec!["n2", ""]] {
        assert!(grow(&nodes, &[], &hosts, None).promoted.is_empty(), "{hosts:?}");
    }
}

#[test]
fn explicit_role_promotes_no_other_node() {
    let nodes = cluster("MW");

    for (role, expected) in [(Role::Worker, 0), (Role::Manager, 1)] {
        let growth = grow(&nodes, &[], &[""], Some(role));
        assert_eq!((growth.new_managers, growth.promoted.len()), (expected, 0));
    }
}

#[test]
fn chosen_or_unsuitable_worker_leaves_the_cluster_with_one_manager() {
    for (nodes, services) in [
        (cluster("MWW"), vec![]),
        (cluster("Mw"), vec![]),
        (cluster_with("MW", "Spec/Labels", json!({})), vec![]),
        (cluster_with("MW", "Spec/Labels/auto-promote", json!("false")), vec![]),
        (cluster_with("MW", "Spec/Availability", json!("drain")), vec![]),
        (cluster("MW"), constrained("node.id==n2")),
        (cluster("MW"), constrained("node.role == worker")),
    ] {
        let growth = grow(&nodes, &services, &[""], None);
        assert!(growth.lacks_managers && growth.new_managers == 0 && growth.promoted.is_empty(), "{nodes:?}");
    }
}

#[test]
fn removal_that_loses_the_quorum_is_rejected_unless_a_manager_joins() {
    let without_first = |roles: &str, new_managers: usize| {
        let nodes = cluster(roles);
        check_quorum(&nodes, &nodes[..1], new_managers)
    };

    assert!(without_first("MW", 0).unwrap_err().contains("last manager"));
    assert!(without_first("MMm", 0).unwrap_err().contains("would lose its quorum"));
    assert_eq!(without_first("mMM", 0), Ok(2));
    assert_eq!(without_first("MW", 1), Ok(1));
    assert_eq!(without_first("MMm", 1), Ok(3));
}

#[test]
fn accepted_removal_keeps_the_quorum_after_each_demotion() {
    let nodes = cluster("MMmMm");

    for subset in 0..32_usize {
        let mut leaving: Vec<Node> =
            (0..5_usize).filter(|bit| subset & (1 << bit) != 0).map(|bit| nodes[bit].clone()).collect();
        sort_for_demotion(&mut leaving);

        let is_safe = (0..=leaving.len()).all(|done| check_quorum(&nodes, &leaving[..done], 0).is_ok());
        assert_eq!(check_quorum(&nodes, &leaving, 0).is_ok(), is_safe, "{subset:05b}");
    }
}

#[test]
fn disconnected_node_is_not_treated_as_dead() {
    let nodes = cluster_with("MwW", "Status/State", json!("disconnected"));

    assert_eq!(Vec::from_iter(nodes.iter().map(|node| check_settled(node).is_ok())), [true, true, false]);
}

#[test]
fn service_is_tied_only_to_the_node_that_it_names() {
    let (nodes, services) = (cluster("MW"), constrained("node.hostname == h2"));

    assert!(tied_services(&nodes[0], &services).is_empty());
    assert_eq!(tied_services(&nodes[1], &services), ["web"]);
}

#[test]
fn removal_names_only_the_tasks_that_no_other_node_accepts() {
    let evacuation = json!({"Staying": [
        {"Service": "gpu", "Task": "gpu.1", "Reason": "cause", "Interrupts": true, "Stranded": true},
        {"Service": "web", "Task": "web.3", "Reason": "cause", "Interrupts": false, "Stranded": true},
        {"Service": "db", "Task": "db.1", "Reason": "volume", "Interrupts": true, "Stranded": false},
    ]});

    assert_eq!(
        stranded_tasks(&fixture(evacuation)),
        ["stop gpu.1, which leaves gpu down: cause", "stop web.3, which leaves web degraded: cause"]
    );
}

#[test]
fn reinstalled_host_is_never_the_replaced_node() {
    let mut nodes = cluster_with("MwW", "Description/Hostname", json!("h2"));
    assert_eq!(find_replaced(&nodes, "h2", "n3").unwrap().id(), "n2");
    assert!(find_replaced(&nodes, "h2", "").unwrap_err().contains("several nodes"));
    assert!(find_replaced(&nodes, "h9", "").unwrap_err().contains("shoal node ls"));

    nodes.remove(1);
    assert!(find_replaced(&nodes, "h2", "n3").unwrap_err().contains("expected another node"));
    assert!(find_replaced(&nodes, "n", "n3").unwrap_err().contains("expected another node"));
}

#[test]
fn replacement_of_a_demoted_manager_gets_its_role_and_labels() {
    let labels = json!({"zone": "a", "ssh-address": "old", "shoal.paused": "x"});
    let nodes = cluster_with("MMw", "Spec/Labels", labels);

    let demoted = shoal_api_types::v1::DepartingNode {
        id: nodes[2].id().to_owned(),
        was_manager: true,
        ..Default::default()
    };
    let earlier = shoal_api_types::v1::Departure { nodes: vec![demoted], ..Default::default() };
    assert!(needs_manager_as_replacement(&nodes[2], &[earlier]));
    assert_eq!(inherited_labels(&nodes[2]), [("zone".to_owned(), "a".to_owned())]);
}

#[test]
fn replacement_of_a_worker_is_a_worker() {
    for nodes in [cluster("MWw"), cluster("MMMw"), cluster("MMW"), cluster("MMw"), cluster("MMMMw")] {
        assert!(!needs_manager_as_replacement(nodes.last().unwrap(), &[]), "{nodes:?}");
    }
}
