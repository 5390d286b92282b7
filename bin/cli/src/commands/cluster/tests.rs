use std::time::Duration;

use serde_json::json;
use shoal_api_types::{Node, Service};
use shoal_model::version::ShoalVersion;
use tokio::process::Command;

use super::facts::Facts;
use super::plan::{self, Checked, Goal, Package, Step};
use super::session::quote;
use super::source::Source;
use super::versions;
use crate::args::InstallArgs;
use crate::objects::fixture;
use crate::process;

const SUMS: &str = "11  shoal_0.4.0_amd64.deb\n22 *shoal-0.4.0-1.aarch64.rpm\n33  shoal-0.4.0.spdx.json\n";

/// Returns the facts of a Debian host with Docker. The lines of `changes` replace the defaults.
fn host(number: u8, changes: &str) -> Checked<Facts> {
    Ok(Facts::parse(&format!(
        "Welcome\nhostname=h{number}\nmachine=x86_64\nglibc=2.36\nsystemd=yes\nformat=deb\n\
         address=10.0.0.{number}\nengine=20.10.24+dfsg1\nswarm=inactive\n{changes}"
    )))
}

/// Returns the facts of a host whose node has the ID `nNUMBER`.
fn member(number: u8, installed: &str, running: &str) -> Checked<Facts> {
    let swarm = json!({"LocalNodeState": "active", "NodeID": format!("n{number}"), "ControlAvailable": true});
    let version = json!({"Server": {"Components": [{"Name": "Shoal", "Version": running}]}});
    host(number, &format!("installed={installed}\ninfo={}\nversion={version}", json!({"Swarm": swarm})))
}

/// Returns a ready node. The first one is the leader.
pub(super) fn node(number: u8, role: &str) -> Node {
    let manager = (role == "manager").then(|| json!({"Leader": number == 1, "Reachability": "reachable"}));
    fixture(json!({
        "ID": format!("n{number}"),
        "Spec": {"Role": role},
        "Description": {"Hostname": format!("h{number}")},
        "Status": {"State": "ready", "Addr": format!("10.0.0.{number}")},
        "ManagerStatus": manager,
    }))
}

/// Returns the plan or the problem of each host in `cluster create`.
fn create(hosts: &[Checked<Facts>], nodes: &[Node], new_managers: usize) -> Vec<String> {
    let packages = Package::list(SUMS);
    let goal = Goal {
        nodes,
        versions: None,
        packages: &packages,
        new_managers,
        may_extend: false,
        allow_swarm: false,
        keep_docker_socket: true,
        has_interface: true,
    };
    let describe = |setup: plan::Setup| {
        let steps = setup.steps.iter().map(Step::to_string).chain([setup.membership.to_string()]);
        steps.collect::<Vec<_>>().join(", ")
    };
    plan::setup(hosts, &goal).into_iter().map(|it| it.map_or_else(|problem| problem, describe)).collect()
}

#[test]
fn first_hosts_become_managers_and_get_only_missing_steps() {
    let bare = host(2, "firewall=ufw\nuser=ubuntu").map(|facts| Facts { engine: None, ..facts });
    let hosts = [host(1, ""), bare, host(3, "installed=0.4.0"), host(4, "format=rpm\nmachine=aarch64")];
    let expected = [
        "install Shoal 0.4.0, start shoal-node, create the cluster at 10.0.0.1",
        "install the distribution's Docker Engine, install Shoal 0.4.0, open UDP port 2377 in ufw, \
         add ubuntu to the docker group, start shoal-node, join as a manager at 10.0.0.2",
        "start shoal-node, join as a manager at 10.0.0.3",
        "install Shoal 0.4.0, start shoal-node, join as a worker at 10.0.0.4",
    ];
    assert_eq!(create(&hosts, &[], 3), expected);
}

#[test]
fn only_a_changed_host_key_has_to_be_removed() {
    let unknown = "No ED25519 host key is known for h1 and you have requested strict checking.";
    let changed = "Host key for h1 has changed and you have requested strict checking.";

    for (cause, is_removed) in [(unknown, false), (changed, true)] {
        let remedy = plan::login_remedy(&format!("{cause} Host key verification failed."));

        assert_eq!(remedy.contains("ssh-keygen -R"), is_removed, "{remedy}");
        assert!(remedy.contains("fingerprint"), "{remedy}");
    }
}

