//! The DNS around a cluster: the zone `example.com`, and a visitor's resolvers.
//!
//! Hosts 1 to 3 are ingress nodes. [`DELEGATED`] is an alias of their entry name, and [`DIRECT`] has a
//! record for each of them.

use std::fmt::Write as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;
use crate::ingress::shoal;
use crate::lab::{Lab, Process, address};
use crate::migration::file;
use crate::{requirements, sh, wait, web};

pub const ENTRY_NAME: &str = "entry.example.com";
pub const DELEGATED: &str = "www.example.com";
pub const DIRECT: &str = "direct.example.com";
pub const NODES: [usize; 3] = [1, 2, 3];
/// The host that serves the root zone and `example.com`.
pub const NAME_SERVER: usize = 4;
/// The host of the clients and their resolvers.
pub const VISITOR: usize = 5;

/// A recursive resolver with its default settings, apart from those that the lab needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolver {
    Bind,
    Unbound,
    Knot,
    PowerDns,
}

impl Resolver {
    pub const ALL: [Self; 4] = [Self::Bind, Self::Unbound, Self::Knot, Self::PowerDns];

    /// Returns its address on [`VISITOR`].
    #[must_use]
    pub fn address(self) -> String {
        format!("127.0.0.{}", self as u8 + 1)
    }

    /// Starts the resolver. BIND also serves the other hosts.
    pub fn start(self, lab: &Lab) -> Result<Process<'_>> {
        let (own, directory) = (self.address(), lab.dir().display());
        let hints = file(
            lab,
            "root.hints",
            &format!(". 3600 NS ns.example.com.\nns.example.com. 3600 A {}\n", address(NAME_SERVER)),
        )?;

        let (program, package, flags, settings) = match self {
            Self::Bind => (
                "named",
                "bind9",
                "-g -c",
                format!(
                    r#"options {{ directory "{directory}"; pid-file none; session-keyfile none; dnssec-validation no;
                    listen-on {{ {own}; {}; }}; listen-on-v6 {{ none; }}; }};
                controls {{ }}; zone "." {{ type hint; file "{hints}"; }};"#,
                    address(VISITOR)
                ),
            ),
            Self::Unbound => (
                "unbound",
                "unbound",
                "-d -c",
                format!(
                    "server:\n interface: {own}\n root-hints: {hints}\n module-config: iterator\n chroot: \"\"\n \
                 username: \"\"\n pidfile: \"\"\n use-syslog: no\n"
                ),
            ),
            Self::Knot => (
                "kresd",
                "knot-resolver",
                "--noninteractive --config",
                format!(
                    "cache.open(10 * MB, 'lmdb://{directory}/knot'); net.listen('{own}'); trust_anchors.remove('.')\n\
                 modules.load('hints'); hints.root_file('{hints}')"
                ),
            ),
            Self::PowerDns => ("pdns_recursor", "pdns-recursor", "", String::new()),
        };

        let program = requirements::command(program, package)?.display().to_string();
        let command = match self {
            // The lab's root also serves `com`. Once it has denied one of a browser's own requests, PowerDNS
            // would take that whole domain for missing.
            Self::PowerDns => format!(
                "{program} --config-dir={directory} --socket-dir={directory} --local-address={own} \
                 --hint-file={hints} --dnssec=off --root-nx-trust=no --dont-query= --security-poll-suffix="
            ),
            _ => format!("{program} {flags} {}", file(lab, &format!("{package}.conf"), &settings)?),
        };
        Process::start(lab.host(VISITOR), package, &Vec::from_iter(command.split_whitespace()))
    }

    /// Returns a command that runs `program` on [`VISITOR`] with only this resolver.
    pub fn command(self, lab: &Lab, program: &[&str]) -> Result<Command> {
        let settings = lab.dir().join(format!("{self:?}.resolv.conf"));
        if !settings.exists() {
            std::fs::write(&settings, format!("nameserver {}\n", self.address()))?;
        }

        let script = r#"mount --bind "$0" /etc/resolv.conf; unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY; exec "$@""#;
        let mut command = lab.host(VISITOR).inside().command(["unshare", "--mount", "sh", "-ec", script]);
        command.arg(settings).args(program);
        Ok(command)
    }

    /// Requests a site with a new curl process, which has its default settings, and gives up after `limit`.
    pub fn visit(self, lab: &Lab, name: &str, limit: Duration) -> Result<()> {
        let program =
            ["curl", "--fail", "--silent", "--show-error", "--max-time", &limit.as_secs().to_string(), name];
        sh::run_checked(&mut self.command(lab, &program)?, wait::START_MAX).map(drop)
    }
}

