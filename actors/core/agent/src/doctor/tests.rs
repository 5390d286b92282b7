use std::time::Duration;

use proptest::prelude::*;
use shoal_model::host::{Disk, DiskSpace};
use shoal_model::{GATEWAY_BRIDGE, NodeId, Pool, Protocol, Timestamp};

use super::*;
use crate::port_errors::PortError;
use crate::problems::{BackupFacts, Certificate, HostStatus, LostPeer, MemberStatus};

const NOW: Timestamp = Timestamp(1_800_000_000_000);
const DAY: Duration = Duration::from_secs(86_400);
/// The input rules from `iptables -S` on Debian 13 after `ufw allow 22/tcp` and `ufw enable`.
const UFW: &str = include_str!("ufw.txt");

fn peer(reachability: Reachability) -> PeerFacts {
    PeerFacts { name: "h2".into(), addr: ([10, 0, 0, 2], 2377).into(), route_mtu: Some(1500), reachability }
}

fn responding(round_trip_ms: u64, offset_ms: i64) -> Reachability {
    Reachability::Reachable {
        round_trip: Duration::from_millis(round_trip_ms),
        clock_offset_ms: Some(offset_ms),
    }
}

fn disk(used_bytes: u64, used_inodes: u64) -> Disk {
    let space =
        DiskSpace { used_bytes, free_bytes: 100 - used_bytes, used_inodes, free_inodes: 100 - used_inodes };
    Disk { path: "/var/lib/shoal".into(), space: Ok(space) }
}

fn engine(version: &str) -> EngineDetails {
    EngineDetails {
        server_version: version.into(),
        memory_limit: true,
        cpu_cfs_quota: true,
        ..Default::default()
    }
}

fn pool(subnet: &str) -> Pool {
    Pool::new(subnet.parse().unwrap(), None).unwrap()
}

/// Evaluates a healthy manager after `change`.
fn findings(change: impl FnOnce(&mut HostFacts, &mut MemberFacts)) -> Vec<Finding> {
    let mut host = HostFacts {
        engine: Some(Ok(engine("28.5.2"))),
        tasks: vec![TaskContainer { name: "db.1.x".into(), node: NodeId::from_u128(1).to_string() }],
        is_root: true,
        kernel: KernelFacts { release: "6.12".into(), tun: Ok(()) },
        firewall: FirewallRules {
            is_ipv6: false,
            iptables: Ok("-P INPUT ACCEPT".into()),
            nftables: Ok(String::new()),
        },
        uplink_mtu: Some(1500),
        bridges: vec![Link { name: "docker0".into(), mtu: 1500 }],
        engine_pools: vec![(GATEWAY_BRIDGE.into(), pool("172.18.0.0/16"))],
        status: HostStatus {
            forwards_ipv4: Some(true),
            tracked_connections: Some((10, 1000)),
            disks: vec![disk(50, 50)],
            certificates: vec![Certificate { path: "api.pem".into(), expiry: Ok(NOW.plus(DAY * 60)) }],
            corrupt_files: Vec::new(),
        },
    };
    let web = Port { service: "web".into(), protocol: Protocol::Tcp, number: 8080, is_external: true };
    let mut member = MemberFacts {
        is_manager: true,
        leader: Ok("h1".into()),
        nodes: [NodeId::from_u128(1)].into(),
        managers: 3,
        ports: vec![web],
        peers: vec![peer(responding(1, 0))],
        blocked_path: None,
        status: MemberStatus {
            recent_elections: 3,
            certificate_expiry: NOW.plus(DAY * 20),
            certificate_renewal: NOW.plus(DAY),
            root_expiry: Some(NOW.plus(DAY * 900)),
            backups: Some(BackupFacts {
                has_key: true,
                interval: Some(DAY),
                last_success: Some(NOW),
                ..Default::default()
            }),
            ..MemberStatus::default()
        },
    };
    change(&mut host, &mut member);
    let membership = Membership::Member(Box::new(member));
    evaluate(&NodeFacts {
        now: NOW,
        node_port: 2377,
        membership,
        host: Ok(host),
        overlays: vec![("back".into(), pool("10.0.1.0/24"))],
    })
}

fn problems(findings: Vec<Finding>) -> Vec<String> {
    let problems = findings.into_iter().filter(|finding| finding.status >= Status::Warning);
    problems
        .inspect(|problem| assert!(!problem.remedy.is_empty(), "{problem:?}"))
        .map(|it| format!("{} {}: {}. {}", it.status.name(), it.check, it.message, it.remedy))
        .collect()
}

#[test]
fn healthy_manager_passes_every_check() {
    let findings = findings(|_, _| {});
    assert!(findings.iter().all(|finding| finding.status == Status::Ok), "{findings:#?}");
    assert_eq!(findings.len(), 11);
}