#[test]
fn docker_socket_is_served_except_in_a_swarm() {
    let goal = Goal {
        nodes: &[],
        versions: None,
        packages: &[],
        new_managers: 1,
        may_extend: false,
        allow_swarm: true,
        keep_docker_socket: false,
        has_interface: false,
    };
    let is_served = |changes: &str| {
        let setup = plan::setup(&[host(1, changes)], &goal).remove(0).unwrap();
        setup.steps.contains(&Step::ServeDockerSocket)
    };

    assert!(is_served("installed=0.4.0-dev"));
    assert!(!is_served("installed=0.4.0\nswarm=active"));
}

#[test]
fn unsuitable_host_is_reported_with_a_remedy() {
    for (changes, expected) in [
        ("machine=riscv64", "expected x86_64 or aarch64"),
        ("machine=aarch64", "no deb package for aarch64"),
        ("glibc=2.31", "glibc 2.35 or later"),
        ("glibc=", "glibc 2.35 or later"),
        ("format=", "tar archive"),
        ("engine=", "systemctl enable --now docker"),
        ("engine=19.03.15", "20.10 or later"),
        ("swarm=active", "--allow-swarm"),
        ("hostname=h1", "hostnamectl"),
        ("address=10.0.0.1", "also has the address"),
        ("address=127.0.0.1", "found no IPv4 address"),
        ("installed=0.10.0", "newer than 0.4.0"),
        ("format=\ninstalled=0.3.0", "specify version 0.4 or later"),
        ("format=\ninstalled=0.6.0", "do not run together"),
        ("identity=yes", "no daemon responds"),
        (r#"info={"Swarm": {"LocalNodeState": "locked"}}"#, "shoal doctor"),
        (r#"info={"Swarm": {"LocalNodeState": "active", "NodeID": "x"}}"#, "another cluster"),
    ] {
        let plans = create(&[host(1, ""), host(2, changes)], &[], 1);
        assert!(
            plans[0].contains("create the cluster") && plans[1].contains(expected),
            "{changes}: {plans:?}"
        );
    }
    let without_systemd = host(1, "").map(|facts| Facts { has_systemd: false, ..facts });
    assert!(create(&[without_systemd], &[], 1)[0].contains("runs no systemd"));
}

#[test]
fn interrupted_creation_continues_but_extends_no_other_cluster() {
    let hosts = [member(1, "0.3.0", "0.3.0"), host(2, "installed=0.4.0")];
    assert_eq!(plan::earlier_manager(&hosts), Some(0));
    let expected = ["already in the cluster", "start shoal-node, join as a manager at 10.0.0.2"];
    assert_eq!(create(&hosts, &[node(1, "manager")], 2), expected);
    assert!(create(&hosts, &[node(1, "manager"), node(7, "worker")], 2)[1].contains("shoal node add"));
    assert_eq!(plan::earlier_manager(&[host(2, ""), member(1, "0.3.0", "0.3.0")]), None);
}

#[test]
fn member_with_another_address_than_that_of_the_interface_is_rejected() {
    let moved = member(1, "0.4.0", "0.4.0").map(|facts| Facts { address: "192.168.0.1".into(), ..facts });
    assert!(create(&[moved], &[node(1, "manager")], 0)[0].contains("advertises 10.0.0.1 instead of"));
}

#[test]
fn degraded_service_must_not_lose_more_tasks() {
    let floors = [("web".to_owned(), 2)].into();
    let check = |name: &str, running| plan::check_services(&[(name.to_owned(), running)].into(), &floors);
    assert_eq!([check("web", 2), check("web", 1), check("db", 5)].map(|it| it.is_ok()), [true, false, false]);
}

#[test]
fn manager_count_is_odd_and_at_most_the_number_of_hosts() {
    assert_eq!([1, 2, 3, 9].map(|hosts| plan::manager_count(None, hosts).unwrap()), [1, 1, 3, 3]);
    assert_eq!(plan::manager_count(Some(5), 5), Ok(5));
    assert!([0, 2, 5, 9].into_iter().all(|count| plan::manager_count(Some(count), 4).is_err()));
}

#[test]
fn upgrade_skips_current_nodes_and_ranks_the_leader_last() {
    let nodes = [node(1, "manager"), node(2, "manager"), node(3, "worker")];
    let hosts = [
        member(1, "0.4.0-dev", "0.4.0-dev"),
        member(2, "0.4.0", "0.3.0"),
        member(3, "0.4.0", "0.4.0"),
        member(3, "0.4.0", "0.4.0"),
        member(4, "0.3.0", "0.3.0"),
        host(5, ""),
    ];
    let plans = plan::upgrade(&hosts, &nodes, ShoalVersion::BASE, &Package::list(SUMS));
    let plans: Vec<_> = plans.into_iter().map(|it| it.ok().map(|it| (it.rank, it.steps.len()))).collect();
    assert_eq!(plans, [Some((2, 2)), Some((1, 1)), Some((0, 0)), None, None, None]);
}

#[test]
fn upgrade_of_a_cluster_that_is_not_finalized_is_rejected() {
    let packages = Package::list("11  shoal_0.5.0_amd64.deb");
    let plan = |running, minimum| {
        let hosts = [member(1, running, running)];
        plan::upgrade(&hosts, &[node(1, "manager")], ShoalVersion::new(0, minimum), &packages).remove(0)
    };

    assert!(plan("0.4.0", 3).unwrap_err().contains("`shoal cluster update --min-version 0.4`"));
    assert!(plan("0.3.0", 3).unwrap_err().contains("starting with version 0.4"));
    assert_eq!(plan("0.4.0", 4).unwrap().steps.len(), 2);
}

#[test]
fn restarted_node_needs_the_new_version_and_a_leader() {
    let facts = member(1, "0.4.0", "0.4.0").unwrap();
    assert!(plan::check_restarted(&facts, "0.4.0").is_err());
    let doctor = json!({"Nodes": [{"Findings": [{"Check": "cluster", "Status": "ok"}]}]});
    let facts = Facts { has_leader: Facts::parse(&format!("doctor={doctor}")).has_leader, ..facts };
    assert_eq!(plan::check_restarted(&facts, "0.4.0"), Ok(()));
    assert!(plan::check_restarted(&facts, "0.4.1").is_err());
}

#[test]
fn unhealthy_nodes_and_services_are_found() {
    assert_eq!(plan::check_cluster(&[node(1, "manager"), node(2, "worker")]), Ok(()));
    assert!(plan::check_cluster(&[node(2, "manager")]).is_err());
    let down: Node = fixture(json!({"Description": {"Hostname": "h2"}, "Status": {"State": "down"}}));
    assert_eq!(plan::check_cluster(&[node(1, "manager"), down]).unwrap_err(), "node h2 is not ready (down)");
    let status = json!({"RunningTasks": 1, "DesiredTasks": 2});
    let services: Vec<Service> = fixture(json!([
        {"Spec": {"Name": "web"}, "ServiceStatus": status},
        {"Spec": {"Name": "job", "Mode": {"ReplicatedJob": {}}}, "ServiceStatus": status},
    ]));
    assert_eq!(Vec::from_iter(plan::degraded(&services).into_keys()), ["web"]);
}

#[test]
fn pre_releases_are_ordered_before_their_release() {
    let versions = ["0.2.9", "0.3.0-beta.1", "0.3.0-rc.2", "0.3.0-rc.10", "0.3.0", "0.10.0"];
    assert!(versions.is_sorted_by(|a, b| plan::is_older(a, b) && !plan::is_older(b, a)));
}

#[test]
fn hostile_names_and_output_are_neutralized() {
    assert_eq!(Package::parse("shoal_../../x_amd64.deb", None), None);
    let facts = Facts::parse(&format!("hostname=\x1b[2J{}\ninfo=[", "a".repeat(5000)));
    assert!(facts.hostname.len() == 100 && !facts.hostname.contains('\x1b'));
    let node: Node = fixture(json!({"Spec": {"Labels": {"ssh-address": "-oProxyCommand=x"}}}));
    assert!(plan::ssh_host(&node).is_err());
}

#[test]
fn upgrade_is_finalized_to_its_oldest_version_unless_the_cluster_has_it() {
    let finalized = |versions: &[&str], minimum: Option<&str>| {
        let upgrade =
            |version: &&str| plan::Upgrade { rank: 0, version: (*version).to_owned(), steps: Vec::new() };
        let upgrades: Vec<_> = versions.iter().map(upgrade).collect();
        let labels = minimum.iter().map(|text| ("shoal.release".to_owned(), (*text).to_owned())).collect();
        plan::final_version(&upgrades, versions::minimum(&labels)).map(ShoalVersion::numbers)
    };

    assert_eq!(finalized(&["0.4.0-dev"], None).as_deref(), Some("0.4"));
    assert_eq!(finalized(&["0.10.1", "0.9.0"], Some("0.4")).as_deref(), Some("0.9"));
    assert_eq!(finalized(&["0.4.1"], Some("0.4")), None);
    assert_eq!(finalized(&["0.3.1"], None), None);
    assert_eq!(finalized(&["0.4.0", "next"], None), None);
}

async fn shell(script: &str, seconds: u64) -> Checked<Vec<u8>> {
    process::run(&mut Command::new("sh"), script.as_bytes(), 1024, Duration::from_secs(seconds)).await
}

#[tokio::test]
async fn program_output_is_bounded_in_bytes_and_time() {
    let hostile = "a'; echo $(id) \\\n`id`";
    assert_eq!(shell(&quote(&["printf", "%s", hostile]), 60).await.unwrap(), hostile.as_bytes());
    assert!(shell("exec yes", 60).await.unwrap_err().contains("exceeds 1 KiB"));
    assert_eq!(shell("exec sleep 60", 0).await.unwrap_err(), "timed out after 0 s");
    assert_eq!(shell(r"printf 'a\033\nb\n' >&2; exit 3", 60).await.unwrap_err(), "a b");
}

#[tokio::test]
async fn package_with_a_wrong_checksum_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("shoal_0.4.0_amd64.deb");
    std::fs::write(&file, "content").unwrap();
    let mut args = InstallArgs { package: Some(file.display().to_string()), ..InstallArgs::default() };
    let source = Source::open(&args).await.unwrap();
    assert_eq!(source.load(&[&Step::Install(source.packages[0].clone())]).await.unwrap().len(), 1);
    std::fs::write(dir.path().join("SHA256SUMS"), SUMS).unwrap();
    for location in [file.as_path(), dir.path()] {
        args.package = Some(location.display().to_string());
        let source = Source::open(&args).await.unwrap();
        let error = source.load(&[&Step::Install(source.packages[0].clone())]).await.err().unwrap();
        assert!(error.to_string().contains("checksum differs"), "{error}");
    }
}

#[cfg(unix)]
#[tokio::test]
async fn package_is_not_purged_with_a_mount_in_its_directories() {
    for (mount, expected) in [("/var/lib/shoal/backups", None), ("/var/lib/shoal.old", Some("purged"))] {
        let script = format!(
            "{}\nfindmnt() {{ echo /; echo {mount}; }}\ndpkg() {{ :; }}\nquietly() {{ printf purged; }}\n\
             remove_package\n",
            include_str!("host.sh")
        );

        let (mut shell, limit) = (Command::new("sh"), Duration::from_secs(50));
        let output = process::run(&mut shell, script.as_bytes(), 1024, limit).await;
        assert_eq!(output.ok().as_deref(), expected.map(str::as_bytes), "{mount}");
    }
}

#[cfg(unix)]
#[tokio::test]
async fn package_whose_installation_was_interrupted_does_not_count_as_installed() {
    for (status, is_installed) in
        [("installed", true), ("", true), ("unpacked", false), ("half-installed", false)]
    {
        let script = format!(
            "alias dpkg-query=status\n{}\nstatus() {{ echo {status}; }}\nnode_facts\n",
            include_str!("host.sh")
        );

        let (mut shell, limit) = (Command::new("sh"), Duration::from_secs(50));
        let output = process::run(&mut shell, script.as_bytes(), 65_536, limit).await.unwrap();
        assert_eq!(output.starts_with(b"installed="), is_installed, "{status}");
    }
}
