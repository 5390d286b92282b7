//! Clients, backends and an ACME CA for the HTTP ingress.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::lab::{self, Host, Process};
use crate::{requirements, sh, traffic, wait};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Debian's interpreter, whose libraries the containers share.
pub const PYTHON: &str = "/usr/bin/python3";
/// The test servers. See its documentation.
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/ingress.py");

/// Runs `shoal` on h1 and returns its stdout. `args` is split at whitespace.
pub fn shoal(cluster: &Cluster<'_>, args: &str) -> Result<String> {
    cluster.shoal(1, &Vec::from_iter(args.split_whitespace()))
}

/// Creates a service whose tasks run a program of this machine with `args`, and does not wait.
pub fn create(cluster: &Cluster<'_>, name: &str, flags: &[&str], program: &str, args: &[&str]) -> Result<()> {
    let mut all =
        vec!["service", "create", "--init", "--detach", "--name", name, "--stop-grace-period", "1s"];
    let mounts = traffic::mounts(program);
    mounts.iter().for_each(|mount| all.extend(["--mount", mount]));
    cluster.shoal(1, &[&all, flags, &["busybox:latest", "/traffic"], args].concat()).map(drop)
}

/// Creates a service that runs a server of `ingress.py` on port 80.
pub fn create_python(cluster: &Cluster<'_>, server: &str, name: &str, flags: &[&str]) -> Result<()> {
    let python = requirements::command(PYTHON, "python3")?.canonicalize()?;
    let packages = crate::markdown::repository()
        .join("target/clients/python/lib")
        .join(python.file_name().unwrap_or_default());
    let (script, packages) = (
        format!("type=bind,source={SCRIPT},target=/ingress.py"),
        format!("type=bind,source={}/site-packages,target=/packages,readonly", packages.display()),
    );
    let mut all = vec!["--mount", &script, "--env", "PYTHONHOME=/usr", "--env", "PYTHONPATH=/packages"];
    if server == "grpc" {
        requirements::client("python/bin/pip")?;
        all.extend(["--mount", &packages]);
    }
    create(cluster, name, &[&all, flags].concat(), &python.to_string_lossy(), &["/ingress.py", server, name])
}

/// Runs a program on a host and returns its stdout.
pub fn run(host: &Host, program: &[&str], limit: Duration) -> Result<String> {
    sh::run_checked(&mut host.inside().command(program), limit)
}

/// A response as curl has received it.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// The status line and the headers, in lowercase.
    pub head: String,
    pub body: String,
}

impl Response {
    pub fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).with_context(|| format!("expected JSON: {self:?}"))
    }

    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// Sends a request from `from` to host number `to`, whatever the URL's host name is.
pub fn curl(from: &Host, to: usize, url: &str, flags: &[&str]) -> Result<Response> {
    requirements::command("curl", "curl")?;
    let target = format!("::{}:", lab::address(to));
    let fixed =
        ["curl", "-sSi", "--noproxy", "*", "--path-as-is", "--max-time", "30", "--connect-to", &target, url];
    let output = run(from, &[&fixed, flags].concat(), TIMEOUT)?;
    let (head, body) = output.split_once("\r\n\r\n").context("expected a response")?;
    let status = head.split(' ').nth(1).context("expected a status")?.parse()?;
    Ok(Response { status, head: head.to_lowercase(), body: body.to_owned() })
}

/// Like [`curl`], but retries until the status is 200.
pub fn await_ok(from: &Host, to: usize, url: &str, flags: &[&str]) -> Result<Response> {
    let attempt = || {
        let response = curl(from, to, url, flags)?;
        ensure!(response.status == 200, "{response:?}");
        Ok(response)
    };
    Ok(wait::until(&format!("{url} on h{to}"), TIMEOUT, Duration::from_millis(100), attempt)?.0)
}

