//! The virtual switch that connects the hosts and injects network faults.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::namespace::Namespace;
use super::wan::Wan;

/// The /24 prefix of every lab. Labs are isolated, so it cannot conflict with other labs or the
/// machine.
const NET: &str = "10.77.0";

/// Returns the IPv4 address of a host on the lab network.
pub fn address(host: usize) -> String {
    format!("{NET}.{host}")
}

/// Returns the IPv6 address of a host on the lab network.
pub fn address_v6(host: usize) -> String {
    format!("fd77::{host}")
}

/// A Linux bridge in its own namespace, so that the machine's FORWARD rules do not affect bridged
/// packets.
#[derive(Debug)]
pub(super) struct Switch {
    inside: Namespace,
}

impl Switch {
    pub(super) fn start(dir: &Path) -> Result<Self> {
        let script = format!(
            "ip link add br0 type bridge; ip addr add {} dev br0; ip link set br0 up",
            format_args!("{NET}.254/24")
        );
        Ok(Self { inside: Namespace::start("switch", None, &script, &dir.join("switch.log"))? })
    }

    /// Connects a host to the switch with a veth pair.
    pub(super) fn connect(&self, number: usize, host: &Namespace) -> Result<()> {
        let (switch, there) = (self.inside.pid().to_string(), host.pid().to_string());
        let port = format!("vh{number}");
        // Create the veth pair in the switch's namespace, so that it never appears in the machine's
        // network. After a reboot, delete the old link if it still exists, and reuse the MAC
        // address because peers have cached it.
        self.inside.script(&format!(
            "ip link del {port} 2>/dev/null || true
             ip link add {port} type veth peer name eth0 address 02:77:00:00:00:{number:02x}"
        ))?;
        let moved = crate::sh::run_checked(
            std::process::Command::new("nsenter")
                .args(["--target", &switch, "--net", "--", "ip", "link", "set", "eth0", "netns", &there]),
            Duration::from_secs(30),
        );
        moved?;
        self.inside.run(&["ip", "link", "set", &port, "master", "br0", "up"])?;
        host.script(&format!(
            "ip addr add {}/24 dev eth0; ip addr add {}/64 dev eth0 nodad; ip link set eth0 up; \
             ip route add default via {NET}.254",
            address(number),
            address_v6(number)
        ))?;
        Ok(())
    }

    /// Sets a host's link up or down. The host loses its carrier, while other hosts only see packet
    /// loss.
    pub(super) fn cable(&self, number: usize, plugged: bool) -> Result<()> {
        let state = if plugged { "up" } else { "down" };
        self.inside.run(&["ip", "link", "set", &format!("vh{number}"), state]).map(drop)
    }

    /// Moves `far` hosts behind a link with this round-trip time.
    pub(super) fn wan(&self, far: &[usize], round_trip: Duration) -> Result<Wan> {
        Wan::start(&self.inside, far, round_trip)
    }

    /// Blocks all traffic between hosts in different groups.
    pub(super) fn split(&self, groups: &[&[usize]]) -> Result<()> {
        let mut rules = String::new();
        for (at, from) in groups.iter().enumerate() {
            for to in groups.iter().enumerate().filter(|(other, _)| *other != at).map(|(_, to)| to) {
                rules += &format!("iifname {{ {} }} oifname {{ {} }} drop\n", ports(from), ports(to));
            }
        }
        self.rules("split", 0, &rules)
    }

    /// Blocks traffic between two hosts in both directions.
    pub(super) fn block(&self, one: usize, other: usize) -> Result<()> {
        self.split(&[&[one], &[other]])
    }

    /// Randomly drops `percent` percent of the packets in each direction.
    pub(super) fn lossy(&self, percent: u8) -> Result<()> {
        self.rules("loss", 1, &format!("numgen random mod 100 < {percent} drop\n"))
    }

    /// Removes partitions and packet loss.
    pub(super) fn heal_all(&self) -> Result<()> {
        self.inside
            .script("for t in split loss; do nft delete table bridge $t 2>/dev/null || true; done")
            .map(drop)
    }

    fn rules(&self, name: &str, priority: u8, rules: &str) -> Result<()> {
        let table = format!(
            "nft delete table bridge {name} 2>/dev/null || true\nnft -f - <<'RULES'\ntable bridge {name} {{ chain forward {{ \
             type filter hook forward priority {priority};\n{rules}}}\n}}\nRULES\n"
        );
        self.inside.script(&table).map(drop)
    }
}

fn ports(group: &[usize]) -> String {
    group.iter().map(|host| format!("\"vh{host}\"")).collect::<Vec<_>>().join(", ")
}
