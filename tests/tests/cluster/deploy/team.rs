//! Several people who deploy one stack from different checkouts.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Checkout;
use shoal_tests::requirements;

use super::{DEPLOYER, ensure_tasks_stay};
use crate::ensure_contains;

const LAPTOP: usize = 2;
const SERVICES: [&str; 2] = ["app_web", "app_db"];
const PRODUCTION: &str = "echo PASSWORD=marker-1 >.env; echo KEY=marker-2 >web.env; echo marker-3 >token.txt";
const CLONE: &str = "rm -rf ../clone; git clone --quiet . ../clone; cd ../clone";

pub(super) fn share_variables(lab: &mut Lab, peer: Peer) -> Result<()> {
    requirements::command("restic", "restic")?;
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let project = Checkout::create(cluster.lab.host(LAPTOP), "tests/projects/team")?;
    let as_administrator = format!("export SHOAL_HOST=unix://{}", cluster.socket(1).display());
    let ensure_web_has =
        |text: &str| ensure_contains(&project.run("shoal exec web sh -c 'env; cat /run/secrets/*'")?, text);

    project.run(&format!("{as_administrator}; {PRODUCTION}; shoal deploy; shoal remote enable"))?;

    project.fails(&format!("{as_administrator}; shoal deploy -p staging"), "that its original has")?;

    ensure_tasks_stay(&cluster, &SERVICES, || {
        project.fails(
            &format!("{as_administrator}; shoal user create eva --role deployer --stack app"),
            "--yes",
        )?;
        project.log_in(&cluster, &format!("{DEPLOYER} --yes"))?;
        project.run(&format!("{CLONE}; shoal deploy"))?;

        for (local, name) in [
            ("echo PASSWORD=dev >.env;", "PASSWORD"),
            ("echo KEY=dev >web.env;", "KEY in web.env"),
            ("echo dev >token.txt;", "the secret token"),
            ("PASSWORD=dev", "PASSWORD"),
        ] {
            project.fails(&format!("{CLONE}; {local} shoal deploy"), name)?;
            project.run(&format!("{CLONE}; {local} shoal deploy --variables keep"))?;
        }
        Ok(())
    })?;

    ensure_tasks_stay(&cluster, &["app_db"], || {
        project.run(
            "sed -i 's/exec sleep 1d/exec sleep 2d/' compose.yaml; git commit -qam second; shoal deploy",
        )?;
        project.fails("cd ../clone; shoal deploy", "\"second\"")?;

        project.run("echo new >token.txt; shoal deploy --variables replace")?;
        project.fails("shoal stack rollback --to 1 app", "the secret app_token")?;
        project.run("shoal stack rollback --to 1 --variables keep app")?;
        ensure_web_has("new")?;
        project.run("echo marker-3 >token.txt; shoal deploy --variables replace")?;

        project.run("cd /; shoal env set -p app PASSWORD=marker-4")?;
        project.fails("shoal env set KEY=invalid", "rolled back")?;
        ensure_contains(&project.run("shoal env get KEY")?, "marker-2")?;

        project.fails("shoal stack rollback --to 1 app", "PASSWORD")?;
        project.run("shoal stack rollback --to 1 --variables keep app")?;
        ensure_web_has("app:marker-4@db")
    })?;

    project.run("git commit -q --amend -m amended; shoal deploy --allow-outdated; shoal deploy")?;
    project.fails("shoal env rm PASSWORD", "still uses PASSWORD")?;

    let bucket = cluster.lab.host(1).dir().join("bucket");
    project.run(&format!(
        "{as_administrator}; shoal backup key; shoal backup destination set {}",
        bucket.display()
    ))?;
    project.run("shoal deploy --backup daily; shoal volume backup app_data; shoal doctor")?;
    ensure_contains(&project.run("shoal volume backups")?, "app_data")?;

    let reports = "shoal stack history app; shoal stack history app 3; shoal env ls; shoal audit; \
                   PASSWORD=marker-5 shoal deploy --variables replace --dry-run";
    let reports = project.run(&format!("{as_administrator}; {{ {reports}; }} 2>&1"))?;
    ensure!(!reports.contains("marker"), "a report has a value: {reports}");

    project.run(&format!("shoal stack rm app; {CLONE}; shoal deploy"))?;
    ["app:marker-4@db", "KEY=marker-2", "marker-3"].into_iter().try_for_each(ensure_web_has)?;

    project.run(&format!("{as_administrator}; shoal stack rm --volumes --yes app"))?;
    project.fails("shoal env get PASSWORD", "not found")
}
