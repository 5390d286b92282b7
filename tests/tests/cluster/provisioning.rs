//! `shoal cluster create`, `shoal node add` and `shoal cluster upgrade`, on hosts that have only
//! systemd, sshd and an engine.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::ingress::{PYTHON, Pebble, await_ok};
use shoal_tests::lab::{Lab, Process, Systemd, address};
use shoal_tests::laptop::Laptop;
use shoal_tests::markdown::repository;
use shoal_tests::protection::S3;
use shoal_tests::runner::Scenario;
use shoal_tests::ssh::{self, BUILD, boot, check, programs, trust};
use shoal_tests::{postgres, requirements, sh};

use super::package::BUILD_TIMEOUT;
use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("cluster_is_created_extended_and_upgraded_over_ssh", provision).alone().long(),
    ours("production_tutorial_succeeds", tutorial).alone().long(),
    ours("arm64_nodes_join_amd64_nodes", mixed_architectures).alone().before_release(),
];

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Prints each email. It requires STARTTLS and a login. The arguments are its address and the
/// directory with its certificate.
const MAIL_SERVER: &str = "
import signal, ssl, sys
from aiosmtpd import controller, handlers, smtp
tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
tls.load_cert_chain(sys.argv[2] + '/smtp.pem', sys.argv[2] + '/smtp.key')
login = lambda *given: smtp.AuthResult(success=given[-1] == (b'USER', b'hunter2'), handled=False)
controller.Controller(handlers.Debugging(), hostname=sys.argv[1], port=587, ready_timeout=60, tls_context=tls,
                      require_starttls=True, authenticator=login, auth_required=True).start()
signal.pause()";

/// Packages the test binaries into `current`, and copies of them with another patch version into
/// `next`. Returns that version.
fn build_packages(laptop: Laptop<'_>) -> Result<String> {
    let programs = programs()?;
    // Replace the patch version by one of the same length, which keeps the binaries valid.
    let (minor, patch) = VERSION.rsplit_once('.').context("the version has no patch number")?;
    let next = format!("{minor}.9{}", &patch[1..]);
    let script = format!(
        r#"mkdir patched; export LEVEL=1
        for program in node shoal; do
          strip --strip-debug -o patched/$program {programs}/$program
          LC_ALL=C sed -i 's/{}/{next}/g' patched/$program
        done
        {BUILD} --programs {programs} --output "$PWD/current"
        {BUILD} --programs "$PWD/patched" --output "$PWD/next""#,
        VERSION.replace('.', r"\.")
    );
    check(laptop, &script, 0, &[])?;
    Ok(next)
}

