use serde_json::json;
use shoal_api_types::Node;
use shoal_api_types::v1::{Evacuation, UnreadyService};

use super::plan::{self, Reboot};
use crate::commands::cluster::facts::Facts;
use crate::commands::cluster::plan::Degraded;
use crate::commands::cluster::tests::node;
use crate::objects::fixture;

fn order<'a>(nodes: &'a [Node], ids: &[String]) -> Vec<&'a str> {
    plan::select(nodes, ids).unwrap().into_iter().map(Node::id).collect()
}

#[test]
fn workers_reboot_first_and_the_leader_last() {
    let nodes = [node(1, "manager"), node(2, "manager"), node(3, "worker")];

    assert_eq!(order(&nodes, &[]), ["n3", "n2", "n1"]);
    assert_eq!(order(&nodes, &["n1", "n3", "n1"].map(String::from)), ["n3", "n1"]);
}

#[test]
fn node_in_maintenance_goes_first_and_cannot_be_omitted() {
    let interrupted = json!({"ID": "n3", "Spec": {"Role": "manager"}, "Status": {"MaintenanceUntil": "2030-01-01T00:00:00Z"}});
    let nodes = [node(1, "manager"), node(2, "worker"), fixture(interrupted)];

    assert_eq!(order(&nodes, &[]), ["n3", "n2", "n1"]);
    assert!(plan::select(&nodes, &["n2".to_owned()]).is_err());
}

#[test]
fn quorum_is_lost_with_one_of_fewer_than_three_managers() {
    for (managers, is_lost) in [(1, true), (2, true), (3, false), (4, false)] {
        let role = |number: u8| if number <= managers { "manager" } else { "worker" };
        let nodes: Vec<Node> = (1..=5).map(|number| node(number, role(number))).collect();

        assert_eq!(plan::quorum_loss(&nodes, &[&nodes[4], &nodes[0]]).is_some(), is_lost, "{managers}");
        assert_eq!(plan::quorum_loss(&nodes, &[&nodes[4]]), None);
    }
}

#[test]
fn demotion_since_the_plan_stops_only_the_reboot_of_a_manager() {
    let mut nodes = [1, 2, 3].map(|number| node(number, "manager"));
    plan::check_quorum_without(&nodes, "n2").unwrap();

    nodes[2] = node(3, "worker");
    assert!(plan::check_quorum_without(&nodes, "n2").unwrap_err().contains("1 of 2 managers"));
    plan::check_quorum_without(&nodes, "n3").unwrap();
}

/// Returns the boot that must end, or the problem.
fn pending_boot(node_id: &str, output: &str) -> Result<Option<String>, String> {
    let facts = Facts { node_id: node_id.to_owned(), ..Facts::parse(output) };
    Reboot::new(&node(1, "manager"), facts).map(|plan| plan.boot)
}

#[test]
fn host_is_skipped_only_after_its_recorded_boot_has_ended() {
    for (recorded, expected) in [("", Some("b")), ("b", Some("b")), ("a", None)] {
        let boot = pending_boot("n1", &format!("enabled=yes\nboot=b\nrecorded_boot={recorded}"));

        assert_eq!(boot.unwrap().as_deref(), expected, "{recorded}");
    }
}

#[test]
fn wrong_disabled_and_busy_hosts_are_rejected() {
    for (id, output, problem) in [
        ("n2", "enabled=yes\nboot=b", "does not run node h1"),
        ("n1", "boot=b", "systemctl enable"),
        ("n1", "enabled=yes\nboot=b\ncommand_running=yes", "is running"),
        ("n1", "enabled=yes", "no boot ID"),
    ] {
        assert!(pending_boot(id, output).unwrap_err().contains(problem), "{problem}");
    }
}

#[test]
fn plan_names_each_interrupted_service_once() {
    let task = |service: &str, interrupts: bool| json!({"Service": service, "Task": "", "Reason": "cause", "Interrupts": interrupts});
    let evacuation: Evacuation = fixture(json!({
        "Moving": [task("web", false), task("queue", true)],
        "Staying": [task("db", true), task("files", true), task("files", true), task("agent", false)],
        "Unfinished": [],
        "Unready": [],
    }));

    assert_eq!(
        Vec::from_iter(plan::interruptions(&evacuation, &["db".to_owned()])),
        ["files is down during the reboot: cause", "queue is down while it moves: cause"]
    );
}

#[test]
fn missing_member_is_accepted_only_if_it_was_missing_before() {
    let unready = vec![UnreadyService { name: "pg".to_owned(), ready_tasks: 1 }];
    let evacuation = Evacuation { unready, ..Evacuation::default() };

    for (name, floor, is_accepted) in [("pg", 1, true), ("pg", 2, false), ("other", 1, false)] {
        let floors = Degraded::from([(name.to_owned(), floor)]);

        assert_eq!(plan::check_members(&evacuation, &floors).is_ok(), is_accepted, "{name} {floor}");
    }
}

#[test]
fn later_run_of_a_job_does_not_extend_the_wait() {
    let evacuation = Evacuation { unfinished: vec!["run 2".to_owned()], ..Evacuation::default() };

    plan::check_ended(&evacuation, &["run 1".to_owned()]).unwrap();
    assert_eq!(plan::check_ended(&evacuation, &evacuation.unfinished).unwrap_err(), "run 2 is in progress");
}

#[cfg(target_os = "linux")]
mod script {
    use std::path::Path;
    use std::time::Duration;

    use tokio::process::Command;

    use crate::commands::cluster::facts::Facts;
    use crate::process;

    /// Runs functions of the script, with its files in `dir`.
    async fn call(dir: &Path, calls: &str) -> Result<Facts, String> {
        let overrides = "reboot_record=record command_lock=lock command_log=log; node_facts() { :; }";
        let script = format!("{}\n{overrides}\n{calls}\n", include_str!("../host.sh"));

        let mut shell = Command::new("sh");
        let output =
            process::run(shell.current_dir(dir), script.as_bytes(), 1024, Duration::from_secs(60)).await?;
        Ok(Facts::parse(&String::from_utf8_lossy(&output)))
    }

    #[tokio::test]
    async fn record_applies_to_the_same_command_for_a_day() {
        let dir = tempfile::tempdir().unwrap();
        for (calls, is_recorded) in [
            ("reboot_facts patch", true),
            ("reboot_facts other", false),
            ("touch -d '25 hours ago' record; reboot_facts patch", false),
            ("forget_reboot; reboot_facts patch", false),
        ] {
            let facts = call(dir.path(), &format!("record_reboot $(boot) patch; {calls}")).await.unwrap();

            assert_eq!(facts.recorded_boot == facts.boot, is_recorded, "{calls}");
        }
    }

    #[tokio::test]
    async fn concurrent_command_prevents_the_reboot() {
        let dir = tempfile::tempdir().unwrap();

        let rebooted = call(dir.path(), "record_reboot earlier patch").await;
        let locked = call(dir.path(), "exec 8>lock; flock 8; record_reboot $(boot) patch").await;

        assert!(rebooted.unwrap_err().contains("has rebooted"));
        assert!(locked.unwrap_err().contains("is running"));
    }

    #[tokio::test]
    async fn failed_command_reports_its_last_output_and_exit_code() {
        let dir = tempfile::tempdir().unwrap();

        let error = call(dir.path(), "run_command 'seq 100000; exit 7'").await.unwrap_err();

        assert!(error.contains("100000 (exit code 7"), "{error}");
    }
}