#[test]
fn each_fault_causes_one_problem_with_a_remedy() {
    type Fault = fn(&mut HostFacts, &mut MemberFacts);
    fn backups(member: &mut MemberFacts) -> &mut BackupFacts {
        member.status.backups.as_mut().unwrap()
    }
    let faults: [(Fault, &str, &str); 33] = [
        (|host, _| host.status.corrupt_files = vec!["routes".into()], "warning cluster", "routes"),
        (|_, member| member.status.recent_elections = 4, "warning cluster", "4 elections"),
        (|_, member| member.status.overlay_error = Some("no TUN".into()), "error networking", "no TUN"),
        (|_, member| member.status.dns_errors = vec!["in use".into()], "error networking", "in use"),
        (|_, member| member.status.mesh_warning = Some("IPv6".into()), "warning networking", "IPv6"),
        (
            |_, it| it.status.lost_peers = vec![LostPeer { name: "east".into(), error: String::new() }],
            "error peers",
            "east",
        ),
        (|_, member| member.nodes = [NodeId::from_u128(2)].into(), "warning engine", "db.1.x"),
        (|_, member| member.leader = Err(String::new()), "error cluster", "needs 2 of 3"),
        (|_, member| member.status.is_raft_blocked = true, "error cluster", "disk space"),
        (|host, _| host.engine = Some(Err("refused".into())), "error engine", "systemctl start docker"),
        (|host, _| host.engine = Some(Ok(engine("19.03.15"))), "error engine", "20.10"),
        (|host, _| host.kernel.tun = Err("not found".into()), "error kernel", "modprobe tun"),
        (|host, _| host.status.forwards_ipv4 = Some(false), "error kernel", "ip_forward=1"),
        (|host, _| host.status.tracked_connections = Some((950, 1000)), "warning kernel", "max=2000"),
        (|host, _| host.firewall.nftables = Err("nft is missing".into()), "warning firewall", "nftables"),
        (|host, _| host.uplink_mtu = Some(1450), "warning mtu", "\"mtu\": 1450"),
        (|_, member| member.peers[0].route_mtu = Some(1227), "error mtu", "at least 1228"),
        (|host, _| host.status.disks = vec![disk(90, 0)], "warning disk", "90% full"),
        (|host, _| host.status.disks = vec![disk(0, 99)], "error disk", "inodes"),
        (
            |host, _| host.bridges = vec![Link { name: GATEWAY_BRIDGE.into(), mtu: 9000 }],
            "warning mtu",
            "driver.mtu=1500",
        ),
        (
            |_, member| member.status.port_errors = vec![PortError { port: 8080, ..Default::default() }],
            "error networking",
            "sport = :8080",
        ),
        (|host, _| host.is_root = false, "error networking", "as root"),
        (|host, _| host.engine_pools[0].1 = pool("10.0.0.0/16"), "warning networking", "network back"),
        (
            |_, member| member.peers = vec![peer(Reachability::Unreachable("timeout".into()))],
            "error connectivity",
            "UDP port 2377",
        ),
        (|_, member| member.peers = vec![peer(responding(2, -5_000))], "warning clock", "5 s behind"),
        (|_, member| member.peers = vec![peer(responding(2, i64::MAX))], "error clock", "ahead of"),
        (|_, member| member.status.certificate_renewal = NOW.minus(DAY), "error certificates", "20 days"),
        (|_, member| member.status.certificate_expiry = NOW, "error certificates", "start the managers"),
        (|_, member| member.status.root_expiry = Some(NOW.plus(DAY)), "warning certificates", "--rotate"),
        (|host, _| host.status.certificates[0].expiry = Ok(NOW), "error certificates", "api.pem has expired"),
        (|_, member| backups(member).last_error = Some("no space".into()), "error backups", "no space"),
        (
            |_, member| backups(member).last_success = Some(NOW.minus(DAY * 4)),
            "warning backups",
            "4 days old",
        ),
        (
            |_, member| *backups(member) = BackupFacts { has_key: true, ..Default::default() },
            "warning backups",
            "backup-interval",
        ),
    ];
    for (fault, start, text) in faults {
        let found = problems(findings(fault));
        assert!(
            matches!(&found[..], [one] if one.starts_with(start) && one.contains(text)),
            "{text}: {found:?}"
        );
    }
}