fn provision(lab: &mut Lab, _: Peer) -> Result<()> {
    requirements::command("apt-get", "apt")?;
    lab.discard_after_use();
    (1..=4).try_for_each(|number| lab.host_mut(number).stop_engine())?;
    let laptop = ssh::laptop(lab.host(5))?;
    let hosts = (1..=4).map(|number| boot(lab.host(number), laptop)).collect::<Result<Vec<_>>>()?;
    let next = build_packages(laptop)?;
    let [h1, h2, h3, h4, h5] = [1, 2, 3, 4, 5].map(|number| format!("root@{}", address(number)));
    (1..=3).try_for_each(|number| trust(lab.host(number), laptop))?;

    // h4 has an unknown key, and h5 has no sshd.
    let create = format!("shoal cluster create --name lab --package current {h1} {h2} {h3}");
    let (unknown, unreachable) = (format!("{h4}: Host key verification"), format!("{h5}: ssh: connect"));
    let expected = ["no host was changed", unknown.as_str(), "fingerprint", unreachable.as_str()];
    check(laptop, &format!("{create} {h4} {h5} --yes"), 1, &expected)?;
    check(laptop, &format!("{create} {h1} --yes"), 1, &["list each host once"])?;
    check(laptop, &create, 2, &["--yes"])?;
    for host in &hosts {
        host.run(&["sh", "-ec", "test ! -e /usr/lib/shoal; test ! -e /var/cache/shoal-package.deb"])?;
    }

    let created =
        check(laptop, &format!("{create} --yes"), 0, &["Checked 3 nodes: 0 errors", "SHOAL_CONTEXT=lab"])?;
    println!("three hosts became a cluster in {:.1?}", created.took);
    check(laptop, "shoal --context lab info", 0, &["3 (3 managers)"])?;
    check(laptop, "docker context ls", 0, &["lab", "/run/shoal/shoal.sock"])?;
    ensure_contains(&hosts[0].run(&["docker", "--host=unix:///run/docker.sock", "node", "ls"])?, "Leader")?;
    let daemons = |count: usize| hosts[..count].iter().map(Systemd::node).collect::<Result<Vec<_>>>();
    let before = daemons(3)?;
    check(laptop, &create, 0, &["already in the cluster", "The cluster has 3 nodes"])?;
    ensure!(daemons(3)? == before, "repeating the command restarted a daemon");

    trust(lab.host(4), laptop)?;
    // A host that was interrupted after the installation needs only the remaining steps.
    let install = "cat >/tmp/shoal.deb && dpkg --install /tmp/shoal.deb";
    check(laptop, &format!("cat current/*.deb | ssh {h4} '{install}'"), 0, &[])?;
    let add = format!("shoal --context lab node add --package current --yes {h4}");
    check(
        laptop,
        &add,
        0,
        &[format!("{h4}: serve docker.sock, start shoal-node, join").as_str(), "Node h4 is a worker"],
    )?;
    check(laptop, &add, 0, &["already in the cluster"])?;

    let upgrade = "shoal --context lab cluster upgrade --package next --yes";
    hosts[3].run(&["systemctl", "stop", "shoal-node.socket", "shoal-node"])?;
    eventually("h4 to be down", || check(laptop, "shoal --context lab node ls", 0, &[" down "]))?;
    check(laptop, upgrade, 1, &["failed to start the upgrade", "h4 is not ready"])?;
    check_relay_without_daemon(&hosts[3])?;
    hosts[3].run(&["systemctl", "start", "shoal-node"])?;
    let ready = "shoal --context lab node ls | grep -c ' ready '";
    eventually("h4 to be ready", || check(laptop, ready, 0, &["4"]))?;
    // The worker goes first. Its failure must leave the managers untouched.
    hosts[3].run(&["mkdir", "/var/cache/shoal-package.deb"])?;
    check(laptop, upgrade, 1, &["failed to upload the package", "stopped after 0 of 4 nodes"])?;
    ensure!(daemons(3)? == before, "a manager was restarted after the first problem");
    hosts[3].run(&["rmdir", "/var/cache/shoal-package.deb"])?;
    check(laptop, &format!("{upgrade} {h2}"), 0, &["Upgraded 1 of 4 nodes"])?;
    check(laptop, upgrade, 0, &["Upgraded 3 of 4 nodes. Already up to date: 1"])?;
    for host in &hosts {
        ensure_contains(&host.run(&["shoal", "version"])?, &format!("Node    {next}"))?;
    }
    check(laptop, "shoal --context lab cluster upgrade --package current --yes", 1, &["newer than"])?;

    check_removal(laptop, &hosts[3])
}

fn check_removal(laptop: Laptop<'_>, h4: &Systemd<'_>) -> Result<()> {
    let rm = "shoal --context lab node rm";
    check(laptop, &format!("{rm} --force h1 h2 h3"), 1, &["last manager", "Nothing was changed"])?;
    check(laptop, &format!("{rm} h4"), 2, &["uninstall Shoal", "pass --yes"])?;

    let hook = "/etc/apt/apt.conf.d/99fail";
    h4.run(&["sh", "-ec", &format!("echo 'DPkg::Pre-Invoke {{ \"false\"; }};' >{hook}")])?;
    check(laptop, &format!("{rm} --yes h4"), 1, &["h4: removed from the cluster", "repeat the command"])?;

    h4.run(&["rm", hook])?;
    check(laptop, &format!("{rm} --yes h4"), 0, &["h4: already removed", "uninstall Shoal"])?;
    check(laptop, "shoal --context lab node inspect h4", 1, &[])?;
    h4.run(&["sh", "-ec", "test ! -e /usr/lib/shoal/node; test ! -e /var/lib/shoal/node.bin"]).map(drop)
}

