//! The example `vpn` of the documentation: two hosts that accept no connection, and a hub.

use std::fs;

use anyhow::Result;
use shoal_tests::cluster::Peer;
use shoal_tests::lab::{Lab, Systemd, address};
use shoal_tests::markdown::repository;
use shoal_tests::requirements;
use shoal_tests::runner::Scenario;
use shoal_tests::ssh::{self, BUILD, boot, check, programs, trust};

use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("vpn_example_connects_hosts_behind_nat", run).alone().long()];

const HOSTS: [usize; 3] = [1, 2, 3];
const LAPTOP: usize = 5;

/// Lets in only responses, like a router with NAT.
const BEHIND_NAT: &str = "table inet router { chain input { type filter hook input priority 0; \
                          iifname eth0 meta l4proto { tcp, udp } ct state new drop; }; }";

/// The lab's hosts have none of the distribution's units.
const UNIT: &str = "/lib/systemd/system/wg-quick@.service";

fn read_example(name: &str) -> Result<String> {
    Ok(fs::read_to_string(repository().join("docs/examples/vpn").join(name))?)
}

fn write(system: &Systemd<'_>, path: &str, text: &str) -> Result<()> {
    system.run(&["sh", "-ec", r#"printf %s "$1" >"$0""#, path, text]).map(drop)
}

fn start_vpn(systems: &[Systemd<'_>]) -> Result<()> {
    let create_key = "umask 077; wg genkey | tee /etc/wireguard/private.key | wg pubkey";
    let keys = systems.iter().map(|it| it.run(&["sh", "-ec", create_key])).collect::<Result<Vec<_>>>()?;

    for (number, system) in HOSTS.into_iter().zip(systems) {
        let mut settings = read_example(if number == 1 { "hub.conf" } else { "spoke.conf" })?
            .replace("NUMBER", &number.to_string())
            .replace("h1.example.com", &address(1));
        for (other, key) in HOSTS.into_iter().zip(&keys) {
            settings = settings.replace(&format!("KEY_OF_H{other}"), key.trim());
        }

        write(system, "/etc/wireguard/wg0.conf", &settings)?;
        write(system, UNIT, &fs::read_to_string(UNIT)?)?;
        system.run(&["systemctl", "enable", "--now", "wg-quick@wg0"])?;
    }
    Ok(())
}

fn run(lab: &mut Lab, _: Peer) -> Result<()> {
    requirements::command("wg-quick", "wireguard-tools")?;
    requirements::command("wireguard-go", "wireguard-go")?;
    lab.discard_after_use();

    HOSTS.into_iter().try_for_each(|number| lab.host_mut(number).stop_engine())?;
    let laptop = ssh::laptop(lab.host(LAPTOP))?;
    let systems =
        HOSTS.into_iter().map(|number| boot(lab.host(number), laptop)).collect::<Result<Vec<_>>>()?;
    check(laptop, &format!("LEVEL=1 {BUILD} --programs {} --output $PWD/current", programs()?), 0, &[])?;

    systems[0].run(&["iptables", "-P", "FORWARD", "DROP"])?;
    for system in &systems[1..] {
        system.run(&["nft", BEHIND_NAT])?;
    }
    start_vpn(&systems)?;

    trust(lab.host(1), laptop)?;
    let jump = format!(
        "printf '%s\\n' 'Host 10.90.0.*' 'ProxyJump root@{}' 'StrictHostKeyChecking accept-new' >>ssh_config",
        address(1)
    );
    check(laptop, &jump, 0, &[])?;
    check(laptop, &format!("ssh -o ConnectTimeout=2 root@{} true", address(2)), 255, &["timed out"])?;

    let page = read_example("README.md")?;
    let create = page.lines().filter_map(|line| line.strip_prefix("$ ")).collect::<String>();
    check(laptop, &format!("{create} --package current --yes"), 0, &["Checked 3 nodes: 0 errors"])?;

    // A visitor of h1 reaches a task on h2, which has fetched its page from a task on h3.
    let services = "export SHOAL_CONTEXT=shoal
        shoal network create app
        shoal service create --name back --network app --constraint node.hostname==h3 busybox \
          sh -c 'mkdir /www; seq 300000 >/www/index.html; exec httpd -f -h /www'
        shoal service create --name front --network app --constraint node.hostname==h2 --publish 8080:80 busybox \
          sh -c 'mkdir /www; until wget -O /www/index.html back; do sleep 1; done; exec httpd -f -h /www'";
    check(laptop, services, 0, &[])?;

    eventually("the page", || {
        ensure_contains(&laptop.0.http(&lab.host(1).address_with(8080), "/")?.text(), "\n300000\n")
    })
}