/// Writes a self-signed certificate and its key to `FILE.pem` and `FILE.key`, and returns those
/// paths.
pub fn self_signed(file: &Path, names: &[&str]) -> Result<[String; 2]> {
    let identity =
        rcgen::generate_simple_self_signed(Vec::from_iter(names.iter().map(|&name| name.to_owned())))?;
    let [certificate, key] =
        ["pem", "key"].map(|extension| file.with_extension(extension).display().to_string());
    std::fs::write(&certificate, identity.cert.pem())?;
    std::fs::write(&key, identity.signing_key.serialize_pem())?;
    Ok([certificate, key])
}

/// The ACME test server of Let's Encrypt. It resolves names through port 53 of its host.
pub struct Pebble<'lab> {
    process: Process<'lab>,
    /// The flags of `shoal ingress enable` that select it.
    pub flags: String,
    /// The file with the root of the certificates that it issues.
    pub root: String,
}

impl<'lab> Pebble<'lab> {
    pub fn start(host: &'lab Host) -> Result<Self> {
        let program = requirements::client("pebble/pebble")?;
        let [certificate, key] = self_signed(&host.dir().join("pebble"), &[host.address()])?;
        let settings = json!({"pebble": {
            "listenAddress": ":14000", "managementListenAddress": ":15000", "certificate": certificate, "privateKey": key,
            "httpPort": 80, "tlsPort": 443, "retryAfter": {"authz": 1, "order": 1},
            "profiles": {"default": {"validityPeriod": 90 * 86_400}},
        }});
        let [file, root] =
            ["pebble.json", "pebble-root.pem"].map(|name| host.dir().join(name).display().to_string());
        std::fs::write(&file, settings.to_string())?;
        let command = [
            "env",
            "PEBBLE_VA_NOSLEEP=1",
            "PEBBLE_WFE_NONCEREJECT=0",
            &program.to_string_lossy(),
            "-config",
            &file,
            "-dnsserver",
            "127.0.0.1:53",
        ];
        let process = Process::start(host, "pebble", &command)?;
        std::fs::write(
            &root,
            await_ok(host, host.number(), "https://pebble:15000/roots/0", &["--insecure"])?.body,
        )?;
        let flags =
            format!("--acme-directory https://{}:14000/dir --acme-roots {certificate}", host.address());
        Ok(Self { process, flags, root })
    }

    /// Starts a name server on `host` that resolves every name to the host with number `to`.
    pub fn start_dns(host: &Host, to: usize) -> Result<Process<'_>> {
        let (program, address) = (requirements::client("pebble/pebble-challtestsrv")?, lab::address(to));
        let unused = ["-http01=", "-https01=", "-tlsalpn01=", "-doh=", "-defaultIPv6="];
        let command = [&program.to_string_lossy(), "-dnsserver", "127.0.0.1:53", "-defaultIPv4", &address];
        Process::start(host, "dns", &[&command[..], &unused].concat())
    }

    /// Returns the number of orders so far.
    #[must_use]
    pub fn orders(&self) -> usize {
        self.process.output().matches("Added order").count()
    }
}

/// The result of h2load.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub per_second: f64,
    pub succeeded: u64,
    pub failed: u64,
}

/// Runs h2load against `to` (`IP:PORT`) in the network namespace of the process `from`. `flags` is
/// split at whitespace.
pub fn h2load(from: u32, to: &str, url: &str, flags: &str) -> Result<Load> {
    requirements::command("h2load", "nghttp2-client")?;
    let mut command = sh::command("nsenter");
    command.args(["--net", "--target", &from.to_string(), "h2load", "--connect-to", to, url]);
    let output = sh::run_checked(command.args(flags.split_whitespace()), TIMEOUT * 10)?;
    let number = |unit: &str| -> Result<f64> {
        let number =
            output.split_once(unit).and_then(|(before, _)| before.split_whitespace().last()?.parse().ok());
        number.with_context(|| format!("expected a number of{unit}: {output}"))
    };
    Ok(Load {
        per_second: number(" req/s")?,
        succeeded: number(" succeeded")? as u64,
        failed: number(" failed")? as u64,
    })
}