/// Checks that the default socket creates no Swarm, and that a mount of it outlives the relay.
fn check_relay_without_daemon(host: &Systemd<'_>) -> Result<()> {
    let script = "export DOCKER_HOST=unix:///run/docker.sock
        docker swarm init 2>&1 | grep 'daemon is down'
        touch /run/mounted.sock
        mount --bind /run/docker.sock /run/mounted.sock
        for action in restart stop start; do
          systemctl $action shoal-docker-socket
          docker ps
          docker --host unix:///run/mounted.sock ps
        done";
    host.run(&["sh", "-exc", script])?;

    check_relay_after_crash(host)
}

/// Checks that the next relay keeps the socket after a crash, and that the engine gets it if none follows.
fn check_relay_after_crash(host: &Systemd<'_>) -> Result<()> {
    let script = "export DOCKER_HOST=unix:///run/docker.sock
        unit=shoal-docker-socket; socket=$(readlink -f /run/docker.sock)

        systemctl kill --signal KILL $unit
        while ! docker ps || pgrep --full '^sleep 5$'; do sleep 0.2; done
        test $socket -ef $socket.shoal

        systemctl kill --signal KILL $unit
        systemctl stop $unit || true
        until docker ps; do sleep 0.2; done
        systemctl start $unit";
    host.run(&["timeout", "120", "sh", "-exc", script]).map(drop)
}

/// Returns the commands and the stack file of the tutorial, after these replacements.
fn read_tutorial(replacements: &[(&str, String)]) -> Result<(String, String)> {
    let read = |name: &str| std::fs::read_to_string(repository().join("docs").join(name));
    let mut page = [read("getting-started/cluster.md")?, read("examples/shop/README.md")?].concat();
    for (from, to) in replacements {
        ensure!(page.contains(from), "the tutorial no longer contains {from:?}");
        page = page.replace(from, to);
    }
    let blocks = |language: &str| -> String {
        page.split("```").filter_map(|block| block.strip_prefix(language)).collect()
    };
    let commands = blocks("console");
    let count = commands.lines().filter(|line| line.starts_with("$ ") && line.contains("shoal ")).count();
    ensure!(count <= 10, "the tutorial needs {count} commands");
    Ok((commands.replace("\n$ ", "\n"), blocks("yaml")))
}