#[test]
fn blocked_inbound_path_distinguishes_firewall_nat_and_wrong_address() {
    for (source, is_behind_nat, cause, remedy) in [
        ("10.0.0.1", false, "incoming traffic to UDP port 2400", "Allow incoming UDP port 2400"),
        ("10.0.0.1", true, "behind NAT", "Forward UDP port 2400 of 10.0.0.1 to this host, and allow"),
        ("192.0.2.1", true, "behind NAT", "and restart the daemon with --advertise 192.0.2.1:2400"),
        ("192.0.2.1", false, "address is wrong", "or restart the daemon with --advertise 192.0.2.1:2400"),
    ] {
        let (advertised, source) = ("10.0.0.1:2400".parse().unwrap(), source.parse().unwrap());
        let path = BlockedPath::Inbound { advertised, source, is_behind_nat };

        let found = problems(findings(|_, member| member.blocked_path = Some(path)));

        assert!(matches!(&found[..], [one] if one.contains(cause) && one.contains(remedy)), "{found:?}");
    }
}

#[test]
fn silent_managers_explain_missing_leader() {
    let found = problems(findings(|_, member| {
        member.leader = Err("timed out".into());
        member.blocked_path = Some(BlockedPath::Outbound { manager: member.peers[0].addr });
    }));

    assert!(matches!(&found[..], [one] if one.contains("UDP port 2377 is blocked")), "{found:?}");
    assert!(found[0].contains("Allow UDP (not TCP) port 2377"), "{found:?}");
}

#[test]
fn first_backup_that_hangs_is_overdue_after_10_minutes() {
    let after = |minutes| {
        problems(findings(|_, member| {
            let backups = member.status.backups.as_mut().unwrap();
            backups.last_success = None;
            backups.time_with_key = Duration::from_mins(minutes);
        }))
    };
    assert_eq!(after(10), [""; 0]);

    let found = after(11);
    assert!(matches!(&found[..], [one] if one.contains("has not finished after 11 min")), "{found:?}");
}

#[test]
fn slow_response_is_not_reported_as_a_wrong_clock() {
    assert_eq!(problems(findings(|_, member| member.peers = vec![peer(responding(4_000, 3_000))])), [""; 0]);
}

#[test]
fn long_list_of_problems_is_shortened() {
    let found =
        problems(findings(|_, member| member.peers = vec![peer(Reachability::Unreachable("x".into())); 60]));
    assert_eq!(found.len(), PROBLEMS_PER_CHECK_MAX);
    assert!(found[PROBLEMS_PER_CHECK_MAX - 1].contains("(55 more not shown)"), "{found:?}");
}

#[test]
fn report_from_a_worker_is_bounded_and_has_no_control_characters() {
    let text = "\u{1b}é".repeat(10_000);
    let finding = Finding { check: text.clone(), status: Status::Ok, message: text.clone(), remedy: text };
    let limited = limit(vec![finding; 100]);
    let texts = || limited.iter().flat_map(|it| [&it.check, &it.message, &it.remedy]);
    assert!(texts().map(String::len).sum::<usize>() < 63 << 10);
    assert!(texts().all(|text| !text.contains('\u{1b}')));
}

#[test]
fn input_rules_apply_only_to_ipv6_clients_of_ports_that_use_nat() {
    for (is_ipv6, count) in [(false, 1), (true, 2)] {
        let found = problems(findings(|host, _| {
            host.firewall.is_ipv6 = is_ipv6;
            host.firewall.iptables = Ok("-P INPUT DROP".into());
        }));
        assert!(found.len() == count && found[0].contains("2377/udp"), "{found:?}");
    }
}

#[test]
fn input_rules_apply_to_published_ports_if_the_proxy_does_not_forward() {
    for (kind, count) in [("nat", 0), ("filter", 1)] {
        let table = format!("table inet shoal_ports {{\nchain ports {{\ntype {kind} hook prerouting\n}}\n}}");

        let found = problems(findings(|host, _| {
            host.firewall.iptables = Ok("-P INPUT ACCEPT\n-A INPUT -p tcp --dport 8080 -j DROP".into());
            host.firewall.nftables = Ok(table);
        }));

        assert_eq!(found.len(), count, "{kind}: {found:?}");
    }
}

#[test]
fn output_rules_that_block_other_nodes_are_reported() {
    let table = "table inet host {\nchain out {\ntype filter hook output priority 0; policy drop;\n\
                 oif \"lo\" accept\n}\n}";

    for (iptables, nftables, count) in [
        ("-P OUTPUT ACCEPT\n-A OUTPUT -p udp -m udp --dport 2377 -j DROP", "", 1),
        ("-P OUTPUT DROP\n-A OUTPUT -o lo -j ACCEPT", "", 1),
        ("-P OUTPUT DROP\n-A OUTPUT -d 10.0.0.0/24 -j ACCEPT", "", 0),
        ("", table, 1),
    ] {
        let found = blocked(iptables, nftables);

        assert_eq!(found.len(), count, "{iptables}{nftables}: {found:?}");
        assert!(found.iter().all(|it| it.to_lowercase().contains("output chain")), "{found:?}");
    }
}

