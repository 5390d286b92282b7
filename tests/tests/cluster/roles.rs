//! Viewers and deployers with the real Docker client, over the TLS API.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, binary};
use shoal_tests::runner::Scenario;
use shoal_tests::{requirements, sh};

use super::ours;

pub(crate) const SCENARIOS: &[Scenario] = &[ours("roles_limit_the_docker_client_over_tls", roles).core()];

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(240);

fn roles(lab: &mut Lab, peer: Peer) -> Result<()> {
    requirements::command("curl", "curl")?;
    let cluster = Cluster::form(lab, peer, 2, 1)?;
    let (api, host) = (cluster.api(1), cluster.lab.host(1));
    api.post("/shoal/v1/remote", &json!({"ClusterPort": 3376}))?;
    let dir = tempfile::tempdir_in(host.dir())?;
    for user in [
        json!({"Name": "vera", "Role": "viewer"}),
        json!({"Name": "dan", "Role": "deployer", "Stacks": ["shop"], "Grants": ["key:shop/*:write"]}),
    ] {
        let created = api.post("/shoal/v1/users", &user)?;
        let home = dir.path().join(user["Name"].as_str().unwrap_or_default());
        std::fs::create_dir(&home)?;
        for (file, field) in [
            ("ca.pem", "/Remote/CACertificate"),
            ("cert.pem", "/Certificate"),
            ("key.pem", "/Key"),
            ("token", "/Token"),
        ] {
            std::fs::write(
                home.join(file),
                created.pointer(field).and_then(|it| it.as_str()).unwrap_or_default(),
            )?;
        }
    }
    let mut command = host.inside().command(["env", "--chdir"]);
    command.arg(dir.path()).args(["bash", "-c", include_str!("roles.sh")]);
    command
        .env("SHOAL", binary("shoal")?)
        .env("SOCKET", cluster.socket(1))
        .env("MANAGER", cluster.lab.host(2).address());
    let output = sh::run(&mut command, SCRIPT_TIMEOUT)?;
    ensure!(output.ok(), "the script exited with {:?}: {}", output.code, output.text());
    Ok(())
}