fn tutorial(lab: &mut Lab, _: Peer) -> Result<()> {
    requirements::command("aiosmtpd", "python3-aiosmtpd")?;
    lab.discard_after_use();
    let s3 = S3::start(lab, 4)?;
    postgres::import_image(lab, &[1, 2, 3])?;
    (1..=3).try_for_each(|number| lab.host_mut(number).stop_engine())?;
    let (servers, laptop) = (lab.host(4), ssh::laptop(lab.host(5))?);
    let systems = (1..=3).map(|number| boot(lab.host(number), laptop)).collect::<Result<Vec<_>>>()?;
    (1..=3).try_for_each(|number| trust(lab.host(number), laptop))?;
    check(laptop, &format!("LEVEL=1 {BUILD} --programs {} --output $PWD/current", programs()?), 0, &[])?;
    let (_dns, pebble) = (Pebble::start_dns(servers, 2)?, Pebble::start(servers)?);
    let (smtp, home) = (servers.address(), laptop.home());
    let certificate = format!(
        "echo hunter2 >mail-password.txt
        openssl req -x509 -newkey rsa:2048 -nodes -keyout smtp.key -out smtp.pem -subj /CN=mail \\
          -addext subjectAltName=IP:{smtp} -addext basicConstraints=CA:FALSE 2>/dev/null; cat smtp.pem"
    );
    let pem = check(laptop, &certificate, 0, &[])?.stdout;
    for system in &systems {
        system.run(&["sh", "-c", r#"echo "$0" >>/etc/ssl/certs/ca-certificates.crt"#, &pem])?;
    }
    let inbox = Process::start(servers, "smtp", &[PYTHON, "-u", "-c", MAIL_SERVER, smtp, &home])?;
    let hosts = [1, 2, 3].map(|number| format!("root@{}", address(number))).join(" ");
    let server = "mkdir /www; echo ok >/www/health; echo listening; exec httpd -f -p 8000 -h /www";
    let (commands, stack) = read_tutorial(&[
        ("root@h1 root@h2 root@h3", format!("{hosts} --package current --yes")),
        ("--role deployer --stack shop", "--role deployer --stack shop --yes".to_owned()),
        ("--acme-email", format!("{} --acme-email", pebble.flags)),
        ("s3:https://s3.example.com/my-bucket/production", s3.url),
        ("--access-key-id AKIA... --secret-key-file s3-secret.txt", s3.flags),
        ("mail.example.com", smtp.to_owned()),
        (
            "registry.example.com/shop:1",
            format!("busybox\n    init: true\n    command: [sh, -c, {server:?}]"),
        ),
        ("postgres:17", postgres::IMAGE.to_owned()),
    ])?;
    std::fs::write(format!("{}/shop.yml", laptop.home()), stack)?;
    check(laptop, &commands, 0, &[])?;
    let serves = || await_ok(laptop.0, 3, "https://shop.example.com/health", &["--cacert", &pebble.root]);
    serves()?;
    // A backup needs a pause of the database, here through the freezer of cgroup v2.
    let inspect = "shoal --context shoal volume inspect shop_data";
    eventually("a backup", || {
        check(laptop, &format!("{inspect}; shoal --context shoal volume backups shop_data"), 0, &[" ago"])
    })?;

    let release = "sed -i 's|8000/health|8000/missing|' shop.yml
        SHOAL_CONTEXT=ci.dockercontext shoal stack deploy --compose-file shop.yml shop";
    let causes = ["busybox", "404 Not Found", "listening"];
    println!("{}", check(laptop, release, 1, &causes)?.text());
    eventually("the email", || {
        // Long lines are wrapped as quoted-printable.
        let mails = inbox.output().replace("=\n", "");
        causes.iter().chain(&["failed its health check"]).try_for_each(|text| ensure_contains(&mails, text))
    })?;
    println!("{}", inbox.output());
    check(laptop, "shoal --context shoal logs --stack shop --since 1h", 0, &["404 Not Found", "shop_db.1"])?;
    serves().map(drop)
}

/// Runs a manager and a worker from the binaries in `SHOAL_ARM64_DIR`, through `qemu-user-static`.
/// They run their tasks as processes, because the emulator lacks `IP_TRANSPARENT`, which the proxy
/// needs for containers.
fn mixed_architectures(lab: &mut Lab, peer: Peer) -> Result<()> {
    let absent = || requirements::absent("runnable arm64 binaries in SHOAL_ARM64_DIR", "qemu-user-static");
    let dir = PathBuf::from(std::env::var_os("SHOAL_ARM64_DIR").ok_or_else(absent)?);
    let shoal = |args: &[&str]| sh::run_checked(sh::command(dir.join("shoal")).args(args), BUILD_TIMEOUT);
    shoal(&["--version"]).map_err(|_| absent())?;
    lab.discard_after_use();
    let mut cluster = Cluster::form(lab, peer, 2, 0)?;
    // Emulated nodes are slow enough to be declared down.
    cluster.shoal(1, &["swarm", "update", "--dispatcher-heartbeat", "10s"])?;
    for (host, role) in [(3, Role::Manager), (4, Role::Worker)] {
        cluster.lab.host_mut(host).use_node(Some(dir.join("node")));
        cluster.lab.host_mut(host).start_node(&["--engine", "process"])?;
        cluster.join(host, role, 1)?;
    }
    cluster.await_ready(1, 4)?;
    let socket = format!("unix://{}", cluster.socket(3).display());
    let on_arm64 =
        |line: &str| shoal(&[&["--host", &socket], &line.split(' ').collect::<Vec<_>>()[..]].concat());
    let create = "service create --detach --no-resolve-image --name hello --mode global busybox sleep 1d";
    cluster.docker(1, &create.split(' ').collect::<Vec<_>>())?;
    eventually("a task on each node", || ensure_contains(&on_arm64("service ls")?, "4/4"))
        .with_context(|| cluster.why("hello"))?;
    // The quorum now depends on the arm64 manager.
    cluster.kill(1)?;
    eventually("a write", || cluster.shoal(2, &["node", "update", "--label-add", "arch=arm64", "h4"]))?;
    eventually("the write on the arm64 manager", || ensure_contains(&on_arm64("node inspect h4")?, "arm64"))
}