#[test]
fn daemon_without_root_is_no_problem_on_one_host() {
    let found = problems(findings(|host, member| {
        host.is_root = false;
        host.firewall.nftables = Err("permission denied".into());
        member.peers[0].addr = ([127, 0, 0, 1], 2378).into();
    }));
    assert_eq!(found, [""; 0]);
}

/// Evaluates the rules on a node without an engine, which listens on its published ports.
fn blocked(iptables: &str, nftables: &str) -> Vec<String> {
    problems(findings(|host, _| {
        host.engine = None;
        host.firewall.iptables = Ok(iptables.into());
        host.firewall.nftables = Ok(nftables.into());
    }))
}

#[test]
fn ufw_blocks_ports_until_they_are_allowed() {
    let found = blocked(UFW, "");
    assert!(
        matches!(&found[..], [node, web] if node.contains("ufw allow 2377/udp") && web.contains("ufw allow 8080/tcp")),
        "{found:?}"
    );
    let allowed = "-A ufw-user-input -s 10.0.0.0/24 -p udp -m udp --dport 2377 -j ACCEPT\n\
                   -A ufw-user-input -p tcp -m multiport --dports 80,8000:8100 -m comment --comment \"a -j b\" -j ACCEPT\n";
    assert_eq!(blocked(&format!("{UFW}{allowed}"), ""), [""; 0]);
}

#[test]
fn iptables_port_is_reported_only_if_it_is_certainly_blocked() {
    for (policy, rule, count) in [
        ("ACCEPT", "-p tcp -m tcp --dport 8080 -j REJECT --reject-with tcp-reset", 1),
        ("ACCEPT", "-s 192.0.2.1/32 -j DROP", 0),
        ("ACCEPT", "-p tcp -m tcp ! --dport 8080 -j DROP", 0),
        ("DROP", "-p tcp -m tcp ! --dport 22 -j ACCEPT", 1),
        ("DROP", "-m set --match-set cluster src -j ACCEPT", 0),
        ("DROP", "-j NFQUEUE --queue-num 1", 0),
        ("DROP", "-i lo -j ACCEPT", 2),
        ("DROP", "-j RETURN\n-A INPUT -j ACCEPT", 2),
    ] {
        let found = blocked(&format!("-P INPUT {policy}\n-A INPUT {rule}\n"), "");
        assert_eq!(found.len(), count, "{policy} {rule}: {found:?}");
    }
}

#[test]
fn nftables_port_is_reported_only_if_it_is_certainly_blocked() {
    let table = |name: &str, policy: &str, rule: &str| {
        format!(
            "table {name} {{\n\tchain input {{\n\t\ttype filter hook input priority filter + 10; policy {policy};\n\
             \t\tct state vmap {{ invalid : drop, established : accept }}\n\t\tiifname \"lo\" accept\n\
             \t\tct status dnat accept\n\t\t{rule}\n\t}}\n\n\tchain zone {{\n\t\tudp dport 2377 accept\n\
             \t\tmeta l4proto {{ icmp, ipv6-icmp }} accept\n\t\treject with icmpx admin-prohibited\n\t}}\n}}\n"
        )
    };
    for (name, policy, rule, count) in [
        ("inet host", "drop", "tcp dport 22 accept", 2),
        (
            "inet host",
            "drop",
            "tcp dport { 22, 8000-8100 } counter packets 1 bytes 2 accept comment \"x\"",
            1,
        ),
        ("inet host", "drop", "ip saddr @cluster accept", 0),
        ("inet host", "drop", "tcp dport vmap @ports", 0),
        ("inet host", "drop", "iifname != \"lo\" accept", 0),
        ("inet host", "accept", "tcp dport != 8080 drop", 0),
        ("inet host", "accept", "iifname \"eth0\" goto zone", 0),
        ("ip host", "accept", "goto zone", 1),
        ("ip6 host", "drop", "goto zone", 0),
    ] {
        let found = blocked("", &table(name, policy, rule));
        assert_eq!(found.len(), count, "{name} {policy} {rule}: {found:?}");
    }
    let found = blocked("", &table("inet firewalld", "accept", "jump zone")).concat();
    assert!(found.contains("firewall-cmd --permanent --add-port=8080/tcp"), "{found}");
}

proptest! {
    #[test]
    fn arbitrary_firewall_rules_never_panic(
        rule in "((-j|-g|-p|!|!=|ct|state|tcp|dport|jump|vmap|counter|input|INPUT|80|\"|é|\\{|\\}|\n-A INPUT) ?){0,12}",
    ) {
        let nftables = format!("table inet t {{\nchain input {{\ntype filter hook input\n{rule}\n}}\n}}");
        blocked(&format!("-P INPUT DROP\n-A INPUT {rule}"), &nftables);
    }
}