/// Makes all hosts use the visitor's BIND, and hides the death of a node from the visitor, as a router on
/// the way does.
pub fn prepare(lab: &mut Lab) -> Result<()> {
    lab.discard_after_use();
    std::fs::write(
        lab.dir().join("resolv.conf"),
        format!("nameserver {}\noptions timeout:2\n", address(VISITOR)),
    )?;

    for node in NODES {
        let neighbor = format!("{} lladdr 02:77:00:00:00:{node:02x} nud permanent dev eth0", address(node));
        lab.host(VISITOR).inside().script(&format!("ip neigh replace {neighbor}"))?;
    }
    Ok(())
}

/// Serves both names with a task on each node. `flags` are for the ingress. Returns the records that the
/// CLI asks for.
pub fn deploy(cluster: &Cluster<'_>, flags: &str) -> Result<String> {
    let output = shoal(cluster, &format!("ingress enable --entry-name {ENTRY_NAME} {flags}"))?;
    let records = Vec::from_iter(output.lines().map(str::trim).filter(|line| line.contains("example.com. ")));
    ensure!(records.len() == 2 * NODES.len(), "expected two records for each node: {output}");

    let route = format!("shoal.route={DELEGATED}:80/http,{DIRECT}:80/http");
    web::create(cluster, "web", NODES.len(), &["--label", &route])?;
    cluster.await_running("web", NODES.len(), &[], wait::START_MAX)?;
    Ok(records.join("\n"))
}

/// Starts the authoritative server, with these further records of `example.com`.
pub fn start_name_server<'lab>(lab: &'lab Lab, records: &str) -> Result<Process<'lab>> {
    let head =
        "$TTL 300\n@ SOA ns.example.com. admin.example.com. 1 14400 3600 1209600 1\n@ NS ns.example.com.";
    let own = format!("ns.example.com. A {}", address(NAME_SERVER));

    let mut zone = format!("{head}\n{own}\n* CNAME {ENTRY_NAME}.\n{records}\n");
    NODES.iter().try_for_each(|node| writeln!(zone, "{DIRECT}. A {}", address(*node)))?;

    let root = file(lab, "root.zone", &format!("{head}\n{own}\nexample.com. NS ns.example.com.\n"))?;
    let settings = format!(
        r#"options {{ directory "{}"; pid-file none; session-keyfile none; recursion no; dnssec-validation no; }};
        controls {{ }}; zone "." {{ type primary; file "{root}"; }}; zone "example.com" {{ type primary; file "{}"; }};"#,
        lab.dir().display(),
        file(lab, "example.zone", &zone)?
    );

    let program = requirements::command("named", "bind9")?.display().to_string();
    Process::start(
        lab.host(NAME_SERVER),
        "named",
        &[&program, "-g", "-c", &file(lab, "named.conf", &settings)?],
    )
}

/// Drops all packets between the visitor and a node, which stays in the cluster.
pub fn cut_public_link(lab: &Lab, node: usize) -> Result<()> {
    let route = format!("ip route replace blackhole {}/32", address(VISITOR));
    lab.host(node).inside().script(&route).map(drop)
}
